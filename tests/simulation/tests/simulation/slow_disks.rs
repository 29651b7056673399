//! Checks that work moves away from a store or a voter with a slow disk, and returns.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_api::status::{is_not_stored, reason, reason_of};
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

/// Starts three datacenters with one store each. Returns a client of nyc and one of mci.
async fn start_lone_stores(world: &World) -> (Cluster, [Client; 2]) {
    let map = MapBuilder::three_datacenters().nodes(Role::MessageStore, 1).groups(1, 1).build();
    let options = Options { ticks: Ticks::ByTraffic, ..Options::default() };
    let cluster = Cluster::start_with(world, &map, Arc::new(NoHooks), options).await;
    let clients = ["nyc", "mci"].map(|name| cluster.client(&name.into(), &name.into()));
    for client in &clients {
        slowest_push(client, AckLevel::Local, 5).await.expect("no fault is active");
    }
    (cluster, clients)
}

#[test]
fn slow_lone_store_sends_clients_to_another_datacenter_until_it_recovers() {
    // The store must also detect its slow disk while it only gets copies.
    for busy in [0, 1] {
        Simulation::check(1, move |world| async move {
            let (cluster, clients) = start_lone_stores(&world).await;
            let [nyc, mci] = &clients;
            let set_fsync =
                |latency| drop(cluster.disk("nyc-message-store-1").clone().with_sync_latency(latency));
            let is_ready = || cluster.running("nyc-push-1").is_ready();
            set_fsync(SLOW_FSYNC);
            slowest_push(&clients[busy], AckLevel::Local, 8).await;
            for _ in 0..3 {
                assert!(!is_ready());
                let pushed = nyc.push("topic-0", "message", AckLevel::Local, PUSH_TIMEOUT).await;
                let error = pushed.expect_err("the only store is slow");
                assert!(
                    is_not_stored(&error) && reason_of(&error).as_deref() == Some(reason::UNREACHABLE),
                    "{error:?}"
                );
                let slowest = slowest_push(mci, AckLevel::Local, 5).await;
                assert!(slowest.is_some_and(|took| took < SLOW_FSYNC), "{slowest:?}");
            }

            set_fsync(FAST_FSYNC);
            slowest_push(mci, AckLevel::Local, 20).await.expect("the return fails no push");
            assert!(is_ready());
            slowest_push(nyc, AckLevel::Local, 1).await.expect("the store is the primary again");
        });
    }
}

#[test]
fn lone_stores_that_are_all_slow_keep_their_pushes() {
    Simulation::check(1, |world| async move {
        let (cluster, clients) = start_lone_stores(&world).await;
        let stores = cluster.names_where(|node| node.role == Role::MessageStore);
        for store in &stores {
            drop(cluster.disk(store).clone().with_sync_latency(SLOW_FSYNC));
        }
        join_all(clients.iter().map(|client| slowest_push(client, AckLevel::Local, 10))).await;
        assert!(stores.iter().all(|store| !cluster.running(store).node.ctx.load.disk().is_slow()));
    });
}

#[test]
fn pushes_leave_a_slow_store_and_return() {
    Simulation::check(1, |world| slow_disk(world, Role::MessageStore, AckLevel::Local));
}

#[test]
fn ordered_pushes_do_not_wait_for_a_slow_leader() {
    Simulation::check(1, |world| slow_disk(world, Role::MessageId, AckLevel::Ordered));
}
