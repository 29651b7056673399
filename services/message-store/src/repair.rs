//! Repairs an unreadable or corrupt record by fetching it from another replica and writing it back. Repairs
//! run one at a time, so that a badly damaged disk overloads neither this store nor its peers.

mod chunk;

use std::collections::BTreeSet;
use std::sync::Arc;

use thiserror::Error;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;
use trunkline_ordering::store::LogNo;
use trunkline_ports::{CallOptions, NodeContext, Peer, ScanLimit, Storage, StorageError, TrafficClass};
use trunkline_types::limits::{DEFAULT_FAILURE_TIMEOUT, REPAIRS_WAITING_MAX};
use trunkline_types::{LogId, TopicId, checksum};
use trunkline_wire::internal::replication_service::FETCH_RECORD;
use trunkline_wire::internal::{FetchRecordRequest, Record};

use crate::handle::{Input, WorkerHandle};
use crate::keys::{self, LogRow};
use crate::metrics::Metrics;
use crate::worker::load;

/// The number of lost records to remember, so that each is logged once. Beyond this, a record may be logged
/// again.
const LOST_MAX: usize = 1_024;

/// The reason why a record or chunk could not be repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum RepairError {
    #[error("too many records are waiting for repair")]
    Busy,
    #[error("it is no longer stored here")]
    Deleted,
    /// No intact copy was found, but some replicas were unreachable.
    #[error("it cannot be read here, and not all other replicas can be reached")]
    Unreachable,
    #[error("it is corrupt on every replica")]
    Lost,
}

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
    lost: Mutex<BTreeSet<(LogNo, u64)>>,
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
    pub(crate) async fn repair(&self, log: LogNo, seq: u64) -> Result<Record, RepairError> {
        let inner = &*self.0;
        let _permit = inner.waiting.try_acquire().map_err(|_| RepairError::Busy)?;
        let mut lost = inner.lost.lock().await;
        // Another task may have repaired the record while this one waited for the lock.
        if let Ok(Some(record)) = read_intact(&*inner.storage, log, seq).await {
            return Ok(record);
        }
        let name = inner.log_id(log).await.ok_or(RepairError::Deleted)?;
        let replicas = inner.handle.request(|reply| Input::Replicas { log: name, seq, reply }).await;
        let replicas = replicas.ok().flatten().ok_or(RepairError::Deleted)?;
        match inner.fetch(name, seq, &replicas).await {
            Ok((record, from)) => {
                let at = (log, seq);
                let rewritten = |reply| Input::Rewrite { log: name, at, record: record.clone(), reply };
                inner.handle.request(rewritten).await.map_err(|_| RepairError::Deleted)?;
                tracing::warn!(log = %name, seq, %from, "repaired an unreadable record from another replica");
                inner.metrics.repaired.inc();
                lost.remove(&(log, seq));
                Ok(record)
            }
            Err(RepairError::Lost) => {
                if !lost.contains(&(log, seq)) {
                    tracing::error!(log = %name, seq, "a record is corrupt on every replica");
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
    pub(crate) async fn earliest(&self, topic: TopicId) -> Option<u64> {
        self.0.handle.request(|reply| Input::Earliest { topic, reply }).await.ok().flatten()
    }

    /// Returns whether an operator has allowed readers to skip this message if no replica has an intact copy.
    pub(crate) async fn is_declared_lost(&self, topic: TopicId, id: u64) -> bool {
        let below = self.0.handle.request(|reply| Input::DeclaredLostBelow { topic, reply }).await;
        below.is_ok_and(|below| id < below)
    }

    /// Starts repairing a record in a background task.
    pub(crate) fn in_background(&self, log: LogNo, seq: u64) {
        let repairer = self.clone();
        let repair = async move {
            if let Err(error) = repairer.repair(log, seq).await {
                tracing::debug!(log = log.0, seq, %error, "failed to repair a record");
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
        sequence: u64,
        replicas: &[Arc<str>],
    ) -> Result<(Record, Arc<str>), RepairError> {
        let mut unreachable = false;
        for address in replicas {
            let envelope = Some(self.ctx.envelope());
            let request = FetchRecordRequest { envelope, log: Some(log.into()), sequence };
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
}

fn is_intact(record: &Record, log: LogId) -> bool {
    checksum(&record.body) == record.checksum && TopicId(record.topic_id).bucket() == log.bucket
}

/// Reads a record from disk. Returns `None` if it is missing or corrupt. An I/O failure is an error, because
/// it does not prove corruption.
pub(crate) async fn read_intact(
    storage: &dyn Storage,
    log: LogNo,
    seq: u64,
) -> Result<Option<Record>, StorageError> {
    let (records, _) = load::records(storage, log, seq, seq + 1, ScanLimit::rows(1)).await?;
    Ok(records.into_iter().next())
}
