//! Permissions, and the binding of ack tokens, client IDs and dead-letter policies to principals.

use trunkline_testkit::fixture::member;
use trunkline_types::access::Permission::{Admin, Backup, Group, Monitor, Operate};
use trunkline_types::access::Principal;

use super::dead_letters::{fail_twice, with_dead_letters};
use super::fetching::fetch;
use super::filters::change;
use super::modes::{ack, extend, nack, options, release};
use super::redrive::with_one_dead_letter;
use super::*;

pub(super) fn start(consumer: &str) -> v1::ConsumeStart {
    v1::ConsumeStart { topic: "t".to_owned(), consumer: consumer.to_owned(), ..Default::default() }
}

pub(super) async fn read(
    cluster: &TestCluster,
    topic_id: u64,
    seconds: i64,
) -> Result<v1::ReadResponse, Status> {
    let wait = Some(prost_types::Duration { seconds, nanos: 0 });
    let request = v1::ReadRequest { topic_id, wait, ..read_request() };
    cluster.call("nyc", pop_service::READ, &request, TIMEOUT).await
}

/// Returns a cluster with the subscription t/c, from which alice and bob may consume. The caller is alice.
pub(super) async fn shared_subscription(mode: v1::AckMode) -> TestCluster {
    let mut cluster = TestCluster::subscribed_with(options(mode)).await;
    cluster.set_policy(&policy(&[("alice", Consume, "t"), ("bob", Consume, "t")]));
    cluster.act_as(principal("alice"));
    cluster
}

fn is_denied<T>(result: Result<T, Status>) -> bool {
    result.is_err_and(|error| {
        reason_of(&error) == (Code::PermissionDenied, reason::PERMISSION_DENIED.to_owned())
    })
}

/// Makes every call on topic "t", and returns the names of those that are not denied.
async fn allowed_calls(cluster: &TestCluster) -> String {
    let token = [Bytes::from_static(b"x")];
    let stream = async |consumer| {
        let mut stream = cluster.consume("nyc", start(consumer), 0).await;
        tokio::time::timeout(TIMEOUT, stream.receiver.next()).await.is_ok_and(is_denied)
    };
    let calls = [
        ("subscribe", is_denied(cluster.subscribe("nyc", "t", "c", EARLIEST).await)),
        ("pop", is_denied(cluster.pop("nyc", "a", Vec::new(), 1, 0).await)),
        ("ack", is_denied(ack(cluster, "nyc", &token).await)),
        ("nack", is_denied(nack(cluster, "nyc", &token, 0).await)),
        ("release", is_denied(release(cluster, "nyc", &token).await)),
        ("extend", is_denied(extend(cluster, "nyc", &token, 1).await)),
        ("consume", stream("c").await),
        ("tail", stream("").await),
        ("read", is_denied(read(cluster, 0, 0).await)),
        ("fetch", is_denied(fetch(cluster, 1, 0).await)),
        ("get", is_denied(cluster.describe("nyc").await)),
        ("seek", is_denied(cluster.seek("nyc", EARLIEST, "").await)),
        ("update", is_denied(cluster.update("nyc", 5).await)),
        ("delete", is_denied(cluster.unsubscribe("nyc").await)),
    ];
    calls.iter().filter(|(_, is_denied)| !is_denied).map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
}

#[tokio::test(start_paused = true)]
async fn cluster_wide_permissions_change_no_subscription() {
    let mut cluster = shared_subscription(v1::AckMode::Explicit).await;
    cluster.act_as(member("carol", "group:corp:ops"));
    for (permission, expected) in [(Monitor, "get"), (Operate, "get"), (Backup, "fetch get")] {
        cluster.set_policy(&policy(&[("group:corp:ops", permission, "")]));
        assert_eq!(allowed_calls(&cluster).await, expected, "{permission}");
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letter_policy_needs_grants_to_the_principal_itself() {
    let mut cluster = TestCluster::new().await;
    cluster.topics.create("t");
    cluster.topics.create("dead");
    cluster.act_as(member("carol", "group:corp:ops"));
    let mut grants = vec![("group:corp:ops", Consume, ""), ("group:corp:ops", Push, "")];
    for own in [("carol", Consume, "=t"), ("carol", Push, "=dead")] {
        cluster.set_policy(&policy(&grants));
        let error = cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap_err();
        assert!(error.message().contains("only through an identity group"), "{error}");
        grants.push(own);
    }
    cluster.set_policy(&policy(&grants));
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    // Other members can use the subscription, if it names their identity group.
    grants.push(("carol", Manage, "t"));
    cluster.set_policy(&policy(&grants));
    set_principals(&cluster, &["group:corp:ops"]).await.unwrap();
    cluster.act_as(member("dave", "group:corp:ops"));
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn topic_id_does_not_select_another_topic() {
    let cluster = shared_subscription(v1::AckMode::Explicit).await;
    let topic_id = cluster.topics.create("secret").0;
    cluster.topics.push("secret", 1).await;
    assert_eq!(read(&cluster, topic_id, 0).await.unwrap_err().code(), Code::NotFound);
    let mut stream = cluster.consume("nyc", v1::ConsumeStart { topic_id, ..start("") }, 1).await;
    assert_eq!(stream.receiver.next().await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn revoke_frees_deliveries_of_unread_stream() {
    let mut cluster = shared_subscription(v1::AckMode::Explicit).await;
    cluster.topics.push("t", 2).await;
    let mut stream = cluster.consume("nyc", start("c"), 9).await;
    while cluster.metric("nyc", "pop_deliveries") < 2 {
        sleep(Duration::from_millis(10)).await;
    }
    cluster.set_policy(&policy(&[("bob", Consume, "t")]));
    cluster.act_as(principal("bob"));
    assert_eq!(ids(&cluster.pop("nyc", "b", Vec::new(), 9, 900).await.unwrap()), [1, 2]);
    assert_eq!(ids(&stream.receiver.next().await.unwrap().unwrap().deliveries), [1, 2]);
    assert!(is_denied(stream.receiver.next().await));
}

#[tokio::test(start_paused = true)]
async fn revoke_ends_fetch() {
    let cluster = shared_subscription(v1::AckMode::Explicit).await;
    cluster.topics.push_large("t", &[7; 4_000 * CHUNK_BYTES]).await;
    let to = Peer::new(node(Role::Pop, &"nyc".into(), 1).address.as_str(), TrafficClass::Payloads);
    let (sender, mut receiver) =
        cluster.caller.open(&to, pop_service::FETCH, CallOptions::default()).await.unwrap();
    sender
        .send(&v1::FetchRequest { topic: "t".to_owned(), message_id: 1, ..Default::default() })
        .await
        .unwrap();
    receiver.next().await.unwrap();
    cluster.set_policy(&policy(&[]));
    let mut last = receiver.next().await;
    while let Ok(Some(_)) = last {
        last = receiver.next().await;
    }
    assert!(is_denied(last));
}

#[tokio::test(start_paused = true)]
async fn subscribe_creates_topics_only_with_permission() {
    let mut cluster = TestCluster::new().await;
    cluster.act_as(principal("alice"));
    let mut grants = vec![("alice", Consume, "t")];
    cluster.set_policy(&policy(&grants));
    assert!(is_denied(cluster.subscribe("nyc", "t", "c", EARLIEST).await));
    for (grant, created) in [(("alice", Manage, "t"), 0), (("alice", Push, "dead"), 1)] {
        grants.push(grant);
        cluster.set_policy(&policy(&grants));
        assert!(is_denied(cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await));
        assert_eq!(cluster.topics.created(), created);
    }
    grants.push(("alice", Manage, "dead"));
    cluster.set_policy(&policy(&grants));
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
}

/// Lists from `page_token` to the end, and returns the topic names. Checks that each token names a listed topic.
async fn list(
    cluster: &TestCluster,
    topic: &str,
    page_token: &str,
    page_size: u32,
) -> Result<String, Status> {
    let (topic, page_token) = (topic.to_owned(), page_token.to_owned());
    let mut request = v1::ListSubscriptionsRequest { topic, page_token, page_size, ..Default::default() };
    let mut topics = Vec::new();
    loop {
        let page = cluster.call("nyc", pop_service::LIST_SUBSCRIPTIONS, &request, TIMEOUT).await?;
        topics.extend(page.subscriptions.into_iter().map(|subscription| subscription.topic));
        if page.next_page_token.is_empty() {
            return Ok(topics.join(" "));
        }
        assert_eq!(page.next_page_token, format!("{}/c", topics.last().unwrap()));
        request.page_token = page.next_page_token;
    }
}

#[tokio::test(start_paused = true)]
async fn listing_shows_only_permitted_topics() {
    let mut cluster = TestCluster::new().await;
    for topic in ["a", "b", "b.1", "b.2", "c", "d.1", "d.2", "e"] {
        cluster.subscribe("nyc", topic, "c", EARLIEST).await.unwrap();
    }
    cluster.set_policy(&policy(&[
        ("alice", Push, ""),
        ("alice", Consume, "b."),
        ("alice", Manage, "b.1"),
        ("alice", Manage, "d"),
    ]));
    cluster.act_as(principal("alice"));
    for size in 0..5 {
        assert_eq!(list(&cluster, "", "", size).await.unwrap(), "b.1 b.2 d.1 d.2");
    }
    for (topic, token, expected) in [
        ("", "a/a", "b.1 b.2 d.1 d.2"),
        ("", "c/a", "d.1 d.2"),
        ("", "e/a", ""),
        ("c", "", ""),
        ("d.2", "a/a", "d.2"),
    ] {
        assert_eq!(list(&cluster, topic, token, 1).await.unwrap(), expected, "{topic} {token}");
    }
    cluster.act_as(principal("system:probe"));
    assert_eq!(list(&cluster, "", "", 0).await.unwrap(), "a b b.1 b.2 c d.1 d.2 e");
    cluster.act_as(principal("bob"));
    assert!(is_denied(list(&cluster, "", "", 0).await));
}

#[tokio::test(start_paused = true)]
async fn dead_letters_use_permissions_of_policy_owner() {
    let mut cluster = TestCluster::new().await;
    cluster.topics.create("dead");
    cluster.topics.push("t", 1).await;
    let mut grants =
        vec![("alice", Consume, "t"), ("bob", Consume, "t"), ("bob", Manage, "t"), ("bob", Push, "dead")];
    cluster.set_policy(&policy(&[&grants[..], &[("alice", Push, "dead")]].concat()));
    cluster.act_as(principal("alice"));
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    cluster.act_as(principal("bob"));
    set_principals(&cluster, &[]).await.unwrap();
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    cluster.update("nyc", 1).await.unwrap();
    cluster.set_policy(&policy(&grants));
    fail_twice(&cluster, "nyc").await;
    let is_kept = async || {
        let failures = || cluster.metric("nyc", "pop_dead_letters_total{outcome=\"failed\"}");
        let before = failures();
        assert_eq!(cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap(), []);
        failures() > before && cluster.describe("nyc").await.unwrap().0.position == 0
    };
    assert!(is_kept().await, "alice is still the owner, and may not push");
    cluster.topics.delete("dead");
    grants.push(("alice", Push, "dead"));
    cluster.set_policy(&policy(&grants));
    assert!(is_kept().await, "alice may not create the topic");
    grants.push(("alice", Manage, "dead"));
    cluster.set_policy(&policy(&grants));
    cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap();
    assert_eq!(cluster.topics.bodies("dead").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_policy_from_before_tls_waits_for_an_owner() {
    let mut cluster = TestCluster::new().await;
    cluster.topics.create("dead");
    cluster.topics.push("t", 1).await;
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    cluster.require_tls().await;
    cluster.set_policy(&policy(&[("alice", Consume, "t"), ("alice", Manage, "t"), ("alice", Push, "dead")]));
    cluster.act_as(principal("alice"));
    fail_twice(&cluster, "nyc").await;
    assert_eq!(cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap(), []);
    assert!(cluster.describe("nyc").await.unwrap().1.dead_letters_blocked.contains("no owner"));
    assert_eq!(cluster.topics.bodies("dead").await.len(), 0);
    cluster.take_ownership().await;
    cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap();
    assert_eq!(cluster.topics.bodies("dead").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_policy_changes_its_owner_only_on_request() {
    let mut cluster = TestCluster::new().await;
    cluster.topics.push("t", 1).await;
    cluster.set_policy(&policy(&[
        ("alice", Consume, "t"),
        ("alice", Push, "dead"),
        ("alice", Manage, "dead"),
    ]));
    cluster.act_as(principal("alice"));
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    let mut grants = vec![("bob", Consume, "t"), ("bob", Manage, "t")];
    cluster.set_policy(&policy(&grants));
    cluster.act_as(principal("bob"));
    set_principals(&cluster, &[]).await.unwrap();
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.expect("nothing is set");
    fail_twice(&cluster, "nyc").await;
    let same = v1::SubscriptionOptions { dead_letter: with_dead_letters().dead_letter, ..Default::default() };
    assert_eq!(cluster.update_to("nyc", same).await.unwrap().dead_letter_owner, "alice");
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let take = v1::UpdateSubscriptionRequest { topic, consumer, take_ownership: true, ..Default::default() };
    assert!(is_denied(cluster.call("nyc", pop_service::UPDATE_SUBSCRIPTION, &take, TIMEOUT).await));
    grants.push(("bob", Push, "dead"));
    cluster.set_policy(&policy(&grants));
    cluster.call("sea", pop_service::UPDATE_SUBSCRIPTION, &take, TIMEOUT).await.unwrap();
    cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap();
    assert_eq!(cluster.topics.bodies("dead").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn options_that_reveal_messages_need_consume() {
    let mut cluster = shared_subscription(v1::AckMode::Explicit).await;
    let mut grants = vec![("ops", Manage, ""), ("ops", Push, "dead"), ("ops", Consume, "dead")];
    cluster.set_policy(&policy(&grants));
    cluster.act_as(principal("ops"));
    let copying =
        v1::SubscriptionOptions { dead_letter: with_dead_letters().dead_letter, ..Default::default() };
    assert!(is_denied(cluster.update_to("nyc", copying.clone()).await));
    assert!(is_denied(change(&cluster, "attributes:salary", None).await));
    assert_eq!(cluster.topics.created(), 1, "a denied update creates no topic");
    change(&cluster, "", None).await.expect("the filter stays the same");

    grants.push(("ops", Consume, "t"));
    cluster.set_policy(&policy(&grants));
    cluster.update_to("nyc", copying).await.unwrap();
    change(&cluster, "attributes:salary", None).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn dead_letters_wait_while_their_owner_may_not_consume() {
    // Only "root" is a superuser in the servers' current configuration.
    for (owner, was_superuser, is_blocked) in
        [("alice", false, true), ("former", true, true), ("root", true, false)]
    {
        let mut cluster = TestCluster::new().await;
        cluster.topics.create("dead");
        cluster.topics.push("t", 1).await;
        let granted = policy(&[(owner, Consume, "t"), (owner, Push, "dead")]);
        cluster.set_policy(&granted);
        cluster.act_as(Authentication::Principal(Arc::new(Principal::new(
            owner.parse().unwrap(),
            was_superuser,
        ))));
        cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
        cluster.act_as(Authentication::Disabled);
        cluster.set_policy(&policy(&[(owner, Push, "dead")]));
        let blocked = cluster.describe("sea").await.unwrap().1.dead_letters_blocked;
        assert_eq!(
            blocked.contains("does not have the consume permission on topic t"),
            is_blocked,
            "{blocked}"
        );

        fail_twice(&cluster, "nyc").await;
        cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap();
        assert_eq!(cluster.topics.bodies("dead").await.is_empty(), is_blocked, "{owner}");
        cluster.set_policy(&granted);
        cluster.pop("nyc", "a", Vec::new(), 1, 9_000).await.unwrap();
        assert_eq!(cluster.topics.bodies("dead").await.len(), 1);
        assert_eq!(cluster.describe("sea").await.unwrap().1.dead_letters_blocked, "");
    }
}

#[tokio::test(start_paused = true)]
async fn redrive_needs_its_permissions_until_it_ends() {
    let (mut cluster, _) = with_one_dead_letter().await;
    cluster.act_as(principal("alice"));
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let request = v1::RedriveDeadLettersRequest { topic, consumer, ids: vec![1], ..Default::default() };
    let grants = [("alice", Manage, "t"), ("alice", Push, "t"), ("alice", Consume, "dead")];
    for revoked in [Push, Consume] {
        let others = policy(&Vec::from_iter(grants.into_iter().filter(|grant| grant.1 != revoked)));
        cluster.set_policy(&others);
        assert!(is_denied(cluster.call("nyc", pop_service::REDRIVE_DEAD_LETTERS, &request, TIMEOUT).await));

        // The first store hangs, so the copy would go to the next one after the revocation.
        cluster.set_policy(&policy(&grants));
        cluster.set_append_behavior(&AppendBehavior::Hang);
        let revoke = async {
            sleep(Duration::from_secs(1)).await;
            cluster.set_policy(&others);
            cluster.set_append_behavior(&AppendBehavior::Normal);
        };
        let (result, ()) =
            futures::join!(cluster.call("nyc", pop_service::REDRIVE_DEAD_LETTERS, &request, TIMEOUT), revoke);
        assert!(is_denied(result), "{revoked}");
    }
    assert_eq!(cluster.topics.bodies("t").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn tokens_are_valid_only_for_their_principal() {
    let mut cluster = shared_subscription(v1::AckMode::Explicit).await;
    cluster.topics.push("t", 2).await;
    cluster.topics.trim("t", 2).await;
    let request = pop_request();
    let response = cluster.call("nyc", pop_service::POP, &request, TIMEOUT).await.unwrap();
    let held = vec![response.expired[0].token.clone(), response.deliveries[0].token.clone()];
    let assert_rejected = |result: Result<(), Status>| {
        let error = result.unwrap_err();
        assert_eq!(reason_of(&error).1, reason::DELIVERY_EXPIRED);
        assert!(error.message().contains("another principal"), "{error}");
    };
    cluster.act_as(principal("bob"));
    for (at, token) in [("nyc", &held[..1]), ("nyc", &held[1..]), ("mci", &held[..1]), ("mci", &held[1..])] {
        assert_rejected(ack(&cluster, at, token).await);
        assert_rejected(nack(&cluster, at, token, 0).await);
        assert_rejected(release(&cluster, at, token).await);
        assert_rejected(extend(&cluster, at, token, 1).await);
        assert_rejected(cluster.pop(at, "b", token.to_vec(), 1, 0).await.map(drop));
        let mut stream = cluster.consume(at, start("c"), 0).await;
        stream.sender.send(&v1::ConsumeRequest { acks: token.to_vec(), ..Default::default() }).await.unwrap();
        let errors = stream.receiver.next().await.unwrap().unwrap().errors;
        assert_rejected(Err(status::from_message(errors[0].status.as_ref().unwrap())));
    }
    cluster.act_as(Authentication::Disabled);
    assert_rejected(ack(&cluster, "nyc", &held).await);
    let (subscription, status) = cluster.describe("nyc").await.unwrap();
    assert_eq!((subscription.position, status.outstanding), (0, 1));
    cluster.act_as(principal("alice"));
    ack(&cluster, "sea", &held[..1]).await.unwrap();
    cluster.pop("sea", "a", held[1..].to_vec(), 1, 0).await.unwrap();
    assert_eq!(cluster.describe("nyc").await.unwrap().0.position, 2);
}

#[tokio::test(start_paused = true)]
async fn client_ids_are_scoped_by_principal() {
    for client in ["", "a"] {
        let mut cluster = shared_subscription(v1::AckMode::OnNextPop).await;
        cluster.topics.push("t", 3).await;
        for (id, caller, at) in [
            (1, principal("alice"), "nyc"),
            (2, principal("bob"), "mci"),
            (3, Authentication::Disabled, "nyc"),
        ] {
            cluster.act_as(caller);
            assert_eq!(ids(&cluster.pop(at, client, Vec::new(), 1, 0).await.unwrap()), [id]);
        }
        assert_eq!(cluster.describe("nyc").await.unwrap().1.outstanding, 3);
        cluster.act_as(principal("alice"));
        // An anonymous client is bound to its connection.
        let at = if client.is_empty() { "nyc" } else { "sea" };
        let again = ids(&cluster.pop(at, client, Vec::new(), 9, 0).await.unwrap());
        let position = cluster.describe("nyc").await.unwrap().0.position;
        assert_eq!((again, position), if client.is_empty() { (vec![], 1) } else { (vec![1], 0) });
    }
}

#[tokio::test(start_paused = true)]
async fn error_text_of_a_nack_needs_the_consume_permission() {
    let mut cluster = shared_subscription(v1::AckMode::Explicit).await;
    cluster.set_policy(&policy(&[("alice", Consume, "t"), ("bob", Manage, "t")]));
    cluster.topics.push("t", 1).await;
    let tokens = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap());
    let (topic, consumer, error) = ("t".to_owned(), "c".to_owned(), "secret".to_owned());
    let request = v1::NackRequest { topic, consumer, tokens, delay: None, error, reject: false };
    cluster.call("nyc", pop_service::NACK, &request, TIMEOUT).await.unwrap();
    for (name, expected) in [("alice", "secret"), ("bob", "")] {
        cluster.act_as(principal(name));
        assert_eq!(cluster.describe("nyc").await.unwrap().1.oldest_attempts.unwrap().error, expected);
    }
}

fn only_for(names: &[&str]) -> v1::SubscriptionOptions {
    v1::SubscriptionOptions {
        principals: names.iter().map(|&name| name.to_owned()).collect(),
        ..Default::default()
    }
}

async fn set_principals(
    cluster: &TestCluster,
    names: &[&str],
) -> Result<v1::UpdateSubscriptionResponse, Status> {
    let request = v1::UpdateSubscriptionRequest {
        topic: "t".to_owned(),
        consumer: "c".to_owned(),
        options: Some(only_for(names)),
        update_mask: Some(prost_types::FieldMask { paths: vec!["principals".to_owned()] }),
        ..Default::default()
    };
    cluster.call("nyc", pop_service::UPDATE_SUBSCRIPTION, &request, TIMEOUT).await
}

/// Returns a cluster with the topic t, from which alice, bob and the identity group of carol may consume. alice may also manage it.
async fn two_teams() -> TestCluster {
    let mut cluster = TestCluster::new().await;
    cluster.topics.create("t");
    cluster.set_policy(&policy(&[
        ("alice", Consume, "t"),
        ("alice", Manage, "t"),
        ("bob", Consume, "t"),
        ("group:corp:ops", Consume, "t"),
        ("root", Admin, ""),
    ]));
    cluster.act_as(principal("alice"));
    cluster
}

#[tokio::test(start_paused = true)]
async fn subscription_belongs_to_its_creator_until_it_names_others() {
    let mut cluster = two_teams().await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 2).await;
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 1, 900).await.unwrap()), [1]);

    cluster.act_as(principal("bob"));
    assert!(is_denied(cluster.subscribe("nyc", "t", "c", EARLIEST).await));
    for datacenter in ["nyc", "sea"] {
        let error = cluster.pop(datacenter, "b", Vec::new(), 1, 0).await.unwrap_err();
        assert!(error.message().contains("belongs to other principals than bob"), "{error}");
    }
    assert!(is_denied(cluster.consume("nyc", start("c"), 1).await.receiver.next().await));

    cluster.act_as(principal("alice"));
    set_principals(&cluster, &["alice", "group:corp:ops"]).await.unwrap();
    cluster.act_as(member("carol", "group:corp:ops"));
    assert!(!ids(&cluster.pop("sea", "c", Vec::new(), 1, 900).await.unwrap()).is_empty());
    cluster.act_as(principal("root"));
    cluster.pop("nyc", "r", Vec::new(), 1, 0).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn administrator_creates_a_subscription_for_any_reader() {
    let mut cluster = two_teams().await;
    cluster.act_as(principal("root"));
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 1).await;
    cluster.act_as(principal("bob"));
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    assert_eq!(ids(&cluster.pop("nyc", "b", Vec::new(), 1, 900).await.unwrap()), [1]);
}

#[tokio::test(start_paused = true)]
async fn naming_other_principals_needs_the_manage_permission() {
    let mut cluster = two_teams().await;
    cluster.act_as(principal("bob"));
    assert!(is_denied(cluster.subscribe_with("nyc", "t", "c", only_for(&["alice", "bob"])).await));
    cluster.act_as(principal("alice"));
    for _ in 0..2 {
        cluster.subscribe_with("nyc", "t", "c", only_for(&["bob"])).await.unwrap();
    }
    assert!(is_denied(cluster.pop("nyc", "a", Vec::new(), 1, 0).await));
}

#[tokio::test(start_paused = true)]
async fn removed_principal_loses_its_waiting_stream() {
    let mut cluster = two_teams().await;
    cluster.subscribe_with("nyc", "t", "c", only_for(&["bob"])).await.unwrap();
    cluster.topics.push("t", 1).await;
    cluster.act_as(principal("bob"));
    let start = v1::ConsumeStart { client_id: "b".to_owned(), ..start("c") };
    let mut stream = cluster.consume("nyc", start, 9).await;
    cluster.act_as(principal("alice"));
    set_principals(&cluster, &["alice"]).await.unwrap();
    let ended = async {
        loop {
            if let Err(error) = stream.receiver.next().await {
                return error.code();
            }
        }
    };
    assert_eq!(tokio::time::timeout(TIMEOUT, ended).await, Ok(Code::PermissionDenied));
}

#[tokio::test(start_paused = true)]
async fn subscription_of_a_share_group_needs_the_group_permission() {
    let mut cluster = two_teams().await;
    assert!(is_denied(cluster.subscribe("nyc", "t", "share.g", EARLIEST).await));
    let members = ["alice", "bob"].map(|name| [(name, Consume, "t"), (name, Group, "g")]).concat();
    cluster.set_policy(&policy(&[&members[..], &[("eve", Consume, "t")]].concat()));
    for name in ["alice", "bob"] {
        cluster.act_as(principal(name));
        cluster.subscribe("nyc", "t", "share.g", EARLIEST).await.unwrap();
    }
    cluster.act_as(principal("eve"));
    assert!(is_denied(cluster.consume("nyc", start("share.g"), 1).await.receiver.next().await));
}
