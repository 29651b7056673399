//! The context that every service receives: the node's identity and its access to the outside world.

use std::sync::Arc;

use tokio::sync::watch;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_rpc::{DataAccessLog, Network, Process, Traces};
use trunkline_types::{ClusterMap, DatacenterName, Incarnation, NodeId, NodeStatus, Role};
use trunkline_wire::internal::Envelope;

use crate::batching::Batching;

/// Describes a running node: its ID, role, datacenter, address and name, and which start of the node this is.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The node's ID.
    pub node: NodeId,
    /// The current start of the node.
    pub incarnation: Incarnation,
    /// The service that the node runs.
    pub role: Role,
    /// The datacenter that the node is in.
    pub datacenter: DatacenterName,
    /// The `HOST:PORT` at which other nodes reach this node.
    pub address: String,
    /// A human-readable name, such as `nyc-store-1`.
    pub name: String,
}

/// Everything that a service needs from the node that it runs on: the node's identity, the cluster map, and access
/// to tasks, clocks and the network. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeContext {
    /// The identity of this node.
    pub identity: Arc<Identity>,
    /// Spawns tasks, and provides the wall clock and random numbers.
    pub process: Process,
    /// Calls other nodes.
    pub network: Network,
    /// Creates trace spans.
    pub traces: Traces,
    /// Records pushes and reads in the audit log.
    pub data_access: DataAccessLog,
    /// Decides whether this node sends and writes at once or in batches.
    pub batching: Batching,
    /// The newest cluster map known to this node. Its version is 0 until the node has joined a cluster;
    /// services start only after that.
    pub map: watch::Receiver<Arc<ClusterMap>>,
}

impl NodeContext {
    /// Returns the current cluster map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Returns the header (*envelope*) to put in requests to other nodes. It identifies this node, its cluster and
    /// its map version.
    pub fn envelope(&self) -> Envelope {
        let map = self.map.borrow();
        Envelope::new(map.cluster, map.version, self.identity.node, self.identity.incarnation)
    }

    /// Checks that a request's header (`envelope`) names a sender of this cluster that has not been retired, and
    /// returns the header.
    ///
    /// The sender may have any version of the cluster map, because nodes receive a new one at different times.
    ///
    /// # Errors
    /// - `INVALID_ARGUMENT` if the envelope is missing.
    /// - `FAILED_PRECONDITION` with reason `STALE` if the sender belongs to another cluster.
    /// - `FAILED_PRECONDITION` with reason `NODE_REPLACED` if the sender has been replaced or removed.
    pub fn check_sender<'a>(&self, envelope: Option<&'a Envelope>) -> Result<&'a Envelope, Status> {
        let map = self.map.borrow();
        let envelope = envelope.ok_or_else(|| Status::invalid_argument("malformed message: envelope"))?;
        if envelope.cluster != map.cluster.0 {
            return Err(stale(format!("this node belongs to cluster {}", map.cluster)));
        }
        reject_if_replaced(&map, NodeId(envelope.node))?;
        Ok(envelope)
    }

    /// Checks that the cluster map does not list `node` as replaced by another node.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` with reason `NODE_REPLACED`.
    pub fn check_not_replaced(&self, node: NodeId) -> Result<(), Status> {
        reject_if_replaced(&self.map.borrow(), node)
    }
}

fn reject_if_replaced(map: &ClusterMap, node: NodeId) -> Result<(), Status> {
    let NodeStatus::Replaced(replacement) = map.node_status(node) else { return Ok(()) };
    let message = format!("node {node} was {}", replacement.cause());
    Err(status::not_stored(&status::failed_precondition(reason::NODE_REPLACED, message)))
}

fn stale(message: String) -> Status {
    status::not_stored(&status::failed_precondition(reason::STALE, message))
}
