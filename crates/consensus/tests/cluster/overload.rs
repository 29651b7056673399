//! The leader of a slow group stays. One that is silent, or slower than its followers, is replaced in time.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use trunkline_consensus::Options;
use trunkline_ports::ProposeError;
use trunkline_ports::load::Resource;
use trunkline_testkit::network::Side;
use trunkline_types::Role;

use crate::nodes::{Cluster, GROUP, Voter, converge, leader, within};
use crate::{entry, no_balancing, propose, three_datacenters};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns the cluster and its voters. The first one leads.
async fn start(round_trip: u32) -> (Cluster, Vec<Voter>) {
    let mut cluster = Cluster::new(three_datacenters().round_trips(round_trip), no_balancing());
    let voters = cluster.start_all().await;
    sleep(ms(2_000)).await;
    assert_eq!(leader(&voters).await, 0);
    (cluster, voters)
}

fn terms(voters: &[Voter]) -> Vec<u64> {
    voters.iter().map(|voter| voter.group.leadership().borrow().term).collect()
}

fn set_sync_latency(cluster: &Cluster, voter: &Voter, latency: Duration) {
    drop(cluster.disks[&voter.id].clone().with_sync_latency(latency));
}

/// Proposes five entries a second for 20 s, and checks that all commit in the same term.
async fn assert_leader_stays(voters: &[Voter]) {
    let before = terms(voters);
    let proposals = (0..100).map(|number| async move {
        sleep(ms(200 * number)).await;
        voters[0].group.propose(entry(number), within(30_000)).await.expect("the group is only slow");
    });
    join_all(proposals).await;
    assert_eq!(terms(voters), before);
}

#[tokio::test(start_paused = true)]
async fn slow_fsyncs_cause_no_election() {
    for (round_trip, latency) in [(72, 600), (150, 1_000), (150, 3_000)] {
        let (cluster, voters) = start(round_trip).await;
        voters.iter().for_each(|voter| set_sync_latency(&cluster, voter, ms(latency)));
        assert_leader_stays(&voters).await;
    }
}

#[tokio::test(start_paused = true)]
async fn late_responses_cause_no_election() {
    let (cluster, voters) = start(150).await;
    cluster.network.slow_one_way(&Side::Others, &Side::node(&voters[0].name), ms(1_500));
    assert_leader_stays(&voters).await;
}

#[tokio::test(start_paused = true)]
async fn stalls_cause_no_election() {
    for (stalled, stall) in [(0..1, 1_000), (1..3, 1_800), (0..3, 1_800), (0..3, 5_000)] {
        let (_cluster, voters) = start(150).await;
        let before = terms(&voters);
        for round in 0..5 {
            sleep(ms(1_500 + 70 * round)).await;
            voters[stalled.clone()].iter().for_each(|voter| voter.node.process.pause());
            sleep(ms(stall)).await;
            voters[stalled.clone()].iter().for_each(|voter| voter.node.process.resume());
        }
        sleep(ms(3_000)).await;
        assert_eq!(terms(&voters), before, "voters {stalled:?} stall for {stall} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn successor_of_a_silent_leader_commits_soon() {
    for (voters_per_datacenter, round) in
        [1, 3].into_iter().flat_map(|count| (0..4).map(move |round| (count, round)))
    {
        let map =
            three_datacenters().nodes(Role::MessageId, 3).voters(voters_per_datacenter).round_trips(150);
        let mut cluster = Cluster::new(map, no_balancing());
        let mut voters = cluster.start_all().await;
        sleep(ms(2_000 + 70 * round)).await;
        let (lost, start) =
            (voters[leader(&voters).await].node.ctx.identity.datacenter.clone(), Instant::now());
        cluster.network.cut(&Side::datacenter(lost.0.as_str()), &Side::Others);
        let _lost = Vec::from_iter(voters.extract_if(.., |voter| voter.node.ctx.identity.datacenter == lost));
        propose(&voters[leader(&voters).await], 1).await;
        assert!(start.elapsed() < ms(2_400), "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_receives_nothing_is_replaced() {
    let (cluster, voters) = start(150).await;
    cluster.network.cut_one_way(&Side::Others, &Side::node(&voters[0].name));
    timeout(ms(3_000), leader(&voters[1..])).await.expect("the leader stops its heartbeats");
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_stuck_disk_is_replaced() {
    let (cluster, voters) = start(72).await;
    set_sync_latency(&cluster, &voters[0], Duration::from_secs(3_600));
    drop(voters[0].group.propose(entry(1), within(1_000)).await);
    let successor = timeout(ms(13_000), leader(&voters[1..])).await.expect("the leader stops its heartbeats");
    propose(&voters[1 + successor], 2).await;
    // The transfer can complete before the old leader's last acknowledgement is overdue.
    let mut leadership = voters[0].group.leadership();
    timeout(ms(2_000), leadership.wait_for(|own| !own.is_leader))
        .await
        .expect("it steps down")
        .expect("it runs");
}

#[tokio::test(start_paused = true)]
async fn leadership_leaves_a_slow_disk_and_returns_once() {
    let mut cluster = Cluster::new(three_datacenters(), Options::default());
    let voters = &cluster.start_all().await;
    sleep(ms(10_000)).await;
    assert_eq!(leader(voters).await, 0);
    let propose_for = |seconds: u64| {
        join_all((0..10 * seconds).map(|number| async move {
            sleep(ms(100 * number)).await;
            voters[1].group.propose(entry(number), within(5_000)).await.is_ok()
        }))
    };
    let term = terms(voters)[1];
    set_sync_latency(&cluster, &voters[0], ms(500));
    propose_for(5).await;
    assert_ne!(leader(voters).await, 0);
    assert!(!propose_for(40).await.contains(&false));
    assert_eq!((terms(voters)[1], voters[0].group.is_behind()), (term + 1, true));
    set_sync_latency(&cluster, &voters[0], ms(1));
    propose_for(40).await;
    assert_eq!((leader(voters).await, terms(voters)[1]), (0, term + 2));
}

#[tokio::test(start_paused = true)]
async fn voters_with_slow_disks_elect_a_leader_in_few_terms() {
    let (cluster, voters) = start(150).await;
    voters.iter().for_each(|voter| set_sync_latency(&cluster, voter, ms(700)));
    let before = terms(&voters)[1];
    voters[0].node.process.crash();
    sleep(ms(20_000)).await;
    propose(&voters[1], 1).await;
    assert!(terms(&voters)[1] <= before + 4, "{:?}", terms(&voters));
}

#[tokio::test(start_paused = true)]
async fn leadership_does_not_move_under_pressure() {
    let mut cluster = Cluster::new(three_datacenters(), Options::default());
    let voters = cluster.start_all().await;
    let load = &voters[0].node.ctx.load;
    load.record(Resource::Cpu, ms(60), ms(100));
    voters.iter().for_each(|voter| voter.group.prefer_datacenter(Some("sea".into())));
    sleep(ms(30_000)).await;
    assert_eq!(leader(&voters).await, 0);
    load.record(Resource::Cpu, ms(0), ms(100));
    sleep(ms(10_000)).await;
    assert_ne!(leader(&voters).await, 0);
}

#[tokio::test(start_paused = true)]
async fn expired_proposal_is_dropped() {
    let (_cluster, voters) = start(72).await;
    for voter in &voters {
        assert_eq!(voter.group.propose(entry(1), within(0)).await, Err(ProposeError::NoQuorum(GROUP)));
    }
    let index = propose(&voters[0], 2).await;
    assert_eq!(converge(&[&voters[0]], index).await.len(), 1);
}
