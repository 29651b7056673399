//! A mutant in which a store accepts pushes while its disk is full, and afterwards reports them as definitely
//! not stored.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use trunkline_api::status;
use trunkline_ports::storage::{Row, Verified};
use trunkline_ports::{Batch, ColumnFamily, ScanLimit, Storage, StorageError};
use trunkline_types::NodeId;
use trunkline_wire::internal::{AppendResponse, append_result, store_service};

use super::tamper::{Tamper, TamperStream, edit, lock};

/// The disks of all stores.
#[derive(Clone, Default)]
pub(super) struct FullDisks(Arc<Mutex<BTreeMap<NodeId, Arc<dyn Storage>>>>);

impl FullDisks {
    pub(super) fn storage(&self, node: NodeId, storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
        lock(&self.0).insert(node, storage.clone());
        Arc::new(NeverFull(storage))
    }

    pub(super) fn tamper_for(&self, node: NodeId) -> RejectsAfterWrite {
        let disks = lock(&self.0);
        RejectsAfterWrite(disks.get(&node).cloned())
    }
}

/// A storage wrapper that always reports free space.
struct NeverFull(Arc<dyn Storage>);

impl Storage for NeverFull {
    fn write(&self, batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        self.0.write(batch)
    }

    fn get(
        &self,
        space: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        self.0.get(space, key)
    }

    fn scan(
        &self,
        space: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.0.scan(space, from, to, limit)
    }

    fn scan_reverse(
        &self,
        space: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.0.scan_reverse(space, from, to, limit)
    }

    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>> {
        self.0.verify(cursor)
    }

    fn has_free_space(&self) -> bool {
        true
    }
}

/// Turns every append result into a "not stored" error while the disk is full.
#[derive(Clone)]
pub(super) struct RejectsAfterWrite(Option<Arc<dyn Storage>>);

impl Tamper for RejectsAfterWrite {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == store_service::APPEND.path()).then(|| Box::new(self.clone()) as Box<dyn TamperStream>)
    }
}

impl TamperStream for RejectsAfterWrite {
    fn response(&mut self, frame: Bytes) -> Bytes {
        if self.0.as_ref().is_none_or(|disk| disk.has_free_space()) {
            return frame;
        }
        edit(frame, |response: &mut AppendResponse| {
            for result in &mut response.results {
                let full = status::not_stored(&status::disk_full("the disk is full"));
                result.kind = Some(append_result::Kind::Rejected(status::to_message(&full)));
            }
        })
    }
}
