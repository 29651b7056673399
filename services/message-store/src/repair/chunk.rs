//! Repairs an unreadable chunk of a large payload, in the same way as a record.

use std::sync::Arc;

use bytes::Bytes;
use trunkline_ordering::store::LogNo;
use trunkline_ports::Batch;
use trunkline_types::LogId;
use trunkline_wire::Code;
use trunkline_wire::internal::RecordAddress;

use super::{Inner, RepairError, Repairer};
use crate::handle::Input;
use crate::keys;
use crate::payloads::{self, PayloadRef, fetch};

impl Repairer {
    /// Repairs a chunk, and returns it once it is durable again.
    pub(crate) async fn repair_chunk(
        &self,
        at: (LogNo, u64),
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
        let replicas = inner.handle.request(|reply| Input::Replicas { log, seq: at.1, reply }).await;
        let replicas = replicas.ok().flatten().ok_or(RepairError::Deleted)?;
        let (bytes, from) =
            inner.fetch_chunk(log, at.1, payload_ref, chunk, &replicas).await.inspect_err(|error| {
                if *error == RepairError::Lost {
                    tracing::error!(%log, seq = at.1, chunk, "a chunk is corrupt on every replica");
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
        tracing::warn!(%log, seq = at.1, chunk, %from, "repaired an unreadable chunk from another replica");
        inner.metrics.repaired.inc();
        Ok(bytes)
    }

    /// Starts repairing a chunk in a background task.
    pub(crate) fn chunk_in_background(&self, at: (LogNo, u64), payload_ref: PayloadRef, chunk: u32) {
        let repairer = self.clone();
        let repair = async move {
            if let Err(error) = repairer.repair_chunk(at, &payload_ref, chunk).await {
                tracing::debug!(log = at.0.0, seq = at.1, chunk, %error, "failed to repair a chunk");
            }
        };
        self.0.ctx.process.spawn("store-repair", repair);
    }
}

impl Inner {
    /// Returns whether this record still exists on disk and refers to this payload.
    async fn has_payload(&self, (log, seq): (LogNo, u64), payload_ref: &PayloadRef) -> bool {
        let found = payloads::find_for_record(&*self.storage, log, seq).await;
        found.is_ok_and(|found| found.is_some_and(|found| found.number == payload_ref.number))
    }

    /// Returns an intact copy of a chunk and the address of the replica that provided it. A replica that
    /// responds with `NOT_FOUND` or `DATA_LOSS` counts as reachable.
    async fn fetch_chunk(
        &self,
        log: LogId,
        sequence: u64,
        payload_ref: &PayloadRef,
        chunk: u32,
        replicas: &[Arc<str>],
    ) -> Result<(Bytes, Arc<str>), RepairError> {
        let mut unreachable = false;
        for address in replicas {
            let record = RecordAddress { log: Some(log.into()), sequence };
            match fetch::fetch_chunk(&self.ctx, address, record, payload_ref, chunk).await {
                Ok(Some(bytes)) => return Ok((bytes, address.clone())),
                Ok(None) => {}
                Err(status) => {
                    tracing::debug!(%address, %status, "failed to fetch a chunk from a replica");
                    unreachable |= !matches!(status.code(), Code::NotFound | Code::DataLoss);
                }
            }
        }
        Err(if unreachable { RepairError::Unreachable } else { RepairError::Lost })
    }
}
