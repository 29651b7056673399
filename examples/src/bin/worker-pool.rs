//! Runs a command for each message of a topic, several at a time. The command receives the payload on standard input
//! and the key in the environment variable `KEY`.
//!
//! Messages with the same key are processed one at a time, even by several pools on several machines. The exception is
//! a pop server that stops: a message in progress may then also go to another worker. A failed message is retried after
//! one second, then after two. After three attempts it moves to the topic `TOPIC-failed`, with the reason.
//!
//! ```text
//! trunkline push photos holiday.jpg --key alice
//! cargo run -p trunkline-examples --bin worker-pool -- photos 4 sh -c 'convert "$(cat)" -resize 200 "small/$KEY.jpg"'
//! ```

use std::time::Duration;

use anyhow::bail;
use tokio::task::JoinSet;
use trunkline_client::api::{
    AckMode, DeadLetterPolicy, Earliest, RetryPolicy, StartPosition, SubscriptionOptions, start_position,
};
use trunkline_client::{Client, ConsumeOptions, Event};
use trunkline_examples::{connect, parse_arguments, run_command};

/// The consumer name. Pools with the same name share the work.
const CONSUMER: &str = "worker-pool";

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let (credentials, mut arguments) = parse_arguments();
    let (topic, workers) = (arguments.next(), arguments.next().and_then(|workers| workers.parse().ok()));
    let (Some(topic), Some(workers), command) = (topic, workers, arguments.collect::<Vec<_>>()) else {
        bail!("usage: worker-pool TOPIC WORKERS COMMAND [ARGUMENT ...]");
    };
    if command.is_empty() {
        bail!("COMMAND is missing");
    }
    let client = connect(credentials).await?;
    client.subscribe(&topic, CONSUMER, options(&topic)).await?;
    let mut pool = JoinSet::new();
    for _ in 0_usize..workers {
        pool.spawn(work(client.clone(), topic.clone(), command.clone()));
    }
    while let Some(ended) = pool.join_next().await {
        ended??;
    }
    Ok(())
}

fn options(topic: &str) -> SubscriptionOptions {
    let seconds = |seconds| Duration::from_secs(seconds).try_into().ok();
    SubscriptionOptions {
        start: Some(StartPosition { at: Some(start_position::At::Earliest(Earliest {})) }),
        ack_mode: AckMode::Explicit.into(),
        retry: Some(RetryPolicy { min: seconds(1), max: seconds(60) }),
        dead_letter: Some(DeadLetterPolicy {
            topic: format!("{topic}-failed"),
            attempts: 3,
            ttl_expired: false,
            discard: false,
        }),
        ..SubscriptionOptions::default()
    }
}

async fn work(client: Client, topic: String, command: Vec<String>) -> anyhow::Result<()> {
    // Take one message at a time, so that no message waits for this worker while another one is idle.
    let options = ConsumeOptions { messages_max: 1, ..ConsumeOptions::default() };
    let mut messages = client.consume(&topic, CONSUMER, options);
    while let Some(event) = messages.next().await {
        let delivery = match event? {
            Event::Message(delivery) => delivery,
            Event::Expired { partition, from, to } => {
                eprintln!(
                    "messages {from} to {} of partition {partition} have expired and are skipped",
                    to - 1
                );
                continue;
            }
        };
        let id = delivery.partitioned_id();
        match run_command(command.clone(), delivery.message().clone()).await {
            Ok(()) => {
                if let Err(error) = delivery.ack().await {
                    eprintln!("message {id} is done, but may be delivered again: {}", error.message());
                }
            }
            Err(error) => {
                eprintln!("message {id}, attempt {}: {error:#}", delivery.attempt());
                delivery.nack_with_error(format!("{error:#}"));
            }
        }
    }
    Ok(())
}
