//! Manages the connection to one peer for one traffic class, with at most one connection attempt at a time.
//!
//! Calls wait while an attempt is running. After a failed attempt the link acts as a circuit breaker: calls
//! fail at once until the backoff has passed. The first attempt after a lost connection starts immediately.
//!
//! A peer that has timed out is different, because every attempt would cost its callers another timeout.
//! Calls to it fail at once, while attempts continue in the background. The same applies after a name lookup has failed slowly.
//!
//! A connection without pings may be dead although it is open. If it has been silent for the failure timeout, the next
//! call opens a new one. The streams on the old connection continue.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::Uri;
use http::uri::{Authority, PathAndQuery, Scheme};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;
use trunkline_api::status;
use trunkline_rpc::Backoff;
use trunkline_types::MutexExt as _;
use trunkline_types::limits::{
    CONNECT_TIMEOUT, OVERLOAD_RETRY, RECONNECT_BACKOFF_MAX, RECONNECT_BACKOFF_MIN, STREAMS_PER_CONNECTION_MAX,
};

use crate::connection::Connection;
use crate::dial::{DialError, Dialer};
use crate::error::{is_tls_failure, still_connecting, unreachable};

/// A timeout is remembered for this long after the last call to the peer.
const TIMEOUT_REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// One in this many consecutive TLS failures is logged, which is about one per minute.
const FAILURES_PER_WARNING: u32 = 64;

/// The result of a connection attempt, or `None` while it is running.
type DialOutcome = Option<Result<Connection, Status>>;

#[derive(Debug)]
enum State {
    Down {
        failures: u32,
        retry_at: Instant,
        error: Option<Status>,
    },
    Dialing(watch::Receiver<DialOutcome>),
    /// The peer has timed out. `task` is closed once the task that probes the peer has ended.
    Probing {
        task: watch::Receiver<DialOutcome>,
        last_call: Instant,
    },
    Up(Connection),
}

/// The state of the link from a caller's point of view.
enum Availability {
    Up(Connection),
    Dialing(watch::Receiver<DialOutcome>),
    Down(Status),
}

/// The connection to one peer for one traffic class, with its reconnection state.
#[derive(Debug)]
pub(crate) struct Link {
    address: Arc<str>,
    origin: Uri,
    dialer: Dialer,
    state: Mutex<State>,
    slots: Arc<Semaphore>,
    /// Whether a lookup of the peer's name is running, or the latest one has failed slowly.
    awaits_name: AtomicBool,
}

impl Link {
    pub(crate) fn new(address: Arc<str>, dialer: Dialer) -> Self {
        let state = State::Down { failures: 0, retry_at: Instant::now(), error: None };
        let slots = Arc::new(Semaphore::new(STREAMS_PER_CONNECTION_MAX as usize));
        let authority = address.parse().unwrap_or_else(|_| Authority::from_static("invalid"));
        let scheme = if dialer.security.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
        let origin = Uri::builder().scheme(scheme).authority(authority).path_and_query("/").build();
        let origin = origin.expect("all three parts of a URI are there");
        Self { address, origin, dialer, state: Mutex::new(state), slots, awaits_name: AtomicBool::new(false) }
    }

    /// Returns the URI of the peer's method at `path`.
    pub(crate) fn uri(&self, path: &'static str) -> Uri {
        let mut parts = self.origin.clone().into_parts();
        parts.path_and_query = Some(PathAndQuery::from_static(path));
        Uri::from_parts(parts).expect("a valid URI with a path stays valid with another")
    }

    /// Takes one of the connection's stream slots, or fails with `OVERLOADED`.
    pub(crate) fn slot(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.slots.clone().try_acquire_owned().map_err(|_| {
            status::overloaded(format!("too many calls to {} are in flight", self.address), OVERLOAD_RETRY)
        })
    }

    /// Returns a connection that is not known to be closed, dialing if necessary.
    pub(crate) async fn connection(self: &Arc<Self>) -> Result<Connection, Status> {
        let mut dialing = match self.availability() {
            Availability::Up(connection) => return Ok(connection),
            Availability::Down(error) => return Err(error),
            Availability::Dialing(dialing) => dialing,
        };
        let outcome = dialing.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        outcome.unwrap_or_else(|| Err(unreachable(&self.address, "the process is shutting down")))
    }

    /// Returns the error for a call whose deadline passed before there was a connection.
    pub(crate) fn connect_timed_out(&self) -> Status {
        still_connecting(&self.address, self.lookup_problem().unwrap_or("no connection before the deadline"))
    }

    fn availability(self: &Arc<Self>) -> Availability {
        let mut state = self.state.locked();
        let failures = match &mut *state {
            State::Up(connection) if self.is_usable(connection) => {
                return Availability::Up(connection.clone());
            }
            State::Up(closed) if closed.timed_out_at().is_some_and(is_remembered) => {
                *state = self.probe();
                return Availability::Down(self.unresponsive());
            }
            // A closed channel means that the dialing task has ended together with its process.
            State::Dialing(dialing) if dialing.has_changed().is_ok() => {
                return Availability::Dialing(dialing.clone());
            }
            State::Probing { task, last_call } if task.has_changed().is_ok() => {
                *last_call = Instant::now();
                return Availability::Down(self.unresponsive());
            }
            State::Down { retry_at, error: Some(error), .. } if Instant::now() < *retry_at => {
                return Availability::Down(error.clone());
            }
            State::Down { failures, .. } => *failures,
            State::Up(_) | State::Dialing(_) | State::Probing { .. } => 0,
        };
        let dialing = self.dial(failures);
        *state = State::Dialing(dialing.clone());
        Availability::Dialing(dialing)
    }

    fn is_usable(&self, connection: &Connection) -> bool {
        !connection.is_closed()
            && (self.dialer.class.needs_pings()
                || connection.silence() < self.dialer.process.failure_timeout())
    }

    fn dial(self: &Arc<Self>, failures: u32) -> watch::Receiver<DialOutcome> {
        let (outcome_tx, dialing) = watch::channel(None);
        let link = self.clone();
        self.dialer.process.spawn("dial", async move {
            let result = link.connect(false).await;
            let mut state = link.state.locked();
            let (next, outcome) = match result {
                Ok(connection) => (State::Up(connection.clone()), Ok(connection)),
                Err(DialError::TimedOut) => (link.probe(), Err(link.unresponsive())),
                Err(DialError::Failed(error)) => (link.down(failures, error.clone()), Err(error)),
            };
            *state = next;
            drop(state);
            outcome_tx.send_replace(Some(outcome));
        });
        dialing
    }

    /// Looks up the peer's name and connects. The lookup does not count toward the timeout for connecting.
    async fn connect(&self, verify: bool) -> Result<Connection, DialError> {
        let (started, was_failing) = (Instant::now(), self.awaits_name.swap(true, Ordering::Relaxed));
        let targets = self.dialer.resolve(&self.address).await;
        let is_slow = started.elapsed() >= CONNECT_TIMEOUT;
        self.awaits_name.store(is_slow && targets.is_err(), Ordering::Relaxed);
        if is_slow && !was_failing {
            let (address, seconds) = (&*self.address, started.elapsed().as_secs());
            let error = targets.as_ref().err().map(Status::message);
            tracing::warn!(address, seconds, error, "a DNS lookup was slow; check the name servers");
        }
        match targets {
            Ok(targets) => self.dialer.connect(&self.address, targets, verify).await,
            Err(_) if is_slow => Err(DialError::TimedOut),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts a task that dials until the peer responds or refuses, or until calls stop. The caller holds the lock.
    fn probe(self: &Arc<Self>) -> State {
        let (running, task) = watch::channel(None);
        let link = self.clone();
        self.dialer.process.spawn("probe", async move {
            let _running = running;
            let next = loop {
                match link.connect(true).await {
                    Ok(connection) => break State::Up(connection),
                    Err(DialError::Failed(error)) => break link.down(0, error),
                    Err(DialError::TimedOut) if link.is_in_use() => sleep(link.backoff(0)).await,
                    Err(DialError::TimedOut) => return,
                }
            };
            *link.state.locked() = next;
        });
        State::Probing { task, last_call: Instant::now() }
    }

    fn is_in_use(&self) -> bool {
        matches!(*self.state.locked(), State::Probing { last_call, .. } if is_remembered(last_call))
    }

    fn down(&self, failures: u32, error: Status) -> State {
        if failures.is_multiple_of(FAILURES_PER_WARNING) && is_tls_failure(&error) {
            tracing::warn!(error = error.message(), "cannot connect");
        }
        let retry_at = Instant::now() + self.backoff(failures);
        State::Down { failures: failures.saturating_add(1), retry_at, error: Some(error) }
    }

    fn unresponsive(&self) -> Status {
        unreachable(&self.address, self.lookup_problem().unwrap_or("it does not respond"))
    }

    fn lookup_problem(&self) -> Option<&'static str> {
        let problem = "the lookup of its name has not finished; check the name servers";
        self.awaits_name.load(Ordering::Relaxed).then_some(problem)
    }

    fn backoff(&self, failures: u32) -> Duration {
        Backoff::new(RECONNECT_BACKOFF_MIN, RECONNECT_BACKOFF_MAX).delay(failures, &self.dialer.process)
    }
}

fn is_remembered(since: Instant) -> bool {
    since.elapsed() < TIMEOUT_REMEMBERED_FOR
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures::FutureExt as _;
    use futures::future::BoxFuture;
    use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
    use trunkline_cluster::OsProcess;
    use trunkline_rpc::TrafficClass;
    use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;

    use super::*;
    use crate::framing::RequestBody;
    use crate::socket::{Dial, Socket};

    const EMPTY_SETTINGS_FRAME: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

    /// A paused process: connections are accepted, but never served.
    #[derive(Debug, Default)]
    struct Paused(Mutex<Vec<DuplexStream>>);

    impl Dial for Paused {
        fn dial(&self, _: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
            let (near, far) = duplex(1 << 16);
            self.0.lock().unwrap().push(far);
            std::future::ready(Ok(Box::new(near) as Box<dyn Socket>)).boxed()
        }
    }

    /// A host that drops all packets.
    #[derive(Debug)]
    struct Unreachable;

    impl Dial for Unreachable {
        fn dial(&self, _: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
            std::future::pending().boxed()
        }
    }

    /// A name whose lookup takes 5 s. The target `live` responds, `paused` only accepts, and all others drop their packets.
    #[derive(Debug)]
    struct SlowName(Option<&'static [&'static str]>, Paused);

    impl Dial for SlowName {
        fn resolve(&self, _: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
            let targets = self.0.map(|targets| targets.iter().copied().map(str::to_owned).collect());
            let targets = targets.ok_or_else(|| io::Error::other("no name server responds"));
            sleep(Duration::from_secs(5)).map(move |()| targets).boxed()
        }

        fn dial(&self, target: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
            if target == "dead" {
                return Unreachable.dial(target);
            }
            let socket = self.1.dial(target);
            if target == "live" {
                let mut accepted = self.1.0.lock().unwrap();
                accepted
                    .last_mut()
                    .unwrap()
                    .write_all(&EMPTY_SETTINGS_FRAME)
                    .now_or_never()
                    .unwrap()
                    .unwrap();
            }
            socket
        }
    }

    fn link(dial: Arc<dyn Dial>) -> Arc<Link> {
        Arc::new(Link::new("peer:1".into(), Dialer::new(OsProcess::new(|_| ()).process(), dial)))
    }

    async fn assert_fails_fast(link: &Arc<Link>) {
        for _ in 0..50 {
            assert!(matches!(link.connection().now_or_never(), Some(Err(_))));
            tokio::time::advance(Duration::from_millis(300)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn paused_peer_costs_one_timeout() {
        let peer = Arc::new(Paused::default());
        let link = link(peer.clone());
        link.connection().await.unwrap();
        sleep(DEFAULT_FAILURE_TIMEOUT + Duration::from_millis(10)).await;
        assert_fails_fast(&link).await;

        let dials = peer.0.lock().unwrap().len();
        while peer.0.lock().unwrap().len() == dials {
            sleep(Duration::from_millis(10)).await;
        }
        let mut resumed = peer.0.lock().unwrap().pop().unwrap();
        resumed.write_all(&EMPTY_SETTINGS_FRAME).await.unwrap();
        sleep(Duration::from_millis(1)).await;
        assert!(matches!(link.connection().now_or_never(), Some(Ok(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connection_without_pings_is_replaced() {
        let peer = Arc::new(Paused::default());
        let mut dialer = Dialer::new(OsProcess::new(|_| ()).process(), peer.clone());
        dialer.class = TrafficClass::Consensus;
        let link = Arc::new(Link::new("peer:1".into(), dialer));
        let first = link.connection().await.unwrap();
        for dials in [1, 2] {
            sleep(DEFAULT_FAILURE_TIMEOUT * 3 / 4).await;
            link.connection().await.unwrap();
            assert_eq!(peer.0.lock().unwrap().len(), dials);
        }
        assert!(!first.is_closed(), "a ping has timed out");
    }

    #[tokio::test(start_paused = true)]
    async fn connection_for_calls_pings_only_during_a_call() {
        let mut dialer = Dialer::new(OsProcess::new(|_| ()).process(), Arc::new(Paused::default()));
        dialer.class = TrafficClass::Calls;
        let connection = dialer.connect(&"peer:1".into(), vec!["peer:1".to_owned()], false).await.unwrap();
        sleep(10 * DEFAULT_FAILURE_TIMEOUT).await;
        assert!(!connection.is_closed(), "a ping has timed out");

        let request = http::Request::post("http://peer/").body(RequestBody::Ended).unwrap();
        let call = connection.send(request);
        assert!(matches!(tokio::time::timeout(DEFAULT_FAILURE_TIMEOUT, call).await, Ok(Err(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn failure_timeout_is_configurable() {
        let process = OsProcess::new(|_| ()).with_failure_timeout(Duration::from_secs(7)).process();
        let dialer = Dialer::new(process.clone(), Arc::new(Paused::default()));
        let connection = dialer.connect(&"peer:1".into(), vec!["peer:1".to_owned()], false).await.unwrap();
        sleep(Duration::from_millis(6_900)).await;
        assert!(!connection.is_closed());
        sleep(Duration::from_millis(200)).await;
        assert!(connection.is_closed());

        let (sender, seen) = tokio::sync::oneshot::channel();
        process.spawn("service", async { sender.send(trunkline_rpc::process::failure_timeout()).unwrap() });
        assert_eq!(seen.await, Ok(Duration::from_secs(7)));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_lookup_and_dead_addresses_only_delay_a_connection() {
        let link = link(Arc::new(SlowName(Some(&["dead", "paused", "live"]), Paused::default())));
        tokio::time::timeout(Duration::from_secs(1), link.connection()).await.unwrap_err();
        assert!(link.connect_timed_out().message().contains("name servers"));
        let connection = link.connection().await.unwrap();
        assert_eq!(connection.peer_responds().now_or_never(), Some(true));
    }

    #[tokio::test(start_paused = true)]
    async fn slowly_failing_lookup_delays_calls_only_once() {
        let link = link(Arc::new(SlowName(None, Paused::default())));
        assert!(link.connection().await.unwrap_err().message().contains("name servers"));
        assert_fails_fast(&link).await;
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_peer_costs_one_timeout() {
        let (link, began) = (link(Arc::new(Unreachable)), Instant::now());
        link.connection().await.unwrap_err();
        assert_eq!(began.elapsed(), CONNECT_TIMEOUT);
        assert_fails_fast(&link).await;
        sleep(2 * TIMEOUT_REMEMBERED_FOR).await;
        assert_eq!(Arc::strong_count(&link), 1, "the probe ends when calls stop");
    }
}
