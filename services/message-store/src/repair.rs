//! Repairs an unreadable or corrupt batch or payload chunk by fetching it from another replica and writing it
//! back. The repairs that reads start run one at a time, and those of the scrubber have a fixed concurrency, so that
//! a badly damaged disk overloads neither this store nor its peers.
//!
//! [`scrub`] finds corrupt data in the background.

pub(crate) mod scrub;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;
use trunkline_api::Code;
use trunkline_ordering::store::LogNo;
use trunkline_ports::{Batch, ColumnFamily, NodeContext, Storage};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::{LogId, MessageId, MutexExt as _, Sequence, TopicId};
use trunkline_wire::internal::replication_service::FETCH_RECORD;
use trunkline_wire::internal::{FetchRecordRequest, FetchRecordResponse, RecordAddress};

use crate::disk::keys::{self, LogRow, PayloadNo};
use crate::disk::log_batch::LogBatch;
use crate::disk::payloads::{self, PayloadOwners, PayloadRef};
use crate::disk::rows;
use crate::disk::tails::{self, Tail};
use crate::error::RepairError;
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{ReadInput, RepairInput, RunOnDisk};
use crate::metrics::Metrics;
use crate::payload_stream;
use crate::state::StoreState;

/// Maximum number of reads that wait for a corrupt record to be fetched from another store. Records are
/// repaired one at a time.
const REPAIRS_WAITING_MAX: usize = 16;
/// The number of lost records to remember, so that each is logged once. Beyond this, a record may be logged
/// again.
const LOST_MAX: usize = 1_024;
/// The number of concurrent repairs of [`Repairer::repair_all`]. They share fsyncs, and each holds one batch or chunk.
const BULK_IN_FLIGHT_MAX: usize = 64;
/// A background repair also checks this many of the batches that follow, because damage usually affects neighbors.
const NEIGHBORS_MAX: usize = 1_024;
/// That check ends after this many consecutive batches that are not corrupt.
const INTACT_NEIGHBORS_MAX: usize = 64;
/// How long a series of repairs skips a replica that has failed.
const OUTAGE: Duration = Duration::from_secs(10);

/// A batch, named by its last record, or a chunk on this store's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Item {
    Record { log: u32, seq: u64 },
    Chunk { payload: u64, index: u32 },
}

impl Item {
    /// Returns the item that is stored under `key`, or `None` if the key is malformed or no replica has the item.
    pub(crate) fn from_key(family: ColumnFamily, key: &[u8]) -> Option<Self> {
        if family == keys::KEY_BLOCKS {
            return None;
        }
        if family == keys::CHUNKS {
            let (payload, index) = key.split_first_chunk()?;
            let index = u32::from_be_bytes(index.try_into().ok()?);
            return Some(Self::Chunk { payload: u64::from_be_bytes(*payload), index });
        }
        keys::decode_record_key(key).map(|(log, seq)| Self::Record { log: log.0, seq: seq.0 })
    }

    fn key(self) -> (ColumnFamily, Bytes) {
        match self {
            Self::Record { log, seq } => (keys::RECORDS, keys::record_key(LogNo(log), Sequence(seq))),
            Self::Chunk { payload, index } => (keys::CHUNKS, keys::chunk_key(PayloadNo(payload), index)),
        }
    }
}

/// The replicas that have just failed, so that not every repair of a series waits for their timeout.
#[derive(Default)]
struct Outages(std::sync::Mutex<BTreeMap<Arc<str>, Instant>>);

impl Outages {
    fn add(&self, address: &Arc<str>) {
        self.0.locked().insert(address.clone(), Instant::now());
    }

    fn contains(&self, address: &str) -> bool {
        let failures = self.0.locked();
        failures.get(address).is_some_and(|at| at.elapsed() < OUTAGE)
    }
}

/// Repairs batches and payload chunks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Repairer(Arc<Inner>);

struct Inner {
    ctx: NodeContext,
    handle: WorkerHandle,
    storage: Arc<dyn Storage>,
    metrics: Metrics,
    waiting: Semaphore,
    /// Limits the background repairs of records that wait for their turn.
    background: Semaphore,
    /// Serializes them, so that each finds the neighbors repaired that an earlier one has checked.
    background_turn: Mutex<()>,
    /// The records that are known to be lost. The lock also serializes the repairs that reads start.
    lost: Mutex<BTreeSet<(LogNo, Sequence)>>,
}

impl Repairer {
    pub(crate) fn new(
        ctx: NodeContext,
        handle: WorkerHandle,
        storage: Arc<dyn Storage>,
        metrics: Metrics,
    ) -> Self {
        let (waiting, lost) = (Semaphore::new(REPAIRS_WAITING_MAX), Mutex::default());
        let (background, background_turn) = (Semaphore::new(REPAIRS_WAITING_MAX), Mutex::default());
        Self(Arc::new(Inner { ctx, handle, storage, metrics, waiting, background, background_turn, lost }))
    }

    /// Repairs the batch of a record, and returns it once it is durable again.
    pub(crate) async fn repair(&self, log: LogNo, seq: Sequence) -> Result<LogBatch, RepairError> {
        let inner = &*self.0;
        let _permit = inner.waiting.try_acquire().map_err(|_| RepairError::Busy)?;
        let mut lost = inner.lost.lock().await;
        // Another task may have repaired the record while this one waited for the lock.
        if let Ok(Some(batch)) = rows::read_intact(&*inner.storage, log, seq).await {
            return Ok(batch);
        }
        match inner.restore_batch((log, seq), &Outages::default()).await {
            Ok((batch, from)) => {
                tracing::warn!(log = log.0, %seq, %from, "repaired an unreadable record from another replica");
                lost.remove(&(log, seq));
                Ok(batch)
            }
            Err(RepairError::Lost) => {
                if !lost.contains(&(log, seq)) {
                    tracing::error!(log = log.0, %seq, "a record is corrupt on every replica");
                    inner.metrics.lost.inc();
                }
                if lost.len() >= LOST_MAX {
                    lost.clear();
                }
                lost.insert((log, seq));
                Err(RepairError::Lost)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns a topic's lowest retained ID, or `None` if the topic is unknown or deleted.
    pub(crate) async fn earliest(&self, topic: TopicId) -> Option<MessageId> {
        self.0.handle.request(|reply| ReadInput::Earliest { topic, reply }).await.ok().flatten()
    }

    /// Waits until the rows that the worker has staged are on disk.
    pub(crate) async fn flush(&self) {
        let _stopped = self.0.handle.request(|reply| ReadInput::Flush { reply }).await;
    }

    /// Returns whether an operator has allowed readers to skip this message if no replica has an intact copy.
    pub(crate) async fn is_declared_lost(&self, topic: TopicId, id: MessageId) -> bool {
        let below = self.0.handle.request(|reply| ReadInput::DeclaredLostBelow { topic, reply }).await;
        below.is_ok_and(|below| id < below)
    }

    /// Starts repairing a batch that another store is copying, and the corrupt batches that follow it, in a background
    /// task.
    pub(crate) fn in_background(&self, log: LogNo, seq: Sequence) {
        let repairer = self.clone();
        let repair = async move {
            if let Err(error) = repairer.repair_with_neighbors(log, seq).await {
                tracing::debug!(log = log.0, %seq, %error, "failed to repair a record");
            }
        };
        self.0.ctx.process.spawn("store-repair", repair);
    }

    async fn repair_with_neighbors(&self, log: LogNo, seq: Sequence) -> Result<(), RepairError> {
        let inner = &*self.0;
        let _permit = inner.background.try_acquire().map_err(|_| RepairError::Busy)?;
        let _turn = inner.background_turn.lock().await;
        let neighbors = async { self.repair_all(&inner.corrupt_after(log, seq).await).await };
        let (first, neighbors) = futures::join!(self.repair(log, seq), neighbors);
        let batches = neighbors.iter().filter(|(_, result)| result.is_ok()).count();
        if batches > 0 {
            tracing::warn!(log = log.0, after = %seq, batches, "repaired further unreadable records from other replicas");
        }
        first?;
        // The record may have been rewritten before a follower began to wait for it.
        inner.handle.send(RepairInput::Repaired(log)).await.map_err(|_| RepairError::Deleted)
    }

    /// Repairs a chunk, and returns it once it is durable again.
    pub(crate) async fn repair_chunk(
        &self,
        at: (LogNo, Sequence),
        payload_ref: &PayloadRef,
        chunk: u32,
    ) -> Result<Bytes, RepairError> {
        let inner = &*self.0;
        let _permit = inner.waiting.try_acquire().map_err(|_| RepairError::Busy)?;
        let _lock = inner.lost.lock().await;
        // Another task may have repaired the chunk while this one waited for the lock.
        if let Some(bytes) = payloads::read_chunk(&*inner.storage, payload_ref, chunk).await {
            return Ok(bytes);
        }
        let (log, seq) = (at.0.0, at.1);
        match inner.restore_chunk(at, payload_ref, chunk, &Outages::default()).await {
            Ok((bytes, from)) => {
                tracing::warn!(log, %seq, chunk, %from, "repaired an unreadable chunk from another replica");
                Ok(bytes)
            }
            Err(RepairError::Lost) => {
                tracing::error!(log, %seq, chunk, "a chunk is corrupt on every replica");
                inner.metrics.lost.inc();
                Err(RepairError::Lost)
            }
            Err(error) => Err(error),
        }
    }

    /// Repairs items that the storage has reported as corrupt, and returns the result of each, in any order. Logs
    /// nothing, and does not delay the repairs that reads wait for.
    pub(crate) async fn repair_all(&self, items: &[Item]) -> Vec<(Item, Result<(), RepairError>)> {
        let inner = &*self.0;
        let numbers = items.iter().filter_map(|item| match item {
            Item::Chunk { payload, .. } => Some(PayloadNo(*payload)),
            Item::Record { .. } => None,
        });
        // If the rows cannot be read, the chunks count as not repaired.
        let owners = payloads::find_by_number(&*inner.storage, numbers.collect()).await.unwrap_or_default();
        let (owners, outages) = (&owners, &Outages::default());
        let repair = |item: Item| async move { (item, inner.restore_item(item, owners, outages).await) };
        let repairs: Vec<_> = items.iter().copied().map(repair).collect();
        futures::stream::iter(repairs).buffer_unordered(BULK_IN_FLIGHT_MAX).collect().await
    }

    /// Counts items that [`Self::repair_all`] has found corrupt on every replica.
    pub(crate) fn count_lost(&self, count: u64) {
        self.0.metrics.lost.inc_by(count);
    }

    /// Starts repairing a chunk in a background task.
    pub(crate) fn chunk_in_background(&self, at: (LogNo, Sequence), payload_ref: PayloadRef, chunk: u32) {
        let repairer = self.clone();
        let repair = async move {
            if let Err(error) = repairer.repair_chunk(at, &payload_ref, chunk).await {
                tracing::debug!(log = at.0.0, seq = %at.1, chunk, %error, "failed to repair a chunk");
            }
        };
        self.0.ctx.process.spawn("store-repair", repair);
    }
}

impl Inner {
    /// Returns the corrupt batches that closely follow that of the record `seq`.
    async fn corrupt_after(&self, log: LogNo, seq: Sequence) -> Vec<Item> {
        let (mut corrupt, mut intact, mut next) = (Vec::new(), 0, seq);
        for nth in 0..=NEIGHBORS_MAX {
            let row = rows::first_row(&*self.storage, log, rows::possible_keys(next)).await;
            let Ok(Some((last, batch))) = row else { break };
            next = last + 1;
            if batch.is_some() {
                intact += 1;
            } else if nth > 0 {
                corrupt.push(Item::Record { log: log.0, seq: last.0 });
                intact = 0;
            }
            if intact == INTACT_NEIGHBORS_MAX {
                break;
            }
        }
        corrupt
    }

    async fn restore_item(
        &self,
        item: Item,
        owners: &PayloadOwners,
        outages: &Outages,
    ) -> Result<(), RepairError> {
        let storage = &*self.storage;
        let (family, key) = item.key();
        if storage.get(family, key).await == Ok(None) {
            return Err(RepairError::Deleted);
        }
        // An item that can be read is still rewritten, because the read may have come from the page cache. A failure
        // then does not count, because a reader may have repaired the item.
        match item {
            Item::Record { log, seq } => {
                let (log, seq) = (LogNo(log), Sequence(seq));
                let Err(error) = self.restore_batch((log, seq), outages).await else { return Ok(()) };
                let is_intact = matches!(rows::read_intact(storage, log, seq).await, Ok(Some(_)));
                if is_intact && error != RepairError::Deleted { Ok(()) } else { Err(error) }
            }
            Item::Chunk { payload, index } => {
                // A payload without a record is still arriving, or is about to be deleted.
                let (at, payload_ref) = owners.get(&PayloadNo(payload)).ok_or(RepairError::Busy)?;
                let Err(error) = self.restore_chunk(*at, payload_ref, index, outages).await else {
                    return Ok(());
                };
                let is_intact = payloads::read_chunk(storage, payload_ref, index).await.is_some();
                if is_intact && error != RepairError::Deleted { Ok(()) } else { Err(error) }
            }
        }
    }

    /// Fetches the batch of a record and writes it. Returns it, and the address of the replica that provided it.
    async fn restore_batch(
        &self,
        at: (LogNo, Sequence),
        outages: &Outages,
    ) -> Result<(LogBatch, Arc<str>), RepairError> {
        let (log, replicas) = self.replicas(at).await?;
        let (batch, from) = self.fetch(log, at.1, &replicas, outages).await?;
        // Read the order again, because the records may have got their IDs and expired during the fetch.
        let order = self.order((at.0, batch.last())).await;
        let rewrite = |reply| RepairInput::Rewrite { log, log_no: at.0, order, batch: batch.clone(), reply };
        self.handle.request(rewrite).await.map_err(|_| RepairError::Deleted)?;
        self.metrics.repaired.inc_by(batch.stored.count.into());
        Ok((batch, from))
    }

    /// Fetches a chunk and writes it. Returns it, and the address of the replica that provided it.
    async fn restore_chunk(
        &self,
        at: (LogNo, Sequence),
        payload_ref: &PayloadRef,
        chunk: u32,
        outages: &Outages,
    ) -> Result<(Bytes, Arc<str>), RepairError> {
        // A purged payload needs no repair.
        if !self.has_payload(at, payload_ref).await {
            return Err(RepairError::Deleted);
        }
        let (log, replicas) = self.replicas(at).await?;
        let (bytes, from) = self.fetch_chunk(log, at.1, payload_ref, chunk, &replicas, outages).await?;
        // Check again, because the fetch may have been slow. If the payload has been purged, a crash between
        // the write and the final check would leak the chunk.
        if !self.has_payload(at, payload_ref).await {
            return Err(RepairError::Deleted);
        }
        let mut batch = Batch::new();
        batch.put(keys::CHUNKS, keys::chunk_key(payload_ref.number, chunk), bytes.clone());
        // A disk failure stops the process elsewhere.
        self.storage.write(batch).await.map_err(|_| RepairError::Deleted)?;
        if !self.has_payload(at, payload_ref).await {
            // The payload was purged during the write, so delete the chunk again.
            let mut batch = Batch::new();
            payloads::drop_chunks(&mut batch, payload_ref.number);
            let _ = self.storage.write(batch).await;
            return Err(RepairError::Deleted);
        }
        self.metrics.repaired.inc();
        Ok((bytes, from))
    }

    /// Returns the ID of a record's log and the addresses of its other replicas, nearest first.
    async fn replicas(&self, at: (LogNo, Sequence)) -> Result<(LogId, Vec<Arc<str>>), RepairError> {
        let row = self.storage.get(keys::LOGS, keys::log_key(at.0)).await.ok().flatten();
        let row = row.and_then(|row| keys::decode::<LogRow>(&row));
        let row = row.filter(|row| row.closed.is_none_or(|end| at.1 < end)).ok_or(RepairError::Deleted)?;
        let (log, order) = (row.name(), self.order(at).await);
        let replicas =
            self.handle.request(|reply| RepairInput::Replicas { log, seq: at.1, order, reply }).await;
        Ok((log, replicas.ok().flatten().ok_or(RepairError::Deleted)?))
    }

    /// Reads the last ordered run that starts at or before a record. Returns `None` if there is none or it is
    /// unreadable, and the record then counts as retained.
    async fn order(&self, (log, seq): (LogNo, Sequence)) -> Option<Box<RunOnDisk>> {
        let (first, run) = rows::order_at(&*self.storage, log, seq).await.ok()??;
        let mut order = RunOnDisk { first, run, discarded: None, tail_of: None };
        if run.is_discarded() && seq < first + run.count {
            let marker = self.storage.get(keys::DISCARDED, keys::record_key(log, first)).await.ok()?;
            order.discarded = marker.and_then(|value| keys::decode_discarded(&value));
            order.tail_of = match tails::of_record(&*self.storage, log, seq, None).await.ok()? {
                Tail::None => None,
                Tail::After(message) => Some(message),
                Tail::Unknown => return None,
            };
        }
        Some(Box::new(order))
    }

    /// Returns an intact copy of a record's batch and the address of the replica that provided it.
    async fn fetch(
        &self,
        log: LogId,
        sequence: Sequence,
        replicas: &[Arc<str>],
        outages: &Outages,
    ) -> Result<(LogBatch, Arc<str>), RepairError> {
        let mut unreachable = false;
        for address in replicas {
            if outages.contains(address) {
                unreachable = true;
                continue;
            }
            let envelope = Some(self.ctx.envelope());
            let request = FetchRecordRequest { envelope, log: Some(log.into()), sequence: sequence.0 };
            let peer = Peer::new(address.clone(), TrafficClass::Calls);
            let until = CallOptions::until(Instant::now() + self.ctx.process.failure_timeout());
            match self.ctx.network.call(&peer, FETCH_RECORD, &request, until).await {
                Ok(response) => {
                    if let Some(batch) = intact_batch(response, log, sequence) {
                        return Ok((batch, address.clone()));
                    }
                }
                Err(status) => {
                    tracing::debug!(%address, %status, "failed to fetch a record from a replica");
                    outages.add(address);
                    unreachable = true;
                }
            }
        }
        Err(if unreachable { RepairError::Unreachable } else { RepairError::Lost })
    }

    /// Returns whether this record still exists on disk and refers to this payload.
    async fn has_payload(&self, (log, seq): (LogNo, Sequence), payload_ref: &PayloadRef) -> bool {
        let found = payloads::find_for_record(&*self.storage, log, seq).await;
        found.is_ok_and(|found| found.is_some_and(|found| found.number == payload_ref.number))
    }

    /// Returns an intact copy of a chunk and the address of the replica that provided it. A replica that
    /// responds with `NOT_FOUND` or `DATA_LOSS` counts as reachable.
    async fn fetch_chunk(
        &self,
        log: LogId,
        sequence: Sequence,
        payload_ref: &PayloadRef,
        chunk: u32,
        replicas: &[Arc<str>],
        outages: &Outages,
    ) -> Result<(Bytes, Arc<str>), RepairError> {
        let mut unreachable = false;
        for address in replicas {
            if outages.contains(address) {
                unreachable = true;
                continue;
            }
            let record = RecordAddress { log: Some(log.into()), sequence: sequence.0 };
            match payload_stream::fetch_chunk(&self.ctx, address, record, payload_ref, chunk).await {
                Ok(Some(bytes)) => return Ok((bytes, address.clone())),
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(%address, %error, "failed to fetch a chunk from a replica");
                    if !matches!(error.code(), Code::NotFound | Code::DataLoss) {
                        outages.add(address);
                        unreachable = true;
                    }
                }
            }
        }
        Err(if unreachable { RepairError::Unreachable } else { RepairError::Lost })
    }
}

/// Returns the batch of a response, if it is intact and contains the record `seq` of `log`.
fn intact_batch(response: FetchRecordResponse, log: LogId, seq: Sequence) -> Option<LogBatch> {
    let batch = LogBatch { first: Sequence(response.from), stored: response.batch? };
    let has_record = (Sequence::FIRST..=seq).contains(&batch.first) && seq < batch.end();
    let is_intact = TopicId(batch.stored.topic_id).bucket() == log.bucket && batch.stored.verify().is_ok();
    (has_record && is_intact).then_some(batch)
}

/// Runs a step of a repair on the worker.
pub(crate) fn on_input(store: &mut StoreState, input: RepairInput) {
    match input {
        RepairInput::Replicas { log, seq, order, reply } => {
            let is_kept = is_kept(store, &log, seq, order.as_deref());
            let _ = reply.send(is_kept.then(|| store.topology().source_addresses(log.bucket)));
        }
        RepairInput::Rewrite { log, log_no, order, batch, reply } => {
            if is_kept(store, &log, batch.last(), order.as_deref()) {
                store.batcher.rewrite(log_no, &batch, (log, reply));
            }
        }
        RepairInput::Repaired(log) => {
            if store.catalog.logs().get(log).is_some() {
                store.mark_grown(log);
            }
        }
    }
}

/// Returns `false` if a formerly durable record has expired together with the earlier messages of its batch, or was
/// dropped with its bucket or because it lay beyond its log's end. Its batch must not be written then, because nothing
/// would delete it again.
fn is_kept(store: &StoreState, log: &LogId, seq: Sequence, order: Option<&RunOnDisk>) -> bool {
    let is_trimmed = order.is_some_and(|order| {
        let markers = order.discarded.map(|marker| (order.first, marker)).into_iter().collect();
        store.catalog.first_to_keep(seq, &[(order.first, order.run)], &markers) > seq
            && order.tail_of.is_none_or(|(topic, id)| store.catalog.is_expired(topic, id))
    });
    !is_trimmed
        && store.catalog.holds(log.bucket)
        && store.catalog.logs().find(log).is_none_or(|log| seq < store.catalog.log(log).durable_end())
}
