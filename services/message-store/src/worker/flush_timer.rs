//! The timer that batches non-urgent messages and writes.
//!
//! A pushed message causes several network messages and writes. Sending them together every few milliseconds
//! saves CPU time, packets and fsyncs for little latency.
//!
//! The least urgent traffic (a sibling's copy of records from another datacenter, and acknowledgements of
//! such records) piggybacks on other messages. It is sent on its own only at a tick after the stream has been
//! idle for [`LINGER_MAX`].

use std::time::Duration;

use tokio::time::Instant;
use trunkline_runtime::Ticks;

/// The batch interval. Records from other datacenters wait at most one interval to be written and reported.
const BATCH_INTERVAL: Duration = Duration::from_millis(16);
/// The expected maximum duration of a write on an idle SSD. A slower write is reported one tick later.
const WRITE_DURATION: Duration = Duration::from_millis(4);
/// How long the least urgent traffic waits for a message to piggyback on.
const LINGER_MAX: Duration = Duration::from_millis(64);

/// A periodic timer that is armed only while something is waiting for it.
#[derive(Debug)]
pub(crate) struct FlushTimer {
    ticks: Ticks,
    next: Option<Instant>,
    is_tick: bool,
}

impl FlushTimer {
    pub(super) fn new() -> Self {
        Self { ticks: Ticks::every(BATCH_INTERVAL), next: None, is_tick: false }
    }

    /// Arms the timer for the next tick.
    pub(super) fn arm(&mut self) {
        if self.next.is_none() {
            self.next = Some(self.ticks.after(Instant::now()));
        }
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.next
    }

    /// Checks whether a tick is due. Called at the start of each worker iteration.
    pub(super) fn poll(&mut self, now: Instant) {
        self.is_tick = self.next.is_some_and(|next| next <= now);
        if self.is_tick {
            self.next = None;
        }
    }

    /// Returns when to start a non-urgent write, so that it completes just before a tick and is reported at
    /// that tick.
    pub(super) fn write_at(&self, now: Instant) -> Instant {
        self.ticks.after(now + WRITE_DURATION) - WRITE_DURATION
    }

    /// Returns whether the current worker iteration is a tick.
    pub(super) fn is_tick(&self) -> bool {
        self.is_tick
    }

    /// Returns whether this is a tick and a stream that last sent at `sent_at` has been idle for
    /// [`LINGER_MAX`].
    pub(super) fn is_linger_over(&self, now: Duration, sent_at: Duration) -> bool {
        self.is_tick && now.saturating_sub(sent_at) >= LINGER_MAX
    }
}
