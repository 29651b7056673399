//! Runs three Raft nodes through network cuts and crashes.

use std::time::Duration;

use trunkline_simulation::raft::RaftCluster;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::network::Side;

async fn seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Isolates one node, restarts the second, and cuts the third off in one direction. The seed selects the
/// first node.
async fn cut_and_crash(world: World) {
    let mut cluster = RaftCluster::start(&world).await;
    let voters = cluster.voters();
    let first = usize::try_from(world.random.below(3)).expect("below three");
    seconds(3).await;
    let victim = Side::node(voters[first].name.clone());
    world.log(format_args!("{victim:?} is cut off"));
    world.network.cut(&victim, &Side::Others);
    seconds(4).await;
    world.network.heal_all();
    world.log("healed");
    seconds(2).await;
    let other = voters[(first + 1) % 3].clone();
    cluster.crash(&other);
    seconds(3).await;
    cluster.start_node(&other).await;
    seconds(3).await;
    let last = voters[(first + 2) % 3].clone();
    world.network.cut_one_way(&Side::node(last.name.clone()), &Side::Others);
    seconds(1).await;
    world.network.heal_all();
    cluster.check().await;
}

#[test]
fn commits_survive_cut_and_crash() {
    Simulation::check_first(5, 6, cut_and_crash);
}

/// Crashes all nodes at once. They must recover from their synced data.
async fn power_fails(world: World) {
    let mut cluster = RaftCluster::start(&world).await;
    let voters = cluster.voters();
    for _ in 0..3 {
        seconds(4).await;
        voters.iter().for_each(|node| cluster.crash(node));
        seconds(1).await;
        for node in &voters {
            cluster.start_node(node).await;
        }
    }
    seconds(4).await;
    cluster.check().await;
}

#[test]
fn commits_survive_power_failure() {
    Simulation::check_first(5, 6, power_fails);
}
