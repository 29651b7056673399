//! Decides whether single pushes wait for a tick, so that they share a frame and the stores' fsyncs.
//!
//! The wait pays off only if further pushes arrive during it. None do if the callers send their next push when they get a
//! result, and each wait then lowers their throughput.

use std::time::Duration;

use tokio::time::Instant;

/// A push that comes this soon after a result is probably the next one of the same caller.
const TURNAROUND: Duration = Duration::from_millis(2);
/// Pushes that are further apart do not share a tick.
const GAP_MAX: Duration = Duration::from_millis(32);
/// Pushes stop waiting after this many frames without a sign of independent callers.
const UNSHARED_FRAMES_MAX: u32 = 4;
/// A wait is in vain unless a push joins at least this much later than the first.
const JOIN_AFTER: Duration = Duration::from_millis(8);
/// After this many waits in a row were in vain, no push waits for [`SUSPENDED_FOR`].
const VAIN_WAITS_MAX: u32 = 3;
const SUSPENDED_FOR: Duration = Duration::from_secs(4);

/// The recent pattern of one link's appends.
#[derive(Debug)]
pub(super) struct Linger {
    appended_at: Option<Instant>,
    responded_at: Instant,
    /// When the first append of the next frame arrived.
    frame_since: Option<Instant>,
    unshared_frames: u32,
    vain_waits: u32,
    suspended_until: Instant,
}

impl Linger {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            appended_at: None,
            responded_at: now,
            frame_since: None,
            unshared_frames: UNSHARED_FRAMES_MAX,
            vain_waits: 0,
            suspended_until: now,
        }
    }

    /// Notes that results have arrived.
    pub(super) fn on_results(&mut self, now: Instant) {
        self.responded_at = now;
    }

    /// Notes an append, and returns whether waiting is likely to pay off. `overlaps` is whether another one is in progress.
    pub(super) fn on_append(&mut self, overlaps: bool, now: Instant) -> bool {
        let is_dense = self.appended_at.replace(now).is_some_and(|at| now < at + GAP_MAX);
        if overlaps || (is_dense && now >= self.responded_at + TURNAROUND) {
            self.unshared_frames = 0;
        }
        if now >= *self.frame_since.get_or_insert(now) + JOIN_AFTER {
            self.vain_waits = 0;
        }
        self.unshared_frames < UNSHARED_FRAMES_MAX && now >= self.suspended_until
    }

    /// Notes that earlier pushes are still in flight after a wait. The stores are then slow, so the wait costs little.
    pub(super) fn on_slow_results(&mut self) {
        (self.vain_waits, self.frame_since) = (0, None);
    }

    /// Notes that a frame is sent. `is_tick` is whether it has waited until a tick.
    pub(super) fn on_frame(&mut self, is_tick: bool, now: Instant) {
        self.unshared_frames = self.unshared_frames.saturating_add(1);
        let Some((first, last)) = self.frame_since.take().zip(self.appended_at) else { return };
        if is_tick && last < first + JOIN_AFTER && now >= first + JOIN_AFTER {
            self.vain_waits += 1;
        }
        if self.vain_waits == VAIN_WAITS_MAX {
            (self.vain_waits, self.suspended_until) = (0, now + SUSPENDED_FOR);
        }
    }
}
