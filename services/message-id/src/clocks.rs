//! Tracks the wall clocks of the other voters. The lock is held only briefly, and no other lock is taken
//! under it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use trunkline_ordering::group::{Clocks as Heard, agreed_clock};
use trunkline_types::NodeId;
use trunkline_types::limits::PEER_NUMBER_MAX;

use crate::voter::Voter;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the gauge `message_id_clock_offset_seconds` up to date until the node stops.
pub(crate) async fn report_offset(voter: Arc<Voter>) {
    while timeout(REPORT_INTERVAL, voter.shutdown.stopped()).await.is_err() {
        let own_ms = voter.host.process.wall_clock_ms();
        let offset_ms = own_ms.wrapping_sub(agreed_clock(voter.clocks.now(own_ms))).cast_signed();
        voter.figures.clock_offset_seconds.set(offset_ms / 1_000);
    }
}

/// The latest wall clock reading of each other voter.
#[derive(Debug)]
pub(crate) struct Clocks {
    /// The origin of [`Self::elapsed`].
    began: Instant,
    heard: Mutex<Heard>,
}

impl Clocks {
    pub(crate) fn new() -> Self {
        Self { began: Instant::now(), heard: Mutex::default() }
    }

    /// Returns the monotonic time since this value was created.
    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Records a voter's wall clock, in milliseconds since the Unix epoch. Ignores 0 (no reading) and
    /// implausibly large values.
    pub(crate) fn hear(&self, voter: NodeId, clock_ms: u64) {
        if (1..=PEER_NUMBER_MAX).contains(&clock_ms) {
            self.heard().hear(voter, clock_ms, self.elapsed());
        }
    }

    /// Returns the estimated current readings of the other voters' clocks, followed by `own_ms`.
    pub(crate) fn now(&self, own_ms: u64) -> Vec<u64> {
        let mut clocks = self.heard().now(self.elapsed());
        clocks.push(own_ms);
        clocks
    }

    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
