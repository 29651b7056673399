//! Checks the latency budgets of ARCHITECTURE.md in simulated time, which shows how many WAN round trips a
//! message needs before it is readable. `make bench` measures the overhead of real machines.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, interval, sleep};
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder, eventually};
use trunkline_types::ClusterMap;
use trunkline_wire::v1::{AckLevel, ReadRequest, pop_service};

/// Enough topics to give each group some.
const TOPICS: u32 = 8;
/// Interval between the pushes of one publisher. Each topic has one publisher per datacenter.
const PACE: Duration = Duration::from_millis(97);
/// Time for every session to move to the nearest voter.
const WARM: Duration = Duration::from_secs(3);
const MEASURED: Duration = Duration::from_secs(5);
const PUSH: Duration = Duration::from_secs(5);
/// Budget for a push that waits for no other datacenter: two disk writes and two hops.
const LOCAL_MS: u128 = 10;
/// Budget on top of the WAN delay: one batch interval each for the report, the assignment and the order
/// events, half an interval for the commit notification, and disk writes.
const TICKS_MS: u128 = 60;

/// Latency samples in milliseconds, by label.
#[derive(Clone, Default)]
struct Figures(Arc<Mutex<BTreeMap<String, Vec<u128>>>>);

impl Figures {
    fn add(&self, what: String, took: Duration) {
        self.0.lock().expect("the lock is not poisoned").entry(what).or_default().push(took.as_millis());
    }

    /// Asserts that all samples whose label starts with `label` are within `min..=max`.
    fn check(&self, what: &str, least: u128, most: u128) {
        let figures = self.0.lock().expect("the lock is not poisoned");
        let mut found = 0;
        for (name, all) in figures.iter().filter(|(name, _)| name.starts_with(what)) {
            let (low, high) = (all.iter().min().expect("one"), all.iter().max().expect("one"));
            assert!(*low >= least && *high <= most, "{name}: {low} to {high} ms, allowed {least} to {most}");
            found += 1;
        }
        assert!(found >= 3, "{what} was measured in every datacenter");
    }
}

/// Pushes messages whose payloads contain the origin and the send time.
async fn publish(client: Client, topic: String, level: AckLevel, begun: Instant, figures: Figures) {
    let mut ticks = interval(PACE);
    loop {
        ticks.tick().await;
        let at = begun.elapsed();
        let payload = format!("{} {}", client.name(), at.as_micros());
        client.push(&topic, &payload, level, PUSH).await.expect("all is well");
        if at > WARM {
            figures.add(format!("{level:?} at {}", client.name()), begun.elapsed() - at);
        }
    }
}

async fn read(client: Client, topic: String, begun: Instant, figures: Figures) {
    let mut from = 1;
    loop {
        let wait = PUSH.try_into().ok();
        let request = ReadRequest { topic: topic.clone(), from, wait, ..ReadRequest::default() };
        let response = client.call(pop_service::READ, &request).await.expect("all is well");
        from = response.next;
        for received in response.messages {
            let payload = received.message.unwrap_or_default().payload;
            let text = String::from_utf8_lossy(&payload).into_owned();
            let (origin, sent) = text.split_once(' ').expect("as it was pushed");
            let sent = Duration::from_micros(sent.parse().expect("a number"));
            if sent > WARM {
                figures.add(format!("{origin} to {}", client.name()), begun.elapsed() - sent);
            }
        }
    }
}

async fn measure(world: &World, map: &ClusterMap) -> Figures {
    let cluster = Cluster::start(world, map).await;
    let clients = cluster.clients_everywhere();
    let (begun, figures) = (Instant::now(), Figures::default());
    let process = cluster.clients().process();
    let mut tasks = Vec::new();
    for number in 0..TOPICS {
        let topic = format!("topic-{number}");
        clients[0].create_topic(&topic).await.expect("all is well");
        // Stagger the publishers over the push interval so that they do not wait for the same batch.
        sleep(PACE / TOPICS).await;
        let level = if number % 2 == 0 { AckLevel::Local } else { AckLevel::Ordered };
        for client in &clients {
            let publish = publish(client.clone(), topic.clone(), level, begun, figures.clone());
            tasks.push(process.spawn("publish", publish).abort_on_drop());
            let read = read(client.clone(), topic.clone(), begun, figures.clone());
            tasks.push(process.spawn("read", read).abort_on_drop());
        }
    }
    sleep(WARM + MEASURED).await;
    figures
}

/// Measures with a round trip r of 150 ms. A message is readable 2 r after the push if the leader is outside
/// the origin datacenter, and after 2.5 r otherwise. The leader's own datacenter can read it half a round
/// trip earlier.
async fn pessimistic(world: World) {
    let map = MapBuilder::three_datacenters().round_trips(150).groups(4, 2).build();
    let figures = measure(&world, &map).await;
    figures.check("Local", 0, LOCAL_MS);
    figures.check("Ordered", 300, 300 + TICKS_MS);
    for datacenter in ["nyc", "mci", "sea"] {
        figures.check(&format!("{datacenter} to"), 225, 375 + TICKS_MS);
    }
}

#[test]
fn a_message_waits_for_the_wan_no_more_often_than_it_must_at_150_ms() {
    Simulation::check(1, pessimistic);
}

/// Measures with the real round trips (33, 70 and 72 ms) and leaders in New York and Kansas City. The worst
/// case is a report and a commit between those two (66 ms), plus the longest route to Seattle.
async fn measured(world: World) {
    let map = MapBuilder::three_datacenters().groups(4, 2).build();
    let figures = measure(&world, &map).await;
    figures.check("Local", 0, LOCAL_MS);
    for datacenter in ["nyc", "mci", "sea"] {
        figures.check(&format!("{datacenter} to"), 33, 105 + TICKS_MS);
    }
}

#[test]
fn a_message_waits_for_the_wan_no_more_often_than_it_must_at_the_measured_round_trips() {
    Simulation::check(1, measured);
}

/// Checks how soon a new topic is listed. The cluster is idle, so no later proposal carries the commit index
/// to the followers.
async fn listed(world: World) {
    let map = MapBuilder::three_datacenters().round_trips(150).groups(4, 2).build();
    let cluster = Cluster::start(&world, &map).await;
    let clients = cluster.clients_everywhere();
    let lists =
        async |client: &Client, topic| client.list_topics().await.expect("all is well").contains(&topic);
    for (number, creator) in (0..TOPICS).zip(clients.iter().cycle()) {
        let topic = format!("topic-{number}");
        creator.create_topic(&topic).await.expect("all is well");
        let created = Instant::now();
        assert!(lists(creator, topic.clone()).await, "{topic} at {}, where it was created", creator.name());
        for client in &clients {
            let (within, what) = (Duration::from_secs(1), format!("{topic} at {}", client.name()));
            eventually(within, &what, async || lists(client, topic.clone()).await.then_some(())).await;
            assert!(created.elapsed() < within, "{what}");
        }
    }
}

#[test]
fn a_topic_is_listed_at_once_where_it_was_created_and_anywhere_within_a_second() {
    Simulation::check(1, listed);
}
