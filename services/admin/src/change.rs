//! Implements the calls of `AdminService` that resize the cluster. Identifies the nodes that a request names by address,
//! and forwards the request to a voter of group 0, which validates it.

use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};
use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::admin_v1::{
    ChangeClusterRequest, ChangeClusterResponse, GetChangeResponse, NodeReference,
};
use trunkline_api::method::Unary;
use trunkline_api::retry::is_retryable_elsewhere;
use trunkline_api::status::{self, reason};
use trunkline_api::{Message, Status};
use trunkline_cluster::respond_by;
use trunkline_placement::voters_by_distance;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::{ClusterId, ClusterMap, GroupId, Node, NodeId};
use trunkline_wire::internal::{
    IdentifyRequest, IdentifyResponse, MapChangeClusterRequest, MapGetChangeRequest, map_service,
    node_service,
};

use crate::map_voters;
use crate::state::{AdminState, rejected};

/// How long a new node may take to respond. It often has the address of an old one, to which calls fail at once until
/// the connection is back.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of nodes in one request, which bounds the concurrent calls.
const NODES_MAX: usize = 4_096;

/// Plans or starts a change.
pub(crate) async fn change_cluster(
    state: &AdminState,
    mut request: ChangeClusterRequest,
    deadline: Instant,
) -> Result<ChangeClusterResponse, Status> {
    let map = state.map.borrow().clone();
    let cluster = cluster_id(state)?;
    let resolver = Resolver { state, map: &map, deadline: deadline.min(Instant::now() + IDENTIFY_TIMEOUT) };
    let mut replacement = None;
    match request.operation.as_mut().ok_or_else(|| status::invalid("operation", "must be set"))? {
        Operation::AddStores(add) => {
            resolver.resolve_all(&mut add.stores).await?;
            try_join_all(add.stores.iter().map(|store| resolver.check_member(store))).await?;
        }
        Operation::AddDatacenters(desired) | Operation::Apply(desired) => {
            if desired.name != map.name {
                let (listed, actual) = (&desired.name, &map.name);
                return Err(rejected(format!(
                    "the map file is for cluster {listed:?}, but this is {actual:?}"
                )));
            }
            resolver.resolve_all(&mut desired.nodes).await?;
        }
        Operation::ReplaceNode(replace) => {
            let new = replace.new.as_mut().ok_or_else(|| status::invalid("new", "must be set"))?;
            if let Some(member) = map.members().find(|member| member.name == new.address) {
                new.address.clone_from(&member.address);
            } else if !is_address(&new.address) {
                let problem = "is neither HOST:PORT nor the name of a node of the map";
                return Err(status::invalid("new", format!("{:?} {problem}", new.address)));
            }
            let found = resolver.identify(&new.address).await?;
            complete(new, found)?;
            replacement = Some(new.clone());
        }
        Operation::DrainStores(_) | Operation::RebalanceStores(_) | Operation::RemoveDatacenter(_) => {}
    }
    let request = MapChangeClusterRequest { cluster, request: Some(request) };
    let response = forward(state, map_service::CHANGE_CLUSTER, &request, deadline).await?;
    Ok(ChangeClusterResponse { replacement, ..response })
}

/// Returns the progress of the running change.
pub(crate) async fn get(state: &AdminState, deadline: Instant) -> Result<GetChangeResponse, Status> {
    let request = MapGetChangeRequest { cluster: cluster_id(state)? };
    forward(state, map_service::GET_CHANGE, &request, deadline).await
}

pub(crate) fn cluster_id(state: &AdminState) -> Result<u64, Status> {
    let ClusterId(cluster) = state.map.borrow().cluster;
    if cluster == 0 {
        let message = "this process has no cluster map; run `trunkline cluster init` if the cluster is new";
        return Err(status::unavailable(reason::NO_QUORUM, message));
    }
    Ok(cluster)
}

/// Sends the request to the voters of group 0, nearest first, until one can serve it.
pub(crate) async fn forward<Q: Message, A: Message + Default>(
    state: &AdminState,
    method: Unary<Q, A>,
    request: &Q,
    deadline: Instant,
) -> Result<A, Status> {
    let deadline = respond_by(deadline);
    let map = state.map.borrow().clone();
    // Each voter gets half of the remaining time, so that one without a quorum leaves time for the others.
    let options = || CallOptions::until(deadline - deadline.saturating_duration_since(Instant::now()) / 2);
    let is_final = |error: &Status| !is_retryable_elsewhere(error);
    let voters = voters_by_distance(&map, GroupId::MAP, &state.datacenter);
    let result = map_voters::call_first(&state.network, voters, method, request, options, is_final).await;
    // Clients retry only `UNAVAILABLE`, and must not mistake a failed connection to a voter for one to this listener.
    result.map_err(|error| match is_final(&error) {
        true => error,
        false if status::is_not_stored(&error) => {
            status::not_stored(&status::unavailable(reason::NO_QUORUM, error.message()))
        }
        false => status::unavailable(reason::NO_QUORUM, error.message()),
    })
}

/// Fills in the [`NodeReference`]s of one request.
struct Resolver<'a> {
    state: &'a AdminState,
    map: &'a ClusterMap,
    deadline: Instant,
}

impl Resolver<'_> {
    async fn resolve_all(&self, references: &mut [NodeReference]) -> Result<(), Status> {
        if references.len() > NODES_MAX {
            return Err(status::invalid("nodes", format!("must have at most {NODES_MAX} entries")));
        }
        try_join_all(references.iter_mut().map(|reference| self.resolve(reference))).await.map(drop)
    }

    /// A member is not called, so that a request may list one that is down.
    async fn resolve(&self, reference: &mut NodeReference) -> Result<(), Status> {
        if !is_address(&reference.address) {
            return Err(status::invalid("address", format!("{:?} is not HOST:PORT", reference.address)));
        }
        // A voter that is being replaced may share its address with its successor, which is in the target.
        let is_at_address = |node: &&Node| node.address == reference.address;
        let member = self.map.target().nodes.iter().find(is_at_address);
        let found = match member {
            Some(member) => NodeReference {
                address: member.address.clone(),
                name: member.name.clone(),
                role: member.role.as_str().to_owned(),
                datacenter: member.datacenter.0.clone(),
                id: member.id.0,
            },
            None => {
                let identity = self.identify(&reference.address).await?;
                // As in `cluster init`, the map file decides the name.
                let name = if reference.name.is_empty() { identity.name } else { reference.name.clone() };
                NodeReference { name, ..identity }
            }
        };
        complete(reference, found)
    }

    /// Fails if `store` is a member at whose address another node responds. The request would otherwise count as
    /// satisfied, although that node has not been added.
    async fn check_member(&self, store: &NodeReference) -> Result<(), Status> {
        let NodeReference { address, name, id, .. } = store;
        if self.map.member(NodeId(*id)).is_some()
            && self.identify(address).await.is_ok_and(|found| found.id != *id)
        {
            return Err(rejected(format!(
                "{name} is a member, but a new node responds at {address}; run `trunkline nodes replace {name} {name}`"
            )));
        }
        Ok(())
    }

    /// Returns the node that responds at `address`. Fails if it belongs to another cluster.
    async fn identify(&self, address: &str) -> Result<NodeReference, Status> {
        let peer = Peer::new(address, TrafficClass::Calls);
        let IdentifyResponse { node, role, datacenter, cluster, cluster_name, name, .. } = loop {
            let options = CallOptions::until(self.deadline);
            match self.state.network.call(&peer, node_service::IDENTIFY, &IdentifyRequest {}, options).await {
                Ok(identity) => break identity,
                Err(_) if Instant::now() + 2 * RETRY_INTERVAL < self.deadline => sleep(RETRY_INTERVAL).await,
                Err(error) => {
                    let message = format!(
                        "the new node at {address} is unreachable: {}; if it has been retired, restart it with an empty data directory",
                        error.message()
                    );
                    return Err(status::unavailable(reason::UNREACHABLE, message));
                }
            }
        };
        if cluster_name != self.map.name {
            let wanted = &self.map.name;
            return Err(rejected(format!(
                "the node at {address} is configured for cluster {cluster_name:?}, not {wanted:?}"
            )));
        }
        if ![0, self.map.cluster.0].contains(&cluster) {
            return Err(rejected(format!(
                "the node at {address} belongs to cluster {}; empty its data directory to reuse it as a new node",
                ClusterId(cluster)
            )));
        }
        Ok(NodeReference { address: address.to_owned(), name, role, datacenter, id: node })
    }
}

/// Replaces `reference` with the node that was `found` at its address. Fails if they differ in a field that is set.
fn complete(reference: &mut NodeReference, found: NodeReference) -> Result<(), Status> {
    let fields = [
        ("role", &reference.role, &found.role),
        ("datacenter", &reference.datacenter, &found.datacenter),
        ("name", &reference.name, &found.name),
    ];
    let address = &found.address;
    if let Some((field, listed, actual)) =
        fields.into_iter().find(|(_, listed, actual)| !listed.is_empty() && listed != actual)
    {
        return Err(rejected(format!("the {field} of the node at {address} is {actual:?}, not {listed:?}")));
    }
    if ![0, found.id].contains(&reference.id) {
        return Err(rejected(format!("the node at {address} has another ID than the request")));
    }
    *reference = found;
    Ok(())
}

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}
