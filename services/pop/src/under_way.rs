//! A background operation that a worker polls alongside its commands.

use futures::future::BoxFuture;
use tokio::time::Instant;

/// An operation in flight.
pub(crate) struct UnderWay<T> {
    /// The number under which the result is reported to the state machine; 0 if unused.
    pub(crate) number: u64,
    pub(crate) began: Instant,
    pub(crate) future: BoxFuture<'static, T>,
}

impl<T> UnderWay<T> {
    pub(crate) fn new(number: u64, future: impl Future<Output = T> + Send + 'static) -> Self {
        Self { number, began: Instant::now(), future: Box::pin(future) }
    }
}

/// Waits for the operation in `slot`, clears the slot, and returns the operation and its result. Stays
/// pending while the slot is empty. Cancel safe.
pub(crate) async fn finished<T>(slot: &mut Option<UnderWay<T>>) -> (UnderWay<T>, T) {
    let Some(under_way) = slot else { return std::future::pending().await };
    let result = std::future::poll_fn(|context| under_way.future.as_mut().poll(context)).await;
    let under_way = slot.take().expect("the slot was occupied above");
    (under_way, result)
}
