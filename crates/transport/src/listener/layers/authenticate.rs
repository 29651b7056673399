//! The identity of a caller, from its bearer token or its certificate.

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::Either;
use tower::Service;
use trunkline_api::Status;

use crate::listener::request::Request;

/// Sets the caller of a call. Rejects a call without a valid credential with `UNAUTHENTICATED`, unless it is a health
/// check.
pub(crate) struct Authenticate<S>(pub(super) S);

impl<S, B> Service<Request<B>> for Authenticate<S>
where
    S: Service<Request<B>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = Either<S::Future, Ready<Result<S::Response, Status>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let credential = request.peer().authenticate_call(&request.head);
        request.caller =
            request.peer().caller(&request.head, credential.as_ref().ok().and_then(Option::as_ref));
        if let Some(record) = &request.record {
            record.set_caller(&request.caller);
        }
        match credential {
            Ok(credential) => Either::Left(self.0.call(Request { credential, ..request })),
            Err(error) => Either::Right(ready(Err(error))),
        }
    }
}
