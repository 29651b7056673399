//! Tests of the cost of reads, measured with RocksDB's counters for filters, caches and payloads.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;
use tokio::time::Instant;
use trunkline_ports::{Batch, ColumnFamily, KeyRange, ScanLimit, Storage};
use trunkline_storage::{Options, ReadStats, RocksStorage};
use trunkline_types::ByteSize;

use crate::contract::noise;
use crate::rocks;

const TOPICS: ColumnFamily = ColumnFamily::new("topics").with_prefix(8);
const SMALL: ColumnFamily = ColumnFamily::for_payloads("small");
const LARGE: ColumnFamily = ColumnFamily::for_payloads("large");
const ONE: ScanLimit = ScanLimit::rows(1);
/// A number of rows whose keys alone exceed a cache of 1 MiB.
const OLD_ROWS: u64 = 60_000;

fn key(topic: u64, id: u64) -> Bytes {
    [topic.to_be_bytes(), id.to_be_bytes()].concat().into()
}

fn open(path: &Path, cache: ByteSize) -> Arc<RocksStorage> {
    open_with(path, &Options { block_cache: cache, ..Options::small() })
}

fn open_with(path: &Path, options: &Options) -> Arc<RocksStorage> {
    rocks::open_with(path, &[TOPICS, SMALL, LARGE], options).unwrap()
}

/// Returns a store whose rows are all in table files. Closing it flushes them.
async fn filled(
    rows: impl Iterator<Item = (ColumnFamily, Bytes, usize)>,
    cache: ByteSize,
) -> (TempDir, Arc<RocksStorage>) {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), cache);
    let mut batch = Batch::new();
    for (number, (space, key, bytes)) in (0..).zip(rows) {
        batch.put(space, key, noise(number, bytes));
        if batch.changes.len() == 1_000 {
            store.write(std::mem::take(&mut batch)).await.unwrap();
        }
    }
    store.write(batch).await.unwrap();
    drop(store);
    let store = open(directory.path(), cache);
    (directory, store)
}

fn stats_since(store: &RocksStorage, before: ReadStats) -> ReadStats {
    let now = store.reads();
    ReadStats {
        files: now.files - before.files,
        payload_bytes: now.payload_bytes - before.payload_bytes,
        filtered: now.filtered - before.filtered,
    }
}

#[tokio::test]
async fn absent_keys_avoid_disk_reads() {
    // Only topics with even numbers exist, and each fills its own block.
    let rows = (0..500).flat_map(|topic| (0..16).map(move |id| (TOPICS, key(topic * 2, id), 1_000)));
    let (_directory, store) = filled(rows, ByteSize::mib(4)).await;
    let absent = async |topic: u64| {
        assert_eq!(store.get(TOPICS, key(topic, 7)).await.unwrap(), None);
        assert!(store.scan_reverse(TOPICS, key(topic, 0), key(topic, 9), ONE).await.unwrap().is_empty());
        assert!(store.scan(TOPICS, key(topic, 0), key(topic, 9), ONE).await.unwrap().is_empty());
    };
    let before = store.reads();
    for topic in 0..500 {
        absent(topic * 2 + 1).await;
    }
    let cost = stats_since(&store, before);
    assert!(cost.filtered >= 1_400, "of 1,500 table lookups: {cost:?}");
    // A Bloom filter has about 1% false positives.
    assert!(cost.files <= 50, "{cost:?}");
    let before = store.reads();
    for topic in 0..500 {
        assert!(store.get(TOPICS, key(topic * 2, 7)).await.unwrap().is_some());
        assert_eq!(
            store.scan_reverse(TOPICS, key(topic * 2, 0), key(topic * 2, 9), ONE).await.unwrap().len(),
            1
        );
    }
    let cost = stats_since(&store, before);
    assert!(cost.files >= 400, "existing rows must increase the counter: {cost:?}");
}

#[tokio::test]
async fn replay_does_not_evict_cache() {
    let hot = [1, 3].into_iter().flat_map(|topic| (0..50).map(move |id| (TOPICS, key(topic, id), 1_000)));
    let old = (0..OLD_ROWS).map(|id| (SMALL, key(2, id), 300));
    let (_directory, store) = filled(hot.chain(old), ByteSize::mib(1)).await;
    // Each topic is read only once before and once after, because the cache protects entries with repeated
    // hits from scans.
    let read_hot = async |topic| {
        let before = store.reads();
        for id in 0..50 {
            assert!(store.get(TOPICS, key(topic, id)).await.unwrap().is_some());
        }
        stats_since(&store, before).files
    };
    read_hot(1).await;
    let limit = ScanLimit { rows: 1_000, bytes: 1 << 20 };
    let before = store.reads();
    for first in (0..OLD_ROWS).step_by(1_000) {
        let part = KeyRange { from: key(2, first), to: key(2, u64::MAX), rows: 1_000 };
        assert_eq!(store.replay(SMALL, vec![part], limit).await.unwrap().len(), 1_000);
    }
    let cost = stats_since(&store, before);
    assert!(cost.files >= 60, "it was read from disk: {cost:?}");
    assert_eq!(read_hot(1).await, 0, "they are in the cache");
    read_hot(3).await;
    for first in (0..OLD_ROWS).step_by(1_000) {
        assert_eq!(store.scan(SMALL, key(2, first), key(2, u64::MAX), limit).await.unwrap().len(), 1_000);
    }
    assert!(read_hot(3).await > 0, "a scan keeps what it reads");
}

#[tokio::test]
async fn replay_reads_only_requested_payloads_uncached() {
    let rows = (0..100).map(|id| (LARGE, key(1, id), 50_000));
    let (_directory, store) = filled(rows, ByteSize::mib(64)).await;
    let read = async |parts: Vec<KeyRange>| {
        let before = store.reads();
        let rows = store.replay(LARGE, parts, ScanLimit::rows(1_000)).await.unwrap().len();
        (rows, stats_since(&store, before).payload_bytes)
    };
    let all = || vec![KeyRange { from: key(1, 0), to: key(1, 100), rows: 100 }];
    for time in ["first", "second"] {
        let (rows, bytes) = read(all()).await;
        assert!(rows == 100 && bytes >= 5_000_000, "{rows}, {bytes}, the {time} time: the cache is for keys");
    }
    let every_tenth = (0..10).map(|id| KeyRange { from: key(1, id * 10), to: key(1, id * 10 + 1), rows: 1 });
    let (rows, bytes) = read(every_tenth.collect()).await;
    assert!(rows == 10 && bytes < 10 * 60_000, "{rows}, {bytes}: not their neighbors");
}

#[tokio::test(start_paused = true)]
async fn replay_is_throttled_only_while_messages_are_written() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { replay_rate_limit: ByteSize(1_000), ..Options::small() };
    let store = open_with(directory.path(), &options);
    for (family, is_throttled) in [(SMALL.in_background(), false), (TOPICS, false), (SMALL, true)] {
        let mut batch = Batch::new();
        batch.put(family, key(1, 1), noise(1, 100_000));
        store.write(batch).await.unwrap();
        let started = Instant::now();
        for _ in 0..2 {
            let all = vec![KeyRange { from: key(1, 0), to: key(2, 0), rows: 9 }];
            assert_eq!(store.replay(SMALL, all, ScanLimit::rows(9)).await.unwrap().len(), 1);
        }
        assert_eq!(started.elapsed() > Duration::from_secs(90), is_throttled, "{family:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn replay_from_elsewhere_shares_the_limit() {
    let directory = tempfile::tempdir().unwrap();
    let store =
        open_with(directory.path(), &Options { replay_rate_limit: ByteSize(1_000), ..Options::small() });
    assert_eq!(store.admit_replay().await.unwrap(), usize::MAX, "nothing is being written");
    let mut batch = Batch::new();
    batch.put(SMALL, key(1, 1), noise(1, 100));
    store.write(batch).await.unwrap();
    assert!(store.admit_replay().await.unwrap() <= 256 << 10);
    store.charge_replay(100_000);
    let (started, all) = (Instant::now(), vec![KeyRange { from: key(1, 0), to: key(2, 0), rows: 9 }]);
    store.replay(SMALL, all, ScanLimit::rows(9)).await.unwrap();
    assert!(started.elapsed() > Duration::from_secs(90));
}
