//! Decides whether expired ranges explain a gap in the IDs that a reader or consumer received.

use std::ops::Range;
use std::time::Duration;

use crate::schedule::RETENTION;

/// Returns `expired` if it is plausible, and otherwise no ranges. Messages can have expired unread only if
/// the last one was received at least a retention period ago.
pub(super) fn plausible_expirations(
    expired: Vec<Range<u64>>,
    last: Option<Duration>,
    now: Duration,
) -> Vec<Range<u64>> {
    let is_long_ago = last.is_none_or(|last| now.saturating_sub(last) >= RETENTION);
    if is_long_ago { expired } else { Vec::new() }
}

/// Returns whether one expired range contains all of `gap`. An empty or backward gap is never covered.
pub(super) fn covers(expired: &[Range<u64>], gap: Range<u64>) -> bool {
    gap.start < gap.end && expired.iter().any(|range| range.start <= gap.start && gap.end <= range.end)
}
