//! The network side of a `Reads` stream. Passes a pop server's reads to the worker and sends back the
//! results, reading from disk if necessary. Both sides send heartbeats when idle, and close the stream after
//! the failure timeout.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until, timeout};
use trunkline_cluster::stream::StreamError;
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{Receiver, Responder};
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_wire::internal::{ReadResponse, ReadResult, ReadsRequest, ReadsResponse, read_result};
use trunkline_wire::status;

use crate::error::StoreError;
use crate::read::input::{PreparedRead, ReadInput, ReadLookup};
use crate::rpc_context::RpcContext;
use crate::stream_queue::StreamRx;

/// Serves one pop server's stream.
pub(crate) async fn serve(
    rpc: &RpcContext,
    mut requests: Receiver<ReadsRequest>,
    responses: Responder<ReadsResponse>,
) -> Result<(), StoreError> {
    let first = timeout(CONNECT_TIMEOUT, requests.next()).await??;
    let first = first.ok_or(StreamError::Closed)?;
    let mut map = rpc.ctx.map.clone();
    let version = map.borrow().version;
    rpc.ctx.check_envelope(first.hello.as_ref())?;
    let hello_response = ReadsResponse { hello: Some(rpc.ctx.envelope()), results: Vec::new() };
    send(&responses, &hello_response).await?;
    let (tx, mut rx) = rpc.handle.stream_queue();
    let stream = rpc.handle.next_stream_id();
    rpc.handle.send(ReadInput::Opened { stream, tx }).await?;
    let changed = map.wait_for(|now| now.version != version);
    tokio::select! {
        biased;
        // This store's buckets may have changed, so make the pop server reconnect using the new map.
        Ok(_) = changed => Err(StoreError::MapChanged),
        ended = receive_requests(rpc, stream, first, &mut requests) => ended,
        ended = send_results(rpc, &mut rx, &responses) => ended,
    }
}

async fn receive_requests(
    rpc: &RpcContext,
    stream: u64,
    first: ReadsRequest,
    requests: &mut Receiver<ReadsRequest>,
) -> Result<(), StoreError> {
    let mut request = first;
    loop {
        let ReadsRequest { reads, cancelled, received_bytes, .. } = request;
        if !reads.is_empty() || !cancelled.is_empty() || received_bytes > 0 {
            rpc.handle.send(ReadInput::Reads { stream, reads, cancelled, received_bytes }).await?;
        }
        let next = timeout(failure_timeout(), requests.next()).await??;
        let Some(next) = next else { return Ok(()) };
        request = next;
    }
}

async fn send_results(
    rpc: &RpcContext,
    rx: &mut StreamRx<Vec<PreparedRead>>,
    responses: &Responder<ReadsResponse>,
) -> Result<(), StoreError> {
    // The flow-control window bounds the number of these reads.
    let mut from_disk = FuturesUnordered::new();
    let mut heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
    loop {
        let mut response = ReadsResponse::default();
        tokio::select! {
            biased;
            Some(result) = from_disk.next() => response.results.push(result),
            ready = rx.next() => {
                let Some(ready) = ready else { return Ok(()) };
                for read in ready {
                    match read.lookup {
                        Ok(ReadLookup::Cold { .. }) => from_disk.push(read_from_disk(rpc, read)),
                        Ok(ReadLookup::Ready(found)) => {
                            response.results.push(read_result(read.tag, read.counted_bytes, Ok(found)));
                        }
                        Err(error) => response.results.push(read_result(read.tag, 0, Err(error))),
                    }
                }
            }
            () = sleep_until(heartbeat_at) => {}
        }
        if response.results.is_empty() && Instant::now() < heartbeat_at {
            continue;
        }
        send(responses, &response).await?;
        heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
    }
}

async fn read_from_disk(rpc: &RpcContext, read: PreparedRead) -> ReadResult {
    let PreparedRead { tag, request, counted_bytes, lookup, disk_permit: _permit, span: _span } = read;
    let found = match lookup {
        Ok(lookup) => rpc.complete_read(&request, lookup).await,
        Err(error) => Err(error),
    };
    read_result(tag, counted_bytes, found)
}

fn read_result(tag: u64, counted_bytes: u64, found: Result<ReadResponse, StoreError>) -> ReadResult {
    let kind = match found {
        Ok(found) => read_result::Kind::Read(found),
        Err(error) => read_result::Kind::Failed(status::to_message(&error.into())),
    };
    ReadResult { tag, counted_bytes, kind: Some(kind) }
}

async fn send(responses: &Responder<ReadsResponse>, response: &ReadsResponse) -> Result<(), StoreError> {
    Ok(timeout(failure_timeout(), responses.send(response)).await??)
}
