//! The contract of `Storage`, as one test suite that runs against every implementation.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use trunkline_ports::storage::{AccessPattern, Row};
use trunkline_ports::{Batch, ColumnFamily, KeyRange, ScanLimit, Storage};
use trunkline_types::hash64;

pub(crate) const INDEX: ColumnFamily = ColumnFamily::new("index");
pub(crate) const OTHER: ColumnFamily = ColumnFamily::new("other").with_filter();
pub(crate) const PAYLOADS: ColumnFamily = ColumnFamily::for_payloads("payloads");
pub(crate) const PREFIXED: ColumnFamily = ColumnFamily::new("prefixed").with_prefix(1);
pub(crate) const RECORDS: ColumnFamily =
    ColumnFamily::for_payloads("records").with_access(AccessPattern::Appended { prefix: 4 });
/// The families of a database with payloads, whose segments are its write-ahead log.
pub(crate) const STORE: &[ColumnFamily] = &[INDEX, OTHER, PREFIXED, PAYLOADS, RECORDS];
/// The families of a database without payloads, which uses RocksDB's write-ahead log.
pub(crate) const VOTER: &[ColumnFamily] = &[INDEX, OTHER, PREFIXED];

pub(crate) const ALL: ScanLimit = ScanLimit { rows: usize::MAX, bytes: usize::MAX };

pub(crate) fn put(family: ColumnFamily, key: &str, value: impl Into<Bytes>) -> Batch {
    let mut batch = Batch::new();
    batch.put(family, key.to_owned(), value);
    batch
}

pub(crate) async fn get(store: &dyn Storage, family: ColumnFamily, key: &str) -> Option<Bytes> {
    store.get(family, Bytes::from(key.to_owned())).await.unwrap()
}

/// Returns all rows of a family, except those whose keys start with the byte 255.
pub(crate) async fn all_rows(store: &dyn Storage, family: ColumnFamily) -> Vec<Row> {
    store.scan(family, Bytes::new(), Bytes::from_static(&[0xff]), ALL).await.unwrap()
}

/// Returns up to 1 MiB that does not compress. The first 8 bytes differ for each seed.
pub(crate) fn noise(seed: u64, length: usize) -> Bytes {
    // Copying from a pool is much faster than hashing, because these tests are not optimized.
    static POOL: LazyLock<Vec<u8>> = LazyLock::new(|| {
        (0..1_u64 << 18).flat_map(|word| hash64(&word.to_be_bytes()).to_be_bytes()).collect()
    });
    let hash = hash64(&seed.to_le_bytes());
    let start = usize::try_from(hash % (1 << 20)).unwrap();
    Bytes::from([&hash.to_le_bytes(), &POOL[start..start + length]].concat()).slice(..length)
}

/// Returns the key of a record in [`RECORDS`].
pub(crate) fn record_key(log: u32, sequence: u32) -> Bytes {
    [log.to_be_bytes(), sequence.to_be_bytes()].concat().into()
}

/// Returns the value that belongs to a payload's key.
pub(crate) fn value_of(key: &[u8], length: usize) -> Bytes {
    noise(hash64(key), length)
}

/// Waits until background work has made `condition` true.
pub(crate) async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting)
        .await
        .unwrap_or_else(|_| panic!("timed out: {what}"));
}

/// Continues a pass of `verify` to its end. Returns the bytes that it read and the corrupt keys, sorted.
pub(crate) async fn verify_from(store: &dyn Storage, mut cursor: Option<Bytes>) -> (u64, Vec<Bytes>) {
    let (mut bytes, mut corrupt) = (0, Vec::new());
    for _ in 0..10_000 {
        let step = store.verify(cursor).await.unwrap();
        bytes += step.bytes;
        corrupt.extend(step.corrupt.into_iter().map(|(_, key)| key));
        cursor = step.next;
        if cursor.is_none() {
            corrupt.sort();
            corrupt.dedup();
            return (bytes, corrupt);
        }
    }
    panic!("the pass does not end");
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
    check_rows(&make).await;
    payload_families_are_isolated(&*make()).await;
    parts_are_read_as_one_value(&*make()).await;
    payloads_of_all_sizes_round_trip(&*make()).await;
    payload_scans_are_ordered_and_limited(&*make()).await;
    deleted_payloads_disappear(&*make()).await;
    deletion_covers_payloads_in_flight(&*make()).await;
    large_payloads_are_not_overtaken(&*make()).await;
    verify_reads_all_payloads(&*make()).await;
}

/// Runs the checks that need no payload family.
pub(crate) async fn check_rows(make: impl Fn() -> Arc<dyn Storage>) {
    reads_return_latest_write(&*make()).await;
    families_are_isolated(&*make()).await;
    last_change_in_batch_wins(&*make()).await;
    range_deletion_is_half_open(&*make()).await;
    inverted_range_is_empty(&*make()).await;
    scan_is_half_open_ascending(&*make()).await;
    scan_back_is_half_open_descending(&*make()).await;
    scan_respects_limits(&*make()).await;
    replay_parts_share_one_limit(&*make()).await;
    prefix_scan_finds_all_keys(&*make()).await;
    keys_are_ordered_as_unsigned_bytes(&*make()).await;
    large_scans_are_complete(&*make()).await;
    verify_accepts_intact_rows(&*make()).await;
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
    batch.put(PREFIXED, "a", "prefixed");
    batch.delete(OTHER, "a");
    store.write(batch).await.unwrap();
    assert_eq!(get(store, INDEX, "a").await.unwrap(), "index");
    assert_eq!(get(store, OTHER, "a").await, None);
    assert_eq!(get(store, PREFIXED, "a").await.unwrap(), "prefixed");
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
    let bounds = [("a", "c"), ("c", "cc"), ("cd", "ce"), ("z", "a"), ("d", "e"), ("g", "x"), ("y", "z")];
    let ascending = bounds.map(|(from, to)| part(from, to, 1)).to_vec();
    assert_eq!(keys(&store.scan_ranges(INDEX, ascending, ALL).await.unwrap()), "a c d g");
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

async fn payload_families_are_isolated(store: &dyn Storage) {
    let longest = "k".repeat(255);
    let mut batch = put(INDEX, "a", "index");
    batch.put(PAYLOADS, "a", "payload");
    batch.put(PAYLOADS, longest.clone(), "longest key");
    batch.put(RECORDS, record_key(1, 1), "record");
    batch.put(PAYLOADS, record_key(1, 1), "same key");
    batch.delete_range(RECORDS, record_key(0, 0), "zzzzzzzz");
    store.write(batch).await.unwrap();
    wait_until("the deletion", async || all_rows(store, RECORDS).await.is_empty()).await;
    assert_eq!(get(store, INDEX, "a").await.unwrap(), "index");
    assert_eq!(get(store, PAYLOADS, "a").await.unwrap(), "payload");
    assert_eq!(get(store, PAYLOADS, &longest).await.unwrap(), "longest key");
    assert_eq!(store.get(PAYLOADS, record_key(1, 1)).await.unwrap().unwrap(), "same key");
}

async fn parts_are_read_as_one_value(store: &dyn Storage) {
    let value = noise(1, 5_000);
    for family in [INDEX, PAYLOADS] {
        let mut batch = Batch::new();
        batch.put_parts(family, "a", vec![value.slice(..7), Bytes::new(), value.slice(7..)]);
        batch.put(family, "b", "next");
        store.write(batch).await.unwrap();
        assert_eq!(get(store, family, "a").await.unwrap(), value);
        assert_eq!(get(store, family, "b").await.unwrap(), "next");
    }
}

/// Writes one payload of 100 bytes per letter, each in its own batch.
async fn write_payloads(store: &dyn Storage, letters: &str) {
    for key in letters.chars().map(String::from) {
        store.write(put(PAYLOADS, &key, value_of(key.as_bytes(), 100))).await.unwrap();
    }
}

async fn payload_scans_are_ordered_and_limited(store: &dyn Storage) {
    write_payloads(store, "dafbec").await;
    let checked = |rows: Vec<Row>| {
        assert!(rows.iter().all(|(key, value)| *value == value_of(key, 100)));
        keys(&rows)
    };
    let bytes = |bytes| ScanLimit { rows: usize::MAX, bytes };
    // The limit counts the bytes of the payloads, and not those of their locations.
    for (limit, ascending, descending, replayed) in [
        (ALL, "b c d e", "e d c b", "e a b"),
        (ScanLimit::rows(2), "b c", "e d", "e a"),
        (bytes(1), "b", "e", "e"),
        (bytes(202), "b c", "e d", "e a"),
        (bytes(302), "b c", "e d", "e a"),
    ] {
        assert_eq!(checked(store.scan(PAYLOADS, "b".into(), "f".into(), limit).await.unwrap()), ascending);
        let rows = store.scan_reverse(PAYLOADS, "b".into(), "f".into(), limit).await.unwrap();
        assert_eq!(checked(rows), descending);
        let ranges = [("e", "f"), ("x", "z"), ("a", "z")].map(|(from, to)| KeyRange {
            from: from.into(),
            to: to.into(),
            rows: 2,
        });
        assert_eq!(checked(store.replay(PAYLOADS, ranges.to_vec(), limit).await.unwrap()), replayed);
    }
}

async fn deleted_payloads_disappear(store: &dyn Storage) {
    write_payloads(store, "abcdefgh").await;
    write_payloads(store, "c").await;
    let mut batch = Batch::new();
    batch.delete_range(PAYLOADS, "h", "a");
    batch.delete_range(PAYLOADS, "a", "a");
    batch.delete_range(PAYLOADS, "b", "d");
    batch.delete_range(PAYLOADS, "b", "c");
    batch.delete_range(PAYLOADS, "c", "e");
    batch.delete(PAYLOADS, "never there");
    batch.delete(PAYLOADS, "g");
    batch.put(PAYLOADS, "g0", "follows a deleted key");
    store.write(batch).await.unwrap();
    wait_until("the deletions", async || keys(&all_rows(store, PAYLOADS).await) == "a e f g0 h").await;
    assert_eq!(get(store, PAYLOADS, "c").await, None);
}

async fn deletion_covers_payloads_in_flight(store: &dyn Storage) {
    for sequence in 0..9 {
        let mut batch = Batch::new();
        batch.put(RECORDS, record_key(7, sequence), vec![1; 100_000]);
        drop(store.write(batch));
    }
    let mut batch = Batch::new();
    batch.delete_range(RECORDS, record_key(7, 0), record_key(8, 0));
    store.write(batch).await.unwrap();
    wait_until("the deletion", async || all_rows(store, RECORDS).await.is_empty()).await;
}

async fn large_payloads_are_not_overtaken(store: &dyn Storage) {
    for key in ["a", "b", "c"] {
        drop(store.write(put(PAYLOADS, key, vec![1; 4 << 20])));
    }
    store.write(put(INDEX, "small", "")).await.unwrap();
    assert_eq!(keys(&all_rows(store, PAYLOADS).await), "a b c");
}

async fn verify_accepts_intact_rows(store: &dyn Storage) {
    assert!(verify_from(store, None).await.1.is_empty());
    write_letters(store, "abc").await;
    assert!(verify_from(store, None).await.1.is_empty());
}

async fn verify_reads_all_payloads(store: &dyn Storage) {
    for sequence in 0..12 {
        let mut batch = Batch::new();
        batch.put(RECORDS, record_key(1, sequence), vec![1; 1 << 20]);
        store.write(batch).await.unwrap();
    }
    for cursor in [None, Some(Bytes::new()), Some("not a cursor".into())] {
        let (bytes, corrupt) = verify_from(store, cursor.clone()).await;
        assert!(bytes >= 12 << 20 && corrupt.is_empty(), "from {cursor:?}: {bytes} bytes, {corrupt:?}");
    }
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
