//! `trunkline consumer-groups reset`.

use std::io::{self, Write};

use serde::Serialize;
use trunkline_client::api::{CommittedOffset, ResetOffsetsRequest};
use trunkline_types::Partition;

use crate::args::{Connection, Position, StartAt, named_partition, partition};
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, count, escape};

pub(super) const EXAMPLES: &str = "Examples:
  trunkline consumer-groups reset billing orders --to 2h --dry-run
  trunkline consumer-groups reset billing orders --to latest
  trunkline consumer-groups reset billing orders --partition 3 --offset 1000

Kafka's offsets start at 0 and message IDs at 1, so --offset 1000 is the same as --to 1001.
The command shows how many messages it will skip or replay, and asks for confirmation.";

/// The arguments of `trunkline consumer-groups reset`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The consumer group's name
    consumer_group: String,
    /// The topic's name
    topic: String,
    /// The next message to read: earliest, latest, a message ID, PARTITION:ID, a timestamp, or an age such as 2h
    #[arg(long, value_name = "ID|TIME", required_unless_present = "offset")]
    to: Option<Position>,
    /// The next message to read, as Kafka's offset
    #[arg(long, value_name = "N", conflicts_with = "to")]
    offset: Option<u64>,
    /// Move only this partition. An offset or a message ID needs it if the topic has several [default: all]
    #[arg(long, value_name = "N", value_parser = partition)]
    partition: Option<Partition>,
    /// Only show the new offsets
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

/// The change in one partition.
#[derive(Debug, Serialize)]
struct Line<'a> {
    consumer_group: &'a str,
    topic: &'a str,
    partition: u32,
    previous_offset: Option<i64>,
    offset: i64,
    dry_run: bool,
}

pub(super) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let by_offset = StartAt::MessageId(args.offset.unwrap_or_default().saturating_add(1));
    let mut request = ResetOffsetsRequest {
        consumer_group: args.consumer_group.clone(),
        topic: args.topic.clone(),
        to: Some(args.to.map_or(by_offset, |to| to.at).start(context.process.wall_clock_ms())),
        partition: named_partition(args.partition, &[args.to])?.map(Partition::get),
        dry_run: true,
    };
    let client = context.client(&args.connection)?;
    let previous = client.offsets(&args.consumer_group, &args.topic).await?;
    if args.confirm.is_needed() && !args.dry_run {
        let planned = client.reset_offsets(&request).await?;
        args.confirm.ask(context, &consequences(&args, &lines(&args, &previous, &planned)))?;
    }
    request.dry_run = args.dry_run;
    let offsets = client.reset_offsets(&request).await?;
    context.out.print_all(&lines(&args, &previous, &offsets), write_text)?;
    if args.dry_run {
        context.out.summarize("nothing was changed, because of --dry-run")?;
    }
    Ok(())
}

fn lines<'a>(args: &'a Args, previous: &[CommittedOffset], offsets: &[CommittedOffset]) -> Vec<Line<'a>> {
    let line = |new: &CommittedOffset| Line {
        consumer_group: &args.consumer_group,
        topic: &args.topic,
        partition: new.partition,
        previous_offset: previous.iter().find(|old| old.partition == new.partition).map(|old| old.offset),
        offset: new.offset,
        dry_run: args.dry_run,
    };
    offsets.iter().map(line).collect()
}

fn consequences(args: &Args, lines: &[Line<'_>]) -> String {
    let (mut skipped, mut replayed, mut unset) = (0_u64, 0_u64, 0_u64);
    for line in lines {
        // Kafka's clients treat a negative offset as absent.
        match line.previous_offset.filter(|old| *old >= 0) {
            Some(old) if old <= line.offset => skipped = skipped.saturating_add(old.abs_diff(line.offset)),
            Some(old) => replayed = replayed.saturating_add(old.abs_diff(line.offset)),
            None => unset += 1,
        }
    }
    let mut text = format!(
        "In {}, consumer group {} will skip {}, and receive {} again.",
        args.topic,
        escape(&args.consumer_group),
        count(skipped, "message"),
        count(replayed, "message"),
    );
    if unset > 0 {
        text += &format!(" That does not count {} in which it has no offset yet.", count(unset, "partition"));
    }
    text
}

fn write_text(lines: &[Line<'_>], out: &mut dyn Write) -> io::Result<()> {
    let mut table = output::table(&["topic", "partition", "previous offset", "offset"], &[1, 2, 3]);
    for Line { topic, partition, previous_offset, offset, .. } in lines {
        let previous = previous_offset.map_or_else(|| "-".to_owned(), |old| old.to_string());
        table.add_row(vec![(*topic).to_owned(), partition.to_string(), previous, offset.to_string()]);
    }
    output::write_table(out, &table)
}
