//! The error type of all commands, and the formatting of gRPC errors.

use std::io;

use trunkline_api::status::is_not_stored;
use trunkline_client::status::is_connect_failure;
use trunkline_client::{Code, Status, UnknownDatacenter};

const ENDPOINTS_SETTING: &str = "--endpoints or TRUNKLINE_ENDPOINTS";

/// The reason why a command failed. It determines the exit code and the message.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An argument is invalid.
    #[error("{0}")]
    Usage(String),
    /// The operation failed.
    #[error("{0}")]
    Failed(String),
    /// The command has stopped waiting for a change of the cluster, which continues.
    #[error("{0}")]
    StillRunning(String),
    /// The change of the cluster that the command waited for was cancelled.
    #[error("{0}")]
    Cancelled(String),
    /// The operation failed in whole or in part, and the details have already been printed.
    #[error("some operations failed")]
    AlreadyReported,
    /// The user pressed Ctrl-C, or the process received SIGTERM. No message is printed.
    #[error("interrupted")]
    Interrupted,
    /// The reader of standard output has closed it. No message is printed.
    #[error("standard output is closed")]
    OutputClosed,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::from_status(&status, ENDPOINTS_SETTING)
    }
}

impl Failure {
    /// Converts the error of a call. `setting` names the flag and the variable that select the called address.
    pub(crate) fn from_status(status: &Status, setting: &str) -> Self {
        let text = format!("{}{}", describe(status), no_server_hint(status, setting));
        match status.code() {
            Code::InvalidArgument | Code::OutOfRange => Self::Usage(text),
            _ => Self::Failed(text),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            Self::OutputClosed
        } else {
            Self::Failed(error.to_string())
        }
    }
}

impl From<UnknownDatacenter> for Failure {
    fn from(error: UnknownDatacenter) -> Self {
        Self::Usage(error.to_string())
    }
}

/// Formats a status as its message followed by its code.
pub(crate) fn describe(status: &Status) -> String {
    let message = if status.message().is_empty() { status.code().description() } else { status.message() };
    format!("{message} ({})", code_name(status.code()))
}

/// Formats a push failure like [`describe`], and adds whether the message was stored.
pub(crate) fn describe_push(failure: &trunkline_client::PushError) -> String {
    let stored = match &failure.receipt {
        Some(_) => "stored",
        None if is_not_stored(&failure.status) => "not stored",
        None => "may have been stored",
    };
    format!("{}; {stored}{}", describe(&failure.status), no_server_hint(&failure.status, ENDPOINTS_SETTING))
}

/// Returns a further line of advice if `status` reports that nothing listens at the address that `setting` selects.
fn no_server_hint(status: &Status, setting: &str) -> String {
    if !is_connect_failure(status) {
        return String::new();
    }
    format!(
        "\nIf no server is running, start one with `trunkline dev`. To use another cluster, set {setting}."
    )
}

/// Returns the canonical gRPC name of a code.
pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
