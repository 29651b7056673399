//! Moves a backlog of small messages to a dead-letter topic, with round trips of 150 ms.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use trunkline_api::v1::{AckMode, DeadLetterPolicy, SubscriptionOptions};
use trunkline_rpc::process::TaskGuard;
use trunkline_simulation::calls::{Subscription, push_backlog, read};
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder};
use trunkline_types::Partition;

const TOPIC: &str = "jobs";
const WORKERS: Subscription<'_> = Subscription { topic: TOPIC, consumer: "workers" };
const DEAD: &str = "jobs-failed";
const BACKLOG: usize = 8_000;
const ROUND_TRIP: Duration = Duration::from_millis(150);
/// The lowest acceptable average, which includes the time to deliver and nack the messages.
const MOVED_PER_ROUND_TRIP_MIN: usize = 160;

/// Starts a cluster with a backlog of 100-byte messages, and a subscription that allows one attempt.
async fn start(world: &World) -> Cluster {
    let map = MapBuilder::three_datacenters().round_trips(150).groups(4, 2).build();
    let cluster = Cluster::start(world, &map).await;
    let client = cluster.clients_everywhere().remove(0);
    for topic in [TOPIC, DEAD] {
        client.create_topic(topic).await.expect("no fault is active");
    }
    let options = SubscriptionOptions {
        ack_mode: AckMode::Explicit.into(),
        dead_letter: Some(DeadLetterPolicy { topic: DEAD.to_owned(), attempts: 1, ..Default::default() }),
        ..SubscriptionOptions::default()
    };
    WORKERS.create(&client, options).await.expect("no fault is active");
    push_backlog(&[client], TOPIC, BACKLOG, 100).await;
    cluster
}

/// Starts a consumer that nacks every message.
fn nack_everything(cluster: &Cluster, client: Client) -> TaskGuard {
    let consume = async move {
        loop {
            match WORKERS.pop(&client).await {
                // If the nack fails, the messages are delivered again.
                Ok(deliveries) => drop(WORKERS.nack(&client, &deliveries, None).await),
                Err(_) => sleep(ROUND_TRIP).await,
            }
        }
    };
    cluster.clients().process().spawn("consume", consume).abort_on_drop()
}

/// Reads the dead-letter topic.
struct Reader {
    client: Client,
    /// The original ID of each dead letter so far, in the order of the dead-letter topic.
    ids: Vec<usize>,
}

impl Reader {
    async fn read(&mut self) {
        let page = read(&self.client, DEAD, Partition::FIRST, self.ids.len() as u64 + 1).await;
        for received in page.expect("this server is running") {
            let attributes = received.message.unwrap_or_default().attributes;
            self.ids.push(attributes["trunkline-dead-letter-message-id"].parse().expect("a number"));
        }
    }

    /// Reads until there are `count` dead letters.
    async fn wait_for(&mut self, count: usize) {
        let reading = async {
            while self.ids.len() < count {
                self.read().await;
            }
        };
        let finished = timeout(Duration::from_secs(60), reading).await;
        assert!(finished.is_ok(), "only {} of {count} messages have moved", self.ids.len());
    }

    /// Waits for late duplicates, and asserts that each message of the backlog has moved once.
    async fn assert_exactly_once(mut self) {
        sleep(Duration::from_secs(10)).await;
        self.read().await;
        assert_eq!(self.ids.len(), BACKLOG);
        self.ids.sort_unstable();
        assert!(self.ids.into_iter().eq(1..=BACKLOG), "a message is missing, and another has moved twice");
    }
}

async fn moves_backlog(world: World) {
    let cluster = start(&world).await;
    let client = cluster.clients_everywhere().remove(0);
    let started = Instant::now();
    let _consumer = nack_everything(&cluster, client.clone());
    let mut reader = Reader { client, ids: Vec::new() };
    reader.wait_for(BACKLOG).await;
    let took = started.elapsed();
    let round_trips_max = u32::try_from(BACKLOG / MOVED_PER_ROUND_TRIP_MIN).expect("small");
    assert!(took <= ROUND_TRIP * round_trips_max, "moving {BACKLOG} messages took {took:?}");
    reader.assert_exactly_once().await;
}

#[test]
fn backlog_moves_to_dead_letter_topic_quickly() {
    Simulation::check(1, moves_backlog);
}

/// Crashes the dispatcher when the first dead letters are readable. Others are then in flight, or not yet
/// acknowledged in the position group.
async fn dispatcher_crashes(world: World) {
    let mut cluster = start(&world).await;
    let [nyc, mci] = ["nyc", "mci"].map(|name| cluster.client(&name.into(), &name.into()));
    let consumer = nack_everything(&cluster, nyc);
    let mut reader = Reader { client: mci.clone(), ids: Vec::new() };
    reader.wait_for(1).await;
    drop(consumer);
    cluster.crash("nyc-pop-1");
    let _consumer = nack_everything(&cluster, mci);
    reader.wait_for(BACKLOG).await;
    reader.assert_exactly_once().await;
}

#[test]
fn backlog_moves_once_despite_dispatcher_crash() {
    Simulation::check(1, dispatcher_crashes);
}
