//! The RocksDB options, with the reason for each.

use rocksdb::statistics::StatsLevel;
use rocksdb::{
    BlockBasedOptions, DBCompressionType, DBRecoveryMode, Env, LogLevel, MemtableFactory, SliceTransform,
};
use trunkline_ports::Space;
use trunkline_ports::storage::Usage;

use crate::memory::SharedMemory;
use crate::options::{Compression, Options};

/// In column families of payloads, values of at least this size go to blob files.
const BLOB_BYTES_MIN: u64 = 1 << 10;
const BLOCK_BYTES: usize = 16 << 10;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// The number of level-0 files that triggers a compaction.
const NEW_FILES: i32 = 16;
/// The same for column families of payloads, whose table files are many and tiny because they hold only blob
/// references.
const NEW_FILES_OF_PLACES: i32 = 32;
/// The number of level-0 files at which writes slow down. With a third more they stop.
const NEW_FILES_MAX: i32 = 96;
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

pub(super) fn of_database(options: &Options, memory: &SharedMemory) -> rocksdb::Options {
    let mut database = rocksdb::Options::default();
    database.create_if_missing(true);
    database.create_missing_column_families(true);

    // A crash leaves a torn tail, which is dropped. Any other corruption is an error. The default mode, point
    // in time, would treat the first bad byte anywhere as the end. Recycled log files would hide the tail.
    database.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    database.set_recycle_log_file_num(0);
    database.set_track_and_verify_wals_in_manifest(true);
    database.set_paranoid_checks(true);
    database.set_max_total_wal_size(options.write_ahead_log.bytes());

    database.set_write_buffer_manager(&memory.write_buffers);
    database.set_max_open_files(i32::try_from(options.open_files_max).unwrap_or(i32::MAX));
    database.set_max_background_jobs(i32::try_from(options.background_jobs).unwrap_or(i32::MAX));
    database.set_bytes_per_sync(BYTES_PER_SYNC);
    if let Some(limit) = options.flushed_per_second {
        let bytes = i64::try_from(limit.bytes()).unwrap_or(i64::MAX);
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
pub(super) fn of_space(space: Option<Space>, options: &Options, memory: &SharedMemory) -> rocksdb::Options {
    let mut family = of_write_buffer(space.map_or(Usage::Any, |space| space.usage));
    let write_buffer = options.write_buffer.as_usize();
    family.set_write_buffer_size(write_buffer);
    family.set_arena_block_size(ARENA_BLOCK_BYTES.min(write_buffer / 4));
    family.set_block_based_table_factory(&of_tables(memory));
    family.set_level_compaction_dynamic_level_bytes(true);
    let has_places = space.is_some_and(|space| space.blobs);
    let new_files = if has_places { NEW_FILES_OF_PLACES } else { NEW_FILES };
    family.set_level_zero_file_num_compaction_trigger(new_files);
    family.set_level_zero_slowdown_writes_trigger(NEW_FILES_MAX);
    family.set_level_zero_stop_writes_trigger(NEW_FILES_MAX / 3 * 4);
    family.set_compression_type(match options.compression {
        Compression::None => DBCompressionType::None,
        Compression::Lz4 => DBCompressionType::Lz4,
    });
    if let Some(prefix) = space.map(|space| usize::from(space.prefix)).filter(|prefix| *prefix > 0) {
        family.set_prefix_extractor(SliceTransform::create_fixed_prefix(prefix));
    }
    if has_places {
        // Payloads are written once, and compactions move only their keys and references. Space is freed when
        // a blob file has no live payload; see `reclaim`.
        family.set_enable_blob_files(true);
        family.set_min_blob_size(BLOB_BYTES_MIN);
        family.set_blob_file_size(options.blob_file.bytes());
        family.set_blob_compression_type(DBCompressionType::None);
        family.set_enable_blob_gc(false);
        // There is no blob cache, because the service keeps recent payloads in memory and old ones are read
        // once. The block cache is left to keys and filters.
    }
    family
}

/// Selects the memtable for an access pattern. The default skip list misses the CPU cache at every step of an
/// insert.
fn of_write_buffer(usage: Usage) -> rocksdb::Options {
    let mut family = rocksdb::Options::default();
    match usage {
        Usage::Any => {}
        // Start each insert at the previous key with the same prefix. The bindings have no setter for this.
        Usage::Appended { prefix } => {
            let hint = format!("memtable_insert_with_hint_prefix_extractor=fixed:{prefix}");
            family = family.get_options_from_string(hint).expect("an option that RocksDB has");
        }
        // Inserts only append. Keys are sorted when they are flushed or read.
        Usage::ReadAtStart => family.set_memtable_factory(MemtableFactory::Vector),
    }
    family
}

fn of_tables(memory: &SharedMemory) -> BlockBasedOptions {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(&memory.cache);
    tables.set_block_size(BLOCK_BYTES);
    tables.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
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
    fn a_space_that_is_used_otherwise_than_it_says_holds_the_same_rows() {
        for usage in [Usage::Any, Usage::Appended { prefix: 2 }, Usage::ReadAtStart] {
            let (directory, options) = (tempfile::tempdir().unwrap(), Options::small());
            let space = Space::new("space").with_usage(usage);
            let (database, _) =
                open(directory.path(), &[space], &options, &SharedMemory::new(&options)).unwrap();
            let family = database.cf_handle(space.name).unwrap();
            for key in ["aa7", "bb1", "aa3", "a", "aa5", "aa4"] {
                database.put_cf(&family, key, " old").unwrap();
            }
            database.delete_range_cf(&family, "aa4", "aa6").unwrap();
            database.delete_cf(&family, "bb1").unwrap();
            for key in ["aa5", "aa3"] {
                database.put_cf(&family, key, " new").unwrap();
            }
            for place in ["in the write buffer", "in a table"] {
                let rows = database.iterator_cf(&family, IteratorMode::Start).map(Result::unwrap);
                let rows: Vec<_> = rows.map(|(key, value)| [key, value].concat()).collect();
                assert_eq!(
                    rows,
                    ["a old", "aa3 new", "aa5 new", "aa7 old"].map(str::as_bytes),
                    "{usage:?} {place}"
                );
                database.flush_cf(&family).unwrap();
            }
        }
    }

    #[test]
    fn a_flush_keeps_to_a_pace_where_it_is_given_one() {
        for flushed_per_second in [None, Some(ByteSize::mib(64))] {
            let directory = tempfile::tempdir().unwrap();
            let options = Options { flushed_per_second, ..Options::small() };
            let (database, counted) =
                open(directory.path(), &[], &options, &SharedMemory::new(&options)).unwrap();
            database.flush().unwrap();
            let paced = counted.get_ticker_count(Ticker::RateLimiterBytesWrite);
            assert_eq!(paced > 0, flushed_per_second.is_some());
        }
    }
}
