//! Simulated TCP connections and their failures, for running the real HTTP/2 stack.
//!
//! Bytes arrive in order, after the link's delay, a seeded jitter and the transmission time. A writer has a
//! bounded send buffer. Its space is freed once the bytes have been read and the acknowledgement has had time
//! to return.
//!
//! A stalled link loses nothing: after it heals, bytes flow again following a retransmission delay. A stall
//! in one direction also drops the acknowledgements of the other direction, which therefore stops one
//! retransmission timeout later, unless a middlebox acknowledges for the host ([`Pipes::set_middlebox`]).
//!
//! A host that loses power sends no FIN. Its peers notice nothing until it returns and resets their
//! connections.
//!
//! - `connect`: connection setup.
//! - `half`: one direction of a connection.
//! - `end`: one end of a connection, as a socket.

mod connect;
mod end;
mod half;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_testkit::Random;
use trunkline_transport::{Accept, Dial, Socket};
use trunkline_types::{MutexExt as _, hash64};

use connect::{AcceptQueue, Dialer};
use half::Half;

/// Size of the kernel's buffer for one direction of a connection.
pub const SEND_BUFFER_BYTES: usize = 256 * 1024;
/// TCP stops sending new data after this long without an acknowledgement.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(300);
const ACCEPT_BACKLOG: usize = 128;

/// The properties of one direction of the link between two hosts.
#[derive(Clone, Copy, Debug)]
pub struct LinkConfig {
    /// The one-way latency.
    pub delay: Duration,
    /// Maximum random extra delay of a chunk. Chunks stay in order.
    pub jitter: Duration,
    /// The bandwidth of each connection, or `None` for unlimited.
    pub bytes_per_second: Option<u64>,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self { delay: Duration::from_millis(1), jitter: Duration::ZERO, bytes_per_second: None }
    }
}

/// A simulated TCP network of hosts and their connections. Cheap to clone.
#[derive(Clone)]
pub struct Pipes(Arc<Mutex<State>>);

struct State {
    random: Random,
    started_at: Instant,
    links: BTreeMap<(String, String), LinkConfig>,
    stalled: BTreeMap<(String, String), Instant>,
    powered_off: BTreeSet<String>,
    middlebox: bool,
    listeners: BTreeMap<String, mpsc::Sender<Box<dyn Socket>>>,
    connections: BTreeMap<u64, Connection>,
    next: u64,
    fingerprint: u64,
    bytes: u64,
}

/// A connection. Index 0 is the dialing host and the direction in which it writes. Index 1 is the accepting
/// host.
struct Connection {
    hosts: [String; 2],
    halves: [Arc<Mutex<Half>>; 2],
    /// Whether each direction silently drops everything.
    blackholed: [bool; 2],
    /// The host that lost its state for this connection in a power failure.
    lost_by: Option<String>,
    ends: usize,
}

impl fmt::Debug for Pipes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pipes")
    }
}

impl Pipes {
    /// Creates a network. Must be called on the simulation's runtime.
    pub fn new(random: &Random) -> Self {
        let state = State {
            random: random.fork("pipes"),
            started_at: Instant::now(),
            links: BTreeMap::new(),
            stalled: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            middlebox: false,
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            next: 0,
            fingerprint: 0,
            bytes: 0,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Returns the dialer for host `from`.
    pub fn dialer(&self, from: &str) -> Arc<dyn Dial> {
        Arc::new(Dialer::new(self.clone(), from))
    }

    /// Listens at `address`, which has the form `HOST:PORT`, replacing any earlier listener.
    pub fn listen(&self, address: &str) -> impl Accept {
        let (sender, waiting) = mpsc::channel(ACCEPT_BACKLOG);
        self.state().listeners.insert(address.to_owned(), sender);
        AcceptQueue::new(waiting)
    }

    /// Sets the properties of the link from host `from` to host `to`.
    pub fn set_link(&self, from: &str, to: &str, link: LinkConfig) {
        self.state().links.insert(pair(from, to), link);
    }

    /// Sets whether a middlebox acknowledges bytes on behalf of the hosts. If so, a stall does not affect the
    /// opposite direction.
    pub fn set_middlebox(&self, middlebox: bool) {
        self.state().middlebox = middlebox;
    }

    /// Blocks all bytes from `from` to `to` until [`Pipes::heal`] is called.
    pub fn stall(&self, from: &str, to: &str) {
        let mut state = self.state();
        state.stalled.entry(pair(from, to)).or_insert_with(Instant::now);
        state.wake();
    }

    /// Ends a stall. Bytes flow again after a random retransmission delay.
    pub fn heal(&self, from: &str, to: &str) {
        let mut state = self.state();
        if let Some(since) = state.stalled.remove(&pair(from, to)) {
            state.retransmit(&pair(from, to), since);
        }
        state.wake();
    }

    /// Simulates a power failure of `host`. Its connections and listeners disappear without notifying the
    /// peers.
    pub fn power_off(&self, host: &str) {
        let mut state = self.state();
        state.powered_off.insert(host.to_owned());
        state.listeners.retain(|address, _| host_of(address) != host);
        for connection in state.connections.values_mut().filter(|connection| connection.involves(host)) {
            connection.blackholed = [true; 2];
            connection.lost_by.get_or_insert_with(|| host.to_owned());
        }
        state.wake();
    }

    /// Brings `host` back. It responds with a reset to bytes on its old connections.
    pub fn power_on(&self, host: &str) {
        let mut state = self.state();
        state.powered_off.remove(host);
        for connection in state.connections.values() {
            if connection.lost_by.as_deref() == Some(host) {
                let survivor = usize::from(connection.hosts[0] == host);
                let after = Duration::from_millis(state.random.below(1_500));
                lock(&connection.halves[survivor]).mark_reader_restarted(Instant::now() + after);
            }
        }
        state.wake();
    }

    /// Makes the existing connections silently drop all bytes from `from` to `to`. New connections are
    /// unaffected.
    pub fn blackhole(&self, from: &str, to: &str) {
        let mut state = self.state();
        for connection in state.connections.values_mut() {
            for direction in 0..2 {
                if connection.hosts_of(direction) == pair(from, to) {
                    connection.blackholed[direction] = true;
                }
            }
        }
        state.wake();
    }

    /// Returns the number of connections between hosts `a` and `b` whose sockets are both still open.
    pub fn connections(&self, a: &str, b: &str) -> usize {
        let between = |connection: &&Connection| {
            connection.ends == 2 && connection.involves(a) && connection.involves(b)
        };
        self.state().connections.values().filter(between).count()
    }

    /// Returns the number of delivered bytes and a hash over their content and times.
    pub fn delivered(&self) -> (u64, u64) {
        let state = self.state();
        (state.bytes, state.fingerprint)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl State {
    fn link(&self, from: &str, to: &str) -> LinkConfig {
        self.links.get(&pair(from, to)).copied().unwrap_or_default()
    }

    fn passes(&self, from: &str, to: &str) -> bool {
        !self.stalled.contains_key(&pair(from, to))
            && !self.powered_off.contains(from)
            && !self.powered_off.contains(to)
    }

    /// Schedules the retransmission after a stall. A longer stall allows a longer delay.
    fn retransmit(&mut self, link: &(String, String), since: Instant) {
        let stalled = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        for connection in self.connections.values() {
            for direction in 0..2 {
                let (there, back) = (connection.hosts_of(direction), connection.hosts_of(1 - direction));
                if there == *link || back == *link {
                    let after = Duration::from_millis(self.random.below(stalled.min(1_500) + 1));
                    lock(&connection.halves[direction]).open_at = Some(Instant::now() + after);
                }
            }
        }
    }

    /// Returns whether bytes written at `written` can be delivered now.
    fn carries(&self, number: u64, direction: usize, written: Instant) -> bool {
        let Some(connection) = self.connections.get(&number) else { return false };
        let (from, to) = connection.hosts_of(direction);
        if connection.blackholed[direction] || !self.passes(&from, &to) {
            return false;
        }
        let reverse_stall = self.stalled.get(&pair(&to, &from));
        self.middlebox
            || (!connection.blackholed[1 - direction]
                && reverse_stall.is_none_or(|since| written <= *since + RETRANSMISSION_TIMEOUT))
    }

    /// Returns whether acknowledgements for this direction reach the writer.
    fn acknowledges(&self, number: u64, direction: usize) -> bool {
        let Some(connection) = self.connections.get(&number) else { return false };
        let (to, from) = connection.hosts_of(1 - direction);
        self.middlebox || (!connection.blackholed[1 - direction] && self.passes(&to, &from))
    }

    fn link_of(&self, number: u64, direction: usize) -> LinkConfig {
        let link = self.connections.get(&number).map(|connection| connection.hosts_of(direction));
        link.map(|(from, to)| self.link(&from, &to)).unwrap_or_default()
    }

    /// Returns `false` if the connection is closed, or if a host has lost it and is still down.
    fn is_open(&self, number: u64) -> bool {
        let is_alive = |connection: &Connection| {
            connection.lost_by.as_ref().is_none_or(|by| !self.powered_off.contains(by))
        };
        self.connections.get(&number).is_some_and(is_alive)
    }

    fn leave(&mut self, number: u64) {
        if let Some(connection) = self.connections.get_mut(&number) {
            connection.ends -= 1;
            if connection.ends == 0 {
                self.connections.remove(&number);
            }
        }
    }

    fn wake(&mut self) {
        for half in self.connections.values().flat_map(|connection| &connection.halves) {
            lock(half).wake();
        }
    }

    fn count(&mut self, number: u64, direction: usize, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        let at = self.started_at.elapsed().as_millis();
        let line = format!("{:x} {at} {number} {direction} {:x}", self.fingerprint, hash64(bytes));
        self.fingerprint = hash64(line.as_bytes());
    }
}

impl Connection {
    fn involves(&self, host: &str) -> bool {
        self.hosts.iter().any(|name| name == host)
    }

    /// Returns the source and destination hosts of a direction. Direction 0 starts at the dialing host.
    fn hosts_of(&self, direction: usize) -> (String, String) {
        pair(&self.hosts[direction], &self.hosts[1 - direction])
    }
}

fn pair(from: &str, to: &str) -> (String, String) {
    (from.to_owned(), to.to_owned())
}

fn host_of(address: &str) -> &str {
    address.split(':').next().unwrap_or(address)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.locked()
}
