//! Subscribe, ListSubscriptions, their errors, and the effects of deleting a topic.

use trunkline_wire::internal::position_service::CREATE_SUBSCRIPTION;

use super::*;

#[tokio::test(start_paused = true)]
async fn not_subscribed_error_requires_quorum() {
    let cluster = TestCluster::new().await;
    let missing = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&missing), (Code::FailedPrecondition, reason::NOT_SUBSCRIBED.to_owned()));
    assert!(missing.message().contains("call Subscribe"), "{missing}");
    cluster.topics.push("t", 1).await;
    let missing = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&missing).1, reason::NOT_SUBSCRIBED);
    cluster.set_quorum(false);
    let unknown = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&unknown), (Code::Unavailable, reason::NO_QUORUM.to_owned()));
}

#[tokio::test(start_paused = true)]
async fn cut_off_calls_fail_before_deadline() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 10).await;
    cluster.pop("sea", "s", Vec::new(), 1, 0).await.unwrap();
    cluster.network.cut(&Side::datacenter("nyc"), &Side::Others);
    cluster.set_quorum(false);
    let assert_timely_error = |call: &str, expected_reason: &str, error: Status, began: Instant| {
        assert_eq!(reason_of(&error), (Code::Unavailable, expected_reason.to_owned()), "{call}: {error}");
        assert!(began.elapsed() < Duration::from_secs(10), "{call}: {:?}", began.elapsed());
        assert!(
            !error.message().contains(":7") && !error.message().contains("nyc"),
            "the error must not reveal internal addresses: {error}"
        );
    };
    let began = Instant::now();
    let popped = cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap_err();
    assert_timely_error("pop", reason::CUT_OFF, popped, began);
    let began = Instant::now();
    let subscribed = cluster.subscribe("nyc", "t", "d", EARLIEST).await.unwrap_err();
    assert_timely_error("subscribe", reason::NO_QUORUM, subscribed, began);
    // Without a local voter, the only available reason is UNREACHABLE.
    for (role, topic) in [(Role::SubscriptionPosition, "t"), (Role::MessageId, "new")] {
        let voters = cluster.map.nodes_of(role).filter(|node| node.datacenter == "nyc".into());
        voters.for_each(|voter| cluster.nodes[&voter.name].process.pause());
        let began = Instant::now();
        let subscribed = cluster.subscribe("nyc", topic, "d", EARLIEST).await.unwrap_err();
        assert!(!status::is_not_stored(&subscribed), "a hung voter may still execute the request");
        assert_timely_error(topic, reason::UNREACHABLE, subscribed, began);
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_subscribe_changes_nothing() {
    let cluster = TestCluster::new().await;
    let options = dead_letters::with_dead_letters;
    let first = cluster.subscribe_with("nyc", "t", "c", options()).await.unwrap();
    let changes = || (cluster.committed(), cluster.topics.created());
    let before = changes();
    assert_eq!(cluster.subscribe_with("sea", "t", "c", options()).await.unwrap(), first);
    assert_eq!(changes(), before);
    cluster.topics.delete("dead");
    assert_eq!(cluster.subscribe_with("sea", "t", "c", options()).await.unwrap(), first);
    assert_eq!(changes(), before, "the dead-letter topic stays deleted");
}

#[tokio::test(start_paused = true)]
async fn repeated_attempt_reports_only_a_new_subscription_as_created() {
    let cluster = TestCluster::new().await;
    for voter in cluster.nodes_of(Role::SubscriptionPosition) {
        voter.edit_results(CREATE_SUBSCRIPTION, |_, result| match result {
            Ok(response) if response.created => {
                Err(status::unavailable(reason::NO_QUORUM, "the outcome is unknown"))
            }
            other => other,
        });
    }
    let request =
        v1::SubscribeRequest { topic: "t".to_owned(), consumer: "c".to_owned(), ..Default::default() };
    for is_new in [true, false] {
        let response = cluster.call("nyc", pop_service::SUBSCRIBE, &request, Duration::from_secs(10)).await;
        assert_eq!(response.unwrap().created, is_new);
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_subscribe_creates_no_dead_letter_topic() {
    let cluster = TestCluster::subscribed().await;
    let (options, created) = (dead_letters::with_dead_letters, cluster.topics.created());
    let differs = cluster.subscribe_with("nyc", "t", "c", options()).await.unwrap_err();
    assert_eq!((reason_of(&differs).1.as_str(), cluster.topics.created()), (reason::OPTIONS_DIFFER, created));
    let start = Some(v1::StartPosition { at: Some(At::MessageId(9)) });
    let beyond = v1::SubscriptionOptions { start, ..options() };
    for topic in ["t", "new"] {
        let error = cluster.subscribe_with("nyc", topic, "d", beyond.clone()).await.unwrap_err();
        assert_eq!((error.code(), cluster.topics.created()), (Code::OutOfRange, created));
    }
}

#[tokio::test(start_paused = true)]
async fn topic_deletion_ends_subscriptions() {
    let cluster = TestCluster::with_backlog(1).await;
    cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    let waiting = cluster.pop("nyc", "b", Vec::new(), 1, 9_000);
    let delete = async {
        sleep(Duration::from_secs(1)).await;
        cluster.topics.delete("t");
    };
    let (ended, ()) = futures::join!(waiting, delete);
    assert_eq!(reason_of(&ended.unwrap_err()).1, reason::NOT_SUBSCRIBED);
    assert_eq!(
        reason_of(&cluster.pop("nyc", "b", Vec::new(), 1, 0).await.unwrap_err()).1,
        reason::NOT_SUBSCRIBED
    );
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 2).await;
    assert_eq!(
        ids(&cluster.pop("nyc", "b", Vec::new(), 9, 1_000).await.unwrap()),
        [1, 2],
        "the topic was re-created"
    );
}

#[tokio::test(start_paused = true)]
async fn new_tokens_refresh_stale_topic_cache() {
    let cluster = TestCluster::with_backlog(1).await;
    cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    cluster.topics.delete("t");
    cluster.topics.push("t", 2).await;
    cluster.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    let new = cluster.pop("sea", "a", Vec::new(), 1, 0).await.unwrap();
    let next = cluster.pop("nyc", "a", tokens(&new), 1, 0).await.unwrap();
    assert_eq!(ids(&next), [2]);
}

#[tokio::test(start_paused = true)]
async fn topic_cache_does_not_expire() {
    let cluster = TestCluster::with_backlog(3).await;
    let mut previous = Vec::new();
    let before = cluster.topics.lookups();
    for id in 1..=3 {
        let deliveries = cluster.pop("nyc", "a", previous, 1, 0).await.unwrap();
        assert_eq!(ids(&deliveries), [id]);
        previous = tokens(&deliveries);
        sleep(Duration::from_secs(20)).await;
    }
    assert_eq!(cluster.topics.lookups(), before);
    // The cache does not hide a re-creation of the topic.
    cluster.topics.delete("t");
    cluster.topics.push("t", 1).await;
    cluster.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    assert_eq!(
        ids(&cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap()),
        [1],
        "the message is from the new topic"
    );
}

#[tokio::test(start_paused = true)]
async fn deleted_topic_is_not_delivered_from_memory() {
    let cluster = TestCluster::with_backlog(100).await;
    for at in ["nyc", "sea"] {
        assert_eq!(cluster.pop(at, at, Vec::new(), 1, 0).await.unwrap().len(), 1);
    }
    cluster.topics.delete("t");
    sleep(Duration::from_millis(10)).await;
    assert_eq!(cluster.metric("nyc", "pop_subscriptions"), 0);
    for at in ["nyc", "sea"] {
        let ended = cluster.pop(at, at, Vec::new(), 1, 0).await.unwrap_err();
        assert_eq!(reason_of(&ended).1, reason::NOT_SUBSCRIBED, "{at}");
    }
}

#[tokio::test(start_paused = true)]
async fn list_is_sorted_and_paginated() {
    let cluster = TestCluster::new().await;
    for (topic, consumer) in [("b", "y"), ("a", "y"), ("b", "x"), ("c", "x"), ("a", "x")] {
        cluster.subscribe("nyc", topic, consumer, LATEST).await.unwrap();
    }
    let list = async |topic: &str, page_size| {
        let mut request =
            v1::ListSubscriptionsRequest { topic: topic.to_owned(), page_size, ..Default::default() };
        let mut names = Vec::new();
        loop {
            let page = cluster
                .call("sea", pop_service::LIST_SUBSCRIPTIONS, &request, Duration::from_secs(10))
                .await
                .unwrap();
            names.extend(
                page.subscriptions
                    .iter()
                    .map(|subscription| format!("{}/{}", subscription.topic, subscription.consumer)),
            );
            if page.next_page_token.is_empty() {
                return names.join(" ");
            }
            request.page_token = page.next_page_token;
        }
    };
    assert_eq!(list("", 0).await, "a/x a/y b/x b/y c/x");
    assert_eq!(list("", 2).await, "a/x a/y b/x b/y c/x");
    assert_eq!(list("b", 1).await, "b/x b/y");
    cluster.topics.delete("b");
    assert_eq!(list("", 0).await, "a/x a/y c/x", "subscriptions are deleted with their topic");
    cluster.subscribe("nyc", "b", "x", LATEST).await.unwrap();
    assert_eq!(list("", 0).await, "a/x a/y b/x c/x", "b/x belongs to the re-created topic");
    cluster
        .nodes
        .values()
        .filter(|node| node.ctx.identity.role == Role::MessageId)
        .for_each(|node| node.process.crash());
    assert_eq!(list("b", 0).await, "b/x", "the deletion is known without a voter");
}

#[tokio::test(start_paused = true)]
async fn subscribe_needs_topic_without_auto_creation() {
    let cluster = TestCluster::with(Options { auto_create_topics: false, ..Default::default() }).await;
    // The second attempt would find the topic if the first had created it.
    for at in ["nyc", "sea"] {
        let missing = cluster.subscribe(at, "t", "c", EARLIEST).await.unwrap_err();
        assert_eq!(missing.code(), Code::NotFound, "{missing}");
    }
    cluster.topics.push("t", 1).await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 1, 1_000).await.unwrap()), [1]);
}
