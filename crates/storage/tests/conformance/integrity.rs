//! Tests of a node's database that has lost writes or is corrupt.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use tempfile::TempDir;
use trunkline_ports::{Batch, ColumnFamily, Storage as _, StorageError};
use trunkline_rpc::Process;
use trunkline_storage::{Directory, DirectoryError, OpenError, Options, RocksStorage, SharedMemory};
use trunkline_types::Role;

use crate::contract::{INDEX, PAYLOADS, STORE, VOTER, get, noise, put, wait_until};
use crate::files::{
    crash_copy, damage_payload, flip_bit, length, locate, newest_with, overwrite, set_length,
};
use crate::rocks::{FailureRecorder, numbered, wait_for_first_checkpoint, write_numbered};

fn open_with(
    path: &Path,
    families: &[ColumnFamily],
    recorder: &FailureRecorder,
) -> Result<Arc<RocksStorage>, OpenError> {
    let (directory, options) = (Directory::open(path, Role::MessageId).unwrap(), Options::small());
    let process = Process::new(recorder.clone());
    RocksStorage::open_in(&directory, families, &options, &SharedMemory::new(&options), process)
}

fn open(path: &Path, families: &[ColumnFamily]) -> Result<Arc<RocksStorage>, OpenError> {
    open_with(path, families, &FailureRecorder::default())
}

/// Returns the crash image of a directory after one acknowledged write, and the size of its log before that write.
async fn crashed_after(batch: Batch, families: &[ColumnFamily], log_extension: &str) -> (TempDir, u64) {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), families).unwrap();
    if families == STORE {
        wait_for_first_checkpoint(&store).await;
    }
    let before = length(&newest_with(directory.path(), log_extension));
    store.write(batch).await.unwrap();
    (crash_copy(directory.path()), before)
}

fn assert_reported(path: &Path, recorder: &FailureRecorder) {
    let first = recorder.failures.lock().unwrap()[0].clone();
    assert!(first.contains("is corrupt") && first.contains("trunkline nodes replace"), "{first}");
    assert!(matches!(Directory::open(path, Role::MessageId), Err(DirectoryError::MarkedCorrupt { .. })));
}

#[tokio::test]
async fn lost_writes_are_rejected_at_every_start() {
    for (families, extension) in [(STORE, "seg"), (VOTER, "log")] {
        for found in [0, 1] {
            let (directory, before) = crashed_after(put(INDEX, "key", "value"), families, extension).await;
            let path = directory.path().join("store");
            match found {
                0 => fs::remove_dir_all(&path).unwrap(),
                _ => set_length(&newest_with(&path, extension), before),
            }
            for _ in 0..2 {
                let error = open(directory.path(), families).unwrap_err();
                assert_eq!(error, OpenError::LostWrites { path: path.clone(), found, expected: 2 });
            }
        }
    }
}

#[tokio::test]
async fn last_write_of_a_burst_is_recorded_when_idle_and_at_close() {
    let directory = tempfile::tempdir().unwrap();
    let recorded = || {
        let file = fs::read(directory.path().join("sequence.json")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&file).ok()?["sequence"].as_u64()
    };
    let store = open(directory.path(), VOTER).unwrap();
    write_numbered(&store, 5).await;
    wait_until("the record", async || recorded() == Some(6)).await;
    write_numbered(&store, 5).await;
    store.close();
    assert_eq!(recorded(), Some(11));
}

#[tokio::test]
async fn acknowledged_record_is_not_taken_for_torn() {
    let truncate: fn(&Path, u64) = |log, _| set_length(log, length(log) - 1);
    for (families, extension) in [(STORE, "seg"), (VOTER, "log")] {
        for damage in [truncate, flip_bit, |log, _| flip_bit(log, length(log) - 1)] {
            let (directory, before) = crashed_after(put(INDEX, "key", "value"), families, extension).await;
            damage(&newest_with(directory.path(), extension), before);
            let error = open(directory.path(), families).unwrap_err();
            assert!(matches!(error, OpenError::Corrupt { .. } | OpenError::LostWrites { .. }), "{error}");
        }
    }
}

#[tokio::test]
async fn acknowledged_last_frame_survives_damaged_payload() {
    let mut batch = put(INDEX, "key", "value");
    batch.put(PAYLOADS, "key", noise(1, 1_000));
    let ((directory, _), recorder) = (crashed_after(batch, STORE, "seg").await, FailureRecorder::default());
    damage_payload(directory.path(), &noise(1, 1_000));
    let store = open_with(directory.path(), STORE, &recorder).unwrap();
    assert_eq!(get(&*store, INDEX, "key").await.unwrap(), "value");
    assert!(matches!(store.get(PAYLOADS, "key".into()).await, Err(StorageError::Corrupt(_))));
    assert!(recorder.failures.lock().unwrap().is_empty(), "a replica can supply the payload");
}

#[tokio::test]
async fn only_an_unsynced_last_record_of_the_manifest_is_dropped() {
    for families in [STORE, VOTER] {
        for is_synced in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            open(directory.path(), families).unwrap().write(put(INDEX, "key", "value")).await.unwrap();
            let store = directory.path().join("store");
            let manifest = store.join(fs::read_to_string(store.join("CURRENT")).unwrap().trim_end());
            if is_synced {
                flip_bit(&manifest, 8);
            } else {
                // The header of a record of 100 bytes, whose data has not reached the disk.
                overwrite(&manifest, length(&manifest), &[&[1, 2, 3, 4, 100, 0, 1][..], &[0; 100]].concat());
            }
            match open(directory.path(), families) {
                Ok(store) => assert!(!is_synced && get(&*store, INDEX, "key").await.is_some()),
                Err(error) => assert!(is_synced && matches!(error, OpenError::Corrupt { .. }), "{error}"),
            }
        }
    }
}

#[tokio::test]
async fn stale_or_torn_sequence_file_is_harmless() {
    for (families, extension) in [(STORE, "seg"), (VOTER, "log")] {
        let (directory, _) = crashed_after(put(INDEX, "key", "value"), families, extension).await;
        let file = directory.path().join("sequence.json");
        for (key, content) in [("stale", fs::read(&file).unwrap()), ("torn", Vec::new())] {
            open(directory.path(), families).unwrap().write(put(INDEX, key, "")).await.unwrap();
            fs::write(&file, content).unwrap();
            assert!(get(&*open(directory.path(), families).unwrap(), INDEX, key).await.is_some());
        }
    }
}

/// Returns a directory with a table file of several blocks. The first one holds the key "000000" and has a flipped bit.
async fn with_corrupt_table(families: &[ColumnFamily], family: ColumnFamily) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut batch = Batch::new();
    for number in 0..3_000 {
        batch.put(family, numbered(number), noise(number.into(), 16));
    }
    open(directory.path(), families).unwrap().write(batch).await.unwrap();
    // Opening moves the rows from RocksDB's write-ahead log into a table file.
    drop(open(directory.path(), families).unwrap());
    // A table file has the name of its column family as a property.
    flip_bit(&locate(directory.path(), "sst", format!("name{}", family.name).as_bytes()).0, 5);
    directory
}

#[tokio::test]
async fn reading_corrupt_table_stops_the_node() {
    for (families, family) in [(VOTER, INDEX), (STORE, INDEX), (STORE, PAYLOADS)] {
        let (directory, recorder) = (with_corrupt_table(families, family).await, FailureRecorder::default());
        let store = open_with(directory.path(), families, &recorder).unwrap();
        assert!(matches!(store.get(family, numbered(0).into()).await, Err(StorageError::Corrupt(_))));
        assert_reported(directory.path(), &recorder);
    }
}

#[tokio::test]
async fn verifying_corrupt_table_stops_the_node() {
    for (families, family) in [(VOTER, INDEX), (STORE, INDEX), (STORE, PAYLOADS)] {
        let (directory, recorder) = (with_corrupt_table(families, family).await, FailureRecorder::default());
        let store = open_with(directory.path(), families, &recorder).unwrap();
        let mut step = store.verify(None).await;
        while let Ok(verified) = step {
            step = store.verify(Some(verified.next.expect("the pass must not complete"))).await;
        }
        assert!(matches!(step, Err(StorageError::Corrupt(_))), "{step:?}");
        assert_reported(directory.path(), &recorder);
    }
}

/// The cleaner must not take payloads whose locations are unreadable for dead ones.
#[tokio::test]
async fn cleaning_with_corrupt_table_stops_the_node() {
    let (directory, recorder) = (with_corrupt_table(STORE, PAYLOADS).await, FailureRecorder::default());
    let store = open_with(directory.path(), STORE, &recorder).unwrap();
    let mut batch = Batch::new();
    batch.delete_range(PAYLOADS, numbered(0), numbered(10));
    store.write(batch).await.unwrap();
    wait_until("the failure", async || !recorder.failures.lock().unwrap().is_empty()).await;
    assert_reported(directory.path(), &recorder);
}
