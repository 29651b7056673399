//! Limits the deliveries that no commit has confirmed yet.
//!
//! A successful commit confirms that this server was still the dispatcher when it made the earlier deliveries. The
//! *commit window* is the number of further deliveries that are allowed. It limits the duplicates that a replaced
//! dispatcher causes, and it also limits the throughput to one window per commit round trip. The window is therefore
//! only as large as the subscription's rate requires.

use trunkline_types::limits::{UNCOMMITTED_DELIVERIES_MAX, UNCOMMITTED_DELIVERIES_MIN};

/// The size of the window, as a multiple of the deliveries that were unconfirmed when the last commit succeeded. A
/// window that limits the throughput grows by this factor in each round trip.
const HEADROOM_FACTOR: u64 = 4;
/// The window returns to its minimum after this long without a successful commit.
const RESET_AFTER_MS: u64 = 2_000;

/// Counts the deliveries of one dispatcher, and sizes its commit window.
#[derive(Debug)]
pub(super) struct CommitWindow {
    size: u64,
    /// The time of the last successful commit.
    confirmed_at_ms: u64,
    /// The number of deliveries so far.
    delivered: u64,
    /// The number of deliveries that a successful commit has confirmed.
    confirmed_deliveries: u64,
}

impl CommitWindow {
    pub(super) fn new() -> Self {
        Self { size: UNCOMMITTED_DELIVERIES_MIN, confirmed_at_ms: 0, delivered: 0, confirmed_deliveries: 0 }
    }

    /// Returns the number of deliveries so far.
    pub(super) fn delivered(&self) -> u64 {
        self.delivered
    }

    pub(super) fn record_delivery(&mut self) {
        self.delivered += 1;
    }

    /// Returns whether a commit must succeed before the next delivery.
    pub(super) fn is_full(&self) -> bool {
        self.unconfirmed() >= self.size
    }

    /// Returns whether a commit should start now, so that it can finish before the window is full.
    pub(super) fn is_half_full(&self) -> bool {
        self.unconfirmed() >= self.size / 2
    }

    /// Returns whether so few deliveries are unconfirmed that a later commit would not enlarge the window.
    pub(super) fn is_almost_empty(&self) -> bool {
        self.unconfirmed() < UNCOMMITTED_DELIVERIES_MIN / (2 * HEADROOM_FACTOR)
    }

    /// Records the success of a commit that started after `delivered` deliveries, and resizes the window.
    pub(super) fn confirm(&mut self, delivered: u64, now_ms: u64) {
        let needed = HEADROOM_FACTOR * self.unconfirmed();
        self.size = needed.clamp(UNCOMMITTED_DELIVERIES_MIN, UNCOMMITTED_DELIVERIES_MAX);
        (self.confirmed_deliveries, self.confirmed_at_ms) = (delivered, now_ms);
    }

    /// Shrinks the window if its size is based on an outdated rate.
    pub(super) fn expire(&mut self, now_ms: u64) {
        if now_ms >= self.confirmed_at_ms + RESET_AFTER_MS {
            self.size = UNCOMMITTED_DELIVERIES_MIN;
        }
    }

    fn unconfirmed(&self) -> u64 {
        self.delivered - self.confirmed_deliveries
    }
}
