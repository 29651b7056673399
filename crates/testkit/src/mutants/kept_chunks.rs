//! A mutant in which a store never deletes the chunks of a large payload.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use trunkline_ports::storage::{Change, Row, Verified};
use trunkline_ports::{Batch, ColumnFamily, ScanLimit, Storage, StorageError};

/// A storage wrapper that ignores the deletion of chunks.
pub(super) struct KeepsChunks(pub(super) Arc<dyn Storage>);

impl Storage for KeepsChunks {
    fn write(&self, mut batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        batch
            .changes
            .retain(|change| !matches!(change, Change::DeleteRange(family, ..) if family.name == "chunks"));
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
        self.0.verify(cursor)
    }

    fn has_free_space(&self) -> bool {
        self.0.has_free_space()
    }

    fn reclaim_space(&self) {
        self.0.reclaim_space();
    }
}
