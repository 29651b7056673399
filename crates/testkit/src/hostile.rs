//! A storage wrapper that injects failures on demand.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use trunkline_ports::storage::Row;
use trunkline_ports::{Batch, ScanLimit, Space, Storage, StorageError};

/// Controls the failures of a [`FaultyStorage`]. Clones control the same storage.
#[derive(Clone, Debug)]
pub struct Faults(Arc<Switches>);

#[derive(Debug)]
struct Switches {
    /// Number of writes that succeed before the first failure. Negative means that no write fails.
    writes_until_failure: AtomicI64,
    full: AtomicBool,
    corrupt: AtomicBool,
}

impl Default for Faults {
    fn default() -> Self {
        let switches = Switches {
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
pub struct HostileStorage<S> {
    inner: S,
    faults: Faults,
}

impl<S: Storage> HostileStorage<S> {
    /// Wraps `inner` and returns the handle that controls the failures. Initially nothing fails.
    pub fn new(inner: S) -> (Self, Faults) {
        let faults = Faults::default();
        (Self { inner, faults: faults.clone() }, faults)
    }
}

impl<S: Storage> Storage for HostileStorage<S> {
    fn write(&self, batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        match self.faults.on_write() {
            Ok(()) => self.inner.write(batch),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn get(&self, space: Space, key: Bytes) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        match self.faults.on_read() {
            Ok(()) => self.inner.get(space, key),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn scan(
        &self,
        space: Space,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        match self.faults.on_read() {
            Ok(()) => self.inner.scan(space, from, to, limit),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn scan_back(
        &self,
        space: Space,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        match self.faults.on_read() {
            Ok(()) => self.inner.scan_back(space, from, to, limit),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    fn has_room(&self) -> bool {
        !self.faults.0.full.load(Ordering::Relaxed) && self.inner.has_room()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryStorage;

    #[tokio::test]
    async fn a_disk_fails_when_told_to_and_not_before() {
        const SPACE: Space = Space::new("test");
        let (storage, faults) = HostileStorage::new(MemoryStorage::new());
        let mut batch = Batch::new();
        batch.put(SPACE, &b"k"[..], &b"v"[..]);
        assert_eq!(storage.write(batch.clone()).await, Ok(()));
        faults.set_full(true);
        assert!(matches!(storage.write(batch.clone()).await, Err(StorageError::Full(_))));
        assert!(!storage.has_room());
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
