//! Lets concurrent requests share one expensive result.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// Computes a value for one request at a time. A request takes the value of another only if that computation has started
/// after its own arrival, so the value is never older than the request.
#[derive(Debug, Default)]
pub struct Rounds<T> {
    started: AtomicU64,
    /// The last value, and the number of rounds that had started before its own.
    last: Mutex<Option<(u64, T)>>,
}

impl<T: Clone> Rounds<T> {
    /// Returns the result of `compute`, or that of a concurrent request. At `wait_until`, it stops waiting for others, and
    /// does not share its own result.
    pub(crate) async fn share(&self, wait_until: Instant, compute: impl Future<Output = T>) -> T {
        let arrived = self.started.load(Ordering::SeqCst);
        let turn =
            timeout_at(wait_until, self.last.lock()).await.ok().filter(|_| Instant::now() < wait_until);
        let Some(mut last) = turn else { return compute.await };
        if let Some((_, value)) = last.as_ref().filter(|(round, _)| *round >= arrived) {
            return value.clone();
        }
        let round = self.started.fetch_add(1, Ordering::SeqCst);
        let value = compute.await;
        *last = Some((round, value.clone()));
        value
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_share_the_next_round_unless_they_cannot_wait() {
        let (rounds, count) = (Rounds::default(), AtomicU64::new(0));
        let request = |patience_s: u64| {
            rounds.share(Instant::now() + Duration::from_secs(patience_s), async {
                let number = count.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_secs(2)).await;
                number
            })
        };
        assert_eq!(join_all([9, 9, 1, 9].map(&request)).await, [0, 2, 1, 2]);
        assert_eq!(request(9).await, 3);
    }
}
