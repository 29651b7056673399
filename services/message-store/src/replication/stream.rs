//! The network side of a replication stream. The follower opens the stream and the source serves it. Both
//! send heartbeats when idle, and close the stream after the failure timeout.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use trunkline_cluster::stream::StreamError;
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, NodeContext, Peer, Receiver, Responder, Sender, TrafficClass};
use trunkline_runtime::Backoff;
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_types::{NodeId, checksum};
use trunkline_wire::alias::{AliasDecoder, AliasEncoder};
use trunkline_wire::internal::replication_service::REPLICATE;
use trunkline_wire::internal::{Envelope, ReplicateRequest, ReplicateResponse};
use trunkline_wire::{Code, Message as _};

use crate::error::{StoreError, TransferError};
use crate::handle::WorkerHandle;
use crate::replication::input::ReplicationInput;
use crate::rpc_context::{RpcContext, first_request};
use crate::stream_queue::StreamRx;

const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Replicates from one store, reconnecting with backoff, until the task is aborted or the worker stops.
pub(crate) async fn replicate(ctx: NodeContext, handle: WorkerHandle, node: NodeId, address: Arc<str>) {
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    loop {
        let mut opened = None;
        if let Err(error) = replicate_once(&ctx, &handle, node, &address, &mut opened).await {
            if error.code() == Code::DataLoss {
                tracing::warn!(%node, %error, "closing the replication stream because of corrupt data");
            } else {
                tracing::debug!(%node, %error, "the replication stream from a source has ended");
            }
        }
        if let Some(opened) = opened {
            backoff.reset_if_stable(opened.elapsed());
        }
        if handle.send(ReplicationInput::SourceDisconnected { node }).await.is_err() {
            return;
        }
        backoff.wait(&ctx.process).await;
    }
}

/// Runs one replication stream until it ends. Sets `opened` when the handshake succeeds.
async fn replicate_once(
    ctx: &NodeContext,
    handle: &WorkerHandle,
    node: NodeId,
    address: &Arc<str>,
    opened: &mut Option<Instant>,
) -> Result<(), TransferError> {
    let peer = Peer::new(address.clone(), TrafficClass::Replication);
    let opening = ctx.network.open(&peer, REPLICATE, CallOptions::default());
    let (sender, mut receiver) = timeout(CONNECT_TIMEOUT, opening).await??;
    let hello = ReplicateRequest { hello: Some(ctx.envelope()), ..ReplicateRequest::default() };
    send_request(&sender, &hello).await?;
    let first = timeout(CONNECT_TIMEOUT, receiver.next()).await??.ok_or(StreamError::Closed)?;
    ctx.check_envelope(first.hello.as_ref())?;
    let Some(hello) = first.hello.as_ref().filter(|hello| hello.node == node.0) else {
        return Err(StreamError::WrongNode.into());
    };
    let incarnation = hello.incarnation();
    let (tx, mut rx) = handle.stream_queue();
    let stream = handle.next_stream_id();
    handle.send(ReplicationInput::SourceConnected { node, incarnation, stream, tx }).await?;
    *opened = Some(Instant::now());
    tokio::select! {
        biased;
        ended = receive_responses(handle, node, stream, &mut receiver) => ended,
        ended = send_requests(&mut rx, &sender) => ended,
    }
}

async fn receive_responses(
    handle: &WorkerHandle,
    node: NodeId,
    stream: u64,
    receiver: &mut Receiver<ReplicateResponse>,
) -> Result<(), TransferError> {
    let mut aliases = AliasDecoder::default();
    loop {
        let frame = timeout(failure_timeout(), receiver.next()).await??;
        let Some(mut frame) = frame else { return Ok(()) };
        aliases.decode(&mut frame)?;
        let bytes = frame.encoded_len();
        let mut records = frame.records.iter().flat_map(|log| &log.records);
        if records.any(|record| checksum(&record.body) != record.checksum) {
            return Err(TransferError::Corrupt("a record does not match its checksum"));
        }
        if bytes > 0 {
            let permit = handle.reserve_replication(bytes).await?;
            handle.send(ReplicationInput::SourceFrame { node, stream, frame, permit }).await?;
        }
    }
}

async fn send_requests(
    rx: &mut StreamRx<ReplicateRequest>,
    sender: &Sender<ReplicateRequest>,
) -> Result<(), TransferError> {
    let mut aliases = AliasEncoder::default();
    loop {
        match timeout(HEARTBEAT_INTERVAL, rx.next()).await {
            Ok(Some(mut frame)) => {
                aliases.encode(&mut frame);
                send_request(sender, &frame).await?;
            }
            Ok(None) => return Ok(()),
            Err(_) => send_request(sender, &ReplicateRequest::default()).await?,
        }
    }
}

async fn send_request(
    sender: &Sender<ReplicateRequest>,
    frame: &ReplicateRequest,
) -> Result<(), TransferError> {
    Ok(timeout(failure_timeout(), sender.send(frame)).await??)
}

/// Serves the source's side of a replication stream.
pub(crate) async fn serve(
    rpc: &RpcContext,
    mut requests: Receiver<ReplicateRequest>,
    responses: Responder<ReplicateResponse>,
) -> Result<(), StoreError> {
    let RpcContext { ctx, handle, .. } = rpc;
    let first = first_request(&mut requests).await?;
    ctx.check_envelope(first.hello.as_ref())?;
    let hello: &Envelope = first.hello.as_ref().ok_or(StreamError::Closed)?;
    let (node, incarnation) = (NodeId(hello.node), hello.incarnation());
    let hello_response = ReplicateResponse { hello: Some(ctx.envelope()), ..ReplicateResponse::default() };
    send_response(&responses, &hello_response).await?;
    let (tx, mut rx) = handle.stream_queue();
    let stream = handle.next_stream_id();
    handle.send(ReplicationInput::FollowerConnected { node, incarnation, stream, tx }).await?;
    tokio::select! {
        biased;
        ended = receive_requests(handle, node, stream, &mut requests) => ended,
        ended = send_responses(&mut rx, &responses) => ended,
    }
}

async fn receive_requests(
    handle: &WorkerHandle,
    node: NodeId,
    stream: u64,
    requests: &mut Receiver<ReplicateRequest>,
) -> Result<(), StoreError> {
    let mut aliases = AliasDecoder::default();
    loop {
        let frame = timeout(failure_timeout(), requests.next()).await??;
        let Some(mut frame) = frame else { return Ok(()) };
        aliases.decode(&mut frame)?;
        if frame.encoded_len() > 0 {
            handle.send(ReplicationInput::FollowerFrame { node, stream, frame }).await?;
        }
    }
}

async fn send_responses(
    rx: &mut StreamRx<ReplicateResponse>,
    responses: &Responder<ReplicateResponse>,
) -> Result<(), StoreError> {
    let mut aliases = AliasEncoder::default();
    loop {
        match timeout(HEARTBEAT_INTERVAL, rx.next()).await {
            Ok(Some(mut frame)) => {
                aliases.encode(&mut frame);
                send_response(responses, &frame).await?;
            }
            Ok(None) => return Ok(()),
            Err(_) => send_response(responses, &ReplicateResponse::default()).await?,
        }
    }
}

async fn send_response(
    responses: &Responder<ReplicateResponse>,
    frame: &ReplicateResponse,
) -> Result<(), StoreError> {
    Ok(timeout(failure_timeout(), responses.send(frame)).await??)
}
