//! The wall clock on which the voters agree.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use trunkline_ordering::group::{VoterClocks, agreed_clock, majority_clock};
use trunkline_rpc::Process;
use trunkline_rpc::process::next_multiple;
use trunkline_runtime::Shutdown;
use trunkline_types::NodeId;
use trunkline_types::limits::PEER_NUMBER_MAX;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// This node's clocks, and the latest wall clock reading of each other voter.
pub(crate) struct Clocks {
    process: Process,
    /// The origin of [`Self::elapsed`].
    started_at: Instant,
    /// The lock is held only briefly, and no other lock is taken under it.
    readings: Mutex<VoterClocks>,
    /// Changes whenever an operator confirms the clocks.
    confirmations: watch::Sender<()>,
}

impl Clocks {
    pub(crate) fn new(process: Process) -> Self {
        Self {
            process,
            started_at: Instant::now(),
            readings: Mutex::default(),
            confirmations: watch::Sender::default(),
        }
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

    /// Returns the wall clock on which the voters agree, in milliseconds since the Unix epoch.
    pub(crate) fn agreed_ms(&self) -> u64 {
        self.agreed_with(self.process.wall_clock_ms())
    }

    /// Like [`Self::agreed_ms`], but returns `None` unless a majority of a group's `voters` agree.
    pub(crate) fn majority_ms(&self, voters: usize) -> Option<u64> {
        let mut clocks = self.readings().now(self.elapsed());
        clocks.push(self.process.wall_clock_ms());
        majority_clock(&clocks, voters)
    }

    /// Returns whether this node knows the clocks of a majority of a group's `voters`. Otherwise, as after a restart,
    /// [`Self::agreed_ms`] may be one wrong clock.
    pub(crate) fn knows_majority(&self, voters: usize) -> bool {
        self.readings().now(self.elapsed()).len() + 1 > voters / 2
    }

    /// Announces that an operator has confirmed the clocks, so that the groups led here accept a jump.
    pub(crate) fn confirm(&self) {
        self.confirmations.send_replace(());
    }

    /// Returns a receiver that is notified of each later call of [`Self::confirm`].
    pub(crate) fn confirmations(&self) -> watch::Receiver<()> {
        self.confirmations.subscribe()
    }

    /// Keeps `offset_seconds` at this node's wall clock minus the agreed one, until the node stops.
    pub(crate) async fn report_offset(self: Arc<Self>, offset_seconds: Gauge, shutdown: Shutdown) {
        while timeout_at(next_multiple(REPORT_INTERVAL), shutdown.stopped()).await.is_err() {
            let own_ms = self.process.wall_clock_ms();
            offset_seconds.set(own_ms.wrapping_sub(self.agreed_with(own_ms)).cast_signed() / 1_000);
        }
    }

    fn agreed_with(&self, own_ms: u64) -> u64 {
        let mut clocks = self.readings().now(self.elapsed());
        clocks.push(own_ms);
        agreed_clock(clocks)
    }

    fn readings(&self) -> MutexGuard<'_, VoterClocks> {
        self.readings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
