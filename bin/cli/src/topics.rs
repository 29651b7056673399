//! `trunkline topics`: lists, creates, updates, describes, trims and deletes topics.

mod compaction;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use serde::Serialize;
use trunkline_client::api::{
    AckLevel, Compression, GetTopicResponse, ListTopicsRequest, Topic, TopicOptions, TopicStats,
};
use trunkline_health::unconditional_warning;
use trunkline_types::{ByteSize, Partition, PartitionCount, PartitionedId};

use self::compaction::{Compaction, CompactionArgs};
use crate::args::{AckArgs, CompressionArg, Connection, LabelChanges, duration, pair, partition_count, size};
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::printer::Listing;
use crate::probe_topics::ProbeTopics;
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
        after_help = "Examples:\n  trunkline topics create orders\n  trunkline topics create orders --ack ordered --label team=billing\n  trunkline topics create logs --compression zstd --partitions 16\n  trunkline topics create prices --cleanup-policy compact",
        mut_arg("ack", |arg| arg.help("The ack level of pushes that do not specify one [default: local, or ordered if the topic is compacted]"))
    )]
    Create {
        /// The topic's name, [A-Za-z0-9._-]{1,255}
        topic: String,
        #[command(flatten)]
        acks: AckArgs,
        /// Maximum payload size, in bytes or with a unit [default: 100000000]
        #[arg(long, value_name = "SIZE", value_parser = size, default_value_t = 0, hide_default_value = true)]
        message_bytes_max: u64,
        /// Compress the messages that producers have not compressed, before they are replicated and stored
        #[arg(long, value_enum, value_name = "ALGORITHM", default_value_t = CompressionArg::None)]
        compression: CompressionArg,
        /// The number of partitions. Each is an ordered log that must fit on one disk [default: 1]
        #[arg(long, value_name = "N", value_parser = partition_count)]
        partitions: Option<PartitionCount>,
        /// Add a label; can be repeated
        #[arg(long = "label", value_name = "NAME=VALUE", value_parser = pair)]
        labels: Vec<(String, String)>,
        /// Acknowledge Kafka's producers in their own datacenter. They learn no offsets, and the loss of that datacenter can
        /// lose their records
        #[arg(long)]
        kafka_local_acks: bool,
        #[command(flatten)]
        retention: RetentionArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change a topic's options. Options that are not given keep their values. Asks for confirmation if the change
    /// can lose messages, or adds partitions
    #[command(
        after_help = "Examples:\n  trunkline topics update orders --retention-age 7d\n  trunkline topics update orders --retention-bytes 0 --ack ordered",
        mut_arg("ack", |arg| arg.help("The ack level of pushes that do not specify one"))
    )]
    Update {
        /// The topic's name
        topic: String,
        #[command(flatten)]
        acks: AckArgs,
        /// Maximum payload size, in bytes or with a unit; 0 selects the system maximum
        #[arg(long, value_name = "SIZE", value_parser = size)]
        message_bytes_max: Option<u64>,
        /// Compress the messages that are pushed from now on, unless their producers have compressed them
        #[arg(long, value_enum, value_name = "ALGORITHM")]
        compression: Option<CompressionArg>,
        /// Raise the number of partitions. This moves most keys to another partition, and cannot be undone
        #[arg(long, value_name = "N", value_parser = partition_count)]
        partitions: Option<PartitionCount>,
        /// Let readers skip messages below this ID that are corrupt on every replica. Readers are notified of
        /// the gap; 0 turns this off. It applies to one partition, by default 0
        #[arg(long, value_name = "[PARTITION:]ID")]
        declare_lost_below: Option<PartitionedId>,
        #[command(flatten)]
        labels: LabelChanges,
        /// Whether to acknowledge Kafka's producers in their own datacenter. They then learn no offsets, and the loss of that
        /// datacenter can lose their records
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        kafka_local_acks: Option<bool>,
        #[command(flatten)]
        retention: RetentionArgs,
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

/// The flags of `trunkline topics create` and `update` that set how long a topic keeps and delivers its messages.
#[derive(Clone, Debug, clap::Args)]
pub struct RetentionArgs {
    /// How long to keep messages, such as 12h or 30d. A topic that is created without this option keeps them
    /// for 100 days
    #[arg(long, value_name = "TIME", value_parser = duration)]
    retention_age: Option<Duration>,
    /// Never delete messages because of their age. --retention-age turns this off again
    #[arg(long, conflicts_with = "retention_age")]
    retain_forever: bool,
    /// Delete the oldest messages when a partition exceeds this size. The limit is approximate, but size-based
    /// deletion always leaves at least this many bytes. 0 means no limit
    #[arg(long, value_name = "SIZE", value_parser = size)]
    retention_bytes: Option<u64>,
    /// Keep a message up to this age while any subscription has not acknowledged it, even if --retention-age
    /// or --retention-bytes would delete it. 0 turns this off
    #[arg(long, value_name = "TIME", value_parser = duration)]
    retain_until_acknowledged: Option<Duration>,
    /// The time to live of messages that are pushed from now on without --ttl. Subscriptions skip a message once it
    /// has passed. 0 turns this off
    #[arg(long, value_name = "TIME", value_parser = duration)]
    default_ttl: Option<Duration>,
    #[command(flatten)]
    compaction: CompactionArgs,
}

impl RetentionArgs {
    /// Copies the given flags into `options`, and appends their field names to the update mask `paths`.
    fn apply(&self, options: &mut TopicOptions, paths: &mut Vec<&str>) {
        let proto = |time: Duration| prost_types::Duration::try_from(time).ok();
        if self.retention_age.is_some() || self.retain_forever {
            options.retention_age = self.retention_age.and_then(proto);
            options.retain_forever = self.retain_forever;
            paths.push("retention_age");
        }
        if let Some(bytes) = self.retention_bytes {
            options.retention_bytes = bytes;
            paths.push("retention_bytes");
        }
        if let Some(until) = self.retain_until_acknowledged {
            options.retain_until_acknowledged = proto(until).filter(|_| !until.is_zero());
            paths.push("retain_until_acknowledged");
        }
        if let Some(ttl) = self.default_ttl {
            options.default_ttl = proto(ttl).filter(|_| !ttl.is_zero());
            paths.push("default_ttl");
        }
        self.compaction.apply(options, paths);
    }
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    topic: &'a str,
    topic_id: u64,
    default_ack_level: &'a str,
    message_bytes_max: u64,
    /// `None` if messages are retained forever.
    retention_age_seconds: Option<u64>,
    retention_bytes: u64,
    retain_until_acknowledged_seconds: u64,
    #[serde(flatten)]
    compaction: Option<Compaction>,
    #[serde(skip_serializing_if = "Option::is_none")]
    default_ttl_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compression: Option<&'static str>,
    labels: &'a BTreeMap<String, String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    kafka_local_acks: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    kafka_settings: &'a BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    declared_lost_below: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    earliest: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    watermark: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compacted_below: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    restore: Option<Restore>,
    #[serde(flatten)]
    stats: Option<Stats>,
    /// Set if there are several partitions. The message IDs above are then those of partition 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_count: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partitions_added: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    partitions_lost_below: &'a BTreeMap<u32, u64>,
    /// Only `describe` has them, if there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<PartitionLine>,
}

#[derive(Debug, Serialize)]
struct PartitionLine {
    earliest: u64,
    watermark: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    compacted_below: Option<u64>,
    #[serde(flatten)]
    stats: Option<Stats>,
}

/// The origin of a restored or imported topic.
#[derive(Clone, Copy, Debug, Serialize)]
struct Restore {
    source_topic_id: u64,
    last_id: u64,
    complete: bool,
}

/// The size and the rates of a topic.
#[derive(Clone, Copy, Debug, Serialize)]
struct Stats {
    retained_messages: u64,
    retained_bytes: u64,
    messages_per_second: f64,
    bytes_per_second: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    delayed_messages: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delayed_bytes: Option<u64>,
}

impl Stats {
    fn new(stats: &TopicStats) -> Self {
        Self {
            retained_messages: stats.retained_messages,
            retained_bytes: stats.retained_bytes,
            messages_per_second: output::round(stats.messages_per_second),
            bytes_per_second: output::round(stats.bytes_per_second),
            delayed_messages: (stats.delayed_bytes > 0).then_some(stats.delayed_messages),
            delayed_bytes: (stats.delayed_bytes > 0).then_some(stats.delayed_bytes),
        }
    }

    /// Returns the number of messages, the size, and the messages and bytes per second, as text.
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rate is a small positive number"
    )]
    fn cells(self) -> [String; 4] {
        [
            self.retained_messages.to_string(),
            ByteSize(self.retained_bytes).to_string(),
            format!("{:.2}", self.messages_per_second),
            ByteSize(self.bytes_per_second.round() as u64).to_string(),
        ]
    }
}

#[derive(Debug, Serialize)]
struct Deleted<'a> {
    topic: &'a str,
    deleted: bool,
}

#[derive(Debug, Serialize)]
struct Trimmed<'a> {
    topic: &'a str,
    partition: u32,
    earliest: u64,
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List { prefix, probes, connection } => list(prefix, probes, &connection, context).await,
        Command::Create {
            topic,
            acks,
            message_bytes_max,
            compression,
            partitions,
            labels,
            kafka_local_acks,
            retention,
            connection,
        } => {
            let mut options = TopicOptions {
                default_ack_level: acks.level().into(),
                message_bytes_max,
                compression: Compression::from(compression).into(),
                partitions: partitions.map_or(0, PartitionCount::get),
                labels: labels.into_iter().collect(),
                kafka_local_acks,
                ..TopicOptions::default()
            };
            retention.apply(&mut options, &mut Vec::new());
            let topic = context.client(&connection)?.create_topic(&topic, options).await?;
            describe(context, &topic, None)
        }
        Command::Update {
            topic,
            acks,
            message_bytes_max,
            compression,
            partitions,
            declare_lost_below,
            labels,
            kafka_local_acks,
            retention,
            confirm,
            connection,
        } => {
            let mut entries = labels.paths();
            let (mut options, mut paths) = (TopicOptions::default(), Vec::new());
            if acks.ack.is_some() {
                options.default_ack_level = acks.level().into();
                paths.push("default_ack_level");
            }
            if let Some(bytes) = message_bytes_max {
                options.message_bytes_max = bytes;
                paths.push("message_bytes_max");
            }
            if let Some(algorithm) = compression {
                options.compression = Compression::from(algorithm).into();
                paths.push("compression");
            }
            if let Some(count) = partitions {
                options.partitions = count.get();
                paths.push("partitions");
            }
            options.labels = labels.labels.into_iter().collect();
            entries.extend(declare_lost_below.map(|below| declare_lost(below, &mut options)));
            paths.extend(entries.iter().map(String::as_str));
            options.kafka_local_acks = kafka_local_acks.unwrap_or_default();
            paths.extend(kafka_local_acks.map(|_| "kafka_local_acks"));
            retention.apply(&mut options, &mut paths);
            update(&topic, options, paths, confirm, &connection, context).await
        }
        Command::Describe { topic, connection } => {
            let response = context.client(&connection)?.current_topic(&topic).await?;
            context.warn_if_cut_off(response.cut_off);
            let found = response.topic.clone().unwrap_or_default();
            describe(context, &found, Some(&response))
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
    if confirm.is_needed()
        && let Some(consequences) = losses::of_update(&client, topic, &options, &paths).await?
    {
        confirm.ask(context, &consequences)?;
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
    confirm.ask(context, &consequences)?;
    let line = Trimmed { topic, partition, earliest: client.trim_partition(topic, partition, below).await? };
    Ok(context.out.print(&line, |line, out| {
        writeln!(out, "partition {} of {} starts at message {}", line.partition, line.topic, line.earliest)
    })?)
}

async fn delete(
    topic: &str,
    confirm: Confirm,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let client = context.client(connection)?;
    if confirm.is_needed() {
        confirm.ask(context, &losses::of_topic(&client, topic).await?)?;
    }
    if !client.delete_topic(topic).await? {
        return Err(losses::no_such_topic(topic));
    }
    let line = Deleted { topic, deleted: true };
    Ok(context.out.print(&line, |line, out| writeln!(out, "topic {} is deleted", line.topic))?)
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
    loop {
        let page = client.list_topics(&request).await?;
        for topic in page.topics.iter().filter(|topic| probes.shows(&topic.name, &request.prefix)) {
            let options = topic.options.clone().unwrap_or_default();
            let stats = page.stats.get(&topic.name).map(Stats::new);
            context.out.add_row(&mut table, &Line { stats, ..line(topic, &options, None) }, |line| {
                let names =
                    [line.topic.to_owned(), line.topic_id.to_string(), line.default_ack_level.to_owned()];
                names.into_iter().chain(stats_cells(line.stats)).collect()
            })?;
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    Ok(context.out.print_listing(&table)?)
}

fn describe(context: &mut Context, topic: &Topic, state: Option<&GetTopicResponse>) -> Result<(), Failure> {
    let options = topic.options.clone().unwrap_or_default();
    if let Some(warning) = unconditional_warning(&options) {
        context.note(&format!("warning: {warning}"));
    }
    Ok(context.out.print(&line(topic, &options, state), write_text)?)
}

fn write_text(line: &Line<'_>, out: &mut dyn Write) -> io::Result<()> {
    let mut rows = vec![
        ("topic", line.topic.to_owned()),
        ("id", line.topic_id.to_string()),
        ("default ack level", line.default_ack_level.to_owned()),
        ("largest message", format!("{} bytes", line.message_bytes_max)),
    ];
    rows.extend(line.partition_count.map(|count| ("partitions", count.to_string())));
    rows.extend(line.partitions_added.then(|| ("partitions added", "yes".to_owned())));
    rows.push((
        "retention age",
        line.retention_age_seconds.map_or_else(|| "forever".to_owned(), output::age),
    ));
    if line.retention_bytes > 0 {
        let scope = if line.partition_count.is_some() { " per partition" } else { "" };
        rows.push(("retention size", format!("{} bytes{scope}", line.retention_bytes)));
    }
    if line.retain_until_acknowledged_seconds > 0 {
        rows.push(("retention if unacknowledged", output::age(line.retain_until_acknowledged_seconds)));
    }
    rows.extend(line.compaction.into_iter().flat_map(Compaction::rows));
    if let Some(seconds) = line.default_ttl_seconds {
        rows.push(("default TTL", output::age(seconds)));
    }
    if let Some(algorithm) = line.compression {
        rows.push(("compression", algorithm.to_owned()));
    }
    rows.extend(line.kafka_local_acks.then(|| ("Kafka acks", "local".to_owned())));
    for (name, value) in line.kafka_settings {
        rows.push(("Kafka setting", format!("{}={}", output::escape(name), output::escape(value))));
    }
    let further = line.partitions_lost_below.iter().map(|(number, id)| output::message_id(*number, *id));
    for id in line.declared_lost_below.map(|id| id.to_string()).into_iter().chain(further) {
        rows.push(("declared lost", format!("corrupt messages below message {id}")));
    }
    if let Some(Restore { source_topic_id, last_id, complete }) = line.restore {
        let name = if complete { "restored" } else { "being restored" };
        let end =
            if line.partition_count.is_some() { String::new() } else { format!(", up to message {last_id}") };
        rows.push((name, format!("from topic ID {source_topic_id}{end}")));
    }
    if let Some((earliest, watermark)) =
        line.earliest.zip(line.watermark).filter(|_| line.partitions.is_empty())
    {
        rows.push(("readable from message", earliest.to_string()));
        rows.push(("readable up to message", watermark.to_string()));
        rows.extend(line.compacted_below.map(|id| ("compacted below", id.to_string())));
    }
    if let Some([messages, size, message_rate, byte_rate]) = line.stats.map(Stats::cells) {
        rows.push(("messages", messages));
        rows.push(("size", size));
        rows.push(("rate (last minute)", format!("{message_rate} messages/s, {byte_rate}/s")));
    }
    if let Some((waiting, bytes)) =
        line.stats.and_then(|stats| stats.delayed_messages.zip(stats.delayed_bytes))
    {
        rows.push(("delayed messages", format!("{waiting} waiting, {} stored", ByteSize(bytes))));
    }
    for (name, value) in rows {
        writeln!(out, "{name:<24}{value}")?;
    }
    for (name, value) in line.labels {
        let (name, value) = (output::escape(name), output::escape(value));
        writeln!(out, "{:<24}{name}={value}", "label")?;
    }
    if line.partitions.is_empty() { Ok(()) } else { write_partitions(out, &line.partitions) }
}

fn write_partitions(out: &mut dyn Write, partitions: &[PartitionLine]) -> io::Result<()> {
    let headings = ["partition", "readable from", "up to", "messages", "size", "messages/s", "bytes/s"];
    let mut table = output::table(&headings, &[0, 1, 2, 3, 4, 5, 6]);
    for (number, PartitionLine { earliest, watermark, stats, .. }) in partitions.iter().enumerate() {
        let ids = [number.to_string(), earliest.to_string(), watermark.to_string()];
        table.add_row(Vec::from_iter(ids.into_iter().chain(stats_cells(*stats))));
    }
    writeln!(out)?;
    output::write_table(out, &table)
}

fn stats_cells(stats: Option<Stats>) -> [String; 4] {
    stats.map_or(["?"; 4].map(String::from), Stats::cells)
}

fn line<'a>(topic: &'a Topic, options: &'a TopicOptions, state: Option<&GetTopicResponse>) -> Line<'a> {
    let seconds = |time: Option<prost_types::Duration>| {
        time.and_then(|time| u64::try_from(time.seconds).ok()).unwrap_or_default()
    };
    let partitions =
        state.iter().filter(|state| state.partitions.len() > 1).flat_map(|state| &state.partitions);
    let partitions = partitions.map(|one| PartitionLine {
        earliest: one.earliest,
        watermark: one.watermark,
        compacted_below: Some(one.compacted_below).filter(|&id| id > 0),
        stats: one.stats.as_ref().map(Stats::new),
    });
    Line {
        topic: &topic.name,
        topic_id: topic.topic_id,
        default_ack_level: level(options),
        message_bytes_max: options.payload_bytes_max(),
        retention_age_seconds: options.expiry_age().map(|age| age.as_secs()),
        retention_bytes: options.retention_bytes,
        retain_until_acknowledged_seconds: seconds(options.retain_until_acknowledged),
        compaction: Compaction::of(options),
        default_ttl_seconds: options.default_ttl.map(|ttl| seconds(Some(ttl))),
        compression: match options.compression() {
            Compression::Unspecified => None,
            Compression::Lz4 => Some("lz4"),
            Compression::Zstd => Some("zstd"),
            Compression::Gzip => Some("gzip"),
            Compression::Snappy => Some("snappy"),
        },
        labels: &options.labels,
        kafka_local_acks: options.kafka_local_acks,
        kafka_settings: &options.kafka_settings,
        declared_lost_below: Some(options.declared_lost_below).filter(|&id| id > 0),
        earliest: state.map(|state| state.earliest),
        watermark: state.map(|state| state.watermark),
        compacted_below: state
            .and_then(|state| Some(state.partitions.first()?.compacted_below))
            .filter(|&id| id > 0),
        restore: options.restore.as_ref().map(|restore| Restore {
            source_topic_id: restore.source_topic_id,
            last_id: restore.last_id,
            complete: restore.complete,
        }),
        stats: state.and_then(|state| state.stats.as_ref()).map(Stats::new),
        partition_count: Some(options.partitions).filter(|count| *count > 1),
        partitions_added: options.partitions_added,
        partitions_lost_below: &options.partitions_lost_below,
        partitions: partitions.collect(),
    }
}

fn level(options: &TopicOptions) -> &'static str {
    match options.default_level() {
        AckLevel::None => "none",
        AckLevel::Unspecified | AckLevel::Local => "local",
        AckLevel::Ordered => "ordered",
        AckLevel::Everywhere => "everywhere",
    }
}
