//! Followers that commit an entry before their leader does.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use trunkline_testkit::MemoryStorage;
use trunkline_types::Role;
use trunkline_wire::internal::raft_confirmed::Outcome;
use trunkline_wire::internal::raft_frame::Body;
use trunkline_wire::internal::{RaftConfirm, RaftConfirmed, RaftDurable, RaftLeader, RaftLogId};

use crate::nodes::{Cluster, Voter, leader, within};
use crate::proposals::exchange;
use crate::replace::{NEW, begin_replacement, new_voter};
use crate::{entry, no_balancing, propose, three_datacenters};

fn distant_datacenters() -> Cluster {
    Cluster::new(three_datacenters().round_trips(150), no_balancing())
}

pub(crate) fn nine_distant_voters() -> Cluster {
    Cluster::new(three_datacenters().nodes(Role::MessageId, 3).voters(3).round_trips(150), no_balancing())
}

/// Returns the voters, with the leader first, once all have applied the leader's first entry.
async fn start(cluster: &mut Cluster) -> Vec<Voter> {
    let voters = cluster.start_all().await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(leader(&voters).await, 0);
    voters
}

/// Waits until `voter` applies another entry, and returns its index.
async fn next_applied(voter: &Voter) -> u64 {
    let mut applied = voter.group.applied();
    let before = *applied.borrow();
    *applied.wait_for(|applied| *applied > before).await.expect("the group runs")
}

/// Returns the milliseconds from a proposal on `leader` until `follower` applies it.
async fn apply_delay_ms(leader: &Voter, follower: &Voter) -> u128 {
    let start = Instant::now();
    let delay = async {
        next_applied(follower).await;
        start.elapsed().as_millis()
    };
    tokio::join!(biased; delay, propose(leader, 1)).0
}

/// Makes 100 proposals on `leader`, `interval_ms` apart. Returns the number of network messages until all are committed.
async fn messages_for_100_proposals(cluster: &Cluster, leader: &Voter, interval_ms: u64) -> u64 {
    let before = cluster.network.deliveries();
    let proposals = (0..100).map(|number| async move {
        sleep(Duration::from_millis(interval_ms * number)).await;
        propose(leader, number).await;
    });
    futures::future::join_all(proposals).await;
    cluster.network.deliveries() - before
}

#[tokio::test(start_paused = true)]
async fn follower_applies_once_it_and_the_leader_have_synced() {
    for (slow_voter, expected) in [(None, 75..100), (Some(0), 115..150), (Some(1), 115..150)] {
        let mut cluster = distant_datacenters();
        if let Some(slow_voter) = slow_voter {
            let id = cluster.ids()[slow_voter];
            cluster.disks.insert(id, MemoryStorage::new().with_sync_latency(Duration::from_millis(40)));
        }
        let voters = start(&mut cluster).await;
        let delay = apply_delay_ms(&voters[0], &voters[1]).await;
        assert!(expected.contains(&delay), "slow disk on {slow_voter:?}: {delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_leader_holds_back_notices_except_after_a_pause() {
    let mut cluster = distant_datacenters();
    // With a slow fsync, a notice cannot share a message with its own entry.
    let id = cluster.ids()[0];
    cluster.disks.insert(id, MemoryStorage::new().with_sync_latency(Duration::from_millis(2)));
    let voters = start(&mut cluster).await;
    let leader = &voters[0];
    let idle = apply_delay_ms(leader, &voters[1]).await;
    leader.node.ctx.batching.set_round_trip(Duration::from_millis(150));
    leader.node.ctx.batching.set_dense_from(0);
    for _ in 0..4 {
        let busy = apply_delay_ms(leader, &voters[1]).await;
        assert!(busy <= idle + 1, "{busy} ms, and {idle} ms on an idle machine");
    }
    // Appends and their responses take 400 messages. Separate notices would take 200 more.
    let messages = messages_for_100_proposals(&cluster, leader, 4).await;
    assert!(messages < 550, "{messages} messages");
}

#[tokio::test(start_paused = true)]
async fn heartbeats_share_the_messages_of_frequent_appends() {
    let mut cluster = distant_datacenters();
    let voters = start(&mut cluster).await;
    // Appends and their responses take 400 messages, notices 200 and keepalives 120. Separate heartbeats would take 220 more.
    let messages = messages_for_100_proposals(&cluster, &voters[0], 150).await;
    assert!(messages < 830, "{messages} messages");
}

#[tokio::test(start_paused = true)]
async fn read_index_covers_an_entry_that_only_a_follower_has_applied() {
    let mut cluster = distant_datacenters();
    let voters = start(&mut cluster).await;
    let read = async {
        let index = next_applied(&voters[1]).await;
        assert!(*voters[0].group.applied().borrow() < index, "the leader is behind");
        let request = Body::Confirm(RaftConfirm { hops: 0, wait_ms: 3_000 });
        let response = exchange(&voters[0], voters[2].node.ctx.envelope(), request).await;
        assert_eq!(response, Ok(Body::Confirmed(RaftConfirmed { outcome: Some(Outcome::Index(index)) })));
    };
    tokio::join!(biased; read, propose(&voters[0], 1));
}

#[tokio::test(start_paused = true)]
async fn unused_voters_get_the_commit_index_with_the_next_append_or_after_128_ms() {
    let mut cluster = nine_distant_voters();
    let voters = start(&mut cluster).await;
    let leader = &voters[0];
    // Appends and their responses take 1,600 messages, and notices up to 800. Separate commit indexes would take 800, not 200.
    let messages = messages_for_100_proposals(&cluster, leader, 20).await;
    assert!(messages < 2_900, "{messages} messages");
    // A heartbeat can end these waits.
    let mut longest = 0;
    for _ in 0..5 {
        sleep(Duration::from_secs(1)).await;
        longest = longest.max(apply_delay_ms(leader, &voters[4]).await);
    }
    assert!((225 + 64..365).contains(&longest), "{longest} ms");
}

#[tokio::test(start_paused = true)]
async fn follower_among_nine_voters_applies_once_it_knows_of_five_copies() {
    // The leader's datacenter has the voters 0 to 2, and the follower's has 3 to 5. A row has those that crash, the follower
    // that serves its datacenter, and whether that commits early.
    let table: [(&[usize], usize, bool); 5] =
        [(&[], 3, true), (&[1], 3, true), (&[5], 3, true), (&[3], 4, true), (&[1, 5], 3, false)];
    for (crashed, follower, is_early) in table {
        let mut cluster = nine_distant_voters();
        let voters = start(&mut cluster).await;
        crashed.iter().for_each(|voter| voters[*voter].node.process.crash());
        // This outlasts the timeout of a link, so those that carry only notices must stay up.
        for _ in 0..100 {
            sleep(Duration::from_millis(100)).await;
            let delay = apply_delay_ms(&voters[0], &voters[follower]).await;
            assert!(
                if is_early { 75..100 } else { 225..250 }.contains(&delay),
                "without {crashed:?}: {delay} ms"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn follower_waits_for_the_leader_until_the_membership_is_committed() {
    let mut cluster = distant_datacenters();
    let voters = start(&mut cluster).await;
    let (leader, follower, old) = (&voters[0], &voters[1], voters[2].id);
    let mut applied = follower.group.applied();
    let before = *applied.borrow();
    begin_replacement(&mut cluster, old, NEW, &voters);
    let _new = new_voter(&mut cluster, NEW).await;
    // The leader and the follower are a majority of each of these memberships.
    for (index, membership) in (before + 1..).zip(["learner", "joint", "final"]) {
        let has_applied = applied.wait_for(|applied| *applied >= index);
        timeout_at(within(60_000), has_applied).await.expect(membership).expect("the group runs");
        assert!(*leader.group.applied().borrow() >= index, "the {membership} membership was committed early");
    }
    assert!(apply_delay_ms(leader, follower).await < 100, "early commits resume");
    assert!(!follower.group.voters().contains(&old), "the replacement has ended");
}

#[tokio::test(start_paused = true)]
async fn early_commit_after_the_leaders_crash_does_not_suppress_the_election() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    for id in cluster.ids().into_iter().skip(1) {
        cluster.disks.insert(id, MemoryStorage::new().with_sync_latency(Duration::from_millis(80)));
    }
    let voters = start(&mut cluster).await;
    let (mut first, mut second) = (voters[1].group.leadership(), voters[2].group.leadership());
    let (term, start) = (first.borrow().term, Instant::now());
    // After 40 ms, both followers have the entry and the notice, but have not finished their fsync.
    voters[0].group.propose(entry(1), within(40)).await.expect_err("no follower has responded");
    voters[0].node.process.crash();
    next_applied(&voters[1]).await;
    assert_eq!(first.borrow().term, term, "the follower has committed early");
    tokio::select! {
        biased;
        _ = first.wait_for(|current| current.term > term) => {}
        _ = second.wait_for(|current| current.term > term) => {}
    }
    // The early commit has renewed openraft's lease, which is much longer.
    assert!(start.elapsed() < Duration::from_millis(760), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn wrong_notices_do_not_stop_early_commits() {
    let mut cluster = distant_datacenters();
    let voters = start(&mut cluster).await;
    let id = |leader| Some(RaftLogId { leader, index: 1_000 });
    for last in [None, id(None), id(Some(RaftLeader { term: 99, node: voters[0].id.0 }))] {
        let notice = Body::Durable(RaftDurable { last, ..RaftDurable::default() });
        exchange(&voters[1], voters[0].node.ctx.envelope(), notice).await.unwrap();
    }
    assert!(apply_delay_ms(&voters[0], &voters[1]).await < 100);
}
