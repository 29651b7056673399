//! The flags that set topic options, and the text that shows them.

use prost_types::Duration;
use trunkline_client::api::{AckLevel, CleanupPolicy, Compression, TopicOptions, TopicRestore};
use trunkline_types::PartitionCount;

use crate::args::{AckLevelArg, CompressionArg, api_duration, partition_count, size};
use crate::output::{self, age, time_span, words};

/// The flags that `trunkline topics create` and `update` share.
#[derive(Clone, Debug, clap::Args)]
pub struct OptionFlags {
    /// The ack level of pushes that do not specify one [initially: local, or ordered if the topic is compacted]
    #[arg(long, value_enum, value_name = "LEVEL")]
    ack: Option<AckLevelArg>,
    /// Maximum payload size, in bytes or with a unit; 0 selects the system maximum [initially: 100000000]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    message_bytes_max: Option<u64>,
    /// Compress the messages that are pushed from now on, unless their producers have compressed them [initially: none]
    #[arg(long, value_enum, value_name = "ALGORITHM")]
    compression: Option<CompressionArg>,
    /// The number of partitions. Each is an ordered log. Raising it moves most keys to another
    /// partition, and cannot be undone [initially: 1]
    #[arg(long, value_name = "N", value_parser = partition_count)]
    partitions: Option<PartitionCount>,
    /// Whether to acknowledge Kafka's producers in their own datacenter. They then learn no offsets, and the loss of that
    /// datacenter can lose their records
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    kafka_local_acks: Option<bool>,
    /// How long to keep messages, such as 12h or 30d. A topic that is created without this option keeps them
    /// for 100 days
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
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
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    retain_until_acknowledged: Option<Duration>,
    /// Move messages from the disks to the object store at this age, if the cluster has one; 1 day unless it is set
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    local_retention_age: Option<Duration>,
    /// Move the oldest messages to the object store when a partition has more than this size on disk. 0 means no limit
    #[arg(long, value_name = "SIZE", value_parser = size)]
    local_retention_bytes: Option<u64>,
    /// Whether to stop moving messages to the object store, even if the disks fill up
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    keep_local: Option<bool>,
    /// The time to live of messages that are pushed from now on without --ttl. Subscriptions skip a message once it
    /// has passed. 0 turns this off
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    default_ttl: Option<Duration>,
    /// The reasons for which messages are removed. A topic that is created without this option has the policy delete
    #[arg(long, value_enum, value_name = "POLICY")]
    cleanup_policy: Option<PolicyArg>,
    /// How long a compacted topic keeps a tombstone for readers that are behind; 1 day unless it is set
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    tombstone_retention: Option<Duration>,
    /// Do not compact messages below this age
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    compaction_lag_min: Option<Duration>,
    /// Compact when a message of this age replaces another, however little that frees. 0 selects the default, which is
    /// 7 days more than the minimum lag
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    compaction_lag_max: Option<Duration>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum PolicyArg {
    /// The oldest messages expire
    Delete,
    /// Keep the newest message of each key forever
    Compact,
    /// Keep the newest message of each key until it expires
    #[value(name = "compact,delete", aliases = ["delete,compact", "compact-and-delete"])]
    CompactAndDelete,
}

impl OptionFlags {
    /// Returns the names of the options whose flags are given, for an update mask.
    pub(super) fn paths(&self) -> Vec<&'static str> {
        let options = [
            ("default_ack_level", self.ack.is_some()),
            ("retention_age", self.retention_age.is_some() || self.retain_forever),
            ("message_bytes_max", self.message_bytes_max.is_some()),
            ("compression", self.compression.is_some()),
            ("partitions", self.partitions.is_some()),
            ("kafka_local_acks", self.kafka_local_acks.is_some()),
            ("retention_bytes", self.retention_bytes.is_some()),
            ("retain_until_acknowledged", self.retain_until_acknowledged.is_some()),
            ("local_retention_age", self.local_retention_age.is_some()),
            ("local_retention_bytes", self.local_retention_bytes.is_some()),
            ("keep_local", self.keep_local.is_some()),
            ("default_ttl", self.default_ttl.is_some()),
            ("cleanup_policy", self.cleanup_policy.is_some()),
            ("tombstone_retention", self.tombstone_retention.is_some()),
            ("compaction_lag_min", self.compaction_lag_min.is_some()),
            ("compaction_lag_max", self.compaction_lag_max.is_some()),
        ];
        options.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name).collect()
    }

    /// Returns the options. Those whose flags are omitted are not set.
    pub(super) fn to_options(&self) -> TopicOptions {
        let unless_zero = |time: Option<Duration>| time.filter(|time| *time != Duration::default());
        let policy = match self.cleanup_policy {
            None => CleanupPolicy::Unspecified,
            Some(PolicyArg::Delete) => CleanupPolicy::Delete,
            Some(PolicyArg::Compact) => CleanupPolicy::Compact,
            Some(PolicyArg::CompactAndDelete) => CleanupPolicy::CompactAndDelete,
        };
        TopicOptions {
            default_ack_level: self.ack.map_or(AckLevel::Unspecified, AckLevel::from).into(),
            message_bytes_max: self.message_bytes_max.unwrap_or_default(),
            compression: self.compression.map_or(Compression::Unspecified, Compression::from).into(),
            partitions: self.partitions.map_or(0, PartitionCount::get),
            kafka_local_acks: self.kafka_local_acks.unwrap_or_default(),
            retention_age: self.retention_age,
            retain_forever: self.retain_forever,
            retention_bytes: self.retention_bytes.unwrap_or_default(),
            retain_until_acknowledged: unless_zero(self.retain_until_acknowledged),
            local_retention_age: self.local_retention_age,
            local_retention_bytes: self.local_retention_bytes.unwrap_or_default(),
            keep_local: self.keep_local.unwrap_or_default(),
            default_ttl: unless_zero(self.default_ttl),
            cleanup_policy: policy.into(),
            tombstone_retention: self.tombstone_retention,
            compaction_lag_min: unless_zero(self.compaction_lag_min),
            compaction_lag_max: unless_zero(self.compaction_lag_max),
            ..TopicOptions::default()
        }
    }
}

/// Formats the ack level of the pushes that specify none.
pub(super) fn level(options: &TopicOptions) -> String {
    words(options.default_level().as_str_name(), "ACK_LEVEL_")
}

/// Returns the name and the unescaped text of each option that applies, except the labels.
pub(super) fn rows(options: &TopicOptions) -> Vec<(&'static str, String)> {
    let time = |time: Option<Duration>| time.map(|_| age(time_span(time).as_secs()));
    let (is_partitioned, is_compacted) = (options.partitions > 1, options.is_compacted());
    let (size, scope) = (options.retention_bytes, if is_partitioned { " per partition" } else { "" });
    let local_size = options.local_retention_bytes;
    let retention = options.expiry_age().map_or_else(|| "forever".to_owned(), |limit| age(limit.as_secs()));
    let policy =
        if options.cleanup_policy() == CleanupPolicy::Compact { "compact" } else { "compact,delete" };
    let compression = Some(options.compression()).filter(|used| *used != Compression::Unspecified);
    let all = [
        ("default ack level", Some(level(options))),
        ("largest message", Some(format!("{} bytes", options.payload_bytes_max()))),
        ("partitions", is_partitioned.then(|| options.partitions.to_string())),
        ("partitions added", options.partitions_added.then(|| "yes".to_owned())),
        ("retention age", Some(retention)),
        ("retention size", (size > 0).then(|| format!("{size} bytes{scope}"))),
        ("retention if unacknowledged", time(options.retain_until_acknowledged)),
        ("local retention age", time(options.local_retention_age)),
        ("local retention size", (local_size > 0).then(|| format!("{local_size} bytes{scope}"))),
        ("keep local", options.keep_local.then(|| "yes".to_owned())),
        ("cleanup policy", is_compacted.then(|| policy.to_owned())),
        ("tombstone retention", is_compacted.then(|| age(options.tombstone_age().as_secs()))),
        ("minimum compaction lag", time(options.compaction_lag_min).filter(|_| is_compacted)),
        ("maximum compaction lag", is_compacted.then(|| age(options.lag_max().as_secs()))),
        ("default TTL", time(options.default_ttl)),
        ("compression", compression.map(|used| words(used.as_str_name(), "COMPRESSION_"))),
        ("Kafka acks", options.kafka_local_acks.then(|| "local".to_owned())),
    ];
    let mut rows = Vec::from_iter(all.into_iter().filter_map(|(name, text)| Some((name, text?))));
    rows.extend(
        options.kafka_settings.iter().map(|(name, value)| ("Kafka setting", format!("{name}={value}"))),
    );
    let first = (options.declared_lost_below > 0).then_some((0, options.declared_lost_below));
    for (partition, id) in first.into_iter().chain(options.partitions_lost_below.clone()) {
        let id = output::message_id(partition, id);
        rows.push(("declared lost", format!("corrupt messages below message {id}")));
    }
    if let Some(TopicRestore { source_topic_id, last_id, complete, .. }) = options.restore {
        let name = if complete { "restored" } else { "being restored" };
        let end = if is_partitioned { String::new() } else { format!(", up to message {last_id}") };
        rows.push((name, format!("from topic ID {source_topic_id}{end}")));
    }
    rows
}
