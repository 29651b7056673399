//! Tests of voter replacement: the new node joins as a learner, catches up, and is promoted.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_consensus::Options;
use trunkline_testkit::{MemoryStorage, eventually};
use trunkline_types::{ClusterMap, Node, NodeId};

use crate::nodes::{Cluster, Voter, converge, leader};
use crate::{no_balancing, propose, three_datacenters};

const NEW: NodeId = NodeId(77);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts the replacement of `old` by `new` in the cluster map, and distributes that map to `voters`.
fn begin_replacement(cluster: &mut Cluster, old: NodeId, new: NodeId, voters: &[Voter]) -> ClusterMap {
    let old_node = cluster.map.node(old).expect("a node of the map").clone();
    let name = format!("{}-{new}", old_node.datacenter);
    let new = Node { id: new, address: format!("{name}:7000"), name, ..old_node };
    cluster.map = cluster.map.replace(old, new).expect("the replacement is valid").expect("the map changes");
    voters.iter().for_each(|voter| voter.node.set_map(&cluster.map));
    cluster.map.clone()
}

async fn new_voter(cluster: &mut Cluster, id: NodeId) -> Voter {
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
        let done = cluster.map.finish_replacement().expect("a replacement is in progress");
        voters.iter().for_each(|voter| voter.node.set_map(&done));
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
