//! Gives each worker of a store its own rows in the one database that they share.
//!
//! With several workers, every key starts with the number of its worker. Each then has its own log numbers, journal and
//! saved roles, while their writes still share fsyncs. The keys of a store with one worker have no such byte.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use trunkline_ports::storage::{Change, Row};
use trunkline_ports::{
    Batch, ColumnFamily, DiskFill, FreeSpace, KeyRange, ScanLimit, Storage, StorageError, Verified,
};

use crate::disk::keys;
use crate::error::StartError;

/// The row of `meta` with the number of workers, if there are several. No worker has the number of its first byte.
const COUNT_KEY: &[u8] = b"\xffworkers";

type Scan = BoxFuture<'static, Result<Vec<Row>, StorageError>>;

/// Returns the rows of `worker` on the `disk` of a store that has `count` workers.
///
/// [`Storage::verify`] still covers the whole disk, and reports the keys as they are stored.
pub fn worker_rows(disk: Arc<dyn Storage>, worker: u8, count: u8) -> Arc<dyn Storage> {
    if count == 1 { disk } else { Arc::new(WorkerRows { disk, worker }) }
}

/// Checks that `disk` is new or was written by `count` workers. Any other number would take it for an empty disk.
pub(crate) async fn check_worker_count(disk: &dyn Storage, count: u8) -> Result<(), StartError> {
    let saved = match disk.get(keys::META, COUNT_KEY.into()).await? {
        Some(row) => row.first().copied().ok_or(StartError::Corrupt("meta"))?,
        None if count == 1 || disk.get(keys::META, keys::FORMAT_KEY.into()).await?.is_some() => 1,
        None => {
            let mut batch = Batch::new();
            batch.put(keys::META, COUNT_KEY, vec![count]);
            disk.write(batch).await?;
            count
        }
    };
    if saved == count { Ok(()) } else { Err(StartError::WorkerCount { saved, in_map: count }) }
}

/// Splits a key as it is stored into its worker and that worker's key. Returns `None` if it belongs to no worker.
pub(crate) fn split_key(stored: &Bytes, count: usize) -> Option<(u8, Bytes)> {
    if count == 1 {
        return Some((0, stored.clone()));
    }
    let worker = stored.first().copied().filter(|worker| usize::from(*worker) < count)?;
    Some((worker, stored.slice(1..)))
}

struct WorkerRows {
    disk: Arc<dyn Storage>,
    worker: u8,
}

impl WorkerRows {
    fn stored(&self, key: &[u8]) -> Bytes {
        [&[self.worker][..], key].concat().into()
    }

    fn stored_ranges(&self, mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
        for range in &mut ranges {
            range.from = self.stored(&range.from);
            range.to = self.stored(&range.to);
        }
        ranges
    }
}

fn without_worker(scan: Scan) -> Scan {
    scan.map_ok(|rows| rows.into_iter().map(|(key, value)| (key.slice(1..), value)).collect::<Vec<Row>>())
        .boxed()
}

impl Storage for WorkerRows {
    fn write(&self, mut batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        for change in &mut batch.changes {
            match change {
                Change::Put(_, key, _) | Change::PutParts(_, key, _) | Change::Delete(_, key) => {
                    *key = self.stored(key);
                }
                Change::DeleteRange(_, from, to) => {
                    *from = self.stored(from);
                    *to = self.stored(to);
                }
            }
        }
        self.disk.write(batch)
    }

    fn get(
        &self,
        family: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        self.disk.get(family, self.stored(&key))
    }

    fn scan(&self, family: ColumnFamily, from: Bytes, to: Bytes, limit: ScanLimit) -> Scan {
        without_worker(self.disk.scan(family, self.stored(&from), self.stored(&to), limit))
    }

    fn scan_reverse(&self, family: ColumnFamily, from: Bytes, to: Bytes, limit: ScanLimit) -> Scan {
        without_worker(self.disk.scan_reverse(family, self.stored(&from), self.stored(&to), limit))
    }

    fn scan_ranges(&self, family: ColumnFamily, ranges: Vec<KeyRange>, limit: ScanLimit) -> Scan {
        without_worker(self.disk.scan_ranges(family, self.stored_ranges(ranges), limit))
    }

    fn replay(&self, family: ColumnFamily, ranges: Vec<KeyRange>, limit: ScanLimit) -> Scan {
        without_worker(self.disk.replay(family, self.stored_ranges(ranges), limit))
    }

    fn admit_replay(&self) -> BoxFuture<'static, Result<usize, StorageError>> {
        self.disk.admit_replay()
    }

    fn charge_replay(&self, bytes: usize) {
        self.disk.charge_replay(bytes);
    }

    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>> {
        self.disk.verify(cursor)
    }

    fn has_free_space(&self) -> bool {
        self.disk.has_free_space()
    }

    fn free_space(&self) -> FreeSpace {
        self.disk.free_space()
    }

    fn disk_fill(&self) -> Option<DiskFill> {
        self.disk.disk_fill()
    }

    fn reclaim_space(&self) {
        self.disk.reclaim_space();
    }

    fn relax_reclaiming(&self, below_percent: u8) {
        self.disk.relax_reclaiming(below_percent);
    }
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::MemoryStorage;

    use super::*;
    use crate::disk::keys::META;

    async fn all(storage: &dyn Storage) -> Vec<Row> {
        storage.scan(META, Bytes::new(), vec![0xff; 8].into(), ScanLimit::rows(usize::MAX)).await.unwrap()
    }

    #[tokio::test]
    async fn disk_keeps_its_number_of_workers() {
        let (several, single, mut batch) = (MemoryStorage::new(), MemoryStorage::new(), Batch::new());
        batch.put(META, keys::FORMAT_KEY, "any");
        single.write(batch).await.unwrap();
        for (disk, count, is_accepted) in [
            (&several, 2, true),
            (&several, 1, false),
            (&several, 3, false),
            (&several, 2, true),
            (&single, 2, false),
            (&single, 1, true),
        ] {
            assert_eq!(check_worker_count(disk, count).await.is_ok(), is_accepted, "{count}");
        }
    }

    #[tokio::test]
    async fn workers_neither_see_nor_delete_each_others_rows() {
        let disk: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
        let workers = [0, 1, 2].map(|worker| worker_rows(disk.clone(), worker, 3));
        for (rows, value) in workers.iter().zip(["a", "b", "c"]) {
            let mut batch = Batch::new();
            batch.put(META, "key", value);
            rows.write(batch).await.unwrap();
        }
        let mut batch = Batch::new();
        batch.delete_range(META, Bytes::new(), vec![0xff_u8; 8]);
        workers[1].write(batch).await.unwrap();

        assert_eq!(all(&*workers[0]).await, [(Bytes::from("key"), Bytes::from("a"))]);
        assert!(all(&*workers[1]).await.is_empty());
        assert_eq!(workers[2].get(META, "key".into()).await.unwrap(), Some(Bytes::from("c")));
        let stored = all(&*worker_rows(disk, 0, 1)).await;
        assert_eq!(split_key(&stored[1].0, 3), Some((2, Bytes::from("key"))));
    }
}
