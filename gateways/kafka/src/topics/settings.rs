//! Converts between Kafka's topic settings and native topic options.
//!
//! All settings are stored in `TopicOptions.kafka_settings`. Some also determine a native option, which can then be changed
//! through the other APIs. Where the two disagree, the native option applies, and is reported.

mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trunkline_api::convert::duration::to_std;
use trunkline_api::gateway_v1::BatchRules;
use trunkline_api::v1::{CleanupPolicy, Compression, TopicOptions};
use trunkline_types::limits::{
    PAYLOAD_BYTES_MAX, RETENTION_AGE_MAX, RETENTION_AGE_MIN, RETENTION_BYTES_MAX, RETENTION_BYTES_MIN,
};

use self::table::{
    BATCH_BYTES_HIGHEST, BATCH_BYTES_MAX, CLEANUP_POLICY, COMPRESSION_TYPE, LAG_MAX_MS, LAG_MIN_MS,
    LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS, RECORD_BYTES_MAX, REMOTE_COPY_DISABLE, REMOTE_STORAGE_ENABLE,
    RETENTION_BYTES, RETENTION_MS, TOMBSTONE_MS, check_honored, items, lookup,
};
pub(crate) use self::table::{Kind, LOCAL_ACKS, SETTINGS};

// The sources of a value.
const TOPIC_SOURCE: i8 = 1;
pub(crate) const BROKER_SOURCE: i8 = 4;
pub(crate) const DEFAULT_SOURCE: i8 = 5;

/// The values of `compression.type` other than `producer`.
const COMPRESSIONS: [(&str, Compression); 5] = [
    ("uncompressed", Compression::Unspecified),
    ("gzip", Compression::Gzip),
    ("snappy", Compression::Snappy),
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
];

/// A change of one setting.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change<'a> {
    Set(&'a str),
    /// Restores the default.
    Delete,
    /// Adds items to a list.
    Append(&'a str),
    /// Removes items from a list.
    Subtract(&'a str),
}

/// The settings that a topic has set, with valid and normalized values. The others have their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings(BTreeMap<String, String>);

impl Settings {
    /// Returns the settings of a topic that has these options.
    pub(crate) fn of(options: &TopicOptions) -> Self {
        let mut settings = Self::default();
        for (name, value) in &options.kafka_settings {
            // The other APIs can store any text. A value without effect is not reported.
            let _ = settings.change(name, Change::Set(value));
            if name == BATCH_BYTES_MAX && value.parse::<u64>().is_ok_and(|bytes| bytes > BATCH_BYTES_HIGHEST)
            {
                settings.put(name, Some(BATCH_BYTES_HIGHEST.to_string()));
            }
        }
        let expires = !options.retain_forever || options.retention_bytes > 0;
        let (policy, agrees) = match options.cleanup_policy() {
            CleanupPolicy::Compact => ("compact", settings.is_only_compacted()),
            CleanupPolicy::CompactAndDelete => ("compact,delete", settings.compacts() && settings.deletes()),
            CleanupPolicy::Unspecified | CleanupPolicy::Delete => {
                ("delete", !settings.compacts() && (settings.deletes() || !expires))
            }
        };
        if !agrees {
            settings.put(CLEANUP_POLICY, Some(policy.to_owned()));
        }
        let implied = settings.options();
        if (implied.retain_forever, implied.retention_age) != (options.retain_forever, options.retention_age)
        {
            let ms = options.retention_age.and_then(to_std).map(|age| age.as_millis().to_string());
            settings.put(RETENTION_MS, if options.retain_forever { Some("-1".to_owned()) } else { ms });
        }
        for (name, implied_bytes, bytes) in [
            (RETENTION_BYTES, implied.retention_bytes, options.retention_bytes),
            (LOCAL_RETENTION_BYTES, implied.local_retention_bytes, options.local_retention_bytes),
            (RECORD_BYTES_MAX, implied.message_bytes_max, options.message_bytes_max),
        ] {
            if implied_bytes != bytes {
                settings.put(name, (bytes > 0).then(|| bytes.to_string()));
            }
        }
        for (name, implied_time, time) in [
            (LOCAL_RETENTION_MS, implied.local_retention_age, options.local_retention_age),
            (TOMBSTONE_MS, implied.tombstone_retention, options.tombstone_retention),
            (LAG_MIN_MS, implied.compaction_lag_min, options.compaction_lag_min),
            (LAG_MAX_MS, implied.compaction_lag_max, options.compaction_lag_max),
        ] {
            if implied_time != time {
                settings.put(name, time.and_then(to_std).map(|time| time.as_millis().to_string()));
            }
        }
        if implied.compression != options.compression {
            let named = COMPRESSIONS[1..].iter().find(|(_, known)| *known == options.compression());
            settings.put(COMPRESSION_TYPE, named.map(|(name, _)| (*name).to_owned()));
        }
        if implied.keep_local != options.keep_local {
            settings.put(REMOTE_STORAGE_ENABLE, options.keep_local.then(|| "false".to_owned()));
            settings.put(REMOTE_COPY_DISABLE, None);
        }
        if implied.kafka_local_acks != options.kafka_local_acks {
            settings.put(LOCAL_ACKS, options.kafka_local_acks.then(|| "true".to_owned()));
        }
        settings
    }

    /// Returns the settings of a topic whose current values were not set through Kafka's protocol.
    pub(crate) fn of_other_apis(options: &TopicOptions) -> Self {
        let mut settings = Self::of(options);
        settings.0.retain(|name, value| options.kafka_settings.get(name) != Some(&*value));
        settings
    }

    /// Changes one setting. The error is a message for the client.
    pub(crate) fn change(&mut self, name: &str, change: Change<'_>) -> Result<(), String> {
        let (kind, _) = lookup(name)?;
        let old = self.value(name);
        let value = match change {
            Change::Set(value) => value.to_owned(),
            Change::Delete => {
                self.0.remove(name);
                return Ok(());
            }
            _ if !kind.is_list() => return Err(format!("{name} is not a list")),
            Change::Append(added) => items(old).chain(items(added)).collect::<Vec<_>>().join(","),
            Change::Subtract(removed) => {
                let removed: BTreeSet<&str> = items(removed).collect();
                items(old).filter(|item| !removed.contains(item)).collect::<Vec<_>>().join(",")
            }
        };
        let value = kind
            .normalize(&value)
            .map_err(|expected| format!("{name} is {value:.100}, but must be {expected}"))?;
        check_honored(name, &value)?;
        self.put(name, Some(value));
        Ok(())
    }

    /// Checks the rules that involve several settings, and the limits of the native options.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.number(LAG_MIN_MS) > self.number(LAG_MAX_MS) {
            return Err("min.compaction.lag.ms must not be above max.compaction.lag.ms".to_owned());
        }
        trunkline_api::check::topic_options(&self.options()).map_err(|error| error.message().to_owned())
    }

    /// Returns the value of a setting, if the topic has set it.
    pub(crate) fn own(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the name, the kind, the value and the source of each setting that is reported to clients.
    pub(crate) fn listed(&self) -> impl Iterator<Item = (&'static str, Kind, &str, i8)> {
        SETTINGS.into_iter().filter_map(move |(name, kind, default)| match self.own(name) {
            Some(value) => Some((name, kind, value, TOPIC_SOURCE)),
            None => (name != LOCAL_ACKS).then_some((name, kind, default, DEFAULT_SOURCE)),
        })
    }

    /// Returns the options of a topic that has these settings. Values are clamped to the ranges of the options.
    pub(crate) fn options(&self) -> TopicOptions {
        let own_number = |name: &str| self.own(name).and(self.number(name));
        // The highest age would delete records that a longer one promises to keep.
        let expires =
            self.number(RETENTION_MS).is_some_and(|ms| Duration::from_millis(ms) <= RETENTION_AGE_MAX);
        let retain_forever = !self.deletes() || !expires;
        let age = own_number(RETENTION_MS).filter(|_| !retain_forever).map(Duration::from_millis);
        let bytes = own_number(RETENTION_BYTES).filter(|_| self.deletes());
        let kafka_settings = self.0.clone();
        let kafka_local_acks = self.own(LOCAL_ACKS) == Some("true");
        let cleanup_policy = match (self.compacts(), self.deletes()) {
            (false, _) => CleanupPolicy::Unspecified,
            (true, false) => CleanupPolicy::Compact,
            (true, true) => CleanupPolicy::CompactAndDelete,
        };
        let clamped =
            |ms: u64| prost_types::Duration::try_from(Duration::from_millis(ms).min(RETENTION_AGE_MAX)).ok();
        TopicOptions {
            cleanup_policy: cleanup_policy.into(),
            tombstone_retention: own_number(TOMBSTONE_MS).and_then(clamped),
            compaction_lag_min: own_number(LAG_MIN_MS).and_then(clamped),
            // The highest value is reported as the default, so sending it back must keep the default.
            compaction_lag_max: own_number(LAG_MAX_MS)
                .filter(|ms| *ms < i64::MAX.unsigned_abs())
                .and_then(clamped),
            retain_forever,
            retention_age: age
                .and_then(|age| age.clamp(RETENTION_AGE_MIN, RETENTION_AGE_MAX).try_into().ok()),
            retention_bytes: bytes.map_or(0, |bytes| bytes.clamp(RETENTION_BYTES_MIN, RETENTION_BYTES_MAX)),
            // A negative local limit means that of the retention, or none. Either way, it moves no record.
            local_retention_age: self
                .own(LOCAL_RETENTION_MS)
                .and_then(|_| clamped(self.number(LOCAL_RETENTION_MS).unwrap_or(u64::MAX))),
            local_retention_bytes: own_number(LOCAL_RETENTION_BYTES)
                .map_or(0, |bytes| bytes.clamp(1, RETENTION_BYTES_MAX)),
            keep_local: self.keeps_local(),
            message_bytes_max: own_number(RECORD_BYTES_MAX).map_or(0, |bytes| bytes.min(PAYLOAD_BYTES_MAX)),
            compression: self.compression().unwrap_or_default().into(),
            kafka_local_acks,
            kafka_settings,
            ..TopicOptions::default()
        }
    }

    /// Returns the update mask that changes the settings `old` to these. It names nothing else, so that concurrent changes
    /// of other settings are kept. It is empty if nothing changes.
    pub(crate) fn update_mask(&self, old: &Self) -> Vec<String> {
        let mut paths = BTreeSet::new();
        for (name, ..) in SETTINGS {
            let is_affected_by_another = match name {
                RETENTION_MS | RETENTION_BYTES => self.deletes() != old.deletes(),
                // A stored value that the native option has overridden must not apply again.
                REMOTE_STORAGE_ENABLE | REMOTE_COPY_DISABLE => self.keeps_local() != old.keeps_local(),
                _ => false,
            };
            if self.own(name) != old.own(name) || is_affected_by_another {
                paths.insert(format!("kafka_settings.{name}"));
                paths.extend(option_of(name).map(str::to_owned));
            }
        }
        paths.into_iter().collect()
    }

    /// Returns the size limit of a record batch as it is sent, in bytes.
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.number(BATCH_BYTES_MAX).and_then(|bytes| bytes.try_into().ok()).unwrap_or(usize::MAX)
    }

    /// Returns the rules that the push server applies to each batch.
    pub(crate) fn rules(&self) -> BatchRules {
        let limit = |name: &str| self.number(name).filter(|ms| *ms < i64::MAX.unsigned_abs());
        BatchRules {
            timestamp_before_ms_max: limit("message.timestamp.before.max.ms"),
            timestamp_after_ms_max: limit("message.timestamp.after.max.ms"),
            use_push_time: self.value("message.timestamp.type") == "LogAppendTime",
            requires_key: self.compacts(),
            compression: self.compression().map(i32::from),
            compression_level: match self.compression() {
                // -1 selects gzip's default.
                Some(Compression::Gzip) => {
                    self.value("compression.gzip.level").parse::<i32>().ok().filter(|level| *level >= 0)
                }
                Some(Compression::Zstd) => self.value("compression.zstd.level").parse().ok(),
                _ => None,
            },
        }
    }

    /// Returns whether the policy is `compact` alone, which forbids DeleteRecords.
    pub(crate) fn is_only_compacted(&self) -> bool {
        self.compacts() && !self.deletes()
    }

    fn compacts(&self) -> bool {
        self.has_policy("compact")
    }

    fn deletes(&self) -> bool {
        self.has_policy("delete")
    }

    fn keeps_local(&self) -> bool {
        self.value(REMOTE_STORAGE_ENABLE) == "false" || self.value(REMOTE_COPY_DISABLE) == "true"
    }

    fn has_policy(&self, policy: &str) -> bool {
        items(self.value(CLEANUP_POLICY)).any(|item| item == policy)
    }

    /// Returns `None` for `producer`.
    fn compression(&self) -> Option<Compression> {
        COMPRESSIONS.iter().find(|(name, _)| *name == self.value(COMPRESSION_TYPE)).map(|(_, known)| *known)
    }

    fn value(&self, name: &str) -> &str {
        self.own(name).unwrap_or_else(|| lookup(name).map_or("", |(_, default)| default))
    }

    /// Returns `None` for a negative value.
    fn number(&self, name: &str) -> Option<u64> {
        self.value(name).parse().ok()
    }

    fn put(&mut self, name: &str, value: Option<String>) {
        match value {
            Some(value) => self.0.insert(name.to_owned(), value),
            None => self.0.remove(name),
        };
    }
}

/// Returns the native option that a setting determines, as a path of an update mask.
fn option_of(setting: &str) -> Option<&'static str> {
    match setting {
        CLEANUP_POLICY => Some("cleanup_policy"),
        TOMBSTONE_MS => Some("tombstone_retention"),
        LAG_MIN_MS => Some("compaction_lag_min"),
        LAG_MAX_MS => Some("compaction_lag_max"),
        RETENTION_MS => Some("retention_age"),
        RETENTION_BYTES => Some("retention_bytes"),
        LOCAL_RETENTION_MS => Some("local_retention_age"),
        LOCAL_RETENTION_BYTES => Some("local_retention_bytes"),
        REMOTE_STORAGE_ENABLE | REMOTE_COPY_DISABLE => Some("keep_local"),
        RECORD_BYTES_MAX => Some("message_bytes_max"),
        COMPRESSION_TYPE => Some("compression"),
        LOCAL_ACKS => Some("kafka_local_acks"),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
