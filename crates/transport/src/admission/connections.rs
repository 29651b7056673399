//! The open connections of a listener, and the budgets that they share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use tokio::sync::watch;
use trunkline_api::{Status, status};
use trunkline_rpc::{Budget, CallClass, Process, Reservation, ResponseMeter};
use trunkline_types::limits::{CONNECTIONS_PER_LISTENER_MAX, OVERLOAD_RETRY};

use super::limits::ClientLimits;
use super::peer::Peer;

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
    open: Mutex<BTreeMap<u64, Arc<Connection>>>,
    next_id: AtomicU64,
}

/// One accepted connection.
#[derive(Debug)]
pub struct Connection {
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
pub(crate) struct Registration {
    pub(crate) connection: Arc<Connection>,
    close: watch::Receiver<bool>,
}

impl Connections {
    pub(crate) fn new(process: Process, limits: Option<ClientLimits>) -> Arc<Self> {
        let incomplete = Budget::new(INCOMPLETE_BYTES_MAX);
        Arc::new(Self {
            process,
            limits,
            incomplete,
            anonymous_watches: Budget::new(ANONYMOUS_WATCHES_MAX),
            open: Mutex::default(),
            next_id: AtomicU64::new(0),
        })
    }

    /// Registers a new connection, or returns `None` if it must be refused.
    ///
    /// All listeners together keep at most `process_max` connections. One listener takes at most 3/4 of what the others
    /// leave, so that a flood on one port does not block the other ports. At the limit, an anonymous or idle
    /// connection is closed to make room.
    pub(crate) async fn admit(self: &Arc<Self>, process_max: Option<usize>) -> Option<Registration> {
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
        let connection = Arc::new(Connection {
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
    fn oldest_anonymous(&self) -> Option<Arc<Connection>> {
        let is_anonymous = |connection: &&Arc<Connection>| {
            connection.peer.get().is_none_or(Peer::is_checked)
                && !connection.is_authorized.load(Ordering::Relaxed)
        };
        self.open().values().find(is_anonymous).cloned()
    }

    /// Returns the idle connection that has made the fewest calls, or the oldest one in a tie. A connection is idle if it
    /// has no call in flight.
    fn least_used_idle(&self) -> Option<Arc<Connection>> {
        let open = self.open();
        let idle = open.values().filter(|connection| connection.calls_in_flight.load(Ordering::Relaxed) == 0);
        idle.min_by_key(|connection| connection.calls_started.load(Ordering::Relaxed)).cloned()
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Connection>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Registration {
    /// Resolves when the connection must be closed to free a file descriptor or memory.
    pub(crate) async fn evicted(&mut self) {
        let _ = self.close.wait_for(|close| *close).await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.connection.all.open().remove(&self.connection.id);
        OPEN_IN_PROCESS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ResponseMeter for Connection {
    /// Closes the connections that hold the most, if the response budget is exceeded.
    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let limits = self.limits()?;
        let reservation = limits.responses.force_reserve(self.id, bytes);
        while let Some(id) = limits.responses.evict() {
            if self.all.open().get(&id).is_some_and(|evicted| !evicted.close.send_replace(true)) {
                limits.evictions.inc();
                tracing::warn!("closing a client connection that does not read its responses");
            }
        }
        Some(reservation)
    }

    fn headroom(&self) -> usize {
        self.limits().map_or(usize::MAX, |limits| limits.responses.headroom(self.id))
    }
}

impl Connection {
    /// Sets the result of the handshake, before the first call.
    pub(crate) fn set_peer(&self, peer: Peer) -> &Peer {
        self.peer.get_or_init(|| peer)
    }

    /// Returns the other end of the connection.
    pub fn peer(&self) -> &Peer {
        self.peer.get().expect("calls start after the handshake")
    }

    pub(crate) fn process(&self) -> &Process {
        &self.all.process
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    /// Returns `None` unless the listener is for clients.
    pub(super) fn limits(&self) -> Option<&ClientLimits> {
        self.all.limits.as_ref()
    }

    pub(super) fn request_budget(&self, class: CallClass) -> &Budget {
        self.limits().map_or(&self.all.incomplete, |limits| &limits.budgets(class).requests)
    }

    /// Counts a call as in flight until the result is dropped.
    pub(crate) fn start_call(self: &Arc<Self>) -> Activity {
        self.calls_started.fetch_add(1, Ordering::Relaxed);
        self.calls_in_flight.fetch_add(1, Ordering::Relaxed);
        Activity(self.clone())
    }

    /// Protects the connection from being closed in favor of a new one, except while it is idle.
    pub(super) fn mark_authorized(&self) {
        self.is_authorized.store(true, Ordering::Relaxed);
    }

    /// Takes the slots of an anonymous health check or watch.
    pub(super) fn anonymous_slots(&self, is_watch: bool) -> Result<[Option<Reservation>; 2], Status> {
        let full = || status::overloaded("too many health checks are in flight; retry later", OVERLOAD_RETRY);
        let take = |budget: &Budget| budget.try_reserve(self.id, 1).ok_or_else(full);
        Ok([
            Some(take(&self.anonymous_calls)?),
            is_watch.then(|| take(&self.all.anonymous_watches)).transpose()?,
        ])
    }
}

/// Keeps a connection from counting as idle.
#[derive(Debug)]
pub(crate) struct Activity(Arc<Connection>);

impl Drop for Activity {
    fn drop(&mut self) {
        self.0.calls_in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}
