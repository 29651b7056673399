//! Runs handlers in the serving node's process instead of the caller's.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use tokio::sync::oneshot;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_rpc::{Handler, Process};

/// Wraps `handler` so that each call is a part of one node, although it runs in the listener's task. `process` is that
/// node's handle for spawning tasks, not an OS process.
///
/// After the node has stopped, its calls fail with `UNAVAILABLE`, even if the listener is still running.
pub fn in_process(handler: Handler, process: Process) -> Handler {
    match handler {
        Handler::Unary(handler) => Handler::Unary(Arc::new(move |context, request| {
            run_inline(handler(context, request), process.clone())
        })),
        Handler::Streaming(handler) => Handler::Streaming(Arc::new(move |context, requests, responder| {
            run_inline(handler(context, requests, responder), process.clone())
        })),
    }
}

fn run_inline<T: Send + 'static>(
    work: BoxFuture<'static, Result<T, Status>>,
    process: Process,
) -> BoxFuture<'static, Result<T, Status>> {
    Box::pin(async move {
        let (work, outcome) = split(work);
        process.run("call", work).await;
        outcome.await
    })
}

/// Runs `work` as a task of `process`, on one of that node's threads. Dropping the returned future aborts the task.
pub(crate) fn run_in_process<T: Send + 'static>(
    work: BoxFuture<'static, Result<T, Status>>,
    process: Process,
) -> BoxFuture<'static, Result<T, Status>> {
    Box::pin(async move {
        let (work, outcome) = split(work);
        let _guard = process.spawn("call", work).abort_on_drop();
        outcome.await
    })
}

/// Returns a future that performs `work`, and one that waits for its outcome. That is an error if the first is dropped.
fn split<T: Send + 'static>(
    work: BoxFuture<'static, Result<T, Status>>,
) -> (impl Future<Output = ()> + Send + 'static, impl Future<Output = Result<T, Status>> + Send) {
    let (done, outcome) = oneshot::channel();
    let started = Arc::new(AtomicBool::new(false));
    let started_signal = started.clone();
    let work = async move {
        started_signal.store(true, Ordering::Release);
        let _ = done.send(work.await);
    };
    (work, async move { outcome.await.unwrap_or_else(|_| Err(stopped(started.load(Ordering::Acquire)))) })
}

/// Returns the error for a stopped node. It is marked "not stored" if the handler never started.
fn stopped(started: bool) -> Status {
    let stopped = status::unavailable(reason::UNREACHABLE, "the node was stopped");
    if started { stopped } else { status::not_stored(&stopped) }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::time::Instant;
    use trunkline_api::v1::{GetTopicRequest, GetTopicResponse, topic_service};
    use trunkline_cluster::OsProcess;
    use trunkline_rpc::{RawMessage, Router};

    use super::*;

    fn public() -> Router {
        Router::new().unary(topic_service::GET_TOPIC, |_, _: GetTopicRequest| async {
            tokio::task::yield_now().await;
            Ok(GetTopicResponse::default())
        })
    }

    async fn call(handler: &Handler) -> Result<RawMessage, Status> {
        let context = trunkline_rpc::CallContext {
            deadline: Instant::now(),
            trace: None,
            meter: None,
            caller: trunkline_rpc::Caller::UNRESTRICTED,
        };
        match handler {
            Handler::Unary(handler) => handler(context, RawMessage::default()).await,
            Handler::Streaming(_) => panic!("registered as unary"),
        }
    }

    #[tokio::test]
    async fn stopped_node_is_unavailable() {
        let node = OsProcess::new(|_| ());
        let process = node.process();
        let hosted = public().map(|_, handler| in_process(handler, process.clone()));
        let handler = hosted.handler(topic_service::GET_TOPIC.path()).expect("registered");
        assert!(call(handler).await.is_ok());
        node.kill().await;
        let error = call(handler).await.expect_err("stopped");
        assert_eq!(status::reason_of(&error).as_deref(), Some(reason::UNREACHABLE));
        assert!(status::is_not_stored(&error), "it was never begun: {error:?}");
    }

    #[tokio::test]
    async fn interrupted_call_has_unknown_outcome() {
        let node = OsProcess::new(|_| ());
        let process = node.process();
        let (started, started_signal) = oneshot::channel();
        let started = Mutex::new(Some(started));
        let waiting = Router::new().unary(topic_service::GET_TOPIC, move |_, _: GetTopicRequest| {
            let started = started.lock().expect("not poisoned").take().expect("one call");
            async move {
                started.send(()).expect("the test waits");
                std::future::pending().await
            }
        });
        let hosted = waiting.map(|_, handler| in_process(handler, process.clone()));
        let handler = hosted.handler(topic_service::GET_TOPIC.path()).expect("registered");
        let stopping = async {
            started_signal.await.expect("it begins");
            node.kill().await;
        };
        let (outcome, ()) = futures::join!(call(handler), stopping);
        let error = outcome.expect_err("stopped");
        assert_eq!(status::reason_of(&error).as_deref(), Some(reason::UNREACHABLE));
        assert!(!status::is_not_stored(&error), "{error:?}");
    }
}
