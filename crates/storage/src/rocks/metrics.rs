//! A database's Prometheus metrics, and its disk stats for `trunkline status`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use rocksdb::Options;
use rocksdb::statistics::Ticker;

use super::disk_space::DiskUsage;
use crate::forecast::{Forecast, UsageHistory};

#[derive(Clone, Debug)]
pub(super) struct Metrics {
    pub(super) batches: Counter,
    pub(super) bytes: Counter,
    pub(super) commit: Histogram,
    pub(super) group: Histogram,
    pub(super) waiting: Gauge,
    free: Gauge,
    /// NaN while it is unknown.
    growth: Gauge<f64, AtomicU64>,
    /// NaN while it is unknown, and infinite if the disk is not filling up.
    days_left: Gauge<f64, AtomicU64>,
    pub(super) disk_reads: Counter,
    pub(super) memory_reads: Counter,
    pub(super) replays: Counter,
    pub(super) file_reads: Gauge,
    pub(super) filtered: Gauge,
}

/// RocksDB's read counters since the database was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// The number of file reads: table blocks that were not cached, and payloads.
    pub files: u64,
    /// The bytes read from blob files, which hold payloads.
    pub payload_bytes: u64,
    /// The number of table lookups that a Bloom filter has avoided.
    pub filtered: u64,
}

impl ReadStats {
    pub(super) fn from_options(tuning: &Options) -> Self {
        let count = |ticker| tuning.get_ticker_count(ticker);
        Self {
            files: count(Ticker::LastLevelReadCount) + count(Ticker::NonLastLevelReadCount),
            payload_bytes: count(Ticker::BlobDbBlobFileBytesRead),
            filtered: count(Ticker::BloomFilterUseful)
                + count(Ticker::LastLevelSeekFiltered)
                + count(Ticker::NonLastLevelSeekFiltered),
        }
    }
}

impl Default for Metrics {
    fn default() -> Self {
        let unknown = || {
            let gauge: Gauge<f64, AtomicU64> = Gauge::default();
            gauge.set(f64::NAN);
            gauge
        };
        Self {
            batches: Counter::default(),
            bytes: Counter::default(),
            commit: Histogram::new(exponential_buckets(0.000_1, 2.0, 16)),
            group: Histogram::new(exponential_buckets(1.0, 4.0, 8)),
            waiting: Gauge::default(),
            free: Gauge::default(),
            growth: unknown(),
            days_left: unknown(),
            disk_reads: Counter::default(),
            memory_reads: Counter::default(),
            replays: Counter::default(),
            file_reads: Gauge::default(),
            filtered: Gauge::default(),
        }
    }
}

impl Metrics {
    pub(super) fn set_read_stats(&self, reads: ReadStats) {
        self.file_reads.set(i64::try_from(reads.files).unwrap_or(i64::MAX));
        self.filtered.set(i64::try_from(reads.filtered).unwrap_or(i64::MAX));
    }

    /// Updates the disk gauges. `history` must include the latest sample.
    pub(super) fn set_disk_usage(&self, disk: DiskUsage, history: &UsageHistory) {
        self.free.set(i64::try_from(disk.free).unwrap_or(i64::MAX));
        self.growth.set(history.growth().map_or(f64::NAN, f64::round));
        self.days_left.set(match history.forecast(disk.above_reserve) {
            Forecast::Unknown => f64::NAN,
            Forecast::Steady => f64::INFINITY,
            Forecast::Days(days) => (days * 10.0).round() / 10.0,
        });
    }

    /// Returns the disk gauges for `trunkline status`, without unknown and infinite values.
    #[allow(clippy::cast_precision_loss, reason = "the values are informational")]
    pub(super) fn stats(&self) -> BTreeMap<String, f64> {
        let stats = [
            ("storage_free_bytes", self.free.get() as f64),
            ("storage_growth_bytes_per_day", self.growth.get()),
            ("storage_days_left", self.days_left.get()),
        ];
        let finite = stats.into_iter().filter(|(_, value)| value.is_finite());
        finite.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("storage");
        registry.register("batches", "Batches on disk", self.batches.clone());
        registry.register("written", "Bytes of keys and values on disk", self.bytes.clone());
        registry.register_with_unit(
            "commit",
            "Time of one group commit: write and fsync",
            Unit::Seconds,
            self.commit.clone(),
        );
        registry.register("batches_per_commit", "Batches that shared one fsync", self.group.clone());
        registry.register_with_unit(
            "write_queue",
            "What waits for the writer",
            Unit::Bytes,
            self.waiting.clone(),
        );
        registry.register_with_unit("free", "Free space of the disk", Unit::Bytes, self.free.clone());
        registry.register(
            "growth_bytes_per_day",
            "By how much more of the disk is used each day; NaN while that is not known",
            self.growth.clone(),
        );
        registry.register(
            "days_left",
            "Until pushes are refused for lack of room, if it goes on so; +Inf: not within a year, NaN: not known yet",
            self.days_left.clone(),
        );
        registry.register("disk_reads", "Reads that went to the disk", self.disk_reads.clone());
        registry.register("memory_reads", "Reads answered from memory", self.memory_reads.clone());
        registry.register("replays", "Reads of many old rows at once", self.replays.clone());
        registry.register("file_reads", "Reads of files since the start", self.file_reads.clone());
        registry.register(
            "bloom_filter_skips",
            "Tables that a filter has saved from being looked into since the start",
            self.filtered.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus_client::encoding::text::encode;

    use super::*;

    const DISK: DiskUsage = DiskUsage { used: 50, free: 70_000, above_reserve: 60_000 };

    /// Returns the Prometheus text and the status stats after two hours of samples.
    fn report(used: fn(u64) -> u64) -> (String, BTreeMap<String, f64>) {
        let (metrics, mut history) = (Metrics::default(), UsageHistory::new(Duration::from_secs(3_600)));
        (0..7_200).for_each(|second| history.record(Duration::from_secs(second), used(second)));
        metrics.set_disk_usage(DISK, &history);
        let (mut registry, mut text) = (Registry::default(), String::new());
        metrics.register(&mut registry);
        encode(&mut text, &registry).unwrap();
        (text, metrics.stats())
    }

    #[test]
    fn days_left_is_exported() {
        // 24,000 bytes a day.
        let (text, stats) = report(|second| second / 3 * 10 / 12);
        assert!(text.contains("\nstorage_days_left 2.5\n"), "{text}");
        let names = ["storage_days_left", "storage_free_bytes", "storage_growth_bytes_per_day"];
        assert_eq!(stats.keys().collect::<Vec<_>>(), names);
        assert_eq!(stats["storage_days_left"], 2.5);
    }

    #[test]
    fn steady_disk_omits_days_left() {
        let (text, stats) = report(|_| 50);
        assert!(text.contains("\nstorage_days_left inf\n"), "{text}");
        assert_eq!(stats.get("storage_growth_bytes_per_day"), Some(&0.0));
        assert_eq!(stats.get("storage_days_left"), None);
    }

    #[test]
    fn forecast_is_initially_absent() {
        assert_eq!(Metrics::default().stats().keys().collect::<Vec<_>>(), ["storage_free_bytes"]);
    }
}
