//! The recent rate of an amount, such as bytes.

use std::ops::Sub;
use std::time::Duration;

/// The time constant of the average.
const SECONDS: f64 = 2.0;

/// An exponentially weighted moving average of an amount per second, over about two seconds.
///
/// The meter reads no clock: `T` is the caller's type of monotonic time.
#[derive(Clone, Copy, Debug)]
pub struct RateMeter<T> {
    per_second: f64,
    updated_at: T,
}

impl<T: Copy + Ord + Sub<Output = Duration>> RateMeter<T> {
    /// Creates a meter with a rate of 0.
    pub fn new(now: T) -> Self {
        Self { per_second: 0.0, updated_at: now }
    }

    /// Counts `amount`.
    pub fn add(&mut self, amount: f64, now: T) {
        *self = Self { per_second: self.per_second(now) + amount / SECONDS, updated_at: now };
    }

    /// Returns the rate at `now`.
    pub fn per_second(&self, now: T) -> f64 {
        self.per_second * (-self.idle_time(now).as_secs_f64() / SECONDS).exp()
    }

    /// Returns the time since the last amount was counted.
    pub fn idle_time(&self, now: T) -> Duration {
        now.max(self.updated_at) - self.updated_at
    }
}
