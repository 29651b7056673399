//! Backpressure for clients that do not read their responses: the setting `clients.response-bytes-max`.

use std::future::{Ready, ready};
use std::pin::Pin;
use std::task::{self, Context, Poll};

use futures::future::Either;
use pin_project_lite::pin_project;
use tower::Service;
use trunkline_api::Status;
use trunkline_api::pubsub::{publisher, subscriber};
use trunkline_api::v1::{backup_service, pop_service, topic_service};

use crate::listener::connections::Call;
use crate::listener::limits::CallClass;
use crate::listener::request::Request;

/// Rejects polls and bulk reads with `OVERLOADED` while their connection has used up its share of the response
/// budget. Pushes and acks always pass.
///
/// A bulk read is checked again when its response is ready, because many reads can pass the first check
/// together, before any of them has a response to count.
pub(crate) struct ResponseLimit<S>(pub(super) S);

impl<S, B> Service<Request<B>> for ResponseLimit<S>
where
    S: Service<Request<B>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = Either<Recheck<S::Future>, Ready<Result<S::Response, Status>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let (call, is_bulk_read) = (&request.in_flight.call, is_bulk_read(request.path()));
        if (is_bulk_read || call.class() == CallClass::Poll)
            && let Err(overloaded) = call.check_headroom()
        {
            return Either::Right(ready(Err(overloaded)));
        }
        let bulk_read = is_bulk_read.then(|| call.clone());
        Either::Left(Recheck { response: self.0.call(request), bulk_read })
    }
}

pin_project! {
    /// Replaces the response of a bulk read with an error if the response budget has run out meanwhile.
    pub(crate) struct Recheck<F> {
        #[pin]
        response: F,
        bulk_read: Option<Call>,
    }
}

impl<T, F: Future<Output = Result<T, Status>>> Future for Recheck<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let response = task::ready!(this.response.poll(context))?;
        if let Some(call) = this.bulk_read {
            call.check_headroom()?;
        }
        Poll::Ready(Ok(response))
    }
}

/// Whether the method has large responses and no side effects, so that a response can be replaced by an error.
fn is_bulk_read(path: &str) -> bool {
    [
        pop_service::READ.path(),
        pop_service::LIST_SUBSCRIPTIONS.path(),
        topic_service::LIST_TOPICS.path(),
        publisher::LIST_TOPICS.path(),
        subscriber::LIST_SUBSCRIPTIONS.path(),
        backup_service::LIST_SAVED_SUBSCRIPTIONS.path(),
        backup_service::LIST_SAVED_PRODUCERS.path(),
        backup_service::READ_SAVED_MESSAGES.path(),
    ]
    .contains(&path)
}

#[cfg(test)]
mod tests {
    use tower::{ServiceExt as _, service_fn};
    use trunkline_api::v1::push_service;

    use super::*;
    use crate::listener::layers::testing::{connection, echo, request};
    use crate::listener::limits::ClientOptions;

    const BUDGET_BYTES: usize = 1_000;

    fn options() -> Option<ClientOptions> {
        Some(ClientOptions { response_bytes_max: BUDGET_BYTES, ..ClientOptions::default() })
    }

    #[tokio::test]
    async fn unread_responses_block_only_polls_and_bulk_reads() {
        let connection = connection(options()).await;
        let passes =
            async |path| ResponseLimit(echo()).oneshot(request(&connection, path, &[])).await.is_ok();
        let unread = connection.reserve_response(BUDGET_BYTES / 2);
        assert!(!passes(pop_service::POP.path()).await);
        assert!(!passes(topic_service::LIST_TOPICS.path()).await);
        assert!(passes(push_service::PUSH.path()).await);
        assert!(passes(pop_service::ACK.path()).await);
        drop(unread);
        assert!(passes(pop_service::POP.path()).await);
    }

    #[tokio::test]
    async fn only_bulk_reads_are_checked_again() {
        let connection = connection(options()).await;
        for (path, passes) in [(pop_service::READ.path(), false), (pop_service::POP.path(), true)] {
            let fill_budget = service_fn(|_| ready(Ok(connection.reserve_response(BUDGET_BYTES / 2))));
            let response = ResponseLimit(fill_budget).oneshot(request(&connection, path, &[])).await;
            assert_eq!(response.is_ok(), passes, "{path}");
        }
    }
}
