//! Makes a message of each message of another topic: exactly one, in the same order, whenever this program is killed.
//!
//! What it pushes has its producer id, and as sequence the ID of the message that it is made of. This one is acknowledged
//! once the other has its place; killed in between, the program makes the same one again, which counts as the one that is there.
//!
//! ```text
//! trunkline push sentences 'it is late'
//! cargo run -p trunkline-examples --bin transform -- sentences headlines
//! ```

use anyhow::{Context as _, bail};
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use trunkline_client::api::{AckLevel, AckMode, Earliest, Message, Start, SubscriptionOptions, start};
use trunkline_client::{ConsumeOptions, Event, StreamOptions};
use trunkline_examples::{client, whole};

/// The first half of its producer id, chosen once. Another program that pushes to the same topic has its own.
const PROGRAM: [u8; 8] = *b"capitals";

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let (Some(from), Some(to)) = (arguments.next(), arguments.next()) else {
        bail!("usage: transform FROM TO");
    };
    let (client, name) = (client()?, format!("transform-to-{to}"));
    let options = SubscriptionOptions {
        start: Some(Start { at: Some(start::At::Earliest(Earliest {})) }),
        ack_mode: AckMode::Explicit.into(),
        ..SubscriptionOptions::default()
    };
    client.subscribe(&from, &name, options).await?;
    // Each topic counts its messages from 1, also a new one of the same name: so each has a producer of its own.
    let topic = client.topic(&from).await?.topic.context("the server has not said which topic")?;
    let producer = [PROGRAM, topic.topic_id.to_be_bytes()].concat();
    let mut sources = client.consume(&from, &name, ConsumeOptions::default());
    // What was ordered stays before what is pushed later, also where that goes to another datacenter.
    let options = StreamOptions { level: AckLevel::Ordered, reopen: true, ..StreamOptions::default() };
    let made = client.push_stream(&to, options);
    let mut under_way = FuturesOrdered::new();
    loop {
        tokio::select! {
            event = sources.next() => match event {
                Some(Ok(Event::Message(source))) => {
                    let message = Message {
                        producer_id: producer.clone().into(),
                        producer_sequence: source.id(),
                        ..transform(&whole(&client, &from, &source).await?)
                    };
                    let pending = made.send(message).await?;
                    under_way.push_back(async { (source, pending.outcome().await) });
                }
                Some(Ok(Event::Expired { from, to })) => bail!("messages {from} to {} have expired", to - 1),
                Some(Err(error)) => return Err(error.into()),
                None => return Ok(()),
            },
            Some((source, outcome)) = under_way.next() => {
                outcome.map_err(|failure| failure.status)?;
                // Nobody waits for it: should it be lost, the message comes again, and counts once.
                drop(source.ack());
            }
        }
    }
}

fn transform(source: &Message) -> Message {
    let text = String::from_utf8_lossy(&source.payload).to_uppercase();
    Message { payload: text.into(), key: source.key.clone(), ..Message::default() }
}
