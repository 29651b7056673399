//! Remembers message IDs of a topic, so that the probe can read them again when they are old.

use std::time::Duration;

use crate::schedule::{OLD, RETENTION};

/// The interval at which a new message is remembered. It ensures that one of the two is always old but not
/// expired.
const EVERY: Duration = Duration::from_secs(1_200);
/// The greatest age at which a message is read again. An older message is too close to expiring.
const OLDEST: Duration = RETENTION.saturating_sub(OLD);

/// The push time and ID of a message.
type Seen = (Duration, u64);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Old {
    latest: Option<Seen>,
    before: Option<Seen>,
}

impl Old {
    /// Offers a message that was pushed at `pushed` and has just been read for the first time.
    pub(super) fn see(&mut self, pushed: Duration, id: u64) {
        if self.latest.is_none_or(|(before, _)| pushed.saturating_sub(before) >= EVERY) {
            self.before = self.latest.replace((pushed, id));
        }
    }

    /// Returns the ID of a remembered message that is old enough and not about to expire.
    pub(super) fn id(&self, now: Duration) -> Option<u64> {
        let is_old = |(at, _): &Seen| (OLD..OLDEST).contains(&now.saturating_sub(*at));
        [self.latest, self.before].into_iter().flatten().find(is_old).map(|(_, id)| id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn once_there_is_an_old_message_there_is_always_one() {
        let mut old = Old::default();
        let minutes = |minutes: u64| Duration::from_secs(minutes * 60);
        for minute in 0..200 {
            old.see(minutes(minute), minute + 1);
            let age = old.id(minutes(minute)).map(|id| minute + 1 - id);
            assert_eq!(age.is_some(), minute >= 10, "after {minute} minutes");
            assert!(age.is_none_or(|age| (10..50).contains(&age)), "{age:?}");
        }
        assert_eq!(old.id(minutes(300)), None, "it is expired");
    }
}
