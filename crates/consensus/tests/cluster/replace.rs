//! Tests of changes of the voters: a new node joins as a learner, catches up, and is promoted.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_consensus::Options;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_testkit::{MapBuilder, MemoryStorage, eventually};
use trunkline_types::{ClusterMap, Node, NodeId, Phase, Role};
use trunkline_wire::internal::RaftGetMembershipRequest;
use trunkline_wire::internal::raft_service::GET_MEMBERSHIP;

use crate::nodes::{Cluster, GROUP, Voter, converge, leader, within};
use crate::{no_balancing, propose, three_datacenters};

pub(crate) const NEW: NodeId = NodeId(77);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Commits `map`, and distributes it to `voters`.
fn commit(cluster: &mut Cluster, map: ClusterMap, voters: &[Voter]) {
    cluster.committed_version.send_replace(map.version);
    voters.iter().for_each(|voter| voter.node.set_map(&map));
    cluster.map = map;
}

/// Commits the phase `Vote` of the replacement of `old` by `new`, and distributes that map to `voters`.
pub(crate) fn begin_replacement(cluster: &mut Cluster, old: NodeId, new: NodeId, voters: &[Voter]) {
    let old_node = cluster.map.node(old).expect("a node of the map").clone();
    let name = format!("{}-{new}", old_node.datacenter);
    let new = Node { id: new, address: format!("{name}:7000"), name, ..old_node };
    let mut map = cluster.map.replace(old, new).expect("the replacement is valid").expect("the map changes");
    if map.phase() == Some(Phase::Copy) {
        map = map.advance().expect("a change is running");
    }
    commit(cluster, map, voters);
}

fn cancel(cluster: &mut Cluster, voters: &[Voter]) {
    let map = cluster.map.cancel().expect("the change has not switched").expect("the map changes");
    commit(cluster, map, voters);
}

/// Returns the map version under which `voter` reports that the group has settled.
async fn settled_version(voter: &Voter) -> Option<u64> {
    let ctx = &voter.node.ctx;
    let request = RaftGetMembershipRequest {
        envelope: Some(ctx.envelope()),
        group: GROUP.to_u32(),
        check_settled: true,
    };
    let peer = Peer::new(ctx.identity.address.as_str(), TrafficClass::Calls);
    let response = ctx.network.call(&peer, GET_MEMBERSHIP, &request, CallOptions::until(within(2_000))).await;
    response.ok().filter(|response| response.settled).map(|response| response.map_version)
}

async fn wait_until_settled(cluster: &Cluster, voters: &[Voter]) {
    let has_settled = async || {
        let versions = join_all(voters.iter().map(settled_version)).await;
        versions.contains(&Some(cluster.map.version)).then_some(())
    };
    eventually(TIMEOUT, "the group to settle", has_settled).await;
}

pub(crate) async fn new_voter(cluster: &mut Cluster, id: NodeId) -> Voter {
    cluster.start_on(id, Some(Arc::new(MemoryStorage::new()))).await
}

/// Waits until each of `voters` reports exactly the `expected` voter set.
async fn wait_for_voters(voters: &[Voter], expected: &[NodeId]) {
    let mut expected = expected.to_vec();
    expected.sort();
    for voter in voters {
        let has_expected_voters = async || {
            let mut found = voter.group.voters();
            found.sort();
            (found == expected).then_some(())
        };
        eventually(TIMEOUT, &format!("{} to know the voters", voter.name), has_expected_voters).await;
    }
}

/// Crashes the voter at index `victim`, replaces it, and returns the resulting voters.
async fn crash_and_replace(cluster: &mut Cluster, victim: usize) -> Vec<Voter> {
    let mut voters = cluster.start_all().await;
    for number in 0..50 {
        propose(&voters[0], number).await;
    }
    let old = voters.remove(victim);
    old.node.process.crash();
    leader(&voters).await;
    begin_replacement(cluster, old.id, NEW, &voters);
    voters.push(new_voter(cluster, NEW).await);
    let ids: Vec<NodeId> = voters.iter().map(|voter| voter.id).collect();
    wait_for_voters(&voters, &ids).await;
    voters
}

#[tokio::test(start_paused = true)]
async fn replacement_voter_counts_for_quorum() {
    for victim in 0..3 {
        let mut cluster = Cluster::new(three_datacenters(), no_balancing());
        let mut voters = crash_and_replace(&mut cluster, victim).await;
        let index = propose(&voters[0], 50).await;
        assert_eq!(converge(&[&voters[0], &voters[1], &voters[2]], index).await.len(), 51);
        let done = std::iter::successors(cluster.map.advance(), ClusterMap::advance).last();
        commit(&mut cluster, done.expect("a change is running"), &voters);
        voters.remove(0).node.process.crash();
        leader(&voters).await;
        let index = propose(&voters[1], 51).await;
        assert_eq!(converge(&[&voters[0], &voters[1]], index).await.len(), 52);
    }
}

#[tokio::test(start_paused = true)]
async fn replacement_voter_receives_snapshot() {
    let options = Options { snapshot_entries: 20, trailing_entries: 5, ..no_balancing() };
    let mut cluster = Cluster::new(three_datacenters(), options);
    let voters = crash_and_replace(&mut cluster, 2).await;
    let index = propose(&voters[0], 50).await;
    assert_eq!(converge(&[&voters[0], &voters[2]], index).await.len(), 51);
}

#[tokio::test(start_paused = true)]
async fn live_leader_can_be_replaced() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let old = voters[leader_index].id;
    propose(&voters[0], 1).await;
    begin_replacement(&mut cluster, old, NEW, &voters);
    let new = new_voter(&mut cluster, NEW).await;
    let old_leader = voters.remove(leader_index);
    voters.push(new);
    let ids: Vec<NodeId> = voters.iter().map(|voter| voter.id).collect();
    wait_for_voters(&voters, &ids).await;
    leader(&voters).await;
    let index = propose(&voters[2], 2).await;
    converge(&[&voters[0], &voters[1], &voters[2]], index).await;
    old_leader.node.process.crash();
    propose(&voters[0], 3).await;
}

#[tokio::test(start_paused = true)]
async fn absent_replacement_can_be_superseded() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = cluster.start_all().await;
    propose(&voters[0], 1).await;
    let old = voters.remove(1);
    old.node.process.crash();
    begin_replacement(&mut cluster, old.id, NodeId(76), &voters);
    // Node 76 never starts, and the group keeps committing without it.
    let start = Instant::now();
    for number in 2..10 {
        propose(&voters[0], number).await;
    }
    assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
    begin_replacement(&mut cluster, old.id, NEW, &voters);
    voters.push(new_voter(&mut cluster, NEW).await);
    let ids: Vec<NodeId> = voters.iter().map(|voter| voter.id).collect();
    wait_for_voters(&voters, &ids).await;
    let index = propose(&voters[2], 10).await;
    converge(&[&voters[0], &voters[1], &voters[2]], index).await;
}

#[tokio::test(start_paused = true)]
async fn sole_voter_can_be_replaced() {
    let mut cluster = Cluster::new(MapBuilder::with_datacenters(&["nyc"]), Options::default());
    let mut voters = cluster.start_all().await;
    propose(&voters[0], 1).await;
    begin_replacement(&mut cluster, voters[0].id, NEW, &voters);
    assert_eq!(settled_version(&voters[0]).await, None, "the new voter has not started");
    voters.push(new_voter(&mut cluster, NEW).await);
    wait_until_settled(&cluster, &voters).await;
    voters.remove(0).node.process.crash();
    propose(&voters[0], 2).await;
    assert_eq!((voters[0].group.voters(), voters[0].applied.all().len()), (vec![NEW], 2));
}

#[tokio::test(start_paused = true)]
async fn cancellation_settles_although_old_voter_is_down() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let before = cluster.ids();
    let voters = crash_and_replace(&mut cluster, 2).await;
    cancel(&mut cluster, &voters);
    wait_until_settled(&cluster, &voters).await;
    wait_for_voters(&voters[..2], &before).await;
    voters[2].node.process.crash();
    propose(&voters[0], 50).await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_old_map_changes_nothing() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = cluster.start_all().await;
    let before = cluster.ids();
    begin_replacement(&mut cluster, voters[2].id, NEW, &[]);
    let (cancelled, new) = (cluster.map.clone(), new_voter(&mut cluster, NEW).await);
    voters.push(new);
    cancel(&mut cluster, &[]);
    voters.iter().for_each(|voter| voter.node.set_map(&cancelled));
    // Each proposal takes a round trip, so together they last for many checks of the membership.
    for number in 0..200 {
        propose(&voters[0], number).await;
    }
    assert_eq!(*voters[3].group.applied().borrow(), 0, "the new node was added as a learner");
    wait_for_voters(&voters[..3], &before).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_has_not_settled() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    wait_until_settled(&cluster, &voters).await;
    let leader = &voters[leader(&voters).await];
    voters.iter().filter(|voter| voter.id != leader.id).for_each(|voter| cluster.cut(leader, voter));
    assert_eq!(settled_version(leader).await, None);
}

#[tokio::test(start_paused = true)]
async fn group_grows_and_shrinks() {
    let mut cluster = Cluster::new(three_datacenters(), Options::default());
    let mut voters = cluster.start_all().await;
    let (small, large) =
        (cluster.map.clone(), three_datacenters().nodes(Role::MessageId, 3).voters(3).build());
    for (number, target) in (1..).zip([large, small]) {
        let copying =
            cluster.map.start(target.placement().to_placement(), 0, 1).expect("the target is valid");
        commit(&mut cluster, copying.advance().expect("a change is running"), &voters);
        for node in target.nodes_of(Role::MessageId) {
            if cluster.map.node(node.id).is_none() {
                voters.push(new_voter(&mut cluster, node.id).await);
            }
        }
        wait_until_settled(&cluster, &voters).await;
        for removed in voters.extract_if(.., |voter| target.node(voter.id).is_none()) {
            removed.node.process.crash();
        }
        let done = std::iter::successors(cluster.map.advance(), ClusterMap::advance).last();
        commit(&mut cluster, done.expect("a change is running"), &voters);
        wait_for_voters(&voters, &cluster.ids()).await;
        let index = propose(&voters[0], number).await;
        converge(&Vec::from_iter(&voters), index).await;
    }
}
