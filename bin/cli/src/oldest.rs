//! `trunkline oldest`: prints the oldest retained or unacknowledged message.

use std::time::Duration;

use trunkline_client::api::ReceivedMessage;
use trunkline_types::Partition;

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
    let found = client.current_topic(&args.topic).await?;
    let (is_cut_off, count) = (found.cut_off, found.topic.unwrap_or_default().partition_count());
    let (mut partitions, mut from) = (Vec::from_iter(count.partitions()), 0);
    if let Some(consumer) = &args.consumer {
        let status = client.subscription(&args.topic, consumer).await?.status.unwrap_or_default();
        (partitions, from) =
            (Vec::from_iter(Partition::new(status.oldest_partition)), status.oldest_unacknowledged);
        if from == 0 {
            let text = format!("{consumer} has acknowledged every message of {}", args.topic);
            return report_none(context, is_cut_off, &text);
        }
    }
    let mut oldest: Option<ReceivedMessage> = None;
    for partition in partitions {
        let page = match args.consumer {
            Some(_) => client.in_partition(partition).inspect(&args.topic, from, Duration::ZERO).await?,
            None => client.read_partition(&args.topic, partition, from, 1, Duration::ZERO).await?,
        };
        for range in &page.expired {
            messages::print_expired(context, &args.topic, range)?;
        }
        let candidates = oldest.into_iter().chain(page.messages.into_iter().next());
        oldest = candidates.min_by_key(|message| message.push_time.map(|time| (time.seconds, time.nanos)));
    }
    let Some(message) = &oldest else {
        return report_none(context, is_cut_off, &format!("there is no message in {}", args.topic));
    };
    context.warn_if_cut_off(is_cut_off);
    messages::print(context, &args.topic, message, None)?;
    Ok(())
}

/// Reports that there is no such message, or fails if the datacenter cannot know that.
fn report_none(context: &mut Context, is_cut_off: bool, text: &str) -> Result<(), Failure> {
    if is_cut_off {
        return Err(Failure::cut_off());
    }
    context.note(text);
    Ok(())
}
