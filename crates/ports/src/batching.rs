//! The policy that decides whether a node sends and writes at once, or in batches.
//!
//! Every network frame and every fsync costs a thread wake-up and system calls, whatever its size. A node with dense
//! traffic and a WAN therefore holds back work that is not urgent until the next *tick*, unless that work follows a pause
//! ([`FlushSchedule`]). Work that is ready together always shares a frame or an fsync.
//!
//! The CPU load plays no part while there is enough CPU time, because any that is saved would then be spent on smaller
//! batches. Without enough, work waits in any case, so a node with little traffic batches too, and *stretches* its ticks.
//! The policy affects only performance. See `docs/internals/transport-and-batching.md`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::limits::BACKGROUND_LINGER;
use trunkline_types::{ClusterMap, MutexExt as _, RateMeter};

use crate::load::{Load, Resource};

/// Traffic stays dense for this long after its rate has fallen, so that a node does not switch back and forth.
const DENSE_FOR: Duration = Duration::from_secs(1);
/// The factors of a stretch, each with the average pressure on the CPU from which it applies, in percent.
const STRETCHES: [(u32, f64); 2] = [(4, 50.0), (2, 30.0)];
/// A stretched tick gets at most as much work as a normal one at this rate per second. More would save little.
const STRETCHED_RATE_MAX: f64 = 400.0;

/// Derives the interval between a node's ticks from the round trip to other datacenters. Clones share the state.
///
/// The interval is normally at most half of a round trip, so that batching adds only a share of the latency that the WAN causes
/// anyway. It is a power of two of milliseconds, so that the ticks of a longer interval are also ticks of the shorter ones.
#[derive(Clone, Debug)]
pub struct Batching {
    origin: Instant,
    interval_max: Duration,
    factor: u32,
    /// The limit of the interval after it is multiplied by `factor`.
    linger_max: Duration,
    /// The shortest round trip between two datacenters, or 0 if there is none.
    round_trip_micros: Arc<AtomicU64>,
    traffic: Arc<Traffic>,
    load: Load,
}

/// The rate at which work arrives at one node.
#[derive(Debug)]
struct Traffic {
    rate: Mutex<RateMeter<Instant>>,
    dense_from: AtomicU32,
    /// The time from the origin until which the traffic is dense.
    dense_until_micros: AtomicU64,
    stretch: AtomicU32,
}

impl Traffic {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            rate: Mutex::new(RateMeter::new(Instant::now())),
            dense_from: AtomicU32::new(Batching::DEFAULT_DENSE_FROM),
            dense_until_micros: AtomicU64::new(0),
            stretch: AtomicU32::new(1),
        })
    }
}

impl Batching {
    /// The default limit of the interval between ticks.
    pub const DEFAULT_INTERVAL_MAX: Duration = Duration::from_millis(16);
    /// The rate per second from which traffic is dense. Below it, too little work would share a tick to pay for the wait.
    pub const DEFAULT_DENSE_FROM: u32 = 100;
    /// The argument of [`Self::slower`] for the steps toward IDs while no push waits for one.
    pub const BACKGROUND_FACTOR: u32 = 4;
    /// The shortest round trip with which a node has ticks. A shorter round of work is over about as soon as a timer could
    /// fire, so its completion starts the next one.
    pub const ROUND_TRIP_MIN: Duration = Duration::from_millis(4);

    /// Creates a policy whose ticks are at most `interval_max` apart, unless `load` is short of CPU time. Below 1 ms, the node
    /// never waits for a tick.
    pub fn new(interval_max: Duration, load: &Load) -> Self {
        Self {
            origin: Instant::now(),
            interval_max,
            factor: 1,
            linger_max: BACKGROUND_LINGER,
            round_trip_micros: Arc::default(),
            traffic: Traffic::new(),
            load: load.clone(),
        }
    }

    /// Returns the policy of another node in the same process. It measures its own traffic, and has the same ticks, so that
    /// one wake-up serves both nodes.
    #[must_use]
    pub fn for_another_node(&self) -> Self {
        Self { traffic: Traffic::new(), ..self.clone() }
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

    /// Returns the policy for assignments for which no push waits. Its interval is at most [`Self::assignment_linger`].
    #[must_use]
    pub fn for_background_assignments(&self, map: &ClusterMap) -> Self {
        let factor = Self::BACKGROUND_FACTOR * assignment_scale(map);
        Self { factor, linger_max: Self::assignment_linger(map), ..self.clone() }
    }

    /// Returns the longest time for which batching delays an assignment.
    pub fn assignment_linger(map: &ClusterMap) -> Duration {
        BACKGROUND_LINGER * assignment_scale(map)
    }

    /// Replaces [`Self::DEFAULT_DENSE_FROM`]. With 0, the traffic is always dense, and with `u32::MAX` never.
    pub fn set_dense_from(&self, per_second: u32) {
        self.traffic.dense_from.store(per_second, Ordering::Relaxed);
        let until = if per_second == 0 { u64::MAX } else { 0 };
        self.traffic.dense_until_micros.store(until, Ordering::Relaxed);
    }

    /// Counts pieces of work that have arrived, such as pushes, batches of records or reads.
    pub fn record_traffic(&self, count: usize) {
        let (mut rate, now) = (self.traffic.rate.locked(), Instant::now());
        rate.add(count as f64, now);
        let per_second = rate.per_second(now);
        let stretch = stretch(self.load.average(Resource::Cpu), per_second);
        self.traffic.stretch.store(stretch, Ordering::Relaxed);
        if stretch > 1 || per_second >= f64::from(self.traffic.dense_from.load(Ordering::Relaxed)) {
            let until = micros(now.saturating_duration_since(self.origin) + DENSE_FOR);
            self.traffic.dense_until_micros.fetch_max(until, Ordering::Relaxed);
        }
    }

    /// Returns how many times longer than normal the intervals and lingers were when work last arrived.
    pub fn stretch(&self) -> u32 {
        self.traffic.stretch.load(Ordering::Relaxed)
    }

    /// Returns whether so much work arrives that batching pays off.
    pub fn has_dense_traffic(&self) -> bool {
        micros(self.origin.elapsed()) < self.traffic.dense_until_micros.load(Ordering::Relaxed)
    }

    /// Sets the shortest round trip between two datacenters. The node has no ticks before the first call.
    pub fn set_round_trip(&self, round_trip: Duration) {
        self.round_trip_micros.store(micros(round_trip), Ordering::Relaxed);
    }

    /// Returns the current interval between ticks, which is the longest that batching delays one step. It is zero while
    /// the node is not batching.
    pub fn interval(&self) -> Duration {
        let round_trip = self.round_trip_micros.load(Ordering::Relaxed);
        if round_trip < micros(Self::ROUND_TRIP_MIN) || !self.has_dense_traffic() {
            return Duration::ZERO;
        }
        let ms = (round_trip / 2).min(micros(self.interval_max)) / 1_000;
        let interval = Duration::from_millis(ms.checked_ilog2().map_or(0, |exponent| 1 << exponent));
        self.linger_max.min(interval * self.factor) * self.stretch()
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
        Self::new(Self::DEFAULT_INTERVAL_MAX, &Load::default())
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

/// Returns how many times longer than normal the intervals should be.
fn stretch(cpu_pressure_percent: f64, work_per_second: f64) -> u32 {
    for (factor, from_percent) in STRETCHES {
        if cpu_pressure_percent >= from_percent && work_per_second * f64::from(factor) <= STRETCHED_RATE_MAX {
            return factor;
        }
    }
    1
}

/// Returns how many times longer an assignment may wait than other background work. It costs an fsync on every voter.
fn assignment_scale(map: &ClusterMap) -> u32 {
    if map.voters_per_datacenter > 1 { 2 } else { 1 }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batching(is_dense: bool, round_trip_ms: u64) -> Batching {
        let batching = Batching::default();
        batching.set_dense_from(if is_dense { 0 } else { u32::MAX });
        batching.set_round_trip(Duration::from_millis(round_trip_ms));
        batching
    }

    #[tokio::test(start_paused = true)]
    async fn interval_is_up_to_half_of_the_shortest_round_trip() {
        let interval_ms = |round_trip_ms| batching(true, round_trip_ms).interval().as_millis();
        assert_eq!([0, 3, 4, 20, 33, 150].map(interval_ms), [0, 0, 2, 8, 16, 16]);
        let limited = Batching { interval_max: Duration::from_millis(2), ..batching(true, 150) };
        assert_eq!(limited.interval(), Duration::from_millis(2));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_node_with_dense_traffic_has_ticks() {
        let other = Batching::default();
        other.set_round_trip(Duration::from_millis(70));
        let batching = other.for_another_node();
        for (period_ms, is_busy) in [(15, false), (5, true), (15, false)] {
            for _ in 0..1_000 {
                tokio::time::advance(Duration::from_millis(period_ms)).await;
                batching.record_traffic(1);
            }
            assert_eq!((batching.is_busy(), other.is_busy()), (is_busy, false), "every {period_ms} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_shortage_of_cpu_time_stretches_the_ticks_of_little_traffic() {
        for (percent, seconds, per_second, expected_ms) in [
            (25, 30, 10, [0, 0]),
            (100, 1, 10, [0, 0]),
            (40, 30, 10, [32, 128]),
            (100, 5, 10, [64, 256]),
            (100, 30, 150, [32, 128]),
            (100, 30, 700, [16, 64]),
        ] {
            let load = Load::default();
            let batching = Batching::new(Batching::DEFAULT_INTERVAL_MAX, &load).for_another_node();
            batching.set_round_trip(Duration::from_millis(70));
            load.record(Resource::Cpu, Duration::from_millis(percent), Duration::from_millis(100));
            for _ in 0..10 * seconds {
                tokio::time::advance(Duration::from_millis(100)).await;
                batching.record_traffic(per_second / 10);
            }
            let intervals = [batching.interval(), batching.slower(16).interval()];
            assert_eq!(intervals.map(|each| each.as_millis()), expected_ms, "{percent}%, {per_second}/s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clones_flush_at_the_same_ticks_until_the_traffic_ends() {
        let (batching, origin) = (batching(true, 33), Instant::now());
        let clone = batching.clone();
        let at = |ms| origin + Duration::from_millis(ms);
        for (now, tick) in [(0, 16), (1, 16), (15, 16), (16, 32), (40, 48)] {
            assert_eq!(clone.flush_at(at(now)), at(tick), "after {now} ms");
        }
        batching.set_dense_from(u32::MAX);
        assert_eq!(clone.flush_at(at(41)), at(41));
    }

    /// Returns the times of the flushes of a step whose work arrives at `arrivals_ms`. Ticks are 16 ms apart.
    fn flushes_ms(is_dense: bool, arrivals_ms: impl IntoIterator<Item = u64>) -> Vec<u128> {
        let (batching, origin) = (batching(is_dense, 150), Instant::now());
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
        assert_eq!(flushes_ms(true, [5, 29, 100]), [5, 29, 100]);
        assert_eq!(flushes_ms(true, [5, 28, 30, 55, 88]), [5, 32, 64, 88]);
        assert_eq!(flushes_ms(false, [5, 6, 7]), [5, 6, 7], "an idle node never waits");
    }

    #[tokio::test(start_paused = true)]
    async fn dense_work_is_flushed_at_ticks_despite_jitter() {
        assert_eq!(flushes_ms(true, 1..64), [1, 16, 32, 48, 64]);
        // Another node sends once per interval, and its frames arrive just before or after a tick.
        assert_eq!(flushes_ms(true, [1, 15, 35, 47, 69, 79, 95]), [1, 16, 48, 80, 96]);
    }

    #[tokio::test(start_paused = true)]
    async fn flushes_never_outnumber_ticks() {
        for period_ms in 1..64 {
            let pairs = (0..1_600).step_by(period_ms).flat_map(|ms| [ms, ms + 1]);
            let flushes = flushes_ms(true, pairs).len();
            // The first flush needs no unused tick.
            assert!(flushes <= 102, "{flushes} flushes in 101 ticks, with a period of {period_ms} ms");
        }
    }
}
