//! The wall clock on which the voters agree.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use trunkline_ordering::group::{VoterClocks, agreed_clock, majority_clock};
use trunkline_placement::voters;
use trunkline_ports::NodeContext;
use trunkline_rpc::process::next_multiple;
use trunkline_runtime::Shutdown;
use trunkline_types::limits::PEER_NUMBER_MAX;
use trunkline_types::{GroupId, Node, NodeId, Role};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// This node's clocks, and the latest wall clock reading of each other message-id node.
///
/// A group's time comes only from its voters in the cluster map. Otherwise a machine would count twice while its node
/// is being replaced.
pub(crate) struct Clocks {
    ctx: NodeContext,
    /// The origin of [`Self::elapsed`].
    started_at: Instant,
    /// The lock is held only briefly, and no other lock is taken under it.
    readings: Mutex<VoterClocks>,
    /// Changes whenever an operator confirms the clocks.
    confirmations: watch::Sender<()>,
}

impl Clocks {
    pub(crate) fn new(ctx: NodeContext) -> Self {
        Self {
            ctx,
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

    /// Returns the wall clock on which the voters of `group` agree, in milliseconds since the Unix epoch.
    pub(crate) fn agreed_ms(&self, group: GroupId) -> u64 {
        self.agreed_among(voters(&self.ctx.map(), group))
    }

    /// Like [`Self::agreed_ms`], but returns `None` unless a majority of the voters agree.
    pub(crate) fn majority_ms(&self, group: GroupId) -> Option<u64> {
        let map = self.ctx.map();
        let voters = voters(&map, group);
        majority_clock(&self.known(voters.iter().copied()), voters.len())
    }

    /// Returns whether this node knows the clocks of a majority of the voters of `group`. Otherwise, as after a restart,
    /// [`Self::agreed_ms`] may be one wrong clock.
    pub(crate) fn knows_majority(&self, group: GroupId) -> bool {
        let map = self.ctx.map();
        let voters = voters(&map, group);
        self.known(voters.iter().copied()).len() > voters.len() / 2
    }

    /// Like [`Self::agreed_ms`], for all message-id nodes.
    pub(crate) fn cluster_ms(&self) -> u64 {
        self.agreed_among(self.ctx.map().nodes_of(Role::MessageId))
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
            let offset_ms = self.ctx.process.wall_clock_ms().wrapping_sub(self.cluster_ms());
            offset_seconds.set(offset_ms.cast_signed() / 1_000);
        }
    }

    /// Falls back to this node's clock if no clock of `nodes` is known.
    fn agreed_among<'a>(&self, nodes: impl IntoIterator<Item = &'a Node>) -> u64 {
        let known = self.known(nodes);
        if known.is_empty() { self.ctx.process.wall_clock_ms() } else { agreed_clock(known) }
    }

    /// Returns the current wall clocks of those `nodes` whose clock is known.
    fn known<'a>(&self, nodes: impl IntoIterator<Item = &'a Node>) -> Vec<u64> {
        let (own_ms, at, readings) = (self.ctx.process.wall_clock_ms(), self.elapsed(), self.readings());
        let clock = |node: &Node| {
            if node.id == self.ctx.identity.node { Some(own_ms) } else { readings.get(node.id, at) }
        };
        nodes.into_iter().filter_map(clock).collect()
    }

    fn readings(&self) -> MutexGuard<'_, VoterClocks> {
        self.readings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
