//! The configuration of archiving.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_types::ByteSize;

/// The `message-store.archive` section of a node's configuration file. It applies only if the cluster has locations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
pub struct ArchiveOptions {
    /// The memory for the reads of archived messages, including the requests in flight. Default: 256 MiB. Minimum: 8 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub cache_bytes: ByteSize,
    /// The size at which an object ends. A partition is uploaded as soon as this much is eligible. Default: 64 MiB. From 1 KiB to
    /// 1 GiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub object_bytes: ByteSize,
    /// The size below which a partition's eligible messages stay on the disks. Default: 1 MiB. From 1 byte to `object-bytes`.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub object_bytes_min: ByteSize,
    /// The use of the disk above which the local retention of all topics is at most ten minutes. Once half of the remaining
    /// space is used too, messages are archived at once. It has no effect if a location
    /// is a relative directory, which is on the same disk. Default: 70. From 1 to 100.
    pub disk_fill_percent: u8,
    /// The maximum bytes per second that this store archives or repairs. It sends archived bytes to every location.
    /// Default: 64 MiB. Minimum: 1 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub upload_rate_limit: ByteSize,
    /// How long each further replica waits before it archives a partition that is due. Default: 5 minutes. Minimum: 1 second.
    #[serde(with = "humantime_serde")]
    pub takeover_delay: Duration,
    /// The time between two passes that delete expired objects and repair damaged ones. It is at most a quarter of
    /// `storage.erasure-deadline`. Default: 1 day. Minimum: 1 second.
    #[serde(with = "humantime_serde")]
    pub sweep_interval: Duration,
}

impl Default for ArchiveOptions {
    fn default() -> Self {
        Self {
            cache_bytes: ByteSize::mib(256),
            object_bytes: ByteSize::mib(64),
            object_bytes_min: ByteSize::mib(1),
            disk_fill_percent: 70,
            upload_rate_limit: ByteSize::mib(64),
            takeover_delay: Duration::from_secs(300),
            sweep_interval: Duration::from_secs(24 * 3_600),
        }
    }
}

impl ArchiveOptions {
    /// Returns a message that names the invalid configuration key and its limit.
    pub(super) fn validate(&self) -> Result<(), String> {
        let second = Duration::from_secs(1);
        let rules = [
            (self.cache_bytes >= ByteSize::mib(8), "cache-bytes must be at least 8 MiB"),
            (
                (ByteSize::kib(1)..=ByteSize::gib(1)).contains(&self.object_bytes),
                "object-bytes must be from 1 KiB to 1 GiB",
            ),
            (
                (ByteSize(1)..=self.object_bytes).contains(&self.object_bytes_min),
                "object-bytes-min must be from 1 byte to object-bytes",
            ),
            ((1..=100).contains(&self.disk_fill_percent), "disk-fill-percent must be from 1 to 100"),
            (self.upload_rate_limit >= ByteSize::mib(1), "upload-rate-limit must be at least 1 MiB"),
            (self.takeover_delay >= second, "takeover-delay must be at least 1s"),
            (self.sweep_interval >= second, "sweep-interval must be at least 1s"),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(format!("archive.{rule}")))
    }
}
