//! Tests of a node's database that has lost writes or is corrupt.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tempfile::TempDir;
use trunkline_ports::{Process, Storage as _, StorageError};
use trunkline_storage::{Directory, DirectoryError, OpenError, Options, RocksStorage, SharedMemory};
use trunkline_types::Role;

use crate::contract::{INDEX, PAYLOADS, SPACES, get, put};
use crate::rocks::{Listener, file_with, flip};

fn open(path: &Path, listener: &Listener) -> Result<Arc<RocksStorage>, OpenError> {
    let (directory, options) = (Directory::open(path, Role::MessageId).unwrap(), Options::small());
    let process = Process::new(listener.clone());
    RocksStorage::open_in(&directory, &SPACES, &options, &SharedMemory::new(&options), process)
}

/// Returns a closed directory whose write-ahead log ends with one row.
async fn written(space: trunkline_ports::Space) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), &Listener::default()).unwrap();
    store.write(put(space, "key", "value")).await.unwrap();
    directory
}

fn assert_reported(path: &Path, listener: &Listener) {
    let first = listener.failures.lock().unwrap()[0].clone();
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
            let error = open(directory.path(), &Listener::default()).unwrap_err();
            assert_eq!(error, OpenError::LostWrites { path: path.clone(), found, expected: 2 });
        }
    }
}

#[tokio::test]
async fn stale_or_torn_sequence_file_is_harmless() {
    let directory = written(INDEX).await;
    let file = directory.path().join("sequence.json");
    for content in [fs::read(&file).unwrap(), Vec::new()] {
        let store = open(directory.path(), &Listener::default()).unwrap();
        store.write(put(INDEX, "later", "")).await.unwrap();
        drop(store);
        fs::write(&file, content).unwrap();
        assert!(get(&*open(directory.path(), &Listener::default()).unwrap(), INDEX, "later").await.is_some());
    }
}

/// Returns a directory with a table file of several blocks. The first one holds the row "key" and has a flipped bit.
async fn with_corrupt_table(space: trunkline_ports::Space) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut batch = put(space, "key", "value");
    for number in 10..60 {
        batch.put(space, format!("row{number}"), vec![b'v'; 900]);
    }
    open(directory.path(), &Listener::default()).unwrap().write(batch).await.unwrap();
    // Opening moves the rows from the write-ahead log into a table file.
    drop(open(directory.path(), &Listener::default()).unwrap());
    flip(&file_with(&directory.path().join("store"), "sst"), |_| 5);
    directory
}

#[tokio::test]
async fn corrupt_index_read_stops_the_node() {
    let (directory, listener) = (with_corrupt_table(INDEX).await, Listener::default());
    let store = open(directory.path(), &listener).unwrap();
    assert!(matches!(store.get(INDEX, "key".into()).await, Err(StorageError::Corrupt(_))));
    assert_reported(directory.path(), &listener);
}

#[tokio::test]
async fn corrupt_payload_table_stops_the_node_only_when_compacted() {
    let (directory, listener) = (with_corrupt_table(PAYLOADS).await, Listener::default());
    let store = open(directory.path(), &listener).unwrap();
    assert!(matches!(store.get(PAYLOADS, "key".into()).await, Err(StorageError::Corrupt(_))));
    store.write(put(PAYLOADS, "key", "repaired")).await.unwrap();
    assert!(listener.failures.lock().unwrap().is_empty());
    // With overlapping key ranges, the compaction must read both table files and cannot just move them.
    store.write(put(PAYLOADS, "row59", "overwritten")).await.unwrap();
    store.reclaim(PAYLOADS, vec![(Bytes::from("a"), Bytes::from("z"))]).await.unwrap();
    store.write(put(INDEX, "next", "")).await.unwrap_err();
    assert_reported(directory.path(), &listener);
}
