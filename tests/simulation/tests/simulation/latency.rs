//! Checks latency budgets in simulated time, which shows how many WAN round trips a
//! message needs before it is readable. `make bench` measures the overhead of real machines.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, interval, sleep};
use trunkline_api::v1::{AckLevel, ReadRequest, pop_service};
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::services::{NoHooks, Options, Ticks};
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder, eventually};
use trunkline_types::{ClusterMap, MutexExt as _, Role, TopicName};

/// Enough topics to give each group some.
const TOPICS: u32 = 8;
/// Interval between the pushes of one publisher. Each topic has one publisher per datacenter.
const PUSH_INTERVAL: Duration = Duration::from_millis(97);
/// Time for every group's leadership to move to its preferred voter.
const BALANCING: Duration = Duration::from_secs(4);
/// Time for every session to move to the nearest voter.
const WARM_UP: Duration = Duration::from_secs(3);
const MEASURED: Duration = Duration::from_secs(5);
const PUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Budget for a push that waits for no other datacenter: two disk writes and two hops.
const LOCAL_MS: u128 = 10;
/// Budget on top of the WAN delay, for disk writes and for hops within a datacenter. It does not allow
/// waiting for ticks.
const BATCHING_MS: u128 = 15;

/// Latency samples in milliseconds, by label.
#[derive(Clone, Default)]
struct Latencies(Arc<Mutex<BTreeMap<String, Vec<u128>>>>);

impl Latencies {
    fn add(&self, label: String, took: Duration) {
        self.0.locked().entry(label).or_default().push(took.as_millis());
    }

    /// Asserts that all samples whose label starts with `label` are within `min..=max`, and that there are at least
    /// `labels_min` such labels.
    fn check(&self, label: &str, labels_min: usize, min: u128, max: u128) {
        let latencies = self.0.locked();
        let mut found = 0;
        for (name, all) in latencies.iter().filter(|(name, _)| name.starts_with(label)) {
            let (low, high) = (all.iter().min().expect("one"), all.iter().max().expect("one"));
            assert!(*low >= min && *high <= max, "{name}: {low} to {high} ms, allowed {min} to {max}");
            found += 1;
        }
        assert!(found >= labels_min, "{label} was measured in only {found} places");
    }
}

/// A topic, and the datacenter of its group's preferred leader.
#[derive(Clone)]
struct Topic {
    name: String,
    leader: String,
}

impl Topic {
    fn new(map: &ClusterMap, name: String) -> Self {
        let bucket = TopicName::new(name.as_str()).expect("the name is valid").bucket(map.buckets);
        let leader = trunkline_placement::voters(map, map.ordering_group(bucket))[0].datacenter.to_string();
        Self { name, leader }
    }

    fn role_of(&self, datacenter: &str) -> &'static str {
        if datacenter == self.leader { "leader" } else { "follower" }
    }
}

/// Pushes messages whose payloads contain the origin and the send time.
async fn publish(client: Client, topic: Topic, level: AckLevel, start: Instant, latencies: Latencies) {
    let mut ticks = interval(PUSH_INTERVAL);
    loop {
        ticks.tick().await;
        let at = start.elapsed();
        let payload = format!("{} {}", client.name(), at.as_micros());
        client.push(&topic.name, &payload, level, PUSH_TIMEOUT).await.expect("no fault is active");
        if at > WARM_UP {
            let role = topic.role_of(client.name());
            latencies.add(format!("{level:?} at {role} {}", client.name()), start.elapsed() - at);
        }
    }
}

async fn read(client: Client, topic: Topic, start: Instant, latencies: Latencies) {
    let mut from = 1;
    loop {
        let wait = PUSH_TIMEOUT.try_into().ok();
        let request = ReadRequest { topic: topic.name.clone(), from, wait, ..ReadRequest::default() };
        let response = client.call(pop_service::READ, &request).await.expect("no fault is active");
        from = response.next;
        for received in response.messages {
            let payload = received.message.unwrap_or_default().payload;
            let text = String::from_utf8_lossy(&payload).into_owned();
            let (origin, sent) = text.split_once(' ').expect("as it was pushed");
            let sent = Duration::from_micros(sent.parse().expect("a number"));
            if sent > WARM_UP {
                let (reader, took) = (client.name(), start.elapsed() - sent);
                latencies.add(format!("{origin} to {reader}"), took);
                latencies.add(format!("{} to {}", topic.role_of(origin), topic.role_of(reader)), took);
            }
        }
    }
}

async fn measure(world: &World, map: &ClusterMap) -> Latencies {
    let cluster = Cluster::start(world, map).await;
    sleep(BALANCING).await;
    let clients = cluster.clients_everywhere();
    let (start, latencies) = (Instant::now(), Latencies::default());
    let process = cluster.clients().process();
    let mut tasks = Vec::new();
    for number in 0..TOPICS {
        let topic = Topic::new(map, format!("topic-{number}"));
        clients[0].create_topic(&topic.name).await.expect("no fault is active");
        // Stagger the publishers over the push interval so that they do not wait for the same batch.
        sleep(PUSH_INTERVAL / TOPICS).await;
        let level = if number % 2 == 0 { AckLevel::Local } else { AckLevel::Ordered };
        for client in &clients {
            let publish = publish(client.clone(), topic.clone(), level, start, latencies.clone());
            tasks.push(process.spawn("publish", publish).abort_on_drop());
            let read = read(client.clone(), topic.clone(), start, latencies.clone());
            tasks.push(process.spawn("read", read).abort_on_drop());
        }
    }
    sleep(WARM_UP + MEASURED).await;
    latencies
}

/// Measures with a round trip of 150 ms. The budgets are those of ADR 42.
async fn pessimistic(world: World) {
    let map = MapBuilder::three_datacenters().round_trips(150).groups(4, 2).build();
    let latencies = measure(&world, &map).await;
    latencies.check("Local", 3, 0, LOCAL_MS);
    for (label, wan_ms) in [
        ("Ordered at follower", 150),
        ("Ordered at leader", 300),
        ("follower to follower", 150),
        ("follower to leader", 225),
        ("leader to follower", 225),
        ("leader to leader", 300),
    ] {
        latencies.check(label, 1, wan_ms, wan_ms + BATCHING_MS);
    }
    latencies.check("Ordered", 3, 150, 300 + BATCHING_MS);
    for datacenter in ["nyc", "mci", "sea"] {
        latencies.check(&format!("{datacenter} to"), 3, 150, 300 + BATCHING_MS);
    }
}

#[test]
fn latency_meets_budget_at_150_ms() {
    Simulation::check(1, pessimistic);
}

/// Measures with the real round trips (33, 70 and 72 ms) and leaders in New York and Kansas City. The worst
/// case is the round trip from Seattle to a leader in Kansas City.
async fn measured(world: World) {
    let map = MapBuilder::three_datacenters().groups(4, 2).build();
    let latencies = measure(&world, &map).await;
    latencies.check("Local", 3, 0, LOCAL_MS);
    for datacenter in ["nyc", "mci", "sea"] {
        latencies.check(&format!("{datacenter} to"), 3, 33, 72 + BATCHING_MS);
    }
}

/// Pushes one message at a time on busy nodes, so that its work follows a pause at every step.
async fn sparse_on_busy_machines(world: World) {
    let map = MapBuilder::three_datacenters().round_trips(150).groups(1, 1).build();
    let options = Options { ticks: Ticks::Always, ..Options::default() };
    let cluster = Cluster::start_with(&world, &map, Arc::new(NoHooks), options).await;
    sleep(BALANCING + WARM_UP).await;
    let topic = Topic::new(&map, "topic".to_owned());
    for client in cluster.clients_everywhere() {
        let mut took_ms = Vec::new();
        for _ in 0..9 {
            sleep(Duration::from_millis(130)).await;
            let started = Instant::now();
            client
                .push(&topic.name, "message", AckLevel::Ordered, PUSH_TIMEOUT)
                .await
                .expect("no fault is active");
            took_ms.push(started.elapsed().as_millis());
        }
        let wan_ms = if topic.leader == client.name() { 300 } else { 150 };
        // The first push creates the topic or opens a log, and another may directly follow a periodic Raft entry.
        let late = took_ms.iter().filter(|ms| **ms > wan_ms + BATCHING_MS).count();
        assert!(late <= 2, "{}: {took_ms:?} ms", client.name());
    }
}

#[test]
fn sparse_pushes_meet_budget_on_busy_machines() {
    Simulation::check(1, sparse_on_busy_machines);
}

/// Pushes only from the leader's datacenter, until the leader has moved away and a push takes one round trip.
async fn single_writer(world: World, voters: u16) {
    let builder = MapBuilder::three_datacenters().round_trips(150).groups(1, 1).voters(voters);
    let map = builder.nodes(Role::MessageId, voters).nodes(Role::SubscriptionPosition, voters).build();
    let mut options = Options::default();
    options.message_id.leader_window = Duration::from_secs(2);
    let cluster = Cluster::start_with(&world, &map, Arc::new(NoHooks), options).await;
    let Topic { name, leader } = Topic::new(&map, "topic".to_owned());
    let client = cluster.client(&leader.as_str().into(), &leader.as_str().into());
    let push_ms = async |level| {
        let started = Instant::now();
        client.push(&name, "message", level, PUSH_TIMEOUT).await.expect("no fault is active");
        started.elapsed().as_millis()
    };
    push_ms(AckLevel::Ordered).await;
    assert!(push_ms(AckLevel::Ordered).await >= 300, "the leader starts in the writer's datacenter");
    let load = async {
        loop {
            push_ms(AckLevel::Local).await;
            sleep(PUSH_INTERVAL / 2).await;
        }
    };
    let is_fast = async || (push_ms(AckLevel::Ordered).await <= 150 + BATCHING_MS).then_some(());
    tokio::select! {
        biased;
        () = eventually(Duration::from_secs(30), "a push in one round trip", is_fast) => {}
        () = load => {}
    }
}

#[test]
fn leader_moves_away_from_a_single_writer() {
    for voters in [1, 3] {
        Simulation::check(1, |world| single_writer(world, voters));
    }
}

/// Checks how soon a new topic is listed. The cluster is idle, so no later proposal carries the commit index
/// to the followers.
async fn listed(world: World) {
    let map = MapBuilder::three_datacenters().round_trips(150).groups(4, 2).build();
    let cluster = Cluster::start(&world, &map).await;
    let clients = cluster.clients_everywhere();
    let lists = async |client: &Client, topic| {
        client.list_topics().await.expect("no fault is active").contains(&topic)
    };
    for (number, creator) in (0..TOPICS).zip(clients.iter().cycle()) {
        let topic = format!("topic-{number}");
        creator.create_topic(&topic).await.expect("no fault is active");
        let created = Instant::now();
        assert!(lists(creator, topic.clone()).await, "{topic} at {}, where it was created", creator.name());
        for client in &clients {
            let (within, label) = (Duration::from_secs(1), format!("{topic} at {}", client.name()));
            eventually(within, &label, async || lists(client, topic.clone()).await.then_some(())).await;
            assert!(created.elapsed() < within, "{label}");
        }
    }
}

#[test]
fn new_topic_is_listed_promptly_everywhere() {
    Simulation::check(1, listed);
}

mod slow {
    use super::*;

    #[test]
    fn latency_meets_budget_on_real_wan() {
        Simulation::check(1, measured);
    }
}
