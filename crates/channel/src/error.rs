//! The errors of connections.

use std::fmt::Display;

use tonic::Status;
use trunkline_api::status::{metadata_of, not_stored, reason, unavailable, with_metadata};

/// The `ErrorInfo` key that marks a TLS failure.
const TLS_FAILED: &str = "tls-failed";
/// The `ErrorInfo` key that marks an address at which no socket could be opened.
const CONNECT_FAILED: &str = "connect-failed";
/// The `ErrorInfo` key that marks a call whose deadline has passed during an attempt to connect.
const STILL_CONNECTING: &str = "still-connecting";

pub(crate) fn unreachable(address: &str, cause: impl Display) -> Status {
    unavailable(reason::UNREACHABLE, format!("{address} cannot be reached: {cause}"))
}

/// Returns the error for a socket that could not be opened.
pub(crate) fn connect_failure(address: &str, cause: impl Display) -> Status {
    with_metadata(&unreachable(address, cause), CONNECT_FAILED, "yes")
}

/// Returns whether the cause of `error` is that the connection was refused, or that the host is unknown or has no
/// route. A timeout does not count, because it can also mean that a server is busy.
pub fn is_connect_failure(error: &Status) -> bool {
    metadata_of(error, CONNECT_FAILED).is_some()
}

/// Returns the error for a call whose deadline has passed during an attempt to connect.
pub(crate) fn still_connecting(address: &str, cause: &str) -> Status {
    with_metadata(&unreachable(address, cause), STILL_CONNECTING, "yes")
}

/// Returns whether the attempt to connect continues after `error`, for example because a name lookup is slow.
pub fn is_still_connecting(error: &Status) -> bool {
    metadata_of(error, STILL_CONNECTING).is_some()
}

/// Returns the error for a connection that one side has rejected before the call reached the server.
pub(crate) fn tls_failure(address: &str, explanation: &str) -> Status {
    let error = unavailable(reason::UNREACHABLE, format!("TLS with {address} failed: {explanation}"));
    not_stored(&with_metadata(&error, TLS_FAILED, "yes"))
}

/// Returns whether TLS is the cause of `error`. The message then names the certificate or setting that is wrong.
/// Retrying at the same server does not help until that is corrected.
pub fn is_tls_failure(error: &Status) -> bool {
    metadata_of(error, TLS_FAILED).is_some()
}
