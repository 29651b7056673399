//! Checks that a consumer receives every message in order, and never receives an acknowledged message again.

use std::ops::Range;
use std::time::Duration;

use trunkline_types::IntervalSet;

use super::{Finding, covers, credible};
use crate::indicator::Violation;

/// The number of recent IDs for which acknowledgements are remembered. This is far more than a probe topic
/// retains.
const IDS_MAX: u64 = 4_096;

#[derive(Clone, Debug, Default)]
pub(super) struct Consumer {
    highest: Option<u64>,
    /// The exact set of acknowledged IDs. IDs in the holes may have been delivered to an earlier client, and
    /// may be redelivered.
    acked: IntervalSet,
    /// The time of the last pop that returned anything.
    got: Option<Duration>,
}

impl Consumer {
    /// Records a pop, and returns the plausible ranges of `expired`.
    pub(super) fn pops(&mut self, now: Duration, expired: Vec<Range<u64>>) -> Vec<Range<u64>> {
        credible(expired, self.got.replace(now), now)
    }

    /// Checks one delivered ID for a redelivery after its ack, or for a gap.
    pub(super) fn popped(&mut self, id: u64, expired: &[Range<u64>]) -> Option<Finding> {
        let before = self.highest;
        self.highest = before.max(Some(id));
        if self.acked.contains(id) {
            let what = format!("ID {id} was delivered again after its acknowledgement was committed");
            return Some(Finding::wrong(Violation::WentBack, None, what));
        }
        let highest = before.filter(|highest| id > highest + 1 && !covers(expired, highest + 1..id))?;
        let what = format!("a consumer received ID {id} after {highest}");
        Some(Finding::wrong(Violation::Gap, None, what))
    }

    /// Allows acknowledged messages to be redelivered: the consumer may have returned to a dispatcher that does not know
    /// yet that it was replaced.
    pub(super) fn failed_over(&mut self) {
        self.acked = IntervalSet::default();
    }

    pub(super) fn acked(&mut self, ids: &[u64]) {
        for &id in ids {
            self.acked.insert(id..id + 1);
        }
        let last = self.acked.last().unwrap_or_default();
        self.acked.remove_below(last.saturating_sub(IDS_MAX));
    }
}
