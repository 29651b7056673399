//! The store's configuration.

mod archive;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_types::ByteSize;

pub use self::archive::ArchiveOptions;

/// Default of `message-store.record-cache-bytes`, the size of a store's in-memory cache of recent records.
/// `docs/internals/storage.md` explains how to choose a size.
const RECENT_RECORDS_BYTES_DEFAULT: usize = 1_152 << 20;

/// The `message-store` section of a node's configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
pub struct Options {
    /// The size of the cache of recent records, shared by all logs. Readers and followers are served
    /// from it without disk access. A store keeps only the last five seconds of a bucket that another store of its
    /// datacenter serves. Default: 1,152 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub record_cache_bytes: ByteSize,
    /// The size at which the journal of index changes is written to the index in bulk. A larger journal saves CPU time with many
    /// topics. It takes about three times its size in memory, and is read at every start. Default: 16 MiB. From 1 KiB to 1 GiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub journal_bytes: ByteSize,
    /// The maximum bytes of old records in flight to one replica that is catching up. The limit keeps old
    /// records from delaying the replication of new ones. Default: 4 MiB. Minimum: 64 KiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub catch_up_bytes: ByteSize,
    /// The maximum number of concurrent disk reads of records that have left the cache. Default: 32. Minimum:
    /// 1.
    pub disk_reads_max: usize,
    /// The time in which a background pass verifies all stored data, and repairs it from other replicas. A pass reads at
    /// least 1 MiB per second, so a small store finishes early. Default: 14 days. Minimum: 1 second.
    #[serde(with = "humantime_serde")]
    pub scrub_interval: Duration,
    /// The maximum bytes per second that this store's compactions write. They also send these bytes to every other replica.
    /// Above the default, it also raises the CPU time that they and the key indexes may use.
    /// Default: 10 MiB. Minimum: 1 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub compaction_rate_limit: ByteSize,
    /// The maximum number of topics for which this store exports metrics with a `topic` label. Half of them are the
    /// busiest topics, and the rest are the largest. With 0, no metric names a topic. Default: 250.
    pub metrics_topics_max: usize,
    /// The uploads, reads and repairs of archived messages.
    pub archive: ArchiveOptions,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            record_cache_bytes: ByteSize(RECENT_RECORDS_BYTES_DEFAULT as u64),
            journal_bytes: ByteSize::mib(16),
            catch_up_bytes: ByteSize::mib(4),
            disk_reads_max: 32,
            scrub_interval: Duration::from_secs(14 * 24 * 3_600),
            compaction_rate_limit: ByteSize::mib(10),
            metrics_topics_max: 250,
            archive: ArchiveOptions::default(),
        }
    }
}

impl Options {
    /// Returns the options of one of `count` workers, which divide the store's memory and rates among themselves.
    pub(crate) fn for_one_of(&self, count: u8) -> Self {
        let share = |size: ByteSize| ByteSize(size.0 / u64::from(count));
        Self {
            record_cache_bytes: share(self.record_cache_bytes),
            journal_bytes: share(self.journal_bytes),
            catch_up_bytes: share(self.catch_up_bytes).max(ByteSize::kib(64)),
            compaction_rate_limit: share(self.compaction_rate_limit),
            metrics_topics_max: self.metrics_topics_max.div_ceil(count.into()),
            ..self.clone()
        }
    }

    /// Checks that all options are within their limits.
    ///
    /// # Errors
    /// Returns a message that names the invalid configuration key and its limit.
    pub fn validate(&self) -> Result<(), String> {
        if !(ByteSize::kib(1)..=ByteSize::gib(1)).contains(&self.journal_bytes) {
            return Err("journal-bytes must be from 1 KiB to 1 GiB".to_owned());
        }
        if self.catch_up_bytes < ByteSize::kib(64) {
            return Err("catch-up-bytes must be at least 64 KiB".to_owned());
        }
        if self.disk_reads_max == 0 {
            return Err("disk-reads-max must be at least 1".to_owned());
        }
        if self.scrub_interval < Duration::from_secs(1) {
            return Err("scrub-interval must be at least 1s".to_owned());
        }
        if self.compaction_rate_limit < ByteSize::mib(1) {
            return Err("compaction-rate-limit must be at least 1 MiB".to_owned());
        }
        self.archive.validate()
    }
}
