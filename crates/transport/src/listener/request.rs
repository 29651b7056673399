//! A gRPC call on its way through the layers.

use tokio::time::Instant;

/// A call whose headers have arrived. Layers read `head` and record their results in the other fields.
///
/// These results are not stored in `http::Extensions`, because that would allocate for every call.
pub(super) struct Request<B> {
    pub(super) head: http::request::Parts,
    /// Whether the call has a handler of ours that takes one request and returns one response.
    pub(super) is_unary: bool,
    /// The time at which the call is cancelled. `None` for a stream without a deadline.
    pub(super) deadline: Option<Instant>,
    /// The caller's W3C `traceparent`.
    pub(super) trace: Option<String>,
    /// The input of the innermost service.
    pub(super) body: B,
}

impl<B> Request<B> {
    pub(super) fn new(head: http::request::Parts, is_unary: bool, body: B) -> Self {
        Self { head, is_unary, deadline: None, trace: None, body }
    }

    /// Returns the value of a header, or `None` if it is missing or not ASCII.
    pub(super) fn header(&self, name: &'static str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }
}
