//! A background operation that a worker polls alongside its commands.

use futures::future::BoxFuture;
use tokio::time::Instant;

/// An operation in flight.
pub(crate) struct InFlight<T> {
    /// The number under which the result is reported to the state machine; 0 if unused.
    pub(crate) number: u64,
    pub(crate) started_at: Instant,
    pub(crate) future: BoxFuture<'static, T>,
}

impl<T> InFlight<T> {
    pub(crate) fn new(number: u64, future: impl Future<Output = T> + Send + 'static) -> Self {
        Self { number, started_at: Instant::now(), future: Box::pin(future) }
    }
}

/// Waits for the operation in `slot`, clears the slot, and returns the operation and its result. Stays
/// pending while the slot is empty. Cancel safe.
pub(crate) async fn finished<T>(slot: &mut Option<InFlight<T>>) -> (InFlight<T>, T) {
    let Some(in_flight) = slot else { return std::future::pending().await };
    let result = std::future::poll_fn(|context| in_flight.future.as_mut().poll(context)).await;
    let in_flight = slot.take().expect("the slot was occupied above");
    (in_flight, result)
}
