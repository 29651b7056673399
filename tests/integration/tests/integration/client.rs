//! Tests the Rust client over gRPC, including failover to another datacenter.

use std::time::Duration;

use tokio::time::timeout;
use trunkline_api::convert::timestamp;
use trunkline_api::status::{reason, reason_of};
use trunkline_api::v1::{
    AckLevel, Compression, Earliest, Header, Message, StartPosition, SubscriptionOptions, start_position,
};
use trunkline_client::{Client, ConsumeOptions, Event, Options, StreamOptions};
use trunkline_integration::connect::rust_client;
use trunkline_integration::{DATACENTERS, TestCluster, eventually};

const TOPIC: &str = "roaming";

fn message(text: &str) -> Message {
    Message { payload: text.to_owned().into(), ..Message::default() }
}

fn earliest() -> SubscriptionOptions {
    let start = Some(StartPosition { at: Some(start_position::At::Earliest(Earliest {})) });
    SubscriptionOptions { start, ..SubscriptionOptions::default() }
}

/// Pushes until an attempt is stored, and returns its payload. The client does not itself retry a push whose
/// outcome is unknown.
async fn push(client: &Client, text: &str) -> String {
    let mut attempt = 0;
    eventually(Duration::from_secs(10), "a push to be stored elsewhere", async || {
        attempt += 1;
        let text = format!("{text}, attempt {attempt}");
        client.push_one(TOPIC, message(&text), AckLevel::Local).await.ok().map(|_| text)
    })
    .await
}

#[tokio::test]
async fn client_fails_over_between_datacenters() {
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options::default());
    client.subscribe(TOPIC, "reader", earliest()).await.expect("subscribed");
    let mut subscriber = client.subscriber(TOPIC, "reader");
    let mut pushed = Vec::new();
    let mut popped = Vec::new();
    for datacenter in DATACENTERS {
        dev.cli(&["stop", &format!("{datacenter}-push")]);
        dev.cli(&["stop", &format!("{datacenter}-pop")]);
        for number in 0..5 {
            pushed.push(push(&client, &format!("{number} while {datacenter} has no servers")).await);
        }
        while popped.len() < pushed.len() {
            let response = subscriber.pop(100, Duration::from_secs(5)).await.expect("popped elsewhere");
            for received in response.deliveries.into_iter().filter_map(|delivery| delivery.message) {
                let payload = received.message.unwrap_or_default().payload;
                let text = String::from_utf8_lossy(&payload).into_owned();
                // Messages delivered before the dispatcher stopped may be redelivered.
                if pushed.contains(&text) && !popped.contains(&text) {
                    popped.push(text);
                }
            }
        }
        dev.cli(&["start", &format!("{datacenter}-push")]);
        dev.cli(&["start", &format!("{datacenter}-pop")]);
    }
    subscriber.ack().await.expect("acknowledged");
    popped.sort();
    pushed.sort();
    assert_eq!(popped, pushed);
    dev.stop().await;
}

#[tokio::test]
async fn push_stream_preserves_order() {
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options::default()).only("sea").expect("an endpoint");
    let options = StreamOptions { level: AckLevel::Ordered, ..StreamOptions::default() };
    let stream = client.push_stream(TOPIC, options);
    let mut pending = Vec::new();
    for number in 0..2_000 {
        pending.push(stream.send(message(&number.to_string())).await.expect("taken"));
    }
    for (number, pending) in (1..).zip(pending) {
        let pushed = pending.outcome().await.unwrap_or_else(|failure| panic!("{}", failure.status));
        assert_eq!(pushed.message_id, Some(number));
    }
    dev.stop().await;
}

/// Returns a message with all fields, in the form in which consumers receive it.
fn record(number: u8) -> Message {
    let header = |value: Option<Vec<u8>>| Header { name: "h".to_owned(), value: value.map(Into::into) };
    let (is_null, last) = (number.is_multiple_of(10), "last".repeat(50));
    Message {
        null_payload: is_null,
        binary_key: Some(vec![0xff, number].into()),
        attributes: [("h".to_owned(), last.clone())].into(),
        headers: vec![header(None), header(Some(vec![0xff])), header(Some(last.into_bytes()))],
        timestamp: Some(timestamp::from_ms(number.into())),
        ..message(if is_null { "" } else { "a line of a log" })
    }
}

#[tokio::test]
async fn compressed_batches_arrive_unchanged() {
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options { compression: Compression::Zstd, ..Options::default() });
    client.subscribe(TOPIC, "reader", earliest()).await.expect("subscribed");
    let sent = Vec::from_iter((0..200).map(record));
    let mut outcomes = client.push(TOPIC, sent[..10].to_vec(), AckLevel::Everywhere).await.expect("pushed");
    let stream =
        client.push_stream(TOPIC, StreamOptions { level: AckLevel::Everywhere, ..StreamOptions::default() });
    for messages in sent[10..].chunks(10) {
        for pending in stream.send_batch(messages.to_vec()).await.expect("sent") {
            outcomes.push(pending.outcome().await);
        }
    }
    let pushed = Vec::from_iter(outcomes.into_iter().map(|outcome| outcome.expect("pushed")));
    assert!(pushed.iter().map(|one| one.message_id).eq((1..=200).map(Some)));
    assert_eq!(client.receipt(&pushed[199].receipt).await.expect("found").message_id, 200);

    // The consumer stalls if it returns less credit than the server has used.
    let mut consumer =
        client.consume(TOPIC, "reader", ConsumeOptions { bytes_max: 10_000, ..ConsumeOptions::default() });
    let mut acks = Vec::new();
    for (id, expected) in (1..).zip(&sent) {
        let event = timeout(Duration::from_secs(30), consumer.next()).await.expect("in time");
        let Some(Ok(Event::Message(delivery))) = event else { panic!("{event:?}") };
        assert_eq!((delivery.id(), delivery.message()), (id, expected));
        acks.push(delivery.ack());
    }
    for ack in acks {
        ack.await.expect("committed");
    }
    consumer.close().await;
    dev.stop().await;
}

#[tokio::test]
async fn subscriber_resumes_on_recreated_topic() {
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options::default());
    client.subscribe(TOPIC, "reader", earliest()).await.expect("subscribed");
    client.push_one(TOPIC, message("old"), AckLevel::Ordered).await.expect("pushed");
    let mut subscriber = client.subscriber(TOPIC, "reader");
    let old = subscriber.pop(1, Duration::from_secs(10)).await.expect("popped");
    assert_eq!(old.deliveries.len(), 1);
    client.delete_topic(TOPIC).await.expect("deleted");
    client.create_topic(TOPIC, Default::default()).await.expect("created");
    let error = eventually(Duration::from_secs(20), "the subscription to be gone", async || {
        subscriber.pop(1, Duration::ZERO).await.err()
    })
    .await;
    assert_eq!(reason_of(&error).as_deref(), Some(reason::NOT_SUBSCRIBED), "{error}");
    client.subscribe(TOPIC, "reader", earliest()).await.expect("subscribed to the new one");
    client.push_one(TOPIC, message("new"), AckLevel::Ordered).await.expect("pushed");
    let new = eventually(Duration::from_secs(20), "the new topic's message", async || {
        let popped = subscriber.pop(1, Duration::from_secs(1)).await.ok()?;
        popped.deliveries.into_iter().next()
    })
    .await;
    let received = new.message.unwrap_or_default();
    assert_eq!((received.message_id, &received.message.unwrap_or_default().payload[..]), (1, &b"new"[..]));
    subscriber.ack().await.expect("acknowledged");
    dev.stop().await;
}
