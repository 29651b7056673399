//! The retention and the compaction that a topic's options select.

use std::time::Duration;

use trunkline_types::limits::{RETENTION_AGE_DEFAULT, TOMBSTONE_RETENTION_DEFAULT};

use crate::convert::duration::to_std;
use crate::v1::{AckLevel, CleanupPolicy, TopicOptions};

impl TopicOptions {
    /// Returns the age at which messages expire, which may be the default. Returns `None` if they are retained forever.
    pub fn expiry_age(&self) -> Option<Duration> {
        (!self.retain_forever).then(|| self.retention_age.and_then(to_std).unwrap_or(RETENTION_AGE_DEFAULT))
    }

    /// Returns whether the cleanup policy includes compaction.
    pub fn is_compacted(&self) -> bool {
        matches!(self.cleanup_policy(), CleanupPolicy::Compact | CleanupPolicy::CompactAndDelete)
    }

    /// Returns whether pushes are fenced (I13), as [`CleanupPolicy`] describes.
    pub fn fences_pushes(&self) -> bool {
        self.is_compacted()
            && !self.kafka_local_acks
            && !matches!(self.default_ack_level(), AckLevel::None | AckLevel::Local)
    }

    /// Returns the minimum time for which a compacted topic keeps a tombstone, which may be the default.
    pub fn tombstone_age(&self) -> Duration {
        self.tombstone_retention.and_then(to_std).unwrap_or(TOMBSTONE_RETENTION_DEFAULT)
    }
}
