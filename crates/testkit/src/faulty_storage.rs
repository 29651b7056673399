//! A storage wrapper that injects failures on demand.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use trunkline_ports::storage::{Row, Verified};
use trunkline_ports::{Batch, ColumnFamily, ScanLimit, Storage, StorageError};

/// Controls the failures of a [`FaultyStorage`]. Clones control the same storage.
#[derive(Clone, Debug)]
pub struct Faults(Arc<FaultState>);

#[derive(Debug)]
struct FaultState {
    /// Number of writes that succeed before the first failure. Negative means that no write fails.
    writes_until_failure: AtomicI64,
    full: AtomicBool,
    corrupt: AtomicBool,
}

impl Default for Faults {
    fn default() -> Self {
        let switches = FaultState {
            writes_until_failure: AtomicI64::new(-1),
            full: AtomicBool::new(false),
            corrupt: AtomicBool::new(false),
        };
        Self(Arc::new(switches))
    }
}

impl Faults {
    /// Lets the next `succeed` writes succeed and fails all later ones, like a dead disk.
    pub fn fail_writes_after(&self, succeed: u32) {
        self.0.writes_until_failure.store(succeed.into(), Ordering::Relaxed);
    }

    /// Sets whether the disk is full. A full disk rejects writes without writing anything.
    pub fn set_full(&self, full: bool) {
        self.0.full.store(full, Ordering::Relaxed);
    }

    /// Sets whether every read fails with a corruption error.
    pub fn set_corrupt(&self, corrupt: bool) {
        self.0.corrupt.store(corrupt, Ordering::Relaxed);
    }

    fn on_write(&self) -> Result<(), StorageError> {
        if self.0.full.load(Ordering::Relaxed) {
            return Err(StorageError::Full("injected fault: disk full".to_owned()));
        }
        match self.0.writes_until_failure.load(Ordering::Relaxed) {
            0 => Err(StorageError::Failed("injected fault: fsync failed".to_owned())),
            left if left > 0 => {
                self.0.writes_until_failure.store(left - 1, Ordering::Relaxed);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn on_read(&self) -> Result<(), StorageError> {
        if self.0.corrupt.load(Ordering::Relaxed) {
            return Err(StorageError::Corrupt("injected fault: checksum mismatch".to_owned()));
        }
        Ok(())
    }
}

/// Wraps a storage and injects the failures selected through [`Faults`].
#[derive(Clone, Debug)]
pub struct FaultyStorage<S> {
    inner: S,
    faults: Faults,
}

impl<S: Storage> FaultyStorage<S> {
    /// Wraps `inner` and returns the handle that controls the failures. Initially nothing fails.
    pub fn new(inner: S) -> (Self, Faults) {
        let faults = Faults::default();
        (Self { inner, faults: faults.clone() }, faults)
    }
}

impl<S: Storage> Storage for FaultyStorage<S> {
    fn write(&self, batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        match self.faults.on_write() {
            Ok(()) => self.inner.write(batch),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn get(
        &self,
        space: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        match self.faults.on_read() {
            Ok(()) => self.inner.get(space, key),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn scan(
        &self,
        space: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        match self.faults.on_read() {
            Ok(()) => self.inner.scan(space, from, to, limit),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn scan_reverse(
        &self,
        space: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        match self.faults.on_read() {
            Ok(()) => self.inner.scan_reverse(space, from, to, limit),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>> {
        match self.faults.on_read() {
            Ok(()) => self.inner.verify(cursor),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn has_free_space(&self) -> bool {
        !self.faults.0.full.load(Ordering::Relaxed) && self.inner.has_free_space()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryStorage;

    #[tokio::test]
    async fn storage_fails_only_on_demand() {
        const SPACE: ColumnFamily = ColumnFamily::new("test");
        let (storage, faults) = FaultyStorage::new(MemoryStorage::new());
        let mut batch = Batch::new();
        batch.put(SPACE, &b"k"[..], &b"v"[..]);
        assert_eq!(storage.write(batch.clone()).await, Ok(()));
        faults.set_full(true);
        assert!(matches!(storage.write(batch.clone()).await, Err(StorageError::Full(_))));
        assert!(!storage.has_free_space());
        faults.set_full(false);
        faults.fail_writes_after(1);
        assert_eq!(storage.write(batch.clone()).await, Ok(()));
        assert!(matches!(storage.write(batch.clone()).await, Err(StorageError::Failed(_))));
        assert!(
            matches!(storage.write(batch).await, Err(StorageError::Failed(_))),
            "writes must keep failing after the first failure"
        );
        faults.set_corrupt(true);
        assert!(matches!(storage.get(SPACE, Bytes::from_static(b"k")).await, Err(StorageError::Corrupt(_))));
    }
}
