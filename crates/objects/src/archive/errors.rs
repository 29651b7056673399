//! Converts the errors of the `object_store` crate.
//!
//! Its texts have the whole response, which can repeat the request with its session token. Only the status and the code remain.

use std::error::Error as _;
use std::iter;

use object_store::Error;
use object_store::client::HttpError;
use trunkline_ports::objects::ObjectError;

use crate::error::InvalidLocation;
use crate::variables::Variables;

/// The text that precedes the status and the body of a response. The library has no public type for them.
const STATUS_PREFIX: &str = "non-2xx status code: ";
/// The codes of a missing object. A missing bucket has the same status.
const MISSING_CODES: [&str; 2] = ["NoSuchKey", "BlobNotFound"];
/// The codes of temporary errors that have the status of a permanent one.
const TEMPORARY_CODES: [&str; 5] =
    ["RequestTimeout", "SlowDown", "OperationAborted", "IncompleteBody", "XAmzContentSHA256Mismatch"];
const TEXT_CHARS_MAX: usize = 300;

impl From<InvalidLocation> for ObjectError {
    fn from(error: InvalidLocation) -> Self {
        Self::Refused(error.0)
    }
}

/// An unsuccessful HTTP response.
struct Response<'a> {
    status: u16,
    body: &'a str,
}

impl<'a> Response<'a> {
    fn find(error_text: &'a str) -> Option<Self> {
        let (_, rest) = error_text.split_once(STATUS_PREFIX)?;
        Some(Self { status: rest.get(..3)?.parse().ok()?, body: rest.split_once(':')?.1.trim() })
    }

    /// Returns the code in an XML body, such as `AccessDenied`.
    fn code(&self) -> Option<&'a str> {
        let (code, _) = self.body.split_once("<Code>")?.1.split_once("</Code>")?;
        Some(code).filter(|code| code.len() <= 64 && code.chars().all(|c| c.is_ascii_alphanumeric()))
    }
}

/// Returns whether a range starts after the end of its object.
pub(super) fn is_beyond_the_end(error: &Error) -> bool {
    Response::find(&error.to_string()).is_some_and(|response| response.status == 416)
}

/// Converts the error of a request that has used `variables`. `may_be_missing` is false unless the request needs an object.
pub(super) fn convert(error: &Error, may_be_missing: bool, variables: &Variables) -> ObjectError {
    let text = error.to_string();
    let Some(response) = Response::find(&text) else { return without_response(error, variables) };
    let (status, code) = (response.status, response.code());
    let is_missing = code.map_or(response.body.is_empty(), |code| MISSING_CODES.contains(&code));
    if may_be_missing && is_missing && matches!(error, Error::NotFound { .. }) {
        return ObjectError::Missing;
    }
    let summary = format!("HTTP {status}{}", code.map(|code| format!(" {code}")).unwrap_or_default());
    if matches!(status, 408 | 409 | 429 | 499..) || code.is_some_and(|code| TEMPORARY_CODES.contains(&code)) {
        return ObjectError::Unavailable(summary);
    }
    let advice = match (status, code) {
        (_, Some("RequestTimeTooSkewed")) => "check the clock of this machine",
        (401 | 403, _) => "check the credentials, and that they may read, write, list and delete objects",
        (404, _) => "check that the bucket exists, and the endpoint",
        _ => "check the region, the endpoint and the credentials",
    };
    ObjectError::Refused(format!("{summary}; {advice}"))
}

fn without_response(error: &Error, variables: &Variables) -> ObjectError {
    let causes = || iter::successors(error.source(), |&cause| cause.source());
    let cause = causes().last().map_or_else(|| error.to_string(), ToString::to_string);
    let cause: String = variables.redact(cause).chars().take(TEXT_CHARS_MAX).collect();
    if cause.contains("redirect without LOCATION") {
        ObjectError::Refused("the bucket is in another region; set the option region in the URL".to_owned())
    } else if cause.contains("invalid peer certificate") || cause.contains("scheme is not allowed") {
        ObjectError::Refused(format!("{cause}; check the endpoint"))
    } else if !causes().any(|cause| cause.is::<HttpError>()) {
        ObjectError::Unavailable(cause)
    } else if is_request_for_identity(&error.to_string()) {
        ObjectError::Unavailable(format!(
            "this store has no credentials, and gets none from its cloud ({cause}); set archive.credentials-file"
        ))
    } else {
        ObjectError::Unavailable(format!("the connection has failed: {cause}"))
    }
}

/// Returns whether the failed request has asked the metadata service of AWS, Google or Azure for the machine's identity.
fn is_request_for_identity(error_text: &str) -> bool {
    ["/latest/api/token", "/computeMetadata/", "/metadata/identity/"]
        .iter()
        .any(|path| error_text.contains(path))
}
