//! Matches a store's append results to the callers that wait for them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_api::v1::AckLevel;
use trunkline_types::IntervalSet;
use trunkline_wire::internal::AppendResult;

use crate::error::{PushError, Rejection};
use crate::overload::capacity::Permit;
use crate::stores::append::{AppendOutcome, AppendUpdate};

/// The recipient of the outcomes of one caller's batch.
#[derive(Debug)]
pub(super) struct Waiter {
    /// The caller's number of the batch.
    pub(super) batch: u64,
    /// The number of the caller's records.
    pub(super) count: u32,
    pub(super) level: AckLevel,
    pub(super) deadline: Instant,
    pub(super) reply: mpsc::Sender<AppendUpdate>,
    pub(super) _permit: Arc<Permit>,
}

/// A caller's records, of which at least one has no final result.
#[derive(Debug)]
struct Sent {
    waiter: Waiter,
    tags: Range<u64>,
    /// The tags that have their final result.
    completed: IntervalSet,
    /// The checksum of the batch that holds the records.
    checksum: u64,
    /// Whether that batch also holds the records of other waiters.
    is_shared: bool,
}

impl Sent {
    /// Reports an outcome to the caller, for those of `tags` that are its own and still wait. `outcome` is that of the
    /// first of `tags`.
    fn report(&mut self, tags: &Range<u64>, outcome: &AppendOutcome) {
        let own = tags.start.max(self.tags.start)..tags.end.min(self.tags.end);
        let offset = |tag: u64| u32::try_from(tag - self.tags.start).expect("the tag is in the batch");
        for waiting in self.completed.gaps(own.clone()) {
            let outcome = match outcome.clone().skip(waiting.start - tags.start) {
                AppendOutcome::Rejected(PushError::Rejected(Rejection::ProducerLimit, status))
                    if self.is_shared =>
                {
                    AppendOutcome::Rejected(PushError::Rejected(Rejection::SharedBatch, status))
                }
                outcome => outcome,
            };
            let offsets = offset(waiting.start)..offset(waiting.end);
            let update = AppendUpdate { batch: self.waiter.batch, offsets, outcome, checksum: self.checksum };
            let _ = self.waiter.reply.try_send(update);
        }
        if outcome.is_final(self.waiter.level) && !own.is_empty() {
            self.completed.insert(own);
        }
    }
}

/// The records that were sent and have not received their final result. Tags increase over the link's whole lifetime.
#[derive(Debug, Default)]
pub(super) struct PendingAppends {
    /// By their first tag.
    sent: BTreeMap<u64, Sent>,
    last_tag: u64,
}

impl PendingAppends {
    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }

    /// Returns whether a push that needs no ID waits for its result.
    pub(super) fn has_local_push(&self) -> bool {
        self.sent.values().rev().any(|sent| sent.waiter.level < AckLevel::Ordered)
    }

    /// Registers a batch that holds the records of `waiters`, in this order. Returns the tag of its first record.
    pub(super) fn register(&mut self, checksum: u64, waiters: Vec<Waiter>) -> u64 {
        let (first_tag, is_shared) = (self.last_tag + 1, waiters.len() > 1);
        for waiter in waiters {
            let first = self.last_tag + 1;
            self.last_tag += u64::from(waiter.count);
            let (tags, completed) = (first..self.last_tag + 1, IntervalSet::new());
            self.sent.insert(first, Sent { waiter, tags, completed, checksum, is_shared });
        }
        first_tag
    }

    /// Forwards a store's results to their callers. Returns whether the store reported that it is draining.
    pub(super) fn on_results(&mut self, results: Vec<AppendResult>) -> bool {
        let mut is_draining = false;
        for AppendResult { tag, count, kind } in results {
            let Some(outcome) = AppendOutcome::decode(kind, PushError::rejected) else { continue };
            is_draining |=
                matches!(outcome, AppendOutcome::Rejected(PushError::Rejected(Rejection::Draining, _)));
            let tags = tag..tag.saturating_add(count.into());
            let from = self.sent.range(..=tag).next_back().map_or(tag, |(first, _)| *first);
            let completed = self.sent.extract_if(from..tags.end, |_, sent| {
                sent.report(&tags, &outcome);
                sent.completed.contains_range(sent.tags.clone())
            });
            completed.for_each(drop);
        }
        is_draining
    }

    /// Reports `Lost` for every pending record, after the stream has broken.
    pub(super) fn mark_all_lost(&mut self) {
        for mut sent in std::mem::take(&mut self.sent).into_values() {
            let tags = sent.tags.clone();
            sent.report(&tags, &AppendOutcome::Lost);
        }
    }

    /// Removes the records whose deadline has passed.
    pub(super) fn remove_expired(&mut self, now: Instant) {
        self.sent.retain(|_, sent| sent.waiter.deadline > now);
    }
}
