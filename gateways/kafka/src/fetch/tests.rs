//! Fetch against a scripted `LogService`.

use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::watch;
use trunkline_api::batch::{BatchError, RecordBatch, header_timestamp_ms};
use trunkline_api::v1::pop_service;
use trunkline_rpc::{Receiver, Responder, Router};
use trunkline_testkit::SimulatedProcess;

use super::sessions::FetchSessions;
use super::*;
use crate::call::ClusterView;

const PUSH_TIME_MS: u64 = 1_000;

fn batch(first_id: u64, payload: &[u8], compression: v1::Compression) -> v1::LogBatch {
    let message = v1::Message { payload: payload.to_vec().into(), key: "k".to_owned(), ..Default::default() };
    let records = RecordBatch::encode([&message], PUSH_TIME_MS).compress(compression).into_bytes();
    v1::LogBatch { first_id, records, large: None }
}

fn large(bytes: u64) -> v1::LogBatch {
    v1::LogBatch {
        large: Some(v1::LargePayload { bytes, checksum: 0 }),
        ..batch(5, b"", v1::Compression::Unspecified)
    }
}

/// Serves these batches for the partitions of a request. Offset 4 is the only valid one. Every large payload is "abcd".
fn call(version: i16, partitions: Vec<Vec<v1::LogBatch>>) -> Call {
    let read = move |_, request: v1::ReadBatchesRequest| {
        let result = |read: &v1::PartitionRead| v1::PartitionBatches {
            error: (read.from != 5).then(|| status::to_message(&Status::out_of_range(""))),
            batches: partitions[read.partition as usize].clone(),
            watermark: 9,
            stable_watermark: 7,
            earliest: 3,
            next: 8,
        };
        let results = request.partitions.iter().map(result).collect();
        ready(Ok(v1::ReadBatchesResponse { results, throttle: None }))
    };
    let download = |_, _: Receiver<v1::FetchRequest>, responses: Responder<v1::FetchResponse>| async move {
        for data in ["", "ab", "cd"] {
            let _ = responses.send(&v1::FetchResponse { data: data.into(), ..Default::default() }).await;
        }
        Ok(())
    };
    let router = Router::new().unary(log_service::READ_BATCHES, read).streaming(pop_service::FETCH, download);
    Call::for_test(router, version)
}

/// Returns a request for the partitions from 0 on, at these offsets.
fn request(offsets: &[i64]) -> FetchRequest {
    let partition =
        |(index, &fetch_offset): (i32, &i64)| FetchPartition { index, fetch_offset, ..Default::default() };
    let partitions = (0..).zip(offsets).map(partition).collect();
    FetchRequest { topics: vec![Topic::new("t", partitions)], ..Default::default() }
}

async fn fetch(call: &Call, request: FetchRequest) -> FetchResponse {
    super::fetch(call, request, pending::<()>()).await
}

async fn results(call: &Call, offsets: &[i64]) -> Vec<FetchResult> {
    fetch(call, request(offsets)).await.topics.remove(0).partitions
}

fn only_batch(result: &FetchResult) -> RecordBatch {
    RecordBatch::parse(result.records.0.concat().into()).unwrap()
}

#[tokio::test]
async fn batch_gets_its_offset_and_is_not_copied() {
    let stored = batch(5, b"value", v1::Compression::Unspecified);
    let results = results(&call(11, vec![vec![stored.clone()]; 2]), &[4, -1]).await;
    let read = &results[0];
    assert_eq!((read.log_start_offset, read.high_watermark, read.last_stable_offset), (2, 9, 7));
    assert_eq!(read.records.0[0], [&4_i64.to_be_bytes()[..], &stored.records[8..12], &[0xff; 4]].concat());
    assert_eq!(read.records.0[1].as_ptr(), stored.records[PREFIX_BYTES..].as_ptr());
    assert_eq!(results[1], FetchResult { index: 1, ..failed(ErrorCode::OFFSET_OUT_OF_RANGE) });
}

#[tokio::test]
async fn lost_offsets_without_a_later_record_are_an_empty_batch() {
    let gap = results(&call(11, vec![Vec::new()]), &[4]).await[0].records.0.concat();
    assert_eq!((&gap[..8], &gap[23..27]), (&4_i64.to_be_bytes()[..], &2_i32.to_be_bytes()[..]));
    // The count is checked after the length and the CRC.
    assert_eq!(RecordBatch::parse(gap.into()), Err(BatchError::Count(0)));
}

#[tokio::test]
async fn old_client_gets_the_batches_before_zstd() {
    let (plain, zstd) =
        (batch(5, b"", v1::Compression::Unspecified), batch(6, &[0; 999], v1::Compression::Zstd));
    let partitions = vec![vec![plain, zstd.clone()], vec![zstd]];
    let old = results(&call(9, partitions.clone()), &[4, 4]).await;
    assert_eq!((old[0].records.0.len(), old[1].error_code), (2, ErrorCode::UNSUPPORTED_COMPRESSION_TYPE));
    assert_eq!(results(&call(10, partitions), &[4, 4]).await[0].records.0.len(), 4);
}

#[tokio::test]
async fn response_has_one_large_message_with_its_whole_payload() {
    let both = results(&call(11, vec![vec![large(4)]; 2]), &[4, 4]).await;
    let completed = only_batch(&both[0]);
    let message = completed.open().unwrap().message(0);
    assert_eq!((&message.payload[..], message.key.as_str()), (&b"abcd"[..], "k"));
    assert_eq!(header_timestamp_ms(completed.as_bytes()), Some(PUSH_TIME_MS));
    assert_eq!((both[1].error_code, both[1].records.0.len()), (ErrorCode::NONE, 0));

    let incomplete = results(&call(11, vec![vec![large(60_000_000)]]), &[4]).await;
    assert_eq!(incomplete, [failed(ErrorCode::NOT_LEADER_OR_FOLLOWER)]);
}

#[tokio::test]
async fn throttled_client_gets_no_partitions() {
    let throttled = status::throttled("", Duration::from_secs(2));
    let router = Router::new().unary(log_service::READ_BATCHES, move |_, _| ready(Err(throttled.clone())));
    let response = fetch(&Call::for_test(router, 11), request(&[4])).await;
    assert_eq!(response, FetchResponse { throttle_time_ms: 2_000, ..FetchResponse::default() });
}

#[tokio::test]
async fn follower_serves_no_partition() {
    let mut call = call(11, vec![Vec::new()]);
    call.view = Arc::new(ClusterView { is_leader: false, ..ClusterView::clone(&call.view) });
    assert_eq!(results(&call, &[4]).await, [failed(ErrorCode::NOT_LEADER_OR_FOLLOWER)]);
}

/// A client with a fetch session. The partitions in `filled` have one record, and a response has room for one.
struct Consumer {
    call: Call,
    sessions: FetchSessions,
    filled: watch::Sender<Vec<u32>>,
    /// The number of `ReadBatches` calls.
    reads: Arc<AtomicUsize>,
    id: i32,
    epoch: i32,
    _process: SimulatedProcess,
}

impl Consumer {
    fn new() -> Self {
        let (filled, reads) = (watch::Sender::new(Vec::<u32>::new()), Arc::new(AtomicUsize::new(0)));
        let (log, counter) = (filled.subscribe(), reads.clone());
        let read = move |_, request: v1::ReadBatchesRequest| {
            counter.fetch_add(1, Ordering::Relaxed);
            read_filled(log.clone(), request)
        };
        let mut call = Call::for_test(Router::new().unary(log_service::READ_BATCHES, read), 11);
        let process = SimulatedProcess::standalone(1);
        Arc::get_mut(&mut call.backend).unwrap().process = process.process();
        Self { call, sessions: FetchSessions::default(), filled, reads, id: 0, epoch: 0, _process: process }
    }

    async fn send(&mut self, changes: FetchRequest) -> FetchResponse {
        let request = FetchRequest {
            session_id: self.id,
            session_epoch: self.epoch,
            max_wait_ms: 500,
            min_bytes: 1,
            ..changes
        };
        let response = self.sessions.fetch(&self.call, request, pending::<()>()).await;
        if response.error_code == ErrorCode::NONE {
            (self.id, self.epoch) = (response.session_id, self.epoch + 1);
        }
        response
    }

    /// Returns the partitions of the response, and whether each has records.
    async fn poll(&mut self, changes: FetchRequest) -> Vec<(i32, bool)> {
        let results = self.send(changes).await.topics.into_iter().flat_map(|topic| topic.partitions);
        results.map(|result| (result.index, !result.records.0.is_empty())).collect()
    }
}

async fn read_filled(
    mut filled: watch::Receiver<Vec<u32>>,
    request: v1::ReadBatchesRequest,
) -> Result<v1::ReadBatchesResponse, Status> {
    let is_unread =
        |filled: &[u32], read: &v1::PartitionRead| read.from == 1 && filled.contains(&read.partition);
    let until = Instant::now() + Duration::try_from(request.wait.unwrap()).unwrap();
    while !request.partitions.iter().any(|read| is_unread(&filled.borrow(), read)) && Instant::now() < until {
        let _ = timeout_at(until, filled.changed()).await;
    }
    let (filled, mut has_room, mut results) = (filled.borrow().clone(), !request.bounds_only, Vec::new());
    for read in &request.partitions {
        let watermark = filled.contains(&read.partition).into();
        let mut result = v1::PartitionBatches { watermark, earliest: 1, ..Default::default() };
        if is_unread(&filled, read) && std::mem::take(&mut has_room) {
            result.batches.push(batch(1, b"", v1::Compression::Unspecified));
        }
        results.push(result);
    }
    Ok(v1::ReadBatchesResponse { results, throttle: None })
}

#[tokio::test(start_paused = true)]
async fn session_returns_changes_and_serves_partitions_in_turn() {
    let (mut consumer, unchanged) = (Consumer::new(), FetchRequest::default);
    assert_eq!(consumer.poll(request(&[0, 0, 0])).await, [(0, false), (1, false), (2, false)]);
    assert!(consumer.poll(unchanged()).await.is_empty());
    consumer.filled.send_replace(vec![0, 2]);
    assert_eq!(consumer.poll(unchanged()).await, [(0, true), (2, false)]);
    assert_eq!(consumer.poll(unchanged()).await, [(2, true)]);
    let forgotten_topics = vec![Topic::new("t", vec![2])];
    assert!(consumer.poll(FetchRequest { forgotten_topics, ..request(&[1]) }).await.is_empty());
    assert_ne!(consumer.id, 0);
}

#[tokio::test(start_paused = true)]
async fn idle_session_reads_nothing_until_a_record_arrives() {
    let mut consumer = Consumer::new();
    assert_eq!(consumer.poll(request(&[0; 100])).await.len(), 100);
    for _ in 0..20 {
        assert!(consumer.poll(FetchRequest::default()).await.is_empty());
    }
    assert_eq!(consumer.reads.load(Ordering::Relaxed), 2, "the first read, and the watch");
    consumer.filled.send_replace(vec![70]);
    assert_eq!(consumer.poll(FetchRequest::default()).await, [(70, true)]);
}

#[tokio::test(start_paused = true)]
async fn session_checks_its_epoch_and_frees_its_memory() {
    let mut consumer = Consumer::new();
    consumer.send(request(&[0])).await;
    let id = consumer.id;
    for (epoch, version, expected) in [
        (2, 11, ErrorCode::INVALID_FETCH_SESSION_EPOCH),
        (1, 13, ErrorCode::FETCH_SESSION_TOPIC_ID_ERROR),
        (-1, 11, ErrorCode::NONE),
        (1, 11, ErrorCode::FETCH_SESSION_ID_NOT_FOUND),
    ] {
        (consumer.id, consumer.epoch, consumer.call.version) = (id, epoch, version);
        let response = consumer.send(FetchRequest::default()).await;
        assert_eq!((response.error_code, response.session_id), (expected, 0));
    }
    assert_eq!(consumer.call.backend.fetch_memory.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn client_without_room_for_a_session_sends_full_requests() {
    let mut consumer = Consumer::new();
    assert_eq!((consumer.poll(request(&[0; 3_000])).await.len(), consumer.id), (3_000, 0));
    consumer.epoch = 0;
    consumer.send(request(&[0])).await;
    assert_eq!(consumer.send(request(&[0; 3_000])).await.error_code, ErrorCode::FETCH_SESSION_ID_NOT_FOUND);
}
