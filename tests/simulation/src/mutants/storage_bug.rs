//! The storage wrapper that all storage mutants share, and the mutants that need nothing else.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use trunkline_ports::storage::{Change, Row, Verified};
use trunkline_ports::{Batch, ColumnFamily, DiskFill, ScanLimit, Storage, StorageError};

/// The future of a storage operation.
pub(super) type StorageFuture<T> = BoxFuture<'static, Result<T, StorageError>>;

/// The operations in which a mutant's storage differs from the correct one, `inner`. By default, none differs.
pub(super) trait StorageBug: Send + Sync + 'static {
    fn write(&self, inner: &dyn Storage, batch: Batch) -> StorageFuture<()> {
        inner.write(batch)
    }

    /// Runs before each `get` and each scan.
    fn before_read(&self, _inner: &dyn Storage) {}

    fn verify(&self, inner: &dyn Storage, cursor: Option<Bytes>) -> StorageFuture<Verified> {
        inner.verify(cursor)
    }

    fn has_free_space(&self, inner: &dyn Storage) -> bool {
        inner.has_free_space()
    }

    fn reclaim_space(&self, inner: &dyn Storage) {
        inner.reclaim_space();
    }
}

/// Returns a storage that behaves like `inner`, except for `bug`.
pub(super) fn with_bug(inner: Arc<dyn Storage>, bug: impl StorageBug) -> Arc<dyn Storage> {
    Arc::new(BuggyStorage { inner, bug })
}

struct BuggyStorage<B> {
    inner: Arc<dyn Storage>,
    bug: B,
}

// `replay` and `free_space` keep their defaults, which call `scan` and `has_free_space`, and so have the bug too.
impl<B: StorageBug> Storage for BuggyStorage<B> {
    fn write(&self, batch: Batch) -> StorageFuture<()> {
        self.bug.write(&*self.inner, batch)
    }

    fn get(&self, family: ColumnFamily, key: Bytes) -> StorageFuture<Option<Bytes>> {
        self.bug.before_read(&*self.inner);
        self.inner.get(family, key)
    }

    fn scan(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> StorageFuture<Vec<Row>> {
        self.bug.before_read(&*self.inner);
        self.inner.scan(family, from, to, limit)
    }

    fn scan_reverse(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> StorageFuture<Vec<Row>> {
        self.bug.before_read(&*self.inner);
        self.inner.scan_reverse(family, from, to, limit)
    }

    fn verify(&self, cursor: Option<Bytes>) -> StorageFuture<Verified> {
        self.bug.verify(&*self.inner, cursor)
    }

    fn has_free_space(&self) -> bool {
        self.bug.has_free_space(&*self.inner)
    }

    fn disk_fill(&self) -> Option<DiskFill> {
        self.inner.disk_fill()
    }

    fn reclaim_space(&self) {
        self.bug.reclaim_space(&*self.inner);
    }
}

/// Drops the cursor of `verify`, so that a scrubbing pass ends after its first page.
pub(super) struct DropsCursor;

impl StorageBug for DropsCursor {
    fn verify(&self, inner: &dyn Storage, cursor: Option<Bytes>) -> StorageFuture<Verified> {
        inner.verify(cursor).map_ok(|page| Verified { next: None, ..page }).boxed()
    }
}

/// Ignores the deletion of the chunks of a large payload.
pub(super) struct KeepsChunks;

impl StorageBug for KeepsChunks {
    fn write(&self, inner: &dyn Storage, mut batch: Batch) -> StorageFuture<()> {
        batch
            .changes
            .retain(|change| !matches!(change, Change::DeleteRange(family, ..) if family.name == "chunks"));
        inner.write(batch)
    }
}

/// Leaves a store's row of the journal out of each write, so a restart loses the index rows that are not packed yet.
pub(super) struct SkipsJournal;

impl StorageBug for SkipsJournal {
    fn write(&self, inner: &dyn Storage, mut batch: Batch) -> StorageFuture<()> {
        batch.changes.retain(|change| !matches!(change, Change::Put(family, ..) if family.name == "journal"));
        inner.write(batch)
    }
}

/// Deletes a store's whole journal after packing, including the commits that were written meanwhile.
pub(super) struct DeletesWholeJournal;

impl StorageBug for DeletesWholeJournal {
    fn write(&self, inner: &dyn Storage, mut batch: Batch) -> StorageFuture<()> {
        for change in &mut batch.changes {
            if let Change::DeleteRange(family, _, to) = change
                && family.name == "journal"
            {
                *to = Bytes::from_static(&[u8::MAX; 8]);
            }
        }
        inner.write(batch)
    }
}
