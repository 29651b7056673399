//! The network side of an `Append` stream. Applies admission control, passes a push server's records to the
//! worker, and sends back the results.

use futures::StreamExt as _;
use tokio::time::{Instant, timeout, timeout_at};
use trunkline_api::{Status, status};
use trunkline_rpc::process::{align_timer, failure_timeout};
use trunkline_rpc::{Receiver, Responder};
use trunkline_types::checksum;
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_wire::internal::{
    AppendRecord, AppendRequest, AppendResponse, AppendResult, Record, append_result,
};

use crate::append::input::AppendInput;
use crate::error::StoreError;
use crate::rpc_context::{RpcContext, first_request};
use crate::stream_queue::StreamRx;

/// Serves one push server's stream.
pub(crate) async fn serve(
    rpc: &RpcContext,
    mut requests: Receiver<AppendRequest>,
    responses: Responder<AppendResponse>,
) -> Result<(), StoreError> {
    let first = first_request(&mut requests).await?;
    rpc.ctx.check_sender(first.hello.as_ref())?;
    let hello_response = AppendResponse { hello: Some(rpc.ctx.envelope()), results: Vec::new() };
    send_response(&responses, &hello_response).await?;
    let (tx, mut rx) = rpc.handle.stream_queue();
    let stream = rpc.handle.next_stream_id();
    rpc.handle.send(AppendInput::Opened { stream, tx }).await?;
    tokio::select! {
        biased;
        ended = receive_appends(rpc, stream, first.records, &mut requests, &responses) => ended,
        ended = send_results(&mut rx, &responses) => ended,
    }
}

async fn receive_appends(
    rpc: &RpcContext,
    stream: u64,
    first: Vec<AppendRecord>,
    requests: &mut Receiver<AppendRequest>,
    responses: &Responder<AppendResponse>,
) -> Result<(), StoreError> {
    let mut records = first;
    loop {
        if !records.is_empty() {
            admit_records(rpc, stream, records, responses).await?;
        }
        match requests.next().await? {
            Some(request) => records = request.records,
            None => return Ok(()),
        }
    }
}

/// Applies admission control and queues the records for the worker. A record rejected here was neither
/// written nor replicated.
async fn admit_records(
    rpc: &RpcContext,
    stream: u64,
    mut records: Vec<AppendRecord>,
    responses: &Responder<AppendResponse>,
) -> Result<(), StoreError> {
    let mut rejected = Vec::new();
    records.retain(|append| {
        let matches_checksum = |record: &Record| checksum(&record.body) == record.checksum;
        let is_valid = append.record.as_ref().map_or(append.barrier.is_some(), matches_checksum);
        if !is_valid {
            rejected.push(rejection(
                append.tag,
                &not_stored(StoreError::Invalid("record.checksum", "does not match the body")),
            ));
        }
        is_valid
    });
    let bytes = records.iter().filter_map(|append| append.record.as_ref()).map(|r| r.body.len() + 64).sum();
    let permit = if rpc.space.allows_new(0) {
        rpc.handle.try_reserve_append(bytes).ok_or(StoreError::Overloaded("the store's append queue is full"))
    } else {
        Err(StoreError::DiskFull)
    };
    match permit {
        Ok(permit) if !records.is_empty() => {
            rpc.handle.send(AppendInput::Append { stream, records, permit }).await?;
        }
        Ok(_) => {}
        Err(error) => {
            let status = not_stored(error);
            rejected.extend(records.iter().map(|append| rejection(append.tag, &status)));
        }
    }
    if rejected.is_empty() {
        return Ok(());
    }
    send_response(responses, &AppendResponse { hello: None, results: rejected }).await
}

fn not_stored(error: StoreError) -> Status {
    error.not_stored().into()
}

fn rejection(tag: u64, status: &Status) -> AppendResult {
    let error = status::to_message(status);
    AppendResult { tag, kind: Some(append_result::Kind::Rejected(error)) }
}

/// Sends the worker's results to the push server, and heartbeats when there are none.
async fn send_results(
    rx: &mut StreamRx<AppendResponse>,
    responses: &Responder<AppendResponse>,
) -> Result<(), StoreError> {
    loop {
        match timeout_at(align_timer(Instant::now() + HEARTBEAT_INTERVAL), rx.next()).await {
            Ok(Some(response)) => send_response(responses, &response).await?,
            Ok(None) => {
                return Err(StoreError::SlowCaller);
            }
            Err(_) => send_response(responses, &AppendResponse::default()).await?,
        }
    }
}

async fn send_response(
    responses: &Responder<AppendResponse>,
    response: &AppendResponse,
) -> Result<(), StoreError> {
    Ok(timeout(failure_timeout(), responses.send(response)).await??)
}
