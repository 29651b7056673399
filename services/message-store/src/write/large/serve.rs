//! Serves a large payload chunk by chunk, limited by the caller's credit. Chunks of a payload that is still
//! arriving are forwarded as they become durable.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use trunkline_ordering::store::LogNo;
use trunkline_rpc::process::failure_timeout;
use trunkline_rpc::{Receiver, Responder};
use trunkline_types::compaction::Compaction;
use trunkline_types::limits::{DEADLINE_MAX, HEARTBEAT_INTERVAL};
use trunkline_types::{Bucket, LogId, MessageId, NodeId, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{
    ChunkedPayload, MessageAddress, ReadPayloadRequest, ReadPayloadResponse, ReadRequest, RecordAddress,
    read_payload_request,
};

use crate::convert;
use crate::disk::chunks::STALLED_AFTER;
use crate::disk::payloads::{self, PayloadRef};
use crate::error::{RepairError, StoreError};
use crate::mailbox::input::{PayloadInput, PayloadLocation, ReadInput, ReplicationInput};
use crate::read::archived::Objects;
use crate::read::cold;
use crate::read::compacted::CompactedLog;
use crate::rpc_context::{RpcContext, Workers, first_request};

/// A payload that is being served.
pub(crate) struct PayloadReader {
    pub(crate) descriptor: Arc<ChunkedPayload>,
    /// The record and its payload on this store's disk. `None` if the message is archived.
    local: Option<((LogNo, Sequence), PayloadRef)>,
    /// The number of durable chunks, or `None` if the payload is complete.
    durable_chunks: Option<watch::Receiver<u32>>,
    /// Set for reads by message ID, which come from pop servers. Those continue in the archive, and repair a corrupt chunk before
    /// responding.
    message: Option<(TopicId, MessageId)>,
}

/// Handles a `READ_PAYLOAD` call.
pub(crate) async fn serve(
    workers: &Workers,
    mut requests: Receiver<ReadPayloadRequest>,
    responses: Responder<ReadPayloadResponse>,
) -> Result<(), StoreError> {
    let first = first_request(&mut requests).await?;
    let rpc = match &first.target {
        Some(read_payload_request::Target::Record(address)) => workers.of_log(address.log),
        Some(read_payload_request::Target::Message(address)) => workers.of_topic(address.topic_id),
        None => workers.any(),
    };
    let caller = NodeId(rpc.ctx.check_sender(first.hello.as_ref())?.node);
    let (mut reader, limited) = match first.target.ok_or(Malformed("target"))? {
        read_payload_request::Target::Record(RecordAddress { log, sequence }) => {
            let (log, seq) = (convert::log_id(log)?, Sequence(number(sequence, "sequence")?));
            (open_by_record(rpc, log, seq).await?, limited_bucket(rpc, caller, log, seq).await?)
        }
        read_payload_request::Target::Message(address) => {
            let deadline = rpc.archive_deadline();
            if !first.uncommitted {
                let id = MessageId(number(address.message_id, "message_id")?);
                rpc.check_committed(TopicId(address.topic_id), id, deadline).await?;
            }
            (open_by_message_until(rpc, address, Some(deadline)).await?, None)
        }
    };
    let payload = Some((*reader.descriptor).clone());
    send_response(&responses, &ReadPayloadResponse { payload, chunk: Bytes::new() }).await?;
    let mut credit = first.credit;
    for next in first.first_chunk..reader.descriptor.count() {
        while credit == 0 {
            let more = timeout(DEADLINE_MAX, requests.next()).await??;
            let Some(more) = more else { return Ok(()) };
            credit = credit.saturating_add(more.credit);
        }
        credit -= 1;
        reader.wait_for(next, &responses).await?;
        let chunk = reader.read(rpc, next).await?;
        while let Some(bucket) = limited
            && !rpc.copy_limit.acquire(caller, bucket, chunk.len()).await
        {
            send_response(&responses, &ReadPayloadResponse::default()).await?;
        }
        rpc.metrics.payload_bytes.inc_by(chunk.len() as u64);
        send_response(&responses, &ReadPayloadResponse { payload: None, chunk }).await?;
    }
    Ok(())
}

/// Returns the record's bucket if the rate limit of a change applies, because `node` is a learner and the record is old.
async fn limited_bucket(
    rpc: &RpcContext,
    node: NodeId,
    log: LogId,
    seq: Sequence,
) -> Result<Option<Bucket>, StoreError> {
    let is_limited = rpc.copy_limit.applies_to(node, log.bucket)
        && rpc.handle.request(|reply| ReplicationInput::IsOld { node, log, seq, reply }).await?;
    Ok(is_limited.then_some(log.bucket))
}

async fn open_by_record(rpc: &RpcContext, log: LogId, seq: Sequence) -> Result<PayloadReader, StoreError> {
    let log = match rpc.handle.request(|reply| PayloadInput::LocatePayload { log, seq, reply }).await? {
        Some(PayloadLocation::InFlight { log, payload_ref, durable_chunks }) => {
            let reader = PayloadReader::local((log, seq), payload_ref);
            return Ok(PayloadReader { durable_chunks: Some(durable_chunks), ..reader });
        }
        Some(PayloadLocation::OnDisk(log)) => log,
        None => find_closed_log(rpc, &log, seq).await?.ok_or(StoreError::PayloadNotFound)?,
    };
    let payload_ref = payloads::find_for_record(&*rpc.storage, log, seq).await?;
    Ok(PayloadReader::local((log, seq), payload_ref.ok_or(StoreError::PayloadNotFound)?))
}

async fn find_closed_log(rpc: &RpcContext, log: &LogId, seq: Sequence) -> Result<Option<LogNo>, StoreError> {
    let located = cold::locate_closed(&*rpc.storage, log).await?;
    Ok(located.filter(|location| seq < location.durable).map(|location| location.log))
}

/// Looks up a payload in the index or the archive. Returns `NOT_FOUND` if the message is not readable here.
pub(crate) async fn open_by_message(
    rpc: &RpcContext,
    address: MessageAddress,
) -> Result<PayloadReader, StoreError> {
    open_by_message_until(rpc, address, None).await
}

/// Like [`open_by_message`], but waits for an object store only until `archive_deadline`.
async fn open_by_message_until(
    rpc: &RpcContext,
    address: MessageAddress,
    archive_deadline: Option<Instant>,
) -> Result<PayloadReader, StoreError> {
    let (topic, id) = (TopicId(address.topic_id), MessageId(number(address.message_id, "message_id")?));
    rpc.diverged.check(topic.bucket())?;
    let message = Some((topic, id));
    // The archive comes second, because an upload can overtake the lookup on disk.
    let error = match open_on_disk(rpc, topic, id).await {
        Ok(reader) => return Ok(PayloadReader { message, ..reader }),
        Err(error) => error,
    };
    let payload = Box::pin(Objects::new(rpc, topic, archive_deadline).payload(id)).await?.ok_or(error)?;
    Ok(PayloadReader { descriptor: Arc::new(payload), local: None, durable_chunks: None, message })
}

async fn open_on_disk(rpc: &RpcContext, topic: TopicId, id: MessageId) -> Result<PayloadReader, StoreError> {
    let not_here = || StoreError::MessageNotFound(id);
    let at = match locate_record(rpc, topic, id).await? {
        Some(at) => at,
        None => {
            let covers = |compaction: &Compaction| (compaction.earliest..compaction.below).contains(&id);
            let compaction = rpc.compaction(topic).await?.filter(covers).ok_or_else(not_here)?;
            let (position, kept) = CompactedLog::new(rpc, topic, compaction).find(id).await?;
            if kept.is_none_or(|kept| kept.id != id) {
                return Err(not_here());
            }
            locate_record(rpc, topic.compacted_log(), position).await?.ok_or(StoreError::NotIndexed(id))?
        }
    };
    let payload_ref = payloads::find_for_record(&*rpc.storage, at.0, at.1).await?;
    Ok(PayloadReader::local(at, payload_ref.ok_or(StoreError::NotLarge(id))?))
}

/// Returns the record of a message in a topic's own log, or `None` if it is not readable there.
async fn locate_record(
    rpc: &RpcContext,
    topic: TopicId,
    id: MessageId,
) -> Result<Option<(LogNo, Sequence)>, StoreError> {
    let runs = rpc.handle.request(|reply| ReadInput::LocateMessage { topic, id, reply }).await??;
    let Some(runs) = runs else { return Ok(None) };
    let request = ReadRequest { topic_id: topic.0, from: id.0, max_messages: 1, ..ReadRequest::default() };
    let runs = cold::find_index_runs(&*rpc.storage, &request, id + 1, 1, runs).await?;
    let run = runs.into_iter().find(|run| run.first <= id && id < run.end());
    Ok(run.map(|run| (run.log, run.seq_of(id))))
}

impl PayloadReader {
    fn local(at: (LogNo, Sequence), payload_ref: PayloadRef) -> Self {
        Self {
            descriptor: payload_ref.descriptor.clone(),
            local: Some((at, payload_ref)),
            durable_chunks: None,
            message: None,
        }
    }

    /// Waits until `chunk` is durable here, sending heartbeats. Fails if the payload stalls or is dropped.
    async fn wait_for(
        &mut self,
        chunk: u32,
        responses: &Responder<ReadPayloadResponse>,
    ) -> Result<(), StoreError> {
        let Some(durable_chunks) = &mut self.durable_chunks else { return Ok(()) };
        let mut progress_at = Instant::now();
        while *durable_chunks.borrow_and_update() <= chunk {
            match timeout(HEARTBEAT_INTERVAL, durable_chunks.changed()).await {
                Ok(Ok(())) => progress_at = Instant::now(),
                Ok(Err(_)) if *durable_chunks.borrow() > chunk => return Ok(()),
                Ok(Err(_)) => return Err(StoreError::PayloadNotFound),
                Err(_) if progress_at.elapsed() >= STALLED_AFTER => {
                    return Err(StoreError::PayloadStalled);
                }
                Err(_) => send_response(responses, &ReadPayloadResponse::default()).await?,
            }
        }
        Ok(())
    }

    pub(crate) async fn read(&self, rpc: &RpcContext, next: u32) -> Result<Bytes, StoreError> {
        if let Some((_, payload_ref)) = &self.local
            && let Some(bytes) = payloads::read_chunk(&*rpc.storage, payload_ref, next).await
        {
            return Ok(bytes);
        }
        if let Some((topic, id)) = self.message
            && let Some(bytes) = Box::pin(Objects::new(rpc, topic, None).chunk(id, next)).await?
        {
            return Ok(bytes);
        }
        let (at, payload_ref) = self.local.as_ref().ok_or(StoreError::PayloadNotFound)?;
        if self.message.is_none() {
            // The calling store can use another replica, so repair the chunk in the background.
            rpc.repairer.chunk_in_background(*at, payload_ref.clone(), next);
            return Err(StoreError::ChunkUnreadable(next));
        }
        let repaired = rpc.repairer.repair_chunk(*at, payload_ref, next).await;
        repaired.map_err(|error| match error {
            RepairError::Deleted => StoreError::PayloadNotFound,
            error => StoreError::Repair(format!("chunk {next} of a payload"), error),
        })
    }
}

async fn send_response(
    responses: &Responder<ReadPayloadResponse>,
    response: &ReadPayloadResponse,
) -> Result<(), StoreError> {
    Ok(timeout(failure_timeout(), responses.send(response)).await??)
}
