//! Lets equal requests that are in progress together share one expensive result.

use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use tokio::time::{Instant, timeout_at};
use trunkline_api::{Status, status};
use trunkline_types::MutexExt as _;
use trunkline_types::limits::OVERLOAD_RETRY;

/// The smallest page of a listing that is worth waiting for.
pub const SHARED_PAGE_SIZE_MIN: usize = 100;

/// Computes the value of each key for one request at a time, in *rounds*. A request takes the value of another only if that
/// round has started after its own arrival, so the value is never older than the request. Errors are not shared.
///
/// The key must have everything on which the value depends, including the names that the caller may see.
///
/// A value that is computed in little time can lack the parts that were slow, such as the status of a distant node. Two rules
/// keep it from requests that could have waited for those:
/// - Requests share rounds only if their timeouts are similar.
/// - A request starts a round only in the first half of its timeout. Afterward it can only take the value of another.
#[derive(Debug)]
pub struct Rounds<K, T>(Mutex<Vec<Weak<Series<K, T>>>>);

/// The rounds of equal requests. Each request in progress has a reference to it.
#[derive(Debug)]
struct Series<K, T> {
    key: K,
    /// The binary logarithm of the requests' timeouts in seconds, or `None` below 1 s.
    timeout_class: Option<u32>,
    started: AtomicU64,
    /// The last value, and the number of rounds that had started before its own.
    last: tokio::sync::Mutex<Option<(u64, T)>>,
}

impl<K, T> Default for Rounds<K, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: PartialEq, T: Clone> Rounds<K, T> {
    /// Returns the result of `compute`, or the value of a concurrent request with the same `key`. If that one is cancelled,
    /// another takes over.
    ///
    /// # Errors
    /// Those of `compute`, and an overload if earlier rounds leave too little time.
    pub async fn share<E: From<Status>>(
        &self,
        key: K,
        deadline: Instant,
        compute: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.share_in_turn(key, deadline, ready(()), |()| compute).await
    }

    /// Like [`Self::share`], but a round starts only after `turn` has returned a permit, which `compute` receives. Requests can
    /// join the round until then.
    ///
    /// # Errors
    /// Like [`Self::share`].
    pub async fn share_in_turn<P, E: From<Status>, F: Future<Output = Result<T, E>>>(
        &self,
        key: K,
        deadline: Instant,
        turn: impl Future<Output = P>,
        compute: impl FnOnce(P) -> F,
    ) -> Result<T, E> {
        let now = Instant::now();
        let timeout = deadline.saturating_duration_since(now);
        let start_by = now + timeout / 2;
        let series = self.join(key, timeout.as_secs().checked_ilog2());
        let arrived = series.started.load(Ordering::SeqCst);
        let mut last = timeout_at(deadline, series.last.lock()).await.map_err(|_| overloaded())?;
        if let Some((_, value)) = last.as_ref().filter(|(round, _)| *round >= arrived) {
            return Ok(value.clone());
        }
        // The value is too old for the requests behind this one too.
        *last = None;
        if Instant::now() > start_by {
            return Err(overloaded().into());
        }
        let permit = timeout_at(start_by, turn).await.map_err(|_| overloaded())?;
        let round = series.started.fetch_add(1, Ordering::SeqCst);
        let value = compute(permit).await?;
        let has_waiting_requests = Arc::strong_count(&series) > 1;
        *last = has_waiting_requests.then(|| (round, value.clone()));
        Ok(value)
    }

    fn join(&self, key: K, timeout_class: Option<u32>) -> Arc<Series<K, T>> {
        let mut all = self.0.locked();
        all.retain(|series| series.strong_count() > 0);
        let is_equal =
            |series: &Arc<Series<K, T>>| series.timeout_class == timeout_class && series.key == key;
        if let Some(series) = all.iter().filter_map(Weak::upgrade).find(is_equal) {
            return series;
        }
        let last = tokio::sync::Mutex::new(None);
        let series = Arc::new(Series { key, timeout_class, started: AtomicU64::new(0), last });
        all.push(Arc::downgrade(&series));
        series
    }
}

fn overloaded() -> Status {
    status::overloaded(
        "earlier listings have left too little time for this one; retry, or use a longer timeout",
        OVERLOAD_RETRY,
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Sends requests, each with its key, its arrival time and its timeout in seconds. Returns the numbers of the
    /// computations that they receive. Each takes 6 s, and the one numbered `failing` fails.
    async fn results(requests: &[(char, u64, u64)], failing: u64) -> Vec<Option<u64>> {
        let (rounds, count) = (&Rounds::default(), &AtomicU64::new(0));
        let request = |&(key, arrival_s, timeout_s): &(char, u64, u64)| async move {
            if arrival_s > 0 {
                sleep(Duration::from_secs(arrival_s)).await;
            }
            let compute = async {
                let number = count.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_secs(6)).await;
                if number == failing { Err(Status::internal("failed")) } else { Ok(number) }
            };
            rounds.share(key, Instant::now() + Duration::from_secs(timeout_s), compute).await.ok()
        };
        let results = join_all(requests.iter().map(request)).await;
        assert!(rounds.0.locked().iter().all(|series| series.strong_count() == 0));
        results
    }

    #[tokio::test(start_paused = true)]
    async fn equal_requests_with_similar_timeouts_share_the_next_round() {
        let requests = [('a', 0, 20), ('a', 0, 20), ('b', 0, 20), ('a', 0, 7), ('a', 0, 30)];
        assert_eq!(results(&requests, u64::MAX).await, [0, 3, 1, 2, 3].map(Some));
    }

    #[tokio::test(start_paused = true)]
    async fn late_request_starts_no_round_but_takes_the_value_of_another() {
        // At 6 s, the second request is late. The third starts a round, whose value the fourth takes with 1 s left.
        let requests = [('a', 0, 10), ('a', 0, 10), ('a', 2, 12), ('a', 3, 10), ('a', 4, 15)];
        assert_eq!(results(&requests, u64::MAX).await, [Some(0), None, Some(1), Some(1), Some(1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn error_is_not_shared() {
        assert_eq!(results(&[('a', 0, 60); 4], 1).await, [Some(0), None, Some(2), Some(2)]);
    }
}
