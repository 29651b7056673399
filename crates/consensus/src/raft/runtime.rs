//! Makes openraft spawn tasks and generate random numbers through the node's `Process`, so that simulations
//! are deterministic.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use openraft_rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime, TokioWatch};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::oneshot;
use trunkline_rpc::Process;

/// openraft's Tokio runtime, except that tasks and randomness come from the current [`Process`].
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

/// The reason why a task ended without a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TaskError {
    #[error("the task panicked")]
    Panicked,
    /// The task was dropped because its process ended.
    #[error("the task ended with its process")]
    Dropped,
}

/// The join handle of a task that openraft has spawned.
#[derive(Debug)]
pub(crate) struct RaftTask<T>(oneshot::Receiver<Result<T, TaskError>>);

impl<T> Future for RaftTask<T> {
    type Output = Result<T, TaskError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|ended| ended.unwrap_or(Err(TaskError::Dropped)))
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = TaskError;
    type JoinHandle<T: OptionalSend + 'static> = RaftTask<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        // The async block would hold a large future twice.
        let future = Box::pin(future);
        let task = async move {
            match AssertUnwindSafe(future).catch_unwind().await {
                Ok(output) => drop(sender.send(Ok(output))),
                Err(panic) => {
                    drop(sender.send(Err(TaskError::Panicked)));
                    std::panic::resume_unwind(panic);
                }
            }
        };
        match Process::current() {
            Some(process) => drop(process.spawn("raft", task)),
            // Only openraft's own test suite gets here. All other calls into openraft run in a task of a
            // `Process`.
            None => drop(TokioRuntime::spawn(task)),
        }
        RaftTask(receiver)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        *error == TaskError::Panicked
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        StdRng::seed_from_u64(Process::current().map_or(0, |process| process.random()))
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
