//! Runs the production code of all five services in three datacenters.

use std::sync::Arc;
use std::time::Duration;

use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Load, MapBuilder};

/// Interval between the pushes of one publisher.
const PUSH_INTERVAL: Duration = Duration::from_millis(200);

async fn start(world: &World) -> (Cluster, Load) {
    let map = MapBuilder::three_datacenters().build();
    let cluster = Cluster::start(world, &map).await;
    let log_world = world.clone();
    let log = Arc::new(move |line: String| log_world.log(line));
    let process = cluster.clients().process();
    let load = Load::start(&process, "smoke", &cluster.clients_everywhere(), PUSH_INTERVAL, log).await;
    (cluster, load)
}

/// Runs without faults, and asserts that no warning or error is logged.
async fn no_faults(world: World) {
    let (cluster, load) = start(&world).await;
    load.wait_for_acks(60).await;
    load.stop_and_verify().await;
    cluster.assert_alive();
    for level in [" WARN ", "ERROR "] {
        assert_eq!(world.history.lines_with(level), Vec::<String>::new());
    }
}

#[test]
fn healthy_cluster_logs_no_warnings() {
    Simulation::check(2, no_faults);
}

/// Pushes and pops at every datacenter while sea is cut off, and after it was healed.
async fn a_datacenter_is_cut_off(world: World) {
    let (cluster, load) = start(&world).await;
    load.wait_for_acks(30).await;
    cluster.cut_off("sea");
    load.wait_for_acks(60).await;
    tokio::time::sleep(Duration::from_secs(7)).await;
    cluster.heal();
    load.wait_for_acks(30).await;
    load.stop_and_verify().await;
    cluster.assert_alive();
}

#[test]
fn delivery_order_survives_datacenter_partition() {
    Simulation::check(2, a_datacenter_is_cut_off);
}

/// Crashes and restarts one node of each role in turn.
async fn one_of_each_kind_crashes(world: World) {
    let (mut cluster, load) = start(&world).await;
    let datacenters = ["nyc", "mci", "sea"];
    for kind in ["message-store-1", "message-id-1", "subscription-position-1", "push-1", "pop-1"] {
        let datacenter = world.random.pick(&datacenters).expect("three");
        let victim = format!("{datacenter}-{kind}");
        load.wait_for_acks(15).await;
        cluster.crash(&victim);
        load.wait_for_acks(15).await;
        cluster.start_node(&victim);
        cluster.wait_until_ready().await;
    }
    load.stop_and_verify().await;
    cluster.assert_alive();
}

#[test]
fn acked_messages_survive_node_crashes() {
    Simulation::check(2, one_of_each_kind_crashes);
}

/// Crashes all nodes at once under load.
async fn all_power_fails(world: World) {
    let (mut cluster, load) = start(&world).await;
    load.wait_for_acks(30).await;
    let names: Vec<String> = cluster.names().map(str::to_owned).collect();
    names.iter().for_each(|name| cluster.crash(name));
    for name in &names {
        cluster.start_node(name);
    }
    cluster.wait_until_ready().await;
    load.wait_for_acks(30).await;
    load.stop_and_verify().await;
    cluster.assert_alive();
}

#[test]
fn acked_messages_survive_power_failure() {
    Simulation::check(2, all_power_fails);
}
