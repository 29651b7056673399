//! Tasks, the wall clock, random numbers and process exit.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use trunkline_types::MutexExt as _;
use trunkline_types::limits::{DEFAULT_FAILURE_TIMEOUT, HEARTBEAT_INTERVAL, SERVER_PAUSE_MIN};

use crate::pauses::PauseDetector;

/// How long after each multiple of [`HEARTBEAT_INTERVAL`] comes a second instant that [`align_timer`] may return.
/// Without it, a stream would send a heartbeat at each multiple even if it had just sent a message.
const SECOND_INSTANT: Duration = Duration::from_millis(200);

tokio::task_local! {
    static CURRENT: Process;
}

/// Like `Box::pin`, for a future of several kilobytes. The future is created only after its box, so that the compiler can
/// build it in place instead of copying it.
#[inline]
pub fn box_in_place<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::<F>::new_uninit(), create()))
}

/// Returns how long a peer may be silent before it counts as failed and its streams are closed.
///
/// The value comes from the [`Process`] that spawned the calling task. In any other task, it is the default of 2 s.
pub fn failure_timeout() -> Duration {
    CURRENT.try_with(Process::failure_timeout).unwrap_or(DEFAULT_FAILURE_TIMEOUT)
}

/// Moves `deadline` up to 300 ms earlier, to an instant that all aligned timers share.
///
/// Waking an idle process costs more than most periodic work does. Use this for timers whose period is a multiple of
/// [`HEARTBEAT_INTERVAL`]. From their second period on, they all fire at multiples of that interval. In a task that no
/// [`Process`] has spawned, `deadline` is returned unchanged.
pub fn align_timer(deadline: Instant) -> Instant {
    let excess = phase(deadline, HEARTBEAT_INTERVAL);
    if excess + SECOND_INSTANT > HEARTBEAT_INTERVAL {
        deadline - excess + SECOND_INSTANT
    } else {
        deadline - excess
    }
}

/// Returns the next multiple of `period`, on the same time scale as [`align_timer`].
pub fn next_multiple(period: Duration) -> Instant {
    let now = Instant::now();
    now + period - phase(now, period)
}

/// Returns how long after a multiple of `period` the instant `at` is, or zero outside a [`Process`].
///
/// Time counts from the Unix epoch, so that a node's timers fire at about the time when its peers' heartbeats arrive.
/// The wall clock is read only once, and a wrong one only costs wake-ups.
fn phase(at: Instant, period: Duration) -> Duration {
    let origin = |process: &Process| {
        *process
            .0
            .timer_origin
            .get_or_init(|| (Instant::now(), Duration::from_millis(process.wall_clock_ms())))
    };
    let Ok((origin, since_epoch)) = CURRENT.try_with(origin) else { return Duration::ZERO };
    let nanos = (since_epoch + at.saturating_duration_since(origin)).as_nanos() % period.as_nanos();
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

/// The implementation of a [`Process`]: the operating system or the simulator.
pub trait ProcessPort: Send + Sync + 'static {
    /// Runs a task until it finishes, is aborted, or the process exits.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> JoinHandle<()>;
    /// See [`Process::spawn_balanced`]. The default is [`ProcessPort::spawn`].
    fn spawn_balanced(&self, name: &'static str, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        self.spawn(name, task)
    }
    /// See [`Process::run`]. The default spawns `work`, and waits for it.
    fn run(&self, name: &'static str, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let mut guard = Task(self.spawn(name, work)).abort_on_drop();
        Box::pin(async move { guard.finished().await })
    }
    /// Returns the milliseconds since the Unix epoch. The clock may jump, so safety must never depend on it.
    fn wall_clock_ms(&self) -> u64;
    /// See [`failure_timeout`].
    fn failure_timeout(&self) -> Duration {
        DEFAULT_FAILURE_TIMEOUT
    }
    /// Returns the name of the node that runs in this process, for log lines. The default is `None`.
    fn node_name(&self) -> Option<&str> {
        None
    }
    /// Returns 64 random bits.
    fn random(&self) -> u64;
    /// Stops the process like a crash, after a fatal error such as a failed fsync.
    fn fail(&self, reason: &str);
    /// Stops the process because of a problem that an operator must fix, such as a data directory that was
    /// copied or has another version's format.
    fn refuse(&self, reason: &str) {
        self.fail(reason);
    }
    /// Stops this node because it was removed from the cluster. Other nodes of the same operating system process keep
    /// running.
    fn retire(&self, reason: &str) {
        self.refuse(reason);
    }
}

/// A handle to the process that a node runs in. Cheap to clone.
#[derive(Clone)]
pub struct Process(Arc<Shared<dyn ProcessPort>>);

struct Shared<P: ?Sized> {
    /// When the first timer was aligned, and the time since the Unix epoch at that instant.
    timer_origin: OnceLock<(Instant, Duration)>,
    pauses: Mutex<Weak<PauseDetector>>,
    port: P,
}

impl Process {
    /// Creates a handle from `port`, which is backed by the operating system or by the simulator.
    pub fn new(port: impl ProcessPort) -> Self {
        Self(Arc::new(Shared { timer_origin: OnceLock::new(), pauses: Mutex::default(), port }))
    }

    /// Returns the process of the calling task, or `None` if the task was not spawned through a [`Process`].
    /// This is for libraries that spawn through a static function, such as openraft.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Spawns a task that runs at most as long as the process. `name` identifies it in diagnostics.
    ///
    /// The task stays on the caller's thread if the node uses that thread, so the two wake each other without a system call.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> Task {
        Task(self.0.port.spawn(name, self.scoped(Box::pin(task))))
    }

    /// Like [`Process::spawn`], but on the node's thread that has the fewest tasks called `name`. Use it for a long-lived
    /// task whose work grows with the load, such as a connection. The tasks that it spawns stay on its thread.
    pub fn spawn_balanced(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Task {
        Task(self.0.port.spawn_balanced(name, self.scoped(Box::pin(task))))
    }

    /// Runs `work` in the calling task, as a part of this process: it ends early if the process stops. The caller must
    /// keep polling the result or drop it, because a process that is stopping waits for it.
    pub fn run(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        self.0.port.run(name, self.scoped(Box::pin(work)))
    }

    /// Makes this the current process of `task`. The task is boxed first, because each wrapper would copy a large future.
    fn scoped(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(CURRENT.scope(self.clone(), task))
    }

    /// Returns the detector of pauses of at least [`SERVER_PAUSE_MIN`], which all services of the process share.
    pub fn pauses(&self) -> Arc<PauseDetector> {
        let mut shared = self.0.pauses.locked();
        let detector = shared.upgrade().unwrap_or_else(|| self.detect_pauses(SERVER_PAUSE_MIN));
        *shared = Arc::downgrade(&detector);
        detector
    }

    /// Creates a detector that a task checks every [`HEARTBEAT_INTERVAL`], until it is dropped.
    pub fn detect_pauses(&self, threshold: Duration) -> Arc<PauseDetector> {
        let detector = PauseDetector::new(threshold);
        let weak = Arc::downgrade(&detector);
        self.spawn("pause checks", async move {
            while weak.upgrade().map(|detector| detector.has_just_resumed()).is_some() {
                sleep_until(next_multiple(HEARTBEAT_INTERVAL)).await;
            }
        });
        detector
    }

    /// Returns the milliseconds since the Unix epoch. The clock may jump, so safety must never depend on it.
    pub fn wall_clock_ms(&self) -> u64 {
        self.0.port.wall_clock_ms()
    }

    /// Returns how long a peer may be silent before it counts as failed and its streams are closed.
    pub fn failure_timeout(&self) -> Duration {
        self.0.port.failure_timeout()
    }

    /// Returns the name of the node that runs in this process, or `None` if the tasks belong to no node.
    pub fn node_name(&self) -> Option<&str> {
        self.0.port.node_name()
    }

    /// Returns 64 random bits. In the simulator they depend only on the seed.
    pub fn random(&self) -> u64 {
        self.0.port.random()
    }

    /// Stops the process like a crash, after a fatal error such as a failed fsync. See [`ProcessPort::fail`].
    pub fn fail(&self, reason: &str) {
        self.0.port.fail(reason);
    }

    /// Stops the process because of a problem that an operator must fix. See [`ProcessPort::refuse`].
    pub fn refuse(&self, reason: &str) {
        self.0.port.refuse(reason);
    }

    /// Stops this node because it was removed from the cluster. See [`ProcessPort::retire`].
    pub fn retire(&self, reason: &str) {
        self.0.port.retire(reason);
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Process")
    }
}

/// A handle to a spawned task. Dropping it leaves the task running, unless [`Task::abort_on_drop`] is used.
#[derive(Debug)]
pub struct Task(JoinHandle<()>);

impl Task {
    /// Cancels the task at its next await point.
    pub fn abort(&self) {
        self.0.abort();
    }

    /// Returns whether the task has finished or was aborted.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Waits until the task has finished or was aborted.
    pub async fn join(self) {
        let _ = self.0.await;
    }

    /// Returns a guard that aborts the task when it is dropped.
    pub fn abort_on_drop(self) -> TaskGuard {
        TaskGuard(self)
    }
}

/// A handle to a spawned task that aborts the task when it is dropped.
#[derive(Debug)]
pub struct TaskGuard(Task);

impl TaskGuard {
    /// Returns whether the task has finished or was aborted.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    async fn finished(&mut self) {
        let Task(handle) = &mut self.0;
        let _ = handle.await;
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}
