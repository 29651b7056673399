//! The network side of an `Append` stream. Applies admission control, passes a push server's batches to the
//! worker, and sends back the results.

use std::sync::Mutex;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::{Instant, timeout, timeout_at};
use trunkline_api::{Message as _, Status, status};
use trunkline_ports::{Load, Pressure};
use trunkline_rpc::process::{align_timer, failure_timeout};
use trunkline_rpc::{Receiver, Responder};
use trunkline_types::MutexExt as _;
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_wire::internal::{AppendRequest, AppendResponse, AppendResult, TaggedBatch, append_result};

use crate::convert;
use crate::error::StoreError;
use crate::mailbox::input::{AppendFrame, AppendInput};
use crate::mailbox::stream_queue::StreamRx;
use crate::rpc_context::{RpcContext, Workers, first_request};
use crate::write::append::stopped::{Flow, StoppedFlows};

/// A lower pressure is reported as none.
const PRESSURE_PERCENT_MIN: u32 = 40;
/// The time between reports of a pressure. A throttled push server gets few results, and must learn when it may send more.
const PRESSURE_INTERVAL: Duration = Duration::from_millis(100);

/// Serves one push server's stream.
pub(crate) async fn serve(
    workers: &Workers,
    mut requests: Receiver<AppendRequest>,
    responses: Responder<AppendResponse>,
) -> Result<(), StoreError> {
    let first = first_request(&mut requests).await?;
    let rpc = workers.named_by(first.hello);
    rpc.ctx.check_sender(first.hello.as_ref())?;
    let hello_response = AppendResponse { hello: Some(rpc.ctx.envelope()), ..AppendResponse::default() };
    send_response(&responses, hello_response).await?;
    let (tx, mut rx) = rpc.handle.stream_queue();
    let stream = rpc.handle.next_stream_id();
    rpc.handle.send(AppendInput::Opened { stream, tx }).await?;
    let silence = Silence(Mutex::new(Instant::now()));
    tokio::select! {
        biased;
        ended = receive_appends(rpc, stream, first.batches, &mut requests, &responses, &silence) => ended,
        ended = send_results(&rpc.ctx.load, &mut rx, &responses, &silence) => ended,
    }
}

/// The time since which the store has sent nothing on a stream.
struct Silence(Mutex<Instant>);

impl Silence {
    /// Fails if the store was paused for the failure timeout. The push server has then failed the batches that are still in the
    /// socket, and has continued through another store (I13). A pause of any length thus costs one new stream per push server.
    fn check(&self) -> Result<(), StoreError> {
        if self.0.locked().elapsed() < failure_timeout() { Ok(()) } else { Err(StoreError::Paused) }
    }

    fn end(&self) -> Result<(), StoreError> {
        self.check()?;
        *self.0.locked() = Instant::now();
        Ok(())
    }
}

async fn receive_appends(
    rpc: &RpcContext,
    stream: u64,
    first: Vec<TaggedBatch>,
    requests: &mut Receiver<AppendRequest>,
    responses: &Responder<AppendResponse>,
    silence: &Silence,
) -> Result<(), StoreError> {
    let (mut batches, mut stopped) = (first, StoppedFlows::default());
    loop {
        if !batches.is_empty() {
            admit(rpc, stream, batches, &mut stopped, responses).await?;
        }
        if stopped.is_full() {
            return Err(StoreError::Overloaded("too many batches of this stream were rejected"));
        }
        let Some(request) = requests.next().await? else { return Ok(()) };
        silence.check()?;
        batches = request.batches;
        if batches.is_empty() {
            rpc.handle.send(AppendInput::Heartbeat { stream }).await?;
        }
    }
}

/// Applies admission control and queues the batches for the worker. A batch rejected here was neither
/// written nor replicated.
async fn admit(
    rpc: &RpcContext,
    stream: u64,
    mut batches: Vec<TaggedBatch>,
    stopped: &mut StoppedFlows,
    responses: &Responder<AppendResponse>,
) -> Result<(), StoreError> {
    let mut rejected = Vec::new();
    batches.retain(|append| {
        if let Err(error) = stopped.check(Flow::at_overload(append)) {
            rejected.push(rejection(append, &not_stored(error)));
            return false;
        }
        let is_valid = append.batch.as_ref().map_or(append.barrier.is_some(), |batch| batch.verify().is_ok());
        if !is_valid {
            let error = StoreError::Invalid("batch.checksum", "does not match the records");
            stopped.record(Flow::of(append));
            rejected.push(rejection(append, &not_stored(error)));
        }
        is_valid
    });
    let bytes =
        batches.iter().filter_map(|append| append.batch.as_ref()).map(|batch| batch.encoded_len()).sum();
    let permit = if rpc.space.allows_new(0) {
        rpc.handle.try_reserve_append(bytes).ok_or(StoreError::Overloaded("the store's append queue is full"))
    } else {
        Err(StoreError::DiskFull)
    };
    match permit {
        Ok(permit) if !batches.is_empty() => {
            rpc.handle.send(AppendInput::Append(AppendFrame { stream, batches, permit })).await?;
        }
        Ok(_) => {}
        Err(error) => {
            let flow = if error.is_lack_of_room() { Flow::at_overload } else { Flow::of };
            batches.iter().for_each(|append| stopped.record(flow(append)));
            let status = not_stored(error);
            rejected.extend(batches.iter().map(|append| rejection(append, &status)));
        }
    }
    if rejected.is_empty() {
        return Ok(());
    }
    let response = AppendResponse {
        results: rejected,
        disk_slow: rpc.ctx.load.disk().is_slow(),
        ..AppendResponse::default()
    };
    send_response(responses, with_pressure(response, &rpc.ctx.load)).await
}

fn not_stored(error: StoreError) -> Status {
    error.not_stored().into()
}

fn rejection(append: &TaggedBatch, status: &Status) -> AppendResult {
    let error = status::to_message(status);
    AppendResult {
        tag: append.tag,
        count: convert::tag_count(append),
        kind: Some(append_result::Kind::Rejected(error)),
    }
}

/// Sends the worker's results to the push server, and heartbeats when there are none. Both report the pressure.
async fn send_results(
    load: &Load,
    rx: &mut StreamRx<AppendResponse>,
    responses: &Responder<AppendResponse>,
    silence: &Silence,
) -> Result<(), StoreError> {
    let mut has_pressure = false;
    loop {
        let now = Instant::now();
        let heartbeat_at =
            if has_pressure { now + PRESSURE_INTERVAL } else { align_timer(now + HEARTBEAT_INTERVAL) };
        let response = match timeout_at(heartbeat_at, rx.next()).await {
            Ok(response) => with_pressure(response.ok_or(StoreError::SlowCaller)?, load),
            Err(_) if has_pressure => with_pressure(AppendResponse::default(), load),
            // Reading the pressure would keep an idle process measuring it.
            Err(_) => AppendResponse::default(),
        };
        silence.end()?;
        has_pressure = response.pressure_percent > 0;
        send_response(responses, AppendResponse { disk_slow: load.disk().is_slow(), ..response }).await?;
    }
}

fn with_pressure(response: AppendResponse, load: &Load) -> AppendResponse {
    match load.pressure() {
        Pressure { percent: ..PRESSURE_PERCENT_MIN, .. } => response,
        Pressure { resource, percent } => {
            AppendResponse { pressure_percent: percent, pressure_resource: resource as u32, ..response }
        }
    }
}

async fn send_response(
    responses: &Responder<AppendResponse>,
    response: AppendResponse,
) -> Result<(), StoreError> {
    Ok(timeout(failure_timeout(), responses.send_owned(response)).await??)
}
