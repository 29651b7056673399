//! A mutant in which a scrubbing pass ends after its first page.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use trunkline_ports::storage::{Row, Verified};
use trunkline_ports::{Batch, ColumnFamily, ScanLimit, Storage, StorageError};

/// A storage wrapper that drops the cursor of `verify`.
pub(super) struct DropsCursor(pub(super) Arc<dyn Storage>);

impl Storage for DropsCursor {
    fn write(&self, batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        self.0.write(batch)
    }

    fn get(
        &self,
        family: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        self.0.get(family, key)
    }

    fn scan(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.0.scan(family, from, to, limit)
    }

    fn scan_reverse(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.0.scan_reverse(family, from, to, limit)
    }

    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>> {
        self.0.verify(cursor).map_ok(|page| Verified { next: None, ..page }).boxed()
    }

    fn has_free_space(&self) -> bool {
        self.0.has_free_space()
    }
}
