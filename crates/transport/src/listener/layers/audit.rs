//! The audit record of a call.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use pin_project_lite::pin_project;
use tower::Service;
use trunkline_api::Status;

use crate::listener::audit::CallRecord;
use crate::listener::request::Request;

/// Records the outcome of administrative calls, and of all calls that an inner layer or a unary handler denies.
///
/// A stream outlives this layer's future, so the task of its handler reports its outcome to [`Request::record`].
pub(crate) struct Audit<S>(pub(super) S);

pin_project! {
    /// The future of [`Audit`].
    pub(crate) struct Audited<F> {
        #[pin]
        call: F,
        record: Option<Arc<CallRecord>>,
    }
}

impl<S, B> Service<Request<B>> for Audit<S>
where
    S: Service<Request<B>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = Audited<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        request.record = request.peer().start_record(request.path());
        Audited { record: request.record.clone(), call: self.0.call(request) }
    }
}

impl<F: Future<Output = Result<T, Status>>, T> Future for Audited<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let outcome = ready!(this.call.poll(context));
        if let Some(record) = this.record.take() {
            record.finish(outcome.as_ref().map(drop));
        }
        Poll::Ready(outcome)
    }
}
