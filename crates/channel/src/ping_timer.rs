//! The timer of a client connection, which decides when an HTTP/2 ping has timed out.
//!
//! hyper ends the connection as soon as the timeout has passed, before it reads the socket, and even if other frames
//! arrive. That would end all calls to a live peer because this process has stalled, or because a queue is long.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_rpc::peer_timer::PeerTimer;
use trunkline_types::limits::KEEPALIVE_INTERVAL;

/// Extends the timeout of a ping while the peer sends anything, and after a stall of this process.
#[derive(Clone, Debug)]
pub(crate) struct PingTimer {
    /// The connection's keepalive timeout.
    pub(crate) timeout: Duration,
    /// The time of the last read from the socket.
    pub(crate) last_read: watch::Receiver<Option<Instant>>,
}

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        // hyper also uses this timer for the interval between pings, which only the duration reveals.
        let duration = deadline.saturating_duration_since(self.now());
        if duration <= KEEPALIVE_INTERVAL || duration > self.timeout {
            return TokioTimer::new().sleep_until(deadline);
        }
        let deadline = Instant::from_std(deadline);
        Box::pin(PingTimeout { connection: self.clone(), deadline, timer: PeerTimer::new(deadline) })
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }
}

struct PingTimeout {
    connection: PingTimer,
    deadline: Instant,
    timer: PeerTimer,
}

impl Future for PingTimeout {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Self { connection: PingTimer { timeout, last_read }, deadline, timer } = self.get_mut();
        timer.poll_expired(context, || {
            last_read.borrow().map_or(*deadline, |at| (at + *timeout).max(*deadline))
        })
    }
}

impl Sleep for PingTimeout {}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ping_times_out_only_if_the_peer_is_silent() {
        // How long the sleep is not polled, whether the socket is read then, and when it ends, in milliseconds.
        for (stall, is_read, expected) in [(100, false, 1_450), (900, true, 2_350), (3_000, false, 3_500)] {
            let ((reads, last_read), start) = (watch::channel(None), Instant::now());
            let timer = PingTimer { timeout: Duration::from_millis(1_450), last_read };
            let timeout = timer.sleep(timer.timeout);
            advance(Duration::from_millis(stall)).await;
            reads.send_replace(is_read.then(Instant::now));
            timeout.await;
            assert_eq!(start.elapsed().as_millis(), expected);
        }
    }
}
