//! Tracks whether any push waits for its ID. If none does, a busy store lets the steps toward IDs wait longer, so that they
//! share fsyncs with `LOCAL` pushes.

use std::time::Duration;

/// How long one such push counts. It covers the time until its record is durable and reported.
const COUNTS_FOR: Duration = Duration::from_secs(1);

/// The recent pushes that wait for their IDs. Times are those of [`StoreState::now`](super::StoreState::now).
#[derive(Debug, Default)]
pub(crate) struct WaitingPushes {
    own_until: Duration,
    any_until: Duration,
}

impl WaitingPushes {
    /// Notes such a push to this store.
    pub(crate) fn record_own(&mut self, now: Duration) {
        (self.own_until, self.any_until) = (now + COUNTS_FOR, now + COUNTS_FOR);
    }

    /// Notes that records have arrived from a store that has such pushes.
    pub(crate) fn record_foreign(&mut self, now: Duration) {
        self.any_until = now + COUNTS_FOR;
    }

    /// Returns whether this store has such pushes. Only this is sent to other stores, which would otherwise echo it forever.
    pub(crate) fn has_own(&self, now: Duration) -> bool {
        now < self.own_until
    }

    /// Returns whether this store or one of its sources has such pushes.
    pub(crate) fn has_any(&self, now: Duration) -> bool {
        now < self.any_until
    }
}
