//! The contract of `Storage`, as one test suite that runs against every implementation.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use trunkline_ports::storage::{AccessPattern, Row};
use trunkline_ports::{Batch, ColumnFamily, KeyRange, ScanLimit, Storage};

pub(crate) const INDEX: ColumnFamily = ColumnFamily::new("index");
pub(crate) const OTHER: ColumnFamily = ColumnFamily::new("other");
pub(crate) const PAYLOADS: ColumnFamily = ColumnFamily::for_payloads("payloads");
pub(crate) const PREFIXED: ColumnFamily = ColumnFamily::new("prefixed").with_prefix(1);
pub(crate) const CHUNKS: ColumnFamily = ColumnFamily::for_chunks("chunks");
const MARKS: ColumnFamily = ColumnFamily::new("marks").with_access(AccessPattern::ReadAtStart);
pub(crate) const FAMILIES: [ColumnFamily; 6] = [INDEX, OTHER, PAYLOADS, PREFIXED, CHUNKS, MARKS];

const ALL: ScanLimit = ScanLimit { rows: usize::MAX, bytes: usize::MAX };

pub(crate) fn put(family: ColumnFamily, key: &str, value: impl Into<Bytes>) -> Batch {
    let mut batch = Batch::new();
    batch.put(family, key.to_owned(), value);
    batch
}

pub(crate) async fn get(store: &dyn Storage, family: ColumnFamily, key: &str) -> Option<Bytes> {
    store.get(family, Bytes::from(key.to_owned())).await.unwrap()
}

async fn scan(store: &dyn Storage, from: &'static str, to: &'static str, limit: ScanLimit) -> Vec<Row> {
    store.scan(INDEX, from.into(), to.into(), limit).await.unwrap()
}

async fn scan_back(store: &dyn Storage, from: &'static str, to: &'static str, limit: ScanLimit) -> Vec<Row> {
    store.scan_reverse(INDEX, from.into(), to.into(), limit).await.unwrap()
}

fn keys(rows: &[Row]) -> String {
    rows.iter().map(|(key, _)| std::str::from_utf8(key).unwrap()).collect::<Vec<_>>().join(" ")
}

/// Writes one row per letter, with the letter as both key and value.
async fn write_letters(store: &dyn Storage, letters: &str) {
    let mut batch = Batch::new();
    for letter in letters.chars() {
        batch.put(INDEX, letter.to_string(), letter.to_string());
    }
    store.write(batch).await.unwrap();
}

/// Runs all checks that do not reopen the store. `make` must return a new empty store on each call.
pub(crate) async fn check_all(make: impl Fn() -> Arc<dyn Storage>) {
    reads_return_latest_write(&*make()).await;
    families_are_isolated(&*make()).await;
    last_change_in_batch_wins(&*make()).await;
    range_deletion_is_half_open(&*make()).await;
    inverted_range_is_empty(&*make()).await;
    scan_is_half_open_ascending(&*make()).await;
    scan_back_is_half_open_descending(&*make()).await;
    startup_family_rejects_backward_scan(&*make()).await;
    scan_respects_limits(&*make()).await;
    replay_parts_share_one_limit(&*make()).await;
    prefix_scan_finds_all_keys(&*make()).await;
    keys_are_ordered_as_unsigned_bytes(&*make()).await;
    large_scans_are_complete(&*make()).await;
    payloads_of_all_sizes_round_trip(&*make()).await;
    chunks_are_readable_until_deleted(&*make()).await;
    deletion_covers_chunks_in_flight(&*make()).await;
    batches_apply_in_call_order(&*make()).await;
    completion_implies_earlier_writes(&*make()).await;
    dropped_future_still_writes(&*make()).await;
    empty_batch_completes(&*make()).await;
    batches_are_atomic(&*make()).await;
    concurrent_writers_each_keep_their_order(make()).await;
    assert!(make().has_free_space());
}

async fn reads_return_latest_write(store: &dyn Storage) {
    assert_eq!(get(store, INDEX, "a").await, None);
    store.write(put(INDEX, "a", "1")).await.unwrap();
    assert_eq!(get(store, INDEX, "a").await.unwrap(), "1");
    store.write(put(INDEX, "a", "2")).await.unwrap();
    assert_eq!(get(store, INDEX, "a").await.unwrap(), "2");
    let mut batch = Batch::new();
    batch.delete(INDEX, "a");
    batch.delete(INDEX, "never there");
    store.write(batch).await.unwrap();
    assert_eq!(get(store, INDEX, "a").await, None);
    store.write(put(INDEX, "", "the empty key")).await.unwrap();
    store.write(put(INDEX, "empty value", "")).await.unwrap();
    assert_eq!(get(store, INDEX, "").await.unwrap(), "the empty key");
    assert_eq!(get(store, INDEX, "empty value").await.unwrap(), "");
}

async fn families_are_isolated(store: &dyn Storage) {
    let mut batch = put(INDEX, "a", "index");
    batch.put(OTHER, "a", "other");
    batch.put(PAYLOADS, "a", "payload");
    batch.delete(OTHER, "a");
    store.write(batch).await.unwrap();
    assert_eq!(get(store, INDEX, "a").await.unwrap(), "index");
    assert_eq!(get(store, OTHER, "a").await, None);
    assert_eq!(get(store, PAYLOADS, "a").await.unwrap(), "payload");
}

async fn last_change_in_batch_wins(store: &dyn Storage) {
    let mut batch = put(INDEX, "a", "1");
    batch.delete_range(INDEX, "a", "z");
    batch.put(INDEX, "b", "2");
    batch.delete(INDEX, "b");
    batch.put(INDEX, "b", "3");
    store.write(batch).await.unwrap();
    assert_eq!(scan(store, "a", "z", ALL).await, [("b".into(), "3".into())]);
}

async fn range_deletion_is_half_open(store: &dyn Storage) {
    write_letters(store, "abcdef").await;
    let mut batch = Batch::new();
    batch.delete_range(INDEX, "b", "e");
    store.write(batch).await.unwrap();
    assert_eq!(keys(&scan(store, "a", "z", ALL).await), "a e f");
    assert_eq!(keys(&scan_back(store, "a", "z", ALL).await), "f e a");
    assert_eq!(get(store, INDEX, "c").await, None);
    write_letters(store, "c").await;
    assert_eq!(keys(&scan(store, "a", "z", ALL).await), "a c e f");
}

async fn inverted_range_is_empty(store: &dyn Storage) {
    write_letters(store, "abc").await;
    let mut batch = Batch::new();
    batch.delete_range(INDEX, "c", "a");
    batch.delete_range(INDEX, "b", "b");
    store.write(batch).await.unwrap();
    assert_eq!(keys(&scan(store, "a", "z", ALL).await), "a b c");
    assert!(scan(store, "c", "a", ALL).await.is_empty());
    assert!(scan_back(store, "c", "a", ALL).await.is_empty());
    assert!(scan(store, "b", "b", ALL).await.is_empty());
}

async fn scan_is_half_open_ascending(store: &dyn Storage) {
    write_letters(store, "acegik").await;
    for (from, to, expected) in [
        ("a", "k", "a c e g i"),
        ("b", "h", "c e g"),
        ("c", "g", "c e"),
        ("d", "e", ""),
        ("l", "z", ""),
        ("", "b", "a"),
    ] {
        assert_eq!(keys(&scan(store, from, to, ALL).await), expected, "[{from}, {to})");
    }
}

async fn scan_back_is_half_open_descending(store: &dyn Storage) {
    write_letters(store, "acegik").await;
    for (from, to, expected) in [
        ("a", "k", "i g e c a"),
        ("b", "h", "g e c"),
        ("c", "g", "e c"),
        ("d", "e", ""),
        ("l", "z", ""),
        ("h", "z", "k i"),
    ] {
        assert_eq!(keys(&scan_back(store, from, to, ALL).await), expected, "[{from}, {to})");
    }
    assert_eq!(keys(&scan_back(store, "a", "k", ScanLimit::rows(1)).await), "i", "the last key below `to`");
}

async fn startup_family_rejects_backward_scan(store: &dyn Storage) {
    store.write(put(MARKS, "b", "1")).await.unwrap();
    assert_eq!(keys(&store.scan(MARKS, "a".into(), "c".into(), ALL).await.unwrap()), "b");
    let backward = || drop(store.scan_reverse(MARKS, "a".into(), "c".into(), ALL));
    assert!(catch_unwind(AssertUnwindSafe(backward)).is_err(), "RocksDB would leave the row out");
}

async fn scan_respects_limits(store: &dyn Storage) {
    write_letters(store, "abcd").await;
    let bytes = |bytes| ScanLimit { rows: usize::MAX, bytes };
    for (limit, ascending, descending) in [
        (ScanLimit::rows(1), "a", "d"),
        (ScanLimit::rows(3), "a b c", "d c b"),
        (ScanLimit::rows(4), "a b c d", "d c b a"),
        (bytes(0), "a", "d"),
        (bytes(1), "a", "d"),
        (bytes(4), "a b", "d c"),
        (bytes(5), "a b", "d c"),
        (bytes(8), "a b c d", "d c b a"),
    ] {
        assert_eq!(keys(&scan(store, "a", "z", limit).await), ascending, "{limit:?}");
        assert_eq!(keys(&scan_back(store, "a", "z", limit).await), descending, "{limit:?}");
    }
}

async fn replay_parts_share_one_limit(store: &dyn Storage) {
    write_letters(store, "abcdefgh").await;
    let part =
        |from: &'static str, to: &'static str, rows| KeyRange { from: from.into(), to: to.into(), rows };
    let replay = async |parts, limit| keys(&store.replay(INDEX, parts, limit).await.unwrap());
    let parts = vec![part("f", "h", 9), part("b", "e", 2), part("x", "z", 9), part("a", "b", 1)];
    assert_eq!(replay(parts.clone(), ALL).await, "f g b c a");
    assert_eq!(replay(parts.clone(), ScanLimit::rows(3)).await, "f g b");
    assert_eq!(replay(parts.clone(), ScanLimit { rows: 9, bytes: 7 }).await, "f g b");
    assert_eq!(
        replay(parts, ScanLimit { rows: 9, bytes: 1 }).await,
        "f",
        "one row is returned regardless of its size"
    );
    assert_eq!(replay(Vec::new(), ALL).await, "");
}

async fn prefix_scan_finds_all_keys(store: &dyn Storage) {
    let mut batch = Batch::new();
    for key in ["ka", "kb", "la", "lb", "ma"] {
        batch.put(PREFIXED, key, key);
    }
    store.write(batch).await.unwrap();
    for (from, to, found) in [
        ("la", "lz", "la lb"),
        ("l", "m", "la lb"),
        ("ka", "mz", "ka kb la lb ma"),
        ("na", "nz", ""),
        ("kc", "kz", ""),
    ] {
        let forward = store.scan(PREFIXED, from.into(), to.into(), ALL).await.unwrap();
        assert_eq!(keys(&forward), found, "from {from} to {to}");
        let mut backward_rows = store.scan_reverse(PREFIXED, from.into(), to.into(), ALL).await.unwrap();
        backward_rows.reverse();
        assert_eq!(keys(&backward_rows), found, "back from {to} to {from}");
    }
}

/// Returns the key of a chunk.
pub(crate) fn chunk_key(payload: u64, chunk: u32) -> Bytes {
    [&payload.to_be_bytes()[..], &chunk.to_be_bytes()].concat().into()
}

/// Returns a batch with one chunk and an index row for its payload.
pub(crate) fn put_chunk(payload: u64, chunk: u32, bytes: impl Into<Bytes>) -> Batch {
    let mut batch = put(INDEX, &payload.to_string(), "has begun");
    batch.put(CHUNKS, chunk_key(payload, chunk), bytes);
    batch
}

pub(crate) fn delete_payload(payload: u64) -> Batch {
    let mut batch = Batch::new();
    batch.delete_range(CHUNKS, chunk_key(payload, 0), chunk_key(payload + 1, 0));
    batch.delete(INDEX, payload.to_string());
    batch
}

pub(crate) async fn get_chunk(store: &dyn Storage, payload: u64, chunk: u32) -> Option<Bytes> {
    store.get(CHUNKS, chunk_key(payload, chunk)).await.unwrap()
}

async fn chunks_are_readable_until_deleted(store: &dyn Storage) {
    for (chunk, bytes) in [(0, vec![1; 300_000]), (2, vec![2; 70_000]), (1, Vec::new())] {
        store.write(put_chunk(7, chunk, bytes)).await.unwrap();
    }
    store.write(put_chunk(8, 0, "of another")).await.unwrap();
    store.write(put_chunk(7, 2, "again")).await.unwrap();
    let mut found = Vec::new();
    for chunk in 0..4 {
        found.push(get_chunk(store, 7, chunk).await.map(|bytes| bytes.len()));
    }
    assert_eq!(found, [Some(300_000), Some(0), Some(5), None]);
    store.write(delete_payload(7)).await.unwrap();
    assert_eq!(get_chunk(store, 7, 0).await, None);
    assert_eq!(get_chunk(store, 8, 0).await.unwrap(), "of another");
}

async fn deletion_covers_chunks_in_flight(store: &dyn Storage) {
    let in_flight: Vec<_> = (0..9).map(|chunk| store.write(put_chunk(7, chunk, vec![1; 100_000]))).collect();
    store.write(delete_payload(7)).await.unwrap();
    for written in in_flight {
        written.await.unwrap();
    }
    for chunk in 0..9 {
        assert_eq!(get_chunk(store, 7, chunk).await, None);
    }
    assert_eq!(get(store, INDEX, "7").await, None, "the other rows of those batches are deleted too");
}

async fn keys_are_ordered_as_unsigned_bytes(store: &dyn Storage) {
    let ordered: [&[u8]; 6] = [&[], &[0], &[0, 0], &[0x7f], &[0x80], &[0xff, 0xfe]];
    let mut batch = Batch::new();
    for key in ordered.iter().rev() {
        batch.put(INDEX, Bytes::from_static(key), "");
    }
    store.write(batch).await.unwrap();
    let end = Bytes::from_static(&[0xff, 0xff]);
    let rows = store.scan(INDEX, Bytes::new(), end, ALL).await.unwrap();
    assert_eq!(rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), ordered);
}

async fn large_scans_are_complete(store: &dyn Storage) {
    let mut batch = Batch::new();
    for number in 0..5_000_u32 {
        batch.put(INDEX, number.to_be_bytes().to_vec(), vec![7; 100]);
    }
    store.write(batch).await.unwrap();
    let end = Bytes::copy_from_slice(&5_000_u32.to_be_bytes());
    let rows = store.scan(INDEX, Bytes::new(), end.clone(), ALL).await.unwrap();
    assert!(
        rows.iter()
            .map(|(key, _)| key.to_vec())
            .eq((0..5_000_u32).map(|number| number.to_be_bytes().to_vec()))
    );
    let backward_rows = store.scan_reverse(INDEX, Bytes::new(), end, ALL).await.unwrap();
    assert!(rows.iter().eq(backward_rows.iter().rev()));
}

async fn payloads_of_all_sizes_round_trip(store: &dyn Storage) {
    let sizes = [0, 1, 1_023, 1_024, 5_000, 1 << 20];
    let payload =
        |size: usize| Bytes::from((0..size).map(|at| u8::try_from(at % 251).unwrap()).collect::<Vec<_>>());
    let mut batch = Batch::new();
    for (at, size) in sizes.into_iter().enumerate() {
        batch.put(PAYLOADS, at.to_string(), payload(size));
    }
    store.write(batch).await.unwrap();
    for (at, size) in sizes.into_iter().enumerate() {
        assert_eq!(get(store, PAYLOADS, &at.to_string()).await.unwrap(), payload(size), "{size}");
    }
}

async fn batches_apply_in_call_order(store: &dyn Storage) {
    let mut calls: Vec<_> =
        (0..100).map(|number| store.write(put(INDEX, "last", number.to_string()))).collect();
    while let Some(call) = calls.pop() {
        call.await.unwrap();
    }
    assert_eq!(get(store, INDEX, "last").await.unwrap(), "99");
}

async fn completion_implies_earlier_writes(store: &dyn Storage) {
    let keys: Vec<_> = (0..50).map(|number| format!("key {number}")).collect();
    let mut calls: Vec<_> = keys.iter().map(|key| store.write(put(INDEX, key, ""))).collect();
    calls.pop().unwrap().await.unwrap();
    for key in &keys {
        assert!(get(store, INDEX, key).await.is_some(), "{key}");
    }
}

async fn dropped_future_still_writes(store: &dyn Storage) {
    drop(store.write(put(INDEX, "dropped", "")));
    store.write(Batch::new()).await.unwrap();
    assert!(get(store, INDEX, "dropped").await.is_some());
}

async fn empty_batch_completes(store: &dyn Storage) {
    store.write(Batch::new()).await.unwrap();
}

async fn batches_are_atomic(store: &dyn Storage) {
    for round in 0..200_u32 {
        let mut batch = put(INDEX, "one", round.to_string());
        batch.put(INDEX, "two", round.to_string());
        let write = store.write(batch);
        // The scan races with the write and must see both rows or neither.
        match &scan(store, "one", "tz", ALL).await[..] {
            [(_, one), (_, two)] => assert_eq!(one, two),
            rows => assert!(rows.is_empty() && round == 0, "{rows:?}"),
        }
        write.await.unwrap();
        assert_eq!(get(store, INDEX, "two").await.unwrap(), round.to_string());
    }
}

async fn concurrent_writers_each_keep_their_order(store: Arc<dyn Storage>) {
    let writers = (0..8).map(|writer| {
        let store = store.clone();
        tokio::spawn(async move {
            for round in 0..50_u32 {
                store.write(put(INDEX, &format!("writer {writer}"), round.to_string())).await.unwrap();
                let seen = get(&*store, INDEX, &format!("writer {writer}")).await.unwrap();
                assert_eq!(seen, round.to_string());
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    assert_eq!(scan(&*store, "writer", "writes", ALL).await.len(), 8);
}
