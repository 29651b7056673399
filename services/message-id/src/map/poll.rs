//! Queries the nodes for their part in a change of the placement.
//!
//! A replacement may have the address of the node that it replaces, so a response counts only if it has the expected ID.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_api::admin_v1::ArchiveReport;
use trunkline_api::method::Unary;
use trunkline_api::{Message, Status};
use trunkline_ordering::group::GroupState;
use trunkline_placement::{all_voters, voters_by_distance};
use trunkline_ports::NodeContext;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::{ClusterMap, DatacenterName, GroupId, Node, NodeId, Phase, Role};
use trunkline_wire::internal::map_service::GET_FENCE;
use trunkline_wire::internal::node_service::{GET_STATUS, IDENTIFY};
use trunkline_wire::internal::raft_service::GET_MEMBERSHIP;
use trunkline_wire::internal::store_change_service::POLL_STORE;
use trunkline_wire::internal::{
    GetFenceRequest, GetStatusRequest, IdentifyRequest, IdentifyResponse, PollStoreRequest,
    PollStoreResponse, RaftGetMembershipRequest, RaftGetMembershipResponse,
};

use crate::groups::member::Members;

/// Timeout of a query to one node. It covers the round trip to a Raft leader and the leader's round trip to a quorum.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The responses to one poll. A node that did not respond, or was not queried, has no entry.
#[derive(Clone, Debug, Default)]
pub(super) struct Responses {
    pub(super) stores: BTreeMap<NodeId, PollStoreResponse>,
    /// The responses of each group's voters, from both placements.
    pub(super) groups: BTreeMap<GroupId, Vec<RaftGetMembershipResponse>>,
    /// The latest cutover that any voter of each ordering group has applied.
    pub(super) cutovers: BTreeMap<GroupId, u64>,
    /// The responses from the addresses of a request's new nodes, by the ID that the request gives them.
    pub(super) new_nodes: BTreeMap<NodeId, IdentifyResponse>,
}

impl Responses {
    pub(super) fn voters(&self, group: GroupId) -> &[RaftGetMembershipResponse] {
        self.groups.get(&group).map_or(&[], Vec::as_slice)
    }

    pub(super) fn has_responded(&self, node: NodeId) -> bool {
        self.stores.contains_key(&node)
            || self.new_nodes.contains_key(&node)
            || self.groups.values().flatten().any(|voter| voter.node == node.0)
    }
}

/// Sends the queries of a poll concurrently.
#[derive(Clone)]
pub(crate) struct Poller {
    ctx: NodeContext,
    members: Arc<Members>,
}

impl Poller {
    pub(crate) fn new(ctx: NodeContext, members: Arc<Members>) -> Self {
        Self { ctx, members }
    }

    /// Returns the responses that the conditions of the map's phase depend on.
    pub(super) async fn progress(&self, map: &ClusterMap) -> Responses {
        let groups = async {
            match map.phase() {
                None | Some(Phase::Vote | Phase::Cancel) => self.groups(map, true).await,
                Some(Phase::Copy) if lengthens_round_trip(map) => self.groups(map, false).await,
                Some(Phase::Copy | Phase::Drain | Phase::Verify) => BTreeMap::new(),
            }
        };
        let (stores, groups, cutovers) = futures::join!(self.stores(map, false), groups, self.cutovers(map));
        Responses { stores, groups, cutovers, ..Responses::default() }
    }

    /// Returns the responses that validating and planning a request depend on. `named` are the nodes that it describes.
    pub(super) async fn inventory(&self, map: &ClusterMap, named: &[Node]) -> Responses {
        let new = named.iter().filter(|node| map.member(node.id).is_none());
        let identities = join_all(new.map(|node| self.identify(node)));
        let (stores, groups, identities) =
            futures::join!(self.stores(map, true), self.groups(map, false), identities);
        let new_nodes = identities.into_iter().flatten().collect();
        Responses { stores, groups, new_nodes, ..Responses::default() }
    }

    /// Returns the identities of the stores and voters of both placements that respond.
    pub(super) async fn identities(&self, map: &ClusterMap) -> BTreeMap<NodeId, IdentifyResponse> {
        let members: Vec<&Node> = map.members().collect();
        let identities = join_all(members.iter().map(|node| self.identify(node))).await;
        identities.into_iter().flatten().filter(|(id, identity)| identity.node == id.0).collect()
    }

    /// Returns the archive reports of the stores that respond, in the datacenters that `is_wanted` accepts.
    pub(super) async fn archive_reports(
        &self,
        map: &ClusterMap,
        is_wanted: impl Fn(&DatacenterName) -> bool,
    ) -> BTreeMap<NodeId, ArchiveReport> {
        let stores = map.members_of(Role::MessageStore).filter(|store| is_wanted(&store.datacenter));
        let stores: Vec<&Node> = stores.collect();
        join_all(stores.iter().map(|store| self.archive_report(store))).await.into_iter().flatten().collect()
    }

    async fn archive_report(&self, store: &Node) -> Option<(NodeId, ArchiveReport)> {
        let report = self.call(store, GET_STATUS, &GetStatusRequest::default()).await?;
        Some((store.id, report.archive.filter(|_| report.node == store.id.0)?))
    }

    /// Returns a random number.
    pub(super) fn nonce(&self) -> u64 {
        self.ctx.process.random()
    }

    async fn identify(&self, node: &Node) -> Option<(NodeId, IdentifyResponse)> {
        Some((node.id, self.call(node, IDENTIFY, &IdentifyRequest {}).await?))
    }

    async fn stores(&self, map: &ClusterMap, with_buckets: bool) -> BTreeMap<NodeId, PollStoreResponse> {
        let request = PollStoreRequest { cluster: map.cluster.0, with_buckets };
        let stores: Vec<&Node> = map.members_of(Role::MessageStore).collect();
        let responses = join_all(stores.iter().map(|store| self.call(store, POLL_STORE, &request))).await;
        let responses =
            stores.iter().zip(responses).filter_map(|(store, response)| Some((store.id, response?)));
        responses.filter(|(store, response)| response.node == store.0).collect()
    }

    async fn groups(
        &self,
        map: &ClusterMap,
        check_settled: bool,
    ) -> BTreeMap<GroupId, Vec<RaftGetMembershipResponse>> {
        let groups: Vec<GroupId> = map.groups().collect();
        let responses = join_all(groups.iter().map(|group| self.voters(map, *group, check_settled))).await;
        groups.into_iter().zip(responses).collect()
    }

    async fn voters(
        &self,
        map: &ClusterMap,
        group: GroupId,
        check_settled: bool,
    ) -> Vec<RaftGetMembershipResponse> {
        let envelope = Some(self.ctx.envelope());
        let request = RaftGetMembershipRequest { envelope, group: group.to_u32(), check_settled };
        let voters = all_voters(map, group);
        let responses = join_all(voters.iter().map(|voter| self.call(voter, GET_MEMBERSHIP, &request))).await;
        let responses = voters.iter().zip(responses);
        responses
            .filter_map(|(voter, response)| response.filter(|response| response.node == voter.id.0))
            .collect()
    }

    async fn cutovers(&self, map: &ClusterMap) -> BTreeMap<GroupId, u64> {
        let groups: Vec<GroupId> = (0..map.ordering_groups).map(GroupId::ordering).collect();
        let cutovers = join_all(groups.iter().map(|group| self.cutover(map, *group))).await;
        groups.into_iter().zip(cutovers).collect()
    }

    /// Queries the other voters only if this node has not applied the cutover of `map` itself.
    async fn cutover(&self, map: &ClusterMap, group: GroupId) -> u64 {
        let own = self.members.healthy(group).map_or(0, |member| member.read(GroupState::cutover_version));
        if own >= map.cutover {
            return own;
        }
        let request = GetFenceRequest { cluster: map.cluster.0, group: group.to_u32() };
        let voters = voters_by_distance(map, group, &self.ctx.identity.datacenter);
        let responses = join_all(voters.iter().map(|voter| self.call(voter, GET_FENCE, &request))).await;
        responses.into_iter().flatten().map(|response| response.cutover).fold(own, u64::max)
    }

    async fn call<Q: Message, A: Message + Default>(
        &self,
        node: &Node,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Option<A> {
        self.call_until(node, method, request, Instant::now() + QUERY_TIMEOUT).await.ok()
    }

    pub(super) async fn call_until<Q: Message, A: Message + Default>(
        &self,
        node: &Node,
        method: Unary<Q, A>,
        request: &Q,
        deadline: Instant,
    ) -> Result<A, Status> {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
        self.ctx.network.call(&peer, method, request, CallOptions::until(deadline)).await
    }
}

/// Returns whether the target has a longer round trip than the map's own placement, so that voters may need a restart.
fn lengthens_round_trip(map: &ClusterMap) -> bool {
    map.target().round_trip_worst() > map.placement().round_trip_worst()
}
