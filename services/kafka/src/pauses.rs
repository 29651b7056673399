//! Detects a long pause of this process.
//!
//! During a pause, a client can switch to another broker and write a newer value there. The requests that waited in this
//! process's sockets are then outdated. No store can detect that, because their age is unknown.

use std::sync::{Mutex, PoisonError};

use tokio::time::{Instant, sleep_until};
use trunkline_rpc::process::next_multiple;
use trunkline_types::limits::{GATEWAY_STATE_LIFETIME, HEARTBEAT_INTERVAL};

/// Reports a pause if two checks are at least [`GATEWAY_STATE_LIFETIME`] apart.
#[derive(Debug)]
pub(crate) struct PauseDetector(Mutex<Times>);

#[derive(Debug)]
struct Times {
    checked_at: Instant,
    resumed_at: Option<Instant>,
}

impl PauseDetector {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Times { checked_at: Instant::now(), resumed_at: None }))
    }

    /// Checks periodically, so that an idle time is not taken for a pause. Never returns.
    pub(crate) async fn run(&self) {
        loop {
            self.has_just_resumed();
            sleep_until(next_multiple(HEARTBEAT_INTERVAL)).await;
        }
    }

    /// Returns whether a pause has ended within the last [`GATEWAY_STATE_LIFETIME`], even if [`Self::run`] has not run since.
    pub(crate) fn has_just_resumed(&self) -> bool {
        let mut times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if now.saturating_duration_since(times.checked_at) >= GATEWAY_STATE_LIFETIME {
            times.resumed_at = Some(now);
        }
        times.checked_at = now;
        times.resumed_at.is_some_and(|at| at.elapsed() < GATEWAY_STATE_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_is_reported_for_a_limited_time() {
        let detector = PauseDetector::new();
        sleep(GATEWAY_STATE_LIFETIME).await;
        for (running, expected) in [(HEARTBEAT_INTERVAL, true), (2 * GATEWAY_STATE_LIFETIME, false)] {
            let _ = timeout(running, detector.run()).await;
            assert_eq!(detector.has_just_resumed(), expected);
        }
    }
}
