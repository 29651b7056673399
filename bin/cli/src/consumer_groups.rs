//! `trunkline consumer-groups`: lists, describes, resets and deletes Kafka's consumer groups.
//!
//! Clients choose the names of consumer groups and members freely, so all text output escapes them.

use std::io::{self, Write};

use serde_json::{Value, json};
use trunkline_api::status::not_found;
use trunkline_client::api::{
    CommittedOffset, ConsumerGroupSummary, GetConsumerGroupResponse, ListConsumerGroupsRequest, OffsetLag,
    ResetOffsetsRequest, TopicPartitions,
};
use trunkline_client::{Client, Status};
use trunkline_json::{to_json, with_fields};
use trunkline_types::Partition;

use crate::args::{Connection, Position, StartAt, named_partition, partition};
use crate::confirm::{Confirm, unchanged};
use crate::context::Context;
use crate::failure::Failure;
use crate::listing::ProbeTopics;
use crate::output::{self, cell, count, escape};
use crate::printer::Listing;

/// The subcommands of `trunkline consumer-groups`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List consumer groups with their total lag, sorted by name
    #[command(
        after_help = "Examples:\n  trunkline consumer-groups list\n  trunkline consumer-groups list --topic orders --json"
    )]
    List {
        /// Show only the consumer groups that have an offset in this topic, and only their lag in it
        #[arg(long, default_value = "", hide_default_value = true)]
        topic: String,
        #[command(flatten)]
        probes: ProbeTopics,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show a consumer group's members with their partitions, and its offsets with their lag
    #[command(after_help = "Examples:\n  trunkline consumer-groups describe billing")]
    Describe {
        /// The consumer group's name
        consumer_group: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Move a consumer group's offsets in one topic. It must have no members, and is created if necessary
    #[command(after_help = RESET_EXAMPLES)]
    Reset(ResetArgs),
    /// Delete a consumer group's offsets in a topic to which none of its members subscribes
    #[command(after_help = "Examples:\n  trunkline consumer-groups delete-offsets billing orders")]
    DeleteOffsets {
        /// The consumer group's name
        consumer_group: String,
        /// The topic's name
        topic: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a consumer group that has no members, with all its offsets
    #[command(after_help = "Examples:\n  trunkline consumer-groups delete billing")]
    Delete {
        /// The consumer group's name
        consumer_group: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
}

/// The consequence of deleting offsets.
const RESTART: &str = "Its next members start where their setting auto.offset.reset says.";

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List { topic, probes, connection } => {
            let client = context.client(&connection)?;
            let lines = list(&client, &topic, probes).await?;
            if lines.is_empty() && !topic.is_empty() {
                // A typo must not look like an empty table.
                client.topic(&topic).await?;
            }
            print(context, &lines)
        }
        Command::Describe { consumer_group, connection } => {
            describe(&consumer_group, &connection, context).await
        }
        Command::Reset(args) => reset(args, context).await,
        Command::DeleteOffsets { consumer_group, topic, confirm, connection } => {
            delete_offsets(&consumer_group, &topic, confirm, &connection, context).await
        }
        Command::Delete { consumer_group, confirm, connection } => {
            delete(&consumer_group, confirm, &connection, context).await
        }
    }
}

/// Returns the consumer groups that have an offset in `topic`, or all if it is empty.
pub(crate) async fn list(
    client: &Client,
    topic: &str,
    probes: ProbeTopics,
) -> Result<Vec<ConsumerGroupSummary>, Status> {
    let mut request =
        ListConsumerGroupsRequest { topic: topic.to_owned(), with_lag: true, ..Default::default() };
    let mut lines = Vec::new();
    loop {
        let page = client.list_consumer_groups(&request).await?;
        lines.extend(page.consumer_groups.into_iter().filter(|one| probes.shows(&one.name, topic)));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(lines);
        }
    }
}

/// Prints a listing.
pub(crate) fn print(context: &mut Context, lines: &[ConsumerGroupSummary]) -> Result<(), Failure> {
    let mut table =
        Listing::new(&["consumer group", "type", "state", "members", "lag", "lag time"], &[3, 4, 5]);
    for line in lines {
        let mut cells = vec![
            cell(&line.name),
            line.group_type().label().to_owned(),
            line.state().label().to_owned(),
            line.members.to_string(),
        ];
        cells.extend(lag_cells(line.lag.unwrap_or_default()));
        context.out.add_row(&mut table, || to_json(line), cells)?;
    }
    Ok(context.out.print_listing(&table)?)
}

/// Formats the messages after one or several offsets, and their age.
fn lag_cells(lag: OffsetLag) -> [String; 2] {
    let time = if lag.messages == Some(0) { Some(Default::default()) } else { lag.time };
    [lag.messages.map_or_else(|| "?".to_owned(), |messages| messages.to_string()), output::lag_time(time)]
}

async fn describe(name: &str, connection: &Connection, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(connection)?;
    let (found, offsets) = (client.consumer_group(name).await?, client.offsets_with_lag(name).await?);
    let with_lags =
        offsets.iter().map(|(offset, lag)| with_fields(to_json(offset), json!({"lag": to_json(lag)})));
    let mut line =
        with_fields(to_json(&found), json!({"name": name, "offsets": Value::from_iter(with_lags)}));
    // The API has the assignments only in Kafka's encoding.
    let membership = found.membership.clone().unwrap_or_default();
    for (index, member) in membership.members.iter().enumerate() {
        if let Some(topics) = membership.assigned_partitions(member) {
            line["membership"]["members"][index]["assignedPartitions"] = topics.iter().map(to_json).collect();
        }
    }
    Ok(context.out.print_with(|| [line], |out| write_description(name, found, &offsets, out))?)
}

fn write_description(
    name: &str,
    found: GetConsumerGroupResponse,
    offsets: &[(CommittedOffset, OffsetLag)],
    out: &mut dyn Write,
) -> io::Result<()> {
    let membership = found.membership.unwrap_or_default();
    for (name, value) in [
        ("consumer group", cell(name)),
        ("type", membership.group_type().label().to_owned()),
        ("state", membership.state().label().to_owned()),
        ("group generation", membership.generation.to_string()),
        ("protocol type", cell(&membership.protocol_type)),
        ("protocol", cell(&membership.protocol)),
        ("coordinated in", cell(&found.coordinator_datacenter)),
    ] {
        writeln!(out, "{name:<18}{value}")?;
    }
    if let Some(consumer) = membership.share_consumer(name) {
        writeln!(out, "{:<18}{consumer}", "subscriptions")?;
    }
    for (name, value) in &membership.settings {
        writeln!(out, "{:<18}{name}={value}", "setting")?;
    }
    let mut table = output::table(&["member", "instance", "client", "from", "partitions"], &[]);
    for member in &membership.members {
        let topics = membership.assigned_partitions(member).into_iter().flatten();
        let topics = topics.map(|TopicPartitions { topic, partitions }| {
            format!("{topic}:{}", Vec::from_iter(partitions.iter().map(u32::to_string)).join(","))
        });
        let (assigned, client) =
            (Vec::from_iter(topics).join(" "), member.properties.clone().unwrap_or_default());
        let texts: [&str; 5] =
            [&member.member_id, client.instance_id(), &client.client_id, &client.client_host, &assigned];
        table.add_row(texts.map(cell));
    }
    output::append_table(out, &table)?;
    let mut table = output::table(&["topic", "partition", "offset", "lag", "lag time"], &[1, 2, 3, 4]);
    for (CommittedOffset { topic, partition, offset, .. }, lag) in offsets {
        let [messages, time] = lag_cells(*lag);
        table.add_row([topic.clone(), partition.to_string(), offset.to_string(), messages, time]);
    }
    output::append_table(out, &table)
}

async fn delete_offsets(
    consumer_group: &str,
    topic: &str,
    confirm: Confirm,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let (client, name) = (context.client(connection)?, escape(consumer_group));
    let partitions =
        Vec::from_iter(client.offsets(consumer_group, topic).await?.iter().map(|one| one.partition));
    if partitions.is_empty() {
        return Err(not_found(format!("consumer group {name} has no offsets in topic {topic}")).into());
    }
    let offsets = count(partitions.len() as u64, "offset");
    let consequences =
        format!("This permanently deletes {offsets} of consumer group {name} in {topic}.\n{RESTART}");
    confirm.ask(context, &consequences)?;
    client.delete_offsets(consumer_group, topic, &partitions).await?;
    let line = json!({"consumerGroup": consumer_group, "topic": topic, "deletedOffsets": partitions.len()});
    Ok(context.out.print_line(line, &format!("deleted {offsets} of consumer group {name} in {topic}"))?)
}

async fn delete(
    consumer_group: &str,
    confirm: Confirm,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let (client, name) = (context.client(connection)?, escape(consumer_group));
    if confirm.is_needed() {
        client.consumer_group(consumer_group).await?;
        let loss = format!(
            "This permanently deletes consumer group {name} and its offsets or subscriptions in all topics."
        );
        confirm.ask(context, &format!("{loss}\n{RESTART}"))?;
    }
    client.delete_consumer_group(consumer_group).await?;
    let line = json!({"consumerGroup": consumer_group, "deleted": true});
    Ok(context.out.print_line(line, &format!("consumer group {name} is deleted"))?)
}

const RESET_EXAMPLES: &str = "Examples:
  trunkline consumer-groups reset billing orders --to 2h --dry-run
  trunkline consumer-groups reset billing orders --to latest
  trunkline consumer-groups reset billing orders --partition 3 --offset 1000

Kafka's offsets start at 0 and message IDs at 1, so --offset 1000 is the same as --to 1001.
The command shows how many messages it will skip or replay, and asks for confirmation.";

/// The arguments of `trunkline consumer-groups reset`.
#[derive(Clone, Debug, clap::Args)]
pub struct ResetArgs {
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

async fn reset(args: ResetArgs, context: &mut Context) -> Result<(), Failure> {
    let by_offset = StartAt::MessageId(args.offset.unwrap_or_default().saturating_add(1));
    let mut request = ResetOffsetsRequest {
        consumer_group: args.consumer_group.clone(),
        topic: args.topic.clone(),
        to: Some(args.to.map_or(by_offset, |to| to.at).start(context.process.wall_clock_ms())),
        partition: named_partition(args.partition, &[args.to])?.map(Partition::get),
        dry_run: true,
        ..ResetOffsetsRequest::default()
    };
    let client = context.client(&args.connection)?;
    let previous = client.offsets(&args.consumer_group, &args.topic).await?;
    if args.confirm.is_needed() && !args.dry_run {
        let planned = client.reset_offsets(&request).await?;
        args.confirm.ask(context, &consequences(&args, &previous, &planned))?;
        unchanged(&previous, &client.offsets(&args.consumer_group, &args.topic).await?)?;
        // A position such as `latest` can have moved meanwhile.
        request.message_ids =
            planned.iter().map(|new| (new.partition, new.offset.cast_unsigned() + 1)).collect();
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

fn consequences(args: &ResetArgs, previous: &[CommittedOffset], planned: &[CommittedOffset]) -> String {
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
