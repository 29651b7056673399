//! The speed of a simulated processor, disk or link.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};
use trunkline_types::MutexExt as _;

/// The resolution of Tokio's timers.
const RESOLUTION: Duration = Duration::from_millis(1);

/// A resource that does a fixed amount of work per second, in the order of arrival. Clones share the queue.
#[derive(Clone, Debug)]
pub(crate) struct Bandwidth(Arc<Mutex<Queue>>);

#[derive(Debug)]
struct Queue {
    bytes_per_second: u64,
    /// When the queued work ends.
    free_at: Instant,
    /// The duration of all work so far, including the queued work.
    reserved: Duration,
}

impl Bandwidth {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        let queue = Queue { bytes_per_second, free_at: Instant::now(), reserved: Duration::ZERO };
        Self(Arc::new(Mutex::new(queue)))
    }

    /// Queues work, and returns when it ends.
    pub(crate) fn reserve(&self, bytes: usize) -> Instant {
        let mut queue = self.0.locked();
        let duration = Duration::from_nanos(bytes as u64 * 1_000_000_000 / queue.bytes_per_second);
        queue.free_at = queue.free_at.max(Instant::now()) + duration;
        queue.reserved += duration;
        queue.free_at
    }

    /// Queues work, and returns a timer for its end. The end is rounded down, so that many short pieces of work do not
    /// take a millisecond each. Returns `None` if it is within this millisecond.
    pub(crate) fn timer(&self, bytes: usize) -> Option<Sleep> {
        let wait = self.reserve(bytes) - Instant::now();
        (wait > RESOLUTION).then(|| sleep_until(Instant::now() + wait - RESOLUTION))
    }

    /// Returns for how long the resource has been busy so far.
    pub(crate) fn busy_time(&self) -> Duration {
        let queue = self.0.locked();
        queue.reserved - queue.free_at.saturating_duration_since(Instant::now())
    }
}
