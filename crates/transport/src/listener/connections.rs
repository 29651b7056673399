//! The open connections of a listener, and the resources that their calls hold.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::{sleep, timeout};
use trunkline_api::{Status, pubsub, status};
use trunkline_rpc::{Budget, Process, Reservation, ResponseMeter};
use trunkline_types::limits::{
    CONNECTIONS_PER_LISTENER_MAX, FRAME_BYTES_MAX, OVERLOAD_RETRY, PUBSUB_FRAME_BYTES_MAX,
};

use super::health::{WATCH, is_health_method};
use super::limits::{CallClass, ClientLimits};
use super::peer::Peer;

/// How long the request side of a finished call stays open. See [`Call::close_request`].
const LINGER: Duration = Duration::from_secs(5);
/// Calls of one listener that linger at once. Further calls are reset immediately.
const LINGERING_MAX: usize = 16_384;
/// How long a message of a stream waits for capacity in the request budget.
const REQUEST_WAIT: Duration = Duration::from_secs(1);
/// Maximum bytes of incomplete request messages at an internal or admin listener.
const INCOMPLETE_BYTES_MAX: usize = 256 << 20;
/// Concurrent anonymous health calls of one connection. They take no slot that other connections need for their checks.
const ANONYMOUS_CALLS_MAX: usize = 128;
/// Concurrent anonymous health watches of one listener.
const ANONYMOUS_WATCHES_MAX: usize = 1_024;

/// Accepted connections of all listeners, which share the file descriptors of the process.
static OPEN_IN_PROCESS: AtomicUsize = AtomicUsize::new(0);

/// The open connections of one listener.
#[derive(Debug)]
pub(crate) struct Connections {
    process: Process,
    /// `None` unless the listener is for clients.
    limits: Option<ClientLimits>,
    /// The request budget of a listener without `limits`.
    incomplete: Budget,
    anonymous_watches: Budget,
    open: Mutex<BTreeMap<u64, Arc<AcceptedConnection>>>,
    next_id: AtomicU64,
    lingering: Arc<Semaphore>,
}

/// One accepted connection.
#[derive(Debug)]
pub(crate) struct AcceptedConnection {
    id: u64,
    all: Arc<Connections>,
    /// Set after the TLS handshake.
    peer: OnceLock<Peer>,
    /// Whether a call other than an anonymous health check has been accepted.
    is_authorized: AtomicBool,
    anonymous_calls: Budget,
    calls_started: AtomicU64,
    calls_in_flight: AtomicUsize,
    close: watch::Sender<bool>,
}

/// Keeps a connection registered. The task that owns the socket drops it after the socket.
#[derive(Debug)]
pub(super) struct Registration {
    pub(super) connection: Arc<AcceptedConnection>,
    close: watch::Receiver<bool>,
}

impl Connections {
    pub(super) fn new(process: Process, limits: Option<ClientLimits>) -> Arc<Self> {
        let lingering = Arc::new(Semaphore::new(LINGERING_MAX));
        let incomplete = Budget::new(INCOMPLETE_BYTES_MAX);
        Arc::new(Self {
            process,
            limits,
            incomplete,
            anonymous_watches: Budget::new(ANONYMOUS_WATCHES_MAX),
            open: Mutex::default(),
            next_id: AtomicU64::new(0),
            lingering,
        })
    }

    /// Registers a new connection, or returns `None` if it must be refused.
    ///
    /// All listeners together keep at most `process_max` connections. One listener takes at most 3/4 of what the others
    /// leave, so that a flood on one port does not block the other ports. At the limit, an anonymous or idle
    /// connection is closed to make room.
    pub(super) async fn admit(self: &Arc<Self>, process_max: Option<usize>) -> Option<Registration> {
        let free = process_max.map(|max| max.saturating_sub(OPEN_IN_PROCESS.load(Ordering::Relaxed)));
        let own = self.open().len();
        if own + 1 >= CONNECTIONS_PER_LISTENER_MAX as usize
            || free.is_some_and(|free| own >= free.saturating_mul(3))
        {
            let idle = self.oldest_anonymous().or_else(|| self.least_used_idle())?;
            idle.close.send_replace(true);
            idle.close.closed().await;
        }
        let (sender, close) = watch::channel(false);
        let connection = Arc::new(AcceptedConnection {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            all: self.clone(),
            peer: OnceLock::new(),
            is_authorized: AtomicBool::new(false),
            anonymous_calls: Budget::new(ANONYMOUS_CALLS_MAX),
            calls_started: AtomicU64::new(0),
            calls_in_flight: AtomicUsize::new(0),
            close: sender,
        });
        self.open().insert(connection.id, connection.clone());
        OPEN_IN_PROCESS.fetch_add(1, Ordering::Relaxed);
        Some(Registration { connection, close })
    }

    /// Returns the oldest connection that needs a credential and has made no authorized call. Its health watches do not
    /// protect it, because anonymous callers could otherwise occupy every connection.
    fn oldest_anonymous(&self) -> Option<Arc<AcceptedConnection>> {
        let is_anonymous = |connection: &&Arc<AcceptedConnection>| {
            connection.peer.get().is_none_or(Peer::is_checked)
                && !connection.is_authorized.load(Ordering::Relaxed)
        };
        self.open().values().find(is_anonymous).cloned()
    }

    /// Returns the idle connection that has made the fewest calls, or the oldest one in a tie. A connection is idle if it
    /// has no call in flight.
    fn least_used_idle(&self) -> Option<Arc<AcceptedConnection>> {
        let open = self.open();
        let idle = open.values().filter(|connection| connection.calls_in_flight.load(Ordering::Relaxed) == 0);
        idle.min_by_key(|connection| connection.calls_started.load(Ordering::Relaxed)).cloned()
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<AcceptedConnection>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Registration {
    /// Resolves when the connection must be closed to free a file descriptor or memory.
    pub(super) async fn evicted(&mut self) {
        let _ = self.close.wait_for(|close| *close).await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.connection.all.open().remove(&self.connection.id);
        OPEN_IN_PROCESS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ResponseMeter for AcceptedConnection {
    fn count(&self, response: Bytes) -> Bytes {
        match self.reserve_response(response.len()) {
            Some(reservation) => counted(response, reservation),
            None => response,
        }
    }

    fn headroom(&self) -> usize {
        self.all.limits.as_ref().map_or(usize::MAX, |limits| limits.responses.headroom(self.id))
    }
}

impl AcceptedConnection {
    /// Sets the result of the handshake, before the first call.
    pub(super) fn set_peer(&self, peer: Peer) -> &Peer {
        self.peer.get_or_init(|| peer)
    }

    pub(super) fn peer(&self) -> &Peer {
        self.peer.get().expect("calls start after the handshake")
    }

    /// Counts `bytes` against the response budget, and closes the connections that hold the most if it is exceeded.
    /// Returns `None` if the listener is not for clients.
    pub(crate) fn reserve_response(&self, bytes: usize) -> Option<Reservation> {
        let limits = self.all.limits.as_ref()?;
        let reservation = limits.responses.force_reserve(self.id, bytes);
        while let Some(id) = limits.responses.evict() {
            if self.all.open().get(&id).is_some_and(|evicted| !evicted.close.send_replace(true)) {
                limits.evictions.inc();
                tracing::warn!("closing a client connection that does not read its responses");
            }
        }
        Some(reservation)
    }
}

/// Returns `bytes` with `reservation` attached, which is dropped with the last slice of them.
pub(crate) fn counted(bytes: Bytes, reservation: impl Send + 'static) -> Bytes {
    struct Counted<R>(Bytes, R);

    impl<R> AsRef<[u8]> for Counted<R> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Counted(bytes, reservation))
}

/// One call on a connection.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    connection: Arc<AcceptedConnection>,
    class: CallClass,
    /// Whether this is a health check or watch on a connection whose other calls need a credential.
    is_anonymous: bool,
    /// The size limit of one request or response message.
    pub(crate) message_bytes_max: usize,
}

/// Counts a call as in flight. The response body owns it.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub(crate) call: Call,
    slot: Option<Reservation>,
    watch_slot: Option<Reservation>,
    _finished: oneshot::Sender<()>,
}

impl InFlight {
    /// Starts a call. The receiver resolves when the call has finished.
    pub(crate) fn start(connection: Arc<AcceptedConnection>, path: &str) -> (Self, oneshot::Receiver<()>) {
        connection.calls_started.fetch_add(1, Ordering::Relaxed);
        connection.calls_in_flight.fetch_add(1, Ordering::Relaxed);
        let (_finished, finished) = oneshot::channel();
        let message_bytes_max =
            if path.starts_with(pubsub::PATH_PREFIX) { PUBSUB_FRAME_BYTES_MAX } else { FRAME_BYTES_MAX };
        let mut call =
            Call { connection, class: CallClass::of(path), is_anonymous: false, message_bytes_max };
        if call.peer().is_checked() && is_health_method(path) {
            // Anonymous watches must not use the budgets of the polls.
            (call.class, call.is_anonymous) = (CallClass::HealthCheck, true);
        }
        (Self { call, slot: None, watch_slot: None, _finished }, finished)
    }

    /// Takes one of the listener's slots for calls of this class, until the call has finished. A listener that
    /// is not for clients limits only anonymous calls.
    pub(crate) fn take_slot(&mut self, path: &str) -> Result<(), Status> {
        if self.call.is_anonymous {
            let connection = &self.call.connection;
            let full =
                || status::overloaded("too many health checks are in flight; retry later", OVERLOAD_RETRY);
            let take = |budget: &Budget| budget.try_reserve(connection.id, 1).ok_or_else(full);
            self.slot = Some(take(&connection.anonymous_calls)?);
            self.watch_slot = (path == WATCH).then(|| take(&connection.all.anonymous_watches)).transpose()?;
        } else if let Some(limits) = self.call.limits() {
            self.slot = Some(limits.slot(self.call.class, self.call.connection.id)?);
        }
        Ok(())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.call.connection.calls_in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Call {
    pub(super) fn peer(&self) -> &Peer {
        self.connection.peer()
    }

    pub(super) fn connection(&self) -> Arc<AcceptedConnection> {
        self.connection.clone()
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.is_anonymous
    }

    /// Protects the connection from being closed in favor of a new one, except while it is idle.
    pub(crate) fn mark_authorized(&self) {
        self.connection.is_authorized.store(true, Ordering::Relaxed);
    }

    pub(crate) fn process(&self) -> &Process {
        &self.connection.all.process
    }

    pub(crate) fn class(&self) -> CallClass {
        self.class
    }

    pub(crate) fn is_from_client(&self) -> bool {
        self.limits().is_some()
    }

    pub(crate) fn meter(&self) -> Option<Arc<dyn ResponseMeter>> {
        self.is_from_client().then(|| self.connection.clone() as Arc<dyn ResponseMeter>)
    }

    /// See [`ResponseMeter::count`].
    pub(crate) fn count_response(&self, response: Bytes) -> Bytes {
        self.connection.count(response)
    }

    /// Fails if the connection has used up its share of the response budget.
    pub(crate) fn check_headroom(&self) -> Result<(), Status> {
        match self.limits() {
            Some(limits) if self.connection.headroom() == 0 => Err(limits.responses_full()),
            _ => Ok(()),
        }
    }

    /// Reserves memory for one request message.
    pub(crate) async fn reserve_request(&self, bytes: usize, may_wait: bool) -> Result<Reservation, Status> {
        let (owner, incomplete) = (self.connection.id, &self.connection.all.incomplete);
        let budget = self.limits().map_or(incomplete, |limits| &limits.budgets(self.class).requests);
        let reservation = match budget.try_reserve(owner, bytes) {
            None if may_wait => timeout(REQUEST_WAIT, budget.reserve(owner, bytes)).await.ok(),
            reservation => reservation,
        };
        reservation.ok_or_else(|| self.requests_full())
    }

    /// Reserves memory for data that a client has sent on a stream, and that the handler has not read yet.
    pub(crate) fn reserve_unread(&self, bytes: usize) -> Result<Reservation, Status> {
        let budget = self.limits().map(|limits| &limits.budgets(self.class).unread);
        let reservation = budget.and_then(|budget| budget.try_reserve(self.connection.id, bytes));
        reservation.ok_or_else(|| self.requests_full())
    }

    fn requests_full(&self) -> Status {
        match self.limits() {
            Some(limits) => limits.requests_full(),
            None => status::overloaded("too many requests are incomplete; retry later", OVERLOAD_RETRY),
        }
    }

    /// Discards the rest of a request that the handler no longer reads.
    ///
    /// Dropping an unfinished body makes h2 send `RST_STREAM(NO_ERROR)` right after the trailers. HAProxy 2.6 then
    /// discards the response that it has not forwarded yet, and the client sees `CANCELLED` instead of the status. So
    /// the body is kept until the client ends it, or for [`LINGER`] after the call has finished.
    pub(crate) fn close_request(&self, mut body: Incoming, finished: oneshot::Receiver<()>) {
        if !self.is_from_client() || body.is_end_stream() {
            return;
        }
        let Ok(permit) = self.connection.all.lingering.clone().try_acquire_owned() else { return };
        self.process().spawn("linger", async move {
            let _permit = permit;
            let discard = async { while let Some(Ok(_)) = body.frame().await {} };
            let expired = async {
                let _ = finished.await;
                sleep(LINGER).await;
            };
            tokio::select! {
                biased;
                () = expired => {}
                () = discard => {}
            }
        });
    }

    fn limits(&self) -> Option<&ClientLimits> {
        self.connection.all.limits.as_ref()
    }
}
