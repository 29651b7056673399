//! A rate limit that may be overdrawn.

use std::ops::Sub;
use std::time::Duration;

/// The balance is counted in billionths of a unit, so that no elapsed nanosecond is lost to rounding.
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// A token bucket that limits an amount per second, such as bytes or messages.
///
/// A charge always succeeds, so work of any size can be done. The excess becomes a debt, and [`Self::wait`] returns the
/// time until it is paid off. The limiter reads no clock: `T` is the caller's type of monotonic time.
#[derive(Clone, Copy, Debug)]
pub struct RateLimiter<T> {
    per_second: u64,
    burst: Duration,
    /// The unused amount at `updated_at`. It is negative during a debt.
    balance: i128,
    updated_at: T,
}

impl<T: Copy + Ord + Sub<Output = Duration>> RateLimiter<T> {
    /// Creates a limiter that has saved nothing yet. While it is unused, it saves the amount of up to `burst` at the
    /// rate. A rate of 0 counts as 1.
    pub fn new(per_second: u64, burst: Duration, now: T) -> Self {
        Self { per_second: per_second.max(1), burst, balance: 0, updated_at: now }
    }

    /// Returns this limiter with a whole burst saved.
    #[must_use]
    pub fn filled(self) -> Self {
        Self { balance: self.capacity(), ..self }
    }

    /// Returns the amount that is allowed per second.
    pub fn per_second(&self) -> u64 {
        self.per_second
    }

    /// Changes the rate from `now` on. A debt keeps its amount. A rate of 0 counts as 1.
    pub fn set_rate(&mut self, per_second: u64, now: T) {
        self.add(0, now);
        self.per_second = per_second.max(1);
    }

    /// Counts `amount` as used, even if that exceeds the limit.
    pub fn charge(&mut self, amount: u64, now: T) {
        self.add(-i128::from(amount), now);
    }

    /// Counts `amount` as used unless that would cause a debt. Returns whether it did.
    pub fn try_charge(&mut self, amount: u64, now: T) -> bool {
        let fits = self.balance_at(now) >= i128::from(amount) * NANOS_PER_SECOND;
        if fits {
            self.charge(amount, now);
        }
        fits
    }

    /// Takes back an earlier charge. The limiter still saves at most one burst.
    pub fn refund(&mut self, amount: u64, now: T) {
        self.add(amount.into(), now);
    }

    /// Returns the time from `now` until the debt is paid off, or zero if there is none.
    pub fn wait(&self, now: T) -> Duration {
        let debt = self.balance_at(now).min(0).unsigned_abs();
        Duration::from_nanos(debt.div_ceil(self.per_second.into()).try_into().unwrap_or(u64::MAX))
    }

    /// Returns whether a whole burst is saved at `now`.
    pub fn is_full(&self, now: T) -> bool {
        self.balance_at(now) == self.capacity()
    }

    fn add(&mut self, amount: i128, now: T) {
        self.balance = self.balance_at(now).saturating_add(amount * NANOS_PER_SECOND);
        self.updated_at = now.max(self.updated_at);
    }

    fn balance_at(&self, now: T) -> i128 {
        let elapsed = now.max(self.updated_at) - self.updated_at;
        self.balance.saturating_add(self.earned_in(elapsed)).min(self.capacity())
    }

    fn capacity(&self) -> i128 {
        self.earned_in(self.burst)
    }

    fn earned_in(&self, time: Duration) -> i128 {
        time.as_nanos().cast_signed().saturating_mul(self.per_second.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn idle_time_is_saved_up_to_the_burst() {
        let mut limiter = RateLimiter::new(1_000, ms(100), ms(0));
        assert_eq!((limiter.is_full(ms(99)), limiter.is_full(ms(100))), (false, true));
        limiter.charge(600, ms(60_000));
        assert_eq!([60_000, 60_499, 60_500].map(|now| limiter.wait(ms(now))), [ms(500), ms(1), ms(0)]);
    }

    #[test]
    fn debt_is_paid_off_at_the_new_rate() {
        let mut limiter = RateLimiter::new(1_000, ms(100), ms(0));
        limiter.charge(3_000, ms(0));
        limiter.set_rate(4_000, ms(1_000));
        assert_eq!(limiter.wait(ms(1_000)), ms(500));
    }

    #[test]
    fn extreme_amounts_do_not_overflow() {
        for rate in [0, 1, u64::MAX] {
            let mut limiter = RateLimiter::new(rate, ms(1_000), ms(5)).filled();
            (0..3).for_each(|_| limiter.charge(u64::MAX, ms(5)));
            assert!(limiter.wait(ms(0)) >= ms(2_000), "{rate}");
            (0..4).for_each(|_| limiter.refund(u64::MAX, ms(5)));
            assert!(limiter.is_full(ms(5)) && limiter.is_full(Duration::MAX), "{rate}");
        }
    }
}
