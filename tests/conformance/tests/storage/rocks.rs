//! Tests of the RocksDB storage: the contract, and its behavior after a close, a crash, a torn write or
//! corruption.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use trunkline_ports::{Batch, ColumnFamily, Process, ProcessPort, ScanLimit, Storage, StorageError};
use trunkline_storage::{OpenError, Options, RocksStorage, SharedMemory};
use trunkline_types::ByteSize;

use crate::contract::{self, FAMILIES, INDEX, PAYLOADS, get, put};

/// A process that records failures and closes the store instead of exiting.
#[derive(Clone, Default)]
pub(crate) struct FailureRecorder {
    pub(crate) failures: Arc<Mutex<Vec<String>>>,
    store: Arc<OnceLock<Weak<RocksStorage>>>,
}

impl ProcessPort for FailureRecorder {
    fn spawn(&self, _: &'static str, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        tokio::spawn(task)
    }

    fn wall_clock_ms(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        0
    }

    fn fail(&self, message: &str) {
        self.failures.lock().unwrap().push(message.to_owned());
        if let Some(store) = self.store.get().and_then(Weak::upgrade) {
            store.close();
        }
    }
}

fn open_with(path: &Path, options: &Options) -> Result<Arc<RocksStorage>, OpenError> {
    let memory = SharedMemory::new(options);
    RocksStorage::open(path, &FAMILIES, options, &memory, Process::new(FailureRecorder::default()))
}

pub(crate) fn open(path: &Path) -> Result<Arc<RocksStorage>, OpenError> {
    open_with(path, &Options::small())
}

/// Copies the directory of an open store, which yields the state that a crash would leave.
fn crash_copy(path: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in fs::read_dir(path).unwrap() {
        let entry = entry.unwrap();
        let to = copy.path().join(entry.file_name());
        if entry.path().is_dir() {
            fs::create_dir(&to).unwrap();
            for file in fs::read_dir(entry.path()).unwrap().map(Result::unwrap) {
                fs::copy(file.path(), to.join(file.file_name())).unwrap();
            }
        } else if entry.file_name() != "LOCK" {
            fs::copy(entry.path(), to).unwrap();
        }
    }
    copy
}

pub(crate) fn file_with(path: &Path, extension: &str) -> PathBuf {
    let mut files: Vec<_> = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|file| file.extension().is_some_and(|found| found == extension))
        .filter(|file| file.metadata().unwrap().len() > 0)
        .collect();
    files.sort();
    files.pop().unwrap_or_else(|| panic!("no file with the extension {extension}"))
}

pub(crate) fn flip_bit(path: &Path, at: impl Fn(usize) -> usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = at(bytes.len());
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

fn numbered(number: u32) -> String {
    format!("{number:06}")
}

/// Writes `count` batches sequentially, so that each gets its own WAL record.
async fn write_numbered(store: &RocksStorage, count: u32) {
    for number in 0..count {
        store.write(put(INDEX, &numbered(number), vec![b'v'; 200])).await.unwrap();
    }
}

async fn count(store: &RocksStorage) -> usize {
    let rows = store.scan(INDEX, Bytes::new(), Bytes::from_static(&[0xff]), ScanLimit::rows(usize::MAX));
    rows.await.unwrap().len()
}

#[tokio::test]
async fn satisfies_contract() {
    let memory = SharedMemory::new(&Options::small());
    let directories = Mutex::new(Vec::new());
    contract::check_all(|| {
        let directory = tempfile::tempdir().unwrap();
        let process = Process::new(FailureRecorder::default());
        let store =
            RocksStorage::open(directory.path(), &FAMILIES, &Options::small(), &memory, process).unwrap();
        directories.lock().unwrap().push(directory);
        store
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn satisfies_contract_multithreaded() {
    let memory = SharedMemory::new(&Options::small());
    let directories = Mutex::new(Vec::new());
    contract::check_all(|| {
        let directory = tempfile::tempdir().unwrap();
        let process = Process::new(FailureRecorder::default());
        let store =
            RocksStorage::open(directory.path(), &FAMILIES, &Options::small(), &memory, process).unwrap();
        directories.lock().unwrap().push(directory);
        store
    })
    .await;
}

#[tokio::test]
async fn drop_flushes_queue_and_closes() {
    let directory = tempfile::tempdir().unwrap();
    for round in 0..5 {
        let store = open(directory.path()).unwrap();
        assert_eq!(count(&store).await, round);
        drop(store.write(put(INDEX, &round.to_string(), "queued when the store is dropped")));
        drop(store);
    }
}

#[tokio::test]
async fn close_rejects_calls_and_unlocks() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    let before = store.write(put(INDEX, "before", ""));
    let read_late = store.get(INDEX, "before".into());
    store.close();
    before.await.unwrap();
    let closed = Err(StorageError::Failed("the store is closed".into()));
    assert_eq!(read_late.await.map(|_| ()), closed);
    assert_eq!(store.write(put(INDEX, "after", "")).await, closed);
    store.close();
    let again = open(directory.path()).unwrap();
    assert!(get(&*again, INDEX, "before").await.is_some());
    assert!(get(&*again, INDEX, "after").await.is_none());
}

#[tokio::test]
async fn second_open_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let _store = open(directory.path()).unwrap();
    assert!(matches!(open(directory.path()).unwrap_err(), OpenError::InUse { .. }));
}

#[tokio::test]
async fn completed_writes_survive_crash() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    write_numbered(&store, 100).await;
    let mut batch = Batch::new();
    batch.delete_range(INDEX, numbered(10), numbered(20));
    batch.put(PAYLOADS, "large", vec![1; 100_000]);
    store.write(batch).await.unwrap();
    let copy = crash_copy(directory.path());
    let after = open(copy.path()).unwrap();
    assert_eq!(count(&after).await, 90);
    assert_eq!(get(&*after, PAYLOADS, "large").await.unwrap().len(), 100_000);
}

#[tokio::test]
async fn only_torn_tail_is_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    write_numbered(&store, 100).await;
    for torn in [1, 7, 100, 230] {
        let copy = crash_copy(directory.path());
        let log = file_with(copy.path(), "log");
        let length = log.metadata().unwrap().len();
        fs::File::options().write(true).open(&log).unwrap().set_len(length - torn).unwrap();
        let after = open(copy.path()).unwrap();
        assert_eq!(count(&after).await, 99, "{torn} bytes torn off the last record");
        after.write(put(INDEX, "goes on", "")).await.unwrap();
        drop(after);
        assert_eq!(count(&open(copy.path()).unwrap()).await, 100);
    }
}

#[tokio::test]
async fn trailing_wal_zeros_are_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    write_numbered(&store, 100).await;
    for (torn, zeros) in [(0, 1), (0, 70_000), (230, 0)] {
        let copy = crash_copy(directory.path());
        let log = fs::File::options().write(true).open(file_with(copy.path(), "log")).unwrap();
        let length = log.metadata().unwrap().len() - torn;
        log.set_len(length).unwrap();
        log.set_len(length + zeros).unwrap();
        let after = open(copy.path()).unwrap_or_else(|error| panic!("{torn} torn, {zeros} zeros: {error}"));
        assert!(count(&after).await >= 99, "{torn} bytes torn off, {zeros} zeros behind");
    }
}

#[tokio::test]
async fn corrupt_wal_fails_to_open() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    write_numbered(&store, 500).await;
    for (location, at) in
        [("the first record", 60), ("the middle", 50_000), ("a record near the end", 115_000)]
    {
        let copy = crash_copy(directory.path());
        flip_bit(&file_with(copy.path(), "log"), |_| at);
        let error = open(copy.path()).unwrap_err();
        assert!(matches!(error, OpenError::Corrupt { .. }), "{location}: {error}");
        assert!(!error.to_string().contains('\n'));
    }
}

#[tokio::test]
async fn padded_partial_record_is_corrupt() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    write_numbered(&store, 100).await;
    let copy = crash_copy(directory.path());
    let log = fs::File::options().write(true).open(file_with(copy.path(), "log")).unwrap();
    let length = log.metadata().unwrap().len() - 100;
    log.set_len(length).unwrap();
    log.set_len(length + 4_096).unwrap();
    let error = open(copy.path()).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
}

#[tokio::test]
async fn missing_wal_fails_to_open() {
    let directory = tempfile::tempdir().unwrap();
    // The smallest write buffer, so that several WAL files are created.
    let options = Options { write_buffer: ByteSize::mib(1), ..Options::small() };
    let store = open_with(directory.path(), &options).unwrap();
    store.write(put(contract::OTHER, "holds the first log", "")).await.unwrap();
    for number in 0..40 {
        store.write(put(INDEX, &numbered(number), vec![b'v'; 100_000])).await.unwrap();
    }
    let copy = crash_copy(directory.path());
    let mut logs: Vec<_> = fs::read_dir(copy.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|file| file.extension().is_some_and(|found| found == "log"))
        .collect();
    logs.sort();
    assert!(logs.len() > 1, "{logs:?}");
    fs::remove_file(&logs[0]).unwrap();
    let error = open(copy.path()).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
}

/// Returns the directory of a closed store whose rows are in table and blob files.
async fn flushed_store() -> TempDir {
    flushed_at(None).await
}

async fn flushed_at(flush_rate_limit: Option<ByteSize>) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { write_buffer: ByteSize::mib(1), flush_rate_limit, ..Options::small() };
    let store = open_with(directory.path(), &options).unwrap();
    for number in 0..600 {
        let mut batch = put(INDEX, &numbered(number), noise(number, 3_000));
        batch.put(PAYLOADS, numbered(number), noise(number, 5_000));
        store.write(batch).await.unwrap();
    }
    drop(store);
    // Opening replays the log into table files.
    drop(open_with(directory.path(), &options).unwrap());
    directory
}

/// Bytes that do not compress.
fn noise(seed: u32, length: usize) -> Vec<u8> {
    let mut state = u64::from(seed) + 1;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    (0..length).map(|_| next()).collect()
}

/// With direct I/O, files are written in whole pages and then truncated to their length.
#[tokio::test]
async fn rate_limited_flush_is_readable() {
    let directory = flushed_at(Some(ByteSize::mib(16))).await;
    let settings =
        fs::read_dir(&directory).unwrap().filter_map(|file| fs::read_to_string(file.ok()?.path()).ok());
    assert!(settings.collect::<String>().contains("use_direct_io_for_flush_and_compaction=true"));
    let store = open(directory.path()).unwrap();
    assert_eq!(count(&store).await, 600);
    for number in 0..600 {
        assert_eq!(get(&*store, PAYLOADS, &numbered(number)).await.unwrap(), noise(number, 5_000));
    }
}

#[tokio::test]
async fn payloads_use_blob_files() {
    let directory = flushed_store().await;
    let size = |extension: &str| -> u64 {
        let entries = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap());
        let files = entries.filter(|entry| entry.path().extension().is_some_and(|found| found == extension));
        files.map(|entry| entry.metadata().unwrap().len()).sum()
    };
    assert!(size("blob") >= 600 * 5_000, "{}", size("blob"));
    assert!(size("sst") < 3_000_000, "{}", size("sst"));
    let store = open(directory.path()).unwrap();
    for number in [0, 1, 299, 599] {
        assert_eq!(get(&*store, PAYLOADS, &numbered(number)).await.unwrap(), noise(number, 5_000));
    }
    let end = Bytes::from_static(&[0xff]);
    let rows = store.scan(PAYLOADS, Bytes::new(), end.clone(), ScanLimit::rows(usize::MAX)).await.unwrap();
    assert_eq!(rows.len(), 600);
    let last = store.scan_reverse(PAYLOADS, Bytes::new(), end, ScanLimit::rows(1)).await.unwrap();
    assert_eq!(last[0].0, numbered(599));
}

#[tokio::test]
async fn damaged_table_or_blob_is_detected() {
    for (extension, family, length) in [("sst", INDEX, 3_000), ("blob", PAYLOADS, 5_000)] {
        let directory = flushed_store().await;
        let copy = crash_copy(directory.path());
        // Somewhere inside a value.
        flip_bit(&largest(copy.path(), extension), |length| length / 2);
        let store = open(copy.path()).unwrap();
        let mut corrupt = 0;
        for number in 0..600 {
            match store.get(family, numbered(number).into()).await {
                Ok(value) => assert_eq!(value.unwrap(), noise(number, length)),
                Err(StorageError::Corrupt(_)) => corrupt += 1,
                Err(error) => panic!("{error}"),
            }
        }
        assert!(corrupt > 0, "a damaged {extension} file went unnoticed");
        let rows =
            store.scan(family, Bytes::new(), Bytes::from_static(&[0xff]), ScanLimit::rows(usize::MAX)).await;
        assert!(
            matches!(rows, Err(StorageError::Corrupt(_))),
            "a scan ended without reporting the corruption"
        );
    }
}

fn largest(path: &Path, extension: &str) -> PathBuf {
    fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|file| file.extension().is_some_and(|found| found == extension))
        .max_by_key(|file| file.metadata().unwrap().len())
        .unwrap()
}

fn chunk_files(path: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        fs::read_dir(path.join("chunks")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Waits until another thread has made `condition` true.
async fn wait_until(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), waiting).await.expect("the condition becomes true");
}

#[tokio::test]
async fn chunks_are_durable_until_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    for (payload, chunk) in [(1, 0), (2, 0), (2, 1)] {
        store.write(contract::put_chunk(payload, chunk, noise(chunk, 100_000))).await.unwrap();
    }
    let copy = crash_copy(directory.path());
    let after = open(copy.path()).unwrap();
    assert_eq!(contract::get_chunk(&*after, 2, 1).await.unwrap(), noise(1, 100_000));
    store.write(contract::delete_payload(2)).await.unwrap();
    wait_until(|| chunk_files(directory.path()).len() == 1).await;
    assert!(contract::get_chunk(&*store, 1, 0).await.is_some());
}

#[tokio::test]
async fn startup_removes_orphaned_chunk_files() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    store.write(contract::put_chunk(1, 0, "kept")).await.unwrap();
    drop(store);
    fs::write(directory.path().join("chunks/0000000000000002"), "its row never came to disk").unwrap();
    let store = open(directory.path()).unwrap();
    wait_until(|| chunk_files(directory.path()).len() == 1).await;
    assert_eq!(contract::get_chunk(&*store, 1, 0).await.unwrap(), "kept");
}

#[tokio::test]
async fn damaged_chunk_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    store.write(contract::put_chunk(1, 0, noise(1, 1_000))).await.unwrap();
    let file = chunk_files(directory.path()).remove(0);
    let read = || store.get(contract::CHUNKS, contract::chunk_key(1, 0));
    flip_bit(&file, |length| length / 2);
    assert!(matches!(read().await, Err(StorageError::Corrupt(_))));
    fs::write(&file, noise(1, 999)).unwrap();
    assert!(matches!(read().await, Err(StorageError::Corrupt(_))), "it is cut short");
    fs::remove_file(&file).unwrap();
    assert!(matches!(read().await, Err(StorageError::Corrupt(_))), "it is gone");
    store.write(contract::put_chunk(1, 0, noise(1, 1_000))).await.unwrap();
    assert_eq!(read().await.unwrap().unwrap(), noise(1, 1_000), "rewriting repairs the chunk");
}

#[tokio::test]
async fn unknown_families_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options::small();
    let memory = SharedMemory::new(&options);
    let later = ColumnFamily::new("of-another-version");
    let open = |families: &[ColumnFamily]| {
        let process = Process::new(FailureRecorder::default());
        RocksStorage::open(directory.path(), families, &options, &memory, process).unwrap()
    };
    open(&[INDEX, later]).write(put(later, "kept", "")).await.unwrap();
    open(&[INDEX]).write(put(INDEX, "a", "")).await.unwrap();
    assert!(get(&*open(&[INDEX, later]), later, "kept").await.is_some());
}

#[tokio::test]
async fn failed_write_is_fatal() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { write_buffer: ByteSize::mib(1), ..Options::small() };
    let memory = SharedMemory::new(&options);
    let recorder = FailureRecorder::default();
    let process = Process::new(recorder.clone());
    let store = RocksStorage::open(directory.path(), &FAMILIES, &options, &memory, process).unwrap();
    recorder.store.set(Arc::downgrade(&store)).unwrap();
    store.write(put(INDEX, "a", "")).await.unwrap();
    // Removing the directory makes the creation of the next table or WAL file fail.
    fs::remove_dir_all(directory.path()).unwrap();
    let mut outcome = Ok(());
    for number in 0..200 {
        outcome = store.write(put(INDEX, &numbered(number), vec![0; 100_000])).await;
        if outcome.is_err() {
            break;
        }
    }
    let failed = outcome.unwrap_err();
    assert!(matches!(failed, StorageError::Failed(_)), "{failed}");
    assert_eq!(recorder.failures.lock().unwrap().len(), 1);
    assert!(matches!(store.write(put(INDEX, "b", "")).await, Err(StorageError::Failed(_))));
    assert!(matches!(store.get(INDEX, "a".into()).await, Err(StorageError::Failed(_))));
}

#[tokio::test]
async fn writes_continue_below_reserve() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { disk_reserve: Some(ByteSize(u64::MAX)), ..Options::small() };
    let store = open_with(directory.path(), &options).unwrap();
    assert!(!store.has_free_space());
    store.write(put(INDEX, "a", "")).await.unwrap();
}
