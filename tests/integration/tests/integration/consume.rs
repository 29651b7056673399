//! Tests Consume over gRPC. Clients in two datacenters share the keys of one subscription while a server
//! stops and a poison message is dead-lettered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;
use trunkline_api::v1::{
    AckLevel, AckMode, DeadLetterPolicy, Earliest, Message, StartPosition, SubscriptionOptions,
    start_position,
};
use trunkline_client::{ConsumeOptions, Consumer, Delivery, Event, Options};
use trunkline_integration::TestCluster;
use trunkline_integration::connect::rust_client;

const TOPIC: &str = "orders";
const TIMEOUT: Duration = Duration::from_secs(30);
const KEYS: u64 = 20;
const MESSAGES: u64 = 400;
const POISON: &str = "poison";

fn options() -> SubscriptionOptions {
    SubscriptionOptions {
        start: Some(StartPosition { at: Some(start_position::At::Earliest(Earliest {})) }),
        ack_mode: AckMode::Explicit.into(),
        dead_letter: Some(DeadLetterPolicy {
            topic: "orders-dead".to_owned(),
            attempts: 3,
            ttl_expired: false,
        }),
        ..SubscriptionOptions::default()
    }
}

fn text(delivery: &Delivery) -> String {
    String::from_utf8_lossy(&delivery.message().payload).into_owned()
}

async fn next(consumer: &mut Consumer) -> Option<Delivery> {
    match timeout(TIMEOUT, consumer.next()).await.expect("in time")?.expect("no error") {
        Event::Message(delivery) => Some(delivery),
        Event::Expired { .. } => panic!("nothing expires here"),
    }
}

async fn poison_is_dead_lettered(dev: &TestCluster) -> bool {
    dev.at("nyc").read("orders-dead", 1).await.is_ok_and(|read| !read.messages.is_empty())
}

/// Consumes all messages. Returns the client, key and ID of each acknowledged delivery in order of arrival,
/// and the number of nacks.
async fn work(
    mut consumers: [Consumer; 2],
    dev: &TestCluster,
    mut done: BTreeSet<String>,
) -> (Vec<(usize, String, u64)>, u64) {
    let (mut acked, mut nacks) = (Vec::new(), 0);
    let [first, second] = &mut consumers;
    let mut stopped = false;
    while done.len() < usize::try_from(MESSAGES).expect("few") {
        let (client, delivery) = tokio::select! {
            delivery = next(first) => (0, delivery),
            delivery = next(second) => (1, delivery),
        };
        let delivery = delivery.expect("it goes on");
        if text(&delivery) == POISON {
            nacks += 1;
            delivery.nack();
            continue;
        }
        acked.push((client, delivery.message().key.clone(), delivery.id()));
        done.insert(text(&delivery));
        drop(delivery.ack());
        // Stop the server only after dead-lettering, because a lost delivery of the poison message would
        // count as an attempt.
        if done.len() >= 150 && !stopped && poison_is_dead_lettered(dev).await {
            stopped = true;
            dev.cli(&["stop", "sea-pop"]);
        }
    }
    assert!(stopped, "the server went while there was work");
    (acked, nacks)
}

#[tokio::test]
async fn consumers_share_keys_through_server_loss() {
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options::default());
    // All datacenters are equally near on one machine, so configure this client to prefer Seattle.
    let sea_first = ["sea", "mci", "nyc"].map(|datacenter| dev.at(datacenter).clone());
    let sea = rust_client(&sea_first, Options { prefer_configured_order: true, ..Options::default() });
    client.subscribe(TOPIC, "workers", options()).await.expect("subscribed");
    let nyc = client.only("nyc").expect("an endpoint");
    let few = ConsumeOptions { messages_max: 10, ..ConsumeOptions::default() };
    let consumers = [nyc.consume(TOPIC, "workers", few), sea.consume(TOPIC, "workers", few)];
    for number in 0..MESSAGES {
        let (payload, key) = (number.to_string().into(), format!("key {}", number % KEYS));
        let message = Message { payload, key, ..Message::default() };
        client.push_one(TOPIC, message, AckLevel::Local).await.expect("pushed");
        if number == 10 {
            let message = Message { payload: POISON.into(), ..Message::default() };
            client.push_one(TOPIC, message, AckLevel::Local).await.expect("pushed");
        }
    }
    let (acked, nacks) = work(consumers, &dev, BTreeSet::new()).await;
    assert!(nacks >= 3, "{nacks}");
    // The first deliveries of a key are in order across both clients.
    let mut last: BTreeMap<&str, u64> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for (_, key, id) in acked.iter().filter(|(_, _, id)| seen.insert(*id)) {
        let before = last.insert(key, *id);
        assert!(before < Some(*id), "{key}: {id} after {before:?}");
    }
    let by_both: BTreeSet<usize> = acked.iter().map(|(client, _, _)| *client).collect();
    assert_eq!(by_both.len(), 2, "both had some");
    let dead = dev.cli(&["tail", "orders-dead", "--from", "earliest", "--max", "1", "--json"]);
    let dead: serde_json::Value = serde_json::from_str(dead.trim()).expect("one object");
    let attribute = |name: &str| dead["attributes"][format!("trunkline-dead-letter-{name}")].clone();
    assert_eq!(
        (&dead["payload"], attribute("reason"), attribute("attempts")),
        (&POISON.into(), "nack".into(), "3".into())
    );
    dev.cli(&["start", "sea-pop"]);
    dev.stop().await;
}
