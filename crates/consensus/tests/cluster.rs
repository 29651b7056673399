//! Integration tests of a Raft group on a simulated network: latency, failover, network cuts and restarts.

#[path = "cluster/early_commits.rs"]
mod early_commits;
#[path = "cluster/life.rs"]
mod life;
#[path = "cluster/nodes.rs"]
mod nodes;
#[path = "cluster/overload.rs"]
mod overload;
#[path = "cluster/proposals.rs"]
mod proposals;
#[path = "cluster/reads.rs"]
mod reads;
#[path = "cluster/replace.rs"]
mod replace;
#[path = "cluster/rollback.rs"]
mod rollback;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_consensus::Options;
use trunkline_ports::ProposeError;
use trunkline_testkit::network::Side;
use trunkline_testkit::{MapBuilder, MemoryStorage};
use trunkline_types::{ByteSize, Role};

use nodes::{Cluster, GROUP, Voter, converge, leader, within};

fn three_datacenters() -> MapBuilder {
    MapBuilder::three_datacenters()
}

/// Returns options that disable leader balancing.
fn no_balancing() -> Options {
    Options { balance_interval: Duration::ZERO, ..Options::default() }
}

fn entry(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// Selects a voter round-robin.
fn round_robin(voters: &[Voter], number: u64) -> &Voter {
    let index = number % voters.len() as u64;
    &voters[usize::try_from(index).expect("a small number")]
}

async fn propose(voter: &Voter, number: u64) -> u64 {
    let committed = voter.group.propose(entry(number), within(10_000)).await.expect("a quorum is available");
    assert_eq!(committed.result, entry(number));
    committed.index
}

#[tokio::test(start_paused = true)]
async fn pipelined_commit_takes_one_round_trip() {
    for (round_trip, at_most) in [(72, 40), (150, 155)] {
        let map = if round_trip == 150 { three_datacenters().round_trips(150) } else { three_datacenters() };
        let mut cluster = Cluster::new(map, no_balancing());
        let voters = cluster.start_all().await;
        let leader_index = leader(&voters).await;
        // The nearest other voter is 33 ms from nyc and from mci.
        assert_eq!(voters[leader_index].name, "nyc-message-id-1");
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut proposals = Vec::new();
        for number in 0..400 {
            let group = voters[leader_index].group.clone();
            let (sender, receiver) = tokio::sync::oneshot::channel();
            voters[leader_index].node.ctx.process.spawn("proposer", async move {
                let start = Instant::now();
                let committed = group.propose(entry(number), within(10_000)).await;
                drop(sender.send(committed.map(|_| start.elapsed())));
            });
            proposals.push(receiver);
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
        let mut latencies = Vec::new();
        for proposal in proposals {
            latencies.push(proposal.await.unwrap().unwrap());
        }
        latencies.sort();
        let worst = latencies[latencies.len() - 1];
        assert!(worst <= Duration::from_millis(at_most), "at {round_trip} ms: worst {worst:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failover_takes_about_one_second() {
    for (round_trip, at_most) in [(72, 1_000), (150, 1_200)] {
        let worst = slowest_failover(round_trip).await;
        assert!(worst < Duration::from_millis(at_most), "at {round_trip} ms: {worst:?}");
    }
}

async fn slowest_failover(round_trip: u32) -> Duration {
    let mut worst = Duration::ZERO;
    for round in 0..5 {
        let mut cluster = Cluster::new(three_datacenters().round_trips(round_trip), no_balancing());
        let mut voters = cluster.start_all().await;
        tokio::time::sleep(Duration::from_millis(1_000 + 37 * round)).await;
        let leader_index = leader(&voters).await;
        let last = propose(&voters[leader_index], round).await;
        let crashed = voters.remove(leader_index);
        crashed.node.process.crash();
        let start = Instant::now();
        leader(&voters).await;
        worst = worst.max(start.elapsed());
        let next = propose(&voters[0], 100).await;
        assert!(next > last);
        converge(&[&voters[0], &voters[1]], next).await;
    }
    worst
}

#[tokio::test(start_paused = true)]
async fn idle_group_keeps_its_leader_while_responses_are_late() {
    for round_trip in [72, 150, 300] {
        let mut cluster = Cluster::new(three_datacenters().round_trips(round_trip), no_balancing());
        let voters = cluster.start_all().await;
        let voter = &voters[leader(&voters).await];
        propose(voter, 0).await;
        let term = voter.group.leadership().borrow().term;
        cluster.network.slow_one_way(&Side::Others, &Side::node(&voter.name), Duration::from_millis(115));
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(voter.group.leadership().borrow().term, term, "at {round_trip} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_follows_the_preferred_datacenter() {
    let mut cluster = Cluster::new(three_datacenters(), Options::default());
    let voters = cluster.start_all().await;
    for (preferred, expected) in
        [(Some("sea"), "sea"), (None, "nyc"), (Some("mci"), "mci"), (Some("lax"), "nyc")]
    {
        voters.iter().for_each(|voter| voter.group.prefer_datacenter(preferred.map(Into::into)));
        let voter = voters.iter().find(|voter| voter.name.starts_with(expected)).expect("it has a voter");
        let mut leadership = voter.group.leadership();
        let leads = leadership.wait_for(|current| current.is_leader);
        let term =
            tokio::time::timeout(Duration::from_secs(60), leads).await.expect("it moves").unwrap().term;
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(leadership.borrow().term, term, "the leader stays in {expected}");
    }
}

#[tokio::test(start_paused = true)]
async fn long_log_does_not_slow_failover() {
    let mut cluster = Cluster::new(three_datacenters().round_trips(150), no_balancing());
    let mut voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let group = &voters[leader_index].group;
    for batch in 0..50 {
        let proposals = (0..200).map(|number| group.propose(entry(batch * 200 + number), within(10_000)));
        let committed = futures::future::join_all(proposals).await;
        assert!(committed.iter().all(Result::is_ok));
    }
    voters.remove(leader_index).node.process.crash();
    let leader_index = leader(&voters).await;
    let start = Instant::now();
    propose(&voters[leader_index], 10_000).await;
    assert!(start.elapsed() <= Duration::from_millis(4 * 150), "{:?}", start.elapsed());
    let entries = voters[leader_index].applied.all();
    assert_eq!(entries.len(), 10_001);
}

#[tokio::test(start_paused = true)]
async fn proposal_detours_through_third_voter() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let follower = &voters[(leader_index + 1) % 3];
    propose(follower, 1).await;
    cluster.cut(&voters[leader_index], follower);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(leader(&voters).await, leader_index, "the third voter still reaches the leader");
    let index = propose(follower, 2).await;
    cluster.network.heal_all();
    converge(&[&voters[0], &voters[1], &voters[2]], index).await;
}

#[tokio::test(start_paused = true)]
async fn leaderless_voter_fails_reads_quickly() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let follower = &voters[(leader_index + 1) % 3];
    cluster.cut(&voters[leader_index], follower);
    tokio::time::sleep(Duration::from_secs(5)).await;
    let index = propose(follower, 1).await;
    let start = Instant::now();
    let result = follower.group.confirm(within(10_000)).await;
    assert_eq!(result, Err(ProposeError::NoQuorum(GROUP)), "the commit has not reached this voter");
    assert!(
        start.elapsed() < Duration::from_secs(1),
        "it fails early enough to try another voter: {:?}",
        start.elapsed()
    );
    cluster.network.heal_all();
    let confirmed = follower.group.confirm(within(10_000)).await.expect("the leader is reachable again");
    assert!(confirmed >= index);
}

/// Otherwise its stores would stay connected to it and miss all commits. Found by the simulator with seed 57.
#[tokio::test(start_paused = true)]
async fn cut_off_predecessor_drops_leadership() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let successor = &voters[(leader_index + 1) % 3];
    voters[leader_index].group.transfer(successor.id);
    // The round trip is 33 ms, so the transfer request has arrived, but its outcome has not come back yet.
    tokio::time::sleep(Duration::from_millis(20)).await;
    cluster.cut(&voters[leader_index], successor);
    let mut successor_leadership = successor.group.leadership();
    let led = tokio::time::timeout(
        Duration::from_secs(2),
        successor_leadership.wait_for(|current| current.is_leader),
    )
    .await
    .is_ok();
    assert!(led, "the successor wins with the third voter's vote");
    let mut old_leadership = voters[leader_index].group.leadership();
    let noticed = old_leadership.wait_for(|current| current.leader != Some(voters[leader_index].id));
    assert!(tokio::time::timeout(Duration::from_secs(5), noticed).await.is_ok());
    tokio::time::sleep(Duration::from_secs(5)).await;
    propose(&voters[leader_index], 1).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_rejects_proposals() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    let old = leader(&voters).await;
    propose(&voters[old], 1).await;
    cluster.isolate(&voters[old]);
    let start = Instant::now();
    let mut leadership = voters[old].group.leadership();
    leadership.wait_for(|leadership| !leadership.is_leader).await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(1_350), "{:?}", start.elapsed());
    let result = voters[old].group.propose(entry(666), within(200)).await;
    assert_eq!(result, Err(ProposeError::NoQuorum(GROUP)));
    let others: Vec<&Voter> = voters.iter().filter(|voter| voter.id != voters[old].id).collect();
    // A proposal that is forwarded to the old leader has an unknown outcome.
    let mut leadership = others[0].group.leadership();
    leadership.wait_for(|now| now.leader.is_some_and(|leader| leader != voters[old].id)).await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(2_000), "{:?}", start.elapsed());
    let committed = propose(others[0], 2).await;
    cluster.network.heal_all();
    let entries = converge(&[&voters[0], &voters[1], &voters[2]], committed).await;
    let numbers: Vec<Bytes> = entries.into_values().map(Bytes::from).collect();
    assert_eq!(numbers, [entry(1), entry(2)]);
}

#[tokio::test(start_paused = true)]
async fn lagging_voter_receives_snapshot() {
    let options = Options { snapshot_entries: 50, trailing_entries: 10, ..no_balancing() };
    let mut cluster = Cluster::new(three_datacenters(), options);
    let mut voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let lagging = voters.remove((leader_index + 1) % 3);
    let (id, before) = (lagging.id, propose(&lagging, 0).await);
    lagging.node.process.crash();
    let mut last = before;
    for number in 1..400 {
        last = propose(round_robin(&voters, number), number).await;
    }
    let restarted = cluster.start(id).await;
    let entries = converge(&[&restarted, &voters[0], &voters[1]], last).await;
    assert_eq!(entries.len(), 400);
    let taken: u64 = voters.iter().map(|voter| voter.consensus.stats()[&GROUP].snapshots).sum();
    assert!(taken >= 2, "{taken} snapshots");
    assert_eq!(restarted.consensus.stats()[&GROUP].snapshots, 0, "it received its snapshot from the leader");
}

#[tokio::test(start_paused = true)]
async fn logs_are_purged_while_a_voter_is_down() {
    let [log, ..] = trunkline_consensus::COLUMN_FAMILIES;
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let down = voters.remove((leader_index + 1) % 3);
    propose(&down, 0).await;
    down.node.process.crash();
    let last = propose(&voters[0], 1).await;
    converge(&[&voters[0], &voters[1]], last).await;
    for voter in &voters {
        assert!(!cluster.disks[&voter.id].is_empty(log));
        // The second call finds no new entry.
        for _ in 0..2 {
            tokio::time::timeout_at(within(30_000), voter.consensus.purge_logs())
                .await
                .expect("the purge ends");
        }
        assert!(cluster.disks[&voter.id].is_empty(log));
    }
    voters.iter().for_each(|voter| voter.node.process.crash());
    let restarted = cluster.start_all().await;
    let last = propose(&restarted[0], 2).await;
    let entries = converge(&[&restarted[0], &restarted[1], &restarted[2]], last).await;
    assert_eq!(Vec::from_iter(entries.into_values().map(Bytes::from)), [0, 1, 2].map(entry));
}

#[tokio::test(start_paused = true)]
async fn entries_survive_crash_of_all_voters() {
    let options = Options {
        snapshot_entries: 30,
        trailing_entries: 5,
        log_cache_bytes: ByteSize(100),
        ..no_balancing()
    };
    let mut cluster = Cluster::new(three_datacenters(), options);
    let voters = cluster.start_all().await;
    let mut last = 0;
    for number in 0..100 {
        last = propose(round_robin(&voters, number), number).await;
    }
    voters.iter().for_each(|voter| voter.node.process.crash());
    let mut restarted = Vec::new();
    for id in cluster.ids() {
        restarted.push(cluster.start(id).await);
    }
    leader(&restarted).await;
    let entries = converge(&[&restarted[0], &restarted[1], &restarted[2]], last).await;
    let numbers: Vec<Vec<u8>> = entries.into_values().collect();
    assert_eq!(numbers, (0..100).map(|number| entry(number).to_vec()).collect::<Vec<_>>());
    assert!(propose(&restarted[2], 100).await > last);
}

#[tokio::test(start_paused = true)]
async fn single_voter_group_commits() {
    let mut cluster = Cluster::new(MapBuilder::with_datacenters(&["home"]), no_balancing());
    let voters = cluster.start_all().await;
    let index = propose(&voters[0], 1).await;
    assert_eq!(voters[0].group.confirm(within(1_000)).await, Ok(index));
    assert_eq!(voters[0].group.voters(), cluster.ids());
    let stats = voters[0].consensus.stats()[&GROUP];
    assert_eq!((stats.proposals, stats.committed, stats.raft_bytes), (1, 1, 9));
    voters[0].group.transfer(voters[0].id);
    voters[0].node.process.crash();
    let restarted = cluster.start(voters[0].id).await;
    assert!(propose(&restarted, 2).await > index);
}

#[tokio::test(start_paused = true)]
async fn nine_voters_tolerate_four_failures() {
    let map = three_datacenters().nodes(Role::MessageId, 3).voters(3);
    let mut cluster = Cluster::new(map, no_balancing());
    let mut voters = cluster.start_all().await;
    assert_eq!(voters.len(), 9);
    let mut last = propose(&voters[8], 1).await;
    for name in ["sea-message-id-1", "sea-message-id-2", "sea-message-id-3", "nyc-message-id-1"] {
        let index = voters.iter().position(|voter| voter.name == name).unwrap();
        voters.remove(index).node.process.crash();
    }
    last = last.max(propose(&voters[0], 2).await);
    converge(&voters.iter().collect::<Vec<_>>(), last).await;
}

/// No voter in sea can reach a leader in mci, and the nearest voters, which it would try first, are also in
/// sea.
#[tokio::test(start_paused = true)]
async fn proposal_detours_through_third_datacenter() {
    let map = three_datacenters().nodes(Role::MessageId, 3).voters(3);
    let mut cluster = Cluster::new(map, no_balancing());
    let voters = cluster.start_all().await;
    let named = |name: &str| voters.iter().find(|voter| voter.name == name).expect("a voter");
    let (nyc, mci, sea) = (named("nyc-message-id-1"), named("mci-message-id-1"), named("sea-message-id-1"));
    let make_leader = async |voter: &Voter| {
        voters[leader(&voters).await].group.transfer(voter.id);
        voter.group.leadership().wait_for(|leadership| leadership.is_leader).await.expect("it runs");
        propose(voter, 1).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    for previous_leader in [mci, nyc] {
        make_leader(previous_leader).await;
        cluster.network.cut(&Side::datacenter("mci"), &Side::datacenter("sea"));
        tokio::time::sleep(Duration::from_secs(5)).await;
        if previous_leader.id != mci.id {
            make_leader(mci).await;
            let start = Instant::now();
            propose(sea, 2).await;
            assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        assert_eq!(
            sea.group.leadership().borrow().leader,
            None,
            "an unreachable leader is reported as unknown"
        );
        assert!(mci.group.leadership().borrow().is_leader);
        let start = Instant::now();
        let index = propose(sea, 3).await;
        assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
        cluster.network.heal_all();
        converge(&voters.iter().collect::<Vec<_>>(), index).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_returns_to_preferred_voter() {
    let mut cluster = Cluster::new(three_datacenters(), Options::default());
    let mut voters = cluster.start_all().await;
    let first = voters.remove(0);
    let id = first.id;
    first.node.process.crash();
    leader(&voters).await;
    propose(&voters[0], 1).await;
    voters.insert(0, cluster.start(id).await);
    let start = Instant::now();
    let mut leadership = voters[0].group.leadership();
    leadership.wait_for(|leadership| leadership.is_leader).await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
    propose(&voters[1], 2).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(leader(&voters).await, 0, "leadership does not move again");
}

#[tokio::test(start_paused = true)]
async fn acknowledged_proposals_survive_leader_changes() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    let (mut acknowledged, mut last) = (Vec::new(), 0);
    for number in 0..300_u64 {
        if number % 60 == 30 {
            let leader_index = leader(&voters).await;
            voters[leader_index].group.transfer(voters[(leader_index + 1) % 3].id);
        }
        match round_robin(&voters, number).group.propose(entry(number), within(5_000)).await {
            Ok(committed) => {
                last = committed.index;
                acknowledged.push(entry(number).to_vec());
            }
            Err(ProposeError::Unknown(_)) => {}
            Err(other) => panic!("{other}"),
        }
    }
    let entries = converge(&[&voters[0], &voters[1], &voters[2]], last).await;
    let applied: Vec<Vec<u8>> = entries.into_values().collect();
    assert!(acknowledged.iter().all(|entry| applied.iter().filter(|other| *other == entry).count() == 1));
    assert!(acknowledged.len() >= 290, "{}", acknowledged.len());
}

#[tokio::test(start_paused = true)]
async fn failed_write_stops_the_process() {
    let mut cluster = Cluster::new(MapBuilder::with_datacenters(&["home"]), no_balancing());
    let storage = MemoryStorage::new();
    let id = cluster.ids()[0];
    let voter = cluster.start_on(id, Some(std::sync::Arc::new(storage.clone()))).await;
    propose(&voter, 1).await;
    storage.fail_writes();
    let lost = voter.group.propose(entry(2), within(1_000)).await;
    assert_eq!(lost, Err(ProposeError::Unknown(GROUP)));
    assert!(voter.node.process.ended().await.contains("cannot be written"));
}

#[tokio::test(start_paused = true)]
async fn stopped_node_rejects_requests() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let mut voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let stopped = voters.remove(leader_index);
    propose(&stopped, 1).await;
    stopped.stop();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(stopped.group.propose(entry(2), within(5_000)).await, Err(ProposeError::ShuttingDown));
    assert_eq!(stopped.group.confirm(within(5_000)).await, Err(ProposeError::ShuttingDown));
    assert!(!stopped.group.leadership().borrow().is_leader);
    leader(&voters).await;
    propose(&voters[0], 3).await;
}

#[tokio::test(start_paused = true)]
async fn excess_proposals_are_rejected() {
    let options = Options { proposals_bytes_max: ByteSize::mib(1), ..no_balancing() };
    let mut cluster = Cluster::new(three_datacenters(), options);
    let voters = cluster.start_all().await;
    let leader_index = leader(&voters).await;
    let large = Bytes::from(vec![0; 300 << 10]);
    let deadline = within(5_000);
    let proposals: Vec<_> =
        (0..4).map(|_| voters[leader_index].group.propose(large.clone(), deadline)).collect();
    let outcomes = futures::future::join_all(proposals).await;
    let rejected =
        outcomes.iter().filter(|outcome| **outcome == Err(ProposeError::Overloaded(GROUP))).count();
    assert_eq!((rejected, outcomes.iter().filter(|outcome| outcome.is_ok()).count()), (1, 3));
}

#[tokio::test(start_paused = true)]
async fn idle_group_sends_few_messages() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let _voters = cluster.start_all().await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let before = cluster.network.deliveries();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let per_second = (cluster.network.deliveries() - before) / 10;
    // The heartbeats to two followers with their responses, plus the rare keepalives of the other links.
    assert!(per_second <= 2 * 2 * 5 + 2, "{per_second} messages a second");
}
