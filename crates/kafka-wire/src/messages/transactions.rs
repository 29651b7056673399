//! The messages of transactional producers (KIP-98), and of the tools that inspect them (KIP-664).

use super::groups::PartitionResult;
use crate::codec::structures;
use crate::{ErrorCode, Topic};

structures! {
    AddPartitionsToTxnRequest { transactional_id: String, producer_id: i64, producer_epoch: i16, topics: Vec<Topic<i32>> }
    AddPartitionsToTxnResponse { throttle_time_ms: i32, topics: Vec<Topic<PartitionResult>> }

    AddOffsetsToTxnRequest { transactional_id: String, producer_id: i64, producer_epoch: i16, group_id: String }
    AddOffsetsToTxnResponse { throttle_time_ms: i32, error_code: ErrorCode }

    TxnOffsetCommitRequest {
        transactional_id: String,
        group_id: String,
        producer_id: i64,
        producer_epoch: i16,
        generation_id: i32 [3..] = -1,
        member_id: String [3..],
        group_instance_id: Option<String> [3..],
        topics: Vec<Topic<TxnOffsetCommitPartition>>,
    }
    TxnOffsetCommitPartition { index: i32, offset: i64, leader_epoch: i32 [2..] = -1, metadata: Option<String> }
    TxnOffsetCommitResponse { throttle_time_ms: i32, topics: Vec<Topic<PartitionResult>> }

    EndTxnRequest { transactional_id: String, producer_id: i64, producer_epoch: i16, committed: bool }
    EndTxnResponse { throttle_time_ms: i32, error_code: ErrorCode, producer_id: i64 [5..] = -1, producer_epoch: i16 [5..] = -1 }

    WriteTxnMarkersRequest { markers: Vec<TxnMarker> }
    TxnMarker {
        producer_id: i64,
        producer_epoch: i16,
        committed: bool,
        topics: Vec<Topic<i32>>,
        coordinator_epoch: i32,
        transaction_version: i8 [2..],
    }
    WriteTxnMarkersResponse { markers: Vec<TxnMarkerResult> }
    TxnMarkerResult { producer_id: i64, topics: Vec<Topic<PartitionResult>> }

    DescribeProducersRequest { topics: Vec<Topic<i32>> }
    DescribeProducersResponse { throttle_time_ms: i32, topics: Vec<Topic<PartitionProducers>> }
    PartitionProducers { index: i32, error_code: ErrorCode, error_message: Option<String>, producers: Vec<ActiveProducer> }
    ActiveProducer {
        producer_id: i64,
        producer_epoch: i32,
        last_sequence: i32 = -1,
        last_timestamp: i64 = -1,
        coordinator_epoch: i32,
        transaction_start_offset: i64 = -1,
    }

    DescribeTransactionsRequest { transactional_ids: Vec<String> }
    DescribeTransactionsResponse { throttle_time_ms: i32, transactions: Vec<DescribedTransaction> }
    DescribedTransaction {
        error_code: ErrorCode,
        transactional_id: String,
        state: String,
        timeout_ms: i32,
        start_time_ms: i64,
        producer_id: i64,
        producer_epoch: i16,
        topics: Vec<Topic<i32>>,
    }

    /// An empty or negative filter selects all.
    ListTransactionsRequest {
        states: Vec<String>,
        producer_ids: Vec<i64>,
        longer_than_ms: i64 [1..] = -1,
        transactional_id_pattern: String [2..],
    }
    ListTransactionsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        unknown_states: Vec<String>,
        transactions: Vec<ListedTransaction>,
    }
    ListedTransaction { transactional_id: String, producer_id: i64, state: String }
}
