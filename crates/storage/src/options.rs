//! The storage settings that an operator can tune.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_types::limits::GROUP_COMMIT_BYTES_MAX;
use trunkline_types::{ByteSize, ByteSizeExt as _};

const WRITE_BUFFER_MIN: ByteSize = ByteSize::mib(1);
/// With a lower rate, even a few concurrent replays would each wait for seconds.
pub(crate) const REPLAY_RATE_LIMIT_MIN: ByteSize = ByteSize::mib(4);
/// Maximum time to flush one write buffer. The databases of a process share the flush threads, and writes
/// stall when their buffers are full.
const FLUSH_SECONDS_MAX: u64 = 4;
pub(crate) const SEGMENT_SIZE_MIN: ByteSize = ByteSize::mib(1);
/// Offsets in a segment have 32 bits, and its last commit may exceed the size.
const SEGMENT_SIZE_MAX: ByteSize = ByteSize::gib(1);
const RECLAIM_RATE_LIMIT_MIN: ByteSize = ByteSize::mib(1);
const ERASURE_DEADLINE_MIN: Duration = Duration::from_secs(10);
const FORECAST_AFTER_MIN: Duration = Duration::from_secs(60);
/// RocksDB starts a thread for each background job.
const BACKGROUND_JOBS_MAX: u32 = 256;

/// The compression algorithm for RocksDB's SST files. It does not apply to payloads, which are in
/// segment files. Those are never compressed, because clients can compress their payloads better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Compression {
    /// No compression.
    None,
    /// LZ4 compression, the default.
    #[default]
    Lz4,
}

/// The `[storage]` section of a node's configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// Size of the cache for data, index and filter blocks, shared by all databases of the process. Defaults
    /// to 512 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub block_cache: ByteSize,
    /// Total size of the write buffers (memtables) of all databases of the process. Defaults to 512 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub write_buffers: ByteSize,
    /// Size at which the write buffer of one column family is flushed. Defaults to 64 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub write_buffer: ByteSize,
    /// Maximum number of bytes of one database's write-ahead log that are replayed after a crash, which bounds the
    /// restart time. Defaults to 512 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub write_ahead_log: ByteSize,
    /// Maximum size of a segment file, in which a store keeps payloads. A store with little data or a small disk
    /// uses smaller files. Defaults to 256 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub segment_size: ByteSize,
    /// Bytes per second that a store may read and write, together, to reclaim the space of deleted messages and to
    /// sort segments. A store exceeds the limit if `erasure-deadline` requires it. Defaults to 32 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub reclaim_rate_limit: ByteSize,
    /// The time within which a node erases deleted messages from its files. In the worst case, a store rewrites all its
    /// data twice in this time. At least 10 seconds. Defaults to 7 days.
    #[serde(with = "humantime_serde")]
    pub erasure_deadline: Duration,
    /// Whether a store rewrites segments in which the messages of many topics are interleaved, so that reading old
    /// messages needs few seeks. It does so only while it receives less than an eighth of `reclaim-rate-limit`.
    /// Turn this off on SSDs. Defaults to true.
    pub sort_segments: bool,
    /// The compression of table files. Defaults to LZ4.
    pub compression: Compression,
    /// Free space below which a store accepts no messages, neither from producers nor from other stores. It remains
    /// for the index, for Raft and for deleting messages. Defaults to 5% of the disk, at most 20 GiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub disk_reserve: Option<ByteSize>,
    /// How long a node observes its disk usage after startup before it first estimates the days until the
    /// disk is full. Over a shorter time, fluctuations in the size of the write-ahead log, for example, would
    /// look like growth. Defaults to 1 hour.
    #[serde(with = "humantime_serde")]
    pub forecast_after: Duration,
    /// Maximum number of table files that one database keeps open. Defaults to 4,096.
    pub open_files_max: u32,
    /// Maximum number of concurrent disk reads per database. Defaults to 32.
    pub parallel_reads: u32,
    /// Maximum number of concurrent replays (bulk reads of old rows) per database, in addition to
    /// `parallel-reads`. Defaults to 8.
    pub parallel_replays: u32,
    /// Bytes per second that replays (bulk reads of old rows) may read while messages are being
    /// written. The limit keeps replays from slowing down writes. They read less while the node is congested. Defaults
    /// to 64 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub replay_rate_limit: ByteSize,
    /// Maximum number of concurrent flushes and compactions per database. Defaults to 4.
    pub background_jobs: u32,
    /// Bytes per second that one database's flushes and compactions may write. If set, they write in small
    /// steps with `O_DIRECT`, so that an fsync never waits behind a burst of their writes. The limit also
    /// caps the rate at which the database can accept writes in the long run. Unlimited by default.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub flush_rate_limit: Option<ByteSize>,
    /// Whether reads bypass the page cache. Benchmarks use this to emulate data that is much larger than
    /// memory.
    pub direct_reads: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            block_cache: ByteSize::mib(512),
            write_buffers: ByteSize::mib(512),
            write_buffer: ByteSize::mib(64),
            write_ahead_log: ByteSize::mib(512),
            segment_size: ByteSize::mib(256),
            reclaim_rate_limit: ByteSize::mib(32),
            erasure_deadline: Duration::from_secs(7 * 24 * 3_600),
            sort_segments: true,
            compression: Compression::default(),
            disk_reserve: None,
            forecast_after: Duration::from_secs(3_600),
            open_files_max: 4_096,
            parallel_reads: 32,
            parallel_replays: 8,
            replay_rate_limit: ByteSize::mib(64),
            background_jobs: 4,
            flush_rate_limit: None,
            direct_reads: false,
        }
    }
}

impl Options {
    /// Returns options with small caches and buffers, for running many databases in one process as `trunkline dev`
    /// does.
    pub fn small() -> Self {
        Self {
            block_cache: ByteSize::mib(64),
            write_buffers: ByteSize::mib(256),
            write_buffer: ByteSize::mib(8),
            write_ahead_log: ByteSize::mib(64),
            forecast_after: Duration::from_secs(120),
            open_files_max: 256,
            parallel_reads: 8,
            parallel_replays: 2,
            background_jobs: 2,
            ..Self::default()
        }
    }

    /// Checks that the options are within their ranges.
    ///
    /// # Errors
    /// Returns a message that names the first invalid configuration key and its limit.
    pub fn validate(&self) -> Result<(), String> {
        let positive = [
            ("open-files-max", self.open_files_max),
            ("parallel-reads", self.parallel_reads),
            ("parallel-replays", self.parallel_replays),
            ("background-jobs", self.background_jobs),
        ];
        if let Some((name, _)) = positive.into_iter().find(|(_, value)| *value == 0) {
            return Err(format!("storage.{name} must be at least 1"));
        }
        if self.background_jobs > BACKGROUND_JOBS_MAX {
            return Err(format!("storage.background-jobs must be at most {BACKGROUND_JOBS_MAX}"));
        }
        if self.write_buffer < WRITE_BUFFER_MIN {
            return Err(format!("storage.write-buffer must be at least {WRITE_BUFFER_MIN}"));
        }
        if self.replay_rate_limit < REPLAY_RATE_LIMIT_MIN {
            return Err(format!("storage.replay-rate-limit must be at least {REPLAY_RATE_LIMIT_MIN}"));
        }
        let slowest = ByteSize(self.write_buffer.as_u64() / FLUSH_SECONDS_MAX);
        if self.flush_rate_limit.is_some_and(|bytes| bytes < slowest) {
            return Err(format!(
                "storage.flush-rate-limit must be at least {slowest}: a write buffer in {FLUSH_SECONDS_MAX} s"
            ));
        }
        if self.write_buffers < self.write_buffer {
            return Err("storage.write-buffers must be at least storage.write-buffer".into());
        }
        if self.write_ahead_log.as_usize() < 2 * GROUP_COMMIT_BYTES_MAX {
            return Err(format!(
                "storage.write-ahead-log must be at least {} bytes",
                2 * GROUP_COMMIT_BYTES_MAX
            ));
        }
        if !(SEGMENT_SIZE_MIN..=SEGMENT_SIZE_MAX).contains(&self.segment_size) {
            return Err(format!(
                "storage.segment-size must be between {SEGMENT_SIZE_MIN} and {SEGMENT_SIZE_MAX}"
            ));
        }
        if self.reclaim_rate_limit < RECLAIM_RATE_LIMIT_MIN {
            return Err(format!("storage.reclaim-rate-limit must be at least {RECLAIM_RATE_LIMIT_MIN}"));
        }
        if self.erasure_deadline < ERASURE_DEADLINE_MIN {
            return Err(format!(
                "storage.erasure-deadline must be at least {}s",
                ERASURE_DEADLINE_MIN.as_secs()
            ));
        }
        if self.forecast_after < FORECAST_AFTER_MIN {
            return Err(format!("storage.forecast-after must be at least {}s", FORECAST_AFTER_MIN.as_secs()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid() {
        assert_eq!(Options::default().validate(), Ok(()));
        assert_eq!(Options::small().validate(), Ok(()));
    }

    #[test]
    fn parses_units_and_rejects_unknown_keys() {
        let options: Options =
            serde_json::from_str(r#"{"block-cache": "1GiB", "compression": "none"}"#).unwrap();
        assert_eq!(options.block_cache, ByteSize(1 << 30));
        assert_eq!(options.compression, Compression::None);
        for (size, bytes) in [("\"1.5GiB\"", 3 << 29), ("\"64mib\"", 64 << 20), ("5000", 5_000)] {
            let options: Options = serde_json::from_str(&format!(r#"{{"block-cache": {size}}}"#)).unwrap();
            assert_eq!(options.block_cache, ByteSize(bytes));
        }
        assert!(serde_json::from_str::<Options>(r#"{"block-cash": 1}"#).is_err());
    }

    #[test]
    fn validation_errors_name_the_key() {
        let cases = [
            (Options { parallel_reads: 0, ..Options::default() }, "storage.parallel-reads"),
            (Options { parallel_replays: 0, ..Options::default() }, "storage.parallel-replays"),
            (Options { replay_rate_limit: ByteSize(0), ..Options::default() }, "storage.replay-rate-limit"),
            (
                Options { flush_rate_limit: Some(ByteSize::mib(15)), ..Options::default() },
                "storage.flush-rate-limit",
            ),
            (Options { write_buffer: ByteSize(1), ..Options::default() }, "storage.write-buffer"),
            (Options { write_buffers: ByteSize::mib(1), ..Options::default() }, "storage.write-buffers"),
            (Options { write_ahead_log: ByteSize::mib(1), ..Options::default() }, "storage.write-ahead-log"),
            (Options { segment_size: ByteSize(0), ..Options::default() }, "storage.segment-size"),
            (Options { segment_size: ByteSize::gib(2), ..Options::default() }, "storage.segment-size"),
            (Options { reclaim_rate_limit: ByteSize(0), ..Options::default() }, "storage.reclaim-rate-limit"),
            (Options { erasure_deadline: Duration::ZERO, ..Options::default() }, "storage.erasure-deadline"),
            (Options { forecast_after: Duration::ZERO, ..Options::default() }, "storage.forecast-after"),
        ];
        for (options, key) in cases {
            assert!(options.validate().unwrap_err().starts_with(key), "{key}");
        }
    }
}
