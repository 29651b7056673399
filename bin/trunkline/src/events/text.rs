//! Formats the fields of log lines.

use std::fmt::Display;
use std::time::Duration;

/// Formats a duration in whole seconds, such as `1m12s`.
pub(super) fn seconds(duration: Duration) -> String {
    humantime::format_duration(Duration::from_secs(duration.as_secs())).to_string().replace(' ', "")
}

/// Joins `items` with commas.
pub(super) fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}
