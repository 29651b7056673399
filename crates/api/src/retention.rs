//! The retention and the compaction that a topic's options select, and the defaults that depend on compaction.

use std::time::Duration;

use trunkline_types::TopicId;
use trunkline_types::limits::{PAYLOAD_BYTES_MAX, PAYLOAD_INLINE_BYTES_MAX, RETENTION_AGE_DEFAULT};

use crate::convert::duration::to_std;
use crate::v1::{AckLevel, CleanupPolicy, TopicOptions};

/// The default of the minimum time for which a compacted topic keeps a tombstone.
const TOMBSTONE_RETENTION_DEFAULT: Duration = Duration::from_secs(24 * 3_600);
/// The time by which a topic's maximum compaction lag exceeds its minimum one, unless it is set. It bounds how long replaced
/// values stay on disk, at the cost of about one compaction in this time.
const COMPACTION_LAG_DEFAULT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The default of the age from which messages may be archived.
const LOCAL_RETENTION_AGE_DEFAULT: Duration = Duration::from_secs(24 * 3_600);

impl TopicOptions {
    /// The names of the options that only the server sets. An update mask must not contain them.
    pub const SET_BY_SERVER: [&str; 3] = ["restore", "restored_partitions", "partitions_added"];

    /// Returns the age at which messages expire, which may be the default. Returns `None` if they are retained forever.
    pub fn expiry_age(&self) -> Option<Duration> {
        (!self.retain_forever).then(|| self.retention_age.and_then(to_std).unwrap_or(RETENTION_AGE_DEFAULT))
    }

    /// Returns the age from which messages may be archived.
    pub fn local_retention_age_or_default(&self) -> Duration {
        self.local_retention_age.and_then(to_std).unwrap_or(LOCAL_RETENTION_AGE_DEFAULT)
    }

    /// Adds the limits that apply if they are not set.
    pub fn with_defaults(mut self) -> Self {
        self.retention_age = self.expiry_age().and_then(|age| age.try_into().ok());
        self.local_retention_age = self.local_retention_age_or_default().try_into().ok();
        self.partitions = self.partition_count().get();
        if self.is_compacted() {
            self.tombstone_retention = self.tombstone_age().try_into().ok();
            self.compaction_lag_max = self.lag_max().try_into().ok();
        }
        self.message_bytes_max = self.payload_bytes_max();
        self
    }

    /// Returns whether the cleanup policy includes compaction.
    pub fn is_compacted(&self) -> bool {
        matches!(self.cleanup_policy(), CleanupPolicy::Compact | CleanupPolicy::CompactAndDelete)
    }

    /// Returns whether `partition`, which has these [options](Self::per_partition), is one of several in a compacted topic.
    pub fn can_share_keys(&self, partition: TopicId) -> bool {
        self.is_compacted() && (partition.partition().get() > 0 || self.partitions > 1)
    }

    /// Returns the ack level of the pushes that specify none. It is never `UNSPECIFIED`.
    pub fn default_level(&self) -> AckLevel {
        match self.default_ack_level() {
            AckLevel::Unspecified if self.is_compacted() => AckLevel::Ordered,
            AckLevel::Unspecified => AckLevel::Local,
            level => level,
        }
    }

    /// Returns the size limit of a payload in bytes: `message_bytes_max`, or the limit of the cleanup policy if that is lower
    /// or the option is not set.
    pub fn payload_bytes_max(&self) -> u64 {
        let limit = if self.is_compacted() { PAYLOAD_INLINE_BYTES_MAX as u64 } else { PAYLOAD_BYTES_MAX };
        match self.message_bytes_max {
            0 => limit,
            bytes => bytes.min(limit),
        }
    }

    /// Returns whether pushes are conditional (I13), as [`CleanupPolicy`] describes.
    pub fn has_conditional_pushes(&self) -> bool {
        self.is_compacted()
            && !self.kafka_local_acks
            && !matches!(self.default_ack_level(), AckLevel::None | AckLevel::Local)
    }

    /// Returns the minimum time for which a compacted topic keeps a tombstone, which may be the default.
    pub fn tombstone_age(&self) -> Duration {
        self.tombstone_retention.and_then(to_std).unwrap_or(TOMBSTONE_RETENTION_DEFAULT)
    }

    /// Returns the maximum compaction lag, which may be the default. That is relative to the minimum lag, because a topic is
    /// compacted about once per difference between the two.
    pub fn lag_max(&self) -> Duration {
        let lag_min = self.compaction_lag_min.and_then(to_std).unwrap_or_default();
        self.compaction_lag_max.and_then(to_std).unwrap_or(lag_min.saturating_add(COMPACTION_LAG_DEFAULT))
    }
}
