//! Applies [`admission`](crate::admission) to a gRPC call.

use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::Either;
use pin_project_lite::pin_project;
use tower::Service;
use trunkline_api::Status;
use trunkline_rpc::Limits;
use trunkline_types::access::Permission;

use crate::admission::{Call, CallHead, Connection, InFlight};
use crate::listener::headers;
use crate::listener::request::Request;

/// Admits or rejects a call, and records its outcome. The inner service receives the [`InFlight`].
///
/// A stream outlives this layer's future, so the task of its handler records its outcome.
pub(crate) struct Admit<S>(pub(super) S);

/// The body of a request on its way to [`Admit`].
pub(crate) struct Arrival<B> {
    pub(crate) connection: Arc<Connection>,
    pub(crate) limits: Limits,
    pub(crate) permissions: &'static [Permission],
    pub(crate) is_audited: bool,
    pub(crate) body: B,
}

pin_project! {
    /// The future of an admitted call.
    pub(crate) struct Admitted<F> {
        #[pin]
        response: F,
        call: Call,
    }
}

impl<S, B> Service<Request<Arrival<B>>> for Admit<S>
where
    S: Service<Request<(InFlight, B)>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = Either<Admitted<S::Future>, Ready<Result<S::Response, Status>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Arrival<B>>) -> Self::Future {
        let Request { head, is_unary, body: arrival, .. } = request;
        let Arrival { connection, limits, permissions, is_audited, body } = arrival;
        let credential = headers::authenticate_call(connection.peer(), &head);
        let (method, forwarded_for) = (head.uri.path(), headers::forwarded_for(&head));
        let trace = headers::trace_context(&head);
        let call_head = CallHead {
            method,
            limits,
            permissions,
            is_audited,
            forwarded_for,
            is_unary,
            trace: trace.as_ref(),
        };
        match InFlight::admit(connection, call_head, credential) {
            Ok(in_flight) => {
                let call = in_flight.call().clone();
                Either::Left(Admitted {
                    response: self.0.call(Request::new(head, is_unary, (in_flight, body))),
                    call,
                })
            }
            Err(error) => Either::Right(ready(Err(error))),
        }
    }
}

impl<F: Future<Output = Result<T, Status>>, T> Future for Admitted<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.response.poll(context).map(|outcome| this.call.finish(outcome))
    }
}
