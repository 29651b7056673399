//! Timeouts that do not blame a peer for the stalls of this process.
//!
//! A process that was suspended, or is short of CPU time, has not read what its peers have sent. If they share its
//! machine, they could not send either. A timer that fires late reveals such a stall.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::process::{align_timer, failure_timeout};

/// A timer that fires this late shows that the process has stalled.
pub const STALL_MIN: Duration = Duration::from_millis(100);
/// The time that a peer gets after a stall.
const GRACE: Duration = Duration::from_millis(500);
/// Maximum number of stalls that extend one wait, so that a process that is always late still detects a dead peer.
const STALLS_MAX: u32 = 8;

/// The timeout of a wait for a peer. It expires no sooner than 500 ms after a stall of this process.
#[derive(Debug)]
pub struct PeerTimer {
    /// Fires at or before the deadline. It is moved only when it fires, so a later deadline costs no timer operation.
    check: Pin<Box<Sleep>>,
    grace_until: Instant,
    stalls: u32,
}

impl PeerTimer {
    /// Creates a timer whose deadline will not be before `deadline`.
    pub fn new(deadline: Instant) -> Self {
        let now = Instant::now();
        Self { check: Box::pin(sleep_until(next_check(now, deadline))), grace_until: now, stalls: 0 }
    }

    /// Records that the peer has responded, so that stalls extend the next wait again.
    pub fn restart(&mut self) {
        self.stalls = 0;
    }

    /// Returns `Ready` if the wait has timed out. `deadline` is called at least once per [`failure_timeout`].
    pub fn poll_expired(&mut self, context: &mut Context<'_>, deadline: impl Fn() -> Instant) -> Poll<()> {
        loop {
            ready!(self.check.as_mut().poll(context));
            let now = Instant::now();
            if now >= self.check.deadline() + STALL_MIN && self.stalls < STALLS_MAX {
                (self.grace_until, self.stalls) = (now + GRACE, self.stalls + 1);
            }
            let deadline = deadline().max(self.grace_until);
            if deadline <= now {
                return Poll::Ready(());
            }
            self.check.as_mut().reset(next_check(now, deadline));
        }
    }
}

/// Returns when a timer fires next. It also fires [`GRACE`] before `deadline`, to detect a stall that ends just before
/// the deadline. A message will probably move the deadline, so that check shares a wake-up if it can.
fn next_check(now: Instant, deadline: Instant) -> Instant {
    let early = now + deadline.saturating_duration_since(now).saturating_sub(GRACE).min(failure_timeout());
    [align_timer(early), early].into_iter().find(|at| *at > now).unwrap_or(deadline)
}

/// Runs `work`, which waits for a peer. Returns `None` if a [`PeerTimer`] of `duration` expires first.
pub async fn peer_timeout<T>(duration: Duration, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut timer, deadline) = (pin!(work), None, Instant::now() + duration);
    poll_fn(|context| {
        if let Poll::Ready(output) = work.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        timer
            .get_or_insert_with(|| PeerTimer::new(deadline))
            .poll_expired(context, || deadline)
            .map(|()| None)
    })
    .await
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalls_extend_the_timeout_within_a_limit() {
        // The first pause between two polls, the later ones, and when a timeout of 2 s expires, in milliseconds.
        let table =
            [(10, 10, 2_000), (1_400, 10, 2_000), (1_950, 10, 2_450), (5_000, 10, 5_500), (700, 700, 7_700)];
        for (first, later, expected) in table {
            let start = Instant::now();
            let mut wait = pin!(peer_timeout(Duration::from_secs(2), std::future::pending::<()>()));
            let mut pause = first;
            while wait.as_mut().now_or_never().is_none() {
                advance(Duration::from_millis(std::mem::replace(&mut pause, later))).await;
            }
            assert_eq!(start.elapsed().as_millis(), expected, "pauses of {first} and {later} ms");
        }
    }
}
