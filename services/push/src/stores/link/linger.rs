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
/// A link starts with this much credit. A wait in vain costs one, and a useful wait earns one. Without credit, no push waits for
/// [`SUSPENDED_FOR`].
const CREDIT_INITIAL: u32 = 3;
/// Independent pushes arrive at random, so a few waits in a row can be in vain although most are useful.
const CREDIT_MAX: u32 = 8;
const SUSPENDED_FOR: Duration = Duration::from_secs(4);

/// The recent pattern of one link's appends.
#[derive(Debug)]
pub(super) struct Linger {
    appended_at: Option<Instant>,
    responded_at: Instant,
    /// When the first append of the next frame arrived.
    frame_since: Option<Instant>,
    unshared_frames: u32,
    credit: u32,
    suspended_until: Instant,
}

impl Linger {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            appended_at: None,
            responded_at: now,
            frame_since: None,
            unshared_frames: UNSHARED_FRAMES_MAX,
            credit: CREDIT_INITIAL,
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
        self.frame_since.get_or_insert(now);
        self.unshared_frames < UNSHARED_FRAMES_MAX && now >= self.suspended_until
    }

    /// Notes that earlier pushes are still in flight after a wait. The stores are then slow, so the wait costs little.
    pub(super) fn on_slow_results(&mut self) {
        self.frame_since = None;
        self.earn_credit();
    }

    /// Notes that a frame is sent. `is_tick` is whether it has waited until a tick.
    pub(super) fn on_frame(&mut self, is_tick: bool, now: Instant) {
        self.unshared_frames = self.unshared_frames.saturating_add(1);
        let Some((first, last)) = self.frame_since.take().zip(self.appended_at) else { return };
        if last >= first + JOIN_AFTER {
            self.earn_credit();
        } else if is_tick && now >= first + JOIN_AFTER {
            self.credit -= 1;
        }
        if self.credit == 0 {
            (self.credit, self.suspended_until) = (CREDIT_INITIAL, now + SUSPENDED_FOR);
        }
    }

    fn earn_credit(&mut self) {
        self.credit = CREDIT_MAX.min(self.credit + 1);
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::hash64;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pushes_that_arrive_at_random_keep_sharing_frames() {
        const TICK_MS: u64 = 32;
        let start = Instant::now();
        let (mut linger, mut is_waiting, mut frames) = (Linger::new(start), false, 0);
        // A push arrives in every eighth millisecond on average, as on each link at the full load.
        for ms in 0..2_000 * TICK_MS {
            let now = start + Duration::from_millis(ms);
            if is_waiting && ms % TICK_MS == 0 {
                linger.on_frame(true, now);
                (is_waiting, frames) = (false, frames + 1);
            }
            if hash64(&ms.to_be_bytes()).is_multiple_of(8) {
                is_waiting = linger.on_append(is_waiting, now);
                if !is_waiting {
                    linger.on_frame(false, now);
                    frames += 1;
                }
            }
        }
        assert!(frames <= 2_100, "{frames} frames in 2,000 ticks");
    }
}
