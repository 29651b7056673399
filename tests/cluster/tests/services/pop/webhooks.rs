//! Subscriptions whose messages the server sends to a URL.

use trunkline_api::v1::StallReason;
use trunkline_rpc::spans::DELIVERY_ATTEMPT;
use trunkline_testkit::eventually;
use trunkline_testkit::fakes::WebhookCall;
use trunkline_types::ByteSize;
use trunkline_types::access::{PrincipalQuota, Revocation};

use super::dead_letters::with_dead_letters;
use super::modes::options;
use super::traces::{PUSHED, attributes, push_sampled};
use super::*;

const HOST: &str = "hooks.test";
const URL: &str = "https://hooks.test/orders?secret=1";
const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns a cluster that allows public addresses, and in which [`HOST`] has one.
async fn cluster() -> TestCluster {
    let (webhook_allow, webhook_bytes_max) = (vec!["public".to_owned()], ByteSize::mib(16));
    let cluster = TestCluster::with(Options { webhook_allow, webhook_bytes_max, ..Options::default() }).await;
    cluster.endpoints.set_addresses(HOST, &["8.8.8.8"]);
    cluster
}

/// Returns a cluster in which the subscription t/c has `webhook` and the other options of `others`.
async fn subscribed(webhook: v1::Webhook, others: v1::SubscriptionOptions) -> TestCluster {
    let cluster = cluster().await;
    let options = v1::SubscriptionOptions { webhook: Some(webhook), ..others };
    cluster.subscribe_with("nyc", "t", "c", options).await.unwrap();
    cluster
}

fn hook() -> v1::Webhook {
    v1::Webhook::new(URL)
}

fn defaults() -> v1::SubscriptionOptions {
    options(v1::AckMode::Unspecified)
}

fn only(webhook: v1::Webhook) -> v1::SubscriptionOptions {
    v1::SubscriptionOptions { webhook: Some(webhook), ..Default::default() }
}

/// Waits until the endpoint has accepted `count` requests, and returns their message IDs.
async fn accepted(cluster: &TestCluster, count: usize) -> Vec<u64> {
    let poll = async || Some(cluster.endpoints.accepted()).filter(|ids| ids.len() >= count);
    eventually(TIMEOUT, "the requests", poll).await
}

async fn wait_for_position(cluster: &TestCluster, position: u64) {
    let poll = async || (cluster.describe("sea").await.unwrap().0.position == position).then_some(());
    eventually(TIMEOUT, "the position", poll).await;
}

/// Returns the stall that the subscription has after 40 s.
async fn later_stall(cluster: &TestCluster) -> v1::Stall {
    sleep(40 * SECOND).await;
    cluster.describe("sea").await.unwrap().1.stall.unwrap()
}

fn total(cluster: &TestCluster, metric: &str) -> u64 {
    cluster.pops.keys().map(|at| cluster.metric(at, metric)).sum()
}

#[tokio::test(start_paused = true)]
async fn request_has_the_message_and_a_token_for_its_subscription() {
    let filter = "attributes:traceparent".to_owned();
    let cluster = subscribed(hook(), v1::SubscriptionOptions { filter, ..defaults() }).await;
    let pairs = [("traceparent", PUSHED), ("Authorization", "a&b")];
    let attributes = pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    let body = stored(v1::Message {
        payload: "hello".into(),
        key: "a\r\nb".to_owned(),
        attributes,
        ..Default::default()
    });
    cluster.topics.push("t", 1).await;
    cluster.topics.push_bodies("t", &body, 1).await;
    wait_for_position(&cluster, 2).await;
    let calls = cluster.endpoints.calls();
    let [call] = &calls[..] else { panic!("{calls:?}") };
    assert_eq!(
        (call.id(), call.target.as_str(), &call.body[..]),
        (2, "/orders?secret=1", b"hello".as_slice())
    );
    assert_eq!(call.headers["authorization"], format!("Bearer {URL} t/c -"));
    for (name, value) in [
        ("host", HOST),
        ("traceparent", PUSHED),
        ("trunkline-key", "a%0D%0Ab"),
        ("trunkline-attributes", format!("Authorization=a%26b&traceparent={PUSHED}").as_str()),
    ] {
        assert_eq!(call.headers[name], value);
    }
    assert_eq!(total(&cluster, "pop_webhook_requests_total{outcome=\"delivered\"}"), 1);

    cluster.seek("sea", EARLIEST, "").await.unwrap();
    assert_eq!(accepted(&cluster, 2).await, [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn each_request_has_a_span_that_links_to_the_push() {
    let cluster = subscribed(hook(), defaults()).await;
    cluster
        .endpoints
        .respond(|call| (SECOND, if call.headers["trunkline-attempt"] == "1" { 500 } else { 200 }));
    push_sampled(&cluster).await;
    wait_for_position(&cluster, 1).await;
    assert_eq!(attributes(&cluster, "receive t", DELIVERY_ATTEMPT), ["1", "2"]);
    let spans = cluster.traces.named("receive t");
    assert_eq!(Vec::from_iter(spans.iter().map(|span| span.error.as_deref())), [Some("500"), None]);
    assert!(spans.iter().all(|span| span.ended && span.links == [PUSHED]), "{spans:?}");
}

#[tokio::test(start_paused = true)]
async fn requests_keep_the_order_of_a_key_and_the_concurrency() {
    let cluster = subscribed(v1::Webhook { concurrency_max: 3, ..hook() }, defaults()).await;
    cluster.endpoints.respond(|call| {
        (SECOND, if call.id() == 1 && call.headers["trunkline-attempt"] == "1" { 500 } else { 200 })
    });
    cluster.topics.push_keys("t", &["a", "a", "b", "c", "d", "e"]).await;
    assert_eq!(accepted(&cluster, 6).await, [3, 4, 5, 6, 1, 2]);
    let calls = cluster.endpoints.calls();
    let in_flight =
        |at: Instant| calls.iter().filter(|call| (call.at..call.response.unwrap().1).contains(&at)).count();
    assert_eq!(calls.iter().map(|call| in_flight(call.at)).max(), Some(3));
    assert_eq!(in_flight(calls.last().unwrap().at), 1, "message 2 waits for the response to message 1");
}

#[tokio::test(start_paused = true)]
async fn failing_endpoint_is_not_called_in_a_tight_loop() {
    let shortest = Duration::from_millis(1).try_into().ok();
    let shortest = Some(v1::RetryPolicy { min: shortest, max: shortest });
    for (retry, messages, status, expected) in
        [(None, 1, 500, 3..=5), (shortest, 1, 302, 10..=101), (None, 500, 503, 10..=100)]
    {
        let cluster = subscribed(hook(), v1::SubscriptionOptions { retry, ..defaults() }).await;
        cluster.endpoints.respond(move |_| (Duration::ZERO, status));
        cluster.topics.push("t", messages).await;
        eventually(TIMEOUT, "a request", async || cluster.endpoints.calls().pop()).await;
        sleep(10 * SECOND).await;
        let requests = cluster.endpoints.calls().len();
        assert!(expected.contains(&requests), "{requests} requests got status {status}");
        cluster.endpoints.respond(|_| (Duration::ZERO, 204));
        wait_for_position(&cluster, messages).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failing_messages_do_not_delay_a_later_one() {
    // The last two cases time out. A request for a message that has never been tried can then take every connection.
    for (count, failure, limit_seconds) in [
        (30, (Duration::ZERO, 503), 1),
        (3_000, (Duration::ZERO, 500), 2),
        (30, (TIMEOUT, 200), 1),
        (3_000, (TIMEOUT, 200), 32),
    ] {
        let cluster = subscribed(hook(), defaults()).await;
        cluster
            .endpoints
            .respond(move |call| if call.id() <= count { failure } else { (Duration::ZERO, 200) });
        cluster.topics.push("t", count).await;
        sleep(100 * SECOND).await;
        assert!(cluster.endpoints.calls().len() < 450, "{count} {failure:?}");
        cluster.topics.push("t", 1).await;
        sleep(limit_seconds * SECOND).await;
        assert_eq!(cluster.endpoints.accepted(), [count + 1], "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_delays_only_its_message_within_bounds() {
    for (status, asked, waited, requests) in [(503, 0, 1, 2), (503, u64::MAX, 3_600, 2), (429, 5, 5, 12)] {
        let cluster = subscribed(hook(), with_dead_letters()).await;
        cluster.endpoints.respond(move |call| (Duration::ZERO, if call.id() == 1 { status } else { 200 }));
        cluster.endpoints.set_retry_after(Duration::from_secs(asked));
        cluster.topics.push("t", 2).await;
        // The stores have nothing to do meanwhile, and an hour of their heartbeats is slow to simulate.
        let idle = || cluster.nodes_of(Role::MessageStore).chain(cluster.voters()).filter(|_| waited > 60);
        idle().for_each(|node| node.process.pause());
        sleep(waited * SECOND * 99 / 100).await;
        idle().for_each(|node| node.process.resume());
        sleep(waited * SECOND / 100).await;
        wait_for_position(&cluster, 2).await;
        let mut calls = cluster.endpoints.calls();
        assert_eq!((calls.remove(1).id(), calls.len()), (2, requests));
        assert!((calls[1].at - calls[0].at).abs_diff(waited * SECOND) < SECOND / 2, "{asked}");
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_and_unanswered_messages_become_dead_letters() {
    for (failure, text) in
        [((Duration::ZERO, 422), "HTTP status 422"), ((TIMEOUT, 200), "no response within")]
    {
        let cluster = subscribed(hook(), with_dead_letters()).await;
        cluster.endpoints.respond(move |call| if call.id() == 1 { failure } else { (Duration::ZERO, 200) });
        cluster.topics.push_keys("t", &["k", "k"]).await;
        wait_for_position(&cluster, 2).await;
        assert_eq!(Vec::from_iter(cluster.endpoints.calls().iter().map(WebhookCall::id)), [1, 1, 2]);
        let [dead_letter] = &cluster.topics.bodies("dead").await[..] else { panic!("one message") };
        assert_eq!(dead_letter.content.attributes["trunkline-dead-letter-reason"], "nack");
        assert!(dead_letter.content.attributes["trunkline-dead-letter-error"].starts_with(text));
    }
}

#[tokio::test(start_paused = true)]
async fn clients_pop_only_while_there_is_no_webhook() {
    let cluster = subscribed(hook(), defaults()).await;
    for at in ["nyc", "sea"] {
        let popped = cluster.pop(at, "a", Vec::new(), 1, 0).await.unwrap_err();
        let streamed = cluster.consume(at, consume::start(), 1).await.end().await;
        for error in [popped, streamed] {
            assert_eq!(reason_of(&error), (Code::FailedPrecondition, reason::HAS_WEBHOOK.to_owned()));
        }
    }
    let request = update_request("webhook");
    cluster.call("sea", pop_service::UPDATE_SUBSCRIPTION, &request, TIMEOUT).await.unwrap();
    cluster.topics.push("t", 1).await;
    assert_eq!(ids(&cluster.pop("sea", "a", Vec::new(), 1, 5_000).await.unwrap()), [1]);
    assert!(cluster.endpoints.calls().is_empty());

    cluster.update_to("mci", only(hook())).await.unwrap();
    assert_eq!(accepted(&cluster, 1).await, [1], "the client has not acknowledged it");
}

#[tokio::test(start_paused = true)]
async fn destination_must_be_allowed_when_it_is_set() {
    let private = || only(v1::Webhook::new("http://[::ffff:10.0.0.1]/secret"));
    let off = TestCluster::new().await.subscribe_with("nyc", "t", "c", only(hook())).await;
    let cluster = subscribed(hook(), defaults()).await;
    let created = cluster.subscribe_with("nyc", "t", "d", private()).await;
    for error in [off, created, cluster.update_to("nyc", private()).await].map(Result::unwrap_err) {
        assert_eq!(error.code(), Code::FailedPrecondition);
        assert!(
            error.message().contains("pop.webhook-allow") && !error.message().contains("secret"),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn each_connection_goes_to_an_allowed_address() {
    let cluster = subscribed(hook(), defaults()).await;
    cluster.topics.push("t", 1).await;
    accepted(&cluster, 1).await;
    cluster.endpoints.set_addresses(HOST, &["127.0.0.1", "::ffff:169.254.169.254"]);
    // The first connection closes meanwhile.
    sleep(5 * SECOND).await;
    cluster.topics.push("t", 1).await;
    let stall = later_stall(&cluster).await;
    assert_eq!(stall.reason(), StallReason::WebhookFailing);
    assert!(stall.cause.contains("pop.webhook-allow") && !stall.cause.contains("secret"), "{stall:?}");
    cluster.endpoints.set_addresses(HOST, &["10.0.0.1", "8.8.4.4"]);
    accepted(&cluster, 2).await;
    let addresses = Vec::from_iter(cluster.endpoints.calls().iter().map(|call| call.address.to_string()));
    assert_eq!(addresses, ["8.8.8.8:443", "8.8.4.4:443"]);
}

#[tokio::test(start_paused = true)]
async fn messages_move_only_while_the_owner_may_consume() {
    let mut cluster = cluster().await;
    cluster.subscribe_with("nyc", "t", "c", defaults()).await.unwrap();
    let grants = [("manager", Manage, "t"), ("alice", Manage, "t"), ("alice", Consume, "t")];
    cluster.set_policy(&policy(&grants));
    cluster.act_as(principal("alice"));
    cluster.update_to("nyc", only(hook())).await.unwrap();

    cluster.act_as(principal("manager"));
    let diverted = cluster.update_to("nyc", only(v1::Webhook::new("https://8.8.4.4/"))).await;
    assert_eq!(diverted.unwrap_err().code(), Code::PermissionDenied);
    cluster.update("nyc", 20).await.unwrap();
    cluster.topics.push("t", 1).await;
    wait_for_position(&cluster, 1).await;
    assert_eq!(cluster.endpoints.calls()[0].headers["authorization"], format!("Bearer {URL} t/c alice"));

    cluster.set_policy(&policy(&grants[..2]));
    cluster.topics.push("t", 1).await;
    assert_eq!(later_stall(&cluster).await.reason(), StallReason::WebhookBlocked);
    assert_eq!(cluster.endpoints.calls().len(), 1);
    cluster.set_policy(&policy(&grants));
    assert_eq!(accepted(&cluster, 2).await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn webhook_from_before_tls_waits_for_an_owner() {
    let mut cluster = subscribed(hook(), defaults()).await;
    cluster.require_tls().await;
    cluster.topics.push("t", 1).await;
    let stall = later_stall(&cluster).await;
    assert!(stall.reason() == StallReason::WebhookBlocked && stall.cause.contains("no owner"), "{stall:?}");
    assert_eq!(cluster.endpoints.calls().len(), 0);
    cluster.set_policy(&policy(&[("alice", Consume, "t"), ("alice", Manage, "t")]));
    cluster.act_as(principal("alice"));
    cluster.take_ownership().await;
    assert_eq!(accepted(&cluster, 1).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn revoking_the_owner_or_the_editor_stops_a_webhook() {
    for revoked in ["alice", "bob"] {
        let mut cluster = cluster().await;
        let mut policy = policy(&[("alice", Consume, "t"), ("bob", Consume, "t"), ("bob", Manage, "t")]);
        cluster.topics.create("t");
        cluster.set_policy(&policy);
        cluster.act_as(principal("alice"));
        cluster.subscribe_with("nyc", "t", "c", only(v1::Webhook::new("https://8.8.4.4/"))).await.unwrap();
        cluster.act_as(principal("bob"));
        let updated = cluster.update_to("nyc", only(hook())).await.unwrap();
        assert_eq!([updated.webhook_owner, updated.webhook_editor], ["alice", "bob"]);
        cluster.topics.push("t", 1).await;
        wait_for_position(&cluster, 1).await;
        assert_eq!(cluster.endpoints.calls()[0].headers["authorization"], format!("Bearer {URL} t/c bob"));

        policy.revocations.add(&Revocation::Principal(revoked.parse().unwrap(), 1));
        cluster.set_policy(&policy);
        cluster.topics.push("t", 1).await;
        assert_eq!(later_stall(&cluster).await.reason(), StallReason::WebhookBlocked);
        assert_eq!(cluster.endpoints.calls().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_webhook_without_a_backlog_ranks_above_an_abandoned_subscription() {
    let mut cluster = cluster().await;
    cluster.subscribe("nyc", "u", "c", EARLIEST).await.unwrap();
    cluster.topics.push("u", 1).await;
    cluster.topics.create("t");
    let grants = [("bob", Consume, "t"), ("bob", Consume, "u"), ("alice", Consume, "t")];
    cluster.set_policy(&policy(&grants));
    cluster.act_as(principal("alice"));
    cluster.subscribe_with("nyc", "t", "c", only(hook())).await.unwrap();
    cluster.act_as(principal("bob"));
    let request =
        v1::ListSubscriptionsRequest { order_by_severity: true, page_size: 1, ..Default::default() };
    for (count, expected) in [(3, StallReason::NoConsumer), (2, StallReason::WebhookBlocked)] {
        cluster.set_policy(&policy(&grants[..count]));
        sleep(120 * SECOND).await;
        let page = cluster.call("nyc", pop_service::LIST_SUBSCRIPTIONS, &request, TIMEOUT).await.unwrap();
        assert_eq!(page.statuses[0].stall.as_ref().map(v1::Stall::reason), Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn subscribe_compares_the_stated_fields_without_quoting_a_url() {
    let cluster = subscribed(v1::Webhook { concurrency_max: 3, ..hook() }, defaults()).await;
    let raw = v1::Webhook { format: v1::WebhookFormat::Raw.into(), ..hook() };
    for same in [v1::SubscriptionOptions::default(), only(hook()), only(raw)] {
        cluster.subscribe_with("sea", "t", "c", same).await.unwrap();
    }
    for (other, text) in [
        (
            v1::Webhook { concurrency_max: 16, ..hook() },
            "webhook.concurrency_max is 3, but the request has 16",
        ),
        (v1::Webhook::new("https://hooks.test/?secret=2"), "webhook.url differs"),
    ] {
        let error = cluster.subscribe_with("sea", "t", "c", only(other)).await.unwrap_err();
        assert_eq!(reason_of(&error).1, reason::OPTIONS_DIFFER);
        assert!(error.message().contains(text) && !error.message().contains("secret"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn rate_quota_of_the_owner_delays_requests() {
    let mut cluster = cluster().await;
    let mut policy = policy(&[("alice", Consume, "t")]);
    policy.default_quota = PrincipalQuota { messages_per_second: NonZeroU64::new(10), ..Default::default() };
    cluster.set_policy(&policy);
    cluster.topics.push("t", 100).await;
    cluster.act_as(principal("alice"));
    let options = v1::SubscriptionOptions { webhook: Some(hook()), ..defaults() };
    cluster.subscribe_with("nyc", "t", "c", options).await.unwrap();
    assert_eq!(accepted(&cluster, 100).await, Vec::from_iter(1..=100));
    let calls = cluster.endpoints.calls();
    assert!(calls[99].at - calls[0].at >= 7 * SECOND);
    assert!(calls.iter().all(|call| call.headers["trunkline-attempt"] == "1"));
}

#[tokio::test(start_paused = true)]
async fn slow_endpoint_does_not_delay_another_principal() {
    let mut cluster = cluster().await;
    // One server has both webhooks.
    for at in ["mci", "sea"] {
        cluster.pops[at].process.crash();
    }
    cluster.set_policy(&policy(&[("alice", Consume, "t"), ("bob", Consume, "u")]));
    cluster.endpoints.respond(|call| (if call.target == "/bob" { Duration::ZERO } else { TIMEOUT }, 200));
    for (owner, topic) in [("alice", "t"), ("bob", "u")] {
        cluster.topics.create(topic);
        cluster.act_as(principal(owner));
        let webhook =
            v1::Webhook { concurrency_max: 1_000, ..v1::Webhook::new(format!("https://{HOST}/{owner}")) };
        cluster.subscribe_with("nyc", topic, "c", only(webhook)).await.unwrap();
    }
    cluster.topics.push("t", 400).await;
    sleep(15 * SECOND).await;
    let in_flight = cluster.endpoints.calls().len();
    assert!(
        (150..=192).contains(&in_flight),
        "{in_flight} requests of 64 KiB are in three quarters of 16 MiB"
    );
    let pushed_at = Instant::now();
    cluster.topics.push("u", 1).await;
    accepted(&cluster, 1).await;
    assert!(pushed_at.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn message_of_an_added_partition_has_that_partition_in_its_id() {
    let cluster = subscribed(hook(), defaults()).await;
    sleep(SECOND).await;
    cluster.topics.set_partitions("t", 3);
    let large = vec![7; 3 * CHUNK_BYTES];
    cluster.topics.partition(2).push_large("t", &large).await;
    let call = eventually(TIMEOUT, "the request", async || cluster.endpoints.calls().pop()).await;
    assert_eq!((call.headers["trunkline-message-id"].as_str(), &call.body), ("2:1", &large));
}

#[tokio::test(start_paused = true)]
async fn large_payload_is_sent_whole_although_a_store_fails() {
    let cluster = subscribed(hook(), defaults()).await;
    let large: Vec<u8> = (0..12 * CHUNK_BYTES + 3).map(|at| u8::try_from(at % 251).expect("small")).collect();
    cluster.stores("nyc", "t")[0].fail_after_chunks(2);
    cluster.topics.push_large("t", &large).await;
    accepted(&cluster, 1).await;
    let calls = cluster.endpoints.calls();
    assert!(calls.len() == 1 && calls[0].body == large);
    assert_eq!(calls[0].headers["content-length"], large.len().to_string());
}

#[tokio::test(start_paused = true)]
async fn slow_store_costs_an_attempt_only_at_the_sixth_timeout() {
    for (timeouts, attempt) in [(3, "1"), (7, "2")] {
        let cluster = subscribed(hook(), with_dead_letters()).await;
        for store in ["nyc", "mci", "sea"].into_iter().flat_map(|at| cluster.stores(at, "t")) {
            for at in ["nyc", "mci", "sea"] {
                let pop = Side::node(format!("{at}-pop-1"));
                cluster.network.slow_one_way(&Side::node(store.name()), &pop, SECOND / 4);
            }
        }
        // Each chunk takes a round trip, so the download outlasts the ack deadline of 2 s.
        cluster.topics.push_large("t", &[7; 12 * CHUNK_BYTES]).await;
        let failed = "pop_webhook_requests_total{outcome=\"failed\"}";
        eventually(TIMEOUT, "the timeouts", async || (total(&cluster, failed) >= timeouts).then_some(()))
            .await;
        cluster.network.heal_all();
        assert_eq!(accepted(&cluster, 1).await, [1]);
        assert_eq!(cluster.endpoints.calls().last().unwrap().headers["trunkline-attempt"], attempt);
    }
}

#[tokio::test(start_paused = true)]
async fn expired_messages_are_skipped_and_counted() {
    let cluster = cluster().await;
    cluster.subscribe_with("nyc", "t", "c", defaults()).await.unwrap();
    cluster.topics.push("t", 5).await;
    cluster.topics.trim("t", 4).await;
    cluster.update_to("nyc", only(hook())).await.unwrap();
    wait_for_position(&cluster, 5).await;
    assert_eq!(cluster.endpoints.accepted(), [4, 5]);
    assert_eq!(total(&cluster, "pop_webhook_expired_messages_total"), 3);
}

#[tokio::test(start_paused = true)]
async fn idle_webhook_is_kept_and_commits_nothing() {
    let delete_after_idle = Duration::from_secs(10).try_into().ok();
    let cluster = subscribed(hook(), v1::SubscriptionOptions { delete_after_idle, ..defaults() })
        .await
        .with_idle_timeout(60)
        .await;
    sleep(30 * SECOND).await;
    let committed = cluster.committed();
    // This is longer than the idle timeout of a dispatcher.
    sleep(100 * SECOND).await;
    assert_eq!(cluster.committed(), committed);
    cluster.topics.push("t", 1).await;
    assert_eq!(accepted(&cluster, 1).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn another_datacenter_continues_without_a_client() {
    for is_removed in [false, true] {
        let cluster = subscribed(hook(), defaults()).await;
        cluster.topics.push("t", 1).await;
        wait_for_position(&cluster, 1).await;
        let lost = cluster.describe("sea").await.unwrap().1.dispatching_datacenter;
        if is_removed {
            let mut target = cluster.map.placement().to_placement();
            target.datacenters.retain(|datacenter| datacenter.name.0 != lost);
            target.nodes.retain(|node| node.datacenter.0 != lost);
            let switched = cluster.map.start(target, 0, 1).unwrap().advance().unwrap().advance().unwrap();
            cluster.pops.values().for_each(|server| server.set_map(&switched));
        } else {
            cluster.pops[&lost].process.crash();
        }
        sleep(10 * SECOND).await;
        cluster.topics.push("t", 1).await;
        sleep(SECOND).await;
        assert_eq!(cluster.endpoints.accepted(), [1, 2], "removed: {is_removed}");
        assert_eq!(cluster.metric(&lost, "pop_webhook_requests_total{outcome=\"delivered\"}"), 1);
    }
}
