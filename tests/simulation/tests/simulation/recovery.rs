//! How long a datacenter's consumers wait for a message while a node fails or catches up.

#![allow(clippy::unwrap_used, reason = "the scenarios are tests, although only their callers have #[test]")]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use trunkline_api::v1::AckLevel;
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::services::{NoHooks, Options};
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, MapBuilder};
use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;

const TOPIC: &str = "t";
const GIVE_UP: Duration = Duration::from_secs(30);
const FRESH: Duration = Duration::from_secs(1);

/// A producer in mci and a consumer in sea.
struct Pair {
    producer: Client,
    consumer: Client,
    sent: u64,
    tokens: Vec<Bytes>,
}

impl Pair {
    async fn start(world: &World, options: Options) -> (Cluster, Self) {
        let map = MapBuilder::three_datacenters().build();
        let cluster = Cluster::start_with(world, &map, Arc::new(NoHooks), options).await;
        let [producer, consumer] = ["mci", "sea"].map(|name| cluster.client(&name.into(), &name.into()));
        consumer.create_topic(TOPIC).await.unwrap();
        consumer.subscribe(TOPIC, "c").await.unwrap();
        let mut pair = Self { producer, consumer, sent: 0, tokens: Vec::new() };
        pair.longest_delay(Duration::from_secs(6)).await;
        (cluster, pair)
    }

    /// Sends one message after the other for `period`. Returns the longest time from a push to its delivery.
    async fn longest_delay(&mut self, period: Duration) -> Duration {
        let (end, mut longest) = (Instant::now() + period, Duration::ZERO);
        while Instant::now() < end {
            let began = Instant::now();
            self.sent += 1;
            let payload = self.sent.to_string();
            // A push to a failing store can end with an unknown outcome.
            while self.producer.push(TOPIC, &payload, AckLevel::Local, GIVE_UP).await.is_err() {
                assert!(began.elapsed() < GIVE_UP, "the push fails");
                sleep(Duration::from_millis(50)).await;
            }
            while !self.pop().await.contains(&Bytes::from(payload.clone())) {
                assert!(began.elapsed() < GIVE_UP, "the message is not delivered");
            }
            longest = longest.max(began.elapsed());
            sleep(Duration::from_millis(200)).await;
        }
        longest
    }

    /// Returns the payloads of one pop, or none if it fails.
    async fn pop(&mut self) -> Vec<Bytes> {
        let Ok(popped) = self.consumer.pop(TOPIC, "c", self.tokens.clone()).await else {
            sleep(Duration::from_millis(50)).await;
            return Vec::new();
        };
        self.tokens = popped.deliveries.iter().map(|delivery| delivery.token.clone()).collect();
        popped
            .deliveries
            .into_iter()
            .map(|delivery| delivery.message.unwrap().message.unwrap().payload)
            .collect()
    }
}

/// The voter still responds to its stores, but receives nothing that is committed.
#[test]
fn stores_leave_isolated_voter() {
    Simulation::check(1, |world| async move {
        let (_cluster, mut pair) = Pair::start(&world, Options::default()).await;
        for other in ["nyc-message-id-1", "mci-message-id-1"] {
            world.network.cut(&Side::node("sea-message-id-1"), &Side::node(other));
        }
        let first = pair.longest_delay(Duration::from_secs(5)).await;
        assert!(first < 2 * DEFAULT_FAILURE_TIMEOUT, "{first:?}");
        let later = pair.longest_delay(Duration::from_secs(15)).await;
        assert!(later < FRESH, "the stores must not return to the voter: {later:?}");
    });
}

mod slow {
    use super::*;

    #[test]
    fn returning_store_delays_no_consumer() {
        // If the voters keep few order events, the store has to copy its index.
        for event_runs_kept in [None, Some(8)] {
            Simulation::check(1, |world| async move {
                let mut options = Options::default();
                options.message_id.event_history_max = event_runs_kept;
                let (mut cluster, mut pair) = Pair::start(&world, options).await;
                for store in ["sea-message-store-1", "sea-message-store-2"] {
                    cluster.crash(store);
                    pair.longest_delay(Duration::from_secs(125)).await;
                    cluster.start_node(store);
                    let delay = pair.longest_delay(Duration::from_secs(15)).await;
                    assert!(delay < FRESH, "{store}: {delay:?}");
                }
                cluster.assert_alive();
            });
        }
    }

    #[test]
    fn paused_node_costs_one_failure_timeout() {
        Simulation::check(1, |world| async move {
            let (cluster, mut pair) = Pair::start(&world, Options::default()).await;
            let mut slow = Vec::new();
            for name in cluster.names().filter(|name| cluster.node(name).role.is_stateful()) {
                let process = cluster.process(name).unwrap();
                process.pause();
                let paused = pair.longest_delay(Duration::from_secs(8)).await;
                process.resume();
                let resumed = pair.longest_delay(Duration::from_secs(6)).await;
                if paused.max(resumed) >= DEFAULT_FAILURE_TIMEOUT * 7 / 4 {
                    slow.push((name, paused, resumed));
                }
            }
            assert_eq!(slow, []);
        });
    }
}
