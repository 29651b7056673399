//! Lets equal requests that are in progress together share one expensive result.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trunkline_types::MutexExt as _;

/// A request with less time left neither waits nor shares its result, which could lack the parts that were slow.
const TIME_LEFT_MIN: Duration = Duration::from_secs(5);
/// The smallest page of a listing that is worth waiting for.
pub const SHARED_PAGE_SIZE_MIN: usize = 100;

/// Computes the value of each key for one request at a time, in *rounds*. A request takes the value of another only if that
/// round has started after its own arrival, so the value is never older than the request. Errors are not shared.
///
/// The key must have everything on which the value depends, including the names that the caller may see.
#[derive(Debug)]
pub struct Rounds<K, T>(Mutex<BTreeMap<K, Entry<T>>>);

#[derive(Debug)]
struct Entry<T> {
    /// The number of requests in progress. The entry is removed with the last one.
    requests: usize,
    series: Arc<Series<T>>,
}

/// The rounds of one key.
#[derive(Debug)]
struct Series<T> {
    started: AtomicU64,
    /// The last value, and the number of rounds that had started before its own.
    last: tokio::sync::Mutex<Option<(u64, T)>>,
}

/// Counts a request in the [`Entry`] of its key.
struct Request<'a, K: Ord, T> {
    rounds: &'a Rounds<K, T>,
    key: K,
}

impl<K, T> Default for Rounds<K, T> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<K: Clone + Ord, T: Clone> Rounds<K, T> {
    /// Returns the result of `compute`, or the value of a concurrent request with the same `key`.
    ///
    /// # Errors
    /// Those of `compute`.
    pub async fn share<E>(
        &self,
        key: K,
        deadline: Instant,
        compute: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let (_request, series) = self.join(key);
        let arrived = series.started.load(Ordering::SeqCst);
        let wait_until = deadline.checked_sub(TIME_LEFT_MIN).unwrap_or_else(Instant::now);
        let turn =
            timeout_at(wait_until, series.last.lock()).await.ok().filter(|_| Instant::now() < wait_until);
        let Some(mut last) = turn else { return compute.await };
        if let Some((_, value)) = last.as_ref().filter(|(round, _)| *round >= arrived) {
            return Ok(value.clone());
        }
        let round = series.started.fetch_add(1, Ordering::SeqCst);
        let value = compute.await?;
        // The map and this request have one reference each, so a further one belongs to a request that waits.
        *last = (Arc::strong_count(&series) > 2).then(|| (round, value.clone()));
        Ok(value)
    }

    fn join(&self, key: K) -> (Request<'_, K, T>, Arc<Series<T>>) {
        let mut entries = self.0.locked();
        let entry = entries.entry(key.clone()).or_insert_with(|| {
            let series = Series { started: AtomicU64::new(0), last: tokio::sync::Mutex::new(None) };
            Entry { requests: 0, series: Arc::new(series) }
        });
        entry.requests += 1;
        (Request { rounds: self, key }, entry.series.clone())
    }
}

impl<K: Ord, T> Drop for Request<'_, K, T> {
    fn drop(&mut self) {
        let mut entries = self.rounds.0.locked();
        let entry = entries.get_mut(&self.key).expect("a request keeps its entry");
        entry.requests -= 1;
        if entry.requests == 0 {
            entries.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Sends requests together, each with its key and its timeout in seconds. Returns the numbers of the computations that
    /// they receive. Each takes 2 s, and the one numbered `failing` fails.
    async fn results(requests: &[(char, u64)], failing: u64) -> Vec<Option<u64>> {
        let (rounds, count) = (Rounds::default(), AtomicU64::new(0));
        let request = |&(key, timeout_s): &(char, u64)| {
            rounds.share(key, Instant::now() + Duration::from_secs(timeout_s), async {
                let number = count.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_secs(2)).await;
                if number == failing { Err(()) } else { Ok(number) }
            })
        };
        let results = join_all(requests.iter().map(request)).await;
        assert!(rounds.0.locked().is_empty());
        results.into_iter().map(Result::ok).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn equal_requests_share_the_next_round_unless_they_cannot_wait() {
        let requests = [('a', 20), ('a', 20), ('b', 20), ('a', 6), ('a', 20)];
        assert_eq!(results(&requests, u64::MAX).await, [0, 3, 1, 2, 3].map(Some));
    }

    #[tokio::test(start_paused = true)]
    async fn error_is_not_shared() {
        assert_eq!(results(&[('a', 20); 4], 1).await, [Some(0), None, Some(2), Some(2)]);
    }
}
