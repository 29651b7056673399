//! The messages that write and read records.

use bytes::Bytes;

use crate::codec::structures;
use crate::{ErrorCode, Records, Topic};

structures! {
    InitProducerIdRequest {
        transactional_id: Option<String>,
        transaction_timeout_ms: i32,
        producer_id: i64 [3..] = -1,
        producer_epoch: i16 [3..] = -1,
    }
    InitProducerIdResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        producer_id: i64 = -1,
        producer_epoch: i16 = -1,
    }

    ProduceRequest { transactional_id: Option<String>, acks: i16, timeout_ms: i32, topics: Vec<Topic<ProducePartition>> }
    ProducePartition { index: i32, records: Bytes }
    ProduceResponse { topics: Vec<Topic<ProduceResult>>, throttle_time_ms: i32 }
    ProduceResult {
        index: i32,
        error_code: ErrorCode,
        base_offset: i64 = -1,
        log_append_time_ms: i64 = -1,
        log_start_offset: i64 [5..] = -1,
        record_errors: Vec<RecordError> [8..],
        error_message: Option<String> [8..],
    }
    RecordError { batch_index: i32, message: Option<String> }

    FetchRequest {
        replica_id: i32 [..=14] = -1,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        isolation_level: i8,
        session_id: i32 [7..],
        session_epoch: i32 [7..] = -1,
        topics: Vec<Topic<FetchPartition>>,
        forgotten_topics: Vec<Topic<i32>> [7..],
        rack_id: String [11..],
    }
    FetchPartition {
        index: i32,
        current_leader_epoch: i32 [9..] = -1,
        fetch_offset: i64,
        last_fetched_epoch: i32 [12..] = -1,
        log_start_offset: i64 [5..] = -1,
        max_bytes: i32,
    }
    FetchResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode [7..],
        session_id: i32 [7..],
        topics: Vec<Topic<FetchResult>>,
    }
    FetchResult {
        index: i32,
        error_code: ErrorCode,
        high_watermark: i64 = -1,
        last_stable_offset: i64 = -1,
        log_start_offset: i64 [5..] = -1,
        aborted_transactions: Option<Vec<AbortedTransaction>>,
        preferred_read_replica: i32 [11..] = -1,
        records: Records,
    }
    AbortedTransaction { producer_id: i64, first_offset: i64 }

    ListOffsetsRequest {
        replica_id: i32 = -1,
        isolation_level: i8 [2..],
        topics: Vec<Topic<ListOffsetsPartition>>,
        timeout_ms: i32 [10..],
    }
    /// A `timestamp` of -1 selects the end, -2 the start, and -3 the record with the highest timestamp. -4 to -6
    /// refer to tiered storage.
    ListOffsetsPartition { index: i32, current_leader_epoch: i32 [4..] = -1, timestamp: i64 }
    ListOffsetsResponse { throttle_time_ms: i32 [2..], topics: Vec<Topic<ListOffsetsResult>> }
    ListOffsetsResult {
        index: i32,
        error_code: ErrorCode,
        timestamp: i64 = -1,
        offset: i64 = -1,
        leader_epoch: i32 [4..] = -1,
    }

    DeleteRecordsRequest { topics: Vec<Topic<DeleteRecordsPartition>>, timeout_ms: i32 }
    /// An `offset` of -1 selects the end.
    DeleteRecordsPartition { index: i32, offset: i64 }
    DeleteRecordsResponse { throttle_time_ms: i32, topics: Vec<Topic<DeleteRecordsResult>> }
    DeleteRecordsResult { index: i32, low_watermark: i64 = -1, error_code: ErrorCode }
}
