//! A database's Prometheus metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use rocksdb::properties::{AGGREGATED_TABLE_PROPERTIES, TOTAL_SST_FILES_SIZE};
use rocksdb::statistics::Ticker;
use rocksdb::{DB, Options};
use trunkline_ports::ColumnFamily;

use super::disk_space::{DiskUsage, SegmentUsage};
use super::segments::handle;
use crate::forecast::{DAY_SECONDS, Forecast, UsageHistory};

#[derive(Clone, Debug)]
pub(super) struct Metrics {
    pub(super) batches: Counter,
    pub(super) bytes: Counter,
    pub(super) commit: Histogram,
    pub(super) group: Histogram,
    pub(super) waiting: Gauge,
    used: Gauge,
    free: Gauge,
    usable: Gauge,
    /// NaN while it is unknown.
    growth: Gauge<f64, AtomicU64>,
    /// NaN while it is unknown, and infinite if the disk is not filling up.
    time_left: Gauge<f64, AtomicU64>,
    unerased_age: Gauge,
    erasure_deadline: Gauge,
    pub(super) disk_reads: Counter,
    pub(super) memory_reads: Counter,
    pub(super) replays: Counter,
    pub(super) file_reads: Counter,
    pub(super) filtered: Counter,
    pub(super) payload_bytes: Counter,
    pub(super) payload_seeks: Counter,
    pub(super) reclaimed: Counter,
    pub(super) rewritten: Counter,
    segments: Gauge,
    segment_bytes: Gauge,
    live: Gauge,
    reclaimable: Gauge,
    index: Gauge,
    index_memory: Gauge,
}

/// The read counters since the database was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// The number of file reads: table blocks that were not cached, and runs of neighboring payloads.
    pub files: u64,
    /// The bytes of the payloads that were read.
    pub payload_bytes: u64,
    /// The number of table lookups that a Bloom filter has avoided.
    pub filtered: u64,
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
            used: Gauge::default(),
            free: Gauge::default(),
            usable: Gauge::default(),
            growth: unknown(),
            time_left: unknown(),
            unerased_age: Gauge::default(),
            erasure_deadline: Gauge::default(),
            disk_reads: Counter::default(),
            memory_reads: Counter::default(),
            replays: Counter::default(),
            file_reads: Counter::default(),
            filtered: Counter::default(),
            payload_bytes: Counter::default(),
            payload_seeks: Counter::default(),
            reclaimed: Counter::default(),
            rewritten: Counter::default(),
            segments: Gauge::default(),
            segment_bytes: Gauge::default(),
            live: Gauge::default(),
            reclaimable: Gauge::default(),
            index: Gauge::default(),
            index_memory: Gauge::default(),
        }
    }
}

impl Metrics {
    /// Returns the read counters. `tuning` holds those of RocksDB.
    pub(super) fn read_stats(&self, tuning: &Options) -> ReadStats {
        let count = |ticker| tuning.get_ticker_count(ticker);
        ReadStats {
            files: count(Ticker::LastLevelReadCount)
                + count(Ticker::NonLastLevelReadCount)
                + self.payload_seeks.get(),
            payload_bytes: self.payload_bytes.get(),
            filtered: count(Ticker::BloomFilterUseful)
                + count(Ticker::BloomFilterPrefixUseful)
                + count(Ticker::LastLevelSeekFiltered)
                + count(Ticker::NonLastLevelSeekFiltered),
        }
    }

    pub(super) fn set_segment_usage(&self, usage: SegmentUsage) {
        set(&self.segments, usage.files);
        set(&self.segment_bytes, usage.file_bytes.as_u64());
        set(&self.live, usage.live_bytes.as_u64());
        set(&self.reclaimable, usage.reclaimable_bytes.as_u64());
    }

    pub(super) fn set_erasure(&self, unerased_age: Duration, deadline: Duration) {
        set(&self.unerased_age, unerased_age.as_secs());
        set(&self.erasure_deadline, deadline.as_secs());
    }

    /// Updates the gauges of RocksDB's table files.
    pub(super) fn measure_index(&self, database: &DB, families: &[ColumnFamily]) {
        let (mut bytes, mut memory) = (0, 0);
        for family in families.iter().map(|family| handle(database, *family)) {
            bytes += database.property_int_value_cf(family, TOTAL_SST_FILES_SIZE).ok().flatten().unwrap_or(0);
            // The C API has these properties only as text, in the form "name=value; name=value".
            let properties = database.property_value_cf(family, AGGREGATED_TABLE_PROPERTIES).ok().flatten();
            let properties =
                properties.iter().flat_map(|text| text.split("; ").filter_map(|pair| pair.rsplit_once('=')));
            let sizes = properties
                .filter(|(name, _)| name.starts_with("index block size") || *name == "filter block size");
            memory += sizes.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum::<u64>();
        }
        set(&self.index, bytes);
        set(&self.index_memory, memory);
    }

    pub(super) fn set_read_stats(&self, reads: ReadStats) {
        self.file_reads.inner().store(reads.files, Ordering::Relaxed);
        self.filtered.inner().store(reads.filtered, Ordering::Relaxed);
    }

    /// Updates the disk gauges. `history` must include the latest sample.
    pub(super) fn set_disk_usage(&self, disk: DiskUsage, history: &UsageHistory) {
        for (gauge, bytes) in
            [(&self.usable, disk.above_reserve), (&self.free, disk.free), (&self.used, disk.used)]
        {
            set(gauge, bytes);
        }
        self.growth.set(history.growth().map_or(f64::NAN, |per_day| per_day / DAY_SECONDS));
        self.time_left.set(match history.forecast(disk.above_reserve) {
            Forecast::Unknown => f64::NAN,
            Forecast::Steady => f64::INFINITY,
            Forecast::Days(days) => (days * DAY_SECONDS).round(),
        });
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("storage");
        registry.register("batches", "Write batches committed", self.batches.clone());
        registry.register("written_bytes", "Bytes of keys and values committed", self.bytes.clone());
        registry.register_with_unit(
            "commit",
            "Duration of one group commit, including its fsync",
            Unit::Seconds,
            self.commit.clone(),
        );
        registry.register(
            "batches_per_commit",
            "Number of write batches that share one fsync",
            self.group.clone(),
        );
        registry.register_with_unit(
            "write_queue",
            "Bytes of write batches that are waiting to be committed",
            Unit::Bytes,
            self.waiting.clone(),
        );
        for (name, help, gauge) in [
            (
                "used",
                "Used space on the disk of the data directory, including other programs' files",
                &self.used,
            ),
            ("free", "Free space on the disk of the data directory", &self.free),
            ("usable", "Free space above `storage.disk-reserve`. At 0, a store rejects pushes", &self.usable),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, gauge.clone());
        }
        registry.register(
            "growth_bytes_per_second",
            "Growth of the used disk space, averaged over about a day. NaN until `storage.forecast-after` has passed",
            self.growth.clone(),
        );
        registry.register(
            "time_left_seconds",
            "Time until the disk is full at the current growth rate. +Inf means more than a year, and NaN that there is no estimate yet",
            self.time_left.clone(),
        );
        for (name, help, gauge) in [
            (
                "unerased_age",
                "Age of the oldest deleted data that may still be in the node's files, or 0 if there is none",
                &self.unerased_age,
            ),
            ("erasure_deadline", "The setting `storage.erasure-deadline`", &self.erasure_deadline),
        ] {
            registry.register_with_unit(name, help, Unit::Seconds, gauge.clone());
        }
        registry.register("disk_reads", "Database reads that needed disk access", self.disk_reads.clone());
        registry.register("memory_reads", "Database reads served from memory", self.memory_reads.clone());
        registry.register("replays", "Bulk reads of old rows", self.replays.clone());
        registry.register("file_reads", "Reads of table files and segment files", self.file_reads.clone());
        registry.register(
            "bloom_filter_skips",
            "Table lookups that a Bloom filter has avoided",
            self.filtered.clone(),
        );
    }

    /// Registers the metrics that only a database with payloads has.
    pub(super) fn register_segments(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("storage");
        registry.register("segments", "Segment files, which hold the payloads", self.segments.clone());
        for (name, help, gauge) in [
            ("segment", "Size of the segment files", &self.segment_bytes),
            ("live", "Bytes in segment files that belong to retained messages", &self.live),
            ("reclaimable", "Garbage in segment files that is still to be reclaimed", &self.reclaimable),
            ("index", "Size of RocksDB's table files", &self.index),
            (
                "index_memory",
                "Size of the Bloom filters and block indexes, which should fit in the block cache",
                &self.index_memory,
            ),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, gauge.clone());
        }
        for (name, help, counter) in [
            ("reclaimed", "Size of the segment files that were deleted", &self.reclaimed),
            (
                "rewritten",
                "Bytes of payloads that were copied to reclaim space or to sort them",
                &self.rewritten,
            ),
            ("payload_read", "Bytes of payloads that were read from segment files", &self.payload_bytes),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, counter.clone());
        }
        let help = "Reads of payloads that were more than 64 KiB from the previous one";
        registry.register("payload_seeks", help, self.payload_seeks.clone());
    }
}

fn set(gauge: &Gauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    const DISK: DiskUsage = DiskUsage { used: 50, free: 70_000, reserve: 10_000, above_reserve: 60_000 };

    fn encoded(metrics: &Metrics) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        metrics.register(&mut registry);
        encode(&mut text, &registry).unwrap();
        text
    }

    /// Returns the Prometheus text after two hours of samples.
    fn report(used: fn(u64) -> u64) -> String {
        let (metrics, mut history) = (Metrics::default(), UsageHistory::new(Duration::from_secs(3_600)));
        (0..7_200).for_each(|second| history.record(Duration::from_secs(second), used(second)));
        metrics.set_disk_usage(DISK, &history);
        encoded(&metrics)
    }

    #[test]
    fn time_left_is_exported() {
        let text = report(|second| 2 * second);
        assert!(text.contains("\nstorage_time_left_seconds 30000.0\n"), "{text}");
        assert!(text.contains("\nstorage_free_bytes 70000\n"), "{text}");
    }

    #[test]
    fn steady_disk_has_infinite_time_left() {
        let text = report(|_| 50);
        assert!(text.contains("\nstorage_time_left_seconds inf\n"), "{text}");
        assert!(text.contains("\nstorage_growth_bytes_per_second 0.0\n"), "{text}");
    }

    #[test]
    fn forecast_is_initially_unknown() {
        let text = encoded(&Metrics::default());
        assert!(text.contains("\nstorage_time_left_seconds NaN\n"), "{text}");
        assert!(text.contains("\nstorage_growth_bytes_per_second NaN\n"), "{text}");
    }
}
