//! Extracts the trace context of a call from its headers.

use std::task::{Context, Poll};

use tower::Service;
use trunkline_api::Status;

use crate::listener::request::Request;

/// A longer `traceparent` header is ignored, because a call keeps it in memory. A valid one has 55 bytes.
const TRACEPARENT_BYTES_MAX: usize = 128;

/// Passes the W3C `traceparent` header of another node on to the handler.
///
/// The node that owns the handler starts the span, because in-process calls need one too. The span of a client's call
/// starts earlier, in [`admission`](crate::admission).
pub(crate) struct TraceContext<S>(pub(super) S);

impl<S, B> Service<Request<B>> for TraceContext<S>
where
    S: Service<Request<B>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let traceparent = request.header("traceparent").filter(|value| value.len() <= TRACEPARENT_BYTES_MAX);
        request.trace = traceparent.map(str::to_owned);
        self.0.call(request)
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::*;
    use crate::listener::layers::testing::{echo, request};

    #[tokio::test]
    async fn passes_on_a_traceparent_of_bounded_length() {
        for (length, is_kept) in
            [(55, true), (TRACEPARENT_BYTES_MAX, true), (TRACEPARENT_BYTES_MAX + 1, false)]
        {
            let traceparent = "0".repeat(length);
            let request = request("traceparent", &traceparent);
            let passed = TraceContext(echo()).oneshot(request).await.unwrap();
            assert_eq!(passed.trace, is_kept.then_some(traceparent));
        }
    }
}
