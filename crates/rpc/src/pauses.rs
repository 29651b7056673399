//! Stops a change that may have waited during a pause of this process.
//!
//! During a pause, a client can give up and make a newer change through another server. Committed state reveals that only if
//! the older request names a version. Most requests of Kafka's, Google's and our own API name none, and their age is unknown.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_types::MutexExt as _;

use crate::caller::{Caller, ConnectionState};

/// Reports a pause if two checks are at least a threshold apart. The requests that are read within the same time afterward
/// count as having waited in a socket.
#[derive(Debug)]
pub struct PauseDetector {
    threshold: Duration,
    times: Mutex<Times>,
}

#[derive(Debug)]
struct Times {
    checked_at: Instant,
    resumed_at: Option<Instant>,
}

impl PauseDetector {
    /// Creates a detector that takes an idle time for a pause. Servers use [`Process::pauses`](crate::Process::pauses).
    pub fn new(threshold: Duration) -> Arc<Self> {
        Arc::new(Self {
            threshold,
            times: Mutex::new(Times { checked_at: Instant::now(), resumed_at: None }),
        })
    }

    /// Returns whether a request that is read now may have waited during a pause.
    pub fn has_just_resumed(&self) -> bool {
        self.may_have_waited(Instant::now())
    }

    /// Runs `change` only while `caller` is presumably waiting for it. The check precedes every step, so that a change cannot
    /// read the state after a pause and then replace it.
    ///
    /// # Errors
    /// `UNAVAILABLE` after a pause, or if the caller has closed its connection. An earlier step may have made the change.
    pub async fn unless_abandoned<T>(
        &self,
        caller: &Caller,
        change: impl Future<Output = T>,
    ) -> Result<T, Status> {
        let (received_at, mut change) = (caller.received_at.unwrap_or_else(Instant::now), pin!(change));
        poll_fn(|task| {
            let cause = if self.may_have_waited(received_at) {
                "the server was paused"
            } else if caller
                .connection
                .as_ref()
                .is_some_and(|state| *state.borrow() == ConnectionState::Closed)
            {
                "the connection is closing"
            } else {
                return change.as_mut().poll(task).map(Ok);
            };
            let message = format!(
                "{cause}, so the request may be outdated; it may or may not have taken effect; retry"
            );
            Poll::Ready(Err(status::unavailable(reason::STALE, message)))
        })
        .await
    }

    fn may_have_waited(&self, received_at: Instant) -> bool {
        let mut times = self.times.locked();
        let now = Instant::now();
        if now.saturating_duration_since(times.checked_at) >= self.threshold {
            times.resumed_at = Some(now);
        }
        times.checked_at = now;
        times.resumed_at.is_some_and(|at| received_at < at + self.threshold)
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::sync::watch;
    use tokio::time::sleep;
    use trunkline_types::limits::HEARTBEAT_INTERVAL;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn change_stops_after_a_pause_or_a_close() {
        let (detector, new) = (PauseDetector::new(2 * HEARTBEAT_INTERVAL), Caller::UNRESTRICTED);
        let queued = Caller { received_at: Some(Instant::now()), ..new.clone() };
        let closed = Caller { connection: Some(watch::channel(ConnectionState::Closed).1), ..new.clone() };
        assert!(detector.unless_abandoned(&new, sleep(2 * HEARTBEAT_INTERVAL)).await.is_err());
        for (caller, runs) in [(&new, false), (&new, true), (&queued, false), (&closed, false)] {
            sleep(HEARTBEAT_INTERVAL).await;
            assert_eq!(detector.unless_abandoned(caller, ready(())).await.is_ok(), runs, "{caller:?}");
        }
    }
}
