//! Backoff for an ordering group whose events do not continue this store's index. An immediate retry would
//! fail in the same way, so the delay doubles with each failure.

use std::time::Duration;

const FIRST: Duration = Duration::from_secs(1);
const MAX: Duration = Duration::from_secs(300);

/// The backoff state of one ordering group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResyncBackoff {
    /// When to retry. The group's events are ignored until then.
    until: Option<Duration>,
    pause: Duration,
}

impl ResyncBackoff {
    /// Starts a pause after inconsistent events, and returns its length.
    pub(super) fn start_pause(&mut self, now: Duration) -> Duration {
        self.pause = (2 * self.pause).clamp(FIRST, MAX);
        self.until = Some(now + self.pause);
        self.pause
    }

    /// Resets the backoff after events were applied successfully.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    pub(super) fn is_paused(&self) -> bool {
        self.until.is_some()
    }

    /// Ends the pause if it has elapsed. Returns `true` once, when it is time for a new session.
    pub(super) fn take_due(&mut self, now: Duration) -> bool {
        self.until.take_if(|until| *until <= now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_until_reset() {
        let at = Duration::from_secs;
        let mut group = ResyncBackoff::default();
        assert!(!group.is_paused() && !group.take_due(at(9)));
        for (now, pause) in [(10, 1), (11, 2), (13, 4)] {
            assert_eq!(group.start_pause(at(now)), at(pause));
            assert!(group.is_paused() && !group.take_due(at(now + pause - 1)));
            assert!(group.take_due(at(now + pause)), "a new session");
            assert!(!group.is_paused() && !group.take_due(at(now + pause)), "once");
        }
        for _ in 0..20 {
            assert!(group.start_pause(at(99)) <= MAX);
        }
        group.reset();
        assert_eq!(group.start_pause(at(100)), FIRST);
    }
}
