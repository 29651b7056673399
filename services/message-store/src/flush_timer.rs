//! Decides when the worker flushes the sends and writes that no `LOCAL` push waits for.
//!
//! A store that is not busy flushes them in every iteration. A busy one flushes them at the ticks of its
//! [`Batching`] policy. Reports and records from other datacenters that follow a pause do not wait for this timer.

use tokio::time::Instant;
use trunkline_ports::Batching;

/// A timer for the node's ticks, which is armed only while something is waiting for one.
#[derive(Debug)]
pub(crate) struct FlushTimer {
    batching: Batching,
    next: Option<Instant>,
}

impl FlushTimer {
    pub(crate) fn new(batching: Batching) -> Self {
        Self { batching, next: None }
    }

    /// Arms the timer for the next tick.
    pub(crate) fn arm(&mut self, now: Instant) {
        self.next.get_or_insert_with(|| self.batching.next_tick(now));
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.next
    }

    /// Returns whether batched messages must be sent now. Disarms the timer if it has expired.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        self.next.take_if(|next| *next <= now).is_some() || !self.batching.is_busy()
    }

    /// Returns when to start a write that is not urgent. On a busy store, that is a quarter of an interval before
    /// a tick, so that the write normally completes in time to be reported at that tick.
    pub(crate) fn write_at(&self, now: Instant) -> Instant {
        let lead = self.batching.interval() / 4;
        if self.batching.is_busy() { self.batching.next_tick(now + lead) - lead } else { now }
    }
}
