//! Executors that spawn hyper's tasks in a process, so that they end with it.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures::FutureExt as _;
use hyper::rt::Executor;
use trunkline_rpc::Process;
use trunkline_types::MutexExt as _;

use crate::coalescer::WriteCoalescer;
use crate::socket::Socket;

type SocketCoalescer = WriteCoalescer<Box<dyn Socket>>;

/// Spawns hyper's tasks in a [`Process`].
#[derive(Clone, Debug)]
pub struct ProcessExecutor(pub Process);

impl<F> Executor<F> for ProcessExecutor
where
    F: Future + Send + 'static,
{
    fn execute(&self, task: F) {
        // An async block would hold a second copy of the future.
        self.0.spawn("http2", task.map(drop));
    }
}

/// The executor of a client connection, which also drives the connection through its write coalescer.
///
/// hyper does not expose the connection's future. It is the first task that the handshake spawns, and all
/// later tasks belong to requests.
#[derive(Clone)]
pub(crate) struct ClientExecutor {
    tasks: ProcessExecutor,
    coalescer: Arc<Mutex<Option<SocketCoalescer>>>,
    has_new_request: Arc<AtomicBool>,
}

impl ClientExecutor {
    pub(crate) fn new(process: Process, coalescer: SocketCoalescer) -> Self {
        let coalescer = Arc::new(Mutex::new(Some(coalescer)));
        Self { tasks: ProcessExecutor(process), coalescer, has_new_request: Arc::default() }
    }
}

impl<F> Executor<F> for ClientExecutor
where
    F: Future<Output: Send> + Send + 'static,
{
    fn execute(&self, task: F) {
        let Some(coalescer) = self.coalescer.locked().take() else {
            self.has_new_request.store(true, Ordering::Relaxed);
            return self.tasks.execute(task);
        };
        let has_new_request = self.has_new_request.clone();
        // hyper passes a request's body to the connection only after the poll that wrote its headers.
        let expects_more = move || has_new_request.swap(false, Ordering::Relaxed);
        self.tasks.execute(async move { coalescer.run_expecting(pin!(task), expects_more).await });
    }
}
