//! Tests of large payloads that are sent in chunks.

use tokio::time::timeout;
use trunkline_api::v1::{PayloadChunk, PushStreamResponse, PushStreamResult};
use trunkline_rpc::{Receiver, Sender};
use trunkline_types::{ByteSize, FeatureState, FeatureVersion, checksum};
use trunkline_wire::internal::TaggedBatch;

use super::*;

const CHUNK: usize = 64;

fn options() -> Options {
    Options { inline_bytes_max: ByteSize(100), chunk_bytes: ByteSize(CHUNK as u64), ..Options::default() }
}

async fn cluster() -> Cluster {
    Cluster::with(options()).await
}

/// Returns a cluster whose push server must assume that the stores keep no order between lanes.
async fn cluster_of_version_1() -> Cluster {
    let cluster = cluster().await;
    let features = FeatureState::finalized(FeatureVersion::FIRST);
    cluster.server.set_map(&ClusterMap { features, ..cluster.map.clone() });
    cluster
}

/// One PushStream to `orders`.
struct Stream {
    sender: Sender<PushStreamRequest>,
    receiver: Receiver<PushStreamResponse>,
    level: AckLevel,
}

impl Stream {
    async fn open(cluster: &Cluster) -> Self {
        let options = CallOptions::default();
        let opened = cluster.client.open(&cluster.peer(), push_service::PUSH_STREAM, options).await;
        let (sender, receiver) = opened.expect("open");
        Self { sender, receiver, level: AckLevel::Ordered }
    }

    async fn send(&self, request: PushStreamRequest) {
        let (topic, ack_level) = ("orders".to_owned(), self.level.into());
        self.sender.send(&PushStreamRequest { topic, ack_level, ..request }).await.expect("it is open");
    }

    async fn small(&self, payload: &'static str) {
        let messages = vec![Message { payload: payload.into(), ..Message::default() }];
        self.send(PushStreamRequest { messages, ..PushStreamRequest::default() }).await;
    }

    async fn begin(&self, payload_bytes: u64) {
        self.announce(Message { key: "k".to_owned(), ..Message::default() }, payload_bytes).await;
    }

    async fn announce(&self, message: Message, payload_bytes: u64) {
        let large = Some(LargeMessage { message: Some(message), payload_bytes });
        self.send(PushStreamRequest { large, ..PushStreamRequest::default() }).await;
    }

    async fn chunk(&self, data: &[u8]) {
        let chunk = PayloadChunk { data: data.to_vec().into(), ..PayloadChunk::default() };
        self.send_chunk(chunk).await;
    }

    async fn send_chunk(&self, chunk: PayloadChunk) {
        let request = PushStreamRequest { chunk: Some(chunk), ..PushStreamRequest::default() };
        self.sender.send(&request).await.expect("it is open");
    }

    async fn large(&self, payload: &[u8]) {
        self.begin(payload.len() as u64).await;
        for chunk in payload.chunks(CHUNK) {
            self.chunk(chunk).await;
        }
    }

    async fn results(&mut self, count: usize) -> Vec<PushStreamResult> {
        let mut all = Vec::new();
        while all.len() < count {
            let next = timeout(Duration::from_secs(90), self.receiver.next()).await.expect("a result");
            all.extend(next.expect("no error").expect("not the end").results);
        }
        all
    }

    /// Returns the error of the next result, which must be a "not stored" rejection of message `index`.
    async fn expect_rejection(&mut self, index: u64) -> Status {
        let results = self.results(1).await;
        let [result] = &results[..] else { panic!("one result: {results:?}") };
        assert_eq!(result.index, index);
        let error = result.result.as_ref().and_then(|result| result.error.as_ref());
        let error = from_message(error.expect("an error"));
        assert!(is_not_stored(&error), "{error:?}");
        error
    }
}

fn payload(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| u8::try_from(at % 251).expect("small")).collect()
}

/// Returns a label for each message and barrier that the store received.
fn append_labels(store: &TestNode) -> Vec<&'static str> {
    let label = |append: &TaggedBatch| match (&append.barrier, append.upload) {
        (Some(barrier), _) if barrier.lane == 0 => "after small",
        (Some(_), _) => "after large",
        (None, 0) => "small",
        (None, _) => "large",
    };
    let count = |append: &TaggedBatch| append.batch.as_ref().map_or(1, |batch| batch.count as usize);
    store.appends().iter().flat_map(|append| std::iter::repeat_n(label(append), count(append))).collect()
}

#[tokio::test(start_paused = true)]
async fn stream_changes_lanes_behind_barriers() {
    let cluster = cluster().await;
    let mut stream = Stream::open(&cluster).await;
    stream.small("a").await;
    stream.small("b").await;
    let payload = payload(5 * CHUNK + 7);
    stream.large(&payload).await;
    stream.large(&payload).await;
    stream.small("c").await;
    let results = stream.results(5).await;
    assert!(results.iter().all(|entry| entry.result.as_ref().is_some_and(|result| result.error.is_none())));
    let store = cluster.ranked("orders")[0];
    let expected = ["small", "small", "after small", "large", "large", "after large", "small"];
    assert_eq!(append_labels(store), expected);
    let stored = store.messages().remove(2);
    let (content, large) = (stored.content, stored.properties.large.expect("a reference"));
    assert_eq!((content.payload.len(), content.key.as_str(), large.bytes), (0, "k", payload.len() as u64));
    assert_eq!(large.checksum, checksum(&payload));
    assert_eq!(large.chunks, payload.chunks(CHUNK).map(checksum).collect::<Vec<_>>());

    assert_eq!(store.uploaded(), payload);
    drop(stream);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(store.uploads_open(), 0, "uploads are closed once their messages complete");
}

#[tokio::test(start_paused = true)]
async fn producer_barrier_spans_push_and_stream_in_version_1() {
    let cluster = cluster_of_version_1().await;
    let timeout = Duration::from_secs(10);
    let message_from = |producer: u8, producer_sequence| Message {
        producer_id: vec![producer; 16].into(),
        producer_sequence,
        ..Message::default()
    };
    let push = async |message| {
        cluster.push_all("orders", vec![message], AckLevel::Local, timeout).await.expect("pushed");
    };
    push(message_from(1, 1)).await;
    let mut stream = Stream::open(&cluster).await;
    stream.announce(message_from(1, 2), 2 * CHUNK as u64).await;
    stream.chunk(&[1; CHUNK]).await;
    stream.chunk(&[1; CHUNK]).await;
    stream.results(1).await;
    push(message_from(2, 1)).await;
    push(message_from(1, 3)).await;
    push(message_from(1, 4)).await;
    let store = cluster.ranked("orders")[0];
    assert_eq!(
        append_labels(store),
        ["small", "after small", "large", "small", "after large", "small", "small"]
    );
    let producer_ids =
        |append: &TaggedBatch| append.barrier.as_ref().map(|barrier| barrier.producer_id.to_vec());
    let producer_ids: Vec<_> = store.appends().iter().filter_map(producer_ids).collect();
    assert_eq!(producer_ids, [vec![1; 16], vec![1; 16]]);
}

#[tokio::test(start_paused = true)]
async fn invalid_size_is_rejected_early() {
    let cluster = cluster().await;
    let mut stream = Stream::open(&cluster).await;
    for (index, bytes) in (0..).zip([100_000_001, 100, 0]) {
        stream.begin(bytes).await;
        let rejection = stream.expect_rejection(index).await;
        assert_eq!(rejection.code(), Code::InvalidArgument);
        assert!(rejection.message().starts_with("large.payload_bytes is "), "{rejection}");
        // Chunks that the sender already had in flight are dropped.
        stream.chunk(&[1; CHUNK]).await;
        stream.chunk(&[1; CHUNK]).await;
    }
    stream.small("a").await;
    assert_eq!(stream.results(1).await[0].index, 3);
    assert_eq!(append_labels(cluster.ranked("orders")[0]), ["small"]);
    stream.chunk(&[1; CHUNK]).await;
    let end = stream.receiver.next().await.expect_err("a chunk of no message");
    assert_eq!((end.code(), end.message()), (Code::InvalidArgument, "chunk belongs to no message"));
}

#[tokio::test(start_paused = true)]
async fn bad_or_incomplete_payload_is_rejected() {
    let cluster = cluster().await;
    let mut stream = Stream::open(&cluster).await;
    stream.begin(3 * CHUNK as u64).await;
    stream.chunk(&[1; CHUNK - 1]).await;
    let rejection = stream.expect_rejection(0).await;
    assert_eq!(rejection.message(), "chunk.data is 63 bytes long, chunk 0 has 64");
    stream.begin(2 * CHUNK as u64).await;
    let wrong =
        |sum, whole| PayloadChunk { data: vec![1; CHUNK].into(), checksum: sum, payload_checksum: whole };
    stream.send_chunk(wrong(Some(7), None)).await;
    assert_eq!(stream.expect_rejection(1).await.message(), "chunk.checksum does not fit the data");
    stream.begin(2 * CHUNK as u64).await;
    stream.send_chunk(wrong(Some(checksum(&[1; CHUNK])), Some(9))).await;
    stream.send_chunk(wrong(None, Some(9))).await;
    assert_eq!(stream.expect_rejection(2).await.message(), "chunk.payload_checksum does not fit the payload");
    // Another message arrives before the last chunk.
    stream.begin(2 * CHUNK as u64).await;
    stream.chunk(&[1; CHUNK]).await;
    stream.small("a").await;
    assert_eq!(stream.expect_rejection(3).await.code(), Code::Unavailable);
    assert_eq!(stream.results(1).await[0].index, 4);
    // The upload is idle for too long.
    stream.begin(2 * CHUNK as u64).await;
    stream.chunk(&[1; CHUNK]).await;
    assert_eq!(stream.expect_rejection(5).await.code(), Code::Unavailable);
    sleep(Duration::from_secs(1)).await;
    let store = cluster.ranked("orders")[0];
    assert_eq!((append_labels(store), store.uploads_open()), (vec!["small"], 0));
}

#[tokio::test(start_paused = true)]
async fn open_upload_fails_with_the_reason_that_ends_its_stream() {
    for expected in [reason::ORDER_NOT_KEPT, reason::DRAINING] {
        let cluster = cluster().await;
        let store = cluster.ranked("orders")[0];
        store.set_behavior(AppendBehavior::Silent);
        let mut stream = Stream::open(&cluster).await;
        stream.small("a").await;
        stream.begin(2 * CHUNK as u64).await;
        until("the upload is open", || store.uploads_open() == 1).await;
        sleep(Duration::from_millis(100)).await;
        if expected == reason::DRAINING {
            cluster.server.drain();
        } else {
            store.process.crash();
        }
        let large = stream.results(2).await.into_iter().find(|entry| entry.index == 1).expect("a result");
        let rejection = streaming::error(&large).expect("it is rejected");
        assert!(is_not_stored(&rejection), "{rejection:?}");
        assert_reason(&rejection, Code::Unavailable, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn barrier_timeout_is_not_stored() {
    let cluster = cluster_of_version_1().await;
    let mut stream = Stream::open(&cluster).await;
    stream.small("a").await;
    stream.results(1).await;
    let store = cluster.ranked("orders")[0];
    store.set_behavior(AppendBehavior::Reach(AckLevel::Local));
    stream.large(&payload(2 * CHUNK)).await;
    stream.expect_rejection(1).await;
    assert_eq!(append_labels(store), ["small", "after small"]);
    let ended = stream.receiver.next().await.expect_err("a later message would overtake the retry");
    assert_eq!(reason_of(&ended).as_deref(), Some(reason::ORDER_NOT_KEPT));
}

#[tokio::test(start_paused = true)]
async fn cut_off_datacenter_accepts_any_mix_of_sizes() {
    let cluster = cluster().await;
    cluster.create_at_stores("orders").await;
    cluster.machines.cut_off("nyc");
    cluster.nodes["nyc-message-id-1"].process.crash();
    sleep(Duration::from_secs(5)).await;
    let mut stream = Stream { level: AckLevel::Local, ..Stream::open(&cluster).await };
    stream.small("a").await;
    stream.large(&payload(2 * CHUNK)).await;
    stream.small("a").await;
    let results = stream.results(3).await;
    assert!(results.iter().all(|entry| streaming::error(entry).is_none()), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn cut_off_datacenter_rejects_a_switch_at_once_in_version_1() {
    let cluster = cluster_of_version_1().await;
    cluster.create_at_stores("orders").await;
    cluster.machines.cut_off("nyc");
    // The voters of this harness need no quorum, so the local one would still appear to have a leader.
    cluster.nodes["nyc-message-id-1"].process.crash();
    sleep(Duration::from_secs(5)).await;
    let mut stream = Stream { level: AckLevel::Local, ..Stream::open(&cluster).await };
    stream.small("a").await;
    stream.results(1).await;
    let start = Instant::now();
    stream.large(&payload(2 * CHUNK)).await;
    let ended = stream.receiver.next().await.expect_err("a later message would overtake the retry");
    assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
    assert_eq!(reason_of(&ended).as_deref(), Some(reason::CUT_OFF));
    assert_eq!(metadata_of(&ended, "accepted").as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn upload_fails_over_from_full_store() {
    let cluster = cluster().await;
    let [first, second] = cluster.ranked("orders");
    cluster.machines.disk(first.name()).set_has_room(false);
    let mut stream = Stream::open(&cluster).await;
    stream.large(&payload(200)).await;
    let results = stream.results(1).await;
    assert!(results[0].result.as_ref().is_some_and(|result| result.error.is_none()), "{results:?}");
    assert_eq!((append_labels(first).len(), append_labels(second)), (0, vec!["large"]));
    cluster.machines.disk(second.name()).set_has_room(false);
    stream.large(&payload(200)).await;
    assert_eq!(stream.expect_rejection(1).await.code(), Code::ResourceExhausted);
}

/// Regression test for simulator seed 812, where replacing a node in another datacenter ended local streams.
#[tokio::test(start_paused = true)]
async fn store_with_newer_map_stays_primary() {
    let cluster = cluster().await;
    let store = cluster.ranked("orders")[0];
    let (mut small, mut large) = (Stream::open(&cluster).await, Stream::open(&cluster).await);
    small.small("a").await;
    small.results(1).await;
    let newer = ClusterMap { version: cluster.map.version + 1, ..cluster.map.clone() };
    store.set_map(&newer);
    large.large(&payload(200)).await;
    sleep(Duration::from_millis(100)).await;
    cluster.server.set_map(&newer);
    small.small("b").await;
    for stream in [&mut small, &mut large] {
        let results = stream.results(1).await;
        assert!(results[0].result.as_ref().is_some_and(|result| result.error.is_none()), "{results:?}");
    }
    let append_labels = append_labels(store);
    assert_eq!((append_labels.len(), append_labels.contains(&"large")), (3, true));
}

#[tokio::test(start_paused = true)]
async fn topic_limit_applies_to_announced_size() {
    let cluster = cluster().await;
    let options = TopicOptions { message_bytes_max: 150, ..TopicOptions::default() };
    cluster.topics.set_options("orders", options);
    let mut stream = Stream::open(&cluster).await;
    stream.begin(151).await;
    let rejection = stream.expect_rejection(0).await;
    assert_eq!(rejection.message(), "large.payload_bytes is 151, at most 150 are allowed in this topic");
    stream.large(&payload(150)).await;
    assert_eq!(stream.results(1).await[0].index, 1);
}

#[tokio::test(start_paused = true)]
async fn store_failure_during_upload_is_retryable() {
    let cluster = cluster().await;
    let (store, mut stream) = (cluster.ranked("orders")[0], Stream::open(&cluster).await);
    stream.begin(2 * CHUNK as u64).await;
    stream.chunk(&[1; CHUNK]).await;
    until("the store has the first chunk", || !store.uploaded().is_empty()).await;
    store.process.crash();
    stream.chunk(&[1; CHUNK]).await;
    assert_eq!(stream.expect_rejection(0).await.code(), Code::Unavailable);
}
