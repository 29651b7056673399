//! `trunkline seek`: moves a subscription's position.

use std::collections::BTreeMap;

use trunkline_client::api::SeekResponse;
use trunkline_client::{Client, StartAt};
use trunkline_json::to_json;
use trunkline_types::{Partition, PartitionCount};

use crate::args::{Connection, Position, TimeArgs, named_partition, partition};
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::{losses, output};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline seek orders billing --to 1000
  trunkline seek orders billing --to 2h          # replay the last two hours
  trunkline seek orders billing --to 2027-01-15T08:00:00Z
  trunkline seek orders billing --to latest      # skip the backlog
  trunkline seek orders billing --to 3:1000      # only partition 3

Messages that were popped before the seek can no longer be acknowledged. Other consumers are not affected.
A seek does not skip delayed messages that are still scheduled; see `trunkline delayed`.
The command shows how many messages it will skip or replay, and asks for confirmation.";

/// The arguments of `trunkline seek`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The consumer's name
    consumer: String,
    /// The new position: earliest, latest, a message ID, PARTITION:ID, a timestamp, or an age such as 2h
    #[arg(long, value_name = "ID|TIME")]
    to: Position,
    /// Move only this partition. A message ID needs it if the topic has several [default: all]
    #[arg(long, value_name = "N", value_parser = partition)]
    partition: Option<Partition>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    time: TimeArgs,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let now_ms = context.process.wall_clock_ms();
    let to = args.to.at.start(now_ms);
    let partition = named_partition(args.partition, &[Some(args.to)])?;
    let client = args.time.apply(context.client(&args.connection)?).in_partition(partition);
    let (topic, consumer) = (args.topic.as_str(), args.consumer.as_str());
    // The end of the topic moves while the user reads the question, and the seek must not skip those messages too.
    let is_after_end =
        args.to.at == StartAt::Latest || args.to.at.at_ms(now_ms).is_some_and(|ms| ms > now_ms);
    let mut shown_ends = BTreeMap::new();
    if is_after_end && args.confirm.is_needed() {
        shown_ends = ends(&client, topic, partition).await?;
    }
    let subject = || losses::subscription_identity(&client, topic, consumer);
    args.confirm
        .ask_about(context, subject, losses::of_seek(&client, topic, consumer, partition, to))
        .await?;
    let (subscription, delayed_messages) = if shown_ends.is_empty() {
        client.seek_and_count_delayed(topic, consumer, to).await?
    } else {
        client.seek_partitions(topic, consumer, shown_ends).await?
    };
    let is_only_first = match partition {
        Some(partition) => partition == Partition::FIRST,
        None => client.partition_count(topic).await.unwrap_or_default() == PartitionCount::ONE,
    };
    // The server returns only the position in partition 0.
    let position = is_only_first.then_some(subscription.position);
    let place = match (partition, position) {
        (Some(partition), _) => format!("partition {partition} of {topic}"),
        (None, Some(_)) => topic.to_owned(),
        (None, None) => format!("all partitions of {topic}"),
    };
    let start = position.map_or_else(|| "the new position".to_owned(), |id| format!("message {}", id + 1));
    let mut text = format!("{consumer} continues in {place} from {start}");
    if delayed_messages > 0 {
        text += &format!(
            "\nstill scheduled: {}; `trunkline delayed cancel {topic} --all` cancels them for all subscriptions",
            output::count(delayed_messages, "delayed message")
        );
    }
    let response = SeekResponse { subscription: Some(subscription), delayed_messages };
    Ok(context.out.print_line(to_json(&response), &text)?)
}

/// Returns the ID of the next message in `partition`, or in each partition.
async fn ends(
    client: &Client,
    topic: &str,
    partition: Option<Partition>,
) -> Result<BTreeMap<u32, u64>, Failure> {
    let all = client.message_ids_by_partition(topic, StartAt::Earliest, StartAt::Latest).await?;
    let ends = (0..).zip(all).map(|(number, ids)| (number, ids.end));
    Ok(ends.filter(|(number, _)| partition.is_none_or(|only| only.get() == *number)).collect())
}
