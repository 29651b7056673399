//! Consume streams with local, remote, moving and failed dispatchers.

use super::cluster::ConsumeClient;
use super::modes::{ack, options};
use super::*;

pub(super) fn start() -> v1::ConsumeStart {
    let (topic, consumer, client_id) = ("t".to_owned(), "c".to_owned(), "worker".to_owned());
    v1::ConsumeStart { topic, consumer, client_id, ..v1::ConsumeStart::default() }
}

impl ConsumeClient {
    /// Returns the next deliveries, skipping responses that have none.
    pub(super) async fn deliveries(&mut self) -> Vec<v1::Delivery> {
        loop {
            let response = self.response().await;
            if !response.deliveries.is_empty() {
                return response.deliveries;
            }
        }
    }

    async fn response(&mut self) -> v1::ConsumeResponse {
        let next = tokio::time::timeout(Duration::from_secs(20), self.receiver.next()).await;
        next.expect("a response arrives in time").expect("no error").expect("the stream is open")
    }

    pub(super) async fn end(&mut self) -> Status {
        loop {
            if let Err(status) = self.receiver.next().await.map(|response| response.expect("not ended")) {
                return status;
            }
        }
    }

    async fn is_idle(&mut self) -> bool {
        tokio::time::timeout(Duration::from_secs(1), self.receiver.next()).await.is_err()
    }

    async fn send(&self, request: v1::ConsumeRequest) {
        self.sender.send(&request).await.unwrap();
    }

    async fn credit(&self, messages: u32) {
        self.send(v1::ConsumeRequest { credit_messages: messages, ..Default::default() }).await;
    }

    async fn ack(&self, acks: Vec<Bytes>) {
        self.send(v1::ConsumeRequest { acks, ..Default::default() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn consume_reports_terms_and_confirms_extensions() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    cluster.topics.push("t", 1).await;
    let mut consumer = cluster.consume("nyc", start(), 1).await;
    let mut response = consumer.response().await;
    while response.deliveries.is_empty() {
        response = consumer.response().await;
    }
    let terms = response.terms.unwrap();
    assert_eq!((terms.keys_ordered, terms.acknowledged), (true, false));
    assert_eq!(terms.processing_time_max.unwrap().seconds, 3_600);
    let extension = v1::ConsumeExtension { token: response.deliveries[0].token.clone(), deadline: None };
    consumer.send(v1::ConsumeRequest { extensions: vec![extension], ..Default::default() }).await;
    assert_eq!(consumer.response().await.extended, tokens(&response.deliveries));
}

#[tokio::test(start_paused = true)]
async fn consume_rejects_invalid_acks_individually() {
    let cluster = TestCluster::with_backlog(4).await;
    let mut consumer = cluster.consume("nyc", start(), 4).await;
    let got = tokens(&consumer.deliveries().await);
    let delay = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    let nack = |token: &Bytes, seconds| v1::ConsumeNack {
        token: token.clone(),
        delay: delay(seconds),
        error: String::new(),
    };
    let longer = v1::ConsumeExtension { token: got[2].clone(), deadline: delay(100) };
    consumer
        .send(v1::ConsumeRequest {
            acks: vec![got[0].clone(), b"nonsense".as_slice().into()],
            nacks: vec![nack(&got[1], 5), nack(&got[0], 7_200)],
            extensions: vec![longer],
            credit_messages: 9,
            ..Default::default()
        })
        .await;
    let mut received = v1::ConsumeResponse::default();
    while received.acked.is_empty() || received.errors.len() < 2 {
        let response = consumer.response().await;
        received.acked.extend(response.acked);
        received.errors.extend(response.errors);
    }
    assert_eq!(received.acked, got[..1]);
    let errors: Vec<_> =
        received.errors.iter().map(|error| error.status.as_ref().unwrap().message.as_str()).collect();
    assert!(errors.contains(&"acks[1] is not a delivery token"), "{errors:?}");
    assert!(errors.contains(&"nacks.delay must be 0 s to 1 h"), "{errors:?}");
    let again = consumer.deliveries().await;
    assert_eq!(
        (ids(&again), again[0].attempt, again[0].nacks),
        (vec![2], 2, 1),
        "redelivered after the 5 s delay"
    );
    sleep(Duration::from_secs(30)).await;
    let overdue = consumer.deliveries().await;
    assert_eq!(ids(&overdue), [4], "the deadline of 3 was extended");
}

#[tokio::test(start_paused = true)]
async fn stream_survives_dispatcher_changes() {
    let cluster = TestCluster::with_backlog(1).await;
    let with_n = tokens(&cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap());
    let mut consumer = cluster.consume("sea", start(), 1_000).await;
    let mut got = Vec::new();
    for round in 0..24 {
        if round == 12 {
            let datacenter = cluster.describe("mci").await.unwrap().1.dispatching_datacenter;
            assert_eq!(datacenter, "nyc", "client n has an outstanding delivery");
            ack(&cluster, "sea", &with_n).await.unwrap();
        }
        cluster.topics.push("t", 1).await;
        let deliveries = consumer.deliveries().await;
        got.extend(ids(&deliveries));
        consumer.ack(tokens(&deliveries)).await;
        assert_eq!(consumer.response().await.acked, tokens(&deliveries));
    }
    assert_eq!(
        cluster.describe("mci").await.unwrap().1.dispatching_datacenter,
        "sea",
        "the dispatcher moves to the consumer"
    );
    let far = Side::node("sea-pop-1");
    cluster.network.cut(&far, &Side::node("nyc-pop-1"));
    cluster.network.cut(&far, &Side::node("mci-pop-1"));
    // A server that cannot reach the dispatcher takes over, and the stream follows.
    cluster.pop("mci", "m", Vec::new(), 1, 0).await.unwrap();
    cluster.network.heal_all();
    cluster.topics.push("t", 3).await;
    while !got.contains(&28) {
        let deliveries = consumer.deliveries().await;
        got.extend(ids(&deliveries));
        consumer.ack(tokens(&deliveries)).await;
    }
    let first: std::collections::BTreeSet<u64> = got.iter().copied().collect();
    assert!((2..=28).all(|id| first.contains(&id)), "{got:?}");
}

#[tokio::test(start_paused = true)]
async fn stop_clears_credit_and_keeps_deliveries() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    cluster.topics.push("t", 1).await;
    let mut consumer = cluster.consume("nyc", start(), 100).await;
    let outstanding = tokens(&consumer.deliveries().await);
    consumer.send(v1::ConsumeRequest { stop: true, ..Default::default() }).await;
    assert!(consumer.is_idle().await);
    cluster.topics.push("t", 1).await;
    assert!(consumer.is_idle().await);
    assert_eq!(
        ids(&cluster.pop("nyc", "n", Vec::new(), 9, 0).await.unwrap()),
        [2],
        "other clients get new messages"
    );
    consumer.ack(outstanding.clone()).await;
    assert_eq!(consumer.response().await.acked, outstanding);
    cluster.topics.push("t", 1).await;
    consumer
        .send(v1::ConsumeRequest { credit_messages: 1, credit_bytes: 1 << 10, ..Default::default() })
        .await;
    assert_eq!(ids(&consumer.deliveries().await), [3], "new credit resumes the stream");
}

#[tokio::test(start_paused = true)]
async fn deliveries_survive_server_drain() {
    let mut cluster = TestCluster::with_backlog(6).await;
    cluster.pop("sea", "s", Vec::new(), 1, 0).await.unwrap();
    let mut consumer = cluster.consume("nyc", start(), 3).await;
    let outstanding = consumer.deliveries().await;
    assert_eq!(ids(&outstanding), [2, 3, 4]);
    let nyc = cluster.pops.remove("nyc").unwrap();
    nyc.drain();
    assert_eq!(reason_of(&consumer.end().await), (Code::Unavailable, reason::DRAINING.to_owned()));
    nyc.drained().await;
    let mut next = cluster.consume("mci", start(), 100).await;
    assert_eq!(ids(&next.deliveries().await), [5, 6], "outstanding messages are not redelivered");
    next.ack(tokens(&outstanding)).await;
    let response = next.response().await;
    assert_eq!((response.acked.len(), response.errors.len()), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn open_stream_follows_seek() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    cluster.topics.push_keys("t", &["a", "a", "b"]).await;
    for at in ["nyc", "mci"] {
        let mut consumer = cluster.consume(at, start(), 100).await;
        let outstanding = consumer.deliveries().await;
        assert_eq!(ids(&outstanding), [1, 2, 3]);
        let seek_time = Instant::now();
        cluster.seek("sea", EARLIEST, "").await.unwrap();
        let again = consumer.deliveries().await;
        assert_eq!(ids(&again), [1, 2, 3], "{at}");
        assert!(seek_time.elapsed() < Duration::from_secs(1), "{at}: {:?}", seek_time.elapsed());
        consumer.ack(tokens(&outstanding)).await;
        let response = consumer.response().await;
        let reasons = response
            .errors
            .iter()
            .map(|error| status::reason_of(&status::from_message(error.status.as_ref().unwrap())).unwrap());
        assert_eq!(reasons.collect::<Vec<_>>(), [reason::DELIVERY_EXPIRED; 3]);
        consumer.ack(tokens(&again)).await;
        assert_eq!(consumer.response().await.acked, tokens(&again));
        cluster.seek("sea", EARLIEST, "").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn reader_detects_recreated_topic() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 10).await;
    let from = |from, topic_id| v1::ConsumeStart { consumer: String::new(), from, topic_id, ..start() };
    let mut reader = cluster.consume("sea", from(4, 0), 100).await;
    let topic_id = reader.response().await.topic_id;
    assert_ne!(topic_id, 0);
    cluster.topics.delete("t");
    cluster.topics.push("t", 3).await;
    assert_eq!(
        reader.end().await.code(),
        Code::NotFound,
        "the reader does not wait for ID 11 of the new topic"
    );
    let mut late = cluster.consume("sea", from(2, topic_id), 100).await;
    let error = late.end().await;
    assert!(error.message().ends_with("the topic was re-created"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn only_a_clean_stop_releases_deliveries() {
    for (stops, closes, attempt) in [(true, true, 1), (false, true, 2), (true, false, 2)] {
        let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
        cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
        cluster.topics.push("t", 3).await;
        let mut consumer = cluster.consume("sea", start(), 3).await;
        let outstanding = tokens(&consumer.deliveries().await);
        let (topic, name) = ("t".to_owned(), "c".to_owned());
        let release = v1::ReleaseRequest { topic, consumer: name, tokens: outstanding[..1].to_vec() };
        cluster.call("mci", pop_service::RELEASE, &release, Duration::from_secs(5)).await.unwrap();
        consumer
            .send(v1::ConsumeRequest {
                stop: stops,
                releases: outstanding[1..2].to_vec(),
                ..Default::default()
            })
            .await;
        assert_eq!(consumer.response().await.errors, []);
        let ConsumeClient { sender, mut receiver } = consumer;
        if closes {
            drop(sender);
            assert_eq!(receiver.next().await.unwrap(), None);
        } else {
            drop(receiver);
            drop(sender);
        }
        sleep(Duration::from_secs(1)).await;
        let again = cluster.pop("nyc", "n", Vec::new(), 9, 0).await.unwrap();
        assert_eq!(modes::attempts(&again), [(1, 0), (1, 0), (attempt, 0)], "{stops} {closes}");
    }
}

#[tokio::test(start_paused = true)]
async fn disconnect_applies_last_acks_without_waiting_for_commit() {
    for datacenter in ["nyc", "sea"] {
        let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
        cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
        cluster.topics.push("t", 4).await;
        let mut consumer = cluster.consume(datacenter, start(), 3).await;
        let held = tokens(&consumer.deliveries().await);
        cluster.set_quorum(false);
        // The second ack waits for the next batch.
        consumer.ack(held[..1].to_vec()).await;
        consumer.ack(held[1..2].to_vec()).await;
        sleep(Duration::from_millis(1)).await;
        let ConsumeClient { sender, receiver } = consumer;
        drop(receiver);
        drop(sender);
        sleep(Duration::from_millis(200)).await;
        let mut next = cluster.consume("nyc", start(), 9).await;
        assert_eq!(ids(&next.deliveries().await), [3, 4], "the first stream was in {datacenter}");
    }
}

#[tokio::test(start_paused = true)]
async fn single_acks_do_not_block_stream_during_commit() {
    let cluster = TestCluster::with_backlog(61).await;
    let mut consumer = cluster.consume("nyc", start(), 60).await;
    let held = tokens(&consumer.deliveries().await);
    assert_eq!(held.len(), 60);
    cluster.set_quorum(false);
    let began = Instant::now();
    for token in held {
        consumer.ack(vec![token]).await;
        sleep(Duration::from_millis(5)).await;
    }
    consumer.credit(1).await;
    assert_eq!(ids(&consumer.deliveries().await), [61]);
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn sharded_stream_gets_only_its_keys() {
    let cluster = TestCluster::subscribed().await;
    let keys: Vec<String> = (0..40).map(|key| key.to_string()).collect();
    cluster.topics.push_keys("t", &keys.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let mut got = Vec::new();
    for index in 0..2 {
        let key_shard = Some(v1::KeyShard { index, count: 2 });
        let mut consumer = cluster.consume("nyc", v1::ConsumeStart { key_shard, ..start() }, 100).await;
        let deliveries = consumer.deliveries().await;
        let hash = |delivery: &v1::Delivery| {
            let received = delivery.message.as_ref().unwrap().message.as_ref().unwrap();
            trunkline_types::hash64(received.key.as_bytes()) % 2
        };
        assert!(deliveries.iter().all(|delivery| hash(delivery) == u64::from(index)));
        consumer.ack(tokens(&deliveries)).await;
        consumer.response().await;
        got.extend(ids(&deliveries));
    }
    got.sort_unstable();
    assert_eq!(got, (1..=40).collect::<Vec<_>>());
}
