//! Limits the rate of pushes to a store while it, or this server, is overloaded.
//!
//! The limit is the recently admitted rate, scaled by the [`Pressure`]: a little more without pressure, the same at the
//! *target*, and nothing at 200%. It therefore settles at the rate that the bottleneck can carry, whichever that is. Each
//! *tenant* is guaranteed an equal share of the limit, and any tenant may use what the others leave.
//!
//! A limit starts at once only if the load has *surged*. Otherwise the pressure has another cause, such as a backlog or a
//! stall, which normally yields or ends by itself (I7).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_ports::{NodeContext, Pressure, Resource};
use trunkline_rpc::Backoff;
use trunkline_types::{MutexExt as _, RateMeter};

/// A load that has not surged is limited only if the overload lasts this long.
const STEADY_LOAD_GRACE: Duration = Duration::from_millis(1_500);
/// A load surges if it exceeds this multiple of the admitted rate by more than a [`BURST`] and this cost.
const SURGE_FACTOR: f64 = 1.5;
const SURGE_MIN: f64 = 65_536.0;
/// The target pressure after a surge, in percent. It leaves room for the swings of the queue. It is above the pressures
/// at which nodes stretch their ticks and hold polls, because those lose no push. Another load has 100.
const SURGE_TARGET_PERCENT: f64 = 75.0;
/// The share by which the limit exceeds the admitted rate without pressure. The pressure arrives up to a few hundred
/// milliseconds late, so with much more the queue would swing between empty and overfull. It doubles with each
/// [`IDLE_AFTER`] without congestion.
const HEADROOM: f64 = 0.4;
/// From 1 on, half of a share would cover a tenant's whole rate, and nothing would limit it.
const HEADROOM_MAX: f64 = 0.9;
/// The time constant of the average pressure.
const AVERAGE_OVER: Duration = Duration::from_secs(1);
/// The lowest limit, in cost per second: two or three messages of 5 kB. It must be below the capacity of any cluster.
const LIMIT_MIN: f64 = 32_768.0;
/// The longest time for which one large batch blocks later ones.
const DEBT_MAX: Duration = Duration::from_secs(8);
/// The WAN and ordering start no limit below this rate. A route that has just become slower causes their pressure for a few
/// seconds at any load, and must not get a light load rejected (I7).
const LIGHT_RATE_MAX: f64 = 524_288.0;
/// A load that has not surged keeps that rate for this long, until the store has recognized the slower route.
const LIGHT_RATE_KEPT_FOR: Duration = Duration::from_secs(6);
/// The part of the admitted rate that is divided into guaranteed shares, however low the limit is, and its minimum.
const SHARES_MIN: f64 = 0.2;
const SHARED_RATE_MIN: f64 = 131_072.0;
/// The cost of a request and of each of its messages, as the number of bytes that need the same CPU time.
const REQUEST_COST: usize = 8 << 10;
const MESSAGE_COST: usize = 64;
/// A push that would have to wait longer for its turn is not admitted.
const WAIT_MAX: Duration = Duration::from_millis(40);
/// Pushes may be this much ahead of a rate.
const BURST: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(1);
/// The limit ends when no resource has been congested for this long. A tenant that pushes nothing for this long no
/// longer has a share.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// After a surge, the limit stays for up to this long without congestion while pushes use all of it. Lifting it would let the
/// next burst in.
const USED_LIMIT_KEPT_FOR: Duration = Duration::from_secs(8);
/// The pause of a stream between attempts. It grows so that many waiting streams cost little.
const STREAM_BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(500));

/// The part of a push that goes to one store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    /// See [`Owner::id`](crate::overload::capacity::Owner::id).
    tenant: u64,
    cost: f64,
}

impl Demand {
    /// Returns the demand on each of the `stores` over which a request spreads its messages and bytes.
    pub(crate) fn new(tenant: u64, messages: usize, bytes: usize, stores: usize) -> Self {
        Self { tenant, cost: ((REQUEST_COST + messages * MESSAGE_COST + bytes) / stores.max(1)) as f64 }
    }
}

/// The reason why a push is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Throttled {
    pub(crate) bottleneck: Resource,
    pub(crate) retry_after: Duration,
}

/// The rate limit of one store. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Throttle {
    ctx: NodeContext,
    state: Arc<Mutex<State>>,
}

/// The permission for a push. A unary one holds it until it has its result.
#[derive(Debug)]
pub(crate) struct Turn {
    wait: Duration,
    _calls: Vec<Arc<()>>,
}

impl Turn {
    /// Waits until the push may be sent, which takes at most [`WAIT_MAX`].
    pub(crate) async fn wait(&self) {
        if !self.wait.is_zero() {
            sleep(self.wait).await;
        }
    }
}

impl Throttle {
    pub(crate) fn new(ctx: &NodeContext) -> Self {
        Self { ctx: ctx.clone(), state: Arc::new(Mutex::new(State::new(Instant::now()))) }
    }

    /// Sets the pressure that the store has reported.
    pub(crate) fn set_store_pressure(&self, pressure: Pressure) {
        self.state.locked().store = pressure;
    }

    /// Admits a unary push at all of its `stores`, or at none.
    ///
    /// While the CPU or the disk is the bottleneck, a store admits one push at a time regardless of the limit. That
    /// push slows down with the bottleneck, so it cannot build a queue.
    pub(crate) fn admit(stores: &[Self], demand: Demand) -> Result<Turn, Throttled> {
        let mut wait = Duration::ZERO;
        for store in stores {
            let state = store.updated();
            wait = wait.max(match state.check(demand) {
                Err(Throttled { bottleneck, .. })
                    if is_local(bottleneck) && Arc::strong_count(&state.calls) == 1 =>
                {
                    Duration::ZERO
                }
                checked => checked?,
            });
        }
        stores.iter().for_each(|store| store.charge(demand));
        Ok(Turn { wait, _calls: stores.iter().map(|store| store.state.locked().calls.clone()).collect() })
    }

    /// Waits until a stream has a turn for `demand`. Cancel safe. Calls `on_pause` each time that the limit has no room for it.
    pub(crate) async fn pace(&self, demand: Demand, mut on_pause: impl FnMut(Resource)) -> Turn {
        let mut backoff = STREAM_BACKOFF;
        loop {
            let checked = self.updated().check(demand);
            match checked {
                Ok(wait) => {
                    self.charge(demand);
                    return Turn { wait, _calls: Vec::new() };
                }
                Err(Throttled { bottleneck, retry_after }) => {
                    on_pause(bottleneck);
                    // The limit changes, so a long estimate is soon out of date.
                    sleep(retry_after.min(BURST).max(backoff.next(&self.ctx.process))).await;
                }
            }
        }
    }

    /// Counts `demand` as admitted, even if the limit has no room for it.
    pub(crate) fn charge(&self, demand: Demand) {
        self.state.locked().charge(demand);
    }

    fn updated(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.locked();
        state.advance(Instant::now(), self.ctx.load.pressure_on(Resource::Cpu));
        state
    }
}

/// The decisions of a [`Throttle`]. Rates are in cost per second.
#[derive(Debug)]
struct State {
    now: Instant,
    store: Pressure,
    /// The pressure over the last second, in percent.
    average_percent: f64,
    admitted: RateMeter<Instant>,
    surge: Surge,
    /// Whether the load is surging, or has surged during the current limit.
    has_surged: bool,
    /// When the current period of congestion first became an overload.
    overloaded_at: Option<Instant>,
    tenants: BTreeMap<u64, RateMeter<Instant>>,
    pruned_at: Instant,
    limit: Option<Limit>,
    /// Each unary push in flight holds a clone.
    calls: Arc<()>,
}

/// The admitted cost beyond [`SURGE_FACTOR`] times the admitted rate. It is negative after a pause.
#[derive(Debug, Default)]
struct Surge(f64);

impl Surge {
    fn add(&mut self, cost: f64) {
        self.0 += cost;
    }

    /// Subtracts what `rate` allows in `elapsed`, and returns whether the load is surging.
    fn advance(&mut self, rate: f64, elapsed: Duration) -> bool {
        // The pushes that have queued during a pause arrive together, and are no surge. Their allowance soon expires.
        self.0 = self.0.max(self.0 * (-elapsed.div_duration_f64(BURST)).exp());
        self.0 -= SURGE_FACTOR * rate * elapsed.as_secs_f64();
        self.0 > rate * BURST.as_secs_f64() + SURGE_MIN
    }
}

#[derive(Clone, Copy, Debug)]
struct Limit {
    rate: f64,
    /// The admitted cost that `rate` has not yet paid for.
    debt: f64,
    bottleneck: Resource,
    congested_at: Instant,
    /// When pushes last used all of the rate.
    exhausted_at: Instant,
}

impl Limit {
    /// Returns whether the overload is over.
    fn has_ended(&self, has_surged: bool, now: Instant) -> bool {
        let is_needed = has_surged && now < self.exhausted_at + IDLE_AFTER;
        now >= self.congested_at + if is_needed { USED_LIMIT_KEPT_FOR } else { IDLE_AFTER }
    }

    /// Returns the ratio of the limit to the admitted rate, at a pressure of `percent`.
    fn factor(&self, percent: f64, target_percent: f64, now: Instant) -> f64 {
        if percent >= target_percent {
            return (200.0 - percent) / (200.0 - target_percent);
        }
        let headroom = HEADROOM * (now - self.congested_at).div_duration_f64(IDLE_AFTER).exp2();
        1.0 + headroom.min(HEADROOM_MAX) * (1.0 - percent / target_percent)
    }
}

impl State {
    fn new(now: Instant) -> Self {
        let (store, tenants) = (Pressure::default(), BTreeMap::new());
        Self {
            now,
            store,
            average_percent: 0.0,
            admitted: RateMeter::new(now),
            surge: Surge::default(),
            has_surged: false,
            overloaded_at: None,
            tenants,
            pruned_at: now,
            limit: None,
            calls: Arc::default(),
        }
    }

    /// Updates the limit. `server` is the pressure on this server.
    fn advance(&mut self, now: Instant, server: Pressure) {
        let (pressure, elapsed) = (server.then(self.store), now - self.now);
        self.now = now;
        if now >= self.pruned_at + IDLE_AFTER / 2 {
            self.tenants.retain(|_, rate| rate.idle_time(now) < IDLE_AFTER);
            self.pruned_at = now;
        }
        let percent = f64::from(pressure.percent);
        self.average_percent =
            percent + (self.average_percent - percent) * (-elapsed.div_duration_f64(AVERAGE_OVER)).exp();
        self.limit.take_if(|limit| limit.has_ended(self.has_surged, now));
        if self.needs_limit(pressure, elapsed) && self.limit.is_none() {
            self.limit = Some(Limit {
                rate: 0.0,
                debt: 0.0,
                bottleneck: pressure.resource,
                congested_at: now,
                exhausted_at: now,
            });
        }
        let Some(limit) = &mut self.limit else { return };
        if pressure.is_congested() {
            (limit.bottleneck, limit.congested_at) = (pressure.resource, now);
        }
        let is_new = self.overloaded_at.is_some_and(|at| now < at + LIGHT_RATE_KEPT_FOR);
        let rate_min = if is_new && !self.has_surged && !is_local(limit.bottleneck) {
            LIGHT_RATE_MAX
        } else {
            LIMIT_MIN
        };
        // Short peaks under a steady load come from other work, such as a backlog, and must not get pushes rejected (I7).
        let factor = if self.has_surged {
            limit.factor(percent, SURGE_TARGET_PERCENT, now)
        } else {
            limit.factor(percent.min(self.average_percent), 100.0, now)
        };
        limit.rate = rate_min.max(self.admitted.per_second(now) * factor);
        // An unused limit allows a burst, but only a short one.
        limit.debt = (limit.debt - limit.rate * elapsed.as_secs_f64()).max(-limit.rate * BURST.as_secs_f64());
        // Once the queue is short again, a large debt would block pushes for as long as other work keeps it congested.
        let debt_max = if pressure.is_overloaded() { DEBT_MAX } else { RETRY_AFTER_MAX };
        limit.debt = limit.debt.min(limit.rate * debt_max.as_secs_f64());
        if limit.debt > 0.0 {
            limit.exhausted_at = now;
        }
    }

    /// Tracks the surge and the overload, and returns whether they require a limit.
    fn needs_limit(&mut self, pressure: Pressure, elapsed: Duration) -> bool {
        let rate = self.admitted.per_second(self.now);
        self.has_surged = self.surge.advance(rate, elapsed) || (self.has_surged && self.limit.is_some());
        self.overloaded_at.take_if(|_| !pressure.is_congested());
        pressure.is_overloaded()
            && (rate > LIGHT_RATE_MAX || is_local(pressure.resource))
            && ((self.now >= *self.overloaded_at.get_or_insert(self.now) + STEADY_LOAD_GRACE
                && self.average_percent >= 100.0)
                || self.has_surged)
    }

    /// Returns how long `demand` must wait for its turn.
    fn check(&self, demand: Demand) -> Result<Duration, Throttled> {
        let Some(limit) = self.limit else { return Ok(Duration::ZERO) };
        let known = self.tenants.get(&demand.tenant).copied();
        let tenants = self.tenants.len() + usize::from(known.is_none());
        let mut used = known.unwrap_or(RateMeter::new(self.now));
        used.add(demand.cost, self.now);
        let share = limit.rate.max(self.admitted.per_second(self.now) * SHARES_MIN).max(SHARED_RATE_MIN)
            / tenants as f64;
        // Half of a share, so that a tenant that has had the whole limit to itself cannot exceed it in a burst.
        if used.per_second(self.now) <= share / 2.0 {
            return Ok(Duration::ZERO);
        }
        let wait = Duration::from_secs_f64(limit.debt.max(0.0) / limit.rate);
        if wait <= WAIT_MAX {
            return Ok(wait);
        }
        Err(Throttled { bottleneck: limit.bottleneck, retry_after: wait.min(RETRY_AFTER_MAX) })
    }

    fn charge(&mut self, demand: Demand) {
        let now = self.now;
        self.admitted.add(demand.cost, now);
        self.surge.add(demand.cost);
        self.tenants.entry(demand.tenant).or_insert(RateMeter::new(now)).add(demand.cost, now);
        if let Some(limit) = &mut self.limit {
            limit.debt += demand.cost;
        }
    }
}

/// Returns whether a `LOCAL` push waits for `resource`.
fn is_local(resource: Resource) -> bool {
    matches!(resource, Resource::Cpu | Resource::Disk)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// The pushes per second that the bottleneck carries.
    const CAPACITY: u32 = 500;

    /// A throttle in front of a queue, in steps of 1 ms.
    struct Model {
        state: State,
        /// The time that the queued pushes need, in milliseconds.
        queue_ms: u32,
        /// The pressure of each step, until the throttle learns of it.
        reports: VecDeque<u32>,
    }

    impl Model {
        fn new(lag_ms: usize) -> Self {
            Self { state: State::new(Instant::now()), queue_ms: 0, reports: vec![0; lag_ms].into() }
        }

        /// Offers each tenant's rate for `seconds`. Returns each one's admitted rate, and the longest queue.
        fn run<const N: usize>(&mut self, seconds: u32, offered: [u32; N]) -> ([u32; N], u32) {
            let (mut admitted, mut longest_ms) = ([0; N], 0);
            for ms in 0..seconds * 1_000 {
                self.reports.push_back((self.queue_ms / 2).min(200));
                self.state.store =
                    Pressure { resource: Resource::Wan, percent: self.reports.pop_front().unwrap() };
                self.state.advance(self.state.now + Duration::from_millis(1), Pressure::default());
                for (tenant, rate) in offered.into_iter().enumerate() {
                    let demand = Demand::new(tenant as u64, 1, 5_000, 1);
                    for _ in ms * rate / 1_000..(ms + 1) * rate / 1_000 {
                        if self.state.check(demand).is_ok() {
                            self.state.charge(demand);
                            admitted[tenant] += 1;
                            self.queue_ms += 1_000 / CAPACITY;
                        }
                    }
                }
                self.queue_ms = self.queue_ms.saturating_sub(1);
                longest_ms = longest_ms.max(self.queue_ms);
            }
            (admitted.map(|count| count / seconds), longest_ms)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn limit_settles_at_the_capacity_and_ends_with_the_overload() {
        for (factor, lag_ms) in [(3, 50), (10, 50), (3, 200), (10, 200), (10, 350)] {
            let mut model = Model::new(lag_ms);
            assert_eq!(model.run(10, [CAPACITY * 9 / 10]).0, [CAPACITY * 9 / 10]);
            model.run(15, [CAPACITY * factor]);
            let ([admitted], longest_ms) = model.run(45, [CAPACITY * factor]);
            let case = format!("{factor} times, {lag_ms} ms: {admitted}/s, {longest_ms} ms");
            assert!(admitted >= CAPACITY * 9 / 10 && longest_ms <= 500, "{case}");
            model.run(4, [CAPACITY / 2]);
            assert!(model.state.limit.is_none(), "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_route_rejects_no_light_load() {
        let (mut state, demand) = (State::new(Instant::now()), Demand::new(1, 1, 100, 1));
        state.store = Pressure { resource: Resource::Ordering, percent: 200 };
        for _ in 0..250 {
            state.advance(state.now + Duration::from_millis(20), Pressure::default());
            assert!(state.check(demand).is_ok());
            state.charge(demand);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn steady_load_is_limited_only_if_the_overload_lasts() {
        for (other_work_ms, is_limited) in [(600, false), (3_000, true)] {
            let mut model = Model::new(50);
            model.run(10, [CAPACITY / 2]);
            model.queue_ms += other_work_ms;
            assert_eq!(model.run(4, [CAPACITY / 2]).0 < [CAPACITY / 2], is_limited);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn limit_rises_gradually_after_a_long_overload() {
        let (mut state, demand) = (State::new(Instant::now()), Demand::new(1, 1, 5_000, 1));
        for second in 0..15 {
            state.store = Pressure { resource: Resource::Disk, percent: if second < 10 { 200 } else { 0 } };
            let mut admitted = 0;
            for _ in 0..1_000 {
                state.advance(state.now + Duration::from_millis(1), Pressure::default());
                if state.check(demand).is_ok() {
                    state.charge(demand);
                    admitted += 1;
                }
            }
            assert!(admitted < 200, "{admitted} pushes in second {second}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn short_peaks_of_pressure_reject_no_steady_load() {
        let (mut state, demand) = (State::new(Instant::now()), Demand::new(1, 1, 5_000, 1));
        for step in 0..3_000 {
            let percent = if step < 1_000 {
                0
            } else if step % 100 < 20 {
                200
            } else {
                60
            };
            state.store = Pressure { resource: Resource::Cpu, percent };
            state.advance(state.now + Duration::from_millis(10), Pressure::default());
            assert!(state.check(demand).is_ok());
            state.charge(demand);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_tenant_keeps_its_load() {
        let ([large, _, small], _) = Model::new(50).run(60, [CAPACITY * 10, CAPACITY * 2, CAPACITY / 100]);
        assert_eq!(small, CAPACITY / 100);
        assert!(large < CAPACITY);
    }

    #[tokio::test(start_paused = true)]
    async fn debt_does_not_outlast_the_overload() {
        let (mut state, demand) = (State::new(Instant::now()), Demand::new(1, 1, 1 << 20, 1));
        for (percent, steps) in [(200, 300), (60, 17)] {
            state.store = Pressure { resource: Resource::Cpu, percent };
            for _ in 0..steps {
                state.advance(state.now + Duration::from_millis(100), Pressure::default());
                if state.store.is_overloaded() {
                    // One push at a time is admitted regardless of the limit.
                    state.charge(demand);
                }
            }
        }
        assert_eq!((state.limit.is_some(), state.check(demand)), (true, Ok(Duration::ZERO)));
    }

    #[tokio::test(start_paused = true)]
    async fn rejection_names_the_bottleneck() {
        let (mut state, demand) = (State::new(Instant::now()), Demand::new(1, 1, 1 << 20, 1));
        state.store = Pressure { resource: Resource::Disk, percent: 200 };
        for _ in 0..2 {
            state.advance(state.now, Pressure::default());
            assert_eq!(state.check(demand), Ok(Duration::ZERO));
            state.charge(demand);
        }
        assert_eq!(
            state.check(demand),
            Err(Throttled { bottleneck: Resource::Disk, retry_after: RETRY_AFTER_MAX })
        );
    }
}
