//! Voters that restart on an older copy of their disk.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use tokio::time::{sleep, timeout};
use trunkline_ports::{Batch, Consensus as _, ProposeError, Storage as _};
use trunkline_testkit::{SimulatedNode, eventually};
use trunkline_types::GroupId;

use crate::early_commits::nine_distant_voters;
use crate::nodes::{AppliedEntries, Cluster, GROUP, Voter, converge, within};
use crate::{entry, no_balancing, propose, three_datacenters};

/// Asserts that `voter` stops its process because it was rolled back.
pub(crate) async fn assert_stopped_for_rollback(voter: &Voter) {
    let reason = timeout(Duration::from_secs(30), voter.node.process.ended()).await.expect("it stops");
    assert!(reason.contains("was rolled back or copied"), "{reason}");
}

/// Commits an entry on voters 0 and 1 only, crashes all three, and rolls the disk of `restored` back to before that
/// entry. Returns the entry's index.
async fn roll_back(cluster: &mut Cluster, restored: usize) -> u64 {
    let voters = cluster.start_all().await;
    let first = propose(&voters[0], 1).await;
    converge(&[&voters[0], &voters[1], &voters[2]], first).await;
    voters[2].node.process.crash();
    let copy = cluster.disks[&voters[restored].id].duplicate();
    let index = propose(&voters[0], 2).await;
    // The next write also stores that `index` is committed.
    propose(&voters[0], 2).await;
    sleep(Duration::from_secs(2)).await;
    voters[..2].iter().for_each(|voter| voter.node.process.crash());
    cluster.disks.insert(voters[restored].id, copy);
    index
}

#[tokio::test(start_paused = true)]
async fn restarted_peer_exposes_a_rollback() {
    for (restored, witness) in [(0, 1), (1, 0)] {
        let mut cluster = Cluster::new(three_datacenters(), no_balancing());
        let index = roll_back(&mut cluster, restored).await;
        let ids = cluster.ids();
        let witness = cluster.start(ids[witness]).await;
        assert_stopped_for_rollback(&cluster.start(ids[restored]).await).await;
        let third = cluster.start(ids[2]).await;
        assert_eq!(converge(&[&witness, &third], index).await[&index], entry(2));

        let node = SimulatedNode::start(
            &cluster.network,
            &cluster.map,
            cluster.map.node(ids[restored]).unwrap(),
            99,
        );
        let disk = Arc::new(cluster.disks[&ids[restored]].reopen());
        let reopened =
            trunkline_consensus::open(node.ctx.clone(), disk, no_balancing(), std::future::pending()).await;
        assert!(reopened.is_err_and(|error| error.to_string().contains("was rolled back")), "a second start");
    }
}

#[tokio::test(start_paused = true)]
async fn one_datacenter_exposes_a_recent_rollback_among_nine_voters() {
    // The voters take turns by the second. The voters 6 to 8 are in the datacenter of neither the leader nor the copy.
    for seconds in 10..13 {
        let mut cluster = nine_distant_voters();
        let voters = cluster.start_all().await;
        sleep(Duration::from_secs(seconds)).await;
        let copy = cluster.disks[&voters[4].id].duplicate();
        propose(&voters[0], 1).await;
        sleep(Duration::from_secs(2)).await;
        voters.iter().for_each(|voter| voter.node.process.crash());
        cluster.disks.insert(voters[4].id, copy);
        let mut witnesses = Vec::new();
        for voter in &voters[6..] {
            witnesses.push(cluster.start(voter.id).await);
        }
        assert_stopped_for_rollback(&cluster.start(voters[4].id).await).await;
    }
}

#[tokio::test(start_paused = true)]
async fn progress_of_peers_shares_the_fsyncs_of_the_log() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    sleep(Duration::from_secs(5)).await;
    let disk = &cluster.disks[&voters[0].id];
    let before = disk.syncs();
    for number in 0..100 {
        propose(&voters[0], number).await;
        sleep(Duration::from_millis(50)).await;
    }
    assert!(disk.syncs() - before <= 101, "{} fsyncs", disk.syncs() - before);
}

#[tokio::test(start_paused = true)]
async fn known_copy_waits_for_every_peer() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let index = roll_back(&mut cluster, 0).await;
    let ids = cluster.ids();
    cluster.copies.push(ids[0]);
    let (restored, third) = (cluster.start(ids[0]).await, cluster.start(ids[2]).await);
    assert_eq!(third.group.propose(entry(3), within(20_000)).await, Err(ProposeError::NoQuorum(GROUP)));
    let witness = cluster.start(ids[1]).await;
    assert_stopped_for_rollback(&restored).await;
    assert_eq!(converge(&[&witness, &third], index).await[&index], entry(2));
}

#[tokio::test(start_paused = true)]
async fn copies_of_all_voters_resume() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    propose(&voters[0], 1).await;
    voters.iter().for_each(|voter| voter.node.process.crash());
    let backup = cluster.disks.iter().map(|(id, disk)| (*id, disk.duplicate())).collect();
    let voters = cluster.start_all().await;
    propose(&voters[0], 2).await;
    voters.iter().for_each(|voter| voter.node.process.crash());
    (cluster.disks, cluster.copies) = (backup, cluster.ids());
    let voters = cluster.start_all().await;
    let index = propose(&voters[0], 3).await;
    let entries: Vec<_> =
        converge(&[&voters[0], &voters[1], &voters[2]], index).await.into_values().collect();
    assert_eq!(entries, [entry(1), entry(3)]);
}

#[tokio::test(start_paused = true)]
async fn diverged_voter_leaves_only_that_group() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let index = roll_back(&mut cluster, 0).await;
    let ids = cluster.ids();
    // The only peer with evidence is down, so these two commit different entries at the index of the lost
    // one.
    let voters = [cluster.start(ids[0]).await, cluster.start(ids[2]).await];
    assert!(propose(&voters[1], 3).await >= index);
    // Without its record of voter 0, the third voter cannot expose the rollback, and only the hash is left.
    let disk = cluster.disks[&ids[1]].reopen();
    let mut batch = Batch::new();
    batch.delete_range(trunkline_consensus::COLUMN_FAMILIES[1], vec![0xfd], vec![0xfe]);
    disk.write(batch).await.unwrap();
    let diverged = cluster.start_on(ids[1], Some(Arc::new(disk))).await;
    let other = GroupId::ordering(1);
    let mut others = Vec::new();
    for voter in [&diverged, &voters[0]] {
        others.push(voter.consensus.start(other, Box::new(AppliedEntries::default())).await.unwrap());
    }
    let has_left = async || diverged.group.has_diverged().then_some(());
    eventually(Duration::from_secs(30), "the voter to leave the group", has_left).await;
    let applied = *diverged.group.applied().borrow();
    let index = propose(&voters[1], 4).await;
    converge(&[&voters[0], &voters[1]], index).await;
    assert!(diverged.group.confirm(within(5_000)).await.is_err());
    assert_eq!(*diverged.group.applied().borrow(), applied);
    assert_eq!(diverged.group.leadership().borrow().leader, None);

    others.push(voters[1].consensus.start(other, Box::new(AppliedEntries::default())).await.unwrap());
    let committed = others[0].propose(entry(5), within(30_000)).await.expect("the other group works");
    assert!(others[0].confirm(within(5_000)).await.unwrap() >= committed.index);
    let (mut registry, mut metrics) = (Registry::default(), String::new());
    diverged.consensus.register(&mut registry);
    encode(&mut metrics, &registry).unwrap();
    assert!(metrics.contains("\ngroups_diverged 1\n"), "{metrics}");
}
