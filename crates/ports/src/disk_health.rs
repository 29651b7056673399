//! Decides whether a node's disk is much slower than those of the peers that could do its work.
//!
//! Disks that are all slow are overloaded, and moving work between them would only add to the load. The verdict affects only
//! performance. See `docs/internals/overload.md`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::MutexExt as _;

/// A disk is *late* if its writes take at least this long, and this many times as long as its peers' and as a wait for the CPU.
const LATENCY_MIN: Duration = Duration::from_millis(150);
const FACTOR_MIN: u32 = 5;
/// A disk is slow once it has been late for this long.
pub const SLOW_AFTER: Duration = Duration::from_millis(1_500);
/// It stays slow until its writes have been fast for this long. The time doubles with each relapse.
const RECOVERY_FIRST: Duration = Duration::from_secs(15);
const RECOVERY_MAX: Duration = Duration::from_secs(600);
/// The time for which a completed write counts.
const SAMPLES_KEPT: Duration = Duration::from_secs(10);

/// The latency of one node's writes, and the verdict on its disk. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct DiskHealth(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// When the oldest write in flight began.
    writing_since: Option<Instant>,
    /// The durations of the last two writes, and when the later one completed.
    durations: [Duration; 2],
    completed_at: Option<Instant>,
    late_since: Option<Instant>,
    slow_until: Option<Instant>,
    recovery: Duration,
}

impl State {
    fn latency(&self, now: Instant) -> Duration {
        // The shorter of two writes ignores a single pause.
        let is_recent = self.completed_at.is_some_and(|at| now < at + SAMPLES_KEPT);
        let completed = if is_recent { self.durations[0].min(self.durations[1]) } else { Duration::ZERO };
        self.writing_since.map_or(completed, |since| completed.max(now - since))
    }

    /// Extends the verdict while writes are slow, and returns it.
    fn update(&mut self, now: Instant) -> bool {
        let is_slow = self.slow_until.is_some_and(|until| now < until);
        if self.latency(now) < LATENCY_MIN {
            self.late_since = None;
        } else if is_slow {
            self.slow_until = Some(now + self.recovery);
        }
        is_slow
    }
}

impl DiskHealth {
    /// Sets when the oldest write in flight began, or `None` if there is none.
    pub fn set_writing_since(&self, since: Option<Instant>) {
        self.0.locked().writing_since = since;
    }

    /// Records that the write from `began_at` has completed. `next` is as in [`Self::set_writing_since`].
    pub fn record_write(&self, began_at: Instant, next: Option<Instant>) {
        let (mut state, now) = (self.0.locked(), Instant::now());
        state.durations = [state.durations[1], now - began_at];
        (state.completed_at, state.writing_since) = (Some(now), next);
        state.update(now);
    }

    /// Returns how long a write currently takes, in milliseconds. It includes the time in the queue.
    pub fn latency_ms(&self) -> u32 {
        u32::try_from(self.0.locked().latency(Instant::now()).as_millis()).unwrap_or(u32::MAX)
    }

    /// Compares this disk with the [`Self::latency_ms`] of its peers. That must be newer than [`SLOW_AFTER`], because a stall
    /// of all disks would otherwise make each of them slow.
    ///
    /// `cpu_delay` is how long the node's tasks currently wait for the CPU. A write is timed by such a task, so that wait would
    /// otherwise count against the disk.
    pub fn compare(&self, peer_ms: u32, cpu_delay: Duration) {
        let (mut state, now) = (self.0.locked(), Instant::now());
        let limit = LATENCY_MIN.max(Duration::from_millis(peer_ms.into()).max(cpu_delay) * FACTOR_MIN);
        if state.update(now) || state.latency(now) < limit {
            state.late_since = None;
        } else if now >= *state.late_since.get_or_insert(now) + SLOW_AFTER {
            let is_relapse = state.slow_until.is_some_and(|until| now < until + 4 * state.recovery);
            state.recovery = if is_relapse { RECOVERY_MAX.min(2 * state.recovery) } else { RECOVERY_FIRST };
            state.slow_until = Some(now + state.recovery);
        }
    }

    /// Returns whether work should move from this node to its peers.
    pub fn is_slow(&self) -> bool {
        self.0.locked().update(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Writes for `seconds`, with each write taking `own_ms`. Returns whether the disk is slow afterward.
    async fn write(disk: &DiskHealth, seconds: u64, own_ms: u64, peer_ms: u32) -> bool {
        for _ in 0..seconds * 1_000 / own_ms {
            let began_at = Instant::now();
            disk.set_writing_since(Some(began_at));
            advance(Duration::from_millis(own_ms)).await;
            disk.record_write(began_at, None);
            disk.compare(peer_ms, Duration::ZERO);
        }
        disk.is_slow()
    }

    #[tokio::test(start_paused = true)]
    async fn disk_is_slow_only_if_it_stays_far_behind_its_peers() {
        for (case, seconds, own_ms, peer_ms, is_slow) in [
            ("sick", 3, 500, 2, true),
            ("briefly", 1, 500, 2, false),
            ("one long pause", 5, 5_000, 2, false),
            ("all are overloaded", 60, 500, 200, false),
            ("fast enough", 60, 100, 1, false),
        ] {
            assert_eq!(write(&DiskHealth::default(), seconds, own_ms, peer_ms).await, is_slow, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn write_that_never_completes_makes_the_disk_slow() {
        let disk = DiskHealth::default();
        disk.set_writing_since(Some(Instant::now()));
        for _ in 0..60 {
            advance(Duration::from_secs(1)).await;
            disk.compare(2, Duration::ZERO);
        }
        assert!(disk.is_slow());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_the_cpu_does_not_count_against_the_disk() {
        for (cpu_delay_ms, is_slow) in [(400, false), (20, true)] {
            let disk = DiskHealth::default();
            for _ in 0..10 {
                let began_at = Instant::now();
                advance(Duration::from_millis(800)).await;
                disk.record_write(began_at, None);
                disk.compare(2, Duration::from_millis(cpu_delay_ms));
            }
            assert_eq!(disk.is_slow(), is_slow, "tasks wait {cpu_delay_ms} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recovery_takes_longer_after_a_relapse() {
        let disk = DiskHealth::default();
        for recovery_seconds in [15, 30, 60] {
            assert!(write(&disk, 20, 500, 2).await);
            assert!(write(&disk, recovery_seconds - 1, 50, 2).await);
            assert!(!write(&disk, 2, 50, 2).await);
        }
    }
}
