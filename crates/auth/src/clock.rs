//! The wall clock, and conversions of its times.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time.
#[allow(clippy::disallowed_methods, reason = "credentials expire in real time, and the simulator has none")]
pub(crate) fn now() -> SystemTime {
    SystemTime::now()
}

/// Returns the whole seconds since the Unix epoch, or 0 for an earlier time.
pub(crate) fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_secs())
}
