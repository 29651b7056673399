//! Measures which resource a node is short of, by how long work waits for it.
//!
//! Utilization does not show overload, because batching makes a busy node more efficient. A queue that does not drain
//! does (Nichols and Jacobson, "Controlling Queue Delay", 2012). The measurements affect only performance, and which
//! calls are rejected. See `docs/internals/overload.md`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use trunkline_types::{MutexExt as _, RateMeter};

use crate::disk_health::DiskHealth;

/// The time between two measurements of the scheduling delay.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// The number of measurements after which the probe stops, unless their results have been used.
const PROBES_UNUSED_MAX: usize = 50;
/// The time constant of the average pressure.
const AVERAGE_OVER: Duration = Duration::from_secs(4);
/// The pressure from which bulk work yields, in percent. It is below the limit, so that this happens before any push
/// is rejected.
const CONGESTED_PERCENT: u32 = 50;
/// The average pressure from which a resource is reported as the bottleneck, in percent. Admission control keeps
/// the pressure of an overloaded resource around 100, and so at times below it.
const BOTTLENECK_PERCENT: f64 = 70.0;
/// The highest pressure that is recorded, in percent, so that one long pause does not dominate the average.
const PERCENT_MAX: u32 = 200;
/// Throttling is reported once it has lasted this long, and until it has paused for as long.
const THROTTLING_WINDOW: Duration = Duration::from_secs(5);

/// A resource that messages wait for. A shortage of one also delays the later ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Resource {
    /// The cores that the process may use.
    #[default]
    Cpu,
    /// A store's disk.
    Disk,
    /// Replication to a second datacenter.
    Wan,
    /// The ordering groups, which assign message IDs.
    Ordering,
}

impl Resource {
    /// All resources, in the order in which a message needs them. The index of each is its value as an integer.
    pub const ALL: [Self; 4] = [Self::Cpu, Self::Disk, Self::Wan, Self::Ordering];

    /// Returns the name in metrics, errors and status reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Disk => "disk",
            Self::Wan => "wan",
            Self::Ordering => "ordering",
        }
    }
}

/// How long work waits for a resource, relative to the limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// The resource that causes the wait.
    pub resource: Resource,
    /// The wait in percent of its limit, from 0 to 200. The resource is overloaded from 100.
    pub percent: u32,
}

impl Pressure {
    /// Returns whether work waits for as long as it may, or longer.
    pub fn is_overloaded(self) -> bool {
        self.percent >= 100
    }

    /// Returns whether work waits for at least half as long as it may.
    pub fn is_congested(self) -> bool {
        self.percent >= CONGESTED_PERCENT
    }

    /// Combines this pressure with that of a resource that a message needs `later`. The result has the higher
    /// percentage. It names this resource if that is congested, because the later wait then includes this one.
    #[must_use]
    pub fn then(self, later: Self) -> Self {
        let is_cause = self.percent >= later.percent.min(CONGESTED_PERCENT);
        let resource = if is_cause { self.resource } else { later.resource };
        Self { resource, percent: self.percent.max(later.percent) }
    }
}

/// The pressure on each resource of one node. Clones share the measurements.
#[derive(Clone, Debug)]
pub struct Load {
    queue_delay: Duration,
    probe: Arc<Probe>,
    /// In the order of [`Resource::ALL`].
    gauges: [Arc<Mutex<Gauge>>; 4],
    throttling: Arc<Mutex<Option<Throttling>>>,
    disk: DiskHealth,
}

/// A series of throttled pushes.
#[derive(Debug)]
struct Throttling {
    first_at: Instant,
    last_at: Instant,
    /// The recent rate of such pushes, in the order of [`Resource::ALL`].
    rates: [RateMeter<Instant>; 4],
}

/// Runs the measurement of the scheduling delay only on demand, so that an idle process does not wake up for it.
#[derive(Debug, Default)]
struct Probe {
    is_used: AtomicBool,
    /// Notified when `is_used` becomes true.
    used: watch::Sender<()>,
    /// The latest delay of each runtime.
    delays: Mutex<Vec<Duration>>,
}

impl Load {
    /// The default of [`Self::queue_delay`].
    pub const DEFAULT_QUEUE_DELAY: Duration = Duration::from_millis(200);

    /// Creates the load of an idle node. See [`Self::queue_delay`].
    pub fn new(queue_delay: Duration) -> Self {
        Self {
            queue_delay,
            probe: Arc::default(),
            gauges: Default::default(),
            throttling: Arc::default(),
            disk: DiskHealth::default(),
        }
    }

    /// Returns the load of another node of the same process. The two share only the pressure on the CPU.
    #[must_use]
    pub fn for_another_node(&self) -> Self {
        let mut other = Self { probe: self.probe.clone(), ..Self::new(self.queue_delay) };
        other.gauges[Resource::Cpu as usize] = self.gauges[Resource::Cpu as usize].clone();
        other
    }

    /// Returns how long a message may wait at one step of its path. The limits of all resources derive from it.
    pub fn queue_delay(&self) -> Duration {
        self.queue_delay
    }

    /// Returns the health of this node's disk.
    pub fn disk(&self) -> &DiskHealth {
        &self.disk
    }

    /// Records that work waits for `resource` for `delay`, and may do so for `limit`. It holds until the next call.
    pub fn record(&self, resource: Resource, delay: Duration, limit: Duration) {
        let percent = delay.as_micros() * 100 / limit.as_micros().max(1);
        let mut gauge = self.gauge(resource);
        let percent = u32::try_from(percent).unwrap_or(u32::MAX).min(PERCENT_MAX);
        *gauge = Gauge { percent, average: gauge.average(), at: Instant::now() };
    }

    /// Returns the current pressure on `resource`.
    pub fn pressure_on(&self, resource: Resource) -> Pressure {
        if resource == Resource::Cpu && !self.probe.is_used.swap(true, Ordering::Relaxed) {
            self.probe.used.send_replace(());
        }
        Pressure { resource, percent: self.gauge(resource).percent }
    }

    /// Returns how long a task that is ready waits on the busiest runtime. It is zero unless the pressure on the CPU has been
    /// read within the last second, because it is measured only then.
    pub fn cpu_delay(&self) -> Duration {
        self.probe.delays.locked().iter().copied().max().unwrap_or_default()
    }

    /// Returns the highest current pressure, with the resource that causes it.
    pub fn pressure(&self) -> Pressure {
        Resource::ALL
            .into_iter()
            .map(|resource| self.pressure_on(resource))
            .fold(Pressure::default(), Pressure::then)
    }

    /// Returns whether the node is short of CPU or disk time, so that bulk work must yield.
    pub fn is_congested(&self) -> bool {
        self.pressure_on(Resource::Cpu).then(self.pressure_on(Resource::Disk)).is_congested()
    }

    /// Returns the pressure on `resource` over the last few seconds, in percent.
    pub fn average(&self, resource: Resource) -> f64 {
        self.gauge(resource).average()
    }

    /// Returns the resource that has limited this node for the last few seconds, if any.
    pub fn bottleneck(&self) -> Option<Resource> {
        let first_above =
            |percent| Resource::ALL.into_iter().find(|&resource| self.average(resource) >= percent);
        first_above(BOTTLENECK_PERCENT).and(first_above(CONGESTED_PERCENT.into()))
    }

    /// Records that a shortage of `resource`, on this node or a later one, has rejected or paused a push.
    pub fn record_throttled(&self, resource: Resource) {
        let (mut series, now) = (self.throttling(), Instant::now());
        let series =
            series.get_or_insert(Throttling { first_at: now, last_at: now, rates: [RateMeter::new(now); 4] });
        series.last_at = now;
        series.rates[resource as usize].add(1.0, now);
    }

    /// Returns the resource that has recently throttled the most pushes, if throttling has lasted for a few seconds. That can
    /// keep its average pressure too low for [`Self::bottleneck`].
    pub fn throttled_by(&self) -> Option<Resource> {
        let series = self.throttling();
        let series =
            series.as_ref().filter(|series| series.last_at - series.first_at >= THROTTLING_WINDOW)?;
        let rate = |resource: &Resource| series.rates[*resource as usize].per_second(series.last_at);
        Resource::ALL.into_iter().max_by(|a, b| rate(a).total_cmp(&rate(b)))
    }

    /// Measures the pressure on the CPU, as the time for which a task is ready but does not run. Never returns. Spawn it
    /// once for each runtime. The longest delay counts, because a task cannot move to another runtime.
    pub async fn measure_cpu(self) {
        let runtime = {
            let mut delays = self.probe.delays.locked();
            delays.push(Duration::ZERO);
            delays.len() - 1
        };
        let mut used = self.probe.used.subscribe();
        if self.probe.is_used.load(Ordering::Relaxed) {
            used.mark_changed();
        }
        let mut delays = [Duration::ZERO; 3];
        while used.changed().await.is_ok() {
            self.probe.is_used.store(false, Ordering::Relaxed);
            for turn in 0..PROBES_UNUSED_MAX {
                let due = Instant::now() + PROBE_INTERVAL;
                sleep_until(due).await;
                delays[turn % delays.len()] = due.elapsed();
                // The median ignores a single pause, such as that of a virtual machine.
                let mut sorted = delays;
                sorted.sort();
                self.record_cpu(runtime, sorted[1]);
            }
            if !used.has_changed().unwrap_or(false) {
                delays = [Duration::ZERO; 3];
                self.record_cpu(runtime, Duration::ZERO);
            }
        }
    }

    fn record_cpu(&self, runtime: usize, delay: Duration) {
        let mut delays = self.probe.delays.locked();
        delays[runtime] = delay;
        // A push needs about ten turns of a task, and its delivery about thirty more.
        self.record(Resource::Cpu, delays.iter().copied().max().unwrap_or(delay), self.queue_delay / 5);
    }

    fn throttling(&self) -> MutexGuard<'_, Option<Throttling>> {
        let mut series = self.throttling.locked();
        series.take_if(|series| series.last_at.elapsed() >= THROTTLING_WINDOW);
        series
    }

    fn gauge(&self, resource: Resource) -> MutexGuard<'_, Gauge> {
        self.gauges[resource as usize].locked()
    }
}

impl Default for Load {
    fn default() -> Self {
        Self::new(Self::DEFAULT_QUEUE_DELAY)
    }
}

/// The pressure on one resource since `at`, and its average until then.
#[derive(Debug)]
struct Gauge {
    percent: u32,
    average: f64,
    at: Instant,
}

impl Gauge {
    fn average(&self) -> f64 {
        let (percent, periods) = (f64::from(self.percent), self.at.elapsed().div_duration_f64(AVERAGE_OVER));
        percent + (self.average - percent) * (-periods).exp()
    }
}

impl Default for Gauge {
    fn default() -> Self {
        Self { percent: 0, average: 0.0, at: Instant::now() }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[tokio::test(start_paused = true)]
    async fn pressure_names_the_first_congested_resource() {
        let table = [
            ([0, 0, 0, 0], Resource::Cpu, 0),
            ([10, 20, 30, 120], Resource::Ordering, 120),
            ([10, 20, 110, 120], Resource::Wan, 120),
            ([10, 150, 110, 90], Resource::Disk, 150),
            ([60, 70, 110, 900], Resource::Cpu, 200),
        ];
        for (delays, resource, percent) in table {
            let load = Load::default();
            Resource::ALL
                .into_iter()
                .zip(delays)
                .for_each(|(each, delay)| load.record(each, ms(delay), ms(100)));
            assert_eq!(load.pressure(), Pressure { resource, percent }, "{delays:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bottleneck_ignores_a_burst() {
        let load = Load::default();
        load.record(Resource::Disk, ms(5_000), ms(100));
        advance(ms(1_000)).await;
        assert_eq!((load.is_congested(), load.bottleneck()), (true, None));
        advance(ms(2_000)).await;
        assert_eq!((load.bottleneck(), load.for_another_node().bottleneck()), (Some(Resource::Disk), None));
        load.record(Resource::Disk, ms(0), ms(100));
        advance(ms(5_000)).await;
        assert_eq!((load.is_congested(), load.bottleneck()), (false, None));
    }

    #[tokio::test(start_paused = true)]
    async fn main_cause_of_throttling_is_reported_only_while_it_lasts() {
        let load = Load::default();
        for (pause_ms, expected) in [(0, None), (3_000, None), (3_000, Some(Resource::Disk)), (6_000, None)] {
            advance(ms(pause_ms)).await;
            for resource in [Resource::Cpu, Resource::Disk, Resource::Disk, Resource::Wan] {
                load.record_throttled(resource);
            }
            assert_eq!(load.throttled_by(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_late_runtime_sets_the_pressure() {
        let load = Load::default();
        let [mut late, mut punctual] = [(); 2].map(|()| Box::pin(load.clone().measure_cpu()));
        assert!(!load.pressure().is_overloaded());
        for turn in 0..20 {
            if turn % 5 == 0 {
                assert!(late.as_mut().now_or_never().is_none());
            }
            assert!(punctual.as_mut().now_or_never().is_none());
            advance(PROBE_INTERVAL).await;
        }
        assert!(load.pressure().is_overloaded());
    }

    #[tokio::test(start_paused = true)]
    async fn probe_ignores_one_late_turn_and_stops_when_unused() {
        let load = Load::default();
        let mut probe = Box::pin(load.for_another_node().measure_cpu());
        let mut turn = async |after| {
            advance(after).await;
            assert!(probe.as_mut().now_or_never().is_none());
        };
        assert!(!load.pressure().is_overloaded());
        turn(ms(0)).await;
        turn(ms(3_000)).await;
        assert!(!load.pressure().is_overloaded());
        turn(ms(100)).await;
        assert!(load.pressure().is_overloaded());
        for _ in 0..3 * PROBES_UNUSED_MAX {
            turn(ms(100)).await;
        }
        assert_eq!(load.pressure().percent, 0);
    }
}
