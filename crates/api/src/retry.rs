//! Classifies errors for retries. Clients and nodes use the same classes.
//!
//! | [`ErrorClass`] | errors | a node tries the next node | a client |
//! |---|---|---|---|
//! | `Unreachable` | `UNAVAILABLE` with reason `UNREACHABLE` or none | yes | fails over and avoids the endpoint |
//! | `NoResponse` | `DEADLINE_EXCEEDED`, `CANCELLED`, `UNKNOWN` | yes | fails over and avoids the endpoint |
//! | `Draining` | `UNAVAILABLE` with reason `DRAINING` | yes | fails over and avoids the endpoint |
//! | `Unavailable` | any other `UNAVAILABLE`; `FAILED_PRECONDITION` with reason `STALE` | yes | fails over |
//! | `Unsupported` | `UNIMPLEMENTED` | yes: the next node may run a newer version | gives up: the address is wrong |
//! | `DiskFull` | `RESOURCE_EXHAUSTED` with reason `DISK_FULL` | no: it passes the error on | fails over |
//! | `Overloaded` | any other `RESOURCE_EXHAUSTED` with a retry delay; `WRITE_CONFLICT`, with a delay of 0 | no: it passes the error on | waits for the delay |
//! | `Permanent` | all others | no | gives up |
//!
//! `INTERNAL` is permanent because it means a bug, which a retry would hide.
//!
//! A class shows whether a retry can succeed, not whether it is safe. A call that is not idempotent may be repeated only
//! after an error that is marked [not stored](crate::status::is_not_stored).

use std::time::Duration;

use tonic::{Code, Status};

use crate::status::{is_not_stored, maybe_stored, reason, reason_of, retry_after};

/// A classification of gRPC errors that tells the caller whether to try another server, wait, or give up. The
/// [module documentation](self) lists the errors of each class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// There is no connection to the server, or to a node that it needs.
    Unreachable,
    /// The call timed out or was interrupted before the server responded.
    NoResponse,
    /// The server is shutting down.
    Draining,
    /// The server is running but cannot serve the call now, for example because it has no quorum.
    Unavailable,
    /// The server does not have the method.
    Unsupported,
    /// A disk in the server's datacenter is full.
    DiskFull,
    /// The server applies backpressure or has met a write conflict, and asks for a retry after this delay.
    Overloaded(Duration),
    /// Every server would return the same error.
    Permanent,
}

/// Classifies `error` by its status code and details, so that the caller can decide whether and where to retry.
pub fn classify(error: &Status) -> ErrorClass {
    match (error.code(), reason_of(error).as_deref()) {
        (Code::Unavailable, None | Some(reason::UNREACHABLE)) => ErrorClass::Unreachable,
        (Code::DeadlineExceeded | Code::Cancelled | Code::Unknown, _) => ErrorClass::NoResponse,
        (Code::Unavailable, Some(reason::DRAINING)) => ErrorClass::Draining,
        (Code::Unavailable, Some(reason::WRITE_CONFLICT)) => ErrorClass::Overloaded(Duration::ZERO),
        (Code::Unavailable, _) | (Code::FailedPrecondition, Some(reason::STALE)) => ErrorClass::Unavailable,
        (Code::Unimplemented, _) => ErrorClass::Unsupported,
        (Code::ResourceExhausted, Some(reason::DISK_FULL)) => ErrorClass::DiskFull,
        (Code::ResourceExhausted, _) => {
            retry_after(error).map_or(ErrorClass::Permanent, ErrorClass::Overloaded)
        }
        _ => ErrorClass::Permanent,
    }
}

/// Returns whether a node whose call failed with `error` should try another node. This is the case if the
/// connection or the called node is at fault. It is not the case for an invalid request, overload or a full disk.
pub fn is_retryable_elsewhere(error: &Status) -> bool {
    !matches!(classify(error), ErrorClass::DiskFull | ErrorClass::Overloaded(_) | ErrorClass::Permanent)
}

/// Returns whether `error` means that the call got no response, for example because the connection failed or the
/// call timed out. The called node may then be down.
pub fn is_unreachable(error: &Status) -> bool {
    matches!(classify(error), ErrorClass::Unreachable | ErrorClass::NoResponse)
}

/// The possible effects of a call's failed attempts. The error of the last attempt alone would hide them.
#[derive(Debug, Default)]
pub struct FailedAttempts {
    /// An error with the reason `CHANGE_PENDING`.
    pending: Option<Status>,
    is_uncertain: bool,
}

impl FailedAttempts {
    /// Records the error of an attempt, including the last one.
    pub fn record(&mut self, error: &Status) {
        if reason_of(error).as_deref() == Some(reason::CHANGE_PENDING) {
            self.pending = Some(error.clone());
        }
        self.is_uncertain |=
            (error.code() == Code::Unavailable || is_unreachable(error)) && !is_not_stored(error);
    }

    /// Returns the error of the whole call. That is `error`, unless an attempt may have had an effect.
    /// `is_change` is true for a call that changes settings, positions or the cluster, or that deletes data.
    pub fn into_error(self, is_change: bool, error: Status) -> Status {
        match self.pending {
            Some(pending) => pending,
            None if !self.is_uncertain => error,
            None if is_change => {
                let message = format!("{}; the change may still take effect", error.message());
                maybe_stored(&Status::with_details(error.code(), message, error.details().to_vec().into()))
            }
            None => maybe_stored(&error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ErrorClass::*;
    use super::*;
    use crate::status::{disk_full, failed_precondition, invalid, overloaded, producer_limit, unavailable};

    #[test]
    fn last_error_does_not_hide_an_earlier_effect() {
        let last = overloaded("busy", Duration::ZERO);
        for (is_change, first, message, has_no_effect) in [
            (true, unavailable(reason::CHANGE_PENDING, "pending"), "pending", false),
            (true, Status::deadline_exceeded(""), "busy; the change may still take effect", false),
            (true, last.clone(), "busy", true),
            (false, Status::deadline_exceeded(""), "busy", false),
        ] {
            let mut attempts = FailedAttempts::default();
            attempts.record(&first);
            attempts.record(&last);
            let error = attempts.into_error(is_change, last.clone());
            assert_eq!((error.message(), is_not_stored(&error)), (message, has_no_effect));
        }
    }

    #[test]
    fn classification_table() {
        let delay = Duration::from_millis(70);
        // The error, its class, whether it is retryable elsewhere, and whether the node is unreachable.
        let table = [
            (Status::unavailable(""), Unreachable, true, true),
            (unavailable(reason::UNREACHABLE, ""), Unreachable, true, true),
            (Status::deadline_exceeded(""), NoResponse, true, true),
            (Status::cancelled(""), NoResponse, true, true),
            (Status::unknown(""), NoResponse, true, true),
            (unavailable(reason::DRAINING, ""), Draining, true, false),
            (unavailable(reason::NO_QUORUM, ""), Unavailable, true, false),
            (failed_precondition(reason::STALE, ""), Unavailable, true, false),
            (Status::unimplemented(""), Unsupported, true, false),
            (disk_full(""), DiskFull, false, false),
            (overloaded("", delay), Overloaded(delay), false, false),
            (unavailable(reason::WRITE_CONFLICT, ""), Overloaded(Duration::ZERO), false, false),
            (producer_limit(""), Permanent, false, false),
            (failed_precondition(reason::NODE_REPLACED, ""), Permanent, false, false),
            (invalid("topic", "is empty"), Permanent, false, false),
            (Status::internal(""), Permanent, false, false),
            (Status::data_loss(""), Permanent, false, false),
        ];
        for (error, class, is_retryable, is_down) in table {
            let found = (classify(&error), is_retryable_elsewhere(&error), is_unreachable(&error));
            assert_eq!(found, (class, is_retryable, is_down), "{error:?}");
        }
    }
}
