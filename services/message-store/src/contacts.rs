//! When each peer store last sent anything on a replication stream.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_rpc::process::failure_timeout;
use trunkline_types::NodeId;
use trunkline_types::limits::HEARTBEAT_INTERVAL;

/// How late a heartbeat may be.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_millis(250);
/// The number of failure timeouts that one message may take to arrive from a peer that is not silent.
const MESSAGE_TIMEOUTS_MAX: u32 = 8;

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

    /// Returns when a wait for the records of `peer` times out. A large message on a slow link holds up the heartbeats
    /// behind it, but not those on the stream in the other direction. A new stream would send the same message again.
    pub(crate) fn deadline(&self, peer: NodeId, waiting_since: Instant) -> Instant {
        let contact_at = self.times().get(&peer).map_or(waiting_since, |&at| at.max(waiting_since));
        (contact_at + failure_timeout()).min(waiting_since + failure_timeout() * MESSAGE_TIMEOUTS_MAX)
    }

    fn times(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn heartbeats_extend_a_wait_up_to_a_limit() {
        let (contacts, peer, since) = (Contacts::default(), NodeId(1), Instant::now());
        for (pause, deadline) in [(0, 2), (5, 7), (20, 16)] {
            tokio::time::advance(Duration::from_secs(pause)).await;
            contacts.record(peer);
            assert_eq!(contacts.deadline(peer, since) - since, Duration::from_secs(deadline));
        }
    }
}
