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

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::future::{pending, ready};
    use std::sync::Mutex;

    use futures::FutureExt as _;
    use tower::{ServiceExt as _, service_fn};
    use tracing::field::Field;
    use tracing_subscriber::layer::{Layer, SubscriberExt as _};
    use trunkline_api::v1::{push_service, topic_service};
    use trunkline_runtime::OsProcess;

    use super::*;
    use crate::listener::connections::Connections;
    use crate::listener::layers::testing::request;
    use crate::listener::peer::Peer;
    use crate::listener::{AuditLog, Protection};

    /// Collects the fields `action`, `outcome` and `error` of all events.
    #[derive(Clone, Default)]
    struct Fields(Arc<Mutex<Vec<String>>>);

    impl<S: tracing::Subscriber> Layer<S> for Fields {
        fn on_event(&self, event: &tracing::Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                if matches!(field.name(), "action" | "outcome" | "error") {
                    self.0.lock().unwrap().push(format!("{value:?}").replace('"', ""));
                }
            });
        }
    }

    #[tokio::test]
    async fn administrative_calls_have_one_record_even_if_cancelled() {
        let connection = Connections::new(OsProcess::new(|_| ()).process(), None)
            .admit(None)
            .await
            .unwrap()
            .connection
            .clone();
        let protection = Protection { audit: Some(AuditLog::default()), security: None };
        connection.set_peer(Peer::accept(Box::new(tokio::io::empty()), None, protection).await.unwrap().0);
        let fields = Fields::default();
        let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(fields.clone()));
        let call = |path, outcome: Option<Result<(), Status>>| {
            let handler = service_fn(move |_| {
                outcome.clone().map_or(pending().boxed(), |outcome| ready(outcome).boxed())
            });
            let _ = Audit(handler).oneshot(request(&connection, path, &[])).now_or_never();
            std::mem::take(&mut *fields.0.lock().unwrap())
        };
        let (delete, action) = (topic_service::DELETE_TOPIC.path(), "TopicService/DeleteTopic");
        assert_eq!(call(delete, Some(Ok(()))), [action, "Ok"]);
        assert_eq!(
            call(delete, Some(Err(Status::invalid_argument("a label")))),
            [action, "InvalidArgument", ""]
        );
        assert_eq!(call(delete, None)[..2], [action, "Cancelled"]);
        assert!(call(push_service::PUSH.path(), Some(Ok(()))).is_empty());
    }
}
