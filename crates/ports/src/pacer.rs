//! A rate limit for background work, which can yield to pushes and deliveries while the node is congested.
//!
//! The limit affects only performance. `docs/internals/storage.md` lists the work that yields.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::{MutexExt as _, RateLimiter};

use crate::load::Load;

/// By default, work may start this much ahead of the rate, so that the timer's resolution does not lower the rate.
const BURST: Duration = Duration::from_millis(10);
/// After congestion, the rate grows by a quarter in each such interval. It covers the delay of the measurement.
const STEP: Duration = Duration::from_millis(100);
/// The number of steps without congestion after which work stops yielding. The rate has then grown a thousandfold.
const STEPS_MAX: u128 = 32;
/// After congestion, work resumes with at most this multiple of its minimum rate.
const RESUME_FACTOR_MAX: u64 = 16;

/// Spaces work out in time, and serves its callers in order. The unit of the amounts is up to the caller.
///
/// A pacer that [yields](Self::yield_to) drops to its minimum rate while the node is congested. It then resumes with
/// half of its earlier rate, and raises that gradually. Like TCP, it thereby finds the capacity that other work leaves.
#[derive(Debug)]
pub struct Pacer(Mutex<State>);

#[derive(Debug)]
struct State {
    limiter: RateLimiter<Instant>,
    per_second_max: u64,
    per_second_min: u64,
    /// The sum of all amounts, which wraps around.
    charged: u64,
    /// `None` unless the pacer yields.
    load: Option<Load>,
    is_peer_congested: bool,
    /// When congestion last halved the rate, and the result. `None` once the rate has recovered.
    halved: Option<(Instant, u64)>,
}

impl Pacer {
    /// Creates a pacer that does not yield.
    pub fn new(per_second: u64) -> Self {
        Self::with_burst(per_second, BURST)
    }

    /// Like [`Self::new`], but saves the unused amount of up to `burst`.
    pub fn with_burst(per_second: u64, burst: Duration) -> Self {
        Self(Mutex::new(State {
            limiter: RateLimiter::new(per_second, burst, Instant::now()),
            per_second_max: per_second,
            per_second_min: 1,
            charged: 0,
            load: None,
            is_peer_congested: false,
            halved: None,
        }))
    }

    /// Creates a pacer that has no limit except that it yields. A caller that polls [`Self::wait`] must do so at least
    /// once per `burst`.
    pub fn bulk(load: &Load, per_second_min: u64, burst: Duration) -> Self {
        let pacer = Self::with_burst(u64::MAX, burst);
        let filled = pacer.0.locked().limiter.filled();
        pacer.0.locked().limiter = filled;
        pacer.set_rate_min(per_second_min);
        pacer.yield_to(load);
        pacer
    }

    /// Makes the work yield while `load` is congested, down to the rate of [`Self::set_rate_min`].
    pub fn yield_to(&self, load: &Load) {
        self.0.locked().load = Some(load.clone());
    }

    /// Lowers the rate to the minimum, from which it grows as it does after congestion. Work that starts at full speed
    /// can fill the queues before any measurement shows that.
    pub fn start_slowly(&self) {
        let mut state = self.0.locked();
        state.halved = Some((Instant::now(), state.per_second_min));
    }

    /// Changes the highest rate.
    pub fn set_rate(&self, per_second: u64) {
        self.0.locked().per_second_max = per_second;
    }

    /// Changes the rate that the work keeps during congestion. The highest rate takes precedence.
    pub fn set_rate_min(&self, per_second: u64) {
        self.0.locked().per_second_min = per_second.max(1);
    }

    /// Sets whether the node that receives the work is congested, which counts like congestion of this node.
    pub fn set_peer_congested(&self, is_congested: bool) {
        self.0.locked().is_peer_congested = is_congested;
    }

    /// Returns whether there has been congestion within the last few seconds.
    pub fn is_yielding(&self) -> bool {
        self.updated().halved.is_some()
    }

    /// Returns the time until the current rate has paid for all earlier work.
    pub fn wait(&self) -> Duration {
        self.updated().limiter.wait(Instant::now())
    }

    /// Counts work that has been done.
    pub fn charge(&self, amount: u64) {
        self.updated().charge(amount);
    }

    /// Waits until the rate has paid for the work of all earlier callers, and counts `amount` for later ones.
    pub async fn admit(&self, amount: u64) {
        let before = self.updated().charge(amount);
        loop {
            let wait = self.updated().wait_for(before);
            if wait.is_zero() {
                return;
            }
            // The rate may rise during the wait.
            sleep(wait.min(STEP)).await;
        }
    }

    fn updated(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.locked();
        state.update_rate(Instant::now());
        state
    }
}

impl State {
    fn update_rate(&mut self, now: Instant) {
        let steps_since = |at: Instant| (now - at).as_millis() / STEP.as_millis();
        self.halved = self.halved.filter(|&(at, _)| steps_since(at) < STEPS_MAX);
        let grow = |rate: u64, _| rate.saturating_add(rate / 4);
        let mut rate = self.halved.map_or(u64::MAX, |(at, rate)| (0..steps_since(at)).fold(rate, grow));
        let min = self.per_second_min;
        if self.is_peer_congested || self.load.as_ref().is_some_and(Load::is_congested) {
            if self.halved.is_none_or(|(at, _)| steps_since(at) > 0) {
                self.halved = Some((now, (rate / 2).clamp(min, min.saturating_mul(RESUME_FACTOR_MAX))));
            }
            rate = min;
        }
        self.limiter.set_rate(rate.max(min).min(self.per_second_max), now);
    }

    /// Returns the sum of the earlier amounts.
    fn charge(&mut self, amount: u64) -> u64 {
        self.limiter.charge(amount, Instant::now());
        let charged = self.charged.wrapping_add(amount);
        std::mem::replace(&mut self.charged, charged)
    }

    /// Returns the time until the first amounts, whose sum is `charged`, are paid for.
    fn wait_for(&self, charged: u64) -> Duration {
        let (mut limiter, now) = (self.limiter, Instant::now());
        limiter.refund(self.charged.wrapping_sub(charged), now);
        limiter.wait(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Resource;

    const SECOND: Duration = Duration::from_secs(1);

    /// Other work takes 70% of a node that can do 100,000 units per second.
    #[tokio::test(start_paused = true)]
    async fn bulk_work_uses_the_spare_capacity_without_overload() {
        let (load, turn, limit) = (Load::default(), Duration::from_millis(10), Duration::from_millis(40));
        let pacer = Pacer::bulk(&load, 1_000, BURST);
        let (mut done, mut queued) = (0, 0_u32);
        for _ in 0..6_000 {
            // A window limits the work in flight.
            for _ in 0..10 {
                if pacer.wait().is_zero() {
                    pacer.charge(100);
                    (done, queued) = (done + 100, queued + 100);
                }
            }
            queued = (queued + 700).saturating_sub(1_000);
            load.record(Resource::Cpu, turn * queued / 1_000, limit);
            assert!(!load.pressure().is_overloaded());
            sleep(turn).await;
        }
        assert!(done > 60 * 30_000 / 2, "{done}");
    }

    #[tokio::test(start_paused = true)]
    async fn congestion_leaves_the_minimum_rate_until_it_ends() {
        let load = Load::default();
        let pacer = Pacer::bulk(&load, 100, Duration::ZERO);
        let duration = async |amount| {
            let started = Instant::now();
            pacer.admit(amount).await;
            pacer.admit(0).await;
            started.elapsed()
        };
        load.record(Resource::Disk, SECOND, SECOND);
        assert_eq!(duration(500).await, 5 * SECOND);
        load.record(Resource::Disk, Duration::ZERO, SECOND);
        assert!(duration(1 << 40).await < 4 * SECOND && !pacer.is_yielding());
        pacer.set_peer_congested(true);
        assert_eq!(duration(500).await, 5 * SECOND);
    }
}
