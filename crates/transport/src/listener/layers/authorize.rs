//! The check of an authenticated caller against the listener's [`Audience`](crate::Audience).

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::Either;
use tower::Service;
use trunkline_api::Status;

use crate::listener::request::Request;

/// Rejects a call with `PERMISSION_DENIED` if its caller may not use the method on this listener. Permissions on topics
/// are checked by the services.
pub(crate) struct Authorize<S>(pub(super) S);

impl<S, B> Service<Request<B>> for Authorize<S>
where
    S: Service<Request<B>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = Either<S::Future, Ready<Result<S::Response, Status>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // Only calls that need no credential have passed `Authenticate` without one.
        let authorize = |credential| request.peer().authorize(credential, request.path());
        match request.credential.as_ref().map_or(Ok(()), authorize) {
            Ok(()) => {
                if request.credential.is_some() || !request.peer().is_checked() {
                    request.in_flight.call.mark_authorized();
                }
                Either::Left(self.0.call(request))
            }
            Err(denied) => Either::Right(ready(Err(denied))),
        }
    }
}
