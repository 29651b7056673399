//! `trunkline consumer-groups reset`.

use serde_json::json;
use trunkline_client::api::{CommittedOffset, ResetOffsetsRequest};
use trunkline_json::{to_json, with_fields};
use trunkline_types::Partition;

use crate::args::{Connection, Position, StartAt, named_partition, partition};
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, count, escape};
use crate::printer::Listing;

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
        args.confirm.ask(context, &consequences(&args, &previous, &planned))?;
    }
    request.dry_run = args.dry_run;
    let mut table = Listing::new(&["topic", "partition", "previous offset", "offset"], &[1, 2, 3]);
    for new in client.reset_offsets(&request).await? {
        let old = offset_in(&previous, new.partition).map(|old| old.to_string());
        let fields =
            json!({"consumerGroup": args.consumer_group, "previousOffset": old, "dryRun": args.dry_run});
        let cells =
            vec![args.topic.clone(), new.partition.to_string(), output::or_dash(old), new.offset.to_string()];
        context.out.add_row(&mut table, || with_fields(to_json(&new), fields), cells)?;
    }
    context.out.print_listing(&table)?;
    if args.dry_run {
        context.out.summarize("nothing was changed, because of --dry-run")?;
    }
    Ok(())
}

fn offset_in(offsets: &[CommittedOffset], partition: u32) -> Option<i64> {
    offsets.iter().find(|one| one.partition == partition).map(|one| one.offset)
}

fn consequences(args: &Args, previous: &[CommittedOffset], planned: &[CommittedOffset]) -> String {
    let (mut skipped, mut replayed, mut unset) = (0_u64, 0_u64, 0_u64);
    for new in planned {
        // Kafka's clients treat a negative offset as absent.
        match offset_in(previous, new.partition).filter(|old| *old >= 0) {
            Some(old) if old <= new.offset => skipped = skipped.saturating_add(old.abs_diff(new.offset)),
            Some(old) => replayed = replayed.saturating_add(old.abs_diff(new.offset)),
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
