//! A storage wrapper that confirms writes immediately and performs them later.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;
use trunkline_ports::storage::{Row, Verified};
use trunkline_ports::{Batch, ColumnFamily, ScanLimit, Storage, StorageError};

use super::tamper::lock;

/// Buffers each write until another write arrives at least `delay` later. A read flushes the whole buffer,
/// because it must see all writes.
pub(super) struct LyingDisk {
    inner: Arc<dyn Storage>,
    delay: Duration,
    cached: Mutex<VecDeque<(Instant, Batch)>>,
}

impl LyingDisk {
    pub(super) fn new(inner: Arc<dyn Storage>, delay: Duration) -> Self {
        Self { inner, delay, cached: Mutex::default() }
    }

    fn write_back(&self, before: Instant) {
        let mut cached = lock(&self.cached);
        while cached.front().is_some_and(|(at, _)| *at <= before) {
            let Some((_, batch)) = cached.pop_front() else { return };
            // Calling `write` starts the write. There is no need to wait for it to become durable.
            drop(self.inner.write(batch));
        }
    }

    fn write_all_back(&self) {
        self.write_back(Instant::now());
    }
}

impl Storage for LyingDisk {
    fn write(&self, batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        let now = Instant::now();
        lock(&self.cached).push_back((now, batch));
        if let Some(before) = now.checked_sub(self.delay) {
            self.write_back(before);
        }
        std::future::ready(Ok(())).boxed()
    }

    fn get(
        &self,
        space: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        self.write_all_back();
        self.inner.get(space, key)
    }

    fn scan(
        &self,
        space: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.write_all_back();
        self.inner.scan(space, from, to, limit)
    }

    fn scan_reverse(
        &self,
        space: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.write_all_back();
        self.inner.scan_reverse(space, from, to, limit)
    }

    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>> {
        self.inner.verify(cursor)
    }

    fn has_free_space(&self) -> bool {
        self.inner.has_free_space()
    }
}
