use trunkline_types::{ClusterMap, GroupId, Node, NodeId, NodeStatus, Role};
use trunkline_wire::internal::map_service::{GET_FENCES, REPLACE_NODE};
use trunkline_wire::internal::{
    Fence, GetFencesRequest, GetFencesResponse, ReplaceNodeRequest, ReplaceNodeResponse,
};
use trunkline_wire::status::{reason, reason_of};
use trunkline_wire::{Code, Status};

use crate::cluster::{Cluster, DATACENTERS, until};

fn replace_request(cluster: &Cluster, old: &Node, new: u64) -> ReplaceNodeRequest {
    ReplaceNodeRequest {
        cluster: cluster.map.cluster.0,
        old: old.id.0,
        new,
        role: old.role.to_string(),
        datacenter: old.datacenter.to_string(),
        name: old.name.clone(),
        address: "new:7000".to_owned(),
    }
}

async fn replace(
    cluster: &Cluster,
    datacenter: &str,
    old: &Node,
    new: u64,
) -> Result<ReplaceNodeResponse, Status> {
    cluster.call(datacenter, REPLACE_NODE, replace_request(cluster, old, new)).await
}

/// Waits until every voter has applied map `version`, and then makes all nodes adopt that map.
async fn adopt_committed_map(cluster: &Cluster, version: u64) -> ClusterMap {
    for voter in &cluster.voters {
        let map = || voter.map.borrow().as_ref().map_or(0, |map| map.version);
        until("the map is committed", || map() >= version).await;
    }
    let map = cluster.voters[0].map.borrow().as_deref().cloned().unwrap();
    cluster.voters.iter().for_each(|voter| voter.node.set_map(&map));
    cluster.caller.set_map(&map);
    map
}

async fn fences(cluster: &Cluster, group: u16) -> Vec<Fence> {
    let envelope = Some(cluster.caller.ctx.envelope());
    let request = GetFencesRequest { envelope, group: GroupId::ordering(group).to_u32() };
    let response: GetFencesResponse = cluster.call("nyc", GET_FENCES, request).await.unwrap();
    response.fences
}

#[tokio::test(start_paused = true)]
async fn store_is_fenced_before_replacement() {
    let cluster = Cluster::new().await;
    let old = cluster.map.nodes_of(Role::MessageStore).next().unwrap().clone();
    let started = replace(&cluster, "mci", &old, 77).await.unwrap();
    assert_eq!((started.map_version, started.done), (2, false));
    let again = replace(&cluster, "sea", &old, 77).await.unwrap();
    assert_eq!((again.map_version, again.done), (2, false), "the replacement is still in progress");
    for group in 0..2 {
        assert_eq!(fences(&cluster, group).await, [], "no node has adopted that map yet");
    }
    let map = adopt_committed_map(&cluster, 2).await;
    assert_eq!(map.node_status(NodeId(77)), NodeStatus::Joining);
    let map = adopt_committed_map(&cluster, 3).await;
    for group in 0..2 {
        assert_eq!(fences(&cluster, group).await, [Fence { store: old.id.0, map_version: 2 }]);
    }
    assert_eq!((map.node_status(NodeId(77)), map.replacing.is_none()), (NodeStatus::Member, true));
    let again = replace(&cluster, "nyc", &old, 77).await.unwrap();
    assert_eq!((again.map_version, again.done), (3, true));
}

#[tokio::test(start_paused = true)]
async fn new_map_leader_resumes_replacement() {
    let mut cluster = Cluster::new().await;
    let old = cluster.map.nodes_of(Role::MessageStore).last().unwrap().clone();
    let leader = cluster.leader_of(GroupId::MAP);
    replace(&cluster, &leader, &old, 77).await.unwrap();
    let at = cluster.voters.iter().position(|voter| voter.node.ctx.identity.datacenter.0 == leader).unwrap();
    let draining = cluster.voters.remove(at);
    draining.shutdown.drain();
    draining.service.drained.await;
    adopt_committed_map(&cluster, 2).await;
    draining.node.set_map(&cluster.voters[0].map.borrow().as_deref().cloned().unwrap());
    let map = adopt_committed_map(&cluster, 3).await;
    assert_eq!(map.node_status(NodeId(77)), NodeStatus::Member);
}

#[tokio::test(start_paused = true)]
async fn invalid_replacement_changes_nothing() {
    let cluster = Cluster::new().await;
    let old = cluster.map.nodes_of(Role::MessageStore).next().unwrap().clone();
    let unknown = Node { id: NodeId(5), ..old.clone() };
    let error = replace(&cluster, "nyc", &unknown, 77).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert_eq!(error.message(), "0000000000000005 is not a node of the map");
    let other = ReplaceNodeRequest { cluster: 9, ..replace_request(&cluster, &old, 77) };
    let error = cluster.call("nyc", REPLACE_NODE, other).await.map(|_: ReplaceNodeResponse| ()).unwrap_err();
    assert_eq!(reason_of(&error).as_deref(), Some(reason::STALE));
    for (field, wrong) in [
        ("role", ReplaceNodeRequest { role: "store".to_owned(), ..replace_request(&cluster, &old, 77) }),
        ("new", replace_request(&cluster, &old, 0)),
        ("address", ReplaceNodeRequest { address: String::new(), ..replace_request(&cluster, &old, 77) }),
    ] {
        let error =
            cluster.call("nyc", REPLACE_NODE, wrong).await.map(|_: ReplaceNodeResponse| ()).unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{field}");
        assert!(error.message().starts_with(field), "{}", error.message());
    }
    for datacenter in DATACENTERS {
        assert_eq!(cluster.voter(datacenter).map.borrow().as_ref().unwrap().version, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_voter_is_rejected_and_stops() {
    let cluster = Cluster::new().await;
    let old = cluster.voter("sea").node.ctx.identity.clone();
    let old_node = cluster.map.node(old.node).unwrap().clone();
    let started = cluster.map.replace(old.node, Node { id: NodeId(77), ..old_node }).unwrap().unwrap();
    let done = started.finish_replacement().unwrap();
    cluster.voter("nyc").node.set_map(&done);
    let envelope = Some(cluster.voter("sea").node.ctx.envelope());
    let request = GetFencesRequest { envelope, group: cluster.group().to_u32() };
    let error = cluster.call("nyc", GET_FENCES, request).await.map(|_: GetFencesResponse| ()).unwrap_err();
    assert_eq!(reason_of(&error).as_deref(), Some(reason::NODE_REPLACED));
    cluster.voter("sea").node.set_map(&done);
    let message = cluster.voter("sea").node.process.ended().await;
    assert!(message.contains("was replaced by"), "{message}");
}
