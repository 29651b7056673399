//! Deletes the rows of the buckets that this store has dropped.
//!
//! A dropped bucket is marked on disk and leaves the catalog at once, so no component writes its rows any more. A task
//! then finds them on disk and deletes them in batches. Recovery ignores the rows of a marked bucket, and the task
//! starts again. The mark is removed last.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use trunkline_ordering::store::{BucketState, LogNo, TRIMMED_TOPIC};
use trunkline_ports::{Batch, ColumnFamily, NodeContext, Pacer, ScanLimit, Storage, StorageError};
use trunkline_rpc::process::TaskGuard;
use trunkline_types::Bucket;

use crate::disk::keys::{self, LogRow};
use crate::disk::payloads;
use crate::disk::rows::{self, ROWS_MAX, RowScanner};
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::ChangeInput;
use crate::state::StoreState;

/// The number of operations at which a batch is written.
const BATCH_CHANGES_MAX: usize = 1_024;
/// The operations per second that remain while the store is congested, unless its disk is full.
const CONGESTED_RATE: u64 = 4_096;

/// The column families whose keys start with a topic ID.
const BY_TOPIC: [ColumnFamily; 13] = [
    keys::DELAYS,
    keys::INDEX,
    keys::TIMES,
    keys::TIMESTAMPS,
    keys::SEQUENCES,
    keys::SEQUENCE_IDS,
    keys::PRODUCERS,
    keys::SIZES,
    keys::MERGES,
    keys::TAILS,
    keys::TRIMS,
    keys::MARKS,
    keys::TOPICS,
];

/// Runs one deletion at a time.
pub(crate) struct BucketDeleter {
    ctx: NodeContext,
    handle: WorkerHandle,
    storage: Arc<dyn Storage>,
    task: Option<TaskGuard>,
}

impl BucketDeleter {
    pub(crate) fn new(ctx: NodeContext, handle: WorkerHandle, storage: Arc<dyn Storage>) -> Self {
        Self { ctx, handle, storage, task: None }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.task.is_some()
    }

    /// Starts to delete the buckets that the catalog has dropped, unless a deletion is running.
    pub(crate) fn start(&mut self, store: &mut StoreState) {
        let buckets: BTreeSet<Bucket> = store.catalog.buckets().in_state(BucketState::Deleting).collect();
        if buckets.is_empty() || self.is_running() {
            return;
        }
        // The task must see the buckets' last rows, and must not delete any before their marks are durable.
        let written = store.batcher.when_durable();
        let (process, handle, storage) =
            (self.ctx.process.clone(), self.handle.clone(), self.storage.clone());
        let pacer = Pacer::bulk(&self.ctx.load, CONGESTED_RATE, Duration::from_secs(1));
        let task = async move {
            if written.await.is_err() {
                return;
            }
            match (Deletion { storage: &*storage, buckets: &buckets, pacer, batch: Batch::new() }).run().await
            {
                // Sending fails only if the process is shutting down.
                Ok(()) => drop(handle.send(ChangeInput::Deleted(buckets)).await),
                Err(error) => process.fail(&format!("the store cannot delete a dropped bucket: {error}")),
            }
        };
        self.task = Some(self.ctx.process.spawn("store-delete-buckets", task).abort_on_drop());
    }

    /// Removes the marks of buckets whose rows have all been deleted, and has the storage free their space.
    pub(crate) fn on_deleted(&mut self, store: &mut StoreState, buckets: &BTreeSet<Bucket>) {
        self.task = None;
        let mut rows = Vec::new();
        for &bucket in buckets {
            store.catalog.buckets_mut().stage_deleted(bucket, &mut rows);
        }
        store.batcher.add_rows(&store.catalog, rows);
        self.storage.reclaim_space();
        tracing::info!(buckets = buckets.len(), "deleted the rows of dropped buckets");
    }
}

/// One pass over the disk.
struct Deletion<'a> {
    storage: &'a dyn Storage,
    buckets: &'a BTreeSet<Bucket>,
    pacer: Pacer,
    batch: Batch,
}

impl Deletion<'_> {
    async fn run(mut self) -> Result<(), StorageError> {
        let mut logs = RowScanner::new(keys::LOGS);
        while let Some((key, value)) = logs.next(self.storage).await? {
            if value == keys::DROPPED_LOG {
                continue;
            }
            let row = keys::decode_log_key(&key).zip(keys::decode::<LogRow>(&value));
            let (log, row) = row.ok_or_else(|| rows::corrupt("logs"))?;
            if self.buckets.contains(&row.name().bucket) {
                self.delete_log(log, &row).await?;
            }
        }
        for family in BY_TOPIC {
            self.delete_topics(family).await?;
        }
        if self.batch.is_empty() { Ok(()) } else { self.storage.write(self.batch).await }
    }

    /// Deletes a log. Its row goes last, because a later pass finds the others through it.
    async fn delete_log(&mut self, log: LogNo, row: &LogRow) -> Result<(), StorageError> {
        let (from, to) = (keys::log_start_key(log), keys::log_end_key(log));
        let mut payloads = RowScanner::within(keys::PAYLOADS, from.clone(), to.clone());
        while let Some((key, value)) = payloads.next(self.storage).await? {
            let (number, _) = keys::decode_payload(&value).ok_or_else(|| rows::corrupt("payloads"))?;
            payloads::drop_chunks(&mut self.batch, number);
            self.batch.delete(keys::PAYLOADS, key);
            self.write_if_full().await?;
        }
        for family in [keys::RECORDS, keys::RUNS, keys::ORDERS, keys::DISCARDED] {
            self.batch.delete_range(family, from.clone(), to.clone());
        }
        self.batch.delete(keys::CLOSED, keys::log_id_key(&row.name()));
        self.batch.put(keys::LOGS, keys::log_key(log), keys::DROPPED_LOG);
        self.write_if_full().await
    }

    /// Deletes the buckets' rows in a column family that is keyed by topic. The topics are taken from the keys, because an
    /// interrupted index copy leaves rows of topics that are listed nowhere. Reads at most one page per topic.
    async fn delete_topics(&mut self, family: ColumnFamily) -> Result<(), StorageError> {
        let limit = ScanLimit::rows(ROWS_MAX);
        let topic_of = |key: &Bytes| keys::decode_topic_key(key).ok_or_else(|| rows::corrupt(family.name));
        let mut from = keys::topic_end_key(TRIMMED_TOPIC);
        loop {
            let page = self.storage.scan(family, from, Bytes::from_static(&[0xff; 32]), limit).await?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            let last = topic_of(last)?;
            // Range tombstones slow down later reads, so only the topic that may continue on the next page gets one.
            for (key, _) in &page {
                let topic = topic_of(key)?;
                if topic != last && self.buckets.contains(&topic.bucket()) {
                    self.batch.delete(family, key.clone());
                }
            }
            from = keys::topic_end_key(last);
            if self.buckets.contains(&last.bucket()) {
                self.batch.delete_range(family, keys::topic_key(last), from.clone());
            }
            self.write_if_full().await?;
        }
    }

    async fn write_if_full(&mut self) -> Result<(), StorageError> {
        if self.batch.changes.len() < BATCH_CHANGES_MAX {
            return Ok(());
        }
        if self.storage.has_free_space() {
            self.pacer.admit(self.batch.changes.len() as u64).await;
        }
        self.storage.write(std::mem::take(&mut self.batch)).await
    }
}
