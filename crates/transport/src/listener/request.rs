//! An incoming call on its way through the layers.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_rpc::{Authentication, Caller};

use super::audit::CallRecord;
use super::connections::InFlight;
use super::credential::Credential;
use super::peer::Peer;

/// An incoming call whose messages have not been read yet. Layers read `head` and record their results in the
/// other fields.
///
/// These results are not stored in `http::Extensions`, because that would allocate for every call.
pub(super) struct Request<B> {
    pub(super) head: http::request::Parts,
    pub(super) in_flight: InFlight,
    /// Whether the call has a handler of ours that takes one request and returns one response.
    pub(super) is_unary: bool,
    /// The call's audit record. `None` if no outcome of the call would be recorded.
    pub(super) record: Option<Arc<CallRecord>>,
    /// The caller, which has no permissions until it is authenticated.
    pub(super) caller: Caller,
    /// The caller's token or certificate. `None` if the call needs none.
    pub(super) credential: Option<Credential>,
    /// The time at which the call is cancelled. `None` for a stream without a deadline.
    pub(super) deadline: Option<Instant>,
    /// The caller's W3C `traceparent`.
    pub(super) trace: Option<String>,
    /// The input of the innermost service. Layers pass it on unchanged.
    pub(super) body: B,
}

impl<B> Request<B> {
    pub(super) fn new(head: http::request::Parts, in_flight: InFlight, is_unary: bool, body: B) -> Self {
        let caller = Caller::new(Authentication::Anonymous);
        Self {
            head,
            in_flight,
            is_unary,
            record: None,
            caller,
            credential: None,
            deadline: None,
            trace: None,
            body,
        }
    }

    pub(super) fn peer(&self) -> &Peer {
        self.in_flight.call.peer()
    }

    /// Returns the method, in the form `/package.Service/Method`.
    pub(super) fn path(&self) -> &str {
        self.head.uri.path()
    }

    /// Returns the value of a header, or `None` if it is missing or not ASCII.
    pub(super) fn header(&self, name: &'static str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }
}
