//! Counts the frames that nodes exchange per message, and their fsyncs. Each frame costs a wake-up, system calls and HTTP/2
//! processing on both sides, and at the planned peak frames account for most of the CPU time
//! (docs/benchmarks/README.md). Run with `-- --nocapture` to print the table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{interval, sleep};
use trunkline_api::v1::AckLevel;
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::services::{NoHooks, Options, Ticks};
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder};
use trunkline_types::Role;
use trunkline_types::limits::STANDBY_INTERVAL;

const TOPICS: usize = 4;
/// Push interval of each of the three publishers. Together they send 723 messages per second, the required
/// peak.
const PUSH_INTERVAL: Duration = Duration::from_nanos(3_000_000_000 / 723);
const WARM_UP: Duration = Duration::from_secs(3);
const MEASURED: Duration = Duration::from_secs(4);
const PUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on the frames of all nodes for one message that is stored on six disks and popped in three
/// datacenters.
const FRAMES_PER_MESSAGE_MAX: f64 = 11.0;
/// Limit on the frames per second in an idle cluster. The metadata long polls of the six push and pop servers
/// account for 45.
const IDLE_FRAMES_MAX: f64 = 333.0;

/// Limits on the frames per second in an idle cluster with nine voters per group, by number of groups of each kind.
///
/// Each node that leads any group exchanges 80 frames per second with its peers, so that part stops growing once all
/// 18 voters lead. Separate heartbeats for 64 + 64 groups would take 10,240. The stores' sessions and one scan of
/// all groups add the rest.
const NINE_VOTERS_IDLE_FRAMES_MAX: [(u16, f64); 2] = [(2, 752.0), (64, 3_300.0)];

/// Number of topics in the polling test. Each has ten rarely popped subscriptions, as in the requirements,
/// and there are too few topics to gain much from batching.
const POLLED_TOPICS: u32 = 100;
const POLLED_SUBSCRIPTIONS: u32 = 10 * POLLED_TOPICS;
const POLL_INTERVAL: Duration = Duration::from_secs(25);
const POLLED_PUSH_INTERVAL: Duration = Duration::from_millis(69);
/// One period of the sweep for deleted topics, whose burst of lookups would distort a shorter measurement.
const POLLS_MEASURED: Duration = Duration::from_secs(30);
/// Limit on the frames for one pop of three or four messages, including pushing and ordering them.
const FRAMES_PER_POP_MAX: f64 = 22.0;

fn topic(number: usize) -> String {
    format!("topic-{}", number % TOPICS)
}

fn polled_topic(number: u32) -> String {
    format!("polled-{}", number % POLLED_TOPICS)
}

async fn publish(client: Client, process: trunkline_rpc::Process) {
    let mut ticks = interval(PUSH_INTERVAL);
    for number in 0.. {
        ticks.tick().await;
        let client = client.clone();
        process.spawn("push", async move {
            client
                .push(&topic(number), "a message", AckLevel::Local, PUSH_TIMEOUT)
                .await
                .expect("no fault is active");
        });
    }
}

/// Acknowledges the tokens of the previous pop, pops, and returns the new tokens.
async fn pop(client: &Client, topic: &str, consumer: &str, previous: Vec<Bytes>) -> Vec<Bytes> {
    let popped = client.pop(topic, consumer, previous).await.expect("no fault is active");
    popped.deliveries.into_iter().map(|delivery| delivery.token).collect()
}

async fn subscribe(client: Client, topic: String) {
    let consumer = format!("at-{}", client.name());
    client.subscribe(&topic, &consumer).await.expect("no fault is active");
    let mut previous = Vec::new();
    loop {
        previous = pop(&client, &topic, &consumer, previous).await;
    }
}

/// Polls one of the [`POLLED_SUBSCRIPTIONS`] subscriptions. Their pops are spread evenly over time.
async fn poll(client: Client, number: u32) {
    let (topic, consumer) = (polled_topic(number), format!("polls-{number}"));
    client.subscribe(&topic, &consumer).await.expect("no fault is active");
    sleep(POLL_INTERVAL / POLLED_SUBSCRIPTIONS * number).await;
    let mut ticks = interval(POLL_INTERVAL);
    let mut previous = Vec::new();
    loop {
        ticks.tick().await;
        previous = pop(&client, &topic, &consumer, previous).await;
    }
}

/// Measures the frames per second between nodes for `duration`, by method and direction.
async fn rates(world: &World, duration: Duration) -> BTreeMap<String, f64> {
    let before = world.network.delivery_counts();
    sleep(duration).await;
    let after = world.network.delivery_counts();
    let rate = |((path, to_callee), count): (&(&str, bool), &u64)| {
        let count = count - before.get(&(*path, *to_callee)).unwrap_or(&0);
        let direction = if *to_callee { "→" } else { "←" };
        #[allow(clippy::cast_precision_loss, reason = "a few thousand")]
        let rate = count as f64 / duration.as_secs_f64();
        (format!("{direction} {path}"), rate)
    };
    after.iter().filter(|((path, _), _)| path.contains("internal")).map(rate).collect()
}

/// Prints the rates divided by `per`, largest first, and returns their sum.
fn total(label: &str, rates: &BTreeMap<String, f64>, per: f64) -> f64 {
    let total = rates.values().sum::<f64>() / per;
    eprintln!("{total:8.2}  {label}");
    let mut by_size: Vec<_> = rates.iter().collect();
    by_size.sort_by(|a, b| b.1.total_cmp(a.1));
    by_size
        .iter()
        .filter(|(_, rate)| **rate > 0.0)
        .for_each(|(name, rate)| eprintln!("{:8.2}    {name}", *rate / per));
    total
}

/// Starts a cluster of busy nodes, and returns it with its idle frame rate per second.
async fn idle_cluster(world: &World) -> (Cluster, f64) {
    let map = MapBuilder::three_datacenters().groups(4, 4).build();
    let options = Options { ticks: Ticks::Always, ..Options::default() };
    let cluster = Cluster::start_with(world, &map, Arc::new(NoHooks), options).await;
    sleep(WARM_UP).await;
    let idle = total("frames per second in an idle cluster", &rates(world, STANDBY_INTERVAL).await, 1.0);
    (cluster, idle)
}

async fn count(world: World) {
    let (cluster, idle) = idle_cluster(&world).await;
    let clients = cluster.clients_everywhere();
    let process = cluster.clients().process();
    let mut tasks = Vec::new();
    for number in 0..TOPICS {
        clients[0].create_topic(&topic(number)).await.expect("no fault is active");
        for client in &clients {
            let subscriber = subscribe(client.clone(), topic(number));
            tasks.push(process.spawn("subscriber", subscriber).abort_on_drop());
        }
    }
    for client in &clients {
        tasks.push(process.spawn("publisher", publish(client.clone(), process.clone())).abort_on_drop());
    }
    sleep(WARM_UP).await;
    let busy = rates(&world, MEASURED).await;
    let busy = total("frames for each message", &busy, 723.0);
    assert!(idle <= IDLE_FRAMES_MAX, "{idle:.0} frames per second in an idle cluster");
    assert!(busy <= FRAMES_PER_MESSAGE_MAX, "{busy:.1} frames for each message");
}

async fn count_idle_nine_voters(world: World, groups: u16, frames_max: f64) {
    let nodes =
        MapBuilder::three_datacenters().nodes(Role::MessageId, 3).nodes(Role::SubscriptionPosition, 3);
    let map = nodes.voters(3).buckets(256).groups(groups, groups).build();
    let _cluster = Cluster::start(&world, &map).await;
    sleep(WARM_UP).await;
    let label =
        format!("frames per second in an idle cluster with {groups} + {groups} groups of nine voters");
    let idle = total(&label, &rates(&world, STANDBY_INTERVAL).await, 1.0);
    assert!(idle <= frames_max, "{idle:.0} {label}");
}

async fn count_polled(world: World) {
    let (cluster, idle) = idle_cluster(&world).await;
    let clients = cluster.clients_everywhere();
    let process = cluster.clients().process();
    for number in 0..POLLED_TOPICS {
        clients[0].create_topic(&polled_topic(number)).await.expect("no fault is active");
    }
    let polls = (0..POLLED_SUBSCRIPTIONS)
        .zip(clients.iter().cycle())
        .map(|(number, client)| process.spawn("polled", poll(client.clone(), number)).abort_on_drop());
    let _polls: Vec<_> = polls.collect();
    let publisher = async move {
        let mut ticks = interval(POLLED_PUSH_INTERVAL);
        for (number, client) in (0..).zip(clients.iter().cycle()) {
            ticks.tick().await;
            client
                .push(&polled_topic(number), "a message", AckLevel::Local, PUSH_TIMEOUT)
                .await
                .expect("no fault is active");
        }
    };
    let _publisher = process.spawn("publisher", publisher).abort_on_drop();
    sleep(3 * POLL_INTERVAL).await;
    let busy = rates(&world, POLLS_MEASURED).await;
    let pops = f64::from(POLLED_SUBSCRIPTIONS) / POLL_INTERVAL.as_secs_f64();
    let per_pop = total("frames for each pop, with the idle ones", &busy, pops) - idle / pops;
    assert!(per_pop <= FRAMES_PER_POP_MAX, "{per_pop:.1} frames for each pop");
}

/// Pushes at the required peak, with nine voters per group and the ticks of production, on machines of unlimited speed.
async fn count_fsyncs(world: World) {
    let map = MapBuilder::three_datacenters().nodes(Role::MessageId, 3).nodes(Role::SubscriptionPosition, 3);
    let options = Options { ticks: Ticks::ByTraffic, ..Options::default() };
    let map = map.voters(3).groups(1, 1).build();
    let cluster = Cluster::start_with(&world, &map, Arc::new(NoHooks), options).await;
    let (clients, process) = (cluster.clients_everywhere(), cluster.clients().process());
    for number in 0..TOPICS {
        clients[0].create_topic(&topic(number)).await.expect("no fault is active");
    }
    let start = |client| process.spawn("publisher", publish(client, process.clone())).abort_on_drop();
    let _publishers = Vec::from_iter(clients.into_iter().map(start));
    sleep(WARM_UP).await;
    let fsyncs = || {
        [Role::MessageStore, Role::MessageId]
            .map(|role| map.nodes_of(role).map(|node| cluster.disk(&node.name).syncs()).sum::<u64>())
    };
    let before = fsyncs();
    sleep(MEASURED).await;
    let after = fsyncs();
    let [stores, voters] = [0, 1].map(|role| (after[role] - before[role]) / MEASURED.as_secs());
    assert!(voters <= 9 * 20, "{voters} fsyncs per second on nine voters");
    assert!(
        stores + voters <= 723 * 9 / 10,
        "{stores} fsyncs per second on the stores, and {voters} on the voters"
    );
}

#[test]
fn fsyncs_per_message_are_bounded() {
    Simulation::check(1, count_fsyncs);
}

#[test]
fn frames_per_message_are_bounded() {
    Simulation::check(1, count);
}

mod slow {
    use super::*;

    #[test]
    fn idle_groups_share_frames() {
        for (groups, frames_max) in NINE_VOTERS_IDLE_FRAMES_MAX {
            Simulation::check(1, move |world| count_idle_nine_voters(world, groups, frames_max));
        }
    }

    #[test]
    fn frames_per_pop_are_bounded() {
        Simulation::check(1, count_polled);
    }
}
