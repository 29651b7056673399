//! Checks that a consumer receives every message in order, and never receives an acknowledged message again.

use std::ops::Range;
use std::time::Duration;

use trunkline_types::IntervalSet;

use super::event::Finding;
use super::expiry::{covers, plausible_expirations};
use crate::indicator::Violation;
use crate::payload::PayloadKind;

/// The number of recent IDs for which acknowledgements are remembered. This is far more than a probe topic
/// retains.
const IDS_MAX: u64 = 4_096;

#[derive(Clone, Debug, Default)]
pub(super) struct ConsumerChecker {
    /// The highest delivered ID. It is `None` until a message of this run is delivered, because the consumer of an
    /// earlier run may have acknowledged any of the IDs before that message.
    highest: Option<u64>,
    /// The exact set of acknowledged IDs. IDs in the holes may have been delivered to an earlier client, and
    /// may be redelivered.
    acked: IntervalSet,
    /// The time of the last pop that returned anything.
    last_pop_at: Option<Duration>,
}

impl ConsumerChecker {
    /// Records a pop, and returns the plausible ranges of `expired`.
    pub(super) fn on_pop(&mut self, now: Duration, expired: Vec<Range<u64>>) -> Vec<Range<u64>> {
        plausible_expirations(expired, self.last_pop_at.replace(now), now)
    }

    /// Checks one delivered ID for a redelivery after its ack, or for a gap.
    pub(super) fn check_delivery(
        &mut self,
        id: u64,
        content: PayloadKind,
        expired: &[Range<u64>],
    ) -> Option<Finding> {
        let before = self.highest;
        if before.is_some() || content != PayloadKind::EarlierRun {
            self.highest = before.max(Some(id));
        }
        if self.acked.contains(id) {
            let description = format!("ID {id} was delivered again after its acknowledgement was committed");
            return Some(Finding::violation(Violation::RedeliveredAfterAck, None, description));
        }
        let highest = before.filter(|highest| id > highest + 1 && !covers(expired, highest + 1..id))?;
        let description = format!("a consumer received ID {id} after {highest}");
        Some(Finding::violation(Violation::Gap, None, description))
    }

    /// Allows acknowledged messages to be redelivered: the consumer may have returned to a dispatcher that does not know
    /// yet that it was replaced.
    pub(super) fn on_failover(&mut self) {
        self.acked = IntervalSet::default();
    }

    pub(super) fn on_acked(&mut self, ids: &[u64]) {
        for &id in ids {
            self.acked.insert(id..id + 1);
        }
        let last = self.acked.last().unwrap_or_default();
        self.acked.remove_below(last.saturating_sub(IDS_MAX));
    }
}
