//! Dispatches an HTTP/2 request to its handler and turns the result into a response.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;
use trunkline_ports::process::TaskGuard;
use trunkline_ports::{CallContext, Handler, Process, Router};
use trunkline_types::limits::{DEADLINE_DEFAULT, DEADLINE_MAX, FRAME_BYTES_MAX, STREAM_QUEUE_MAX};
use trunkline_wire::status::{self, reason};

use crate::framing::{self, RequestReader};
use crate::listener::connections::InFlight;
use crate::listener::limits::is_bulk_read;
use crate::timeout;

/// Responses that wait in the queue of a client's stream. A longer queue would only hold more of a slow client's data.
const CLIENT_STREAM_QUEUE_MAX: usize = 1;
/// A longer `traceparent` header is ignored, because a call keeps it in memory. A valid one has 55 bytes.
const TRACEPARENT_BYTES_MAX: usize = 128;

/// The timeout of a stream that has no deadline. It is long enough to never matter.
pub(crate) const NO_DEADLINE_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The methods that a listener currently serves. They can be replaced while it runs, and clones share the
/// table.
#[derive(Clone, Debug, Default)]
pub struct Routes(Arc<RwLock<RouteTable>>);

#[derive(Debug, Default)]
struct RouteTable {
    router: Arc<Router>,
    /// Whether all services have started. Until then, an unknown method is `UNAVAILABLE` instead of
    /// `UNIMPLEMENTED`.
    complete: bool,
}

impl Routes {
    /// Creates routes for a node that is still starting. Methods outside `router` fail with `UNAVAILABLE`.
    pub fn starting(router: Router) -> Self {
        Self(Arc::new(RwLock::new(RouteTable { router: Arc::new(router), complete: false })))
    }

    /// Installs the final set of methods. All others fail with `UNIMPLEMENTED`.
    pub fn replace(&self, router: Router) {
        self.set(RouteTable { router: Arc::new(router), complete: true });
    }

    /// Installs an incomplete set of methods. All others fail with `UNAVAILABLE`.
    pub fn replace_partial(&self, router: Router) {
        self.set(RouteTable { router: Arc::new(router), complete: false });
    }

    fn set(&self, table: RouteTable) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = table;
    }

    pub(crate) fn find(&self, path: &str) -> Result<Handler, Status> {
        let table = self.0.read().unwrap_or_else(PoisonError::into_inner);
        match table.router.handler(path) {
            Some(handler) => Ok(handler.clone()),
            None if table.complete => Err(Status::unimplemented(format!("{path} is not served here"))),
            None => {
                let starting = status::unavailable(reason::UNREACHABLE, "the node is starting");
                Err(status::not_stored(&starting))
            }
        }
    }

    /// Returns whether any method of `service` is served.
    pub(crate) fn has_service(&self, service: &str) -> bool {
        let table = self.0.read().unwrap_or_else(PoisonError::into_inner);
        table.router.paths().any(|path| path.split('/').nth(1) == Some(service))
    }
}

/// Handles one request. Dropping the future cancels the handler, which happens when the caller has gone.
pub(crate) async fn handle_request(
    routes: &Routes,
    in_flight: InFlight,
    head: http::request::Parts,
    reader: RequestReader,
) -> Result<http::Response<Body>, Status> {
    let call = &in_flight.call;
    let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    let timeout = header("grpc-timeout").and_then(timeout::parse);
    let trace = header("traceparent").filter(|trace| trace.len() <= TRACEPARENT_BYTES_MAX).map(str::to_owned);
    let meter = call.meter();
    let (handler, is_bulk_read) = (routes.find(head.uri.path())?, is_bulk_read(head.uri.path()));
    drop(head);
    let messages = match handler {
        Handler::Unary(handler) => {
            let deadline = Instant::now() + timeout.unwrap_or(DEADLINE_DEFAULT).min(DEADLINE_MAX);
            let handling = async {
                let (request, _reservation) = reader.unary().await?;
                handler(CallContext { deadline, trace, meter }, request).await
            };
            let response = timeout_at(deadline, handling).await.map_err(|_| deadline_exceeded())??;
            if is_bulk_read {
                // Many reads can pass admission together, before any of them has a response to count.
                call.check_headroom()?;
            }
            futures::stream::iter([Ok(response)]).boxed()
        }
        Handler::Streaming(handler) => {
            let deadline = Instant::now() + timeout.unwrap_or(NO_DEADLINE_TIMEOUT).min(NO_DEADLINE_TIMEOUT);
            let handled =
                |responder| handler(CallContext { deadline, trace, meter }, reader.stream(), responder);
            let queue_max = if call.is_from_client() { CLIENT_STREAM_QUEUE_MAX } else { STREAM_QUEUE_MAX };
            ResponseStream::spawn(handled, timeout.map(|_| deadline), queue_max, call.process()).boxed()
        }
    };
    Ok(framing::response(in_flight, messages))
}

pub(crate) fn too_large() -> String {
    format!("is too large: one message of a call has at most {FRAME_BYTES_MAX} bytes")
}

pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("no answer before the deadline")
}

/// The output of a streaming handler: its messages, then its error if it returns one. Dropping it aborts the
/// handler.
pub(crate) struct ResponseStream {
    frames: mpsc::Receiver<Bytes>,
    end: Option<oneshot::Receiver<Result<(), Status>>>,
    outcome: Option<Status>,
    _task: TaskGuard,
}

impl ResponseStream {
    /// Spawns the handler as its own task, so that it keeps reading requests while its responses are not
    /// consumed.
    pub(crate) fn spawn(
        handled: impl FnOnce(mpsc::Sender<Bytes>) -> BoxFuture<'static, Result<(), Status>>,
        deadline: Option<Instant>,
        queue_max: usize,
        process: &Process,
    ) -> Self {
        let (responder, frames) = mpsc::channel(queue_max);
        let (ended, end) = oneshot::channel();
        let handled = handled(responder);
        let task = process.spawn("stream", async move {
            let outcome = match deadline {
                Some(deadline) => {
                    timeout_at(deadline, handled).await.unwrap_or_else(|_| Err(deadline_exceeded()))
                }
                None => handled.await,
            };
            let _ = ended.send(outcome);
        });
        Self { frames, end: Some(end), outcome: None, _task: task.abort_on_drop() }
    }

    /// Returns whether the handler has returned.
    fn has_ended(&mut self, context: &mut Context<'_>) -> bool {
        let Some(end) = &mut self.end else { return true };
        let Poll::Ready(outcome) = Pin::new(end).poll(context) else { return false };
        self.outcome = match outcome {
            Ok(outcome) => outcome.err(),
            Err(_) => Some(status::unavailable(reason::UNREACHABLE, "the node was stopped")),
        };
        self.end = None;
        // Messages sent before the handler returned are still delivered, but later ones are not.
        self.frames.close();
        true
    }
}

impl Stream for ResponseStream {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Poll::Ready(Some(frame)) = self.frames.poll_recv(context) {
            return Poll::Ready(Some(Ok(frame)));
        }
        if !self.has_ended(context) {
            return Poll::Pending;
        }
        match self.frames.poll_recv(context) {
            Poll::Ready(Some(frame)) => Poll::Ready(Some(Ok(frame))),
            Poll::Ready(None) => Poll::Ready(self.outcome.take().map(Err)),
            Poll::Pending => Poll::Pending,
        }
    }
}
