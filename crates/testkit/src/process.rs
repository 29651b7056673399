//! A simulated process that can pause and crash. It has an adjustable wall clock and seeded randomness.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, Sleep};
use trunkline_rpc::{Process, ProcessPort};
use trunkline_types::MutexExt as _;
use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;

use crate::bandwidth::Bandwidth;
use crate::random::Random;

/// The initial value of all simulated wall clocks: 2027-01-15T08:00:00Z, in Unix milliseconds.
pub const EPOCH_MS: u64 = 1_800_000_000_000;
/// On a [`Machine`](crate::Machine), polling a task takes as long as sending this many bytes.
pub(crate) const POLL_COST_BYTES: usize = 2_048;

thread_local! {
    /// The process whose task is currently being polled.
    static POLLED: RefCell<Option<Arc<Inner>>> = const { RefCell::new(None) };
    /// Panic messages from this thread's simulated processes.
    static PANICKED: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Returns and clears the panic messages of this thread's simulated processes.
///
/// The simulation driver polls this. Tokio could shut the runtime down on a panic, but it would drop all
/// tasks at a point where they may not wake other tasks.
pub fn take_panics() -> Vec<String> {
    PANICKED.with(RefCell::take)
}

/// Returns the name of the process whose task is currently running, or `None` outside any process. Used to
/// attribute log lines to nodes.
pub fn current_process_name() -> Option<String> {
    POLLED.with(|polled| polled.borrow().as_ref().map(|process| process.name.clone()))
}

/// Uses the CPU time for sending `bytes`, if the running task is on a [`Machine`](crate::Machine).
pub(crate) fn charge_for_sending(bytes: usize) {
    POLLED.with(|polled| {
        if let Some(cpu) = polled.borrow().as_ref().and_then(|process| process.cpu.get()) {
            cpu.reserve(bytes);
        }
    });
}

/// The process of one incarnation of a node. A crash is final: a restart creates a new `SimulatedProcess`.
#[derive(Clone)]
pub struct SimulatedProcess(Arc<Inner>);

struct Inner {
    name: String,
    random: Random,
    origin: Instant,
    /// `alive` and `paused` are read on every poll. They are changed only while `state` is locked.
    alive: AtomicBool,
    paused: AtomicBool,
    cpu: OnceLock<Bandwidth>,
    state: Mutex<State>,
    ended: watch::Sender<Option<String>>,
}

struct State {
    clock_offset_ms: i64,
    failure_timeout: Duration,
    next_task: u64,
    tasks: BTreeMap<u64, TaskEntry>,
    waiting_for_resume: BTreeMap<u64, Waker>,
    on_end: Vec<Box<dyn FnOnce() + Send>>,
}

struct TaskEntry {
    slot: Arc<Slot>,
    abort: Option<AbortHandle>,
}

/// Holds a task's future where a crash can reach it, so that tasks are dropped in the order they were spawned.
struct Slot {
    name: &'static str,
    future: Mutex<Option<BoxFuture<'static, ()>>>,
}

impl SimulatedProcess {
    /// Creates a process whose wall clock shows [`EPOCH_MS`] at the instant `origin`.
    pub fn new(name: impl Into<String>, random: Random, origin: Instant) -> Self {
        let state = State {
            clock_offset_ms: 0,
            failure_timeout: DEFAULT_FAILURE_TIMEOUT,
            next_task: 0,
            tasks: BTreeMap::new(),
            waiting_for_resume: BTreeMap::new(),
            on_end: Vec::new(),
        };
        let ended = watch::Sender::new(None);
        Self(Arc::new(Inner {
            name: name.into(),
            random,
            origin,
            alive: AtomicBool::new(true),
            paused: AtomicBool::new(false),
            cpu: OnceLock::new(),
            state: Mutex::new(state),
            ended,
        }))
    }

    /// Creates a process without a network, for testing a single service. Its clock starts now.
    pub fn standalone(seed: u64) -> Self {
        Self::new("alone", Random::new(seed), Instant::now())
    }

    /// Returns the process handle to pass to services.
    pub fn process(&self) -> Process {
        Process::new(self.clone())
    }

    /// Returns the name of the process.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns whether both handles refer to the same process.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Sets the failure timeout, like the setting `timeouts.failure`.
    pub fn set_failure_timeout(&self, timeout: Duration) {
        self.0.state.locked().failure_timeout = timeout;
    }

    /// Makes each poll of a task wait for its turn on `cpu`.
    pub(crate) fn run_on(&self, cpu: Bandwidth) {
        assert!(self.0.cpu.set(cpu).is_ok(), "a process runs on one machine");
    }

    /// Suspends all tasks, like SIGSTOP. Incoming messages wait until the process resumes.
    pub fn pause(&self) {
        let _state = self.0.state.locked();
        self.0.paused.store(true, Ordering::Relaxed);
    }

    /// Resumes the tasks after [`SimulatedProcess::pause`].
    pub fn resume(&self) {
        let waiting = {
            let mut state = self.0.state.locked();
            self.0.paused.store(false, Ordering::Relaxed);
            std::mem::take(&mut state.waiting_for_resume)
        };
        waiting.into_values().for_each(Waker::wake);
    }

    /// Kills the process, like SIGKILL. Its tasks are dropped immediately, oldest first.
    pub fn crash(&self) {
        self.0.end("crashed");
    }

    /// Returns whether the process has neither crashed nor failed. A paused process is alive.
    pub fn is_alive(&self) -> bool {
        self.0.is_alive()
    }

    /// Returns the reason why the process stopped, or `None` while it is alive.
    pub fn exit_reason(&self) -> Option<String> {
        self.0.ended.borrow().clone()
    }

    /// Waits until the process stops and returns the reason.
    pub async fn ended(&self) -> String {
        let mut ended = self.0.ended.subscribe();
        match ended.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => String::new(),
        }
    }

    /// Registers a hook that runs when the process stops, before its tasks are dropped. Use it for resources
    /// that are not tasks, such as a disk cache or connections.
    pub fn on_end(&self, hook: impl FnOnce() + Send + 'static) {
        self.0.state.locked().on_end.push(Box::new(hook));
    }

    /// Sets the offset of the wall clock from simulated time, in milliseconds.
    pub fn set_clock_offset_ms(&self, offset_ms: i64) {
        self.0.state.locked().clock_offset_ms = offset_ms;
    }
}

impl fmt::Debug for SimulatedProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SimulatedProcess").field(&self.0.name).finish()
    }
}

impl Inner {
    fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }

    fn end(&self, reason: &str) {
        let (hooks, tasks) = {
            let mut state = self.state.locked();
            if !self.alive.swap(false, Ordering::Relaxed) {
                return;
            }
            state.waiting_for_resume.clear();
            (std::mem::take(&mut state.on_end), std::mem::take(&mut state.tasks))
        };
        hooks.into_iter().for_each(|hook| hook());
        for task in tasks.into_values() {
            // The task that is being polled, which may be the one stopping the process, drops itself when its
            // poll returns.
            let future = task.slot.future.try_lock().ok().and_then(|mut slot| slot.take());
            drop(future);
            if let Some(abort) = task.abort {
                abort.abort();
            }
        }
        self.ended.send_replace(Some(reason.to_owned()));
    }
}

impl Inner {
    fn record_panic(&self, task: &str, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        let reason = format!("task {task} panicked: {text}");
        PANICKED.with(|panicked| panicked.borrow_mut().push(format!("{}: {reason}", self.name)));
        self.end(&reason);
    }
}

impl ProcessPort for SimulatedProcess {
    #[allow(clippy::disallowed_methods, reason = "this is the replacement")]
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        let slot = Arc::new(Slot { name, future: Mutex::new(Some(task)) });
        let number = {
            let mut state = self.0.state.locked();
            if !self.0.is_alive() {
                return tokio::spawn(std::future::ready(()));
            }
            state.next_task += 1;
            let number = state.next_task;
            state.tasks.insert(number, TaskEntry { slot: slot.clone(), abort: None });
            number
        };
        let handle = tokio::spawn(GatedTask { process: self.0.clone(), number, slot, turn: None });
        if let Some(task) = self.0.state.locked().tasks.get_mut(&number) {
            task.abort = Some(handle.abort_handle());
        }
        handle
    }

    fn wall_clock_ms(&self) -> u64 {
        let elapsed = Instant::now().saturating_duration_since(self.0.origin);
        let offset = self.0.state.locked().clock_offset_ms;
        (EPOCH_MS + millis(elapsed)).saturating_add_signed(offset)
    }

    fn failure_timeout(&self) -> Duration {
        self.0.state.locked().failure_timeout
    }

    fn random(&self) -> u64 {
        self.0.random.bits()
    }

    fn fail(&self, why: &str) {
        tracing::debug!(process = %self.0.name, why, "the process ends itself");
        self.0.end(why);
    }
}

/// Converts a duration to milliseconds, saturating at `u64::MAX`.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Wraps a task and polls it only while the process is alive and not paused, and when it has its turn on the CPU.
struct GatedTask {
    process: Arc<Inner>,
    number: u64,
    slot: Arc<Slot>,
    /// Set while the task is ready and waits for the CPU.
    turn: Option<Pin<Box<Sleep>>>,
}

impl Future for GatedTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if !self.process.is_alive() {
            return Poll::Ready(());
        }
        if self.process.paused.load(Ordering::Relaxed) {
            let mut state = self.process.state.locked();
            if self.process.paused.load(Ordering::Relaxed) {
                state.waiting_for_resume.insert(self.number, context.waker().clone());
                return Poll::Pending;
            }
        }
        if self.turn.is_none() {
            self.turn = self.process.cpu.get().and_then(|cpu| cpu.timer(POLL_COST_BYTES)).map(Box::pin);
        }
        if let Some(turn) = &mut self.turn {
            ready!(turn.as_mut().poll(context));
            self.turn = None;
        }
        let _polled = CurrentProcessGuard::enter(&self.process);
        let mut slot = self.slot.future.locked();
        let Some(future) = slot.as_mut() else { return Poll::Ready(()) };
        // A panic means that an invariant is broken, so it stops the process.
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context).is_ready()));
        let ended = polled.unwrap_or_else(|panic| {
            self.process.record_panic(self.slot.name, panic.as_ref());
            true
        });
        if ended || !self.process.is_alive() {
            let future = slot.take();
            drop(slot);
            drop(future);
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

impl Drop for GatedTask {
    fn drop(&mut self) {
        let entry = {
            let mut state = self.process.state.locked();
            state.waiting_for_resume.remove(&self.number);
            state.tasks.remove(&self.number)
        };
        let future = self.slot.future.try_lock().ok().and_then(|mut slot| slot.take());
        drop((entry, future));
    }
}

/// A guard that makes [`current_process_name`] return this process.
struct CurrentProcessGuard {
    previous: Option<Arc<Inner>>,
}

impl CurrentProcessGuard {
    fn enter(process: &Arc<Inner>) -> Self {
        Self { previous: POLLED.with(|polled| polled.replace(Some(process.clone()))) }
    }
}

impl Drop for CurrentProcessGuard {
    fn drop(&mut self) {
        POLLED.with(|polled| polled.replace(self.previous.take()));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;

    struct OnDrop(Arc<Mutex<Vec<u32>>>, u32);

    impl Drop for OnDrop {
        fn drop(&mut self) {
            self.0.lock().unwrap().push(self.1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn crash_drops_tasks_in_spawn_order() {
        let process = SimulatedProcess::standalone(1);
        let dropped = Arc::new(Mutex::new(Vec::new()));
        for number in 0..5 {
            let guard = OnDrop(dropped.clone(), number);
            process.process().spawn("forever", async move {
                std::future::pending::<()>().await;
                drop(guard);
            });
        }
        tokio::task::yield_now().await;
        process.crash();
        assert_eq!(*dropped.lock().unwrap(), [0, 1, 2, 3, 4]);
        assert_eq!(process.ended().await, "crashed");
        let late = process.process().spawn("late", async { panic!("runs in a dead process") });
        late.join().await;
    }

    #[tokio::test(start_paused = true)]
    async fn pause_suspends_tasks_until_resume() {
        let process = SimulatedProcess::standalone(1);
        let ticks = Arc::new(AtomicU32::new(0));
        let counter = ticks.clone();
        process.process().spawn("ticks", async move {
            loop {
                tokio::time::sleep(Duration::from_millis(10)).await;
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        tokio::time::sleep(Duration::from_millis(55)).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 5);
        process.pause();
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 5);
        process.resume();
        tokio::time::sleep(Duration::from_millis(15)).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn task_can_stop_own_process() {
        let process = SimulatedProcess::standalone(1);
        let handle = process.process();
        let hooked = Arc::new(AtomicU32::new(0));
        let hook = hooked.clone();
        process.on_end(move || hook.store(1, Ordering::Relaxed));
        let inner = handle.clone();
        let task = handle.spawn("fails", async move {
            inner.fail("fsync failed");
            std::future::pending::<()>().await;
        });
        task.join().await;
        assert_eq!(process.exit_reason().as_deref(), Some("fsync failed"));
        assert_eq!(hooked.load(Ordering::Relaxed), 1);
        assert!(process.0.state.locked().tasks.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn wall_clock_follows_time_and_offset() {
        let process = SimulatedProcess::standalone(1);
        let start = process.wall_clock_ms();
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(process.wall_clock_ms() - start, 3_000);
        process.set_clock_offset_ms(-10_000);
        assert_eq!(process.wall_clock_ms(), start - 7_000);
    }

    #[tokio::test(start_paused = true)]
    async fn task_sees_current_process() {
        let process = SimulatedProcess::standalone(9);
        let expected = process.0.random.fork("x").bits();
        let (tx, rx) = tokio::sync::oneshot::channel();
        process.process().spawn("asks", async move {
            let _ = tx.send((Process::current().is_some(), current_process_name()));
        });
        assert_eq!(rx.await.unwrap(), (true, Some("alone".to_owned())));
        assert!(Process::current().is_none() && current_process_name().is_none());
        assert_eq!(expected, Random::new(9).fork("x").bits());
    }
}
