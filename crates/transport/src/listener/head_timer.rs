//! Limits how long an HTTP/1.1 connection may wait for the head of its next request.
//!
//! hyper has one timeout for an idle connection and for an incomplete head. The second must be short. The first must exceed
//! that of a load balancer, which would otherwise send requests on connections that are just being closed.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::rt::{Sleep, Timer};
use tokio::time::{Instant, sleep};

/// The time from the first byte of a request to the end of its head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The time between requests. Envoy keeps idle connections for an hour, and Google's load balancers for 10 minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(65 * 60);

/// The timer of one HTTP/1.1 connection. It ignores the duration that hyper requests. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(super) struct HeadTimer(Arc<State>);

#[derive(Debug, Default)]
struct State {
    has_started: AtomicBool,
    /// Whether bytes have arrived since the latest wait began.
    has_bytes: AtomicBool,
}

impl HeadTimer {
    /// Records that bytes have arrived.
    pub(super) fn record_read(&self) {
        self.0.has_bytes.store(true, Ordering::Relaxed);
    }
}

impl Timer for HeadTimer {
    fn sleep(&self, _: Duration) -> Pin<Box<dyn Sleep>> {
        // The first bytes of the first request were read earlier, to detect the protocol.
        let is_idle = self.0.has_started.swap(true, Ordering::Relaxed);
        self.0.has_bytes.store(false, Ordering::Relaxed);
        let timeout = Box::pin(sleep(if is_idle { IDLE_TIMEOUT } else { HEAD_TIMEOUT }));
        Box::pin(Wait { state: self.0.clone(), is_idle, timeout })
    }

    fn sleep_until(&self, _: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(Duration::ZERO)
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }
}

/// The wait for one head. hyper polls it after each read that leaves the head incomplete.
struct Wait {
    state: Arc<State>,
    is_idle: bool,
    timeout: Pin<Box<tokio::time::Sleep>>,
}

impl Future for Wait {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.is_idle && self.state.has_bytes.load(Ordering::Relaxed) {
            self.is_idle = false;
            self.timeout.as_mut().reset(Instant::now() + HEAD_TIMEOUT);
        }
        self.timeout.as_mut().poll(context)
    }
}

impl Sleep for Wait {}
