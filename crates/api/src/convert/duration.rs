//! Conversion of protobuf durations that come from clients or peers, and their wording in errors.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Converts a protobuf duration. Returns `None` if it is negative, or if its `nanos` are not below one second.
///
/// Use this instead of `Duration::try_from` for untrusted input: that conversion negates a negative duration to build its
/// error, which overflows for `seconds = i64::MIN`.
pub fn to_std(duration: prost_types::Duration) -> Option<Duration> {
    checked(duration).ok()
}

/// Like [`to_std`], for a field of a request.
///
/// # Errors
/// The problem, as the rest of a sentence that starts with the field's name.
pub fn checked(duration: prost_types::Duration) -> Result<Duration, &'static str> {
    match (u64::try_from(duration.seconds), u32::try_from(duration.nanos)) {
        (Ok(seconds), Ok(nanos @ ..1_000_000_000)) => Ok(Duration::new(seconds, nanos)),
        (Ok(_), Ok(_)) => Err("must have nanos of at most 999999999"),
        _ => Err("must not be negative"),
    }
}

/// Like [`checked`], but also requires the duration to be in `allowed`.
///
/// # Errors
/// The problem, such as "must be 1 s to 7 days".
pub fn within(
    duration: prost_types::Duration,
    allowed: RangeInclusive<Duration>,
) -> Result<Duration, String> {
    let duration = checked(duration)?;
    if allowed.contains(&duration) {
        return Ok(duration);
    }
    Err(format!("must be {} to {}", format(*allowed.start()), format(*allowed.end())))
}

/// Formats a duration exactly, for an error message: "0.5 s", "600 s", "1 h" or "7 days". A duration above ten minutes
/// gets the largest unit in which it is a whole number.
pub fn format(duration: Duration) -> String {
    match duration.as_secs() {
        seconds if seconds <= 600 || duration.subsec_nanos() > 0 => format!("{} s", duration.as_secs_f64()),
        86_400 => "1 day".to_owned(),
        seconds if seconds % 86_400 == 0 => format!("{} days", seconds / 86_400),
        seconds if seconds % 3_600 == 0 => format!("{} h", seconds / 3_600),
        seconds if seconds % 60 == 0 => format!("{} min", seconds / 60),
        seconds => format!("{seconds} s"),
    }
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
            (1, -1, None),
            (1, 1_000_000_000, None),
            (i64::MAX, i32::MAX, None),
            (i64::MAX, 999_999_999, Some(Duration::new(i64::MAX.unsigned_abs(), 999_999_999))),
        ] {
            assert_eq!(to_std(prost_types::Duration { seconds, nanos }), expected, "{seconds} s {nanos} ns");
        }
    }

    #[test]
    fn formats_without_rounding() {
        let texts = [500, 600_000, 660_000, 661_000, 3_600_000, 3_600_500, 86_400_000, 604_800_000]
            .map(|ms| format(Duration::from_millis(ms)));
        assert_eq!(texts, ["0.5 s", "600 s", "11 min", "661 s", "1 h", "3600.5 s", "1 day", "7 days"]);
    }
}
