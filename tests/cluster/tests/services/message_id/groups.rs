use trunkline_testkit::MapBuilder;

use super::*;
use crate::harness::Harness;

#[tokio::test(start_paused = true)]
async fn startup_elects_leaders_and_commits_map() {
    let cluster = Cluster::new().await;
    for voter in cluster.voters() {
        assert_eq!(cluster.committed_map(&voter.ctx.identity.datacenter.0), cluster.map);
        let status = voter.status();
        assert_eq!(status.groups.len(), 3);
        for group in status.groups {
            let id = GroupId::from_u32(group.group).unwrap();
            let first = trunkline_placement::voters(&cluster.map, id)[0].id;
            assert_eq!((NodeId(group.leader), group.voters), (first, 3), "{id}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn readiness_requires_leaders() {
    let map = MapBuilder::three_datacenters().buckets(8).groups(2, 1).build();
    let mut cluster = Cluster { harness: Harness::new(Role::MessageId, map, Default::default()).await };
    let ranked = trunkline_placement::voters(&cluster.map, cluster.group());
    let (first, last) = (ranked[0].datacenter.0.clone(), ranked[2].datacenter.0.clone());
    cluster.start(&last).await;
    assert!(!cluster.voter(&last).is_ready());
    cluster.start(&first).await;
    let others: Vec<_> =
        DATACENTERS.iter().filter(|name| ![&first, &last].contains(&&name.to_string())).collect();
    cluster.start(others[0]).await;
    until("every group has a leader", || cluster.voter(&last).is_ready()).await;
}

#[tokio::test(start_paused = true)]
async fn drain_transfers_leadership() {
    let cluster = Cluster::new().await;
    let first = cluster.leader();
    let draining = cluster.voter(&first);
    draining.drain();
    draining.drained().await;
    assert_ne!(cluster.leader(), first);
    assert!(!draining.is_ready());
}
