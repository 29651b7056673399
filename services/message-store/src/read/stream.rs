//! The network side of a `Reads` stream. Passes a pop server's reads to the worker and sends back the
//! results, reading from disk if necessary. Both sides send heartbeats when idle, and close the stream after
//! the failure timeout. A pop server waits for a store whose heartbeats arrive, unless they report a stalled disk.

use std::sync::atomic::Ordering;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use trunkline_api::status;
use trunkline_cluster::stream::{Inbound, Outbound, StreamError, accept};
use trunkline_rpc::{Receiver, Responder};
use trunkline_wire::internal::{
    ReadResponse, ReadResult, ReadsRequest, ReadsResponse, TaggedRead, read_result,
};

use crate::error::StoreError;
use crate::mailbox::input::{PreparedRead, ReadInput, ReadLookup};
use crate::mailbox::stream_queue::StreamRx;
use crate::read::complete::Attempt;
use crate::rpc_context::{RpcContext, Workers};

/// Serves one pop server's stream.
pub(crate) async fn serve(
    workers: &Workers,
    requests: Receiver<ReadsRequest>,
    responses: Responder<ReadsResponse>,
) -> Result<(), StoreError> {
    let (mut outbound, inbound, first) = accept(requests, responses).await?;
    let rpc = workers.named_by(first.hello);
    let sender = *rpc.ctx.check_sender(first.hello.as_ref())?;
    let hello_response = ReadsResponse { hello: Some(rpc.ctx.envelope()), ..ReadsResponse::default() };
    outbound.send(&hello_response).await?;
    let (tx, rx) = rpc.handle.stream_queue();
    let stream = rpc.handle.next_stream_id();
    rpc.handle.send(ReadInput::Opened { stream, tx }).await?;
    tokio::select! {
        biased;
        error = rpc.ctx.until_too_old(sender) => Err(error.into()),
        ended = receive_requests(rpc, stream, first, inbound) => ended,
        ended = send_results(rpc, stream, rx, outbound) => ended,
    }
}

async fn receive_requests(
    rpc: &RpcContext,
    stream: u64,
    first: ReadsRequest,
    mut inbound: Inbound<ReadsRequest>,
) -> Result<(), StoreError> {
    let mut request = first;
    loop {
        let ReadsRequest { reads, cancelled, received_bytes, .. } = request;
        if !reads.is_empty() || !cancelled.is_empty() || received_bytes > 0 {
            rpc.handle.send(ReadInput::Reads { stream, reads, cancelled, received_bytes }).await?;
        }
        request = match inbound.next().await {
            Err(StreamError::Closed) => return Ok(()),
            next => next?,
        };
    }
}

async fn send_results(
    rpc: &RpcContext,
    stream: u64,
    mut rx: StreamRx<Vec<PreparedRead>>,
    mut outbound: Outbound<ReadsResponse>,
) -> Result<(), StoreError> {
    // The flow-control window bounds the number of these reads.
    let mut from_disk = FuturesUnordered::new();
    // The store's number of finished disk reads, and the time since which this stream has waited for it to change.
    let (mut finished, mut waiting_since) = (0, Instant::now());

    loop {
        let (mut response, was_idle, mut is_heartbeat_due) =
            (ReadsResponse::default(), from_disk.is_empty(), false);
        let (mut is_from_disk, mut blocks) = (false, Vec::new());
        tokio::select! {
            biased;
            Some(result) = from_disk.next() => {
                is_from_disk = true;
                response.results.extend(result);
            }
            ready = rx.next() => {
                let Some(ready) = ready else { return Ok(()) };
                for read in ready {
                    match read.lookup {
                        Ok(ReadLookup::Ready(found)) => {
                            blocks.extend(read.blocks);
                            response.results.push(read_result(read.tag, read.counted_bytes, Ok(found)));
                        }
                        Ok(_) => from_disk.push(read_from_disk(rpc, stream, read)),
                        Err(error) => response.results.push(read_result(read.tag, 0, Err(error))),
                    }
                }
            }
            () = outbound.heartbeat_due() => is_heartbeat_due = true,
        }
        let finished_now = rpc.finished_reads.load(Ordering::Relaxed);
        if was_idle || finished_now != finished {
            (finished, waiting_since) = (finished_now, Instant::now());
        }
        response.disk_stalled = waiting_since.elapsed() >= rpc.ctx.process.failure_timeout();
        response.disk_slow = rpc.ctx.load.disk().is_slow();
        if (is_from_disk && !response.results.is_empty()) || !blocks.is_empty() {
            // Encoding copies the small batches out of the blocks and the disk's read buffers, which the reader's cache would keep alive.
            outbound.send(&response).await?;
        } else if is_heartbeat_due || !response.results.is_empty() {
            outbound.send_owned(response).await?;
        }
    }
}

/// Returns `None` if the messages have been archived since their lookup. The worker then starts the read again, because a wait for an
/// object store must not hold its permit and its share of the window.
async fn read_from_disk(rpc: &RpcContext, stream: u64, read: PreparedRead) -> Option<ReadResult> {
    let PreparedRead { tag, request, counted_bytes, mut lookup, disk_permit: _permit, span: _span, .. } =
        read;
    let found = loop {
        match lookup {
            Ok(ReadLookup::Archived { .. }) => break None,
            Ok(on_disk) => match rpc.attempt_read(&request, on_disk, None).await {
                Ok(Attempt::Finished(found)) => break Some(Ok(found.response)),
                Ok(Attempt::Moved(moved)) => lookup = Ok(moved),
                Err(error) => break Some(Err(error)),
            },
            Err(error) => break Some(Err(error)),
        }
    };
    rpc.finished_reads.fetch_add(1, Ordering::Relaxed);
    if found.is_none() {
        let read = Box::new(TaggedRead { tag, read: Some(request), ..TaggedRead::default() });
        let _stopped = rpc.handle.send(ReadInput::Overtaken { stream, read, counted_bytes }).await;
    }
    found.map(|found| read_result(tag, counted_bytes, found))
}

fn read_result(tag: u64, counted_bytes: u64, found: Result<ReadResponse, StoreError>) -> ReadResult {
    let kind = match found {
        Ok(found) => read_result::Kind::Read(found),
        Err(error) => read_result::Kind::Failed(status::to_message(&error.into())),
    };
    ReadResult { tag, counted_bytes, kind: Some(kind) }
}
