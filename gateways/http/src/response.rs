//! Builds the responses, and converts errors to HTTP status codes.

use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use trunkline_api::{Code, Status, status};
use trunkline_json::{describe_error, http_status, write_line};
use trunkline_rpc::http_api::{HttpResponse, ResponseBody};

pub(crate) const JSON: &str = "application/json";
pub(crate) const RAW: &str = "application/octet-stream";
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// Returns a response with the status 200, which no cache may keep.
pub(crate) fn with_body(content_type: &'static str, body: ResponseBody) -> HttpResponse {
    let mut response = HttpResponse::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

pub(crate) fn whole(content_type: &'static str, body: Bytes) -> HttpResponse {
    with_body(content_type, ResponseBody::Whole(body))
}

pub(crate) fn json(value: &Value) -> HttpResponse {
    let mut text = Vec::new();
    write_line(&mut text, value).expect("a vector accepts every write");
    whole(JSON, to_bytes(text))
}

/// Frees the spare capacity of `text`, because the budget for responses counts only its length.
pub(crate) fn to_bytes(text: impl Into<Vec<u8>>) -> Bytes {
    text.into().into_boxed_slice().into()
}

/// Returns the JSON form of `error`. An error can quote the request, so a long one is shortened.
pub(crate) fn error_body(error: &Status, http_status: u16) -> Value {
    json!({"error": describe_error(&status::fit_in_trailers(error.clone()), http_status)})
}

pub(crate) fn error(error: &Status) -> HttpResponse {
    error_with_status(error, http_status(error))
}

pub(crate) fn error_with_status(error: &Status, http_status: u16) -> HttpResponse {
    let mut response = json(&error_body(error, http_status));
    *response.status_mut() = StatusCode::from_u16(http_status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if error.code() == Code::Unauthenticated {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(r#"Bearer realm="trunkline""#));
    }
    if let Some(delay) = status::retry_after(error) {
        let seconds = delay.as_secs().saturating_add(u64::from(delay.subsec_nanos() > 0));
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}
