//! Generates the intended send times of an open loop on a dedicated thread. Tokio's timer has millisecond
//! resolution, and one millisecond would be a third of a push's latency.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of ticks queued for a late sender. The sender catches up, and its lateness counts as
/// latency.
const TICKS_MAX: usize = 1_024;

/// Sends the offsets `at(0)`, `at(1)`, and so on, each at `started` plus that offset, until `until`.
pub(super) fn start(
    started: Instant,
    until: Instant,
    at: impl Fn(u64) -> Duration + Send + 'static,
) -> mpsc::Receiver<Duration> {
    let (ticks, receiver) = mpsc::channel(TICKS_MAX);
    #[allow(clippy::disallowed_methods, reason = "a thread of its own, so that the load does not delay it")]
    std::thread::spawn(move || {
        for at in (0..).map(at) {
            if started + at >= until {
                return;
            }
            std::thread::sleep((started + at).saturating_duration_since(Instant::now()));
            if ticks.blocking_send(at).is_err() {
                return;
            }
        }
    });
    receiver
}
