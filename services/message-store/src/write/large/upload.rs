//! Receives a large payload from a push server, and acknowledges each chunk once it is durable.

use std::num::NonZeroU64;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use trunkline_cluster::stream::StreamError;
use trunkline_rpc::process::failure_timeout;
use trunkline_rpc::{Process, Receiver, Responder};
use trunkline_types::limits::{DEADLINE_MAX, PAYLOAD_IDLE_MAX};
use trunkline_types::{TopicId, checksum};
use trunkline_wire::convert::chunked_payload::{check_sizes, count, length};
use trunkline_wire::internal::{MessageAddress, UploadRequest, UploadResponse};

use crate::disk::chunks::ChunkWriter;
use crate::disk::keys::PayloadNo;
use crate::error::StoreError;
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{AppendInput, PayloadInput, UploadHeader};
use crate::rpc_context::{RpcContext, Workers, first_request};
use crate::write::large::serve::open_by_message;

/// How long a complete upload waits for its record.
const RECORD_TIMEOUT: Duration = DEADLINE_MAX;

/// Notifies the worker when the upload stream ends for any reason, so that a payload without a record is
/// deleted.
pub(crate) struct UploadGuard {
    handle: WorkerHandle,
    process: Process,
    pub(crate) upload: PayloadNo,
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        let (handle, upload) = (self.handle.clone(), self.upload);
        let notify = async move {
            // Sending fails only if the process is shutting down. The next start then deletes the payload.
            let _ = handle.send(PayloadInput::UploadClosed { upload }).await;
        };
        self.process.spawn("store-upload-gone", notify);
    }
}

/// Handles an `UPLOAD` call until the caller closes the stream. All errors occur before a record is appended.
pub(crate) async fn serve(
    workers: &Workers,
    mut requests: Receiver<UploadRequest>,
    responses: Responder<UploadResponse>,
) -> Result<(), StoreError> {
    let first = first_request(&mut requests).await?;
    let rpc = workers.of_topic(first.topic_id);
    rpc.ctx.check_sender(first.hello.as_ref())?;
    check_sizes(first.bytes, first.chunk_bytes)
        .map_err(|malformed| StoreError::from(malformed).not_stored())?;
    if !rpc.space.allows_new(first.bytes) {
        return Err(StoreError::DiskFull.not_stored());
    }
    let (topic, principal) = (TopicId(first.topic_id), NonZeroU64::new(first.principal_tag));
    let header = UploadHeader { topic, principal, bytes: first.bytes, chunk_bytes: first.chunk_bytes };
    let upload = rpc.handle.request(|reply| AppendInput::BeginUpload { header, reply }).await?;
    let upload = upload.map_err(StoreError::not_stored)?;
    let _guard = UploadGuard { handle: rpc.handle.clone(), process: rpc.ctx.process.clone(), upload };
    send_response(&responses, UploadResponse { upload: upload.0, written: 0 }).await?;
    let chunks = receive_chunks(rpc, header, upload, &mut requests, &responses).await?;
    let written = u32::try_from(chunks.len()).unwrap_or(u32::MAX);
    rpc.handle.send(PayloadInput::UploadDone { upload, chunks }).await?;
    send_response(&responses, UploadResponse { upload: 0, written }).await?;
    // The caller closes the stream once it has the record's result or gives up.
    let _ = timeout(RECORD_TIMEOUT, requests.next()).await;
    Ok(())
}

/// Copies the payload of a message on this store into a new upload for `topic`. The caller must queue the record
/// before it drops the result.
pub(crate) async fn copy_local(
    rpc: &RpcContext,
    from: MessageAddress,
    topic: TopicId,
) -> Result<UploadGuard, StoreError> {
    let reader = open_by_message(rpc, from).await?;
    let payload = &reader.descriptor;
    let header =
        UploadHeader { topic, principal: None, bytes: payload.bytes, chunk_bytes: payload.chunk_bytes };
    let upload = rpc.handle.request(|reply| AppendInput::BeginUpload { header, reply }).await??;
    let guard = UploadGuard { handle: rpc.handle.clone(), process: rpc.ctx.process.clone(), upload };
    let mut chunks = ChunkWriter::new(rpc.chunk_disk.clone(), upload, 0);
    for index in 0..payload.count() {
        chunks.push(reader.read(rpc, index).await?);
        chunks.next_written().await.map_err(|error| rpc.on_write_error(error))?;
    }
    rpc.handle.send(PayloadInput::UploadDone { upload, chunks: payload.chunks.clone() }).await?;
    Ok(guard)
}

/// Receives and writes all chunks. Returns their checksums once they are durable.
async fn receive_chunks(
    rpc: &RpcContext,
    header: UploadHeader,
    upload: PayloadNo,
    requests: &mut Receiver<UploadRequest>,
    responses: &Responder<UploadResponse>,
) -> Result<Vec<u64>, StoreError> {
    let total = count(header.bytes, header.chunk_bytes);
    let mut chunks = ChunkWriter::new(rpc.chunk_disk.clone(), upload, 0);
    let mut checksums = Vec::new();
    let mut idle_at = Instant::now() + PAYLOAD_IDLE_MAX;
    while chunks.written() < total {
        let ahead = chunks.next() - chunks.written();
        let may_receive = chunks.next() < total && ahead < trunkline_types::limits::UPLOAD_CHUNKS_AHEAD;
        tokio::select! {
            biased;
            written = chunks.next_written() => {
                let written = written.map_err(|error| rpc.on_write_error(error))?;
                idle_at = Instant::now() + PAYLOAD_IDLE_MAX;
                if written < total {
                    send_response(responses, UploadResponse { upload: 0, written }).await?;
                }
            }
            request = timeout_at(idle_at, requests.next()), if may_receive => {
                let request = request??.ok_or(StreamError::Closed)?;
                idle_at = Instant::now() + PAYLOAD_IDLE_MAX;
                let next = chunks.next();
                let expected = length(header.bytes, header.chunk_bytes, next);
                let is_valid = request.chunk.len() as u64 == expected
                    && checksum(&request.chunk) == request.checksum;
                if !is_valid {
                    return Err(StoreError::InvalidChunk(next));
                }
                checksums.push(request.checksum);
                chunks.push(request.chunk);
            }
        }
    }
    Ok(checksums)
}

async fn send_response(
    responses: &Responder<UploadResponse>,
    response: UploadResponse,
) -> Result<(), StoreError> {
    Ok(timeout(failure_timeout(), responses.send(&response)).await??)
}
