//! Limits the time that the background work of all compacted partitions takes from the threads that serve pushes.
//!
//! Only the time inside polls counts. The simulator's clock stands still there, so its runs stay deterministic.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::Instant;
use trunkline_ports::Pacer;
use trunkline_types::ByteSize;

/// The rate limit in MiB per second that gives the budget a whole core.
const CORE_MIB: u64 = 80;
/// A lower rate limit in MiB per second counts as this one.
const RATE_MIN_MIB: u64 = 10;
/// The time that each new message of a compacted partition adds to the budget. It covers the merges, scans, copies and
/// rebuilds that a small message causes, so compaction keeps up with sustained writes of such messages.
const MICROS_PER_MESSAGE: u64 = 8;
/// During congestion, the budget keeps the time for new messages, and its base divided by this number.
const CONGESTED_DIVISOR: u64 = 8;
/// The limit applies for this long after the store has received a record.
const ACTIVE_AFTER_WRITE: Duration = Duration::from_secs(10);
/// After this much time, work pauses at its next await point.
const SLICE: Duration = Duration::from_micros(200);
/// The most that one slice costs, because its time includes any stall of the process.
const CHARGE_MAX: Duration = Duration::from_millis(20);

tokio::task_local! {
    static IS_PACED: bool;
}

/// Returns whether a [`Budget`] limits the caller, which should then prefer small reads and writes to throughput.
pub(super) fn is_paced() -> bool {
    IS_PACED.try_with(|is_paced| *is_paced).unwrap_or(false)
}

/// Detects whether a store receives records.
pub(super) struct WriteActivity {
    records: u64,
    changed_at: Instant,
}

impl WriteActivity {
    pub(super) fn new() -> Self {
        Self { records: 0, changed_at: Instant::now() }
    }

    /// Takes the number of records that the store has received since its start, and returns whether it has changed lately.
    pub(super) fn is_written(&mut self, records: u64) -> bool {
        if std::mem::replace(&mut self.records, records) != records {
            self.changed_at = Instant::now();
        }
        self.changed_at.elapsed() < ACTIVE_AFTER_WRITE
    }
}

/// The state of a store that decides its budget.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    /// Whether the store receives records of any topic, including the copies of compactions.
    pub(super) is_written: bool,
    /// The current rate of new messages in its compacted partitions.
    pub(super) messages_per_second: u64,
    /// Whether a partition's merges have fallen behind. They can wait for the work of any other partition.
    pub(super) are_merges_late: bool,
}

/// A share of one core's time.
pub(super) struct Budget {
    /// The share while no compacted partition has new messages.
    base_micros_per_second: u64,
    micros: Pacer,
    is_suspended: AtomicBool,
}

impl Budget {
    /// The share grows with `rate_limit`, the bytes per second that compactions may write.
    pub(super) fn new(rate_limit: ByteSize, node_load: &trunkline_ports::Load) -> Self {
        let base_micros_per_second = (rate_limit.0 >> 20).max(RATE_MIN_MIB) * 1_000_000 / CORE_MIB;
        let micros = Pacer::new(base_micros_per_second);
        micros.set_rate_min(base_micros_per_second / CONGESTED_DIVISOR);
        micros.yield_to(node_load);
        Self { base_micros_per_second, micros, is_suspended: AtomicBool::new(false) }
    }

    /// Adapts the share to `load`. Lifts the limit while merges are late, or while the store receives no records.
    pub(super) fn update(&self, load: Load) {
        self.is_suspended.store(load.are_merges_late || !load.is_written, Ordering::Relaxed);
        let added = load.messages_per_second.saturating_mul(MICROS_PER_MESSAGE);
        self.micros.set_rate(self.base_micros_per_second.saturating_add(added));
        self.micros.set_rate_min((self.base_micros_per_second / CONGESTED_DIVISOR).saturating_add(added));
    }

    /// Runs `work` within the budget. It must yield often, because it can only be paused where it waits.
    pub(super) fn run<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        self.drive(Box::pin(work), None)
    }

    /// Like [`Self::run`], but without a limit after `duration`.
    pub(super) fn run_for<F: Future>(&self, duration: Duration, work: F) -> impl Future<Output = F::Output> {
        self.drive(Box::pin(work), Some(Instant::now() + duration))
    }

    async fn drive<F: Future>(&self, mut work: Pin<Box<F>>, until: Option<Instant>) -> F::Output {
        let applies =
            || !self.is_suspended.load(Ordering::Relaxed) && until.is_none_or(|until| Instant::now() < until);
        loop {
            let mut spent = Duration::ZERO;
            let slice = poll_fn(|context| {
                let started = Instant::now();
                let poll = IS_PACED.sync_scope(applies(), || work.as_mut().poll(context));
                spent += started.elapsed();
                if poll.is_ready() || spent >= SLICE { Poll::Ready(poll) } else { Poll::Pending }
            });
            let poll = slice.await;
            if applies() {
                self.micros.admit(u64::try_from(spent.min(CHARGE_MAX).as_micros()).unwrap_or(u64::MAX)).await;
            }
            match poll {
                Poll::Ready(output) => return output,
                // The pacer may not have waited, and another poll would end a yield of `work` at once.
                Poll::Pending => yield_now().await,
            }
        }
    }
}
