//! Repairs an unreadable or corrupt record or payload chunk by fetching it from another replica and writing it
//! back. Repairs run one at a time, so that a badly damaged disk overloads neither this store nor its peers.

pub(crate) mod input;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;
use trunkline_ordering::store::LogNo;
use trunkline_ports::{Batch, CallOptions, NodeContext, Peer, Storage, TrafficClass};
use trunkline_types::limits::{DEFAULT_FAILURE_TIMEOUT, REPAIRS_WAITING_MAX};
use trunkline_types::{LogId, MessageId, Sequence, TopicId, checksum};
use trunkline_wire::Code;
use trunkline_wire::internal::replication_service::FETCH_RECORD;
use trunkline_wire::internal::{FetchRecordRequest, Record, RecordAddress};

use self::input::RepairInput;
use crate::blobs::fetch;
use crate::disk::keys::{self, LogRow};
use crate::disk::payloads::{self, PayloadRef};
use crate::disk::rows;
use crate::error::RepairError;
use crate::handle::WorkerHandle;
use crate::metrics::Metrics;
use crate::read::input::ReadInput;
use crate::state::StoreState;

/// The number of lost records to remember, so that each is logged once. Beyond this, a record may be logged
/// again.
const LOST_MAX: usize = 1_024;

/// Repairs records and payload chunks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Repairer(Arc<Inner>);

struct Inner {
    ctx: NodeContext,
    handle: WorkerHandle,
    storage: Arc<dyn Storage>,
    metrics: Metrics,
    waiting: Semaphore,
    /// The records that are known to be lost. The lock also serializes repairs.
    lost: Mutex<BTreeSet<(LogNo, Sequence)>>,
}

impl std::fmt::Debug for Repairer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Repairer")
    }
}

impl Repairer {
    pub(crate) fn new(
        ctx: NodeContext,
        handle: WorkerHandle,
        storage: Arc<dyn Storage>,
        metrics: Metrics,
    ) -> Self {
        let (waiting, lost) = (Semaphore::new(REPAIRS_WAITING_MAX), Mutex::default());
        Self(Arc::new(Inner { ctx, handle, storage, metrics, waiting, lost }))
    }

    /// Repairs a record, and returns it once it is durable again.
    pub(crate) async fn repair(&self, log: LogNo, seq: Sequence) -> Result<Record, RepairError> {
        let inner = &*self.0;
        let _permit = inner.waiting.try_acquire().map_err(|_| RepairError::Busy)?;
        let mut lost = inner.lost.lock().await;
        // Another task may have repaired the record while this one waited for the lock.
        if let Ok(Some(record)) = rows::read_intact(&*inner.storage, log, seq).await {
            return Ok(record);
        }
        let name = inner.log_id(log).await.ok_or(RepairError::Deleted)?;
        let replicas = inner.handle.request(|reply| RepairInput::Replicas { log: name, seq, reply }).await;
        let replicas = replicas.ok().flatten().ok_or(RepairError::Deleted)?;
        match inner.fetch(name, seq, &replicas).await {
            Ok((record, from)) => {
                let at = (log, seq);
                let rewritten = |reply| RepairInput::Rewrite { log: name, at, record: record.clone(), reply };
                inner.handle.request(rewritten).await.map_err(|_| RepairError::Deleted)?;
                tracing::warn!(log = %name, %seq, %from, "repaired an unreadable record from another replica");
                inner.metrics.repaired.inc();
                lost.remove(&(log, seq));
                Ok(record)
            }
            Err(RepairError::Lost) => {
                if !lost.contains(&(log, seq)) {
                    tracing::error!(log = %name, %seq, "a record is corrupt on every replica");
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

    /// Returns whether an operator has allowed readers to skip this message if no replica has an intact copy.
    pub(crate) async fn is_declared_lost(&self, topic: TopicId, id: MessageId) -> bool {
        let below = self.0.handle.request(|reply| ReadInput::DeclaredLostBelow { topic, reply }).await;
        below.is_ok_and(|below| id < below)
    }

    /// Starts repairing a record in a background task.
    pub(crate) fn in_background(&self, log: LogNo, seq: Sequence) {
        let repairer = self.clone();
        let repair = async move {
            if let Err(error) = repairer.repair(log, seq).await {
                tracing::debug!(log = log.0, %seq, %error, "failed to repair a record");
            }
        };
        self.0.ctx.process.spawn("store-repair", repair);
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
        // A purged payload needs no repair.
        if !inner.has_payload(at, payload_ref).await {
            return Err(RepairError::Deleted);
        }
        let log = inner.log_id(at.0).await.ok_or(RepairError::Deleted)?;
        let replicas = inner.handle.request(|reply| RepairInput::Replicas { log, seq: at.1, reply }).await;
        let replicas = replicas.ok().flatten().ok_or(RepairError::Deleted)?;
        let (bytes, from) =
            inner.fetch_chunk(log, at.1, payload_ref, chunk, &replicas).await.inspect_err(|error| {
                if *error == RepairError::Lost {
                    tracing::error!(%log, seq = %at.1, chunk, "a chunk is corrupt on every replica");
                    inner.metrics.lost.inc();
                }
            })?;
        // Check again, because the fetch may have been slow. If the payload has been purged, a crash between
        // the write and the final check would leak the chunk.
        if !inner.has_payload(at, payload_ref).await {
            return Err(RepairError::Deleted);
        }
        let mut batch = Batch::new();
        batch.put(keys::CHUNKS, keys::chunk_key(payload_ref.number, chunk), bytes.clone());
        // A disk failure stops the process elsewhere.
        inner.storage.write(batch).await.map_err(|_| RepairError::Deleted)?;
        if !inner.has_payload(at, payload_ref).await {
            // The payload was purged during the write, so delete the chunk again.
            let mut batch = Batch::new();
            payloads::drop_chunks(&mut batch, payload_ref.number);
            let _ = inner.storage.write(batch).await;
            return Err(RepairError::Deleted);
        }
        tracing::warn!(%log, seq = %at.1, chunk, %from, "repaired an unreadable chunk from another replica");
        inner.metrics.repaired.inc();
        Ok(bytes)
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
    async fn log_id(&self, log: LogNo) -> Option<LogId> {
        let row = self.storage.get(keys::LOGS, keys::log_key(log)).await.ok().flatten()?;
        keys::decode(&row).map(|row: LogRow| row.name())
    }

    /// Returns an intact copy of a record and the address of the replica that provided it.
    async fn fetch(
        &self,
        log: LogId,
        sequence: Sequence,
        replicas: &[Arc<str>],
    ) -> Result<(Record, Arc<str>), RepairError> {
        let mut unreachable = false;
        for address in replicas {
            let envelope = Some(self.ctx.envelope());
            let request = FetchRecordRequest { envelope, log: Some(log.into()), sequence: sequence.0 };
            let peer = Peer::new(address.clone(), TrafficClass::Calls);
            let until = CallOptions::until(Instant::now() + DEFAULT_FAILURE_TIMEOUT);
            match self.ctx.network.call(&peer, FETCH_RECORD, &request, until).await {
                Ok(response) => {
                    if let Some(record) = response.record.filter(|record| is_intact(record, log)) {
                        return Ok((record, address.clone()));
                    }
                }
                Err(status) => {
                    tracing::debug!(%address, %status, "failed to fetch a record from a replica");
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
    ) -> Result<(Bytes, Arc<str>), RepairError> {
        let mut unreachable = false;
        for address in replicas {
            let record = RecordAddress { log: Some(log.into()), sequence: sequence.0 };
            match fetch::fetch_chunk(&self.ctx, address, record, payload_ref, chunk).await {
                Ok(Some(bytes)) => return Ok((bytes, address.clone())),
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(%address, %error, "failed to fetch a chunk from a replica");
                    unreachable |= !matches!(error.code(), Code::NotFound | Code::DataLoss);
                }
            }
        }
        Err(if unreachable { RepairError::Unreachable } else { RepairError::Lost })
    }
}

fn is_intact(record: &Record, log: LogId) -> bool {
    checksum(&record.body) == record.checksum && TopicId(record.topic_id).bucket() == log.bucket
}

/// Runs a step of a repair on the worker.
pub(crate) fn on_input(store: &mut StoreState, input: RepairInput) {
    match input {
        RepairInput::Replicas { log, seq, reply } => {
            let _ =
                reply.send(is_kept(store, &log, seq).then(|| store.topology().replica_addresses(log.bucket)));
        }
        RepairInput::Rewrite { log, at: (log_no, seq), record, reply } => {
            if is_kept(store, &log, seq) {
                store.batcher.rewrite(log_no, seq, &record, (log, reply));
            }
        }
    }
}

/// Returns `false` if a formerly durable record was dropped because it lay beyond its log's end.
fn is_kept(store: &StoreState, log: &LogId, seq: Sequence) -> bool {
    store.catalog.logs().find(log).is_none_or(|log| seq < store.catalog.log(log).durable_end())
}
