//! The JSON form and the HTTP status code of an error.

use serde_json::{Value, json};
use tonic_types::StatusExt as _;
use trunkline_api::cause::Cause;
use trunkline_api::status::code_name;
use trunkline_api::{Code, Status};

/// Returns the value of the field `error` in the body of a response with the HTTP status `code`, in the form of
/// <https://google.aip.dev/193>.
pub fn describe_error(error: &Status, code: u16) -> Value {
    let details = error.get_details_error_info().map(|info| {
        let (reason, domain, metadata) = (info.reason, info.domain, info.metadata);
        json!({"@type": "type.googleapis.com/google.rpc.ErrorInfo", "reason": reason, "domain": domain, "metadata": metadata})
    });
    let name = code_name(error.code());
    json!({"code": code, "message": error.message(), "status": name, "details": Vec::from_iter(details)})
}

/// Returns the status code of `error` in the HTTP API.
pub fn http_status(error: &Status) -> u16 {
    match (error.code(), Cause::of(error)) {
        (Code::FailedPrecondition, Cause::NotSubscribed) => 404,
        (Code::FailedPrecondition, Cause::Stale) => 503,
        (Code::FailedPrecondition, _) => 409,
        (code, _) => standard_http_status(code),
    }
}

/// Returns the HTTP status code that Google's APIs use for a gRPC code.
pub fn standard_http_status(code: Code) -> u16 {
    match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    }
}
