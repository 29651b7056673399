//! `trunkline oldest`: prints the oldest retained or unacknowledged message.

use std::time::Duration;

use crate::args::Connection;
use crate::context::Context;
use crate::failure::Failure;
use crate::messages;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline oldest orders           # the oldest retained message
  trunkline oldest orders billing   # the oldest unacknowledged message
  trunkline oldest orders billing --json";

/// The arguments of `trunkline oldest`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// Print the oldest message that this consumer has not acknowledged
    consumer: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let mut from = 0;
    if let Some(consumer) = &args.consumer {
        let response = client.subscription(&args.topic, consumer).await?;
        from = response.status.unwrap_or_default().oldest_unacknowledged;
        if from == 0 {
            context.note(&format!("{consumer} has acknowledged every message of {}", args.topic));
            return Ok(());
        }
    }
    let page = client.read(&args.topic, from, 1, Duration::ZERO).await?;
    for range in &page.expired {
        messages::print_expired(context, &args.topic, range)?;
    }
    match page.messages.first() {
        Some(message) => messages::print(context, &args.topic, message, None)?,
        None => context.note(&format!("there is no message in {}", args.topic)),
    }
    Ok(())
}
