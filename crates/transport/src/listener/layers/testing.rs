//! Requests for the tests of the layers.

use std::future::ready;

use tower::{Service, service_fn};
use trunkline_api::Status;

use crate::listener::request::Request;

/// Returns a unary request with one header.
pub(super) fn request(name: &str, value: &str) -> Request<()> {
    let request = http::Request::post("/a.B/C").header(name, value).body(()).expect("the head is valid");
    Request::new(request.into_parts().0, true, ())
}

/// Returns a service that responds with its request, so that a test sees what a layer has passed on.
pub(super) fn echo() -> impl Service<Request<()>, Response = Request<()>, Error = Status> {
    service_fn(|request| ready(Ok(request)))
}
