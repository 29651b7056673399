//! The time by which a server must respond to a client.

use tokio::time::Instant;
use trunkline_types::limits::{DEADLINE_MARGIN, DEADLINE_MAX};

/// Returns when to stop waiting, so that the response arrives before the caller's `deadline`.
///
/// The deadline is first limited to [`DEADLINE_MAX`]. The margin is [`DEADLINE_MARGIN`], but at most half of the time that
/// is left, so that a call with a short deadline can still succeed.
pub fn respond_by(deadline: Instant) -> Instant {
    let now = Instant::now();
    let left = deadline.saturating_duration_since(now).min(DEADLINE_MAX);
    now + left - DEADLINE_MARGIN.min(left / 2)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn margin_shrinks_with_short_deadlines() {
        let after = |ms| Instant::now() + Duration::from_millis(ms);
        for (deadline, expected) in [(0, 0), (80, 40), (200, 100), (1_000, 900), (100_000, 59_900)] {
            assert_eq!(respond_by(after(deadline)), after(expected), "{deadline} ms");
        }
    }
}
