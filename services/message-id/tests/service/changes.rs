//! Tests of changes of the placement. The stores and the Raft leaders' reports are fakes.

use std::future::ready;
use std::time::Duration;

use tokio::sync::watch;
use trunkline_api::status::{reason, reason_of};
use trunkline_api::{Code, Status};
use trunkline_placement::required_voters;
use trunkline_rpc::Router;
use trunkline_testkit::eventually;
use trunkline_testkit::fixture::{SimulatedNode, node};
use trunkline_types::{ClusterMap, GroupId, Node, NodeId, NodeStatus, Phase, Role};
use trunkline_wire::internal::change_cluster_request::Operation;
use trunkline_wire::internal::map_service::{
    CANCEL_CHANGE, CHANGE_CLUSTER, GET_CHANGE, GET_FENCE, SET_CHANGE_RATE,
};
use trunkline_wire::internal::node_service::IDENTIFY;
use trunkline_wire::internal::order_service::CREATE_TOPIC;
use trunkline_wire::internal::raft_service::GET_MEMBERSHIP;
use trunkline_wire::internal::store_change_service::POLL_STORE;
use trunkline_wire::internal::{
    AddStores, ChangeClusterRequest, ChangeClusterResponse, ChangeOutcome, GetChangeResponse,
    GetFenceRequest, IdentifyRequest, IdentifyResponse, MapCancelChangeRequest, MapChangeClusterRequest,
    MapGetChangeRequest, MapSetChangeRateRequest, NodeReference, OrderCreateTopicRequest, PollStoreRequest,
    PollStoreResponse, RaftGetMembershipRequest, RaftGetMembershipResponse, RaftVoters, ReplaceNode,
};

use crate::cluster::{Cluster, DATACENTERS, until};

/// A cluster in which every node of the map responds, and in which a third store of nyc waits to be added.
struct Fixture {
    cluster: Cluster,
    fakes: Vec<SimulatedNode>,
    /// Whether the stores report that they are complete.
    is_complete: watch::Sender<bool>,
}

fn new_store() -> Node {
    node(Role::MessageStore, &"nyc".into(), 3)
}

fn reference(node: &Node) -> NodeReference {
    NodeReference {
        address: node.address.clone(),
        name: node.name.clone(),
        role: node.role.to_string(),
        datacenter: node.datacenter.to_string(),
        id: node.id.0,
    }
}

fn add(store: NodeReference) -> ChangeClusterRequest {
    ChangeClusterRequest {
        operation: Some(Operation::AddStores(AddStores { stores: vec![store] })),
        ..Default::default()
    }
}

/// Returns handlers that answer the reconciler's queries under the map that `node` has.
fn fake_router(node: &SimulatedNode, is_complete: watch::Receiver<bool>) -> Router {
    let (identity, store, voter) = (node.ctx.identity.clone(), node.ctx.clone(), node.ctx.clone());
    Router::new()
        .unary(IDENTIFY, move |_, _: IdentifyRequest| {
            let (role, datacenter) = (identity.role.to_string(), identity.datacenter.to_string());
            ready(Ok(IdentifyResponse { node: identity.node.0, role, datacenter, ..Default::default() }))
        })
        .unary(POLL_STORE, move |_, _: PollStoreRequest| {
            ready(Ok(PollStoreResponse {
                node: store.identity.node.0,
                map_version: store.map().version,
                complete: *is_complete.borrow(),
                drained: true,
                ..Default::default()
            }))
        })
        .unary(GET_MEMBERSHIP, move |_, request: RaftGetMembershipRequest| {
            let (map, group) = (voter.map(), GroupId::from_u32(request.group).unwrap());
            let nodes = required_voters(&map, group).iter().map(|node| node.id.0).collect();
            ready(Ok(RaftGetMembershipResponse {
                node: voter.identity.node.0,
                map_version: map.version,
                settled: true,
                is_leader: true,
                latest_voters: vec![RaftVoters { nodes }],
                ..Default::default()
            }))
        })
}

impl Fixture {
    async fn new() -> Self {
        let (cluster, is_complete) = (Cluster::new().await, watch::Sender::new(false));
        for voter in &cluster.voters {
            voter.node.listen(
                voter.service.internal.clone().merge(fake_router(&voter.node, is_complete.subscribe())),
            );
        }
        let others = cluster.map.nodes.iter().filter(|node| node.role != Role::MessageId).cloned();
        let start = |node: Node| SimulatedNode::start(&cluster.network, &cluster.map, &node, 1);
        let fakes: Vec<_> = others.chain([new_store()]).map(start).collect();
        fakes.iter().for_each(|fake| fake.listen(fake_router(fake, is_complete.subscribe())));
        Self { cluster, fakes, is_complete }
    }

    async fn change(
        &self,
        datacenter: &str,
        request: ChangeClusterRequest,
    ) -> Result<ChangeClusterResponse, Status> {
        let request = MapChangeClusterRequest { cluster: self.cluster.map.cluster.0, request: Some(request) };
        self.cluster.call(datacenter, CHANGE_CLUSTER, request).await
    }

    async fn status(&self) -> GetChangeResponse {
        let request = MapGetChangeRequest { cluster: self.cluster.map.cluster.0 };
        self.cluster.call("sea", GET_CHANGE, request).await.unwrap()
    }

    /// Waits until every voter has applied map `version`, and then makes all nodes adopt that map.
    async fn adopt(&self, version: u64) -> ClusterMap {
        for voter in &self.cluster.voters {
            until("the map is committed", || {
                voter.map.borrow().as_ref().is_some_and(|map| map.version >= version)
            })
            .await;
        }
        let map = self.cluster.voters[0].map.borrow().as_deref().cloned().unwrap();
        assert_eq!(map.version, version, "the change has advanced although no node had its map");
        self.cluster
            .voters
            .iter()
            .map(|voter| &voter.node)
            .chain(&self.fakes)
            .for_each(|node| node.set_map(&map));
        map
    }
}

#[tokio::test(start_paused = true)]
async fn change_passes_through_every_phase() {
    let fixture = Fixture::new().await;
    let request = add(reference(&new_store()));
    let planned =
        fixture.change("mci", ChangeClusterRequest { dry_run: true, ..request.clone() }).await.unwrap();
    assert_eq!((planned.outcome(), fixture.status().await.map_version), (ChangeOutcome::Planned, 1));
    assert_eq!(planned.plan.unwrap().added_nodes, [new_store().name]);
    let started = fixture.change("mci", request.clone()).await.unwrap();
    assert_eq!((started.outcome(), started.change_id), (ChangeOutcome::Committed, 2));

    fixture.adopt(2).await;
    let leader = fixture.cluster.leader_of(GroupId::MAP);
    let metric = |name: &str| fixture.cluster.metric(&leader, &format!("message_id_change_{name}"));
    until("the change stalls", || metric("stalled_seconds") >= 3.0).await;
    assert_eq!((metric("phase"), metric("waiting_for")), (1.0, 1.0));
    let status = fixture.status().await;
    assert_eq!((status.phase.as_str(), &status.waiting_for[0].name), ("copy", &new_store().name));

    fixture.is_complete.send_replace(true);
    for (version, phase) in (3..).zip([Some(Phase::Vote), Some(Phase::Drain), Some(Phase::Verify), None]) {
        assert_eq!(fixture.adopt(version).await.phase(), phase);
    }
    assert_eq!(fixture.change("nyc", request).await.unwrap().outcome(), ChangeOutcome::Satisfied);
}

#[tokio::test(start_paused = true)]
async fn new_map_leader_resumes_the_change() {
    let mut fixture = Fixture::new().await;
    let leader = fixture.cluster.leader_of(GroupId::MAP);
    fixture.change(&leader, add(reference(&new_store()))).await.unwrap();
    fixture.adopt(2).await;
    let at = fixture.cluster.voters.iter().position(|voter| voter.node.ctx.identity.datacenter.0 == leader);
    let draining = fixture.cluster.voters.remove(at.unwrap());
    draining.shutdown.drain();
    draining.service.drained.await;
    fixture.is_complete.send_replace(true);
    assert_eq!(fixture.adopt(3).await.phase(), Some(Phase::Vote));
}

#[tokio::test(start_paused = true)]
async fn cancellation_retires_the_new_store() {
    let fixture = Fixture::new().await;
    let change_id = fixture.change("nyc", add(reference(&new_store()))).await.unwrap().change_id;
    let cluster = fixture.cluster.map.cluster.0;
    let set_rate = MapSetChangeRateRequest { cluster, change_id, rate_limit: 1_000 };
    fixture.cluster.call("mci", SET_CHANGE_RATE, set_rate).await.unwrap();
    assert_eq!(fixture.status().await.rate_limit, 1_000);
    let cancel =
        |change_id| fixture.cluster.call("mci", CANCEL_CHANGE, MapCancelChangeRequest { cluster, change_id });
    assert_eq!(cancel(9).await.unwrap_err().message(), "the running change is 2, not 9");
    assert_eq!(
        fixture.adopt(cancel(change_id).await.unwrap().map_version).await.phase(),
        Some(Phase::Cancel)
    );
    assert!(matches!(fixture.adopt(5).await.node_status(new_store().id), NodeStatus::Replaced(_)));
    assert_eq!(cancel(change_id).await.unwrap().map_version, 5, "cancelling is idempotent");
    let status = fixture.status().await;
    assert_eq!((status.change_id, status.last_cancelled_id), (0, change_id));
}

#[tokio::test(start_paused = true)]
async fn replacing_a_store_commits_a_cutover() {
    let fixture = Fixture::new().await;
    fixture.is_complete.send_replace(true);
    let replace = ReplaceNode { old: "nyc-message-store-1".to_owned(), new: Some(reference(&new_store())) };
    let request =
        ChangeClusterRequest { operation: Some(Operation::ReplaceNode(replace)), ..Default::default() };
    assert!(fixture.change("mci", request.clone()).await.unwrap().plan.unwrap().immediate);
    assert_eq!(fixture.change("sea", request).await.unwrap().outcome(), ChangeOutcome::Satisfied);
    assert!(!fixture.status().await.waiting_for.is_empty(), "no node has adopted the map yet");
    assert_eq!(fixture.adopt(2).await.node_status(new_store().id), NodeStatus::Member);
    let has_finished = async || fixture.status().await.waiting_for.is_empty().then_some(());
    eventually(Duration::from_secs(30), "the edit to finish", has_finished).await;
    let request =
        GetFenceRequest { cluster: fixture.cluster.map.cluster.0, group: GroupId::ordering(1).to_u32() };
    assert_eq!(fixture.cluster.call("sea", GET_FENCE, request).await.unwrap().cutover, 2);
}

#[tokio::test(start_paused = true)]
async fn invalid_request_changes_nothing() {
    let (fixture, valid) = (Fixture::new().await, reference(&new_store()));
    let other = MapChangeClusterRequest { cluster: 9, request: Some(add(valid.clone())) };
    let error = fixture.cluster.call("nyc", CHANGE_CLUSTER, other).await.unwrap_err();
    assert_eq!(reason_of(&error).as_deref(), Some(reason::STALE));
    for (start, code, wrong) in [
        ("role", Code::InvalidArgument, NodeReference { role: "store".to_owned(), ..valid.clone() }),
        ("id", Code::InvalidArgument, NodeReference { id: 0, ..valid.clone() }),
        ("address", Code::InvalidArgument, NodeReference { address: String::new(), ..valid.clone() }),
        ("nyc-message-store-3 at", Code::FailedPrecondition, NodeReference { id: 5, ..valid.clone() }),
        (
            "nyc-message-store-3 is unreachable",
            Code::Unavailable,
            NodeReference { address: "x:1".into(), ..valid },
        ),
    ] {
        let error = fixture.change("nyc", add(wrong)).await.unwrap_err();
        assert!(error.code() == code && error.message().starts_with(start), "{error}");
    }
    for datacenter in DATACENTERS {
        assert_eq!(fixture.cluster.voter(datacenter).map.borrow().as_ref().unwrap().version, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_voter_is_rejected_and_stops() {
    let cluster = Cluster::new().await;
    let old = node(Role::MessageId, &"sea".into(), 1);
    let started = cluster.map.replace(old.id, Node { id: NodeId(77), ..old }).unwrap();
    let done = std::iter::successors(started, ClusterMap::advance).last().unwrap();
    cluster.voter("nyc").node.set_map(&done);
    let envelope = Some(cluster.voter("sea").node.ctx.envelope());
    let request = OrderCreateTopicRequest { envelope, name: "orders".to_owned(), ..Default::default() };
    let error = cluster.call("nyc", CREATE_TOPIC, request).await.unwrap_err();
    assert_eq!(reason_of(&error).as_deref(), Some(reason::NODE_REPLACED));
    cluster.voter("sea").node.set_map(&done);
    let message = cluster.voter("sea").node.process.ended().await;
    assert!(message.contains("was replaced by"), "{message}");
}
