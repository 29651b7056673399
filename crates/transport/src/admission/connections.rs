//! The open connections of a listener, and the budgets that they share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use futures::FutureExt as _;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_api::{Status, status};
use trunkline_rpc::{Budget, CallClass, Caller, Process, Reservation, ResponseMeter};
use trunkline_types::limits::OVERLOAD_RETRY;
use trunkline_types::{MutexExt as _, hash64};

use super::cancellations::{Cancellations, FrameScanner};
use super::limits::ClientLimits;
use super::peer::Peer;
use crate::bounds::CONNECTIONS_PER_LISTENER_MAX;

/// Maximum bytes of incomplete request messages at an internal or admin listener.
const INCOMPLETE_BYTES_MAX: usize = 256 << 20;
/// Concurrent anonymous health calls of one connection. They take no slot that other connections need for their checks.
const ANONYMOUS_CALLS_MAX: usize = 128;
/// Concurrent anonymous health watches of one listener.
const ANONYMOUS_WATCHES_MAX: usize = 1_024;
/// The one owner of all anonymous connections, so that a caller without a credential gains no room by opening more.
const ANONYMOUS: u64 = u64::MAX;
/// The most open connections at which a listener can still accept the one that replaces another.
const OPEN_MAX: usize = CONNECTIONS_PER_LISTENER_MAX as usize - 1;

/// The open connections of one listener.
#[derive(Debug)]
pub(crate) struct Connections {
    process: Process,
    /// `None` unless the listener is for clients.
    limits: Option<ClientLimits>,
    /// Whether every call other than a health check needs a credential.
    is_secured: bool,
    /// The request budget of a listener without `limits`.
    incomplete: Budget,
    anonymous_watches: Budget,
    open: Mutex<BTreeMap<u64, Arc<Connection>>>,
}

/// One accepted connection.
#[derive(Debug)]
pub struct Connection {
    id: u64,
    all: Arc<Connections>,
    /// Set after the TLS handshake.
    peer: OnceLock<Peer>,
    local_port: OnceLock<u16>,
    /// See [`Connection::owner`].
    owner: AtomicU64,
    /// The limit on the connections of the process when this one was accepted.
    process_max: usize,
    anonymous_calls: Budget,
    calls_started: AtomicU64,
    calls_in_flight: AtomicUsize,
    cancellations: Arc<Cancellations>,
    close: watch::Sender<bool>,
    /// Becomes true when a graceful shutdown begins.
    draining: watch::Sender<bool>,
}

/// Keeps a connection registered. The task that owns the socket drops it after the socket.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) connection: Arc<Connection>,
    close: watch::Receiver<bool>,
}

impl Connections {
    pub(crate) fn new(process: Process, limits: Option<ClientLimits>, is_secured: bool) -> Arc<Self> {
        let incomplete = Budget::new(INCOMPLETE_BYTES_MAX);
        Arc::new(Self {
            process,
            limits,
            is_secured,
            incomplete,
            anonymous_watches: Budget::new(ANONYMOUS_WATCHES_MAX),
            open: Mutex::default(),
        })
    }

    /// Registers a new connection, or returns `None` if it must be refused.
    ///
    /// All listeners together keep at most `process_max` connections. At the limit, one is closed to make room.
    pub(crate) async fn admit(self: &Arc<Self>, process_max: Option<usize>) -> Option<Registration> {
        if self.is_full(process_max) {
            let close = self.choose_to_close()?;
            close.send_replace(true);
            close.closed().await;
        }
        let (sender, close) = watch::channel(false);
        let id = Descriptors::of_process().add(self.is_secured.then(|| sender.clone()));
        let connection = Arc::new(Connection {
            id,
            all: self.clone(),
            peer: OnceLock::new(),
            local_port: OnceLock::new(),
            owner: AtomicU64::new(if self.is_secured { ANONYMOUS } else { id }),
            process_max: capped(process_max),
            anonymous_calls: Budget::new(ANONYMOUS_CALLS_MAX),
            draining: watch::Sender::new(false),
            calls_started: AtomicU64::new(0),
            calls_in_flight: AtomicUsize::new(0),
            cancellations: Arc::default(),
            close: sender,
        });
        self.open().insert(id, connection.clone());
        Some(Registration { connection, close })
    }

    /// A listener without credentials cannot tell its callers apart. It takes at most 3/4 of what the other listeners
    /// leave, so that a flood on one port does not block the other ports.
    fn is_full(&self, process_max: Option<usize>) -> bool {
        let in_process = Descriptors::of_process().open();
        if self.is_secured {
            return in_process >= capped(process_max);
        }
        let own = self.open().len();
        own >= OPEN_MAX
            || process_max.is_some_and(|max| own >= max.saturating_sub(in_process).saturating_mul(3))
    }

    /// Returns the signal of the connection that must make room. The health watches of an anonymous connection do not
    /// protect it, because anonymous callers could otherwise occupy every connection.
    fn choose_to_close(&self) -> Option<watch::Sender<bool>> {
        if self.is_secured {
            return Descriptors::of_process().take_oldest_anonymous();
        }
        self.least_used_idle().map(|idle| idle.close.clone())
    }

    /// Returns the idle connection that has made the fewest calls, or the oldest one in a tie. A connection is idle if it
    /// has no call in flight.
    fn least_used_idle(&self) -> Option<Arc<Connection>> {
        let open = self.open();
        let idle = open.values().filter(|connection| connection.calls_in_flight.load(Ordering::Relaxed) == 0);
        idle.min_by_key(|connection| connection.calls_started.load(Ordering::Relaxed)).cloned()
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Connection>>> {
        self.open.locked()
    }
}

fn capped(process_max: Option<usize>) -> usize {
    process_max.map_or(OPEN_MAX, |max| max.min(OPEN_MAX))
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
        Descriptors::of_process().remove(self.connection.id);
    }
}

/// Counts the responses that belong to no admitted call. See [`Call::meter`](super::Call::meter) for the others.
impl ResponseMeter for Connection {
    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        self.reserve_response(self.owner(), bytes)
    }

    fn headroom(&self) -> usize {
        self.response_headroom(self.owner())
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

    pub(crate) fn set_local_port(&self, port: u16) {
        self.local_port.get_or_init(|| port);
    }

    /// Returns the port on which the connection was accepted, if its listener serves
    /// [`BoundSockets`](crate::BoundSockets), and otherwise 0.
    pub fn local_port(&self) -> u16 {
        self.local_port.get().copied().unwrap_or(0)
    }

    pub(crate) fn process(&self) -> &Process {
        &self.all.process
    }

    /// Returns `None` unless the listener is for clients.
    pub(super) fn limits(&self) -> Option<&ClientLimits> {
        self.all.limits.as_ref()
    }

    /// Returns when a call may fail with `error`. That can take a while if the [`ClientLimits`] reject many calls.
    pub(crate) async fn hold_back(&self, error: &Status, deadline: Instant) {
        if let Some(limits) = self.limits().filter(|_| ClientLimits::is_rejection(error)) {
            let mut draining = self.draining.subscribe();
            tokio::select! {
                biased;
                () = limits.held_rejections.hold_unread(self.id, self.owner(), deadline) => {}
                () = draining.wait_for(|draining| *draining).map(drop) => {}
            }
        }
    }

    /// Ends the waits of [`Self::hold_back`], which would delay a graceful shutdown.
    pub(crate) fn begin_draining(&self) {
        self.draining.send_replace(true);
    }

    pub(super) fn request_budget(&self, class: CallClass) -> &Budget {
        self.limits().map_or(&self.all.incomplete, |limits| &limits.budgets(class).requests)
    }

    /// Returns the scanner to which the listener must pass everything that it reads from a client's connection.
    pub(crate) fn frame_scanner(&self) -> FrameScanner {
        FrameScanner::new(self.cancellations.clone())
    }

    /// Returns the [`Caller::connection_id`] of the call that is being admitted. `proxy_id` is the name that a proxy has given
    /// to its own connection from the client.
    pub(crate) fn id_for_call(&self, proxy_id: Option<&[u8]>) -> u64 {
        let parts = [proxy_id.map_or(self.id, hash64), self.cancellations.watch_call()];
        hash64(parts.map(u64::to_le_bytes).as_flattened())
    }

    /// Counts a call as in flight until the result is dropped.
    pub(crate) fn start_call(self: &Arc<Self>) -> Activity {
        self.calls_started.fetch_add(1, Ordering::Relaxed);
        self.calls_in_flight.fetch_add(1, Ordering::Relaxed);
        Activity(self.clone())
    }

    /// Returns the owner of the memory that belongs to no admitted call, such as the errors of rejected ones. On a
    /// secured listener, this is the first principal that has used the connection.
    pub(crate) fn owner(&self) -> u64 {
        self.owner.load(Ordering::Relaxed)
    }

    /// Returns the owner of the calls that `caller` makes on this connection.
    pub(super) fn owner_for(&self, caller: &Caller) -> u64 {
        caller.principal().map_or(self.id, |principal| principal.tag().get())
    }

    /// Counts an anonymous connection toward the authorized `caller`. It is then not closed in favor of a new one.
    ///
    /// # Errors
    /// `OVERLOADED` if the caller's principal has used up its share of the connections.
    pub(crate) fn claim(&self, caller: &Caller) -> Result<(), Status> {
        if self.owner() != ANONYMOUS {
            return Ok(());
        }
        let owner = self.owner_for(caller);
        if !Descriptors::of_process().claim(self.id, caller.principal().map(|_| owner), self.process_max) {
            let problem = format!(
                "{} has too many connections to this server; close some, or make more calls on each",
                caller.authentication
            );
            return Err(status::overloaded(problem, OVERLOAD_RETRY));
        }
        self.owner.store(owner, Ordering::Relaxed);
        Ok(())
    }

    /// Counts response bytes of `owner`, and closes the connections that hold the most if the budget requires it.
    pub(super) fn reserve_response(&self, owner: u64, bytes: usize) -> Option<Reservation> {
        let limits = self.limits()?;
        let reservation = limits.responses.force_reserve(owner, self.id, bytes);
        while let Some(id) = limits.responses.evict() {
            if self.all.open().get(&id).is_some_and(|evicted| !evicted.close.send_replace(true)) {
                limits.evictions.inc();
                tracing::warn!("closing a client connection that does not read its responses");
            }
        }
        Some(reservation)
    }

    pub(super) fn response_headroom(&self, owner: u64) -> usize {
        self.limits().map_or(usize::MAX, |limits| limits.responses.headroom(owner, self.id))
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

// Shares the file descriptors for accepted connections among the listeners of a process and their principals.

static OF_PROCESS: Mutex<Descriptors> = Mutex::new(Descriptors::new());

/// The accepted connections of all listeners, by ID.
///
/// On a listener that requires credentials, a connection is *anonymous* until a call on it is admitted. Only anonymous
/// connections are closed to make room there. Principals cannot take all descriptors, so that a new caller can always
/// get as far as its first call.
#[derive(Debug)]
pub(super) struct Descriptors {
    next_id: u64,
    open: usize,
    /// The signals that close the anonymous connections.
    anonymous: BTreeMap<u64, watch::Sender<bool>>,
    /// The principal toward which a connection counts: the first one that has used it.
    principals: BTreeMap<u64, u64>,
    /// The number of connections of each principal.
    counts: BTreeMap<u64, usize>,
}

impl Descriptors {
    const fn new() -> Self {
        Self {
            next_id: 0,
            open: 0,
            anonymous: BTreeMap::new(),
            principals: BTreeMap::new(),
            counts: BTreeMap::new(),
        }
    }

    pub(super) fn of_process() -> MutexGuard<'static, Self> {
        OF_PROCESS.locked()
    }

    pub(super) fn open(&self) -> usize {
        self.open
    }

    /// Adds a connection, and returns its ID. `close` is set if the connection is anonymous.
    pub(super) fn add(&mut self, close: Option<watch::Sender<bool>>) -> u64 {
        self.next_id += 1;
        self.open += 1;
        if let Some(close) = close {
            self.anonymous.insert(self.next_id, close);
        }
        self.next_id
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.open -= 1;
        self.anonymous.remove(&id);
        let Some(principal) = self.principals.remove(&id) else { return };
        if let Some(count) = self.counts.remove(&principal).filter(|count| *count > 1) {
            self.counts.insert(principal, count - 1);
        }
    }

    /// Returns the signal that closes the oldest anonymous connection. The caller must send it.
    pub(super) fn take_oldest_anonymous(&mut self) -> Option<watch::Sender<bool>> {
        self.anonymous.pop_first().map(|(_, close)| close)
    }

    /// Ends the anonymity of a connection, for a `principal` or, if that is `None`, for a node. Returns false if the
    /// principal has too many connections.
    ///
    /// All principals together get three quarters of what the nodes leave of `max`. Of these, one principal gets three
    /// quarters of what the others leave.
    pub(super) fn claim(&mut self, id: u64, principal: Option<u64>, max: usize) -> bool {
        if let Some(principal) = principal.filter(|_| self.anonymous.contains_key(&id)) {
            let nodes = self.open - self.anonymous.len() - self.principals.len();
            let free = (max.saturating_sub(nodes) * 3 / 4).saturating_sub(self.principals.len());
            let count = self.counts.get(&principal).copied().unwrap_or(0);
            if count >= 3 * free {
                return false;
            }
            self.counts.insert(principal, count + 1);
            self.principals.insert(id, principal);
        }
        self.anonymous.remove(&id);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 80;

    fn accept(descriptors: &mut Descriptors) -> u64 {
        descriptors.add(Some(watch::Sender::new(false)))
    }

    /// Connects as `principal` until a connection is rejected, which stays open. Returns the other ones.
    fn fill(descriptors: &mut Descriptors, principal: u64) -> Vec<u64> {
        let connect = || {
            let id = accept(descriptors);
            descriptors.claim(id, Some(principal), MAX).then_some(id)
        };
        std::iter::from_fn(connect).collect()
    }

    #[test]
    fn principals_leave_room_for_each_other_and_for_new_connections() {
        let mut descriptors = Descriptors::new();
        for _ in 0..16 {
            let node = accept(&mut descriptors);
            assert!(descriptors.claim(node, None, MAX));
        }
        let held = [1, 2, 3, 4].map(|principal| fill(&mut descriptors, principal));
        assert_eq!(held.each_ref().map(Vec::len), [36, 9, 3, 0]);
        for id in held.into_iter().flatten() {
            descriptors.remove(id);
        }
        assert_eq!(fill(&mut descriptors, 1).len(), 36);
    }

    #[test]
    fn only_anonymous_connections_are_closed() {
        let mut descriptors = Descriptors::new();
        let claimed = accept(&mut descriptors);
        let (close, closing) = watch::channel(false);
        descriptors.add(Some(close));
        assert!(descriptors.claim(claimed, Some(1), MAX));
        descriptors.take_oldest_anonymous().unwrap().send_replace(true);
        assert!(*closing.borrow() && descriptors.take_oldest_anonymous().is_none());
    }
}
