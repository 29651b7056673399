//! Polling with a timeout.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

const POLL: Duration = Duration::from_millis(50);

/// Calls `poll` every 50 ms until it returns a value.
///
/// # Panics
/// Panics after `timeout`, with `description` in the message.
pub async fn eventually<T>(within: Duration, what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + within;
    let mut ticks = tokio::time::interval(POLL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if let Some(value) = ask().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out after {} s waiting for {what}", within.as_secs());
    }
}
