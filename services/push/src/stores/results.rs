//! Collects the results of the batches that a call has sent to a partition. Push and PushStream share this, and differ in
//! what they do after a failure.

use std::ops::Range;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{BoxStream, SelectAll};
use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_api::v1::AckLevel;
use trunkline_rpc::Caller;
use trunkline_types::limits::STRANDED_AFTER;
use trunkline_types::{ClusterId, Lane};

use crate::request::batch::Batch;
use crate::stores::append::{Append, AppendContent, AppendOutcome, AppendUpdate};
use crate::stores::primary::Primaries;
use crate::stores::progress::{BatchProgress, BatchRules, MessageResult, Step};
use crate::stores::replicas::Replicas;

/// How often an append that has waited for [`STRANDED_AFTER`] checks whether its datacenter is cut off.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The final result of some messages: the position of their batch in its append, and their offsets in that batch.
pub(crate) type RangeResult = (usize, Range<u32>, MessageResult);

/// The progress of the batches of one [`Append`].
///
/// **Invariant** (I13): a cut is reported only once the batches have expired, because the client then continues elsewhere.
pub(crate) struct AppendProgress {
    first_batch: u64,
    batches: Vec<BatchProgress>,
    pub(crate) level: AckLevel,
    deadline: Instant,
    check_at: Instant,
    /// Whether the batches have `TaggedBatch.expires_ms`.
    pub(crate) has_expiry: bool,
    /// Whether the primary has extended that to the deadline.
    is_extended: bool,
    /// Whether the connection to the primary broke while a message had no result.
    pub(crate) has_lost_primary: bool,
}

impl AppendProgress {
    pub(crate) fn new(cluster: ClusterId, append: &Append) -> Self {
        let Append { first_batch, level, deadline, conditional, .. } = *append;
        let AppendContent::Batches { topic, batches, .. } = &append.content else {
            unreachable!("a barrier has no messages")
        };
        let has_expiry = append.expires_ms != 0;
        let start = |batch: &Batch| {
            let rules = BatchRules {
                may_be_discarded: conditional || has_expiry,
                defers_loss: has_expiry && !batch.is_deduplicated(),
                compares_duplicates: append.digest.is_some(),
            };
            BatchProgress::new(cluster, batch.destination(*topic), batch.count(), level, rules)
        };
        let batches = batches.iter().map(start).collect();
        let check_at =
            if level >= AckLevel::Ordered { deadline.min(Instant::now() + STRANDED_AFTER) } else { deadline };
        Self {
            first_batch,
            batches,
            level,
            deadline,
            check_at,
            has_expiry,
            is_extended: false,
            has_lost_primary: false,
        }
    }

    /// Returns whether every message has its result.
    pub(crate) fn is_done(&self) -> bool {
        // The last batch normally completes last.
        self.batches.iter().rev().all(BatchProgress::is_done)
    }

    /// Returns when [`Self::check`] must be called. Only that method changes it.
    pub(crate) fn check_at(&self) -> Instant {
        self.check_at
    }

    /// Adds the results of the messages that must not wait any longer to `done`. At the deadline, those are all.
    pub(crate) fn check(&mut self, is_cut_off: bool, primaries: &Primaries, done: &mut Vec<RangeResult>) {
        let (now, is_cut_off) = (Instant::now(), is_cut_off && self.level >= AckLevel::Ordered);
        let gives_up = now >= self.deadline || (is_cut_off && !self.is_extended);
        for (position, batch) in self.batches.iter_mut().enumerate() {
            let mut failed = batch.fail_lost();
            if gives_up {
                failed.append(&mut batch.give_up(is_cut_off));
                for error in failed.iter_mut().filter_map(|(_, result)| result.error.as_mut()) {
                    primaries.name_missing_datacenters(error);
                }
            }
            done.extend(failed.into_iter().map(|(offsets, result)| (position, offsets, result)));
        }
        self.check_at = self.deadline.min(now + CHECK_INTERVAL);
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
        if let AppendOutcome::Stored(log, ..) = update.outcome {
            append.is_extended |= append.has_expiry && log.lane != Lane::SMALL;
        }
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
