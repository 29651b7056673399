//! The RocksDB options, with the reason for each.

use rocksdb::statistics::StatsLevel;
use rocksdb::{BlockBasedOptions, DBCompressionType, DBRecoveryMode, Env, LogLevel, SliceTransform};
use trunkline_ports::ColumnFamily;
use trunkline_ports::storage::AccessPattern;
use trunkline_types::ByteSizeExt as _;

use crate::memory::SharedMemory;
use crate::options::{Compression, Options};

const BLOCK_BYTES: usize = 16 << 10;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// The number of level-0 files that triggers a compaction.
const L0_COMPACTION_FILES: i32 = 16;
/// The size of the first level below level 0. Deleted rows of about this size can stay on disk in an idle database.
const BASE_LEVEL_BYTES: u64 = 64 << 20;
/// Each checkpoint adds to the MANIFEST, which is rewritten at this size.
const MANIFEST_BYTES: usize = 4 << 20;
/// The number of level-0 files at which writes slow down. With a third more they stop.
const L0_SLOWDOWN_FILES: i32 = 96;
/// A small block size keeps rarely used column families cheap.
const ARENA_BLOCK_BYTES: usize = 256 << 10;
/// Files are written back incrementally, so that a flush does not accumulate dirty pages that delay the next
/// WAL fsync.
const BYTES_PER_SYNC: u64 = 1 << 20;
/// The refill period of the flush rate limiter.
const FLUSH_STEP_MICROS: i64 = 8_000;
/// When both are waiting, a compaction goes before a flush once in this many refills. This is RocksDB's
/// recommended value.
const FLUSH_FAIRNESS: i32 = 10;
const LOG_FILE_BYTES: usize = 4 << 20;
const LOG_FILES: usize = 2;

pub(super) fn database_options(
    has_payloads: bool,
    options: &Options,
    memory: &SharedMemory,
) -> rocksdb::Options {
    // RocksDB's own preallocation takes up to a write buffer of disk space at once, which can be all of the reserve. The
    // bindings have no setter for this.
    let mut database = rocksdb::Options::default()
        .get_options_from_string("allow_fallocate=false")
        .expect("an option that RocksDB has");
    if has_payloads {
        // RocksDB's log stays empty, so only an atomic flush leaves the column families consistent with each other.
        database.set_atomic_flush(true);
        database.set_max_manifest_file_size(MANIFEST_BYTES);
    }
    database.create_if_missing(true);
    database.create_missing_column_families(true);

    // `wal` has dropped a torn last record before. Any other corruption is an error. The default mode, point
    // in time, would treat the first bad byte anywhere as the end. Recycled log files would hide the tail.
    database.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    database.set_recycle_log_file_num(0);
    database.set_track_and_verify_wals_in_manifest(true);
    database.set_paranoid_checks(true);
    database.set_max_total_wal_size(options.write_ahead_log.as_u64());

    database.set_write_buffer_manager(&memory.write_buffers);
    database.set_max_open_files(i32::try_from(options.open_files_max).unwrap_or(i32::MAX));
    database.set_max_background_jobs(i32::try_from(options.background_jobs).unwrap_or(i32::MAX));
    database.set_bytes_per_sync(BYTES_PER_SYNC);
    if let Some(limit) = options.flush_rate_limit {
        let bytes = i64::try_from(limit.as_u64()).unwrap_or(i64::MAX);
        database.set_ratelimiter(bytes, FLUSH_STEP_MICROS, FLUSH_FAIRNESS);
        // The page cache would merge the small writes into bursts again.
        database.set_use_direct_io_for_flush_and_compaction(true);
    }
    // A compaction uses a core for most of a second and can wait, unlike pushes and pops. Flushes keep their
    // priority because writes may wait for them. If no core is ever free, writes slow down until the
    // compaction has run.
    let mut environment = Env::new().expect("the default environment exists");
    environment.lower_thread_pool_cpu_priority();
    database.set_env(&environment);
    // One thread writes, so there is nothing to coordinate.
    database.set_allow_concurrent_memtable_write(false);

    // Keep the kernel's readahead, which helps sequential replays and does not trigger for random reads.
    database.set_advise_random_on_open(false);
    database.set_use_direct_reads(options.direct_reads);

    database.enable_statistics();
    database.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
    database.set_skip_stats_update_on_db_open(true);
    database.set_stats_dump_period_sec(0);
    database.set_stats_persist_period_sec(0);
    database.set_log_level(LogLevel::Warn);
    database.set_max_log_file_size(LOG_FILE_BYTES);
    database.set_keep_log_file_num(LOG_FILES);
    database
}

/// Returns the options of a column family. `family` is `None` for the default one and for those of another
/// version.
pub(super) fn family_options(
    family: Option<ColumnFamily>,
    options: &Options,
    memory: &SharedMemory,
) -> rocksdb::Options {
    let mut tuned = memtable_options(family.map_or(AccessPattern::Any, |family| family.access));
    if options.compression == Compression::None {
        // No ratio is acceptable, so RocksDB creates no compressor. This comes before the setters, whose references the call drops.
        let uncompressed = "compression_opts={max_compressed_bytes_per_kb=0}";
        tuned = tuned.get_options_from_string(uncompressed).expect("an option that RocksDB has");
    }
    let write_buffer = options.write_buffer.as_usize();
    tuned.set_write_buffer_size(write_buffer);
    tuned.set_arena_block_size(ARENA_BLOCK_BYTES.min(write_buffer / 4));
    tuned.set_block_based_table_factory(&table_options(family, memory));
    tuned.set_level_compaction_dynamic_level_bytes(true);
    tuned.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);
    tuned.set_level_zero_file_num_compaction_trigger(L0_COMPACTION_FILES);
    tuned.set_level_zero_slowdown_writes_trigger(L0_SLOWDOWN_FILES);
    tuned.set_level_zero_stop_writes_trigger(L0_SLOWDOWN_FILES / 3 * 4);
    // The levels differ in their compression, so that RocksDB must rewrite the files of level 0. With ascending keys it would otherwise
    // only move them to the last level, and never drop their tombstones. The last entry applies to all further levels.
    tuned.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::Lz4]);
    if let Some(prefix) = family.map(|family| usize::from(family.prefix)).filter(|prefix| *prefix > 0) {
        tuned.set_prefix_extractor(SliceTransform::create_fixed_prefix(prefix));
    }
    tuned
}

/// Selects the memtable for an access pattern. The default skip list misses the CPU cache at every step of an
/// insert.
fn memtable_options(usage: AccessPattern) -> rocksdb::Options {
    let mut tuned = rocksdb::Options::default();
    match usage {
        AccessPattern::Any => {}
        // Start each insert at the previous key with the same prefix. The bindings have no setter for this.
        AccessPattern::Appended { prefix } => {
            let hint = format!("memtable_insert_with_hint_prefix_extractor=fixed:{prefix}");
            tuned = tuned.get_options_from_string(hint).expect("an option that RocksDB has");
        }
    }
    tuned
}

fn table_options(family: Option<ColumnFamily>, memory: &SharedMemory) -> BlockBasedOptions {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(&memory.cache);
    tables.set_block_size(BLOCK_BYTES);
    if let Some(family) = family.filter(|family| family.has_filter || family.prefix > 0) {
        tables.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
        tables.set_whole_key_filtering(family.has_filter);
    }
    // Indexes and filters count against the shared cache and are evicted last.
    tables.set_cache_index_and_filter_blocks(true);
    tables.set_cache_index_and_filter_blocks_with_high_priority(true);
    tables.set_pin_l0_filter_and_index_blocks_in_cache(true);
    tables
}

#[cfg(test)]
mod tests {
    use rocksdb::IteratorMode;
    use rocksdb::statistics::Ticker;
    use trunkline_types::ByteSize;

    use super::*;
    use crate::rocks::open::open;

    #[test]
    fn usage_hint_does_not_affect_rows() {
        for usage in [AccessPattern::Any, AccessPattern::Appended { prefix: 2 }] {
            let (directory, options) = (tempfile::tempdir().unwrap(), Options::small());
            let family = ColumnFamily::new("rows").with_access(usage);
            let (database, _) =
                open(directory.path(), &[family], &options, &SharedMemory::new(&options)).unwrap();
            let handle = database.cf_handle(family.name).unwrap();
            for key in ["aa7", "bb1", "aa3", "a", "aa5", "aa4"] {
                database.put_cf(&handle, key, " old").unwrap();
            }
            database.delete_range_cf(&handle, "aa4", "aa6").unwrap();
            database.delete_cf(&handle, "bb1").unwrap();
            for key in ["aa5", "aa3"] {
                database.put_cf(&handle, key, " new").unwrap();
            }
            for location in ["in the write buffer", "in a table"] {
                let rows = database.iterator_cf(&handle, IteratorMode::Start).map(Result::unwrap);
                let rows: Vec<_> = rows.map(|(key, value)| [key, value].concat()).collect();
                assert_eq!(
                    rows,
                    ["a old", "aa3 new", "aa5 new", "aa7 old"].map(str::as_bytes),
                    "{usage:?} {location}"
                );
                database.flush_cf(&handle).unwrap();
            }
        }
    }

    #[test]
    fn tombstones_with_ascending_keys_leave_no_files() {
        for compression in [Compression::None, Compression::Lz4] {
            let (directory, options) =
                (tempfile::tempdir().unwrap(), Options { compression, ..Options::small() });
            let family = ColumnFamily::new("rows");
            let (database, _) =
                open(directory.path(), &[family], &options, &SharedMemory::new(&options)).unwrap();
            let handle = database.cf_handle(family.name).unwrap();
            for key in 0..3 * L0_COMPACTION_FILES {
                database.put_cf(&handle, key.to_be_bytes(), "row").unwrap();
                database.delete_cf(&handle, key.to_be_bytes()).unwrap();
                database.flush_cf(&handle).unwrap();
            }
            database.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
            let files = i32::try_from(database.live_files().unwrap().len()).unwrap();
            assert!(files < L0_COMPACTION_FILES, "{files} files with {compression:?}");
        }
    }

    #[test]
    fn compacted_files_have_the_configured_compression() {
        for compression in [Compression::None, Compression::Lz4] {
            let (directory, options) =
                (tempfile::tempdir().unwrap(), Options { compression, ..Options::small() });
            let (database, _) = open(directory.path(), &[], &options, &SharedMemory::new(&options)).unwrap();
            let value = vec![0_u8; 64 << 10];
            database.put("key", &value).unwrap();
            database.compact_range(None::<&[u8]>, None::<&[u8]>);
            let bytes: usize = database.live_files().unwrap().iter().map(|file| file.size).sum();
            assert_eq!(bytes < value.len(), compression == Compression::Lz4, "{bytes} bytes");
        }
    }

    #[test]
    fn flush_uses_configured_rate_limit() {
        for flush_rate_limit in [None, Some(ByteSize::mib(64))] {
            let directory = tempfile::tempdir().unwrap();
            let options = Options { flush_rate_limit, ..Options::small() };
            let (database, db_options) =
                open(directory.path(), &[], &options, &SharedMemory::new(&options)).unwrap();
            database.flush().unwrap();
            let limited = db_options.get_ticker_count(Ticker::RateLimiterBytesWrite);
            assert_eq!(limited > 0, flush_rate_limit.is_some());
        }
    }
}
