//! Tests of torn writes and corruption in RocksDB's write-ahead log, which a database without payloads uses.

use std::fs;

use trunkline_ports::Storage as _;
use trunkline_storage::{OpenError, Options};
use trunkline_types::ByteSize;

use crate::contract::{INDEX, OTHER, VOTER, put};
use crate::files::{
    crash_copy, data_length, files_with, flip_bit, length, newest_with, overwrite, set_length,
};
use crate::rocks::{count, numbered, open, open_with, write_numbered};

#[tokio::test]
async fn only_torn_tail_is_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), VOTER).unwrap();
    write_numbered(&store, 100).await;
    for torn in [1, 7, 100, 230] {
        let copy = crash_copy(directory.path());
        let log = newest_with(copy.path(), "log");
        set_length(&log, length(&log) - torn);
        let after = open(copy.path(), VOTER).unwrap();
        assert_eq!(count(&after).await, 99, "{torn} bytes torn off the last record");
        after.write(put(INDEX, "goes on", "")).await.unwrap();
        drop(after);
        assert_eq!(count(&open(copy.path(), VOTER).unwrap()).await, 100);
    }
}

#[tokio::test]
async fn trailing_wal_zeros_are_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), VOTER).unwrap();
    write_numbered(&store, 100).await;
    for (torn, zeros) in [(0, 1), (0, 70_000), (230, 0)] {
        let copy = crash_copy(directory.path());
        let log = newest_with(copy.path(), "log");
        let kept = length(&log) - torn;
        set_length(&log, kept);
        set_length(&log, kept + zeros);
        let after =
            open(copy.path(), VOTER).unwrap_or_else(|error| panic!("{torn} torn, {zeros} zeros: {error}"));
        assert!(count(&after).await >= 99, "{torn} bytes torn off, {zeros} zeros behind");
    }
}

#[tokio::test]
async fn corrupt_wal_fails_to_open() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), VOTER).unwrap();
    write_numbered(&store, 500).await;
    // A record has 230 bytes. Only `sequence.json` can tell a damaged last one from a torn one.
    let end = data_length(&newest_with(directory.path(), "log"));
    for (location, at) in [("the first record", 60), ("the middle", 50_000), ("the last but one", end - 300)]
    {
        let copy = crash_copy(directory.path());
        flip_bit(&newest_with(copy.path(), "log"), at);
        let error = open(copy.path(), VOTER).unwrap_err();
        assert!(matches!(error, OpenError::Corrupt { .. }), "{location}: {error}");
        assert!(!error.to_string().contains('\n'));
    }
}

/// A power cut may persist any subset of the pages of a record that was not fsynced.
#[tokio::test]
async fn last_record_with_unwritten_pages_is_dropped() {
    // The larger record has fragments in four blocks.
    for bytes in [6_000, 100_000] {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path(), VOTER).unwrap();
        write_numbered(&store, 100).await;
        let start = length(&newest_with(directory.path(), "log"));
        store.write(put(INDEX, "torn", vec![b'v'; bytes])).await.unwrap();
        let end = length(&newest_with(directory.path(), "log"));
        for (hole, filler) in [
            (start..start + 4_096, 0),
            (start + 100..end - 100, 0),
            (end - 100..end + 4_096, 0),
            (end - 1..end, 1),
        ] {
            let copy = crash_copy(directory.path());
            let filler = vec![filler; usize::try_from(hole.end - hole.start).unwrap()];
            overwrite(&newest_with(copy.path(), "log"), hole.start, &filler);
            let after = open(copy.path(), VOTER).unwrap_or_else(|error| panic!("{hole:?}: {error}"));
            assert_eq!(count(&after).await, 100, "{hole:?}");
        }
    }
}

/// RocksDB takes zeros for preallocated space, and would skip the rest of their block.
#[tokio::test]
async fn zeros_in_place_of_an_earlier_record_are_corrupt() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), VOTER).unwrap();
    let start = length(&newest_with(directory.path(), "log"));
    write_numbered(&store, 10).await;
    let copy = crash_copy(directory.path());
    overwrite(&newest_with(copy.path(), "log"), start, &[0; 512]);
    for _ in 0..2 {
        let error = open(copy.path(), VOTER).unwrap_err();
        assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    }
}

#[tokio::test]
async fn missing_wal_fails_to_open() {
    let directory = tempfile::tempdir().unwrap();
    // The smallest write buffer, so that several WAL files are created.
    let options = Options { write_buffer: ByteSize::mib(1), ..Options::small() };
    let store = open_with(directory.path(), VOTER, &options).unwrap();
    store.write(put(OTHER, "holds the first log", "")).await.unwrap();
    for number in 0..40 {
        store.write(put(INDEX, &numbered(number), vec![b'v'; 100_000])).await.unwrap();
    }
    let copy = crash_copy(directory.path());
    let logs = files_with(copy.path(), "log");
    assert!(logs.len() > 1, "{logs:?}");
    fs::remove_file(&logs[0]).unwrap();
    let error = open(copy.path(), VOTER).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
}
