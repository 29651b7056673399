//! Tests of the zeros after the end of a log, in both kinds of database.

use std::collections::BTreeSet;

use trunkline_ports::Storage as _;
use trunkline_storage::Options;
use trunkline_types::ByteSize;

use crate::contract::{INDEX, PAYLOADS, STORE, VOTER, put, wait_until};
use crate::files::{bytes_with, crash_copy, data_length, files_with, length, newest_with};
use crate::rocks::{count, numbered, open, open_with, small_segments, wait_for_first_checkpoint};

#[tokio::test]
async fn small_commits_rarely_change_the_size_of_the_log() {
    for (families, extension) in [(STORE, "seg"), (VOTER, "log")] {
        let directory = tempfile::tempdir().unwrap();
        let options = Options { disk_reserve: Some(ByteSize(0)), ..Options::small() };
        let store = open_with(directory.path(), families, &options).unwrap();
        let mut sizes = BTreeSet::new();
        for number in 0..200 {
            store.write(put(INDEX, &numbered(number), vec![b'v'; 5_000])).await.unwrap();
            sizes.extend((number >= 100).then(|| length(&newest_with(directory.path(), extension))));
        }
        assert!(sizes.len() <= 6, "{extension}: {sizes:?}");

        let copy = crash_copy(directory.path());
        let after = open(copy.path(), families).unwrap();
        after.write(put(INDEX, "goes on", "")).await.unwrap();
        let again = crash_copy(copy.path());
        assert_eq!(count(&open(again.path(), families).unwrap()).await, 201, "{extension}");
    }
}

#[tokio::test]
async fn large_commits_and_full_disks_get_no_zeros() {
    for (families, extension) in [(STORE, "seg"), (VOTER, "log")] {
        for (bytes, reserve) in [(100_000, 0), (10_000, u64::MAX)] {
            let directory = tempfile::tempdir().unwrap();
            let options = Options { disk_reserve: Some(ByteSize(reserve)), ..Options::small() };
            let store = open_with(directory.path(), families, &options).unwrap();
            for number in 0..20 {
                store.write(put(INDEX, &numbered(number), vec![b'v'; bytes])).await.unwrap();
            }
            let log = newest_with(directory.path(), extension);
            assert_eq!(length(&log), data_length(&log), "{extension}, commits of {bytes} bytes");
        }
    }
}

#[tokio::test]
async fn only_the_newest_segment_has_zeros_and_they_count_as_used() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { disk_reserve: Some(ByteSize(0)), ..small_segments() };
    let store = open_with(directory.path(), STORE, &options).unwrap();
    wait_for_first_checkpoint(&store).await;
    for number in 0..150 {
        let mut batch = put(INDEX, &numbered(number), "row");
        batch.put(PAYLOADS, numbered(number), vec![b'v'; 10_000]);
        store.write(batch).await.unwrap();
    }
    let segments = files_with(directory.path(), "seg");
    assert_eq!(Vec::from_iter(segments.iter().map(|file| length(file) > data_length(file))), [false, true]);
    let is_reported = async || {
        let usage = store.disk_status().and_then(|status| status.segments);
        usage.is_some_and(|usage| usage.file_bytes == ByteSize(bytes_with(directory.path(), "seg")))
    };
    wait_until("the status", is_reported).await;
    let copy = crash_copy(directory.path());
    assert_eq!(count(&open(copy.path(), STORE).unwrap()).await, 150);
}
