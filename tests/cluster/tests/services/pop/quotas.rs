//! The quotas of principals and of topic prefixes.

use futures::future::join_all;
use trunkline_types::access::{PrefixQuota, PrincipalQuota};

use super::access::{read, shared_subscription, start};
use super::batches::{append, numbered};
use super::dead_letters::with_dead_letters;
use super::fetching::{fetch, open_fetch};
use super::modes::{ack, nack};
use super::*;

async fn with_quota(quota: PrincipalQuota) -> TestCluster {
    let cluster = shared_subscription(v1::AckMode::Explicit).await;
    let mut policy = policy(&[("alice", Consume, "t")]);
    policy.default_quota = quota;
    cluster.set_policy(&policy);
    cluster
}

fn ten_per_second() -> PrincipalQuota {
    PrincipalQuota { messages_per_second: NonZeroU64::new(10), ..Default::default() }
}

fn is_exceeded<T>(result: &Result<T, Status>) -> bool {
    let expected = (Code::ResourceExhausted, reason::QUOTA_EXCEEDED.to_owned());
    result.as_ref().is_err_and(|error| reason_of(error) == expected)
}

#[tokio::test(start_paused = true)]
async fn rate_quota_rejects_calls_but_not_acks() {
    let cluster = with_quota(ten_per_second()).await;
    cluster.topics.push("t", 100).await;
    let popped = cluster.pop("nyc", "a", Vec::new(), 100, 0).await.unwrap();
    assert_eq!((popped.len(), read(&cluster, 0, 0).await.unwrap().messages.len()), (10, 10));
    assert!(is_exceeded(&read(&cluster, 0, 0).await));
    assert!(is_exceeded(&cluster.pop("nyc", "a", tokens(&popped[..5]), 100, 0).await));
    ack(&cluster, "nyc", &tokens(&popped[5..])).await.unwrap();
    assert_eq!(cluster.describe("nyc").await.unwrap().0.position, 10);
    assert_eq!(cluster.metric("nyc", "pop_quota_rejections_total"), 2);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(ids(&cluster.pop("nyc", "a", tokens(&popped[..5]), 1, 0).await.unwrap()), [11]);
}

#[tokio::test(start_paused = true)]
async fn pops_that_retry_at_once_are_held_back() {
    let cluster = &with_quota(ten_per_second()).await;
    cluster.topics.push("t", 1_000).await;
    let until = Instant::now() + Duration::from_secs(5);
    let clients = (0..20).map(|_| async move {
        let mut rejections = 0;
        while Instant::now() < until {
            rejections += u32::from(is_exceeded(&cluster.pop("nyc", "a", Vec::new(), 10, 0).await));
        }
        rejections
    });
    let rejections: u32 = join_all(clients).await.into_iter().sum();
    assert!((200..800).contains(&rejections), "{rejections}");
}

#[tokio::test(start_paused = true)]
async fn rejected_long_polls_return_within_their_wait() {
    let cluster = &with_quota(ten_per_second()).await;
    cluster.topics.push("t", 100).await;
    while !is_exceeded(&read(cluster, 0, 0).await) {}
    let started = Instant::now();
    let polls = join_all((0..500).map(|_| cluster.pop("nyc", "a", Vec::new(), 10, 200))).await;
    assert!(polls.iter().all(is_exceeded));
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn rejected_anonymous_pop_acknowledges_the_previous_one() {
    let cluster = shared_subscription(v1::AckMode::OnNextPop).await;
    let mut policy = policy(&[("alice", Consume, "t")]);
    policy.default_quota = ten_per_second();
    cluster.set_policy(&policy);
    cluster.topics.push("t", 100).await;
    assert_eq!(cluster.pop("nyc", "", Vec::new(), 5, 0).await.unwrap().len(), 5);
    while !is_exceeded(&read(&cluster, 0, 0).await) {}
    assert!(is_exceeded(&cluster.pop("nyc", "", Vec::new(), 5, 0).await));
    sleep(Duration::from_secs(1)).await;
    let (subscription, status) = cluster.describe("nyc").await.unwrap();
    assert_eq!((subscription.position, status.outstanding), (5, 0));
}

#[tokio::test(start_paused = true)]
async fn concurrent_long_polls_are_paid_off() {
    let cluster = with_quota(ten_per_second()).await;
    let push = async {
        sleep(Duration::from_secs(1)).await;
        cluster.topics.push("t", 10).await;
    };
    let (reads, ()) = futures::join!(join_all((0..20).map(|_| read(&cluster, 0, 9))), push);
    assert_eq!(reads.into_iter().map(|read| read.unwrap().messages.len()).sum::<usize>(), 200);
    sleep(Duration::from_secs(18)).await;
    assert!(is_exceeded(&read(&cluster, 0, 0).await));
}

#[tokio::test(start_paused = true)]
async fn rate_quota_paces_consume() {
    for consumer in ["c", ""] {
        let cluster = with_quota(ten_per_second()).await;
        cluster.topics.push("t", 100).await;
        let (mut stream, started) = (cluster.consume("nyc", start(consumer), 100).await, Instant::now());
        let mut received = 0;
        while received < 100 {
            received += stream.receiver.next().await.unwrap().unwrap().deliveries.len();
        }
        assert!((7..=9).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn rate_quota_paces_fetch() {
    let cluster =
        with_quota(PrincipalQuota { bytes_per_second: NonZeroU64::new(1_024), ..Default::default() }).await;
    let (payload, started) = ([7; 5 * 1_024], Instant::now());
    cluster.topics.push_large("t", &payload).await;
    assert_eq!(fetch(&cluster, 1, 0).await.unwrap().1, payload);
    assert!(started.elapsed() >= Duration::from_millis(3_900), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn download_outlasts_a_long_debt_without_silence() {
    let cluster =
        with_quota(PrincipalQuota { bytes_per_second: NonZeroU64::new(1_024), ..Default::default() }).await;
    cluster.topics.push_keys("t", &[&"k".repeat(100_000)]).await;
    cluster.topics.push_large("t", &[7; 50]).await;
    read(&cluster, 0, 0).await.unwrap();
    let (started, request) = (Instant::now(), v1::FetchRequest { message_id: 2, ..Default::default() });
    let (mut download, mut payload) = (open_fetch(&cluster, request).await.unwrap(), Vec::new());
    while let Some(response) =
        tokio::time::timeout(Duration::from_secs(7), download.next()).await.unwrap().unwrap()
    {
        payload.extend_from_slice(&response.data);
    }
    assert_eq!((payload, started.elapsed() > Duration::from_secs(90)), (vec![7; 50], true));
}

#[tokio::test(start_paused = true)]
async fn throttled_download_keeps_the_delivery_that_it_names() {
    for (names_delivery, redeliveries) in [(true, 0), (false, 1)] {
        let mut cluster = TestCluster::subscribed_with(with_dead_letters()).await;
        cluster.topics.push_large("t", &[7; 10 * 1_024]).await;
        let mut policy = policy(&[("alice", Consume, "t"), ("bob", Consume, "t")]);
        policy.default_quota.bytes_per_second = NonZeroU64::new(1_024);
        cluster.set_policy(&policy);
        cluster.act_as(principal("alice"));
        // The dispatcher is in another datacenter than the download.
        let token = cluster.pop("sea", "a", Vec::new(), 1, 3_000).await.unwrap().remove(0).token;
        let token = if names_delivery { token } else { Bytes::new() };
        let request =
            v1::FetchRequest { message_id: 1, consumer: "c".to_owned(), token, ..Default::default() };
        let mut download = open_fetch(&cluster, request).await.unwrap();
        while download.next().await.unwrap().is_some() {}
        cluster.act_as(principal("bob"));
        assert_eq!(cluster.pop("sea", "b", Vec::new(), 1, 0).await.unwrap().len(), redeliveries);
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letters_and_redrives_move_at_the_rate_of_their_principal() {
    let mut cluster = TestCluster::new().await;
    cluster.topics.create("dead");
    cluster.topics.push("t", 60).await;
    let mut policy = policy(&[("alice", Permission::Admin, ""), ("bob", Consume, "t")]);
    policy.principal_quotas.insert("alice".parse().unwrap(), ten_per_second());
    cluster.set_policy(&policy);
    cluster.act_as(principal("alice"));
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    cluster.act_as(principal("bob"));
    let (started, mut nacked) = (Instant::now(), 0);
    while nacked < 2 * 60 {
        let deliveries = cluster.pop("nyc", "a", Vec::new(), 60, 1_000).await.unwrap();
        nack(&cluster, "nyc", &tokens(&deliveries), 0).await.unwrap();
        nacked += deliveries.len();
    }
    assert_eq!(cluster.pop("nyc", "a", Vec::new(), 60, 500).await.unwrap(), []);
    let all_moved = async || (cluster.topics.bodies("dead").await.len() == 60).then_some(());
    trunkline_testkit::wait::eventually(Duration::from_secs(20), "the dead letters", all_moved).await;
    assert!(started.elapsed() > Duration::from_millis(4_500), "{:?}", started.elapsed());

    sleep(Duration::from_secs(3)).await;
    cluster.act_as(principal("alice"));
    let (topic, consumer, ids) = ("t".to_owned(), "c".to_owned(), (1..=10).collect());
    let request = v1::RedriveDeadLettersRequest { topic, consumer, ids, ..Default::default() };
    let response =
        cluster.call("nyc", pop_service::REDRIVE_DEAD_LETTERS, &request, Duration::from_secs(10)).await;
    assert_eq!(response.unwrap().redriven.len(), 10);
    // Reading the ten dead letters alone would have left no debt.
    assert!(is_exceeded(&read(&cluster, 0, 0).await));
}

#[tokio::test(start_paused = true)]
async fn large_dead_letter_counts_toward_rate_of_owner() {
    let mut cluster = TestCluster::new().await;
    cluster.topics.create("dead");
    cluster.topics.push_large("t", &[7; 10 * 1_024]).await;
    let mut policy = policy(&[("alice", Consume, "t"), ("alice", Push, "dead")]);
    policy.default_quota.bytes_per_second = NonZeroU64::new(1_024);
    cluster.set_policy(&policy);
    cluster.act_as(principal("alice"));
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    for _ in 1..=2 {
        assert_eq!(cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap().len(), 1);
        sleep(Duration::from_millis(2_100)).await;
    }
    // The quota rejects this Pop if the payload has already been copied.
    let _ = cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await;
    until("the dead letter has its ID", || cluster.groups.next_id(cluster.topics.create("dead")) == 2).await;
    assert!(is_exceeded(&read(&cluster, 0, 0).await));
}

#[tokio::test(start_paused = true)]
async fn consume_counts_as_a_stream_and_fetch_does_not() {
    let cluster = with_quota(PrincipalQuota { streams: Some(1), ..Default::default() }).await;
    cluster.topics.push_large("t", &[7; 50]).await;
    let mut first = cluster.consume("nyc", start(""), 1).await;
    first.receiver.next().await.unwrap();
    assert!(is_exceeded(&cluster.consume("nyc", start(""), 1).await.receiver.next().await));
    fetch(&cluster, 1, 0).await.unwrap();
    drop(first.sender);
    assert_eq!(first.receiver.next().await.unwrap(), None);
    cluster.consume("nyc", start(""), 1).await.receiver.next().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn prefix_quota_limits_subscriptions() {
    let cluster = TestCluster::new().await;
    let mut policy = policy(&[]);
    for (prefix, limit) in [("a.", 3), ("a.x", 2)] {
        let quota = PrefixQuota { subscriptions: Some(limit), ..Default::default() };
        policy.prefix_quotas.insert(prefix.parse().unwrap(), quota);
    }
    cluster.set_policy(&policy);
    let subscribe = async |topic, consumer| cluster.subscribe("nyc", topic, consumer, EARLIEST).await;
    subscribe("b", "c").await.unwrap();
    let results = join_all(["c", "d", "e", "f", "g"].map(|consumer| subscribe("a.x", consumer))).await;
    assert_eq!(results.iter().filter(|result| is_exceeded(result)).count(), 3);
    let twice = join_all([subscribe("a.y", "c"), subscribe("a.y", "c")]).await;
    assert!(twice.iter().all(Result::is_ok), "{twice:?}");
    assert!(is_exceeded(&subscribe("a.z", "c").await));
    assert_eq!(cluster.topics.created(), 3, "a rejected call creates no topic");
    subscribe("a.y", "c").await.expect("the subscription exists");
    cluster.topics.delete("a.y");
    subscribe("a.z", "c").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn read_is_charged_for_decompressing_a_batch() {
    let quota = PrincipalQuota { bytes_per_second: NonZeroU64::new(1_000), ..Default::default() };
    let cluster = with_quota(quota).await;
    append(&cluster, &numbered(1..1_001)).await;
    let wait = Some(prost_types::Duration { seconds: 1, nanos: 0 });
    let request = v1::ReadRequest { max_messages: 1, wait, ..read_request() };
    let read_one = || cluster.call("nyc", pop_service::READ, &request, Duration::from_secs(10));
    assert_eq!(read_one().await.unwrap().messages.len(), 1);
    let error = read_one().await.unwrap_err();
    sleep(status::throttle_delay(&error).unwrap() + Duration::from_secs(1)).await;
    for _ in 0..2 {
        read_one().await.expect("the batch is cached");
    }
}

#[tokio::test(start_paused = true)]
async fn saved_and_restored_messages_count_toward_the_rate() {
    let (mut cluster, timeout) = (TestCluster::new().await, Duration::from_secs(10));
    let topic_id = cluster.topics.create("t").0;
    cluster.topics.push("t", 100).await;
    let mut limited = policy(&[("alice", Permission::Admin, "")]);
    limited.default_quota = ten_per_second();
    cluster.set_policy(&limited);
    cluster.act_as(principal("alice"));
    let topic = Some(v1::TopicReference { name: "t".to_owned(), topic_id, partition: 0 });
    let read =
        v1::ReadSavedMessagesRequest { topic: topic.clone(), from: 1, last_id: 100, ..Default::default() };
    let save = || cluster.call("nyc", v1::backup_service::READ_SAVED_MESSAGES, &read, timeout);
    let messages = save().await.unwrap().messages;
    assert!(is_exceeded(&save().await));
    // Another server counts separately. It charges the messages before it finds that the topic is not being restored.
    let request = v1::RestoreMessagesRequest { topic, messages, ..Default::default() };
    let restore = || cluster.call("sea", v1::backup_service::RESTORE_MESSAGES, &request, timeout);
    assert!(!is_exceeded(&restore().await));
    assert!(is_exceeded(&restore().await));
}
