//! Keeps a batch from overtaking a rejected one that its client will retry. See `TaggedBatch.rejects_following`.
//!
//! The network side and the worker of an Append stream each remember their own rejections, because each sees the batches
//! in order, but at another time.

use std::collections::BTreeSet;

use trunkline_wire::internal::TaggedBatch;

use crate::error::StoreError;

const FLOWS_MAX: usize = 1 << 16;

/// The batches that one client stream sends to one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    push_stream: u64,
    topic: u64,
}

impl Flow {
    /// Returns `None` unless `append` has `rejects_following`.
    pub(super) fn of(append: &TaggedBatch) -> Option<Self> {
        let batch = append.batch.as_ref().filter(|_| append.rejects_following)?;
        Some(Self { push_stream: append.push_stream, topic: batch.topic_id })
    }
}

/// The flows of one Append stream whose further batches are rejected.
#[derive(Debug, Default)]
pub(super) struct StoppedFlows(BTreeSet<Flow>);

impl StoppedFlows {
    pub(super) fn check(&self, flow: Option<Flow>) -> Result<(), StoreError> {
        if flow.is_some_and(|flow| self.0.contains(&flow)) {
            Err(StoreError::FollowsRejected)
        } else {
            Ok(())
        }
    }

    /// Stops the flow if a retry can cure `error`.
    pub(super) fn record(&mut self, flow: Option<Flow>, error: &StoreError) {
        if !matches!(error, StoreError::Invalid(..) | StoreError::Malformed(_) | StoreError::ProducerLimit(_))
        {
            self.0.extend(flow);
        }
    }

    /// Returns whether the Append stream must end, because no flow can be forgotten while it is open.
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= FLOWS_MAX
    }
}

#[cfg(test)]
mod tests {
    use trunkline_wire::internal::StoredBatch;

    use super::*;

    fn flow(push_stream: u64, topic_id: u64, rejects_following: bool) -> Option<Flow> {
        let batch = Some(StoredBatch { topic_id, ..StoredBatch::default() });
        Flow::of(&TaggedBatch { batch, push_stream, rejects_following, ..TaggedBatch::default() })
    }

    #[test]
    fn only_a_curable_rejection_stops_its_own_flow() {
        let mut stopped = StoppedFlows::default();
        stopped.record(flow(1, 1, true), &StoreError::DiskFull);
        stopped.record(flow(1, 2, true), &StoreError::Invalid("batch", "is wrong"));
        stopped.record(flow(2, 1, false), &StoreError::DiskFull);
        let accepted =
            [(1, 1), (1, 2), (2, 1)].map(|(stream, topic)| stopped.check(flow(stream, topic, true)).is_ok());
        assert_eq!(accepted, [false, true, true]);
    }
}
