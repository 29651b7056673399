//! Classifies the progress of a subscription from two samples of its lag.

use std::time::Duration;

/// A subscription with less lag than this counts as current.
const BEHIND: Duration = Duration::from_secs(600);

/// The position and lag of a subscription at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Look {
    /// The ID up to which all messages are acknowledged.
    pub position: u64,
    /// The age of the oldest unacknowledged message.
    pub lag: Duration,
}

/// The trend of a subscription's lag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Pace {
    /// The lag is less than ten minutes.
    Current,
    /// The lag is high, but is not known to be growing.
    CatchesUp,
    /// The position advances, but the lag grows.
    FallsBehind,
    /// The lag is high and the position has not moved.
    Stale,
}

impl Pace {
    /// All values.
    pub const ALL: [Self; 4] = [Self::Current, Self::CatchesUp, Self::FallsBehind, Self::Stale];

    /// Returns the name used in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Current => "current",
            Self::CatchesUp => "catches_up",
            Self::FallsBehind => "falls_behind",
            Self::Stale => "stale",
        }
    }
}

impl Look {
    /// Classifies the subscription by comparing this sample with the previous one. Without a previous sample,
    /// the result is `Current` or `CatchingUp`.
    pub fn pace(self, before: Option<Self>) -> Pace {
        match before {
            _ if self.lag < BEHIND => Pace::Current,
            Some(before) if self.position == before.position => Pace::Stale,
            Some(before) if self.lag > before.lag => Pace::FallsBehind,
            _ => Pace::CatchesUp,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_is_judged_by_what_has_moved() {
        let look = |position, minutes: u64| Look { position, lag: Duration::from_secs(minutes * 60) };
        for (before, now, pace) in [
            (None, look(5, 9), Pace::Current),
            (None, look(5, 99), Pace::CatchesUp),
            (Some(look(5, 89)), look(5, 99), Pace::Stale),
            (Some(look(5, 89)), look(6, 99), Pace::FallsBehind),
            (Some(look(5, 99)), look(9, 89), Pace::CatchesUp),
            (Some(look(5, 0)), look(5, 0), Pace::Current),
        ] {
            assert_eq!(now.pace(before), pace, "{before:?} {now:?}");
        }
    }
}
