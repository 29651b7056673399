//! The interface between a node and the process that runs it.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use trunkline_cluster::{Service, Shutdown};
use trunkline_consensus::RaftNode;
use trunkline_ports::objects::ArchivePorts;
use trunkline_ports::webhooks::WebhookPorts;
use trunkline_ports::{Consensus, Identity, NodeContext, Storage};
use trunkline_types::ClusterMap;

/// The reason why a service cannot start. Its chain of causes shows whether another start can succeed.
pub type StartError = Box<dyn Error + Send + Sync>;

/// Provides the adapters of a node, and serves its handlers. The binary and the test cluster each have one.
pub trait Host: Send + Sync + 'static {
    /// Returns the ports of the service, given those of the node. Called once, when the map gives the node a role.
    fn service_ports(&self, ctx: NodeContext, storage: Option<Arc<dyn Storage>>) -> ServicePorts;

    /// Serves the handlers of the service, which has just started, together with [`Node::routes`](crate::Node::routes).
    ///
    /// # Errors
    /// Fails if a listener cannot use them. The start of the node then fails.
    fn serve(&self, started: Started) -> Result<(), StartError>;

    /// Returns whether the data directory was restored or moved. A voter then starts in quarantine.
    fn is_copy(&self) -> bool;

    /// Records that the other voters have confirmed the copied data directory as current.
    fn accept_copy(&self) -> BoxFuture<'static, ()>;

    /// Returns the task that periodically purges `logs`, and erases the deleted rows from the disk.
    fn keep_erasing(&self, logs: RaftLogs) -> BoxFuture<'static, ()>;

    /// Starts the probe. It is a client of the cluster, so it needs a client's transport instead of a node's ports.
    fn start_probe<'a>(
        &'a self,
        ctx: NodeContext,
        shutdown: Shutdown,
        metrics: &'a mut Registry,
    ) -> BoxFuture<'a, Result<Service, StartError>>;

    /// Returns a consensus port that a voter uses instead of Raft. Only tests have one.
    fn replace_raft(&self, _identity: &Identity) -> Option<Arc<dyn Consensus>> {
        None
    }

    /// Returns the consensus port through which the service uses `raft`. The simulator's mutants wrap it.
    fn wrap_raft(&self, _identity: &Identity, raft: Arc<dyn Consensus>) -> Arc<dyn Consensus> {
        raft
    }
}

/// The ports on which a service starts.
pub struct ServicePorts {
    /// The identity, the process, the network and the cluster map.
    pub ctx: NodeContext,
    /// The database. Stores and voters need one.
    pub storage: Option<Arc<dyn Storage>>,
    /// Set for a store.
    pub archive: Option<ArchivePorts>,
    /// Set for a pop server that sends webhooks.
    pub webhooks: Option<WebhookPorts>,
    /// The registry to which the node and its service add their metrics.
    pub metrics: Registry,
}

impl fmt::Debug for ServicePorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServicePorts").field("ctx", &self.ctx).finish_non_exhaustive()
    }
}

/// A service that has started.
#[derive(Debug)]
pub struct Started {
    /// The context of the service.
    pub ctx: NodeContext,
    /// The service's handle. The internal handlers of a voter include those of Raft.
    pub service: Service,
    /// The metrics of the node and its service.
    pub metrics: Registry,
    /// The cluster map that group 0 has committed, which is `None` until the first commit. Only message-id nodes have it.
    pub map_committed: Option<watch::Receiver<Option<Arc<ClusterMap>>>>,
}

/// The Raft logs of all groups of a voter.
#[derive(Debug)]
pub struct RaftLogs(pub(crate) Arc<RaftNode>);

impl RaftLogs {
    /// Deletes the applied entries and the earlier snapshots. Resolves when that is durable.
    pub async fn purge(&self) {
        self.0.purge_logs().await;
    }
}
