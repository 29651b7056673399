//! Decides when to ask for a compaction's bounds, and when they justify a scan of the key index.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_wire::internal::CompactionPlan;

use crate::compaction::index::Totals;
use crate::compaction::selection::{Estimate, WORTHWHILE_BYTES};

/// A scan is followed by a pause of this many times its duration.
pub(super) const PAUSE_FACTOR: u32 = 10;
/// The time after which small changes and ended TTLs justify a scan.
const RESCAN_AFTER: Duration = Duration::from_secs(3_600);

/// The state of a partition at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    pub(super) at: Instant,
    pub(super) totals: Totals,
    pub(super) is_idle: bool,
}

#[derive(Debug)]
struct Scan {
    observed: Observed,
    plan: CompactionPlan,
    estimate: Estimate,
    pause_until: Instant,
}

/// The plans and scans of one partition since its last compaction.
#[derive(Debug, Default)]
pub(super) struct Trigger {
    /// The partition's revision when its state was last read, and the interval between plans that its options gave.
    viewed: Option<(u64, Duration)>,
    planned: Option<Observed>,
    scan: Option<Scan>,
}

impl Trigger {
    /// Returns whether to read the partition's state. An idle partition does so only before a plan.
    pub(super) fn wants_view(&self, now: Observed, revision: u64) -> bool {
        self.viewed.is_none_or(|(viewed, interval)| viewed != revision || self.wants_plan(now, interval))
    }

    /// Records that the partition's state was read at `revision`.
    pub(super) fn on_view(&mut self, revision: u64, interval: Duration) {
        self.viewed = Some((revision, interval));
    }

    /// Returns whether to ask for a plan, which is needed at least once per `interval`.
    pub(super) fn wants_plan(&self, now: Observed, interval: Duration) -> bool {
        let Some(planned) = self.planned else { return true };
        let has_become_idle = now.is_idle && (!planned.is_idle || planned.totals.end != now.totals.end);
        self.scan.as_ref().is_none_or(|scan| now.at >= scan.pause_until)
            && (now.at >= planned.at + interval || has_become_idle || self.has_grown(now))
    }

    /// Records a plan that needs no further step.
    pub(super) fn on_plan(&mut self, now: Observed) {
        self.planned = Some(now);
    }

    /// Returns whether a scan with `plan` may find the partition due.
    pub(super) fn wants_scan(&self, now: Observed, plan: &CompactionPlan) -> bool {
        if plan.below <= plan.earliest {
            return false;
        }
        let Some(Scan { observed, plan: old, estimate, .. }) = &self.scan else { return true };
        let new_ids = plan.below.saturating_sub(old.below);
        let has_changed = new_ids > 0 || plan.earliest > old.earliest || estimate.can_change;
        self.has_grown(now)
            || plan.overdue_below > old.overdue_below
            || (plan.earliest > old.earliest && plan.overdue_below > plan.earliest)
            || plan.tombstones_below > old.tombstones_below
            || (now.is_idle && (!observed.is_idle || new_ids > estimate.entries / 100))
            || (has_changed && now.at >= observed.at + RESCAN_AFTER)
    }

    /// Records a scan that has found the partition not due.
    pub(super) fn on_scan(
        &mut self,
        observed: Observed,
        plan: CompactionPlan,
        estimate: Estimate,
        took: Duration,
    ) {
        self.planned = Some(observed);
        self.scan = Some(Scan { observed, plan, estimate, pause_until: observed.at + took * PAUSE_FACTOR });
    }

    /// Returns whether the partition has grown by a quarter since the last scan.
    fn has_grown(&self, now: Observed) -> bool {
        let (before, size) = self.scan.as_ref().map_or((0, 0), |scan| {
            (scan.observed.totals.bytes, scan.estimate.kept_bytes + scan.estimate.removable_bytes)
        });
        now.totals.bytes.saturating_sub(before) >= WORTHWHILE_BYTES.max(size / 4)
    }
}
