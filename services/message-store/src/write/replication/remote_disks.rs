//! Selects the write latency with which a store that has no sibling compares its disk: that of the other datacenters.
//!
//! If such a store is [slow](trunkline_ports::DiskHealth), its clients must use another datacenter. That costs more than a move
//! to a sibling, so it needs more evidence. See `docs/internals/overload.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_ports::disk_health::SLOW_AFTER;
use trunkline_types::NodeId;

/// The `write_ms` that a slow store reports to other datacenters. No disk is slow in comparison with it.
pub(super) const SLOW_MS: u32 = u32::MAX;
/// The time for which a report counts. It is below [`SLOW_AFTER`], so that a stall of all disks makes none of them slow.
const REPORT_KEPT: Duration = Duration::from_secs(1);

/// The recent write latencies of the stores in other datacenters.
#[derive(Debug)]
pub(super) struct RemoteDisks {
    /// Writes that take this long are *late*. Throttling keeps those of an overloaded disk shorter.
    late_from: Duration,
    /// Since when this store's writes have been late.
    late_since: Option<Duration>,
    /// The time and the latency in milliseconds of each store's latest report.
    reports: BTreeMap<NodeId, (Duration, u32)>,
}

impl RemoteDisks {
    /// `queue_delay` is [`trunkline_ports::Load::queue_delay`].
    pub(super) fn new(queue_delay: Duration) -> Self {
        Self { late_from: 2 * queue_delay, late_since: None, reports: BTreeMap::new() }
    }

    /// Returns whether writes that take `write_ms` are slower than throttling would keep them.
    pub(super) fn is_late(&self, write_ms: u32) -> bool {
        Duration::from_millis(write_ms.into()) >= self.late_from
    }

    /// Records the latency of the store `node`. A congested store counts as slow, because it has no room for more pushes.
    pub(super) fn record(&mut self, node: NodeId, write_ms: u32, is_congested: bool, now: Duration) {
        self.reports.retain(|_, (at, _)| now < *at + REPORT_KEPT);
        self.reports.insert(node, (now, if is_congested { SLOW_MS } else { write_ms }));
    }

    /// Returns the latency with which to compare `own_ms`: the median of the reports, or [`SLOW_MS`] until this store has been
    /// late for [`SLOW_AFTER`]. Call it right after [`Self::record`].
    pub(super) fn reference_ms(&mut self, own_ms: u32, now: Duration) -> u32 {
        self.late_since = self.is_late(own_ms).then_some(self.late_since.unwrap_or(now));
        if self.late_since.is_none_or(|since| now < since + SLOW_AFTER) {
            return SLOW_MS;
        }
        let mut latencies_ms: Vec<u32> = self.reports.values().map(|(_, write_ms)| *write_ms).collect();
        latencies_ms.sort_unstable();
        latencies_ms.get(latencies_ms.len() / 2).copied().unwrap_or(SLOW_MS)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, advance};
    use trunkline_ports::{DiskHealth, Load};

    use super::*;

    /// The latency in milliseconds of a remote store, and whether it is congested.
    type Report = (u32, bool);
    const FAST: Report = (2, false);

    /// Writes for `seconds`, with each write taking `own_ms`. Returns whether the disk is slow afterward.
    async fn is_slow_after(seconds: u32, own_ms: u32, reports: &[Report]) -> bool {
        let (disk, started) = (DiskHealth::default(), Instant::now());
        let mut remote = RemoteDisks::new(Load::DEFAULT_QUEUE_DELAY);
        for _ in 0..seconds * 1_000 / own_ms {
            let began_at = Instant::now();
            advance(Duration::from_millis(own_ms.into())).await;
            disk.record_write(began_at, None);
            for (node, &(write_ms, is_congested)) in (1..).zip(reports) {
                remote.record(NodeId(node), write_ms, is_congested, started.elapsed());
                disk.compare(remote.reference_ms(disk.latency_ms(), started.elapsed()), Duration::ZERO);
            }
        }
        disk.is_slow()
    }

    #[tokio::test(start_paused = true)]
    async fn lone_disk_is_slow_only_if_it_stays_far_behind_the_other_datacenters() {
        for (case, seconds, own_ms, reports, is_slow) in [
            ("sick", 5, 500, vec![FAST, FAST], true),
            ("sick, in two datacenters", 5, 500, vec![FAST], true),
            ("briefly", 3, 500, vec![FAST, FAST], false),
            ("throttling keeps its queue short", 60, 350, vec![FAST, FAST], false),
            ("all are overloaded", 60, 500, vec![(200, false), (200, false)], false),
            ("one other is overloaded", 60, 500, vec![FAST, (200, false)], false),
            ("the others are congested", 60, 500, vec![(60, true), (60, true)], false),
            ("the other one is slow", 60, 500, vec![(SLOW_MS, false)], false),
        ] {
            assert_eq!(is_slow_after(seconds, own_ms, &reports).await, is_slow, "{case}");
        }
    }

    #[test]
    fn old_report_does_not_count() {
        let mut remote = RemoteDisks::new(Load::DEFAULT_QUEUE_DELAY);
        remote.record(NodeId(1), 300, false, Duration::ZERO);
        assert_eq!(remote.reference_ms(500, Duration::ZERO), SLOW_MS);
        remote.record(NodeId(2), 2, false, SLOW_AFTER);
        assert_eq!(remote.reference_ms(500, SLOW_AFTER), 2);
    }
}
