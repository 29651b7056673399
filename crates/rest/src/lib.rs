//! The JSON requests and errors that the HTTP API and the REST form of the Google Cloud Pub/Sub API have in common.

use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::{Map, Value, json};
use tonic_types::StatusExt as _;
use trunkline_api::status::{code_name, invalid};
use trunkline_api::{Code, Status};
use trunkline_types::limits::REQUEST_ENTRIES_MAX;

/// The most commas and opening brackets in a body. Each can take a hundred bytes of memory once it is parsed.
const JSON_ITEMS_MAX: usize = 4 * REQUEST_ENTRIES_MAX;

/// Parses the body of a request as a JSON object. An empty body and `null` are the empty object.
///
/// # Errors
/// `INVALID_ARGUMENT` if the body is not a JSON object, or has more than `JSON_ITEMS_MAX` items.
pub fn parse_body(body: &[u8]) -> Result<Map<String, Value>, Status> {
    if body.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count() > JSON_ITEMS_MAX {
        return Err(invalid(
            "body",
            format!("has more than {JSON_ITEMS_MAX} commas and brackets; split the request"),
        ));
    }
    if body.trim_ascii().is_empty() {
        return Ok(Map::new());
    }
    let object: Result<Option<_>, _> = serde_json::from_slice(body);
    object.map(Option::unwrap_or_default).map_err(|error| malformed("body", &error))
}

/// Converts `value` to a message, by the rules of <https://protobuf.dev/programming-guides/json/>.
///
/// # Errors
/// `INVALID_ARGUMENT` with the path of the first field that is unknown or invalid.
pub fn decode(descriptor: MessageDescriptor, value: Value) -> Result<DynamicMessage, Status> {
    let mut track = serde_path_to_error::Track::new();
    match DynamicMessage::deserialize(descriptor, serde_path_to_error::Deserializer::new(value, &mut track)) {
        Ok(message) => Ok(message),
        Err(error) => {
            let field = track.path().to_string();
            Err(malformed(if field == "." { "body" } else { &field }, &error))
        }
    }
}

fn malformed(field: &str, error: &serde_json::Error) -> Status {
    // The field and the error can quote any part of the body.
    let shorten = |text: &str| text[..text.floor_char_boundary(300)].to_owned();
    invalid(shorten(field), format!("is not valid for this method: {}", shorten(&error.to_string())))
}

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

/// Returns the HTTP status code for a gRPC code.
pub fn http_status(code: Code) -> u16 {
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
