//! Polling with a timeout.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `poll` every 50 ms until it returns a value.
///
/// # Panics
/// Panics after `timeout`, with `description` in the message.
pub async fn eventually<T>(
    timeout: Duration,
    description: &str,
    mut poll: impl AsyncFnMut() -> Option<T>,
) -> T {
    let deadline = Instant::now() + timeout;
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if let Some(value) = poll().await {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "timed out after {} s waiting for {description}",
            timeout.as_secs()
        );
    }
}
