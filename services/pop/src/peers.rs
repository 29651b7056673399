//! Failure detection for the pop servers that calls are forwarded to.
//!
//! A forwarded Pop may wait a minute for messages, so a missing response does not indicate a failure. The
//! peer is therefore pinged in parallel. After the failure timeout (2 s by default) without a response, it is
//! considered dead and the subscription is acquired. A false positive is safe, because the acquisition
//! invalidates the peer's fencing token.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, Class, Host, Peer};
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_wire::internal::pop_peer_service::PING;
use trunkline_wire::internal::{Dispatcher, PingRequest};

use crate::error;

/// How long an unused peer is still pinged, so that the next call knows its liveness immediately.
const LINGER: Duration = Duration::from_secs(10);

/// The liveness of a peer, as determined by pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pulse {
    /// The peer has not responded yet, and the failure timeout has not passed.
    Unknown,
    /// The peer responded within the failure timeout. Holds the number of responses so far.
    Alive(u64),
    /// The peer did not respond within the failure timeout, or another node responds at its address.
    Dead,
}

/// A subscription to one peer's liveness. The peer is pinged while a `LivenessWatch` for it exists.
#[derive(Clone, Debug)]
pub(crate) struct Link(Arc<watch::Receiver<Pulse>>);

#[derive(Debug)]
struct Watched {
    pulse: watch::Receiver<Pulse>,
    /// Can be upgraded while a [`LivenessWatch`] for the peer exists.
    users: Weak<watch::Receiver<Pulse>>,
}

/// The failure detector for other pop servers. Runs one ping task per watched peer.
#[derive(Clone)]
pub(crate) struct Peers {
    host: Host,
    /// Keyed by node ID, because a restarted pop server has the same address but a new ID.
    watched: Arc<Mutex<FxHashMap<u64, Watched>>>,
}

impl Link {
    /// Returns the network address of dispatcher `to`.
    pub(crate) fn peer(to: &Dispatcher) -> Peer {
        Peer::new(to.address.as_str(), Class::Calls)
    }

    pub(crate) fn pulse(&self) -> Pulse {
        *self.0.borrow()
    }

    /// Waits until the peer is considered dead.
    pub(crate) async fn dead(&self) {
        let mut pulse = self.0.as_ref().clone();
        if pulse.wait_for(|pulse| *pulse == Pulse::Dead).await.is_err() {
            // The ping task has ended, which means that the process is exiting.
            std::future::pending().await
        }
    }

    /// Waits until the peer has responded to a ping sent after this call, or is considered dead.
    pub(crate) async fn verdict(&self) -> Pulse {
        let mut pulse = self.0.as_ref().clone();
        let answered = |pulse: Pulse| if let Pulse::Alive(answers) = pulse { answers } else { 0 };
        let before = answered(*pulse.borrow());
        // Wait for two responses, because the first may belong to a ping that was already in flight.
        let proven = |pulse: &Pulse| *pulse == Pulse::Dead || answered(*pulse) >= before + 2;
        let verdict = pulse.wait_for(proven).await.ok().map(|verdict| *verdict);
        match verdict {
            Some(verdict) => verdict,
            None => std::future::pending().await,
        }
    }
}

impl Peers {
    pub(crate) fn new(host: Host) -> Self {
        Self { host, watched: Arc::default() }
    }

    /// Returns a watch on the liveness of `to`. Starts pinging it if necessary.
    pub(crate) fn link(&self, to: &Dispatcher) -> Link {
        let mut watched = self.watched.lock().expect("the lock is not poisoned");
        if let Some(known) = watched.get_mut(&to.node) {
            let users = known.users.upgrade().unwrap_or_else(|| Arc::new(known.pulse.clone()));
            known.users = Arc::downgrade(&users);
            return Link(users);
        }
        let (sender, pulse) = watch::channel(Pulse::Unknown);
        let users = Arc::new(pulse.clone());
        watched.insert(to.node, Watched { pulse, users: Arc::downgrade(&users) });
        drop(watched);
        let (peers, to) = (self.clone(), to.clone());
        self.host.process.spawn("pop-peer", async move { peers.watch(to, sender).await });
        Link(users)
    }

    /// Pings `to` and publishes its liveness, until it has been unused for [`LINGER`].
    async fn watch(self, to: Dispatcher, pulse: watch::Sender<Pulse>) {
        let mut heard = Instant::now();
        let mut used = Instant::now();
        let mut answers = 0;
        loop {
            let began = Instant::now();
            match self.ping(&to, began + failure_timeout() / 2).await {
                Some(true) => {
                    heard = Instant::now();
                    answers += 1;
                    pulse.send_replace(Pulse::Alive(answers));
                }
                Some(false) => drop(pulse.send_replace(Pulse::Dead)),
                None if heard.elapsed() >= failure_timeout() => drop(pulse.send_replace(Pulse::Dead)),
                None => {}
            }
            tokio::time::sleep_until(began + HEARTBEAT_INTERVAL).await;
            if self.is_used(&to) {
                used = Instant::now();
            } else if used.elapsed() >= LINGER && self.forget(&to) {
                return;
            }
        }
    }

    /// Returns whether the expected node responded, or `None` if there was no response.
    async fn ping(&self, to: &Dispatcher, until: Instant) -> Option<bool> {
        let request = PingRequest { envelope: Some(self.host.envelope()) };
        match self.host.network.call(&Link::peer(to), PING, &request, CallOptions::until(until)).await {
            Ok(answer) => Some(answer.node == to.node),
            // The peer is alive, but rejects this server's cluster map.
            Err(error) if !error::is_silence(&error) => Some(true),
            Err(_) => None,
        }
    }

    fn is_used(&self, to: &Dispatcher) -> bool {
        let watched = self.watched.lock().expect("the lock is not poisoned");
        watched.get(&to.node).is_some_and(|known| known.users.strong_count() > 0)
    }

    /// Removes the peer's entry and returns `true`, unless the peer is in use again.
    fn forget(&self, to: &Dispatcher) -> bool {
        let mut watched = self.watched.lock().expect("the lock is not poisoned");
        if watched.get(&to.node).is_some_and(|known| known.users.strong_count() > 0) {
            return false;
        }
        watched.remove(&to.node);
        true
    }
}
