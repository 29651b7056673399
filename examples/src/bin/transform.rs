//! Transforms each message of one topic into exactly one message of another, even if the program is killed.
//!
//! Each output has a fixed producer ID for the partition of its input, and the ID of that input as the sequence number. An
//! input is acknowledged only after its output is ordered. If the program is killed in between, it pushes the output
//! again, and the cluster discards the duplicate.
//!
//! Messages with the same key keep their order. Other messages can overtake each other if the program restarts before
//! the server has noticed the end of the old connection, because the two then count as separate clients.
//!
//! ```text
//! trunkline push sentences 'it is late'
//! cargo run -p trunkline-examples --bin transform -- sentences headlines
//! ```

use anyhow::{Context as _, bail};
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use trunkline_client::api::{
    AckLevel, AckMode, Earliest, Message, StartPosition, SubscriptionOptions, start_position,
};
use trunkline_client::{ConsumeOptions, Event, Partition, StreamOptions};
use trunkline_examples::{connect, parse_arguments};

/// The start of the producer ID. Each program that pushes to the output topic needs its own prefix.
const PRODUCER_PREFIX: [u8; 4] = *b"caps";

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let (credentials, mut arguments) = parse_arguments();
    let (Some(from), Some(to)) = (arguments.next(), arguments.next()) else {
        bail!("usage: transform FROM TO");
    };
    let (client, name) = (connect(credentials).await?, format!("transform-to-{to}"));
    let options = SubscriptionOptions {
        start: Some(StartPosition { at: Some(start_position::At::Earliest(Earliest {})) }),
        ack_mode: AckMode::Explicit.into(),
        ..SubscriptionOptions::default()
    };
    client.subscribe(&from, &name, options).await?;
    // Message IDs start at 1 in every partition, including those of a recreated topic, so the producer ID includes the
    // topic ID and the partition.
    let topic = client.topic(&from).await?.topic.context("the response contains no topic")?;
    let producer = |partition: Partition| {
        [&PRODUCER_PREFIX[..], &topic.topic_id.to_be_bytes(), &partition.get().to_be_bytes()].concat()
    };
    // The output stream keeps the order, so a message need not wait for the ack of the previous one of its key.
    let options = ConsumeOptions { one_per_key: false, ..ConsumeOptions::default() };
    let mut sources = client.consume(&from, &name, options);
    // At ORDERED, acknowledged outputs stay ahead of later ones even after a failover to another datacenter.
    let options = StreamOptions { level: AckLevel::Ordered, ..StreamOptions::default() };
    let output = client.push_stream(&to, options);
    let mut in_flight = FuturesOrdered::new();
    loop {
        tokio::select! {
            event = sources.next() => match event {
                Some(Ok(Event::Message(source))) => {
                    let message = Message {
                        producer_id: producer(source.partition()).into(),
                        producer_sequence: source.id(),
                        // Each partition deduplicates separately, so a repeated output must go to the same one.
                        partition: Some(0),
                        ..transform(source.message())
                    };
                    let pending = output.send(message).await?;
                    in_flight.push_back(async { (source, pending.outcome().await) });
                }
                Some(Ok(Event::Expired { partition, from, to })) => {
                    bail!("messages {from} to {} of partition {partition} have expired", to - 1)
                }
                Some(Err(error)) => return Err(error.into()),
                None => return Ok(()),
            },
            Some((source, outcome)) = in_flight.next() => {
                outcome?;
                // There is no need to await the ack. If it is lost, the input is redelivered and its output
                // is deduplicated.
                drop(source.ack());
            }
        }
    }
}

fn transform(source: &Message) -> Message {
    let text = String::from_utf8_lossy(&source.payload).to_uppercase();
    let (key, binary_key) = (source.key.clone(), source.binary_key.clone());
    Message { payload: text.into(), key, binary_key, ..Message::default() }
}
