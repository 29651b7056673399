//! When each peer store last sent anything on a replication stream.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::NodeId;
use trunkline_types::limits::HEARTBEAT_INTERVAL;

/// How late a heartbeat may be.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_millis(250);

/// Tells a slow peer from a silent one. The streams update it directly, so heartbeats neither wake the worker nor wait in
/// its queue. Clones share the times.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contacts(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl Contacts {
    /// Notes that a message or a heartbeat of `peer` has arrived.
    pub(crate) fn record(&self, peer: NodeId) {
        self.times().insert(peer, Instant::now());
    }

    /// Returns whether a heartbeat of `peer` is overdue.
    pub(crate) fn is_silent(&self, peer: NodeId) -> bool {
        self.times().get(&peer).is_none_or(|at| at.elapsed() > HEARTBEAT_INTERVAL + HEARTBEAT_DELAY_MAX)
    }

    fn times(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
