//! The load of the Rust client in bench/interfaces. It connects to `TRUNKLINE_ENDPOINTS`, and prints the number of
//! acknowledged messages.

use std::collections::VecDeque;
use std::env;
use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Parser as _;
use mimalloc::MiMalloc;
use tokio::time::Instant;
use trunkline_cli::duration;
use trunkline_client::api::Message;
use trunkline_client::{Client, ConsumeOptions, Event, PendingPush, StreamOptions};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Pushes or consumes as fast as possible.
#[derive(Debug, clap::Parser)]
struct Options {
    /// Stop after this time
    #[arg(long, value_name = "TIME", value_parser = duration)]
    duration: Duration,
    /// The maximum number of messages in flight
    #[arg(long, value_name = "N")]
    window: u32,
    #[command(subcommand)]
    operation: Operation,
}

#[derive(Debug, clap::Subcommand)]
enum Operation {
    /// Push copies of the payload on standard input
    Push {
        topic: String,
        #[arg(long = "attribute", value_name = "NAME=VALUE")]
        attributes: Vec<String>,
    },
    /// Consume and acknowledge a subscription's messages
    Consume {
        topic: String,
        consumer: String,
        /// Stop after this many messages
        #[arg(long, value_name = "N")]
        max: u64,
    },
}

fn main() -> Result<()> {
    let Options { duration, window, operation } = Options::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = Client::connect(&env::var("TRUNKLINE_ENDPOINTS")?).await?;
        let until = Instant::now() + duration;
        let count = match operation {
            Operation::Push { topic, attributes } => {
                push(&client, &topic, &read_message(&attributes)?, window as usize, until).await?
            }
            Operation::Consume { topic, consumer, max } => {
                let options = ConsumeOptions {
                    messages_max: window,
                    total_max: Some(max),
                    ..ConsumeOptions::default()
                };
                consume(&client, &topic, &consumer, options, until).await?
            }
        };
        client.close().await?;
        writeln!(io::stdout(), "{count}")?;
        anyhow::Ok(())
    })
}

fn read_message(attributes: &[String]) -> Result<Message> {
    let mut payload = Vec::new();
    io::stdin().read_to_end(&mut payload)?;
    let mut message = Message { payload: payload.into(), ..Message::default() };
    for attribute in attributes {
        let (name, value) = attribute.split_once('=').context("an attribute must be NAME=VALUE")?;
        message.attributes.insert(name.to_owned(), value.to_owned());
    }
    Ok(message)
}

async fn push(client: &Client, topic: &str, message: &Message, window: usize, until: Instant) -> Result<u64> {
    let stream = client.push_stream(topic, StreamOptions { window, ..StreamOptions::default() });
    let (mut pending, mut count) = (VecDeque::<PendingPush>::new(), 0);
    loop {
        if pending.len() < window && Instant::now() < until {
            pending.push_back(stream.send(message.clone()).await?);
        } else if let Some(oldest) = pending.pop_front() {
            oldest.outcome().await.map_err(|error| error.status)?;
            count += 1;
        } else {
            return Ok(count);
        }
    }
}

async fn consume(
    client: &Client,
    topic: &str,
    consumer: &str,
    options: ConsumeOptions,
    until: Instant,
) -> Result<u64> {
    let max = options.total_max.unwrap_or(u64::MAX);
    let mut consumer = client.consume(topic, consumer, options);
    let (mut acks, mut count) = (Vec::new(), 0);
    while count < max && Instant::now() < until {
        if let Event::Message(delivery) = consumer.next().await.context("the consumer has ended")?? {
            acks.push(delivery.ack());
            count += 1;
        }
    }
    consumer.close().await;
    for acked in acks {
        acked.await?;
    }
    Ok(count)
}
