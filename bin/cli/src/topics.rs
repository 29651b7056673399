//! `trunkline topics`: lists, creates, updates, describes, trims and deletes topics.

mod options;

use std::io::{self, Write};

use serde_json::json;
use trunkline_client::api::{GetTopicResponse, ListTopicsRequest, Topic, TopicOptions, TopicStats};
use trunkline_health::unconditional_warning;
use trunkline_json::{to_json, with_fields};
use trunkline_types::{ByteSize, Partition, PartitionedId};

use self::options::OptionFlags;
use crate::args::{Connection, LabelChanges, pair};
use crate::confirm::{Confirm, unchanged};
use crate::context::Context;
use crate::failure::Failure;
use crate::listing::ProbeTopics;
use crate::printer::Listing;
use crate::transactions::note_oldest;
use crate::{losses, output};

/// The subcommands of `trunkline topics`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List topics with their sizes and rates, sorted by name
    #[command(
        after_help = "Examples:\n  trunkline topics list\n  trunkline topics list --prefix orders --json"
    )]
    List {
        /// Show only names with this prefix
        #[arg(long, default_value = "", hide_default_value = true)]
        prefix: String,
        #[command(flatten)]
        probes: ProbeTopics,
        #[command(flatten)]
        connection: Connection,
    },
    /// Create a topic. Succeeds if it already exists, unless a flag that you give has another value there
    #[command(
        after_help = "Examples:\n  trunkline topics create orders\n  trunkline topics create orders --ack ordered --label team=billing\n  trunkline topics create logs --compression zstd --partitions 16\n  trunkline topics create prices --cleanup-policy compact"
    )]
    Create {
        /// The topic's name, [A-Za-z0-9._-]{1,255}
        topic: String,
        #[command(flatten)]
        flags: OptionFlags,
        /// Add a label; can be repeated
        #[arg(long = "label", value_name = "NAME=VALUE", value_parser = pair)]
        labels: Vec<(String, String)>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change a topic's options. Options that are not given keep their values. Asks for confirmation if the change
    /// can lose messages, or adds partitions
    #[command(
        after_help = "Examples:\n  trunkline topics update orders --retention-age 7d\n  trunkline topics update orders --retention-bytes 0 --ack ordered"
    )]
    Update {
        /// The topic's name
        topic: String,
        #[command(flatten)]
        flags: OptionFlags,
        /// Let readers skip messages below this ID that are corrupt on every replica. Readers are notified of
        /// the gap; 0 turns this off. It applies to one partition, by default 0
        #[arg(long, value_name = "[PARTITION:]ID")]
        declare_lost_below: Option<PartitionedId>,
        #[command(flatten)]
        labels: LabelChanges,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show a topic's options and its range of readable messages
    #[command(
        after_help = "Examples:\n  trunkline topics describe orders\n  trunkline topics describe orders --dc sea --json"
    )]
    Describe {
        /// The topic's name
        topic: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete the oldest messages of a partition, even if they are not acknowledged
    #[command(
        after_help = "Examples:\n  trunkline topics trim orders --below 1000\n  trunkline topics trim logs --below 3:1000"
    )]
    Trim {
        /// The topic's name
        topic: String,
        /// The lowest message ID to keep. It applies to one partition, by default 0
        #[arg(long, value_name = "[PARTITION:]ID")]
        below: PartitionedId,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a topic. A topic created later with the same name starts empty, at message ID 1
    #[command(after_help = "Examples:\n  trunkline topics delete orders")]
    Delete {
        /// The topic's name
        topic: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List { prefix, probes, connection } => list(prefix, probes, &connection, context).await,
        Command::Create { topic, flags, labels, connection } => {
            let options = TopicOptions { labels: labels.into_iter().collect(), ..flags.to_options() };
            let topic = context.client(&connection)?.create_topic(&topic, options).await?;
            describe(context, &topic, None)
        }
        Command::Update { topic, flags, declare_lost_below, labels, confirm, connection } => {
            let mut entries = labels.paths();
            let mut options =
                TopicOptions { labels: labels.labels.into_iter().collect(), ..flags.to_options() };
            entries.extend(declare_lost_below.map(|below| declare_lost(below, &mut options)));
            let mut paths: Vec<&str> = flags.paths();
            paths.extend(entries.iter().map(String::as_str));
            update(&topic, options, paths, confirm, &connection, context).await
        }
        Command::Describe { topic, connection } => {
            let client = context.client(&connection)?;
            let response = client.current_topic(&topic).await?;
            note_oldest(context, &client, &topic).await;
            context.warn_if_cut_off(response.cut_off);
            describe(context, &response.topic.clone().unwrap_or_default(), Some(&response))
        }
        Command::Trim { topic, below, confirm, connection } => {
            trim(&topic, below, confirm, &connection, context).await
        }
        Command::Delete { topic, confirm, connection } => delete(&topic, confirm, &connection, context).await,
    }
}

/// Sets the fields of `options` that `paths` names.
async fn update(
    topic: &str,
    options: TopicOptions,
    paths: Vec<&str>,
    confirm: Confirm,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    if paths.is_empty() {
        return Err(Failure::Usage("give at least one option to change".to_owned()));
    }
    let client = context.client(connection)?;
    if confirm.is_needed() {
        let shown = losses::topic_identity(&client, topic).await?;
        if let Some(consequences) = losses::of_update(&client, topic, &options, &paths).await? {
            confirm.ask(context, &consequences)?;
            unchanged(&shown, &losses::topic_identity(&client, topic).await?)?;
        }
    }
    let topic = client.update_topic_moving_keys(topic, options, &paths).await?;
    describe(context, &topic, None)
}

/// Adds `below` to `options`, and returns its path for the update mask.
fn declare_lost(below: PartitionedId, options: &mut TopicOptions) -> String {
    if below.partition == Partition::FIRST {
        options.declared_lost_below = below.id.0;
        return "declared_lost_below".to_owned();
    }
    if below.id.0 > 0 {
        options.partitions_lost_below.insert(below.partition.get(), below.id.0);
    }
    format!("partitions_lost_below.{}", below.partition.get())
}

async fn trim(
    topic: &str,
    below: PartitionedId,
    confirm: Confirm,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let (client, partition, below) = (context.client(connection)?, below.partition.get(), below.id.0);
    let consequences = format!(
        "This permanently deletes the messages below {below} in partition {partition} of {topic}, even if they have not been read."
    );
    confirm.ask_about(context, || losses::topic_identity(&client, topic), async { Ok(consequences) }).await?;
    let earliest = client.trim_partition(topic, partition, below).await?;
    let line = json!({"topic": topic, "partition": partition, "earliest": earliest.to_string()});
    Ok(context
        .out
        .print_line(line, &format!("partition {partition} of {topic} starts at message {earliest}"))?)
}

async fn delete(
    topic: &str,
    confirm: Confirm,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let client = context.client(connection)?;
    let subject = || losses::topic_with_consumers(&client, topic);
    let consequences = async {
        let text = losses::of_topic(&client, topic).await?;
        // This command has no admin address, at which it could look up the caller's permissions.
        let sees_all = connection.credentials.credentials().is_empty();
        Ok::<_, Failure>(if sees_all { text } else { format!("{text}\n{}", losses::UNSEEN_SUBSCRIPTIONS) })
    };
    confirm.ask_about(context, subject, consequences).await?;
    if !client.delete_topic(topic).await? {
        return Err(losses::no_such_topic(topic));
    }
    let line = json!({"topic": topic, "deleted": true});
    Ok(context.out.print_line(line, &format!("topic {topic} is deleted"))?)
}

async fn list(
    prefix: String,
    probes: ProbeTopics,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let client = context.client(connection)?;
    let mut request = ListTopicsRequest { prefix, with_stats: true, ..ListTopicsRequest::default() };
    let mut table =
        Listing::new(&["topic", "id", "ack", "messages", "size", "messages/s", "bytes/s"], &[1, 3, 4, 5, 6]);
    let mut is_cut_off = false;
    loop {
        let page = client.list_topics(&request).await?;
        is_cut_off |= page.cut_off;
        for topic in page.topics.iter().filter(|topic| probes.shows(&topic.name, &request.prefix)) {
            let (options, stats) = (topic.options.clone().unwrap_or_default(), page.stats.get(&topic.name));
            let name = topic.name.clone() + if topic.is_restoring() { " (restore unfinished)" } else { "" };
            let mut cells = vec![name, topic.topic_id.to_string(), options::level(&options)];
            cells.extend(stats_cells(stats));
            let line = || with_fields(json!({"topic": to_json(topic)}), json!({"stats": stats.map(to_json)}));
            context.out.add_row(&mut table, line, cells)?;
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    context.warn_if_cut_off(is_cut_off);
    Ok(context.out.print_listing(&table)?)
}

fn describe(context: &mut Context, topic: &Topic, state: Option<&GetTopicResponse>) -> Result<(), Failure> {
    let options = topic.options.clone().unwrap_or_default();
    if let Some(warning) = unconditional_warning(&options) {
        context.note(&format!("warning: {warning}"));
    }
    let effective =
        TopicOptions { default_ack_level: options.default_level().into(), ..options.with_defaults() };
    let response = state.map_or_else(|| json!({"topic": to_json(topic)}), to_json);
    let line = || [with_fields(response, json!({"effectiveOptions": to_json(&effective)}))];
    Ok(context.out.print_with(line, |out| write_text(topic, state, out))?)
}

fn write_text(topic: &Topic, state: Option<&GetTopicResponse>, out: &mut dyn Write) -> io::Result<()> {
    let options = topic.options.clone().unwrap_or_default();
    let mut rows = vec![("topic", topic.name.clone()), ("id", topic.topic_id.to_string())];
    rows.extend(options::rows(&options));
    let headings = ["partition", "readable from", "up to", "messages", "size", "messages/s", "bytes/s"];
    let mut partitions = output::table(&headings, &[0, 1, 2, 3, 4, 5, 6]);
    match state {
        Some(state) if state.partitions.len() > 1 => {
            for (number, one) in state.partitions.iter().enumerate() {
                let ids = [number.to_string(), one.earliest.to_string(), one.watermark.to_string()];
                partitions.add_row(Vec::from_iter(ids.into_iter().chain(stats_cells(one.stats.as_ref()))));
            }
        }
        Some(state) => {
            rows.push(("readable from message", state.earliest.to_string()));
            rows.push(("readable up to message", state.watermark.to_string()));
            let compacted = state.partitions.first().filter(|only| only.compacted_below > 0);
            rows.extend(compacted.map(|only| ("compacted below", only.compacted_below.to_string())));
        }
        None => {}
    }
    if let Some(stats) = state.and_then(|state| state.stats) {
        let [messages, size, message_rate, byte_rate] = stats_cells(Some(&stats));
        rows.extend([("messages", messages), ("size", size)]);
        rows.push(("rate (last minute)", format!("{message_rate} messages/s, {byte_rate}/s")));
        if stats.delayed_bytes > 0 {
            let (waiting, bytes) = (stats.delayed_messages, ByteSize(stats.delayed_bytes));
            rows.push(("delayed messages", format!("{waiting} waiting, {bytes} stored")));
        }
    }
    rows.extend(options.labels.iter().map(|(name, value)| ("label", format!("{name}={value}"))));
    for (name, value) in rows {
        writeln!(out, "{name:<23} {}", output::escape(&value))?;
    }
    output::append_table(out, &partitions)
}

/// Formats the number of messages, the size, and the messages and bytes per second.
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a rate is a small positive number"
)]
fn stats_cells(stats: Option<&TopicStats>) -> [String; 4] {
    let Some(stats) = stats else { return ["?"; 4].map(String::from) };
    [
        stats.retained_messages.to_string(),
        ByteSize(stats.retained_bytes).to_string(),
        format!("{:.2}", stats.messages_per_second),
        ByteSize(stats.bytes_per_second.round() as u64).to_string(),
    ]
}
