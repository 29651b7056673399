//! Checks in simulated time that the round trip of a position commit limits neither the throughput of a subscription
//! nor the latency of overlapping acks.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use trunkline_api::v1::{AckRequest, ConsumeRequest, pop_service};
use trunkline_simulation::calls::{Subscription, consume, push_backlog, tokens};
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder};

const TOPIC: &str = "backlog";
const BATCH: usize = 1_000;
const BACKLOG: usize = 100 * BATCH;
/// The time to drain the backlog at 31,000 messages per second, which includes the growth of the commit window. With
/// a fixed window of 1,000 messages, it takes 15 to 30 s.
const DRAIN_MAX: Duration = Duration::from_millis(3_200);
/// A streaming client acknowledges and returns credit after this many messages.
const ACK_EVERY: u32 = 64;

/// Starts a cluster with a round trip of 150 ms, and waits until `count` messages are readable everywhere.
async fn cluster_with_backlog(world: &World, count: usize) -> Cluster {
    let map = MapBuilder::three_datacenters().round_trips(150).groups(1, 1).build();
    let cluster = Cluster::start(world, &map).await;
    let clients = cluster.clients_everywhere();
    clients[0].create_topic(TOPIC).await.expect("no fault is active");
    push_backlog(&clients, TOPIC, count, 100).await;
    cluster
}

async fn pop(client: &Client, consumer: &str, previous: Vec<Bytes>) -> Vec<Bytes> {
    tokens(&client.pop(TOPIC, consumer, previous).await.expect("no fault is active").deliveries)
}

/// Returns the time from the first to the last delivery.
async fn drain_with_pops(client: &Client, consumer: &str) -> Duration {
    let mut previous = pop(client, consumer, Vec::new()).await;
    let (start, mut received) = (Instant::now(), previous.len());
    while received < BACKLOG {
        previous = pop(client, consumer, previous).await;
        received += previous.len();
    }
    start.elapsed()
}

/// Like [`drain_with_pops`], with a Consume stream that has little credit and sends many small requests.
async fn drain_with_stream(client: &Client, consumer: &str) -> Duration {
    let first = Subscription { topic: TOPIC, consumer }.consume_request(2_000, 1 << 30);
    let (sender, mut receiver) = consume(client, &first).await.expect("no fault is active");
    let (mut start, mut received, mut acks) = (None, 0, Vec::new());
    while received < BACKLOG {
        let response = receiver.next().await.expect("no fault is active").expect("the stream is open");
        assert_eq!(response.errors, []);
        start.get_or_insert_with(Instant::now);
        for delivery in response.deliveries {
            received += 1;
            acks.push(delivery.token);
            if acks.len() == ACK_EVERY as usize {
                let acks = std::mem::take(&mut acks);
                let request = ConsumeRequest { acks, credit_messages: ACK_EVERY, ..Default::default() };
                sender.send(&request).await.expect("no fault is active");
            }
        }
    }
    start.expect("a response has arrived").elapsed()
}

async fn drain(world: World) {
    let cluster = cluster_with_backlog(&world, BACKLOG).await;
    for client in &cluster.clients_everywhere() {
        let [pops, stream] = ["pops", "stream"].map(|kind| format!("{kind}-at-{}", client.name()));
        for consumer in [&pops, &stream] {
            client.subscribe(TOPIC, consumer).await.expect("no fault is active");
        }
        let took = [drain_with_pops(client, &pops).await, drain_with_stream(client, &stream).await];
        eprintln!("{BACKLOG} messages at {}, with pops and with a stream: {took:?}", client.name());
        assert!(took.iter().all(|took| *took <= DRAIN_MAX), "{took:?} at {}", client.name());
    }
}

async fn overlapping_acks(world: World) {
    let cluster = cluster_with_backlog(&world, BATCH).await;
    for client in &cluster.clients_everywhere() {
        let consumer = format!("at-{}", client.name());
        client.subscribe(TOPIC, &consumer).await.expect("no fault is active");
        let tokens = pop(client, &consumer, Vec::new()).await;
        let ack_after = async |delay_ms, token: &Bytes| {
            sleep(Duration::from_millis(delay_ms)).await;
            let (topic, consumer, start) = (TOPIC.to_owned(), consumer.clone(), Instant::now());
            let request = AckRequest { topic, consumer, tokens: vec![token.clone()], ..Default::default() };
            client.call(pop_service::ACK, &request).await.expect("no fault is active");
            start.elapsed()
        };
        // The first delay lets the commit that confirms the deliveries finish.
        let (first, second) = tokio::join!(ack_after(1_000, &tokens[0]), ack_after(1_020, &tokens[1]));
        assert!(second < first + Duration::from_millis(100), "{first:?} and {second:?} at {}", client.name());
    }
}

#[test]
fn overlapping_ack_waits_for_one_commit() {
    Simulation::check(1, overlapping_acks);
}

mod slow {
    use super::*;

    #[test]
    fn backlog_drains_quickly_at_150_ms() {
        Simulation::check(1, drain);
    }
}
