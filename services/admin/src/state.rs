//! The state that the admin handlers share.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::watch;
use trunkline_api::Status;
use trunkline_api::admin_v1::StatusResponse;
use trunkline_api::status::failed_precondition;
use trunkline_frontend::rounds::Rounds;
use trunkline_rpc::{Audit, Declaration, Limits, Needs, Network, PauseDetector};
use trunkline_transport::Wan;
use trunkline_types::access::Permission;
use trunkline_types::{ClusterMap, DatacenterName, Incarnation, NodeId, SupportedVersions};
use trunkline_wire::internal::Envelope;

use crate::node_query::NodeInfo;

/// Controls a process that runs all nodes of a cluster. Only `trunkline dev` implements this.
pub trait DevControls: Send + Sync + 'static {
    /// Stops a node abruptly, like `kill -9`. The error is a message for the operator.
    fn stop_node<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), String>>;
    /// Restarts a stopped node from its data directory. The error is a message for the operator.
    fn start_node<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), String>>;
    /// Returns the values of the process-wide metrics, such as the CPU time.
    fn process_stats(&self) -> BTreeMap<String, f64>;
}

/// The ports and settings that the admin handlers of one process use.
pub struct AdminState {
    /// The network on which the handlers call nodes.
    pub network: Network,
    /// Detects pauses of the process, after which a caller may have given up.
    pub pauses: Arc<PauseDetector>,
    /// This process's copy of the cluster map.
    pub map: watch::Receiver<Arc<ClusterMap>>,
    /// Nodes of this process. Status reports include them even if the cluster map does not list them.
    pub nodes: Arc<[NodeInfo]>,
    /// The listener's datacenter.
    pub datacenter: DatacenterName,
    /// The feature versions of this binary.
    pub supported: SupportedVersions,
    /// False if `network` calls with the certificate of a role other than message-id. Changes are then rejected.
    pub may_change_cluster: bool,
    /// The simulated WAN. Set only in `trunkline dev`.
    pub wan: Option<Arc<Wan>>,
    /// Set only in `trunkline dev`.
    pub controls: Option<Arc<dyn DevControls>>,
    /// Shares the status between concurrent requests.
    pub status_rounds: Rounds<(), StatusResponse>,
}

impl AdminState {
    /// Returns the header of a request to a node. The sender is not a node, so its node ID is 0.
    pub(crate) fn envelope(&self) -> Envelope {
        let map = self.map.borrow();
        Envelope::new(map.cluster, map.version, NodeId(0), Incarnation::default(), self.supported.max)
    }
}

impl std::fmt::Debug for AdminState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AdminState")
    }
}

/// Returns the error for a command that the cluster cannot carry out in its current state.
pub(crate) fn rejected(why: impl std::fmt::Display) -> Status {
    failed_precondition("REFUSED", why.to_string())
}

/// Returns the declaration of a method of the admin listener that needs the admin permission.
pub(crate) const fn administrative<Q>(audit: Audit<Q>) -> Declaration<Q> {
    Declaration::new(Limits::SHORT, Needs::Listener, audit)
}

/// Like [`administrative`], for a method that changes nodes or datacenters. It must reveal no message, and change no grant.
pub(crate) const fn operating<Q>(audit: Audit<Q>) -> Declaration<Q> {
    Declaration::without_cost(Limits::SHORT, Needs::OneOf(&[Permission::Operate]), audit)
}

/// Like [`administrative`], for a method that reports the state of the cluster. Only denials are audited, because monitors
/// and the console call it every few seconds.
pub(crate) const fn monitoring<Q>() -> Declaration<Q> {
    Declaration::without_cost(Limits::SHORT, Needs::OneOf(&[Permission::Monitor]), Audit::Denials)
}
