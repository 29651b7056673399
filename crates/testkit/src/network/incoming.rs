//! The callee's side of the simulated network. Handlers run as tasks of the listening process.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::not_stored;
use trunkline_rpc::{CallContext, Caller, Handler, RawMessage};
use trunkline_types::limits::STREAM_QUEUE_MAX;

use super::STREAM_FRAMES_MAX;
use super::exchange::{Message, Served};
use super::fabric::{Fabric, State, unreachable_error};
use super::outgoing::{forward, frames_of, window};

/// Handles a message that has arrived at the callee.
pub(super) fn arrive(fabric: &Arc<Fabric>, state: &mut State, id: u64, message: Message) {
    match message {
        Message::Call { path, body, deadline, trace, caller, abandoned } => {
            let connection_id = state.exchanges.get(&id).map(|exchange| (exchange.caller << 32) + abandoned);
            let caller = Caller { connection_id, ..Caller::new(caller) };
            begin(fabric, state, id, path, CallContext { deadline, trace, meter: None, caller }, Some(body));
        }
        Message::Open { path, deadline, trace, caller } => {
            begin(
                fabric,
                state,
                id,
                path,
                CallContext { deadline, trace, meter: None, caller: Caller::new(caller) },
                None,
            );
        }
        Message::Frame(frame) => {
            if let Some(Served { requests: Some(requests), .. }) = served(state, id) {
                // The flow-control window is smaller than the queue, so this fails only if the queue is
                // closed.
                let _ = requests.try_send(Ok(frame));
            }
        }
        Message::LastRequest => {
            if let Some(served) = served(state, id) {
                served.requests = None;
            }
        }
        Message::Cancel => drop(state.exchanges.remove(&id)),
        Message::Accepted | Message::Response(_) | Message::Finished(_) => {}
    }
}

fn served(state: &mut State, id: u64) -> Option<&mut Served> {
    state.exchanges.get_mut(&id)?.served.as_mut()
}

fn begin(
    fabric: &Arc<Fabric>,
    state: &mut State,
    id: u64,
    path: &str,
    context: CallContext,
    body: Option<Bytes>,
) {
    let Some((callee, handler, process)) = state.callee_of(id, path) else {
        state.send(id, false, Message::Finished(Err(not_stored(&unreachable_error("connection refused")))));
        return;
    };
    let fabric = fabric.clone();
    let (handler, requests) = match (handler, body) {
        (Some(Handler::Unary(handler)), Some(body)) => {
            let serve = async move {
                let deadline = context.deadline;
                let handled = async move { handler(context, body.into()).await.map(RawMessage::into_bytes) };
                let response = tokio::time::timeout_at(deadline, handled).await;
                fabric.send(
                    id,
                    false,
                    Message::Response(response.unwrap_or_else(|_| Err(deadline_exceeded()))),
                );
            };
            (process.process().spawn("serve-call", serve), None)
        }
        (Some(Handler::Streaming(handler)), None) => {
            state.send(id, false, Message::Accepted);
            let (requests, request_rx) = mpsc::channel(STREAM_FRAMES_MAX + 1);
            let serve = async move {
                let requests = frames_of(request_rx);
                let result = serve_stream(&fabric, id, context.deadline, |responses| {
                    handler(context, requests, responses)
                });
                let result = result.await;
                fabric.send(id, false, Message::Finished(result));
            };
            (process.process().spawn("serve-stream", serve), Some(requests))
        }
        _ => {
            let status = Status::unimplemented(format!("{path} is not served here"));
            state.send(id, false, Message::Finished(Err(status)));
            return;
        }
    };
    if let Some(exchange) = state.exchanges.get_mut(&id) {
        exchange.callee = Some(callee);
        exchange.served = Some(Served { _handler: handler.abort_on_drop(), requests });
    }
}

/// Runs a streaming handler and forwards its responses. Returns when both have finished.
async fn serve_stream<F>(
    fabric: &Arc<Fabric>,
    id: u64,
    deadline: Instant,
    handler: impl FnOnce(mpsc::Sender<RawMessage>) -> F,
) -> Result<(), Status>
where
    F: Future<Output = Result<(), Status>>,
{
    let (responses, queue) = mpsc::channel(STREAM_QUEUE_MAX);
    let (finish, finished) = oneshot::channel();
    let forward = forward(fabric.clone(), id, false, queue, finished, window());
    let handler = async move {
        let result = tokio::time::timeout_at(deadline, handler(responses)).await;
        let _ = finish.send(());
        result.unwrap_or_else(|_| Err(deadline_exceeded()))
    };
    let (result, ()) = futures::join!(handler, forward);
    result
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("the deadline has passed")
}
