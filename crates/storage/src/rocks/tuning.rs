//! How RocksDB is set up, and why.

use rocksdb::statistics::StatsLevel;
use rocksdb::{
    BlockBasedOptions, DBCompressionType, DBRecoveryMode, Env, LogLevel, MemtableFactory, SliceTransform,
};
use trunkline_ports::Space;
use trunkline_ports::storage::Usage;

use crate::memory::SharedMemory;
use crate::options::{Compression, Options};

/// Values from here on go to blob files, in spaces of payloads.
const BLOB_BYTES_MIN: u64 = 1 << 10;
const BLOCK_BYTES: usize = 16 << 10;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// So many new table files are merged with older ones together.
const NEW_FILES: i32 = 16;
/// The same of payloads: these files are many, and tiny, for they hold places only.
const NEW_FILES_OF_PLACES: i32 = 32;
/// With so many, writes are slowed down until some are merged; with a third more, they wait for it.
const NEW_FILES_MAX: i32 = 96;
/// Small steps, so that a space that is hardly used hardly costs.
const ARENA_BLOCK_BYTES: usize = 256 << 10;
/// Written back in steps, so that a flush does not pile up dirty pages that the next fsync of the log waits for.
const BYTES_PER_SYNC: u64 = 1 << 20;
/// Flushes that have a limit write a step so often.
const FLUSH_STEP_MICROS: i64 = 8_000;
/// Of so many steps that both want, a compaction gets one. As RocksDB advises.
const FLUSH_FAIRNESS: i32 = 10;
const LOG_FILE_BYTES: usize = 4 << 20;
const LOG_FILES: usize = 2;

pub(super) fn of_database(options: &Options, memory: &SharedMemory) -> rocksdb::Options {
    let mut database = rocksdb::Options::default();
    database.create_if_missing(true);
    database.create_missing_column_families(true);

    // A torn tail is what a crash leaves, and is dropped; anything else that does not fit is refused. The default,
    // point in time, would take the first bad byte anywhere for the end. Recycled log files would hide the tail.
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
        // The page cache would gather the steps into bursts again.
        database.set_use_direct_io_for_flush_and_compaction(true);
    }
    // A compaction keeps a core busy for most of a second, and can wait; whoever pushes and pops cannot. (A flush cannot
    // either: writes may wait for it.) Where no core is ever free, writes are slowed down until it has had its turn.
    let mut environment = Env::new().expect("the system's own");
    environment.lower_thread_pool_cpu_priority();
    database.set_env(&environment);
    // One thread writes, so there is nothing to coordinate.
    database.set_allow_concurrent_memtable_write(false);

    // The system reads ahead where someone reads in order, as a replay does; what is read here and there it leaves.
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

/// `space` is `None` for what is not one of ours: the store's own keys, and spaces of another version.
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
        // Written once, never moved by a compaction: keys and places are sorted, payloads stay where they are.
        // What is deleted gives its space back when a file holds nothing else, see `reclaim`.
        family.set_enable_blob_files(true);
        family.set_min_blob_size(BLOB_BYTES_MIN);
        family.set_blob_file_size(options.blob_file.bytes());
        family.set_blob_compression_type(DBCompressionType::None);
        family.set_enable_blob_gc(false);
        // No cache for them: what is recent the service has in memory, and who reads what is old reads it once. So
        // the cache belongs to keys and filters, which tell where the rest is.
    }
    family
}

/// A write buffer is a skip list, and the search for a key's place in it misses the processor's cache at each step.
fn of_write_buffer(usage: Usage) -> rocksdb::Options {
    let mut family = rocksdb::Options::default();
    match usage {
        Usage::Any => {}
        // The search begins where the last key of that prefix went. The bindings have no setter for it.
        Usage::Appended { prefix } => {
            let hint = format!("memtable_insert_with_hint_prefix_extractor=fixed:{prefix}");
            family = family.get_options_from_string(hint).expect("an option that RocksDB has");
        }
        // No search: keys are sorted when they are flushed, or read.
        Usage::ReadAtStart => family.set_memtable_factory(MemtableFactory::Vector),
    }
    family
}

fn of_tables(memory: &SharedMemory) -> BlockBasedOptions {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(&memory.cache);
    tables.set_block_size(BLOCK_BYTES);
    tables.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    // Indexes and filters count against the one cache, and leave it last.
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
