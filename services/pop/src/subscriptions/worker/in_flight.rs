//! A background operation that a worker polls alongside its commands, and the backoff after it fails.

use std::time::Duration;

use futures::future::BoxFuture;
use trunkline_rpc::{Backoff, Process};

const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// At most one operation in flight.
pub(super) struct InFlight<T>(Option<BoxFuture<'static, T>>);

impl<T> InFlight<T> {
    pub(super) fn idle() -> Self {
        Self(None)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.0.is_none()
    }

    /// Starts `operation`, and cancels the previous one.
    pub(super) fn start(&mut self, operation: impl Future<Output = T> + Send + 'static) {
        self.0 = Some(Box::pin(operation));
    }

    /// Waits for the result of the operation. Stays pending while there is none. Cancel safe.
    pub(super) async fn finished(&mut self) -> T {
        let Some(operation) = &mut self.0 else { return std::future::pending().await };
        let result = operation.await;
        self.0 = None;
        result
    }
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
