//! Decides when a primary's new records leave for the other datacenters.
//!
//! A frame on the WAN causes an fsync, a report, a Raft entry and order events, however few records it has. A busy store
//! therefore collects the records whose pushes wait only for this datacenter.

use tokio::time::Instant;
use trunkline_ports::{Batching, FlushSchedule};

/// Records stop lingering at this size, because they then share the cost of a frame well enough.
const BYTES_MAX: usize = 256 << 10;
/// See [`Batching::slower`].
const LINGER_TICKS: u32 = 16;

/// The records that wait to be sent together.
#[derive(Debug)]
pub(super) struct WanLinger {
    batching: Batching,
    schedule: FlushSchedule,
    due: Option<Instant>,
    bytes: usize,
}

impl WanLinger {
    pub(super) fn new(batching: &Batching) -> Self {
        Self {
            batching: batching.slower(LINGER_TICKS),
            schedule: FlushSchedule::default(),
            due: None,
            bytes: 0,
        }
    }

    /// Adds new records. If a push waits for their copy in another datacenter, they are urgent, and so are all earlier ones.
    pub(super) fn add(&mut self, bytes: usize, is_urgent: bool, now: Instant) {
        self.bytes += bytes;
        let due = self.due.unwrap_or_else(|| self.schedule.flush_at(&self.batching, now));
        self.due = Some(if is_urgent || self.bytes >= BYTES_MAX { now } else { due });
    }

    /// Returns when [`Self::poll`] must be called, if records are waiting.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Returns whether records keep lingering. Otherwise the caller must send them.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        if self.due.take_if(|due| *due <= now).is_some() {
            self.schedule.record_flush(now);
            self.bytes = 0;
        }
        self.due.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn records_linger_only_if_they_are_frequent_small_and_not_urgent() {
        let (batching, origin) = (Batching::default(), Instant::now());
        batching.set_round_trip(Duration::from_millis(70));
        let mut linger = WanLinger::new(&batching);
        for (case, is_dense, ms, bytes, is_urgent, lingers) in [
            ("after a pause", true, 1, 1, false, false),
            ("idle", false, 2, 1, false, false),
            ("busy", true, 3, 1, false, true),
            ("before the tick", true, 63, 1, false, true),
            ("at the tick", true, 64, 1, false, false),
            ("urgent", true, 65, 1, true, false),
            ("small", true, 66, BYTES_MAX - 1, false, true),
            ("large", true, 67, 1, false, false),
        ] {
            let now = origin + Duration::from_millis(ms);
            batching.set_dense_from(if is_dense { 0 } else { u32::MAX });
            linger.add(bytes, is_urgent, now);
            assert_eq!(linger.poll(now), lingers, "{case}");
        }
    }
}
