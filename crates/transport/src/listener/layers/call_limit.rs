//! The limit on concurrent calls: the settings `clients.calls-max` and `clients.polls-max`.

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::Either;
use tower::Service;
use trunkline_api::Status;

use crate::listener::request::Request;

/// Rejects a client's call with `OVERLOADED` if too many calls of its class are in flight.
///
/// A call keeps its slot until its response has ended. tower's `ConcurrencyLimit` would release the slot with the
/// response headers, and would therefore not count streams.
pub(crate) struct CallLimit<S>(pub(super) S);

impl<S, B> Service<Request<B>> for CallLimit<S>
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
        match request.in_flight.take_slot(request.head.uri.path()) {
            Ok(()) => Either::Left(self.0.call(request)),
            Err(overloaded) => Either::Right(ready(Err(overloaded))),
        }
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;
    use trunkline_api::status::{is_not_stored, reason, reason_of};
    use trunkline_api::v1::{pop_service, push_service};

    use super::*;
    use crate::listener::layers::testing::{connection, echo, request};
    use crate::listener::limits::ClientOptions;

    #[tokio::test]
    async fn slot_is_held_until_the_response_is_dropped() {
        let connection = connection(Some(ClientOptions { calls_max: 1, ..ClientOptions::default() })).await;
        let call = |path| CallLimit(echo()).oneshot(request(&connection, path, &[]));
        let response = call(push_service::PUSH.path()).await.unwrap();

        let error = call(push_service::PUSH.path()).await.map(drop).unwrap_err();
        assert_eq!((reason_of(&error).as_deref(), is_not_stored(&error)), (Some(reason::OVERLOADED), true));
        assert!(call(pop_service::ACK.path()).await.is_ok(), "another class has its own slots");
        drop(response);
        assert!(call(push_service::PUSH.path()).await.is_ok());
    }
}
