//! The state of a stream with `whole_batches`: one result per batch, and no batch after one that will be retried.
//!
//! This module stops the batches that have not been sent yet. The coordinator stops those that are on their way, because
//! they have `TaggedBatch.rejects_following`.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use trunkline_api::Code;
use trunkline_api::status::metadata_of;
use trunkline_api::v1::EncodedBatch;
use trunkline_cluster::topics::LookupError;
use trunkline_types::TopicName;

use crate::error::{PushError, Rejection};
use crate::progress::MessageResult;

/// Once this many partitions of a stream are stopped, all are.
const STOPPED_MAX: usize = 1_024;

/// The partitions in which a stream's later batches are rejected, to keep their order. Clones share the set.
#[derive(Clone, Debug, Default)]
pub(super) struct StoppedPartitions(Arc<Mutex<BTreeSet<(TopicName, u32)>>>);

impl StoppedPartitions {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<(TopicName, u32)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One batch of such a stream, from its arrival to its result.
#[derive(Clone, Debug)]
pub(super) struct WholeBatch {
    partition: (TopicName, u32),
    has_producer: bool,
    stopped: StoppedPartitions,
    /// The value of `PushResult.push_time_ms`.
    pub(super) push_time_ms: u64,
    /// The first error, or else the result of the first message.
    result: MessageResult,
}

impl WholeBatch {
    pub(super) fn new(topic: TopicName, batch: &EncodedBatch, stopped: StoppedPartitions) -> Self {
        let (partition, has_producer) =
            ((topic, batch.partition.unwrap_or(0)), !batch.producer_id.is_empty());
        Self { partition, has_producer, stopped, push_time_ms: 0, result: MessageResult::default() }
    }

    /// Returns whether this batch could overtake a failed one.
    pub(super) fn is_stopped(&self) -> bool {
        let stopped = self.stopped.lock();
        stopped.len() >= STOPPED_MAX || stopped.contains(&self.partition)
    }

    /// Stops the partition if the client may retry after `error`.
    pub(super) fn fail(&self, error: &PushError) {
        let stops = match error {
            PushError::Denied(_)
            | PushError::StorageFull(_)
            | PushError::Rejected(Rejection::ProducerLimit, _) => false,
            // The ack level is too low, because the gateway had not learned that the topic is compacted.
            PushError::Invalid(status) if status.code() == Code::FailedPrecondition => true,
            // Kafka's clients also retry these, or split the batch. Only an idempotent producer expects order then.
            PushError::Invalid(status) => {
                self.has_producer
                    && matches!(metadata_of(status, "problem").as_deref(), Some("corrupt" | "size"))
            }
            PushError::WrongPartition(_)
            | PushError::Topic(LookupError::NotFound(_))
            | PushError::TopicDeleted
            | PushError::Rejected(Rejection::TopicDeleted, _) => self.has_producer,
            _ => true,
        };
        if stops {
            self.stop();
        }
    }

    pub(super) fn stop(&self) {
        if !self.is_stopped() {
            self.stopped.lock().insert(self.partition.clone());
        }
    }

    /// Adds the result of a range of messages that starts at `offset`.
    pub(super) fn record(&mut self, offset: u32, result: MessageResult) {
        if self.result.error.is_some() {
            return;
        }
        match result.error {
            Some(error) => {
                self.fail(&error);
                self.result = MessageResult::failed(error);
            }
            None if offset == 0 => self.result = result,
            None => {}
        }
    }

    /// Returns the batch's result, once all its messages have one.
    pub(super) fn take_result(&mut self) -> MessageResult {
        self.result.receipt = None;
        std::mem::take(&mut self.result)
    }
}
