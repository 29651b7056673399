//! Schedules jobs for a later time, and runs them with retries.
//!
//! `submit` schedules a job of some kind. `work` runs a command for each job of one kind once it is due, with the job's
//! text on standard input. A failed job is retried after one second, then after two, and so on. It moves to the topic
//! `jobs-failed` after five attempts, or if it has not succeeded one hour after it was due.
//!
//! ```text
//! job-scheduler submit mail 600 'Your trial ends today.'
//! job-scheduler work mail mail -s Reminder alice@example.com
//! ```

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use trunkline_client::api::{
    AckLevel, AckMode, DeadLetterPolicy, Earliest, Message, RetryPolicy, StartPosition, SubscriptionOptions,
    start_position,
};
use trunkline_client::{Client, ConsumeOptions, Event};
use trunkline_examples::{connect, parse_arguments, run_command};

const TOPIC: &str = "jobs";
const LATENESS_MAX: Duration = Duration::from_secs(3_600);

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let (credentials, arguments) = parse_arguments();
    match &Vec::from_iter(arguments)[..] {
        [mode, kind, seconds, text] if mode == "submit" => {
            let seconds: u32 = seconds.parse().context("SECONDS must be a whole number")?;
            submit(&connect(credentials).await?, kind, Duration::from_secs(seconds.into()), text).await
        }
        [mode, kind, command @ ..] if mode == "work" && !command.is_empty() => {
            work(&connect(credentials).await?, kind, command).await
        }
        _ => bail!("usage: job-scheduler submit KIND SECONDS TEXT | work KIND COMMAND [ARGUMENT ...]"),
    }
}

async fn submit(client: &Client, kind: &str, delay: Duration, text: &str) -> anyhow::Result<()> {
    let job = Message {
        payload: text.to_owned().into(),
        attributes: [("kind".to_owned(), kind.to_owned())].into(),
        // The TTL counts from the push, so it includes the delay.
        ttl: Some((delay + LATENESS_MAX).try_into()?),
        ..Message::default()
    };
    // At ORDERED, the job survives the loss of a datacenter.
    client.push_one(TOPIC, job.delayed_by(delay), AckLevel::Ordered).await?;
    Ok(())
}

async fn work(client: &Client, kind: &str, command: &[String]) -> anyhow::Result<()> {
    // The kind becomes part of a filter and of a consumer name.
    ensure!(kind.chars().all(|c| c.is_ascii_alphanumeric()), "KIND may contain only letters and digits");
    let seconds = |seconds| Duration::from_secs(seconds).try_into().ok();
    let options = SubscriptionOptions {
        start: Some(StartPosition { at: Some(start_position::At::Earliest(Earliest {})) }),
        filter: format!("attributes.kind = \"{kind}\""),
        ack_mode: AckMode::Explicit.into(),
        retry: Some(RetryPolicy { min: seconds(1), max: seconds(60) }),
        dead_letter: Some(DeadLetterPolicy {
            topic: format!("{TOPIC}-failed"),
            attempts: 5,
            ttl_expired: true,
            discard: false,
        }),
        ..SubscriptionOptions::default()
    };
    client.subscribe(TOPIC, kind, options).await?;
    let mut jobs =
        client.consume(TOPIC, kind, ConsumeOptions { messages_max: 1, ..ConsumeOptions::default() });
    while let Some(event) = jobs.next().await {
        let Event::Message(job) = event? else {
            eprintln!("retention has removed some jobs before they ran");
            continue;
        };
        if let Err(error) = run_command(command.to_vec(), job.message().clone()).await {
            eprintln!("job {}, attempt {}: {error:#}", job.id(), job.attempt());
            job.nack_with_error(format!("{error:#}"));
        } else if let Err(error) = job.ack().await {
            eprintln!("a job is done, but may run again: {}", error.message());
        }
    }
    Ok(())
}
