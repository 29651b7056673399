//! Checks that work moves away from a store or a voter with a slow disk, and returns.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_api::v1::AckLevel;
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::services::{NoHooks, Options, Ticks};
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder};
use trunkline_types::Role;

/// Enough topics to make each store the primary of some.
const TOPICS: u32 = 16;
const PUSH_INTERVAL: Duration = Duration::from_millis(20);
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
const SLOW_FSYNC: Duration = Duration::from_millis(500);
const FAST_FSYNC: Duration = Duration::from_millis(1);

/// Pushes in an open loop for `seconds`. Returns the duration of the slowest push, or `None` if one fails.
async fn slowest_push(client: &Client, level: AckLevel, seconds: u32) -> Option<Duration> {
    let pushes = (0..50 * seconds).map(|number| async move {
        sleep(PUSH_INTERVAL * number).await;
        let started = Instant::now();
        let pushed = client.push(&format!("topic-{}", number % TOPICS), "message", level, PUSH_TIMEOUT).await;
        pushed.ok().map(|_| started.elapsed())
    });
    join_all(pushes).await.into_iter().try_fold(Duration::ZERO, |slowest, took| Some(slowest.max(took?)))
}

/// Slows down the disk of the first node of `role` in the datacenter of the ordering group's leader, and pushes there.
async fn slow_disk(world: World, role: Role, level: AckLevel) {
    let map = MapBuilder::three_datacenters().groups(1, 1).build();
    let options = Options { ticks: Ticks::ByTraffic, ..Options::default() };
    let cluster = Cluster::start_with(&world, &map, Arc::new(NoHooks), options).await;
    let datacenter = &trunkline_placement::voters(&map, trunkline_types::GroupId::ordering(0))[0].datacenter;
    let sick =
        map.nodes_of(role).find(|node| node.datacenter == *datacenter).expect("each role is everywhere");
    let set_fsync = |latency| drop(cluster.disk(&sick.name).clone().with_sync_latency(latency));
    let is_slow = || cluster.running(&sick.name).node.ctx.load.disk().is_slow();
    let client = cluster.client(datacenter, datacenter);
    slowest_push(&client, level, 5).await.expect("no fault is active");

    set_fsync(SLOW_FSYNC);
    slowest_push(&client, level, 5).await;
    let appended = || cluster.running(&sick.name).metric("message_store_records_appended_total");
    let appended_before = appended();
    let slowest = slowest_push(&client, level, 10).await;
    assert!(is_slow() && slowest.is_some_and(|took| took < SLOW_FSYNC), "{slowest:?}");
    assert_eq!(appended(), appended_before);

    set_fsync(FAST_FSYNC);
    slowest_push(&client, level, 20).await.expect("the return fails no push");
    assert!(!is_slow());
    assert!(role != Role::MessageStore || appended() > appended_before, "the store is a primary again");
}

#[test]
fn pushes_leave_a_slow_store_and_return() {
    Simulation::check(1, |world| slow_disk(world, Role::MessageStore, AckLevel::Local));
}

#[test]
fn ordered_pushes_do_not_wait_for_a_slow_leader() {
    Simulation::check(1, |world| slow_disk(world, Role::MessageId, AckLevel::Ordered));
}
