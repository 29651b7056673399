//! The timer that batches non-urgent messages and writes.
//!
//! A pushed message causes several network messages and writes. Sending them together every few milliseconds
//! saves CPU time, packets and fsyncs for little latency.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_runtime::Ticks;

/// The batch interval. Records from other datacenters wait at most one interval to be written and reported.
const BATCH_INTERVAL: Duration = Duration::from_millis(16);
/// The expected maximum duration of a write on an idle SSD. A slower write is reported one tick later.
const WRITE_DURATION: Duration = Duration::from_millis(4);

/// A periodic timer that is armed only while something is waiting for it.
#[derive(Debug)]
pub(crate) struct FlushTimer {
    ticks: Ticks,
    next: Option<Instant>,
    is_tick: bool,
}

impl FlushTimer {
    pub(crate) fn new() -> Self {
        Self { ticks: Ticks::every(BATCH_INTERVAL), next: None, is_tick: false }
    }

    /// Arms the timer for the next tick.
    pub(crate) fn arm(&mut self) {
        if self.next.is_none() {
            self.next = Some(self.ticks.after(Instant::now()));
        }
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.next
    }

    /// Checks whether a tick is due. Called at the start of each worker iteration.
    pub(crate) fn poll(&mut self, now: Instant) {
        self.is_tick = self.next.is_some_and(|next| next <= now);
        if self.is_tick {
            self.next = None;
        }
    }

    /// Returns when to start a non-urgent write, so that it completes just before a tick and is reported at
    /// that tick.
    pub(crate) fn write_at(&self, now: Instant) -> Instant {
        self.ticks.after(now + WRITE_DURATION) - WRITE_DURATION
    }

    /// Returns whether the current worker iteration is a tick.
    pub(crate) fn is_tick(&self) -> bool {
        self.is_tick
    }
}
