//! The policy that decides whether a node sends and writes at once, or in batches.
//!
//! Every network frame and every fsync costs a thread wake-up and system calls, whatever its size. A machine with idle
//! cores can afford that for each message, and gets the lowest latency. On a busy machine, a node holds back work that
//! is not urgent until the next *tick*, unless that work follows a pause ([`FlushSchedule`]). Work that is ready
//! together shares a frame or an fsync at any load.
//!
//! The policy affects only performance. See `docs/internals/transport-and-batching.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::ClusterMap;
use trunkline_types::limits::BACKGROUND_LINGER;

/// The machine's load up to which a node does not wait for ticks, in percent.
const LOAD_IDLE: u32 = 25;
/// The load from which the interval is half of a round trip, in percent.
const LOAD_BUSY: u32 = 55;
/// The loads, in percent, from which the interval is at least 1, 2, 4 and 8 ms, however short the round trip is.
const LOADS_SATURATED: [u32; 4] = [65, 85, 90, 95];

/// Derives the interval between a node's ticks from the load of its machine. Clones share the measurements.
///
/// The interval grows with the load. While cores are free, it is at most half of a round trip to another datacenter, so
/// that batching adds only a share of the latency that the WAN causes anyway. Near saturation it grows regardless,
/// because work would otherwise wait for a core. It is a power of two of milliseconds, so that the ticks of a longer
/// interval are also ticks of the shorter ones.
#[derive(Clone, Debug)]
pub struct Batching {
    origin: Instant,
    interval_max: Duration,
    factor: u32,
    measured: Arc<Measurements>,
}

#[derive(Debug)]
struct Measurements {
    load_percent: AtomicU32,
    /// The shortest round trip so far, or `u64::MAX` before the first.
    round_trip_micros: AtomicU64,
}

impl Batching {
    /// The default limit of the interval between ticks.
    pub const DEFAULT_INTERVAL_MAX: Duration = Duration::from_millis(16);

    /// Creates a policy whose ticks are at most `interval_max` apart. Below 1 ms, the node never waits for a tick.
    pub fn new(interval_max: Duration) -> Self {
        let measured =
            Measurements { load_percent: AtomicU32::new(0), round_trip_micros: AtomicU64::new(u64::MAX) };
        Self { origin: Instant::now(), interval_max, factor: 1, measured: Arc::new(measured) }
    }

    /// Returns whether the datacenters of `map` are so far apart that a tick is a small part of a message's latency.
    pub fn has_wan(map: &ClusterMap) -> bool {
        map.round_trip_worst() >= Self::DEFAULT_INTERVAL_MAX
    }

    /// Returns a policy for work that can wait longer. Its interval is `factor` times as long, but at most
    /// [`BACKGROUND_LINGER`]. `factor` must be a power of two.
    #[must_use]
    pub fn slower(&self, factor: u32) -> Self {
        Self { factor, ..self.clone() }
    }

    /// Sets the share of the machine's CPU time that all processes have recently used, from 0 to 100.
    pub fn set_load(&self, percent: u32) {
        self.measured.load_percent.store(percent, Ordering::Relaxed);
    }

    /// Records the duration of an exchange that needed another datacenter. Only the shortest one counts, so it may
    /// include any queueing.
    pub fn record_round_trip(&self, duration: Duration) {
        self.measured.round_trip_micros.fetch_min(micros(duration), Ordering::Relaxed);
    }

    /// Returns the current interval between ticks, which is the longest that batching delays one step. It is zero while
    /// the node is not batching.
    pub fn interval(&self) -> Duration {
        let load = self.measured.load_percent.load(Ordering::Relaxed);
        let limit_micros = match self.measured.round_trip_micros.load(Ordering::Relaxed) {
            u64::MAX => 0,
            round_trip if load >= LOADS_SATURATED[1] => round_trip,
            round_trip => round_trip / 2,
        };
        let max_ms = micros(self.interval_max) / 1_000;
        let above_idle = u64::from(load.clamp(LOAD_IDLE, LOAD_BUSY) - LOAD_IDLE);
        let wan_ms = (limit_micros / 1_000).min(max_ms) * above_idle / u64::from(LOAD_BUSY - LOAD_IDLE);
        let saturated_ms =
            LOADS_SATURATED.iter().rposition(|&from| load >= from).map_or(0, |step| 1_u64 << step);
        let ms = wan_ms.max(saturated_ms).min(max_ms);
        let interval = Duration::from_millis(ms.checked_ilog2().map_or(0, |exponent| 1 << exponent));
        BACKGROUND_LINGER.min(interval * self.factor)
    }

    /// Returns whether the node is batching.
    pub fn is_busy(&self) -> bool {
        !self.interval().is_zero()
    }

    /// Returns when to flush work that became ready at `now`: the next tick if the node is busy, and `now`
    /// otherwise. [`FlushSchedule::flush_at`] also takes pauses into account.
    ///
    /// Compare the result with the current time before sleeping, because Tokio's timers round up to a millisecond.
    pub fn flush_at(&self, now: Instant) -> Instant {
        if self.is_busy() { self.next_tick(now) } else { now }
    }

    /// Returns the first tick after `now`. A node that is not busy has one every millisecond.
    pub fn next_tick(&self, now: Instant) -> Instant {
        let interval = micros(self.interval()).max(1_000);
        let elapsed = micros(now.saturating_duration_since(self.origin));
        self.origin + Duration::from_micros(elapsed - elapsed % interval + interval)
    }
}

impl Default for Batching {
    fn default() -> Self {
        Self::new(Self::DEFAULT_INTERVAL_MAX)
    }
}

/// Decides when one step of a message's path flushes, for example the assignments of one ordering group.
///
/// As in Nagle's algorithm, work that follows a *pause* of its step is flushed at once, because other work is unlikely
/// to join it. All other work waits for a tick. A pause is one and a half intervals without a flush:
///
/// - A step that has work in every interval never pauses, even if that work or its timer is a little late.
/// - Every pause contains an unused tick, so on average a step flushes at most once per interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct FlushSchedule {
    flushed_at: Option<Instant>,
}

impl FlushSchedule {
    /// Returns whether work that becomes ready at `now` follows a pause. It always does on a node that is not busy.
    pub fn follows_pause(&self, batching: &Batching, now: Instant) -> bool {
        self.flushed_at.is_none_or(|at| now.saturating_duration_since(at) >= batching.interval() * 3 / 2)
    }

    /// Returns when to flush work that becomes ready at `now`: `now` after a pause, and otherwise the next tick.
    ///
    /// Keep the result until the flush, because a later call may count the wait as a pause. Compare it with the current
    /// time before sleeping, because Tokio's timers round up to a millisecond.
    pub fn flush_at(&self, batching: &Batching, now: Instant) -> Instant {
        if self.follows_pause(batching, now) { now } else { batching.flush_at(now) }
    }

    /// Records a flush that contained work of this step. Other traffic on the same stream or disk, such as a heartbeat,
    /// must not be recorded, because it would end the pause.
    pub fn record_flush(&mut self, now: Instant) {
        self.flushed_at = Some(now);
    }
}

/// A [`FlushSchedule`] for each Raft group that shares a stream, by the group's number.
#[derive(Debug, Default)]
pub struct GroupSchedules(BTreeMap<u32, FlushSchedule>);

impl GroupSchedules {
    /// See [`FlushSchedule::follows_pause`].
    pub fn follows_pause(&self, group: u32, batching: &Batching, now: Instant) -> bool {
        self.0.get(&group).is_none_or(|schedule| schedule.follows_pause(batching, now))
    }

    /// See [`FlushSchedule::record_flush`].
    pub fn record_flush(&mut self, group: u32, now: Instant) {
        self.0.entry(group).or_default().record_flush(now);
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batching(load: u32, round_trips_ms: &[u64]) -> Batching {
        let batching = Batching::default();
        batching.set_load(load);
        round_trips_ms.iter().for_each(|ms| batching.record_round_trip(Duration::from_millis(*ms)));
        batching
    }

    #[tokio::test(start_paused = true)]
    async fn interval_follows_load_up_to_half_a_round_trip() {
        let interval_ms =
            |load, round_trips_ms: &[u64]| batching(load, round_trips_ms).interval().as_millis();
        assert_eq!(
            [0, 25, 30, 45, 54, 55, 100].map(|load| interval_ms(load, &[150])),
            [0, 0, 2, 8, 8, 16, 16]
        );
        assert_eq!(interval_ms(80, &[70, 10, 300]), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn interval_grows_with_saturation_without_a_wan() {
        for round_trips_ms in [&[0_u64][..], &[]] {
            let intervals =
                [64, 65, 84, 85, 90, 95].map(|load| batching(load, round_trips_ms).interval().as_millis());
            assert_eq!(intervals, [0, 1, 1, 2, 4, 8]);
        }
        let limited = Batching::new(Duration::from_millis(2));
        limited.set_load(100);
        assert_eq!(limited.interval(), Duration::from_millis(2));
    }

    #[tokio::test(start_paused = true)]
    async fn clones_flush_at_the_same_ticks_until_the_load_ends() {
        let (batching, origin) = (batching(100, &[33]), Instant::now());
        let clone = batching.clone();
        let at = |ms| origin + Duration::from_millis(ms);
        for (now, tick) in [(0, 16), (1, 16), (15, 16), (16, 32), (40, 48)] {
            assert_eq!(clone.flush_at(at(now)), at(tick), "after {now} ms");
        }
        batching.set_load(10);
        assert_eq!(clone.flush_at(at(41)), at(41));
    }

    /// Returns the times of the flushes of a step whose work arrives at `arrivals_ms`. Ticks are 16 ms apart.
    fn flushes_ms(load: u32, arrivals_ms: impl IntoIterator<Item = u64>) -> Vec<u128> {
        let (batching, origin) = (batching(load, &[150]), Instant::now());
        let (mut schedule, mut flushes) = (FlushSchedule::default(), Vec::<Instant>::new());
        for now in arrivals_ms.into_iter().map(|ms| origin + Duration::from_millis(ms)) {
            if flushes.last().is_none_or(|pending| *pending < now) {
                let at = schedule.flush_at(&batching, now);
                schedule.record_flush(at);
                flushes.push(at);
            }
        }
        flushes.into_iter().map(|at| (at - origin).as_millis()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn work_after_a_pause_is_flushed_at_once() {
        assert_eq!(flushes_ms(100, [5, 29, 100]), [5, 29, 100]);
        assert_eq!(flushes_ms(100, [5, 28, 30, 55, 88]), [5, 32, 64, 88]);
        assert_eq!(flushes_ms(0, [5, 6, 7]), [5, 6, 7], "an idle node never waits");
    }

    #[tokio::test(start_paused = true)]
    async fn dense_work_is_flushed_at_ticks_despite_jitter() {
        assert_eq!(flushes_ms(100, 1..64), [1, 16, 32, 48, 64]);
        // Another node sends once per interval, and its frames arrive just before or after a tick.
        assert_eq!(flushes_ms(100, [1, 15, 35, 47, 69, 79, 95]), [1, 16, 48, 80, 96]);
    }

    #[tokio::test(start_paused = true)]
    async fn flushes_never_outnumber_ticks() {
        for period_ms in 1..64 {
            let pairs = (0..1_600).step_by(period_ms).flat_map(|ms| [ms, ms + 1]);
            let flushes = flushes_ms(100, pairs).len();
            // The first flush needs no unused tick.
            assert!(flushes <= 102, "{flushes} flushes in 101 ticks, with a period of {period_ms} ms");
        }
    }
}
