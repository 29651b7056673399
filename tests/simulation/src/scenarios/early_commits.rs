//! Checks G21 with one script for each condition of an early commit (ADR 42), on bare Raft nodes.
//!
//! Most scripts put one member close to the leader and all others far away. That member then has each entry long before a
//! quorum does, so a wrong commit shows without a lucky crash.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_consensus::Options;
use trunkline_testkit::MapBuilder;
use trunkline_testkit::network::Side;
use trunkline_types::{ClusterMap, Node};

use super::setup::Setup;
use crate::raft::RaftCluster;
use crate::simulation::World;

/// The first one has the leader.
const DATACENTERS: [&str; 5] = ["nyc", "mci", "sea", "ewr", "lax"];
const FAR_MS: u32 = 150;
const NEAR_MS: u32 = 10;
/// Longer than the way to a near member, and shorter than the way to a far one.
const SLOW_FSYNC: Duration = Duration::from_millis(60);
/// Longer than a linearizable read.
const STALLED_FSYNC: Duration = Duration::from_millis(400);
const LOAD_DURATION: Duration = Duration::from_secs(3);
/// The time after which a cut has discarded the messages in flight.
const RESET: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(60);
/// A leader has at most 256 appends in flight. With one entry each, these entries take four round trips.
const STRANDED_ENTRIES: usize = 800;
/// A number of stranded entries that takes two round trips.
const COPIED_ENTRIES: usize = 300;
const STRANDED: &str = "stranded";

trunkline_testkit::named_enum! {
    /// A situation in which a shortcut of ADR 42 would be wrong.
    pub enum Script {
        /// A follower has each entry on disk before the leader does.
        SlowLeaderDisk = "slow leader disk",
        /// A follower gets each durability notice before it has the entry on disk.
        SlowFollowerDisk = "slow follower disk",
        /// Entries of an earlier term reach a majority and are then overwritten, as in Figure 8 of the Raft paper.
        EarlierTerm = "earlier term",
        /// Three voters grow to five.
        MembershipChange = "membership change",
        /// The leader and one follower are no majority.
        FiveVoters = "five voters",
        /// A learner has each entry before the followers do.
        Learner = "learner",
        /// A follower that lags reads just after the other one has committed early.
        LaggingReader = "lagging reader",
        /// Both followers propose the same bytes at the same time.
        EqualProposals = "equal proposals",
    }
}

/// Runs `script` until its first violation, and returns the violations.
///
/// # Panics
/// Panics if the group does not reach a state that the script needs.
pub(super) async fn run(Setup { world, hooks }: Setup, script: Script) -> Vec<String> {
    let first_map = match script {
        Script::EarlierTerm | Script::Learner | Script::EqualProposals => map(3, None),
        Script::FiveVoters => map(5, Some("mci")),
        _ => map(3, Some("mci")),
    };
    let mut options = Options::default();
    if script == Script::EarlierTerm {
        options.entries_per_append_max = 1;
    }
    let mut cluster = RaftCluster::start_idle(&world, first_map, options, hooks).await;
    let mut violations = cluster.violations();
    // A node that has committed wrongly may panic soon afterwards, which would hide the violation.
    tokio::select! {
        biased;
        _ = violations.wait_for(|found| !found.is_empty()) => {}
        () = Box::pin(run_script(&world, script, &mut cluster)) => {}
    }
    violations.borrow().clone()
}

/// Returns a map with one voter in each of `count` datacenters. Only `near` is close to the first.
fn map(count: usize, near: Option<&str>) -> ClusterMap {
    let builder = MapBuilder::with_datacenters(&DATACENTERS[..count]).round_trips(FAR_MS);
    match near {
        Some(near) => builder.round_trip(DATACENTERS[0], near, NEAR_MS).build(),
        None => builder.build(),
    }
}

async fn run_script(world: &World, script: Script, cluster: &mut RaftCluster) {
    let voters = cluster.voters();
    let (leader, second, third) = (&voters[0], &voters[1], &voters[2]);
    wait_until("the first leader", || cluster.term_led_by(leader).is_some()).await;
    // All members know the leader and have its first entry afterwards.
    cluster.check_logs().await;
    match script {
        Script::SlowLeaderDisk | Script::SlowFollowerDisk => {
            let slow = if script == Script::SlowLeaderDisk { leader } else { second };
            cluster.set_fsync_latency(slow, SLOW_FSYNC);
            run_load(cluster).await;
        }
        Script::EarlierTerm => overwrite_earlier_term(world, cluster).await,
        Script::MembershipChange => {
            cluster.start_load();
            for node in cluster.grow(map(5, Some("mci"))) {
                cluster.start_node(&node).await;
            }
            wait_until("five voters", || cluster.voter_count(leader) == 5).await;
            sleep(LOAD_DURATION).await;
        }
        Script::FiveVoters => run_load(cluster).await,
        Script::Learner => {
            // The first new node stays a learner, because the second one never starts.
            let added = cluster.grow(map(5, Some("ewr")));
            cluster.start_node(&added[0]).await;
            cluster.check_logs().await;
            run_load(cluster).await;
            assert_eq!(cluster.voter_count(leader), 3);
        }
        Script::LaggingReader => {
            cluster.set_fsync_latency(second, STALLED_FSYNC);
            for number in 0..20 {
                // The pause varies, because a heartbeat at the wrong moment brings the reader up to date.
                sleep(2 * STALLED_FSYNC + Duration::from_millis(world.random.below(300))).await;
                assert!(cluster.propose(third, format!("entry {number}")).await);
                assert!(cluster.confirm(second).await);
            }
        }
        Script::EqualProposals => {
            for _ in 0..5 {
                let proposals = [second, third].map(|node| cluster.propose(node, "equal".to_owned()));
                assert_eq!(join_all(proposals).await, [true, true]);
            }
        }
    }
    cluster.check_logs().await;
}

async fn run_load(cluster: &mut RaftCluster) {
    cluster.start_load();
    sleep(LOAD_DURATION).await;
}

/// The first leader and a second one each append entries that no other voter gets. The first returns and copies a part
/// of its entries to the third voter. The second then returns and overwrites them.
async fn overwrite_earlier_term(world: &World, cluster: &mut RaftCluster) {
    let mut others = cluster.voters();
    let first = others.remove(0);
    isolate(world, &first);
    let proposals = join_all((0..STRANDED_ENTRIES).map(|_| cluster.propose(&first, STRANDED.to_owned())));
    let has_appended = || cluster.count_durable(&first, STRANDED) == STRANDED_ENTRIES;
    tokio::select! {
        biased;
        () = wait_until("the stranded entries", has_appended) => {}
        _ = proposals => panic!("the leader has not appended the entries"),
    }
    cluster.crash(&first);

    wait_until("a second leader", || others.iter().any(|node| cluster.term_led_by(node).is_some())).await;
    others.sort_by_key(|node| cluster.term_led_by(node).is_none());
    let (second, third) = (&others[0], &others[1]);
    let second_term = cluster.term_led_by(second);
    lose(world, cluster, second).await;

    restart(world, cluster, &first).await;
    wait_until("a part of the entries on a majority", || {
        cluster.count_durable(third, STRANDED) >= COPIED_ENTRIES
    })
    .await;
    lose(world, cluster, &first).await;
    assert!(
        cluster.count_durable(third, STRANDED) < STRANDED_ENTRIES,
        "the entry of the new term may have arrived too"
    );

    restart(world, cluster, second).await;
    wait_until("the second leader's return", || cluster.term_led_by(second) > second_term).await;
    cluster.check_leader(second);
    restart(world, cluster, &first).await;
}

fn isolate(world: &World, node: &Node) {
    world.network.cut(&Side::node(node.name.clone()), &Side::Others);
}

/// Crashes `node` with its messages in flight, but lets it complete its fsyncs.
async fn lose(world: &World, cluster: &mut RaftCluster, node: &Node) {
    isolate(world, node);
    sleep(SLOW_FSYNC).await;
    cluster.crash(node);
    sleep(RESET).await;
}

async fn restart(world: &World, cluster: &mut RaftCluster, node: &Node) {
    world.network.heal(&Side::node(node.name.clone()), &Side::Others);
    cluster.start_node(node).await;
}

/// Polls often enough for the caller to act before a message that was sent meanwhile reaches a far member.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        sleep(Duration::from_millis(5)).await;
    }
}
