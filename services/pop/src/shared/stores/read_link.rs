//! Multiplexes all of this server's reads from one store over a single Reads stream. Tags match responses to
//! requests.
//!
//! Reads of existing messages are sent immediately, together with everything else that is queued. While the server
//! is busy, long polls and the reads of infrequent Pops wait for its next batching tick, so that they share a frame,
//! unless they follow a pause. Long polls for the same message share one request and one response.
//!
//! When a stream ends, pending reads are sent again on the next one, which is safe because reads are
//! idempotent. If the store is unresponsive, its disk has stalled or reconnecting fails, they fail, and the caller can
//! try another store. Otherwise a read waits until its deadline, however long the store's queue is.

mod pending;
mod session;

use std::sync::{Arc, Mutex, PoisonError};

use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;
use trunkline_api::Status;
use trunkline_cluster::peers::PeerSelector;
use trunkline_rpc::Peer;
use trunkline_rpc::process::TaskGuard;
use trunkline_types::NodeId;

use crate::error;
use pending::QueuedRead;
pub(crate) use pending::{ReadParams, SharedReadResult};
use session::{Congestion, ReadSession};

/// Capacity of the queue to a link's task.
const READS_QUEUED_MAX: usize = 1_024;

/// A handle to the task that owns the stream to one store. Dropping the last clone aborts the task.
#[derive(Clone, Debug)]
struct ReadLink {
    reads: mpsc::Sender<QueuedRead>,
    peer: Peer,
    _task: Arc<TaskGuard>,
}

impl ReadLink {
    fn start(peers: &PeerSelector, congestion: &Congestion, node: NodeId, peer: &Peer) -> Self {
        let (reads, queue) = mpsc::channel(READS_QUEUED_MAX);
        let session = ReadSession::new(peers.clone(), congestion.clone(), node, peer.clone(), queue);
        let task = peers.ctx().process.spawn("reads", session.run());
        Self { reads, peer: peer.clone(), _task: Arc::new(task.abort_on_drop()) }
    }
}

/// The links to the stores that this server has read from. Links to stores that leave the cluster map are
/// dropped.
pub(crate) struct ReadLinks {
    peers: PeerSelector,
    congestion: Congestion,
    links: Mutex<Links>,
}

#[derive(Default)]
struct Links {
    map_version: u64,
    by_store: FxHashMap<NodeId, ReadLink>,
}

impl ReadLinks {
    pub(crate) fn new(peers: PeerSelector) -> Self {
        Self { peers, congestion: Congestion::default(), links: Mutex::default() }
    }

    /// Returns whether reads are queued at a store that is alive.
    pub(crate) fn is_congested(&self) -> bool {
        self.congestion.is_recent()
    }

    /// Reads from store `node`. The read is cancelled when the future is dropped, or at its deadline.
    ///
    /// # Errors
    /// Returns the store's error, `UNAVAILABLE` if the store is unreachable, or `DEADLINE_EXCEEDED`.
    pub(crate) async fn read(&self, node: NodeId, peer: &Peer, params: ReadParams) -> SharedReadResult {
        let (link, until) = (self.link(node, peer), params.deadline);
        let (caller, result) = oneshot::channel();
        let request = async {
            link.reads
                .send(QueuedRead { params, caller })
                .await
                .map_err(|_| error::PopError::NoReplicaReachable)?;
            result.await.map_err(|_| error::PopError::NoReplicaReachable)?
        };
        let timed_out = |_| Err(Status::deadline_exceeded("the store did not respond in time"));
        timeout_at(until, request).await.unwrap_or_else(timed_out)
    }

    /// Returns the link to `node`. Starts a new one if there is none or the address has changed.
    fn link(&self, node: NodeId, peer: &Peer) -> ReadLink {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        let map = self.peers.ctx().map.borrow();
        if links.map_version != map.version {
            links.map_version = map.version;
            links.by_store.retain(|node, _| map.member(*node).is_some());
        }
        drop(map);
        match links.by_store.get(&node).filter(|link| link.peer == *peer) {
            Some(link) => link.clone(),
            None => {
                let link = ReadLink::start(&self.peers, &self.congestion, node, peer);
                links.by_store.insert(node, link.clone());
                link
            }
        }
    }
}
