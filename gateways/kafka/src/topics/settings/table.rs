//! The names, types, defaults and ranges of [Kafka's topic settings](https://kafka.apache.org/documentation/#topicconfigs), as
//! of Kafka 4.4. The defaults of `retention.ms`, `local.retention.ms`, `remote.storage.enable` and `max.decompressed.message.bytes`
//! are Trunkline's.

use std::collections::BTreeSet;

use self::Kind::{Boolean, Choice, GzipLevel, Int, Long, Policies, Ratio, Replicas};

pub(super) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(super) const RETENTION_BYTES: &str = "retention.bytes";
pub(super) const RETENTION_MS: &str = "retention.ms";
pub(super) const LOCAL_RETENTION_BYTES: &str = "local.retention.bytes";
pub(super) const LOCAL_RETENTION_MS: &str = "local.retention.ms";
pub(super) const REMOTE_COPY_DISABLE: &str = "remote.log.copy.disable";
pub(super) const REMOTE_STORAGE_ENABLE: &str = "remote.storage.enable";
pub(super) const TOMBSTONE_MS: &str = "delete.retention.ms";
pub(super) const LAG_MIN_MS: &str = "min.compaction.lag.ms";
pub(super) const LAG_MAX_MS: &str = "max.compaction.lag.ms";
pub(super) const COMPRESSION_TYPE: &str = "compression.type";
pub(super) const RECORD_BYTES_MAX: &str = "max.decompressed.message.bytes";
pub(super) const BATCH_BYTES_MAX: &str = "max.message.bytes";
/// Our own setting, for `TopicOptions.kafka_local_acks`.
pub(crate) const LOCAL_ACKS: &str = "trunkline.local.acks";

/// The highest `max.message.bytes`. It is the size of the largest `Produce` request.
pub(super) const BATCH_BYTES_HIGHEST: u64 = 17 << 20;
const LONG_MAX: &str = "9223372036854775807";

/// The name, the kind of value and the default of each setting, sorted by name.
#[rustfmt::skip]
pub(crate) const SETTINGS: [(&str, Kind, &str); 38] = [
    (CLEANUP_POLICY, Policies, "delete"),
    ("compression.gzip.level", GzipLevel, "-1"),
    ("compression.lz4.level", Int(1, 17), "9"),
    (COMPRESSION_TYPE, Choice(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]), "producer"),
    ("compression.zstd.level", Int(-131_072, 22), "3"),
    (TOMBSTONE_MS, Long(0), "86400000"),
    ("errors.deadletterqueue.group.enable", Boolean, "false"),
    ("file.delete.delay.ms", Long(0), "60000"),
    ("flush.messages", Long(1), LONG_MAX),
    ("flush.ms", Long(0), LONG_MAX),
    ("follower.replication.throttled.replicas", Replicas, ""),
    ("index.interval.bytes", Int(0, i32::MAX), "4096"),
    ("leader.replication.throttled.replicas", Replicas, ""),
    (LOCAL_RETENTION_BYTES, Long(-2), "-2"),
    (LOCAL_RETENTION_MS, Long(-2), "86400000"),
    (LAG_MAX_MS, Long(1), LONG_MAX),
    (RECORD_BYTES_MAX, Int(1, 2_147_483_639), "100000000"),
    (BATCH_BYTES_MAX, Int(0, i32::MAX), "1048588"),
    ("message.timestamp.after.max.ms", Long(0), "3600000"),
    ("message.timestamp.before.max.ms", Long(0), LONG_MAX),
    ("message.timestamp.type", Choice(&["CreateTime", "LogAppendTime"]), "CreateTime"),
    ("min.cleanable.dirty.ratio", Ratio, "0.5"),
    (LAG_MIN_MS, Long(0), "0"),
    ("min.insync.replicas", Int(1, i32::MAX), "1"),
    ("preallocate", Boolean, "false"),
    ("remote.copy.lag.bytes", Long(-1), "-1"),
    ("remote.copy.lag.ms", Long(-1), "0"),
    (REMOTE_COPY_DISABLE, Boolean, "false"),
    ("remote.log.delete.on.disable", Boolean, "false"),
    (REMOTE_STORAGE_ENABLE, Boolean, "true"),
    (RETENTION_BYTES, Long(i64::MIN), "-1"),
    (RETENTION_MS, Long(-1), "8640000000"),
    ("segment.bytes", Int(1_048_576, i32::MAX), "1073741824"),
    ("segment.index.bytes", Int(4, i32::MAX), "10485760"),
    ("segment.jitter.ms", Long(0), "0"),
    ("segment.ms", Long(1), "604800000"),
    (LOCAL_ACKS, Boolean, "false"),
    ("unclean.leader.election.enable", Boolean, "false"),
];

/// Returns the kind and the default of a setting, or an error message if there is none with this name.
pub(super) fn lookup(name: &str) -> Result<(Kind, &'static str), String> {
    let found = SETTINGS.iter().find(|(known, ..)| *known == name);
    found
        .map(|&(_, kind, default)| (kind, default))
        .ok_or_else(|| format!("{name:.100} is not a topic setting"))
}

/// Rejects a valid `value` whose promise Trunkline would break. The error is a message for the client.
pub(super) fn check_honored(name: &str, value: &str) -> Result<(), String> {
    let exceeds = |max: u64| value.parse::<u64>().is_ok_and(|number| number > max);
    let problem = match name {
        "min.insync.replicas" if exceeds(2) => {
            "must be at most 2, because acks=all waits for two datacenters; to wait for all, set the topic's ack level to \
             everywhere"
                .to_owned()
        }
        BATCH_BYTES_MAX if exceeds(BATCH_BYTES_HIGHEST) => {
            format!("must be at most {BATCH_BYTES_HIGHEST}, because no larger Produce request is accepted")
        }
        _ => return Ok(()),
    };
    Err(format!("{name} is {value}, but {problem}"))
}

/// The values that a setting can have.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Boolean,
    /// From the first number to the second.
    Int(i32, i32),
    /// From this number on.
    Long(i64),
    /// From 1 to 9, or -1.
    GzipLevel,
    /// From 0 to 1.
    Ratio,
    Choice(&'static [&'static str]),
    /// A list of `compact` and `delete`.
    Policies,
    /// A list of `PARTITION:BROKER`, or `*`.
    Replicas,
}

impl Kind {
    /// Returns the `config_type` of DescribeConfigs.
    pub(crate) fn code(self) -> i8 {
        match self {
            Boolean => 1,
            Choice(_) => 2,
            Int(..) | GzipLevel => 3,
            Long(_) => 5,
            Ratio => 6,
            Policies | Replicas => 7,
        }
    }

    pub(super) fn is_list(self) -> bool {
        matches!(self, Policies | Replicas)
    }

    /// Returns the canonical form of `value`, or else a description of the valid values.
    pub(super) fn normalize(self, value: &str) -> Result<String, String> {
        let value = value.trim();
        let integer = |min: i64, max: i64| {
            let number = value.parse::<i64>().ok().filter(|number| (min..=max).contains(number));
            number.map(|number| number.to_string()).ok_or_else(|| format!("an integer from {min} to {max}"))
        };
        let choice = |value: &str, choices: &[&str]| {
            choices
                .contains(&value)
                .then(|| value.to_owned())
                .ok_or_else(|| format!("one of {}", choices.join(", ")))
        };
        let list = |is_valid: fn(&str) -> bool, expected: &str| {
            let mut seen = BTreeSet::new();
            let distinct: Vec<&str> = items(value).filter(|item| seen.insert(*item)).collect();
            distinct
                .iter()
                .all(|item| is_valid(item))
                .then(|| distinct.join(","))
                .ok_or_else(|| expected.to_owned())
        };
        match self {
            Boolean => choice(&value.to_ascii_lowercase(), &["true", "false"]),
            Int(min, max) => integer(min.into(), max.into()),
            Long(min) => integer(min, i64::MAX),
            GzipLevel => integer(-1, -1).or_else(|_| integer(1, 9)),
            Ratio => {
                let ratio = value.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
                ratio.map(|ratio| format!("{ratio:?}")).ok_or_else(|| "a number from 0 to 1".to_owned())
            }
            Choice(choices) => choice(value, choices),
            Policies => list(|item| item == "compact" || item == "delete", "a list of compact and delete"),
            Replicas if value == "*" => Ok(value.to_owned()),
            Replicas => list(is_replica, "a list of PARTITION:BROKER, or *"),
        }
    }
}

/// Returns the items of a comma-separated list.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    let is_empty = list.trim().is_empty();
    list.split(',').map(str::trim).filter(move |_| !is_empty)
}

fn is_replica(item: &str) -> bool {
    item.split_once(':')
        .is_some_and(|(partition, broker)| partition.parse::<u32>().is_ok() && broker.parse::<u32>().is_ok())
}
