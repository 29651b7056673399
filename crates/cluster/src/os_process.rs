//! The production implementation of [`Process`], on top of Tokio and the operating system.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use rand::Rng as _;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trunkline_rpc::{Process, ProcessPort};
use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;

use crate::shards::Shards;

/// The tasks of one node within an operating system process.
///
/// [`OsProcess::kill`] cancels all of them. `trunkline dev` uses this to stop single nodes, because it runs
/// every node in one operating system process.
#[derive(Clone)]
pub struct OsProcess {
    node_name: Option<Arc<str>>,
    failure_timeout: Duration,
    shards: Shards,
    killed: KillSwitch,
    tasks: TaskTracker,
    on_failure: Arc<dyn Fn(&str) + Send + Sync>,
    on_refusal: Arc<dyn Fn(&str) + Send + Sync>,
    on_retirement: Arc<dyn Fn(&str) + Send + Sync>,
}

/// Signals that a node's tasks must end. Each poll checks `flag`, and `token` wakes the tasks that are idle.
#[derive(Clone, Debug, Default)]
struct KillSwitch {
    flag: Arc<AtomicBool>,
    token: CancellationToken,
}

impl KillSwitch {
    fn trigger(&self) {
        self.flag.store(true, Ordering::Release);
        self.token.cancel();
    }
}

impl fmt::Debug for OsProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OsProcess")
    }
}

impl OsProcess {
    /// Creates the process handle of one node, without any tasks yet.
    ///
    /// `on_failure` is called with the reason for a fatal error, such as a panic in any task. It must end the
    /// process.
    pub fn new(on_failure: impl Fn(&str) + Send + Sync + 'static) -> Self {
        let on_failure = Arc::new(on_failure);
        let (on_refusal, on_retirement) = (on_failure.clone(), on_failure.clone());
        Self {
            node_name: None,
            failure_timeout: DEFAULT_FAILURE_TIMEOUT,
            shards: Shards::default(),
            killed: KillSwitch::default(),
            tasks: TaskTracker::new(),
            on_failure,
            on_refusal,
            on_retirement,
        }
    }

    /// Sets the handler for problems that an operator must fix, such as a copied data directory (see
    /// [`ProcessPort::refuse`]). All tasks are cancelled before it is called.
    ///
    /// By default, these problems go to the `on_failure` handler of [`OsProcess::new`].
    #[must_use]
    pub fn with_refusal_handler(self, on_refusal: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { on_refusal: Arc::new(on_refusal), ..self }
    }

    /// Sets the handler for the node's removal from the cluster (see [`ProcessPort::retire`]). All tasks are cancelled
    /// before it is called. The default is the `on_failure` handler of [`OsProcess::new`].
    #[must_use]
    pub fn with_retirement_handler(self, on_retirement: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { on_retirement: Arc::new(on_retirement), ..self }
    }

    /// Sets how long a peer may be silent before its streams are closed. The default is 2 s.
    #[must_use]
    pub fn with_failure_timeout(self, failure_timeout: Duration) -> Self {
        Self { failure_timeout, ..self }
    }

    /// Sets the runtimes of this node's tasks. By default, a task runs on its caller's.
    #[must_use]
    pub fn with_shards(self, shards: Shards) -> Self {
        Self { shards, ..self }
    }

    /// Sets the name that appears in the log lines of this node's tasks.
    #[must_use]
    pub fn with_node_name(self, name: &str) -> Self {
        Self { node_name: Some(name.into()), ..self }
    }

    /// Returns the [`Process`] handle through which services spawn tasks on this node, read the clock and get
    /// random numbers.
    pub fn process(&self) -> Process {
        Process::new(self.clone())
    }

    /// Returns a guard that cancels all of this node's tasks when it is dropped.
    ///
    /// Keep the guard for as long as the node should run. It stops the tasks together even if [`OsProcess::kill`]
    /// is never called, for example when the Tokio runtime shuts down. Otherwise the runtime would drop the tasks
    /// one by one, and some would keep running without the tasks that they depend on.
    pub fn kill_on_drop(&self) -> KillOnDrop {
        KillOnDrop(self.killed.clone())
    }

    /// Cancels every task at its current await point, and waits until all have been dropped.
    pub async fn kill(&self) {
        self.killed.trigger();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Wraps `task` so that it ends with the node, and so that its panic is a fatal error.
    fn supervise(
        &self,
        name: &'static str,
        mut task: BoxFuture<'static, ()>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let KillSwitch { flag, token } = self.killed.clone();
        let (on_failure, shards) = (self.on_failure.clone(), self.shards.clone());
        self.tasks.track_future(async move {
            let mut killed = std::pin::pin!(token.cancelled());
            let mut registered: Option<Waker> = None;
            std::future::poll_fn(|context| {
                if flag.load(Ordering::Acquire) || shards.is_stopped() {
                    return Poll::Ready(());
                }
                // A waker is registered only once, because that takes a lock that all tasks share.
                if !registered.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                    registered = Some(context.waker().clone());
                    if killed.as_mut().poll(context).is_ready() {
                        return Poll::Ready(());
                    }
                }
                catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(context))).unwrap_or_else(|_| {
                    on_failure(&format!("task {name:?} panicked"));
                    Poll::Ready(())
                })
            })
            .await;
        })
    }
}

/// Cancels the tasks of an [`OsProcess`] when it is dropped, without waiting for them.
#[derive(Debug)]
pub struct KillOnDrop(KillSwitch);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.trigger();
    }
}

impl ProcessPort for OsProcess {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        self.shards.nearest().spawn(self.supervise(name, task))
    }

    fn spawn_balanced(&self, name: &'static str, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        let Some((runtime, count)) = self.shards.least_used(name) else { return self.spawn(name, task) };
        let task = self.supervise(name, task);
        runtime.spawn(async move {
            let _count = count;
            task.await;
        })
    }

    fn run(&self, name: &'static str, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(self.supervise(name, work))
    }

    fn failure_timeout(&self) -> Duration {
        self.failure_timeout
    }

    #[allow(clippy::disallowed_methods, reason = "this is the replacement")]
    fn wall_clock_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn node_name(&self) -> Option<&str> {
        self.node_name.as_deref()
    }

    fn random(&self) -> u64 {
        rand::rng().next_u64()
    }

    fn fail(&self, reason: &str) {
        (self.on_failure)(reason);
    }

    fn refuse(&self, reason: &str) {
        self.killed.trigger();
        (self.on_refusal)(reason);
    }

    fn retire(&self, reason: &str) {
        self.killed.trigger();
        (self.on_retirement)(reason);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    /// Sends a signal when it is dropped.
    struct DropSignal(Option<oneshot::Sender<()>>);

    impl Drop for DropSignal {
        fn drop(&mut self) {
            let _ = self.0.take().map(|sender| sender.send(()));
        }
    }

    #[tokio::test]
    async fn kill_drops_all_tasks() {
        let os = OsProcess::new(|_| ());
        let mut receivers = Vec::new();
        for waits in [true, false] {
            let (sender, dropped) = oneshot::channel();
            let signal = DropSignal(Some(sender));
            os.process().spawn("test", async move {
                let _signal = signal;
                if waits {
                    std::future::pending::<()>().await;
                }
                loop {
                    tokio::task::yield_now().await;
                }
            });
            receivers.push(dropped);
        }
        tokio::task::yield_now().await;
        os.kill().await;
        let (sender, dropped) = oneshot::channel();
        let signal = DropSignal(Some(sender));
        os.process().spawn("test", async move {
            let _signal = signal;
            std::future::pending::<()>().await;
        });
        receivers.push(dropped);
        for dropped in receivers {
            dropped.await.expect("dropped with its task");
        }
    }

    #[tokio::test]
    async fn kill_ends_work_that_runs_in_another_task() {
        let os = OsProcess::new(|_| ());
        let (sender, mut dropped) = oneshot::channel();
        let signal = DropSignal(Some(sender));
        let work = os.process().run("test", async move {
            let _signal = signal;
            assert!(Process::current().is_some());
            std::future::pending::<()>().await;
        });
        let kill = async {
            tokio::task::yield_now().await;
            assert!(dropped.try_recv().is_err(), "the work is waiting");
            os.kill().await;
            dropped.try_recv().expect("the work was dropped");
        };
        tokio::join!(work, kill);
    }

    #[tokio::test]
    async fn dropped_guard_kills_tasks() {
        let os = OsProcess::new(|_| ());
        let guard = os.kill_on_drop();
        os.process().spawn("test", std::future::pending());
        os.tasks.close();
        tokio::task::yield_now().await;
        assert_eq!(os.tasks.len(), 1);
        drop(guard);
        os.tasks.wait().await;
    }

    #[tokio::test]
    async fn task_panic_fails_the_process() {
        let (report, failures) = std::sync::mpsc::channel();
        let os = OsProcess::new(move |reason| report.send(reason.to_owned()).unwrap());
        os.process().spawn("worker", async { panic!("broken invariant") }).join().await;
        assert_eq!(failures.try_recv().unwrap(), "task \"worker\" panicked");
    }
}
