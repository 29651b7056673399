//! Dead-lettering of messages that are out of delivery attempts.

use super::modes::options;
use super::*;

pub(super) fn with_dead_letters() -> v1::SubscriptionOptions {
    let dead_letter =
        Some(v1::DeadLetterPolicy { topic: "dead".to_owned(), attempts: 2, ..Default::default() });
    v1::SubscriptionOptions {
        dead_letter,
        ack_deadline: Some(prost_types::Duration { seconds: 2, nanos: 0 }),
        ..options(v1::AckMode::Explicit)
    }
}

/// Delivers message 1 twice, and lets its ack deadline expire each time.
pub(super) async fn fail_twice(cluster: &TestCluster, at: &str) {
    for attempt in 1..=2 {
        let deliveries = cluster.pop(at, "a", Vec::new(), 1, 3_000).await.unwrap();
        assert_eq!((ids(&deliveries), deliveries[0].attempt), (vec![1], attempt));
        sleep(Duration::from_millis(2_100)).await;
    }
}

/// Nacks all messages once, and returns the tokens of their second deliveries.
async fn last_attempt(cluster: &TestCluster) -> Vec<Bytes> {
    let first = tokens(&cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap());
    modes::nack(cluster, "nyc", &first, 0).await.unwrap();
    tokens(&cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn another_server_moves_dead_letters_without_a_client() {
    let cluster = with_exhausted_batch().await;
    cluster.set_append_behavior(&AppendBehavior::Reject(status::disk_full("the disk is full")));
    sleep(Duration::from_secs(1)).await;
    cluster.pops["nyc"].process.crash();
    assert_eq!(cluster.topics.bodies("dead").await, []);
    cluster.set_append_behavior(&AppendBehavior::Normal);
    let are_moved = async || (cluster.topics.bodies("dead").await.len() == 3).then_some(());
    trunkline_testkit::eventually(Duration::from_secs(30), "the dead letters", are_moved).await;
}

#[tokio::test(start_paused = true)]
async fn error_text_survives_forwarding_and_takeover() {
    let cluster = TestCluster::subscribed_with(with_dead_letters()).await;
    cluster.topics.push("t", 1).await;
    let tokens = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap());
    let (topic, consumer, error) = ("t".to_owned(), "c".to_owned(), "no such user".to_owned());
    let nack = v1::NackRequest { topic, consumer, tokens, delay: None, error, reject: false };
    cluster.call("sea", pop_service::NACK, &nack, Duration::from_secs(5)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    cluster.pops["nyc"].process.crash();
    assert_eq!(modes::attempts(&cluster.pop("sea", "s", Vec::new(), 1, 3_000).await.unwrap()), [(2, 1)]);
    sleep(Duration::from_millis(2_100)).await;
    assert_eq!(cluster.pop("sea", "s", Vec::new(), 1, 3_000).await.unwrap(), []);
    assert_eq!(
        cluster.topics.bodies("dead").await[0].content.attributes["trunkline-dead-letter-error"],
        "no such user"
    );
}

#[tokio::test(start_paused = true)]
async fn message_that_the_next_pop_leaves_out_has_its_own_reason() {
    let cluster = TestCluster::new().await;
    let options = v1::SubscriptionOptions { ack_mode: v1::AckMode::OnNextPop.into(), ..with_dead_letters() };
    cluster.subscribe_with("nyc", "t", "c", options).await.unwrap();
    cluster.topics.push("t", 1).await;
    for count in [1, 1, 0] {
        assert_eq!(cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap().len(), count);
    }
    let attributes = cluster.topics.bodies("dead").await.remove(0).content.attributes;
    assert_eq!(attributes["trunkline-dead-letter-reason"], "next-pop");
    assert!(!attributes.contains_key("trunkline-dead-letter-error"));
}

#[tokio::test(start_paused = true)]
async fn takeover_does_not_duplicate_dead_letter() {
    let cluster = TestCluster::subscribed_with(with_dead_letters()).await;
    cluster.topics.push("t", 1).await;
    let last = last_attempt(&cluster).await;
    modes::nack(&cluster, "nyc", &last, 0).await.unwrap();
    while cluster.topics.bodies("dead").await.is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.set_quorum(false);
    sleep(Duration::from_secs(1)).await;
    cluster.pops["nyc"].process.crash();
    cluster.set_quorum(true);
    assert_eq!(cluster.describe("mci").await.unwrap().0.position, 0, "the acknowledgement was not committed");
    assert_eq!(ids(&cluster.pop("sea", "s", Vec::new(), 9, 1_000).await.unwrap()), [0_u64; 0]);
    sleep(Duration::from_secs(1)).await;
    let position = cluster.describe("sea").await.unwrap().0.position;
    assert_eq!(
        (cluster.topics.bodies("dead").await.len(), position),
        (1, 1),
        "the new dispatcher's push is deduplicated"
    );
}

#[tokio::test(start_paused = true)]
async fn dead_letters_have_consecutive_sequences() {
    let cluster = TestCluster::subscribed_with(with_dead_letters()).await;
    cluster.topics.push("t", 5).await;
    let ack_tokens = tokens(&cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap());
    modes::ack(&cluster, "nyc", &ack_tokens[1..4]).await.unwrap();
    for id in [1, 5] {
        assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), [id]);
    }
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 4_000).await.unwrap()), [0_u64; 0]);
    let mut keys =
        Vec::from_iter(cluster.topics.bodies("dead").await.iter().map(|dead| dead.producer_seq.unwrap()));
    keys.sort_by_key(|key| key.sequence);
    let [first, second] = &keys[..] else { panic!("two dead letters") };
    assert_eq!(first.producer, second.producer);
    assert_eq!((first.sequence, second.sequence), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn dead_letters_bypass_producer_limit() {
    let cluster = TestCluster::subscribed_with(with_dead_letters()).await;
    cluster.set_append_behavior(&AppendBehavior::RejectProducers);
    cluster.topics.push("t", 1).await;
    fail_twice(&cluster, "nyc").await;
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 1_000).await.unwrap()), [0_u64; 0]);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(
        (cluster.topics.bodies("dead").await.len(), cluster.describe("nyc").await.unwrap().0.position),
        (1, 1)
    );
    let attributes = cluster.topics.bodies("dead").await.remove(0).content.attributes;
    assert_eq!(attributes["trunkline-dead-letter-reason"], "deadline");
}

/// Returns a cluster in which "nyc" is about to move the messages 1 to 3 in one batch.
async fn with_exhausted_batch() -> TestCluster {
    let cluster = TestCluster::subscribed_with(with_dead_letters()).await;
    cluster.topics.push("t", 3).await;
    let last = last_attempt(&cluster).await;
    // The commit that precedes the push is repeated after the caller has prepared the stores.
    cluster.set_quorum(false);
    modes::nack(&cluster, "nyc", &last, 0).await.unwrap();
    cluster.set_quorum(true);
    cluster
}

/// Waits in a Pop while dead letters move. Returns the payloads in the dead-letter topic, and the position.
async fn move_dead_letters(cluster: &TestCluster) -> (Vec<u8>, u64) {
    assert_eq!(cluster.pop("nyc", "a", Vec::new(), 9, 8_000).await.unwrap(), []);
    let payloads =
        cluster.topics.bodies("dead").await.into_iter().flat_map(|body| body.content.payload).collect();
    (payloads, cluster.describe("nyc").await.unwrap().0.position)
}

#[tokio::test(start_paused = true)]
async fn batch_at_a_producer_limit_is_retried_one_by_one() {
    let cluster = with_exhausted_batch().await;
    cluster.set_append_behavior(&AppendBehavior::RejectTag(2, status::producer_limit("too many producers")));
    assert_eq!(move_dead_letters(&cluster).await, (b"13".to_vec(), 1));
    cluster.set_append_behavior(&AppendBehavior::Normal);
    assert_eq!(move_dead_letters(&cluster).await, (b"132".to_vec(), 3));
    let appends = cluster.stores("nyc", "dead")[0].appends().into_iter();
    let sent = Vec::from_iter(appends.map(|append| (append.tag, append.batch.unwrap().count)));
    assert_eq!(sent[..4], [(1, 3), (1, 1), (2, 1), (3, 1)]);
    assert!(sent[4..].iter().all(|batch| *batch == (2, 1)), "only message 2 is repeated: {sent:?}");
}

#[tokio::test(start_paused = true)]
async fn rejected_dead_letters_keep_their_deduplication_keys() {
    let cluster = with_exhausted_batch().await;
    cluster.set_append_behavior(&AppendBehavior::RejectTag(2, status::disk_full("the disk is full")));
    assert_eq!(move_dead_letters(&cluster).await, (Vec::new(), 0));
    cluster.set_append_behavior(&AppendBehavior::Normal);
    assert_eq!(move_dead_letters(&cluster).await, (b"123".to_vec(), 3));
    let sequences =
        cluster.topics.bodies("dead").await.into_iter().map(|dead| dead.producer_seq.unwrap().sequence);
    assert_eq!(Vec::from_iter(sequences), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn dead_letters_bypass_hung_store() {
    let cluster = with_exhausted_batch().await;
    cluster.stores("nyc", "dead")[0].set_behavior(AppendBehavior::Hang);
    assert_eq!(move_dead_letters(&cluster).await, (b"123".to_vec(), 3));
}

#[tokio::test(start_paused = true)]
async fn dead_letters_wait_for_overloaded_store() {
    let cluster = with_exhausted_batch().await;
    let store = cluster.stores("nyc", "dead")[0];
    store.set_behavior(AppendBehavior::Reject(status::overloaded("full", Duration::ZERO)));
    assert_eq!(move_dead_letters(&cluster).await, (Vec::new(), 0));
    store.set_behavior(AppendBehavior::Normal);
    assert_eq!(move_dead_letters(&cluster).await, (b"123".to_vec(), 3));
}

#[tokio::test(start_paused = true)]
async fn dead_letters_bypass_producer_limit_while_datacenter_is_down() {
    let cluster = with_exhausted_batch().await;
    cluster.set_append_behavior(&AppendBehavior::RejectProducers);
    cluster.stores("sea", "dead").iter().for_each(|store| store.process.crash());
    assert_eq!(move_dead_letters(&cluster).await, (b"123".to_vec(), 3));
}

#[tokio::test(start_paused = true)]
async fn seek_allows_second_dead_letter() {
    let cluster = TestCluster::subscribed_with(with_dead_letters()).await;
    cluster.topics.push("t", 1).await;
    cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    for expected in 1..=2 {
        sleep(Duration::from_secs(3)).await;
        cluster.seek("nyc", EARLIEST, "").await.unwrap();
        fail_twice(&cluster, "nyc").await;
        assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), [0_u64; 0]);
        assert_eq!(
            (cluster.topics.bodies("dead").await.len(), expected),
            (expected, cluster.topics.bodies("dead").await.len())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn update_adds_dead_letter_topic() {
    let cluster = TestCluster::new().await;
    let without = v1::SubscriptionOptions { dead_letter: None, ..with_dead_letters() };
    cluster.subscribe_with("nyc", "t", "c", without).await.unwrap();
    cluster.topics.push("t", 1).await;
    fail_twice(&cluster, "nyc").await;
    let dead_letter = with_dead_letters().dead_letter;
    let with = v1::SubscriptionOptions { dead_letter, ..Default::default() };
    cluster.update_to("sea", with).await.unwrap();
    assert_eq!(
        ids(&cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()),
        [0_u64; 0],
        "the message is out of attempts"
    );
    assert_eq!(cluster.topics.bodies("dead").await.len(), 1);
    let itself = Some(v1::DeadLetterPolicy { topic: "t".to_owned(), attempts: 2, ..Default::default() });
    let itself = v1::SubscriptionOptions { dead_letter: itself, ..Default::default() };
    let error = cluster.update_to("sea", itself).await.unwrap_err();
    assert_eq!(error.message(), "options.dead_letter.topic is the topic itself");
}

#[tokio::test(start_paused = true)]
async fn removing_dead_letter_topic_resumes_delivery() {
    let cluster = TestCluster::subscribed_with(with_dead_letters()).await;
    cluster.topics.push("t", 1).await;
    last_attempt(&cluster).await;
    cluster.set_quorum(false);
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), [0_u64; 0]);
    cluster.set_quorum(true);
    let without =
        v1::UpdateSubscriptionRequest { options: Some(Default::default()), ..update_request("dead_letter") };
    cluster.call("nyc", pop_service::UPDATE_SUBSCRIPTION, &without, Duration::from_secs(10)).await.unwrap();
    let deliveries = cluster.pop("nyc", "a", Vec::new(), 9, 5_000).await.unwrap();
    assert_eq!((ids(&deliveries), cluster.topics.bodies("dead").await.len()), (vec![1], 0));
    modes::ack(&cluster, "nyc", &tokens(&deliveries)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn dead_letter_creates_its_deleted_topic_again() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 1).await;
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    cluster.topics.delete("dead");
    fail_twice(&cluster, "nyc").await;
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 8_000).await.unwrap()), [0_u64; 0]);
    let position = cluster.describe("nyc").await.unwrap().0.position;
    assert_eq!((position, cluster.topics.bodies("dead").await.len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn dead_letter_waits_for_missing_topic() {
    let cluster = TestCluster::with(Options { auto_create_topics: false, ..Default::default() }).await;
    cluster.topics.push("t", 1).await;
    cluster.topics.push("dead", 0).await;
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    cluster.topics.delete("dead");
    fail_twice(&cluster, "nyc").await;
    let position_after_a_pop = async || {
        assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 8_000).await.unwrap()), [0_u64; 0]);
        cluster.describe("nyc").await.unwrap().0.position
    };
    assert_eq!(position_after_a_pop().await, 0);
    cluster.topics.push("dead", 0).await;
    assert_eq!((position_after_a_pop().await, cluster.topics.bodies("dead").await.len()), (1, 1));
}
