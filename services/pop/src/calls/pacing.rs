//! Slows down the callers that poll often and find little, while the server is short of CPU time.
//!
//! Most of the cost of such a call is fixed, and a rejection would only make its caller retry sooner. The call is
//! therefore *held*, and then returns the messages that have arrived in the meantime. A call is held only if all of
//! these apply:
//!
//! - The server [is short of CPU time](is_short_of_cpu).
//! - The call does not wait for messages. A long poll only gets a longer wait.
//! - The previous response to the same [`Poller`] was small and recent. A backlog is therefore never held.
//! - The principal's polls have used up their budget. Each costs [`POLL_COST`], and each returned message earns 1.
//!
//! The held calls of a principal continue in order as the budget allows. Otherwise each continues at its poller's next
//! [slot](Poller::slot_after), or well before its deadline.

use std::hash::{BuildHasher as _, Hash as _, Hasher as _};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lru::LruCache;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use rustc_hash::{FxBuildHasher, FxHasher};
use tokio::time::{Instant, sleep, timeout_at};
use trunkline_api::status;
use trunkline_cluster::Shutdown;
use trunkline_delivery::token::PrincipalTag;
use trunkline_ports::{Load, Resource};
use trunkline_rpc::data_access::Amount;
use trunkline_rpc::{Budget, Caller};
use trunkline_types::{MutexExt as _, RateLimiter};

use crate::error::PopError;
use crate::metrics::Outcome;

/// The average pressure on the CPU from which polls are slowed down, in percent.
const PRESSURE_PERCENT: f64 = 50.0;
/// The cost of a poll, in messages. A response with fewer messages and fewer than [`SMALL_BYTES`] is small.
const POLL_COST: u64 = 10;
const SMALL_BYTES: u64 = 48 << 10;
/// The polls per second that each principal may make without finding anything, and for how long it can save them up.
const FREE_POLLS_PER_SECOND: u64 = 5;
const BURST: Duration = Duration::from_secs(4);
/// A longer debt is not recorded, so that it does not outlast the calls that have caused it.
const DEBT_MAX: Duration = Duration::from_secs(2);
/// The time between two slots of a subscription and of a reader. One Kafka request can consist of several reads.
const POP_INTERVAL: Duration = Duration::from_secs(10);
const READ_INTERVAL: Duration = Duration::from_secs(2);
/// A call that waits at least this long is a long poll. Its wait is extended to [`LONG_POLL_WAIT`].
const LONG_POLL_MIN: Duration = Duration::from_millis(100);
const LONG_POLL_WAIT: Duration = Duration::from_secs(2);
/// A call responds up to this much earlier before its deadline, because a response that is late causes redeliveries.
const MARGIN_MAX: Duration = Duration::from_secs(1);
/// How often a principal's first held call checks the budget.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two held calls that continue after the overload. All of them at once would cause the next one.
const RELEASE_SPACING: Duration = Duration::from_millis(5);
/// The maximum number of held calls. Further ones are rejected, with a delay of [`RETRY_DELAY`].
const HELD_MAX: usize = 20_000;
const RETRY_DELAY: Duration = Duration::from_secs(2);
const TRACKED_MAX: NonZeroUsize = NonZeroUsize::new(100_000).expect("not zero");

/// Returns whether the node has been short of CPU time for the last few seconds.
pub(crate) fn is_short_of_cpu(load: &Load) -> bool {
    // The node measures the pressure only while it is queried.
    load.pressure_on(Resource::Cpu);
    load.average(Resource::Cpu) >= PRESSURE_PERCENT
}

/// Identifies the consecutive calls of one polling loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Poller {
    principal: u64,
    hash: u64,
    interval: Duration,
}

impl Poller {
    pub(crate) fn subscription(caller: &Caller, topic: &str, consumer: &str) -> Self {
        Self::new(caller, FxBuildHasher.hash_one((topic, consumer)), POP_INTERVAL)
    }

    /// `positions` has the topic, the partition and the next message ID of each partition that the caller reads.
    pub(crate) fn reader<'a>(caller: &Caller, positions: impl Iterator<Item = (&'a str, u32, u64)>) -> Self {
        let mut hasher = FxHasher::default();
        positions.for_each(|position| position.hash(&mut hasher));
        Self::new(caller, hasher.finish(), READ_INTERVAL)
    }

    fn new(caller: &Caller, hash: u64, interval: Duration) -> Self {
        Self { principal: caller.principal_tag().map_or(0, PrincipalTag::get), hash, interval }
    }

    /// Returns the first slot that is at least half an interval after the `previous` poll. Both count from any fixed time.
    ///
    /// The slots of all pollers are spread evenly. With equal delays, the polls would return in waves that stop all pushes.
    fn slot_after(self, previous: Duration) -> Duration {
        let (earliest, interval_ms) = (previous + self.interval / 2, self.interval.as_secs() * 1_000);
        let phase_ms = (u128::from(self.hash) + earliest.as_millis()) % u128::from(interval_ms);
        earliest + self.interval
            - Duration::from_millis(u64::try_from(phase_ms).expect("it is below the interval"))
    }
}

/// The budget and the queue of one principal.
struct Tenant {
    budget: Mutex<RateLimiter<Instant>>,
    /// The first held call has this lock, which is fair.
    turn: tokio::sync::Mutex<()>,
}

impl Tenant {
    fn new() -> Arc<Self> {
        let budget = RateLimiter::new(FREE_POLLS_PER_SECOND * POLL_COST, BURST, Instant::now()).filled();
        Arc::new(Self { budget: Mutex::new(budget), turn: tokio::sync::Mutex::default() })
    }

    fn debt(&self) -> Duration {
        self.budget.locked().wait(Instant::now())
    }
}

/// Decides when the polls of one server run. See the [module documentation](self).
pub(crate) struct PollScheduler {
    load: Load,
    shutdown: Shutdown,
    started_at: Instant,
    held: Budget,
    /// The pollers whose last response was small, each with the time at which that call was admitted.
    small_at: Mutex<LruCache<Poller, Instant>>,
    tenants: Mutex<LruCache<u64, Arc<Tenant>>>,
    outcomes: Family<Outcome, Counter>,
}

/// A poll that may run now.
pub(crate) struct Paced<'a> {
    /// If set, replaces the wait of the request.
    pub(crate) wait: Option<prost_types::Duration>,
    /// Replaces the deadline of the call.
    pub(crate) deadline: Instant,
    /// `None` if the call does not count toward a budget.
    charge: Option<Charge<'a>>,
}

struct Charge<'a> {
    scheduler: &'a PollScheduler,
    poller: Poller,
    tenant: Arc<Tenant>,
    at: Instant,
    /// The part of the cost that was not recorded because of [`DEBT_MAX`].
    unpaid: u64,
}

impl PollScheduler {
    pub(crate) fn new(load: Load, shutdown: Shutdown, outcomes: Family<Outcome, Counter>) -> Self {
        let (small_at, tenants) =
            (LruCache::sparse(TRACKED_MAX).into(), LruCache::sparse(TRACKED_MAX).into());
        Self {
            load,
            shutdown,
            started_at: Instant::now(),
            held: Budget::new(HELD_MAX),
            small_at,
            tenants,
            outcomes,
        }
    }

    /// Returns when a call with `wait` and `deadline` may run. Runs `acknowledge` before it holds or rejects the call.
    ///
    /// # Errors
    /// `OVERLOADED` if too many calls are held.
    pub(crate) async fn admit<F: Future<Output = ()>>(
        &self,
        poller: impl FnOnce() -> Poller,
        wait: Option<prost_types::Duration>,
        deadline: Instant,
        acknowledge: impl FnOnce() -> F,
    ) -> Result<Paced<'_>, PopError> {
        if !is_short_of_cpu(&self.load) {
            return Ok(Paced { wait: None, deadline, charge: None });
        }
        let now = Instant::now();
        let left = deadline.saturating_duration_since(now);
        let (deadline, wait_max) = (deadline - MARGIN_MAX.min(left / 10), left * 3 / 4);
        if let Some(wait) =
            wait.and_then(|wait| Duration::try_from(wait).ok()).filter(|wait| *wait >= LONG_POLL_MIN)
        {
            let wait = wait.max(LONG_POLL_WAIT).min(wait_max);
            return Ok(Paced { wait: wait.try_into().ok(), deadline, charge: None });
        }
        let poller = poller();
        let tenant = self.tenants.locked().get_or_insert(poller.principal, Tenant::new).clone();
        let small_at = self.small_at.locked().peek(&poller).copied();
        let slot_at = small_at.map(|at| self.started_at + poller.slot_after(at - self.started_at));
        let until = slot_at.unwrap_or(now).min(now + wait_max);
        if until > now && (!tenant.debt().is_zero() || tenant.turn.try_lock().is_err()) {
            acknowledge().await;
            let slot = self.held.try_reserve(poller.principal, 1);
            let outcome = if slot.is_some() { "held" } else { "rejected" };
            self.outcomes.get_or_create(&Outcome { outcome }).inc();
            let message =
                "the server is overloaded by polls that find few messages; poll less often, or set a wait";
            let _slot = slot.ok_or_else(|| status::overloaded(message, RETRY_DELAY))?;
            let _ = timeout_at(until, self.wait_for_turn(&tenant)).await;
        }
        let (at, unpaid) = (Instant::now(), if tenant.debt() < DEBT_MAX { 0 } else { POLL_COST });
        tenant.budget.locked().charge(POLL_COST - unpaid, at);
        Ok(Paced {
            wait: None,
            deadline,
            charge: Some(Charge { scheduler: self, poller, tenant, at, unpaid }),
        })
    }

    async fn wait_for_turn(&self, tenant: &Tenant) {
        let _turn = tenant.turn.lock().await;
        while !tenant.debt().is_zero() && !self.shutdown.is_draining() {
            if !is_short_of_cpu(&self.load) && !self.load.is_congested() {
                return sleep(RELEASE_SPACING).await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Paced<'_> {
    /// Returns the size of a response, in messages. It is at least [`POLL_COST`] if the response is large, or if the request's
    /// limits would not have allowed much more. A limit of 0 is none.
    pub(crate) fn measure(
        &self,
        amounts: impl Iterator<Item = Amount>,
        max_messages: u32,
        max_bytes: u64,
    ) -> u64 {
        if self.charge.is_none() {
            return 0;
        }
        let (messages, bytes) = amounts.fold((0, 0), |sum, one| (sum.0 + one.messages, sum.1 + one.bytes));
        let is_full =
            (1..=messages).contains(&u64::from(max_messages)) || (1..=2 * bytes).contains(&max_bytes);
        if is_full || bytes >= SMALL_BYTES { messages.max(POLL_COST) } else { messages }
    }

    /// Records a response whose `size` comes from [`Self::measure`]. `next` identifies the caller's next poll.
    pub(crate) fn finish(self, size: u64, next: impl FnOnce() -> Poller) {
        let Some(Charge { scheduler, poller, tenant, at, unpaid }) = self.charge else { return };
        tenant.budget.locked().refund(size.saturating_sub(unpaid), Instant::now());
        let (next, mut small_at) = (next(), scheduler.small_at.locked());
        small_at.pop(&poller);
        if size < POLL_COST {
            small_at.put(next, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a scheduler under pressure, at which principal 1 is in debt.
    async fn overloaded() -> PollScheduler {
        let scheduler = PollScheduler::new(Load::default(), Shutdown::new(), Family::default());
        scheduler.load.record(Resource::Cpu, SECOND, SECOND);
        sleep(10 * SECOND).await;
        for hash in 0..100 {
            assert_eq!(poll(&scheduler, 1, hash, 0).await, Ok(Duration::ZERO), "a first call is not held");
        }
        scheduler
    }

    /// Makes a poll that finds `messages`, and returns for how long it was held.
    async fn poll(
        scheduler: &PollScheduler,
        principal: u64,
        hash: u64,
        messages: u64,
    ) -> Result<Duration, Option<Duration>> {
        let (poller, began) = (|| Poller { principal, hash, interval: POP_INTERVAL }, Instant::now());
        let paced = scheduler.admit(poller, None, began + 10 * SECOND, || ready(())).await;
        paced.map_err(|error| status::retry_after(&error.to_status()))?.finish(messages, poller);
        Ok(began.elapsed())
    }

    #[test]
    fn slots_are_spread_evenly_and_repeat_every_interval() {
        let mut by_second = [0; 16];
        for topic in 0..1_000 {
            let poller = Poller::subscription(&Caller::UNRESTRICTED, &format!("topic-{topic}"), "c");
            let slot = poller.slot_after(Duration::ZERO);
            assert_eq!(poller.slot_after(slot + SECOND), slot + POP_INTERVAL);
            by_second[usize::try_from(slot.as_secs()).unwrap()] += 1;
        }
        assert!(by_second[5..15].iter().all(|count| (60..140).contains(count)), "{by_second:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn backlogs_and_other_principals_are_not_held() {
        let scheduler = overloaded().await;
        for (principal, messages) in [(1, POLL_COST), (1, POLL_COST), (2, 0), (2, 0)] {
            assert_eq!(poll(&scheduler, principal, 500, messages).await, Ok(Duration::ZERO));
        }
        assert!(poll(&scheduler, 1, 0, 0).await.unwrap() > SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn held_calls_are_bounded_and_end_with_the_overload() {
        let scheduler = overloaded().await;
        scheduler.held.resize(100);
        let relieve = async {
            sleep(SECOND).await;
            scheduler.load.record(Resource::Cpu, Duration::ZERO, SECOND);
        };
        let polls = futures::future::join_all((0..100).map(|hash| poll(&scheduler, 1, hash, 0)));
        let (results, ()) = tokio::join!(polls, relieve);
        assert_eq!(results.iter().filter(|result| **result == Err(Some(RETRY_DELAY))).count(), 25);
        assert!(results.iter().flatten().all(|held| (SECOND..4 * SECOND).contains(held)), "{results:?}");
    }
}
