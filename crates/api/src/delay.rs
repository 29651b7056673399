//! The due time of a delayed message.

use std::time::{Duration, SystemTime};

use crate::convert::{duration, timestamp};
use crate::v1::Message;

impl Message {
    /// Returns the message with a delay. It gets its ID, and reaches consumers, `delay` after its push. A push fails if
    /// that exceeds the topic's retention age.
    #[must_use]
    pub fn delayed_by(self, delay: Duration) -> Self {
        let too_long = prost_types::Duration { seconds: i64::MAX, nanos: 0 };
        Self { delay: Some(delay.try_into().unwrap_or(too_long)), deliver_at: None, ..self }
    }

    /// Like [`Self::delayed_by`], but takes the time at which the message is due. A time in the past means now.
    #[must_use]
    pub fn delayed_until(self, time: SystemTime) -> Self {
        Self { delay: None, deliver_at: Some(time.into()), ..self }
    }

    /// Returns whether the message has a `delay` or a `deliver_at` time, so that its push returns no message ID.
    pub fn is_delayed(&self) -> bool {
        self.delay.is_some() || self.deliver_at.is_some()
    }

    /// Returns the time at which a validated message is due if it is pushed at `now_ms`, or `None` if it is not
    /// delayed. Both times are in milliseconds since the Unix epoch. The result is rounded up, and is at least `now_ms`.
    pub fn due_ms(&self, now_ms: u64) -> Option<u64> {
        if let Some(delay) = self.delay {
            let delay_ms = duration::to_std(delay)?.as_nanos().div_ceil(1_000_000);
            return Some(now_ms.saturating_add(u64::try_from(delay_ms).unwrap_or(u64::MAX)));
        }
        let at = self.deliver_at?;
        Some((timestamp::to_ms(&at)? + u64::from(at.nanos % 1_000_000 != 0)).max(now_ms))
    }
}

#[cfg(test)]
mod tests {
    use prost_types::{Duration, Timestamp};

    use super::*;
    use crate::check;

    fn after(seconds: i64, nanos: i32) -> Message {
        Message { delay: Some(Duration { seconds, nanos }), ..Message::default() }
    }

    fn at(seconds: i64, nanos: i32) -> Message {
        Message { deliver_at: Some(Timestamp { seconds, nanos }), ..Message::default() }
    }

    #[test]
    fn due_time_is_rounded_up_and_never_past() {
        for (message, due_ms) in [
            (Message::default(), None),
            (Message::default().delayed_by(std::time::Duration::ZERO), Some(5_000)),
            (after(2, 1), Some(7_001)),
            (at(9, 1_000_000), Some(9_001)),
            (at(9, 1_000_001), Some(9_002)),
            (after(1, 0).delayed_until(SystemTime::UNIX_EPOCH), Some(5_000)),
        ] {
            assert!(check::message(0, &message).is_ok(), "{message:?}");
            assert_eq!((message.due_ms(5_000), message.is_delayed()), (due_ms, due_ms.is_some()));
        }
    }

    #[test]
    fn invalid_delays_are_rejected() {
        for (message, start) in [
            (after(-1, 0), "messages[3].delay must not be negative"),
            (after(i64::MIN, i32::MIN), "messages[3].delay must not be negative"),
            (after(i64::MAX, 0), "messages[3].delay is "),
            (at(-1, 0), "messages[3].deliver_at must be"),
            (at(i64::MAX, 0), "messages[3].deliver_at must be"),
            (Message { delay: after(1, 0).delay, ..at(1, 0) }, "messages[3].delay cannot be combined"),
        ] {
            let error = check::message(3, &message).unwrap_err();
            assert!(error.message().starts_with(start), "{error}");
        }
    }
}
