//! Open and aborted transactions (I15), in reads, index copies, trims and compactions.

use trunkline_api::v1::CleanupPolicy;
use trunkline_ordering::group::Entry;
use trunkline_types::transactions::{Advance, TransactionNumber};
use trunkline_wire::internal::replication_service::COPY_INDEX;
use trunkline_wire::internal::store_service::{FIND_KEY, READ};
use trunkline_wire::internal::{FindKeyRequest, KeyPartition};

use super::retention::rows;
use super::*;

/// A transactional producer that is its own coordinator.
pub(crate) struct Producer {
    topic: TopicId,
    state: Advance,
    next: ProducerSeq,
}

impl Producer {
    pub(crate) fn new(cluster: &Cluster, topic: TopicId, id: u8) -> Self {
        let key = TransactionNumber(u64::from(id) << 50);
        let state = Advance { key, number: key, admits: true, ..Advance::default() };
        let next = ProducerSeq { producer: ProducerId::of_transactional(id.into(), 0), sequence: 1 };
        let mut producer = Self { topic, state, next };
        producer.abort(cluster);
        producer
    }

    /// Returns the next batch of the open transaction. The first letter of a value is its key.
    fn batch(&mut self, values: &[&str]) -> StoredBatch {
        let mut messages = Vec::new();
        for &value in values {
            let content = Message {
                key: value[..1].to_owned(),
                payload: value.to_owned().into(),
                ..Message::default()
            };
            messages.push(StoredMessage {
                content,
                producer_seq: Some(self.next),
                ..StoredMessage::default()
            });
            self.next = self.next.plus(1);
        }
        StoredBatch {
            seen_below: self.state.number.0,
            ..StoredBatch::encode(self.topic, &messages, Compression::Unspecified)
        }
    }

    pub(crate) async fn push(&mut self, cluster: &Cluster, values: &[&str]) {
        let results = cluster.pusher(NYC).await.push_batch(self.batch(values)).await;
        assert!(matches!(results[..], [(_, _, Kind::Ordered(_))]), "{results:?}");
    }

    pub(crate) fn commit(&mut self, cluster: &Cluster) {
        self.state.committed = self.state.number;
        self.abort(cluster);
    }

    /// Like [`Self::commit`], and records until when the transaction has held back readers.
    pub(crate) fn commit_with_time(&mut self, cluster: &Cluster) {
        self.state.committed = self.state.number;
        self.state.number.0 += 1 << 16;
        let entry = Entry::AdvanceTransactionAt { advance: self.state.clone(), commit_ms: cluster.now_ms() };
        cluster.groups.commit(cluster.groups.group_of(self.topic), &entry);
    }

    pub(crate) fn abort(&mut self, cluster: &Cluster) {
        self.state.number.0 += 1 << 16;
        cluster
            .groups
            .commit(cluster.groups.group_of(self.topic), &Entry::AdvanceTransaction(self.state.clone()));
    }
}

/// Waits until `store` has all records and the stable watermark `last`, and returns the values that it delivers.
async fn committed(cluster: &Cluster, store: &str, topic: TopicId, last: u64) -> Vec<String> {
    eventually(LONG, "the watermark", async || {
        let found = cluster.describe(store, topic, 0).await;
        let has_all = found.watermark.max(found.open_watermark) + 1 == cluster.groups.next_id(topic);
        (has_all && found.watermark == last).then_some(())
    })
    .await;
    let (mut values, mut from) = (Vec::new(), 1);
    loop {
        let read = cluster.read(store, topic, from, Duration::ZERO).await;
        assert_eq!((read.watermark, read.indexed), (last, last));
        values.extend(bodies_of(&read));
        from = read.first_id + read.count() + read.aborted;
        if from == read.first_id {
            assert_eq!(from, last + 1);
            return values;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reads_wait_for_open_transactions_and_skip_aborted_ones() {
    let (cluster, topic) = Cluster::with_topic(one_store_each()).await;
    let [mut a, mut b] = [1, 2].map(|id| Producer::new(&cluster, topic, id));
    a.push(&cluster, &["a1"]).await;
    b.push(&cluster, &["b2", "b3"]).await;
    a.push(&cluster, &["a4"]).await;
    b.push(&cluster, &["b5"]).await;
    a.commit(&cluster);
    assert_eq!(committed(&cluster, NYC, topic, 1).await, ["a1"]);
    // No record is large, so the error shows whether the store has looked for a payload.
    let hides_payload =
        async |id: u64| large::read(&cluster, NYC, topic, id).await.unwrap_err().code() == Code::NotFound;
    assert!(hides_payload(4).await);

    let mut reader = cluster.reader(NYC).await;
    reader.request(1, topic, 2, true).await;
    assert!(tokio::time::timeout(Duration::from_secs(1), reader.next_result()).await.is_err());
    b.abort(&cluster);
    let woken = reader.next_result().await.1.unwrap();
    assert_eq!((woken.count(), woken.aborted), (0, 2));
    assert_eq!(committed(&cluster, NYC, topic, 5).await, ["a1", "a4"]);
    assert!(hides_payload(3).await && !hides_payload(4).await);
    assert_eq!(cluster.describe(NYC, topic, 3).await.compacted_after, 2);

    a.push(&cluster, &["a6"]).await;
    let envelope = Some(cluster.envelope());
    let request =
        ReadRequest { envelope, topic_id: topic.0, from: 4, uncommitted: true, ..Default::default() };
    assert_eq!(bodies_of(&cluster.call(NYC, READ, &request).await.unwrap()), ["a4", "b5", "a6"]);
}

#[tokio::test(start_paused = true)]
async fn aborted_record_has_the_time_of_the_next_message() {
    let (cluster, topic) = Cluster::with_topic(one_store_each()).await;
    let mut producer = Producer::new(&cluster, topic, 1);
    producer.push(&cluster, &["a1"]).await;
    producer.abort(&cluster);
    sleep(Duration::from_secs(10)).await;
    producer.push(&cluster, &["a2"]).await;
    producer.commit(&cluster);
    assert_eq!(committed(&cluster, NYC, topic, 2).await, ["a2"]);
    let aborted_ms = cluster.find_time(NYC, topic, 0, 1).await.1;
    assert!(cluster.describe(NYC, topic, 1).await.commit_time_ms > aborted_ms + 5_000);
}

#[tokio::test(start_paused = true)]
async fn batch_of_an_ended_transaction_is_a_conflict() {
    let (cluster, topic) = Cluster::with_topic(one_store_each()).await;
    let mut producer = Producer::new(&cluster, topic, 1);
    let batch = producer.batch(&["late"]);
    let mut pusher = cluster.pusher(NYC).await;
    pusher.send_batch(batch.clone(), AckLevel::Local).await;
    assert!(matches!(pusher.results(1).await[..], [(_, Kind::Rejected(_))]));
    producer.abort(&cluster);
    assert!(matches!(pusher.push_batch(batch).await[..], [(0, 1, Kind::Conflict(_))]));
}

#[tokio::test(start_paused = true)]
async fn restarts_and_index_copies_keep_open_and_aborted_transactions() {
    let (mut cluster, topic) = Cluster::with_topic(one_store_each()).await;
    let [mut a, mut b] = [1, 2].map(|id| Producer::new(&cluster, topic, id));
    a.push(&cluster, &["a1"]).await;
    b.push(&cluster, &["b2"]).await;
    b.commit(&cluster);
    eventually(LONG, "the saved index", async || (rows(&cluster, SEA, "index") == 2).then_some(())).await;

    // The copy must bring the abort of a record that the store has indexed already.
    cluster.crash(SEA);
    a.abort(&cluster);
    b.push(&cluster, &["b3"]).await;
    assert_eq!(committed(&cluster, MCI, topic, 2).await, ["b2"]);
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    assert_eq!(committed(&cluster, SEA, topic, 2).await, ["b2"]);
    assert_eq!(cluster.stat(SEA, "index_copies"), 1.0);

    cluster.replace(MCI).await;
    assert_eq!(committed(&cluster, MCI, topic, 2).await, ["b2"]);
    cluster.restart(&[SEA]).await;
    assert_eq!(committed(&cluster, SEA, topic, 2).await, ["b2"]);
    b.commit(&cluster);
    assert_eq!(committed(&cluster, MCI, topic, 3).await, ["b2", "b3"]);
}

#[tokio::test(start_paused = true)]
async fn resumed_index_copy_brings_the_abort_of_a_copied_record() {
    let (mut cluster, topic) = Cluster::with_topic(one_store_each()).await;
    cluster.crash(SEA);
    let [mut a, mut b] = [1, 2].map(|id| Producer::new(&cluster, topic, id));
    a.push(&cluster, &["a1"]).await;
    b.push(&cluster, &["b2"]).await;
    b.commit(&cluster);
    for source in [NYC, MCI] {
        assert!(committed(&cluster, source, topic, 0).await.is_empty());
        cluster.nodes[source].edit_responses(COPY_INDEX, |frame| frame.done = false);
    }
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    eventually(LONG, "a part of the copy", async || (rows(&cluster, SEA, "times") > 0).then_some(())).await;

    cluster.crash(SEA);
    a.abort(&cluster);
    for source in [NYC, MCI] {
        assert_eq!(committed(&cluster, source, topic, 2).await, ["b2"]);
        cluster.nodes[source].stop_editing(COPY_INDEX.path());
    }
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    assert_eq!(committed(&cluster, SEA, topic, 2).await, ["b2"]);
}

#[tokio::test(start_paused = true)]
async fn trims_cut_transactions_and_purge_only_whole_aborted_ranges() {
    let (cluster, topic) = Cluster::with_topic(one_store_each()).await;
    let mut producer = Producer::new(&cluster, topic, 1);
    let has_ranges = async |count: usize| {
        eventually(LONG, "the ranges", async || (rows(&cluster, NYC, "delays") == count).then_some(())).await
    };
    producer.push(&cluster, &["a"; 10]).await;
    cluster.groups.trim(topic, 5);
    assert!(committed(&cluster, NYC, topic, 4).await.is_empty());
    producer.abort(&cluster);
    producer.push(&cluster, &["b"; 300]).await;
    producer.abort(&cluster);
    has_ranges(2).await;
    cluster.groups.trim(topic, 310);
    has_ranges(1).await;
    assert!(committed(&cluster, NYC, topic, 310).await.is_empty());
    cluster.groups.delete_topic(topic);
    cluster.groups.everywhere(topic);
    has_ranges(0).await;
}

#[tokio::test(start_paused = true)]
async fn only_committed_records_replace_a_key() {
    let cluster = Cluster::new(one_store_each()).await;
    let options = TopicOptions { cleanup_policy: CleanupPolicy::Compact.into(), ..TopicOptions::default() };
    let topic = cluster.groups.create_with("t", &options);
    let mut producer = Producer::new(&cluster, topic, 1);
    producer.push(&cluster, &["k1"]).await;
    producer.commit(&cluster);
    producer.push(&cluster, &["k2", "x3"]).await;
    producer.abort(&cluster);
    producer.push(&cluster, &["k4", "y5"]).await;
    assert_eq!(cluster.find_key(NYC, topic, "k", 4).await.unwrap().message_id, 1);
    let mut request = FindKeyRequest {
        envelope: Some(cluster.envelope()),
        keys: vec!["x".into(), "y".into()],
        partitions: vec![KeyPartition { topic_id: topic.0, at_least: 6 }],
        ..Default::default()
    };
    let found = cluster.call(NYC, FIND_KEY, &request).await.unwrap();
    assert_eq!(found.results[0].with_values, [1], "an open record can still become a value");

    let compacted = async |below: u64| {
        eventually(Duration::from_secs(120), "the compaction", async || {
            cluster.try_read(NYC, topic, 1, Duration::ZERO).await.ok().filter(|read| read.next_id == below)
        })
        .await
    };
    let read = compacted(4).await;
    assert_eq!(bodies_of(&read), ["k1", ""]);
    let placeholder = read.batches[0].messages().unwrap().remove(1);
    assert!(placeholder.properties.restored.unwrap().aborted);
    producer.commit(&cluster);
    assert_eq!(bodies_of(&compacted(6).await), ["k4", "y5"]);

    let large = "z".repeat(512 << 10);
    for _ in 0..20 {
        producer.push(&cluster, &[large.as_str()]).await;
    }
    request.partitions[0].at_least = 26;
    let found = cluster.call(NYC, FIND_KEY, &request).await.unwrap();
    assert_eq!(found.results[0].with_values, [0, 1], "any key may be among more than 8 MiB of open records");
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn aborted_ranges_are_counted_beyond_one_page_of_rows() {
        const ABORTS: u64 = 4_100;
        let (cluster, topic) = Cluster::with_topic(one_store_each()).await;
        let (mut producer, mut pusher) = (Producer::new(&cluster, topic, 1), cluster.pusher(NYC).await);
        for _ in 0..ABORTS {
            pusher.push_batch(producer.batch(&["a"])).await;
            producer.abort(&cluster);
        }
        producer.push(&cluster, &["b"]).await;
        producer.commit(&cluster);
        assert_eq!(committed(&cluster, NYC, topic, ABORTS + 1).await, ["b"]);
        // The later queries start at, before and inside the page that the first one has cached.
        for from in [2, 2, 1, 3] {
            assert_eq!(cluster.describe(NYC, topic, from).await.compacted_after, ABORTS + 1 - from);
        }
    }
}
