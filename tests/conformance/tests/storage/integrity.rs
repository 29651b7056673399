//! Tests of a node's database that has lost writes or is corrupt.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tempfile::TempDir;
use trunkline_ports::{Process, Storage as _, StorageError};
use trunkline_storage::{Directory, DirectoryError, OpenError, Options, RocksStorage, SharedMemory};
use trunkline_types::Role;

use crate::contract::{FAMILIES, INDEX, PAYLOADS, get, put};
use crate::rocks::{FailureRecorder, file_with, flip_bit};

fn open(path: &Path, recorder: &FailureRecorder) -> Result<Arc<RocksStorage>, OpenError> {
    let (directory, options) = (Directory::open(path, Role::MessageId).unwrap(), Options::small());
    let process = Process::new(recorder.clone());
    RocksStorage::open_in(&directory, &FAMILIES, &options, &SharedMemory::new(&options), process)
}

/// Returns a closed directory whose write-ahead log ends with one row.
async fn written(family: trunkline_ports::ColumnFamily) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), &FailureRecorder::default()).unwrap();
    store.write(put(family, "key", "value")).await.unwrap();
    directory
}

fn assert_reported(path: &Path, recorder: &FailureRecorder) {
    let first = recorder.failures.lock().unwrap()[0].clone();
    assert!(first.contains("is corrupt") && first.contains("trunkline nodes replace"), "{first}");
    assert!(matches!(Directory::open(path, Role::MessageId), Err(DirectoryError::MarkedCorrupt { .. })));
}

#[tokio::test]
async fn lost_writes_are_rejected_at_every_start() {
    let truncate: fn(&Path) = |store| {
        let log = fs::File::options().write(true).open(file_with(store, "log")).unwrap();
        log.set_len(log.metadata().unwrap().len() - 1).unwrap();
    };
    for (damage, found) in [(truncate, 1), (|store| fs::remove_dir_all(store).unwrap(), 0)] {
        let directory = written(INDEX).await;
        let path = directory.path().join("store");
        damage(&path);
        for _ in 0..2 {
            let error = open(directory.path(), &FailureRecorder::default()).unwrap_err();
            assert_eq!(error, OpenError::LostWrites { path: path.clone(), found, expected: 2 });
        }
    }
}

#[tokio::test]
async fn stale_or_torn_sequence_file_is_harmless() {
    let directory = written(INDEX).await;
    let file = directory.path().join("sequence.json");
    for content in [fs::read(&file).unwrap(), Vec::new()] {
        let store = open(directory.path(), &FailureRecorder::default()).unwrap();
        store.write(put(INDEX, "later", "")).await.unwrap();
        drop(store);
        fs::write(&file, content).unwrap();
        assert!(
            get(&*open(directory.path(), &FailureRecorder::default()).unwrap(), INDEX, "later")
                .await
                .is_some()
        );
    }
}

/// Returns a directory with a table file of several blocks. The first one holds the row "key" and has a flipped bit.
async fn with_corrupt_table(family: trunkline_ports::ColumnFamily) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut batch = put(family, "key", "value");
    for number in 10..60 {
        batch.put(family, format!("row{number}"), vec![b'v'; 900]);
    }
    open(directory.path(), &FailureRecorder::default()).unwrap().write(batch).await.unwrap();
    // Opening moves the rows from the write-ahead log into a table file.
    drop(open(directory.path(), &FailureRecorder::default()).unwrap());
    flip_bit(&file_with(&directory.path().join("store"), "sst"), |_| 5);
    directory
}

#[tokio::test]
async fn corrupt_index_read_stops_the_node() {
    let (directory, recorder) = (with_corrupt_table(INDEX).await, FailureRecorder::default());
    let store = open(directory.path(), &recorder).unwrap();
    assert!(matches!(store.get(INDEX, "key".into()).await, Err(StorageError::Corrupt(_))));
    assert_reported(directory.path(), &recorder);
}

#[tokio::test]
async fn corrupt_payload_table_stops_the_node_only_when_compacted() {
    let (directory, recorder) = (with_corrupt_table(PAYLOADS).await, FailureRecorder::default());
    let store = open(directory.path(), &recorder).unwrap();
    assert!(matches!(store.get(PAYLOADS, "key".into()).await, Err(StorageError::Corrupt(_))));
    store.write(put(PAYLOADS, "key", "repaired")).await.unwrap();
    assert!(recorder.failures.lock().unwrap().is_empty());
    // With overlapping key ranges, the compaction must read both table files and cannot just move them.
    store.write(put(PAYLOADS, "row59", "overwritten")).await.unwrap();
    store.reclaim(PAYLOADS, vec![(Bytes::from("a"), Bytes::from("z"))]).await.unwrap();
    store.write(put(INDEX, "next", "")).await.unwrap_err();
    assert_reported(directory.path(), &recorder);
}
