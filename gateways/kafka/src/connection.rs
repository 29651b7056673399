//! Serves one connection.
//!
//! Three stages run in the connection's task: [`reader`] admits and decodes requests, their handlers run concurrently, and
//! the responses are written in request order. Handlers keep running while the socket is blocked.
//!
//! Kafka's protocol can report an error that concerns a whole request only by closing the connection. It closes in one of two
//! ways:
//!
//! - **It stops reading** ([`Session::stop`]). The handlers that have started finish, because a producer with `acks=0` does
//!   not wait for them.
//! - **All handlers are cancelled together,** when the credential is revoked or the client must move. Cancelling only one write
//!   would let the next one overtake it.

use std::io::{self, IoSlice};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::{BoxFuture, join3};
use futures::stream::FuturesOrdered;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use trunkline_api::{Status, status};
use trunkline_kafka_wire::{AnyRequest, AnyResponse};
use trunkline_rpc::{ConnectionState, Reservation};
use trunkline_transport::Socket;
use trunkline_transport::admission::{Connection, Credential, InFlight};
use trunkline_types::MutexExt as _;
use trunkline_types::limits::DEADLINE_MAX;

use self::reader::Reader;
use self::sasl::Sasl;
use crate::call::{Backend, Call, ClusterView};
use crate::metrics::Metrics;

mod admit;
mod reader;
mod request;
mod sasl;
#[cfg(test)]
mod tests;

/// Maximum number of requests of one connection that have been read, and whose responses are not yet written.
const IN_FLIGHT_MAX: u16 = 1_024;
/// The reader yields to the other stages after this many requests.
const UNSTARTED_MAX: usize = 16;
/// Maximum number of responses between two flushes.
const WRITE_BATCH_MAX: usize = 64;
/// Maximum number of chunks in one write, which is the limit of Linux. A fetch has two for each batch.
const WRITE_CHUNKS_MAX: usize = 1_024;
/// How long a closing connection waits for a fetch or a join, for any request of a client that must move, and for the
/// client to close its side.
const GRACE: Duration = Duration::from_secs(1);
/// The reasons for which a listener asks a connection to close.
const CLOSING: &str = "the server is stopping, or the client's certificate is no longer valid";

/// Answers the requests of one connection, except `ApiVersions` and those of SASL.
pub(crate) trait Handlers: Send + Sync {
    /// Handles a request. The result is first polled before that of the next request. An error closes the connection.
    fn handle<'a>(
        &'a self,
        call: &'a Call,
        request: AnyRequest,
    ) -> BoxFuture<'a, Result<AnyResponse, Status>>;

    /// Returns whether the connection must read no further `Produce`, and close after the pending responses.
    fn must_close(&self) -> bool;

    /// Waits until the queue of batches has room. The connection reads no further `Produce` until then.
    fn produce_ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// The parts of the gateway that a connection uses.
pub(crate) struct Service {
    pub(crate) backend: Arc<Backend>,
    /// The view for the client's home.
    pub(crate) view: watch::Receiver<Arc<ClusterView>>,
    pub(crate) handlers: Box<dyn Handlers>,
    pub(crate) metrics: Arc<Metrics>,
}

/// The state that the stages of a connection share.
struct Session {
    service: Service,
    connection: Arc<Connection>,
    /// Each request in flight holds one permit. A request that runs alone holds all.
    permits: Arc<Semaphore>,
    is_stopped: watch::Sender<bool>,
    /// The push server resends a write after a conflict only while this is `Open`.
    state: watch::Sender<ConnectionState>,
    /// Set when the server stops or the client must move. Writes with `acks=0` then stop waiting for their rate quota.
    must_flush: watch::Sender<bool>,
    /// No request is read before this time (KIP-219).
    throttled_until: Mutex<Instant>,
    /// The time from which the batches that were read so far count as stranded, if they have no IDs.
    writes_expire_at: Mutex<Instant>,
    /// Whether the client has named librdkafka or one of its bindings in ApiVersions.
    is_librdkafka: AtomicBool,
}

/// A response, and the resources that its request holds until it is written.
struct Reply {
    /// Empty if the client expects no response. `None` if the connection must close instead.
    chunks: Option<Vec<Bytes>>,
    _permit: OwnedSemaphorePermit,
    _call: Option<InFlight>,
    _memory: Option<Reservation>,
}

type PendingReply = BoxFuture<'static, Reply>;

/// Serves a connection until it closes. When `closing` resolves, it reads no further request.
pub(crate) async fn serve(
    service: Service,
    connection: Arc<Connection>,
    socket: Box<dyn Socket>,
    closing: oneshot::Receiver<()>,
) {
    // A client that gets any response sends its token next.
    if connection.peer().lacks_tls() {
        let reason =
            status::unauthenticated("this port requires TLS; set security.protocol to SASL_SSL or SSL");
        return service.metrics.log_close(connection.peer().address(), &reason);
    }
    let sasl = Sasl::new(connection.clone());
    let credentials = sasl.credentials();
    let session = Arc::new(Session {
        service,
        connection,
        permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX.into())),
        is_stopped: watch::Sender::new(false),
        state: watch::Sender::new(ConnectionState::Unknown),
        must_flush: watch::Sender::new(false),
        throttled_until: Mutex::new(Instant::now()),
        writes_expire_at: Mutex::new(Instant::now()),
        is_librdkafka: AtomicBool::new(false),
    });
    let (expire, expired) = oneshot::channel();
    let (input, mut output) = tokio::io::split(socket);
    let mut reader = Reader::new(session.clone(), sasl, input);
    let stages = async {
        let (started, pending) = mpsc::channel(UNSTARTED_MAX);
        let (finished, replies) = mpsc::channel(IN_FLIGHT_MAX.into());
        let reading = async {
            tokio::select! {
                biased;
                () = session.stopped() => {}
                reason = reader.run(started) => session.stop(&reason),
            }
        };
        let writing = async {
            tokio::select! {
                biased;
                _ = expired => {}
                () = write_replies(&session, replies, &mut output) => return,
            }
            let _ = timeout(GRACE, output.shutdown()).await;
        };
        join3(reading, run_handlers(pending, finished), writing).await;
        // Closing a socket with unread data resets the connection, and the client could lose the last responses.
        let _ = timeout(GRACE, reader.discard_input()).await;
    };
    let revoked = async {
        session.stop(&sasl::ended(credentials.clone()).await);
        let time_left = credentials.borrow().as_ref().and_then(Credential::expires_in);
        if time_left == Some(Duration::ZERO) {
            // The writes that were read in time keep waiting for their quota. With a flush, short-lived tokens would evade it.
            let _ = expire.send(());
            std::future::pending::<()>().await;
        }
    };
    let close = async {
        let _ = closing.await;
        session.set_state(ConnectionState::Draining);
        session.stop(&Status::unavailable(CLOSING));
        session.must_flush.send_replace(true);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = revoked => {}
        () = session.client_must_move() => {}
        () = close => {}
        () = stages => {}
    }
}

impl Session {
    /// Stops reading requests. The first reason is logged.
    fn stop(&self, reason: &Status) {
        self.set_state(ConnectionState::Closed);
        if !self.is_stopped.send_replace(true) {
            self.service.metrics.log_close(self.connection.peer().address(), reason);
        }
    }

    fn set_state(&self, new: ConnectionState) {
        self.state.send_if_modified(|state| !state.is_final() && std::mem::replace(state, new) != new);
    }

    async fn stopped(&self) {
        let mut is_stopped = self.is_stopped.subscribe();
        let _ = is_stopped.wait_for(|is_stopped| *is_stopped).await;
    }

    fn is_idle(&self) -> bool {
        self.permits.available_permits() == usize::from(IN_FLIGHT_MAX)
    }

    fn throttled_until(&self) -> MutexGuard<'_, Instant> {
        self.throttled_until.locked()
    }

    /// Resolves [`GRACE`] after this broker has stopped being the leader with requests in flight. These may never end, and
    /// the client would wait for its own timeout. Writes must expire first, because the client then repeats them elsewhere (I13).
    async fn client_must_move(&self) {
        let mut view = self.service.view.clone();
        loop {
            let has_changed = view.wait_for(|view| view.is_leader).await.is_ok();
            let has_changed = has_changed && view.wait_for(|view| !view.is_leader).await.is_ok();
            if !has_changed || !self.is_idle() {
                break;
            }
        }
        self.stop(&Status::unavailable("another datacenter serves this client now"));
        self.must_flush.send_replace(true);
        let until_expiry = self.writes_expire_at.locked().saturating_duration_since(Instant::now());
        sleep(until_expiry + GRACE).await;
    }
}

impl Drop for Session {
    /// The listener evicts a connection by dropping it. Any other end has already logged its reason.
    fn drop(&mut self) {
        self.stop(&Status::resource_exhausted("the server has too many connections or unread responses"));
    }
}

/// Runs the handlers concurrently, and passes their replies on in request order.
async fn run_handlers(mut pending: mpsc::Receiver<PendingReply>, finished: mpsc::Sender<Reply>) {
    let mut running = FuturesOrdered::new();
    loop {
        tokio::select! {
            biased;
            Some(reply) = pending.recv() => running.push_back(reply),
            // The channel has room for all requests in flight.
            Some(reply) = running.next() => drop(finished.try_send(reply)),
            else => return,
        }
    }
}

/// Writes responses until one is missing or there is no further one, and then closes the sending side.
async fn write_replies(
    session: &Session,
    mut replies: mpsc::Receiver<Reply>,
    mut output: impl AsyncWrite + Unpin,
) {
    let mut batch = Vec::new();
    while replies.recv_many(&mut batch, WRITE_BATCH_MAX).await > 0 {
        let mut slices = Vec::new();
        for reply in &batch {
            let Some(chunks) = &reply.chunks else { break };
            slices.extend(chunks.iter().map(|chunk| IoSlice::new(chunk)));
        }
        if let Err(error) = write_all(&mut output, &mut slices).await {
            return session.stop(&socket_error(error));
        }
        if batch.iter().any(|reply| reply.chunks.is_none()) {
            break;
        }
        batch.clear();
    }
    let _ = timeout(GRACE, output.shutdown()).await;
}

/// Writes and flushes `slices`. Fails if the client reads nothing for [`DEADLINE_MAX`].
async fn write_all(output: &mut (impl AsyncWrite + Unpin), mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !slices.is_empty() {
        let count = slices.len().min(WRITE_CHUNKS_MAX);
        let written = timeout(DEADLINE_MAX, output.write_vectored(&slices[..count])).await??;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut slices, written);
    }
    timeout(DEADLINE_MAX, output.flush()).await?
}

fn write_failed() -> Status {
    Status::unavailable("a write has failed, so the client must resend in order")
}

/// Converts the error of a socket to a reason for [`Session::stop`].
fn socket_error(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::TimedOut => Status::deadline_exceeded("the connection has stalled"),
        _ => status::cancelled(),
    }
}
