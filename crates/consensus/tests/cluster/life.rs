//! Tests of group initialization, and of leadership transfer when a node drains.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::{Code, Status};
use trunkline_ports::Consensus as _;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_testkit::network::Side;
use trunkline_testkit::{MapBuilder, MemoryStorage};
use trunkline_types::GroupId;
use trunkline_wire::internal::raft_service::GET_MEMBERSHIP;
use trunkline_wire::internal::{Envelope, RaftGetMembershipRequest};

use crate::nodes::{Cluster, GROUP, Voter, converge, leader, within};
use crate::{no_balancing, propose, three_datacenters};

fn has_leader(voter: &Voter) -> bool {
    voter.group.leadership().borrow().leader.is_some()
}

/// Asks `voter` whether it has initialized a group.
async fn query_initialized(
    cluster: &Cluster,
    voter: &Voter,
    request: RaftGetMembershipRequest,
) -> Result<bool, Status> {
    let address = cluster.map.node(voter.id).expect("a node of the map").address.as_str();
    let to = Peer::new(address, TrafficClass::Consensus);
    let options = CallOptions::until(within(1_000));
    let response = voter.node.ctx.network.call(&to, GET_MEMBERSHIP, &request, options).await;
    response.map(|response| response.initialized)
}

#[tokio::test(start_paused = true)]
async fn initialization_waits_for_other_voters() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = Vec::new();
    for id in cluster.ids() {
        assert!(
            voters.iter().all(|voter| !has_leader(voter)),
            "an unreachable voter may already have the group"
        );
        voters.push(cluster.start(id).await);
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    assert_eq!(leader(&voters).await, 0);
    for voter in &voters {
        assert_eq!(voter.group.voters().len(), 3);
    }
    propose(&voters[2], 1).await;
}

#[tokio::test(start_paused = true)]
async fn only_first_voter_initializes() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = Vec::new();
    for id in cluster.ids().into_iter().skip(1) {
        voters.push(cluster.start(id).await);
    }
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(voters.iter().all(|voter| !has_leader(voter)));
}

#[tokio::test(start_paused = true)]
async fn wiped_first_voter_does_not_reinitialize() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = cluster.start_all().await;
    let first = voters.remove(0);
    let index = propose(&first, 1).await;
    converge(&[&voters[0], &voters[1]], index).await;
    first.node.process.crash();
    cluster.isolate(&voters[0]);
    cluster.isolate(&voters[1]);
    let empty = cluster.start_on(first.id, Some(Arc::new(MemoryStorage::new()))).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(!has_leader(&empty) && empty.group.voters().is_empty());
    cluster.network.heal_all();
    crate::rollback::assert_stopped_for_rollback(&empty).await;
    assert_eq!(converge(&[&voters[0], &voters[1]], index).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn query_rejects_unknown_group_or_cluster() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let id = cluster.ids()[1];
    let voter = cluster.start(id).await;
    let request = |group: GroupId, envelope: Envelope| RaftGetMembershipRequest {
        envelope: Some(envelope),
        group: group.to_u32(),
        check_settled: false,
    };
    let envelope = voter.node.ctx.envelope();
    assert!(
        !query_initialized(&cluster, &voter, request(GROUP, envelope)).await.expect("the group is running")
    );
    let not_started = query_initialized(&cluster, &voter, request(GroupId::ordering(1), envelope)).await;
    assert_eq!(not_started.map_err(|status| status.code()), Err(Code::Unavailable));
    let foreign = Envelope { cluster: envelope.cluster + 1, ..envelope };
    let result = query_initialized(&cluster, &voter, request(GROUP, foreign)).await;
    assert_eq!(result.map_err(|status| status.code()), Err(Code::FailedPrecondition));
    let others: Vec<_> = cluster.ids().into_iter().filter(|other| *other != id).collect();
    let mut voters = vec![cluster.start(others[0]).await, cluster.start(others[1]).await];
    voters.push(voter);
    leader(&voters).await;
    propose(&voters[2], 1).await;
    assert!(
        query_initialized(&cluster, &voters[2], request(GROUP, envelope))
            .await
            .expect("the group is running")
    );
}

#[tokio::test(start_paused = true)]
async fn drain_transfers_leadership() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    let mut last = propose(&voters[0], 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    for (draining, successor) in [(0, 1), (1, 0)] {
        assert_eq!(leader(&voters).await, draining);
        let start = Instant::now();
        voters[draining].consensus.transfer_all().await;
        assert!(start.elapsed() < Duration::from_millis(500), "{:?}", start.elapsed());
        assert_eq!(leader(&voters).await, successor);
        last = propose(&voters[2], last).await;
    }
    voters[2].consensus.transfer_all().await;
    assert_eq!(leader(&voters).await, 0, "draining a follower does not move leadership");
    converge(&[&voters[0], &voters[1], &voters[2]], last).await;
}

#[tokio::test(start_paused = true)]
async fn drain_skips_crashed_voter() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = cluster.start_all().await;
    propose(&voters[0], 1).await;
    voters.remove(1).node.process.crash();
    tokio::time::sleep(Duration::from_secs(3)).await;
    voters[0].consensus.transfer_all().await;
    assert_eq!(leader(&voters).await, 1);
    propose(&voters[0], 2).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_drain_is_bounded() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    cluster.network.cut(&Side::node(&voters[0].name), &Side::Others);
    let start = Instant::now();
    voters[0].consensus.transfer_all().await;
    assert!(start.elapsed() <= Duration::from_secs(3), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn single_voter_drains_immediately() {
    let mut cluster = Cluster::new(MapBuilder::with_datacenters(&["home"]), no_balancing());
    let voters = cluster.start_all().await;
    let start = Instant::now();
    voters[0].consensus.transfer_all().await;
    assert_eq!((leader(&voters).await, start.elapsed()), (0, Duration::ZERO));
}
