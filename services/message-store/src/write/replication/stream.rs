//! The network side of a replication stream. The follower opens the stream and the source serves it.
//! [`trunkline_cluster::stream`] provides the handshake, the heartbeats and the failure detection.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::sync::Notify;
use trunkline_api::{Code, Message};
use trunkline_cluster::stream::{Dialer, Inbound, Outbound, StreamError, accept, expect_node};
use trunkline_ports::NodeContext;
use trunkline_rpc::{Backoff, Peer, Receiver, Responder, TrafficClass};
use trunkline_types::NodeId;
use trunkline_wire::alias::{AliasDecoder, AliasEncoder, ContainsLogIds};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::replication_service::REPLICATE;
use trunkline_wire::internal::{ReplicateRequest, ReplicateResponse};

use crate::error::{StoreError, TransferError};
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::ReplicationInput;
use crate::mailbox::stream_queue::StreamRx;
use crate::rpc_context::{RpcContext, Workers};

const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Replicates from one store, reconnecting with backoff, until the task is aborted or the worker stops. `redial`
/// ends one backoff early.
pub(crate) async fn replicate(
    ctx: NodeContext,
    handle: WorkerHandle,
    node: NodeId,
    address: Arc<str>,
    redial: Arc<Notify>,
) {
    let mut dialer = Dialer::new(&ctx, Backoff::new(BACKOFF_FIRST, BACKOFF_MAX));
    let peer = Peer::new(address, TrafficClass::Replication);
    loop {
        if let Err(error) = replicate_once(&ctx, &handle, &mut dialer, node, &peer).await {
            if error.code() == Code::DataLoss {
                tracing::warn!(peer = %node, %error, "closing the replication stream because of corrupt data");
            } else {
                tracing::debug!(%node, %error, "the replication stream from a source has ended");
            }
        }
        if handle.send(ReplicationInput::SourceDisconnected { node }).await.is_err() {
            return;
        }
        tokio::select! {
            biased;
            () = redial.notified() => {}
            () = dialer.back_off() => {}
        }
    }
}

/// Runs the follower's side of one stream until it ends.
async fn replicate_once(
    ctx: &NodeContext,
    handle: &WorkerHandle,
    dialer: &mut Dialer,
    node: NodeId,
    peer: &Peer,
) -> Result<(), TransferError> {
    let hello = ReplicateRequest {
        hello: Some(ctx.envelope().for_store_worker(handle.worker)),
        ..ReplicateRequest::default()
    };
    let (outbound, inbound, first) = dialer.connect(peer, REPLICATE, &hello).await?;
    ctx.check_sender(first.hello.as_ref())?;
    let incarnation = expect_node(first.hello.as_ref(), node)?;
    let (tx, rx) = handle.stream_queue();
    let stream = handle.next_stream_id();
    handle.send(ReplicationInput::SourceConnected { node, incarnation, stream, tx }).await?;
    tokio::select! {
        biased;
        ended = receive_responses(handle, node, stream, inbound) => ended,
        ended = send_frames(rx, outbound) => Ok(ended?),
    }
}

async fn receive_responses(
    handle: &WorkerHandle,
    node: NodeId,
    stream: u64,
    mut inbound: Inbound<ReplicateResponse>,
) -> Result<(), TransferError> {
    let mut aliases = AliasDecoder::default();
    loop {
        let mut frame = inbound.next_until(|since| handle.contacts.deadline(node, since)).await?;
        handle.contacts.record(node);
        aliases.decode(&mut frame)?;
        let bytes = frame.encoded_len();
        if frame.records.iter().flat_map(|log| &log.batches).any(|batch| batch.verify().is_err()) {
            return Err(TransferError::Corrupt("a batch does not match its checksum"));
        }
        if bytes > 0 {
            let permit = handle.reserve_replication(bytes).await?;
            handle.send(ReplicationInput::SourceFrame { node, stream, frame, permit }).await?;
        }
    }
}

/// Serves the source's side of a replication stream.
pub(crate) async fn serve(
    workers: &Workers,
    requests: Receiver<ReplicateRequest>,
    responses: Responder<ReplicateResponse>,
) -> Result<(), StoreError> {
    let (mut outbound, inbound, first) = accept(requests, responses).await?;
    let RpcContext { ctx, handle, .. } = workers.named_by(first.hello);
    ctx.check_sender(first.hello.as_ref())?;
    let hello = first.hello.ok_or(Malformed("hello"))?;
    let (node, incarnation) = (NodeId(hello.node), hello.incarnation());
    outbound.send(&ReplicateResponse { hello: Some(ctx.envelope()), ..ReplicateResponse::default() }).await?;
    let (tx, rx) = handle.stream_queue();
    let stream = handle.next_stream_id();
    handle.send(ReplicationInput::FollowerConnected { node, incarnation, stream, tx }).await?;
    tokio::select! {
        biased;
        ended = receive_requests(handle, node, stream, inbound) => ended,
        ended = send_frames(rx, outbound) => Ok(ended?),
    }
}

async fn receive_requests(
    handle: &WorkerHandle,
    node: NodeId,
    stream: u64,
    mut inbound: Inbound<ReplicateRequest>,
) -> Result<(), StoreError> {
    let mut aliases = AliasDecoder::default();
    loop {
        let mut frame = match inbound.next().await {
            Err(StreamError::Closed) => return Ok(()),
            frame => frame?,
        };
        handle.contacts.record(node);
        aliases.decode(&mut frame)?;
        if frame.encoded_len() > 0 {
            handle.send(ReplicationInput::FollowerFrame { node, stream, frame }).await?;
        }
    }
}

/// Sends the worker's messages until it closes the stream. An empty message is a heartbeat.
async fn send_frames<T: Message + Default + ContainsLogIds + 'static>(
    frames: StreamRx<T>,
    mut outbound: Outbound<T>,
) -> Result<(), StreamError> {
    let mut aliases = AliasEncoder::default();
    let frames = frames.map(|mut frame| {
        aliases.encode(&mut frame);
        frame
    });
    outbound.send_all(frames, T::default).await
}
