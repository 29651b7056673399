//! Collects the results of the batches that a call has sent to a partition. Push and PushStream share this, and differ in
//! what they do after a failure.

use std::ops::Range;

use futures::StreamExt as _;
use futures::stream::{BoxStream, SelectAll};
use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_api::v1::AckLevel;
use trunkline_rpc::Caller;
use trunkline_types::ClusterId;

use crate::request::batch::Batch;
use crate::stores::append::{Append, AppendContent, AppendOutcome, AppendUpdate};
use crate::stores::progress::{BatchProgress, MessageResult, Step};
use crate::stores::replicas::Replicas;

/// The final result of some messages: the position of their batch in its append, and their offsets in that batch.
pub(crate) type RangeResult = (usize, Range<u32>, MessageResult);

/// The progress of the batches of one [`Append`].
pub(crate) struct AppendProgress {
    first_batch: u64,
    batches: Vec<BatchProgress>,
    pub(crate) level: AckLevel,
    pub(crate) deadline: Instant,
    /// Whether the connection to the primary broke while a message had no result.
    pub(crate) has_lost_primary: bool,
}

impl AppendProgress {
    pub(crate) fn new(cluster: ClusterId, append: &Append) -> Self {
        let Append { first_batch, level, deadline, conditional, .. } = *append;
        let AppendContent::Batches { topic, batches, .. } = &append.content else {
            unreachable!("a barrier has no messages")
        };
        let start = |batch: &Batch| {
            BatchProgress::new(cluster, batch.destination(*topic), batch.count(), level, conditional)
        };
        let batches = batches.iter().map(start).collect();
        Self { first_batch, batches, level, deadline, has_lost_primary: false }
    }

    /// Returns whether every message has its result.
    pub(crate) fn is_done(&self) -> bool {
        // The last batch normally completes last.
        self.batches.iter().rev().all(BatchProgress::is_done)
    }

    /// Adds the results of all remaining messages to `done`, because their deadline has passed.
    pub(crate) fn time_out(&mut self, done: &mut Vec<RangeResult>) {
        for (position, batch) in self.batches.iter_mut().enumerate() {
            done.extend(batch.time_out().into_iter().map(|(offsets, result)| (position, offsets, result)));
        }
    }
}

/// The outcomes of a call's appends. They come from the primaries, or from the replicas if a primary cannot report them.
pub(crate) struct Outcomes<'a> {
    replicas: &'a Replicas,
    caller: &'a Caller,
    updates: mpsc::Receiver<AppendUpdate>,
    /// Polls of the replicas, each for one range of messages.
    polls: SelectAll<BoxStream<'a, AppendUpdate>>,
}

impl<'a> Outcomes<'a> {
    /// `updates` is the other end of [`Append::reply`].
    pub(crate) fn new(
        replicas: &'a Replicas,
        caller: &'a Caller,
        updates: mpsc::Receiver<AppendUpdate>,
    ) -> Self {
        Self { replicas, caller, updates, polls: SelectAll::new() }
    }

    /// Waits for the next outcome. Returns `None` if none can arrive. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<AppendUpdate> {
        tokio::select! {
            biased;
            Some(update) = self.updates.recv() => Some(update),
            Some(update) = self.polls.next() => Some(update),
            else => None,
        }
    }

    /// Returns an outcome that a primary has already sent.
    pub(crate) fn next_queued(&mut self) -> Option<AppendUpdate> {
        self.updates.try_recv().ok()
    }

    /// Applies `update`, unless it belongs to a later append. Adds the results that have become final to `done`.
    pub(crate) fn apply(
        &mut self,
        append: &mut AppendProgress,
        update: &AppendUpdate,
        done: &mut Vec<RangeResult>,
    ) {
        let (replicas, level, deadline) = (self.replicas, append.level, append.deadline);
        let position = usize::try_from(update.batch - append.first_batch).unwrap_or(usize::MAX);
        let Some(batch) = append.batches.get_mut(position) else { return };
        for (offsets, step) in batch.step(update) {
            append.has_lost_primary |= matches!(update.outcome, AppendOutcome::Lost);
            match step {
                Step::Wait => {}
                Step::Done(result) => done.push((position, offsets, result)),
                Step::PollReplicas(receipt) => {
                    let poll = replicas.poll(self.caller, update.batch, offsets, receipt, level, deadline);
                    self.polls.push(poll);
                }
            }
        }
    }
}
