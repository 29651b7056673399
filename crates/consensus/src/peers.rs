//! The links to all peers. Each is created when a group first needs it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::NodeContext;
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_types::{ClusterMap, MutexExt as _, NodeId};

use crate::link::Link;
use crate::rollback::RollbackGuard;

/// One link per peer, shared by all groups.
pub(crate) struct PeerLinks {
    ctx: NodeContext,
    guard: Arc<RollbackGuard>,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    probed_at: Mutex<Option<Instant>>,
}

impl fmt::Debug for PeerLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerLinks")
    }
}

impl PeerLinks {
    pub(crate) fn new(ctx: NodeContext, guard: Arc<RollbackGuard>) -> Self {
        Self { ctx, guard, links: Mutex::default(), probed_at: Mutex::default() }
    }

    /// Returns the link to `peer`, and starts it if necessary.
    pub(crate) fn link(&self, peer: NodeId) -> Arc<Link> {
        let mut links = self.links.locked();
        links
            .entry(peer)
            .or_insert_with(|| Arc::new(Link::start(&self.ctx, peer, self.guard.clone())))
            .clone()
    }

    /// Returns whether the link to `peer` is up. Starts the link if it does not exist yet.
    pub(crate) fn is_up(&self, peer: NodeId) -> bool {
        self.link(peer).is_up()
    }

    /// Checks that each link still works, at most once per [`HEARTBEAT_INTERVAL`]. See [`Link::probe`].
    pub(crate) fn probe_all(&self) {
        let mut probed_at = self.probed_at.locked();
        if probed_at.is_some_and(|at| at.elapsed() < HEARTBEAT_INTERVAL) {
            return;
        }
        *probed_at = Some(Instant::now());
        self.links.locked().values().for_each(|link| link.probe());
    }

    /// Compares this voter's disk with the median of its peers', as far as they have just reported. `cpu_delay` is how long
    /// the caller has waited for the CPU.
    pub(crate) fn compare_disks(&self, cpu_delay: Duration) {
        let mut latencies_ms =
            Vec::from_iter(self.links.locked().values().filter_map(|link| link.write_ms()));
        latencies_ms.sort_unstable();
        if let Some(median_ms) = latencies_ms.get(latencies_ms.len() / 2) {
            self.ctx.load.disk().compare(*median_ms, cpu_delay);
        }
    }

    /// Drops the links to nodes that are no longer members of the cluster.
    pub(crate) fn retain_members(&self, map: &ClusterMap) {
        let mut links = self.links.locked();
        links.retain(|peer, _| map.member(*peer).is_some());
    }

    pub(crate) fn close(&self) {
        self.links.locked().clear();
    }
}
