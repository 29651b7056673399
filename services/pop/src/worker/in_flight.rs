//! A background operation that a worker polls alongside its commands, and the backoff after it fails.

use std::time::Duration;

use futures::future::BoxFuture;
use trunkline_ports::{Backoff, Process};

const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// An operation in flight.
pub(super) struct InFlight<T> {
    /// The number under which the result is reported to the state machine; 0 if unused.
    pub(super) number: u64,
    pub(super) future: BoxFuture<'static, T>,
}

impl<T> InFlight<T> {
    pub(super) fn new(number: u64, future: impl Future<Output = T> + Send + 'static) -> Self {
        Self { number, future: Box::pin(future) }
    }
}

/// Waits for the operation in `slot`, clears the slot, and returns the operation and its result. Stays
/// pending while the slot is empty. Cancel safe.
pub(super) async fn finished<T>(slot: &mut Option<InFlight<T>>) -> (InFlight<T>, T) {
    let Some(in_flight) = slot else { return std::future::pending().await };
    let result = std::future::poll_fn(|context| in_flight.future.as_mut().poll(context)).await;
    let in_flight = slot.take().expect("the slot was occupied above");
    (in_flight, result)
}

/// The backoff of one kind of operation, in the milliseconds that the state machine uses.
pub(super) struct RetryDelay(Backoff);

impl RetryDelay {
    pub(super) fn new() -> Self {
        Self(Backoff::new(RETRY_FIRST, RETRY_MAX))
    }

    pub(super) fn reset(&mut self) {
        self.0.reset();
    }

    /// Returns the delay before the next attempt, which is at least 1 ms.
    pub(super) fn next_ms(&mut self, process: &Process) -> u64 {
        u64::try_from(self.0.next(process).as_millis()).unwrap_or(u64::MAX).max(1)
    }
}
