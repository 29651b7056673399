//! Runs a command for each message of a topic, several at a time. The payload is its input, the key is in `KEY`.
//!
//! Messages with the same key are worked on one after the other, also by several pools on several machines (but when
//! a pop server stops, what is being worked on may go to another worker as well). What fails is tried again a second later,
//! then two; after three attempts it goes to the topic `TOPIC-failed`, with the reason.
//!
//! ```text
//! trunkline push photos holiday.jpg --key alice
//! cargo run -p trunkline-examples --bin worker-pool -- photos 4 sh -c 'convert "$(cat)" -resize 200 "small/$KEY.jpg"'
//! ```

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::task::JoinSet;
use trunkline_client::api::{
    AckMode, DeadLetter, Earliest, Message, Retry, Start, SubscriptionOptions, start,
};
use trunkline_client::{Client, ConsumeOptions, Event};
use trunkline_examples::{client, whole};

/// Pools with the same name share the work.
const NAME: &str = "worker-pool";

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let (topic, workers) = (arguments.next(), arguments.next().and_then(|workers| workers.parse().ok()));
    let (Some(topic), Some(workers), command) = (topic, workers, arguments.collect::<Vec<_>>()) else {
        bail!("usage: worker-pool TOPIC WORKERS COMMAND [ARGUMENT ...]");
    };
    if command.is_empty() {
        bail!("which command is to be run?");
    }
    let client = client()?;
    client.subscribe(&topic, NAME, options(&topic)).await?;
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
        start: Some(Start { at: Some(start::At::Earliest(Earliest {})) }),
        ack_mode: AckMode::Explicit.into(),
        retry: Some(Retry { min: seconds(1), max: seconds(60) }),
        dead_letter: Some(DeadLetter { topic: format!("{topic}-failed"), attempts: 3 }),
        ..SubscriptionOptions::default()
    }
}

async fn work(client: Client, topic: String, command: Vec<String>) -> anyhow::Result<()> {
    // One message at a time. So nobody has the next one of a key before the one before it is done.
    let one = ConsumeOptions { messages_max: 1, ..ConsumeOptions::default() };
    let mut messages = client.consume(&topic, NAME, one);
    while let Some(event) = messages.next().await {
        let delivery = match event? {
            Event::Message(delivery) => delivery,
            Event::Expired { from, to } => {
                eprintln!("messages {from} to {} were kept no longer and are not worked on", to - 1);
                continue;
            }
        };
        let id = delivery.id();
        let outcome = async { run(command.clone(), whole(&client, &topic, &delivery).await?).await };
        match outcome.await {
            Ok(()) => {
                if let Err(why) = delivery.ack().await {
                    eprintln!("message {id} is done, but may be worked on again: {}", why.message());
                }
            }
            Err(why) => {
                eprintln!("message {id}, attempt {}: {why:#}", delivery.attempt());
                delivery.nack();
            }
        }
    }
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "the rule is for services: this program may block a thread")]
async fn run(command: Vec<String>, message: Message) -> anyhow::Result<()> {
    let run = move || {
        let mut child = Command::new(&command[0])
            .args(&command[1..])
            .env("KEY", message.key)
            .stdin(Stdio::piped())
            .spawn()
            .with_context(|| format!("{} cannot be run", command[0]))?;
        // Whoever does not read its input has no need of it.
        let _ = child.stdin.take().context("it has an input")?.write_all(&message.payload);
        let status = child.wait()?;
        if !status.success() {
            bail!("{} has ended with {status}", command[0]);
        }
        Ok(())
    };
    tokio::task::spawn_blocking(run).await?
}
