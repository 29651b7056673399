//! Bounds on every call, whether it arrives over gRPC or in process.

use std::time::Duration;

/// Maximum open connections of one listener. The file descriptor limit is usually reached first.
pub(crate) const CONNECTIONS_PER_LISTENER_MAX: u32 = 1 << 17;
/// The timeout of a stream that has no deadline. It is long enough to never matter.
pub(crate) const NO_DEADLINE_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Returns the end of the error message for a request or response above `bytes_max`.
pub(crate) fn too_large(bytes_max: usize) -> String {
    format!("is too large: at most {bytes_max} bytes are allowed")
}
