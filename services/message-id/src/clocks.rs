//! Tracks the wall clocks of the other voters. The lock is held only briefly, and no other lock is taken
//! under it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use trunkline_ordering::group::{VoterClocks as Heard, agreed_clock};
use trunkline_types::NodeId;
use trunkline_types::limits::PEER_NUMBER_MAX;

use crate::voter::Voter;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the gauge `message_id_clock_offset_seconds` up to date until the node stops.
pub(crate) async fn report_offset(voter: Arc<Voter>) {
    while timeout(REPORT_INTERVAL, voter.shutdown.stopped()).await.is_err() {
        let own_ms = voter.ctx.process.wall_clock_ms();
        let offset_ms = own_ms.wrapping_sub(agreed_clock(voter.clocks.estimates(own_ms))).cast_signed();
        voter.metrics.clock_offset_seconds.set(offset_ms / 1_000);
    }
}

/// The latest wall clock reading of each other voter.
#[derive(Debug)]
pub(crate) struct VoterClocks {
    /// The origin of [`Self::elapsed`].
    started_at: Instant,
    readings: Mutex<Heard>,
}

impl VoterClocks {
    pub(crate) fn new() -> Self {
        Self { started_at: Instant::now(), readings: Mutex::default() }
    }

    /// Returns the monotonic time since this value was created.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Records a voter's wall clock, in milliseconds since the Unix epoch. Ignores 0 (no reading) and
    /// implausibly large values.
    pub(crate) fn record(&self, voter: NodeId, clock_ms: u64) {
        if (1..=PEER_NUMBER_MAX).contains(&clock_ms) {
            self.readings().record(voter, clock_ms, self.elapsed());
        }
    }

    /// Returns the estimated current readings of the other voters' clocks, followed by `own_ms`.
    pub(crate) fn estimates(&self, own_ms: u64) -> Vec<u64> {
        let mut clocks = self.readings().now(self.elapsed());
        clocks.push(own_ms);
        clocks
    }

    fn readings(&self) -> MutexGuard<'_, Heard> {
        self.readings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
