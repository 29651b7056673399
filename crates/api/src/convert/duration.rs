//! Conversion of protobuf durations that come from clients or peers.

use std::time::Duration;

/// Converts a protobuf duration. Returns `None` if it is negative.
///
/// Use this instead of `Duration::try_from` for untrusted input: that conversion negates a negative duration to build its
/// error, which overflows for `seconds = i64::MIN`.
pub fn to_std(duration: prost_types::Duration) -> Option<Duration> {
    let duration = duration.normalized();
    Some(Duration::new(u64::try_from(duration.seconds).ok()?, u32::try_from(duration.nanos).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_extreme_durations() {
        for (seconds, nanos, expected) in [
            (i64::MIN, 0, None),
            (i64::MIN, i32::MIN, None),
            (i64::MIN + 2, i32::MIN, None),
            (0, -1, None),
            (1, -1, Some(Duration::new(0, 999_999_999))),
            (i64::MAX, i32::MAX, Some(Duration::new(i64::MAX.unsigned_abs(), 999_999_999))),
        ] {
            assert_eq!(to_std(prost_types::Duration { seconds, nanos }), expected, "{seconds} s {nanos} ns");
        }
    }
}
