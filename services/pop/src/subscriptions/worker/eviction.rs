//! Decides when a worker drops its cached messages, and when it is idle.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_delivery::dispatcher::Dispatcher;
use trunkline_delivery::token::PrincipalTag;

use super::context::WorkerContext;
use crate::shared::stores::memory::{CachedMessage, MemoryReservation};

/// Cached messages are evicted after this long without a call.
const EVICT_AFTER: Duration = Duration::from_secs(15);
/// A client that has made no call for this long does not notice a delay of a few batching ticks.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Tracks how recently a subscription was used, and the memory that its cached messages take.
pub(super) struct Eviction {
    last_call: Instant,
    /// Whether the last call came [`EVICT_AFTER`] or more after the one before. The next probably will too,
    /// so caching is pointless.
    is_rarely_called: bool,
    /// See [`Self::take_pause`].
    follows_pause: bool,
    reservation: MemoryReservation,
}

impl Eviction {
    pub(super) fn new(context: &WorkerContext, principal: Option<PrincipalTag>) -> Self {
        let reservation = context.memory.reservation(principal);
        Self { last_call: Instant::now(), is_rarely_called: false, follows_pause: false, reservation }
    }

    pub(super) fn last_call(&self) -> Instant {
        self.last_call
    }

    /// See [`MemoryReservation::is_full`].
    pub(super) fn is_memory_full(&self) -> bool {
        self.reservation.is_full()
    }

    pub(super) fn record_call(&mut self) {
        let pause = self.last_call.elapsed();
        (self.is_rarely_called, self.follows_pause) = (pause >= EVICT_AFTER, pause >= PAUSE_MIN);
        self.last_call += pause;
    }

    /// Returns whether the last call came [`PAUSE_MIN`] or more after the one before. Returns `true` only once for each call.
    pub(super) fn take_pause(&mut self) -> bool {
        std::mem::take(&mut self.follows_pause)
    }

    /// Returns when the cached messages are evicted or, if there are none, when the worker counts as idle.
    pub(super) fn due(&self, context: &WorkerContext) -> Instant {
        self.last_call + if self.reservation.bytes() > 0 { EVICT_AFTER } else { context.idle_timeout }
    }

    /// Evicts the cached messages if they are of no use or the memory is full, and records the size of the rest.
    /// `queued_bytes` is the size of the messages that have been read for the dispatcher, and that it does not have yet.
    pub(super) fn run(&mut self, dispatcher: &mut Dispatcher<CachedMessage>, queued_bytes: u64) {
        let is_cache_useless =
            self.last_call.elapsed() >= EVICT_AFTER || (self.is_rarely_called && !dispatcher.has_waiting());
        if dispatcher.cached_bytes() > 0 && (is_cache_useless || self.is_memory_full()) {
            dispatcher.evict();
        }
        self.reservation.set(dispatcher.cached_bytes() + queued_bytes);
    }
}
