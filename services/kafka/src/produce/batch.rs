//! Converts one batch of a Produce request to a request of the `PushStream`.

use bytes::Bytes;
use trunkline_api::v1::{AckLevel, BatchRules, Compression, EncodedBatch, PushStreamRequest};
use trunkline_kafka_wire::ErrorCode;

use super::Entry;
use crate::call::Call;
use crate::error::Failure;

/// The first version of Produce that allows Zstandard (KIP-110).
const ZSTD_VERSION: i16 = 7;

/// The settings of a topic that concern producers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Destination {
    /// The cached number of partitions, which can be too low.
    pub(super) partitions: u32,
    pub(super) local_acks: bool,
    pub(super) everywhere: bool,
    pub(super) conditional: bool,
    /// `max.message.bytes`, which limits the compressed batch.
    pub(super) bytes_max: usize,
    pub(super) rules: BatchRules,
}

impl Destination {
    /// Returns the error of a batch that was not sent. As in Kafka, a missing partition takes precedence over the size, the
    /// codec and an earlier failure. Only the push server can confirm that it is missing, so this alone rejects no batch.
    pub(super) fn refine(self, partition: i32, failure: Failure) -> Failure {
        let is_missing = i64::from(partition) >= i64::from(self.partitions);
        let later = [
            ErrorCode::MESSAGE_TOO_LARGE,
            ErrorCode::UNSUPPORTED_COMPRESSION_TYPE,
            ErrorCode::NOT_ENOUGH_REPLICAS,
        ];
        if is_missing && later.contains(&failure.code) {
            let message =
                format!("partition is {partition}, but the topic has {} partitions", self.partitions);
            return Failure::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, message);
        }
        failure
    }

    /// Makes the checks that need only the batch's header. The push server makes the others.
    pub(super) fn request(
        self,
        call: &Call,
        topic: &str,
        acks: i16,
        entry: Entry,
        records: Bytes,
    ) -> Result<PushStreamRequest, Failure> {
        let Entry { partition, bytes, summary } = entry;
        let partition = u32::try_from(partition)
            .map_err(|_| Failure::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, "the partition is negative"))?;
        if summary.is_some_and(|summary| summary.is_transactional) {
            return Err(Failure::no_transactions());
        }
        if call.version < ZSTD_VERSION
            && summary.and_then(|summary| summary.compression) == Some(Compression::Zstd)
        {
            let message = format!("zstd needs version {ZSTD_VERSION} of Produce");
            return Err(Failure::new(ErrorCode::UNSUPPORTED_COMPRESSION_TYPE, message));
        }
        if bytes > self.bytes_max {
            let message = format!("the batch has {bytes} bytes, and max.message.bytes is {}", self.bytes_max);
            return Err(Failure::new(ErrorCode::MESSAGE_TOO_LARGE, message));
        }
        let mut batch = EncodedBatch {
            records,
            partition: Some(partition),
            rules: Some(self.rules),
            ..Default::default()
        };
        if let Some(first) = entry.first() {
            batch.producer_id = first.producer.0.to_vec().into();
            batch.producer_sequence = first.sequence;
            batch.sequence_wraps = true;
        }
        let level = if (acks == 0 && !self.conditional) || self.local_acks {
            AckLevel::Local
        } else if acks == -1 && self.everywhere {
            AckLevel::Everywhere
        } else {
            AckLevel::Ordered
        };
        if level != AckLevel::Local && !call.view.is_leader {
            let message = "this broker is not the leader, and accepts only writes with local acks, or with acks=0 to a topic that is not compacted";
            return Err(Failure::new(ErrorCode::NOT_LEADER_OR_FOLLOWER, message));
        }
        if self.conditional && may_be_outdated(call, acks) {
            let message =
                "the request may be older than a write through another broker; retry on a new connection";
            return Err(Failure::new(ErrorCode::NOT_LEADER_OR_FOLLOWER, message));
        }
        Ok(PushStreamRequest {
            topic: topic.to_owned(),
            ack_level: level.into(),
            require_topic: true,
            batch: Some(batch),
            whole_batches: true,
            ..PushStreamRequest::default()
        })
    }
}

/// Returns whether the client may have given up on a request while it waited in the socket, and written a newer value
/// elsewhere. That causes no write conflict.
fn may_be_outdated(call: &Call, acks: i16) -> bool {
    let connection = call.context.caller.connection.as_ref();
    let is_closed = connection.is_some_and(|state| state.borrow().is_final());
    // With acks=0, a client can close without having given up.
    (is_closed && acks != 0) || call.backend.pauses.has_just_resumed()
}
