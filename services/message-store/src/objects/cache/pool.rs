//! A cache of one kind of value. Each value has one load at a time, whose result all its readers share.
//!
//! A load reserves its memory before its request. The reservation ends only when the value is evicted and no reader holds it, so
//! the capacity bounds all three. **A reader must not wait for a value while it holds another of the same pool.**

use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use trunkline_types::MutexExt as _;

use super::ledger::{Ledger, Priority};
use crate::error::{StoreError, WorkerStopped};
use crate::objects::locations::ReadError;

/// The maximum number of requests in flight.
const REQUESTS_MAX: u64 = 256;
/// The maximum number of values that are loading, or wait for their turn.
const PENDING_MAX: usize = 1 << 15;
/// An estimate of the memory that an entry takes besides its value.
const ENTRY_BYTES: u64 = 1 << 10;
/// How long readers share the error of a load, so that their retries cause no further requests.
const FAILED_FOR: Duration = Duration::from_secs(1);

/// A value, and the reservation of its memory.
#[derive(Debug)]
pub(crate) struct Cached<V> {
    pub(crate) value: V,
    _memory: Memory,
}

#[derive(Debug)]
struct Memory {
    permit: OwnedSemaphorePermit,
    used_bytes: Gauge,
}

impl Memory {
    /// Moves up to `bytes` to a new reservation.
    fn split(&mut self, bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX).min(self.permit.num_permits());
        let permit = self.permit.split(bytes).expect("the permit has as many");
        Self { permit, used_bytes: self.used_bytes.clone() }
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.used_bytes.dec_by(i64::try_from(self.permit.num_permits()).unwrap_or(i64::MAX));
    }
}

/// A value, or an error and its time.
type Outcome<V> = Result<Arc<Cached<V>>, (ReadError, Instant)>;

/// A value that is loaded or loading.
#[derive(Debug)]
pub(crate) struct Slot<V>(watch::Receiver<Option<Outcome<V>>>);

impl<V> Slot<V> {
    /// Returns the value if it is loaded.
    pub(crate) fn loaded(&self) -> Option<Arc<Cached<V>>> {
        self.0.borrow().as_ref()?.as_ref().ok().cloned()
    }

    /// Returns whether the load has not ended.
    pub(crate) fn is_pending(&self) -> bool {
        self.0.borrow().is_none()
    }

    /// Waits for the load. It continues if the future is dropped.
    pub(crate) async fn wait(mut self) -> Result<Arc<Cached<V>>, StoreError> {
        let outcome = self.0.wait_for(Option::is_some).await.map_err(|_| WorkerStopped)?.clone();
        outcome.expect("the load has ended").map_err(|(error, _)| error.into())
    }

    fn is_outdated(&self) -> bool {
        matches!(&*self.0.borrow(), Some(Err((_, failed_at))) if failed_at.elapsed() >= FAILED_FOR)
    }
}

/// See the [module documentation](self).
#[derive(Debug)]
pub(super) struct Pool<K, V> {
    capacity_bytes: u64,
    ledger: Mutex<Ledger<K, Slot<V>>>,
    memory: Arc<Semaphore>,
    /// Limits the loads to half of the capacity, so that their results stay until readers return for them.
    turns: Arc<Semaphore>,
    used_bytes: Gauge,
}

impl<K: Copy + Ord, V> Pool<K, V> {
    pub(super) fn new(capacity_bytes: u64, used_bytes: Gauge) -> Arc<Self> {
        let semaphore = |bytes: u64| {
            Arc::new(Semaphore::new(usize::try_from(bytes).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)))
        };
        let (memory, turns) = (semaphore(capacity_bytes), semaphore(capacity_bytes / 2));
        Arc::new(Self {
            capacity_bytes,
            ledger: Mutex::new(Ledger::new(capacity_bytes)),
            memory,
            turns,
            used_bytes,
        })
    }

    /// Returns the value of `key`, unless it has no load.
    pub(super) fn find(&self, key: K) -> Option<Slot<V>> {
        find(&self.ledger.locked(), key)
    }

    pub(super) fn record_use(&self, key: K, priority: Priority) {
        self.ledger.locked().record_use(key, priority, Instant::now());
    }

    /// Returns the value of `key`. If it has no load, also returns a new one of `bytes`, which the caller must run.
    #[allow(clippy::type_complexity, reason = "a pair")]
    pub(super) fn demand(
        self: &Arc<Self>,
        key: K,
        bytes: u64,
    ) -> Result<(Slot<V>, Option<Load<K, V>>), StoreError> {
        let mut ledger = self.ledger.locked();
        if let Some(slot) = find(&ledger, key) {
            return Ok((slot, None));
        }
        if ledger.pending_count() >= PENDING_MAX {
            return Err(StoreError::Overloaded("too many reads are waiting for the object store"));
        }
        let load = self.queue(&mut ledger, &[(key, bytes)]);
        Ok((Slot(load.parts[0].result.subscribe()), Some(load)))
    }

    /// Returns a load for these keys and sizes, unless one of them has a load or there is no room to read ahead.
    pub(super) fn read_ahead(self: &Arc<Self>, parts: &[(K, u64)]) -> Option<Load<K, V>> {
        let mut ledger = self.ledger.locked();
        let bytes = parts.iter().map(|(_, bytes)| bytes + ENTRY_BYTES).sum();
        let is_admitted = ledger.admits_read_ahead(bytes, Instant::now())
            && parts.iter().all(|&(key, _)| find(&ledger, key).is_none());
        is_admitted.then(|| self.queue(&mut ledger, parts))
    }

    fn queue(self: &Arc<Self>, ledger: &mut Ledger<K, Slot<V>>, parts: &[(K, u64)]) -> Load<K, V> {
        let mut load = Load { pool: self.clone(), parts: Vec::with_capacity(parts.len()), reserved: None };
        for &(key, bytes) in parts {
            let (result, slot) = watch::channel(None);
            ledger.queue(key, Slot(slot), bytes + ENTRY_BYTES);
            load.parts.push(Part { key, bytes: bytes + ENTRY_BYTES, result });
        }
        load
    }
}

fn find<K: Copy + Ord, V>(ledger: &Ledger<K, Slot<V>>, key: K) -> Option<Slot<V>> {
    ledger.get(&key).filter(|slot| !slot.is_outdated()).map(|slot| Slot(slot.0.clone()))
}

struct Part<K, V> {
    key: K,
    bytes: u64,
    result: watch::Sender<Option<Outcome<V>>>,
}

/// The values that one request loads.
pub(super) struct Load<K, V> {
    pool: Arc<Pool<K, V>>,
    parts: Vec<Part<K, V>>,
    /// The turn and the memory, once the load has started.
    reserved: Option<(OwnedSemaphorePermit, Memory)>,
}

impl<K: Copy + Ord, V> Load<K, V> {
    /// Waits for the load's turn and for its memory. A load that exceeds the capacity gets all of it.
    pub(super) async fn start(&mut self) {
        let (pool, bytes) = (self.pool.clone(), self.parts.iter().map(|part| part.bytes).sum::<u64>());
        let loading_max = pool.capacity_bytes / 2;
        let turn = acquire(&pool.turns, bytes.clamp(loading_max / REQUESTS_MAX, loading_max)).await;
        self.parts.iter().for_each(|part| pool.ledger.locked().start(part.key));
        let permit = acquire(&pool.memory, bytes.min(pool.capacity_bytes)).await;
        pool.used_bytes.inc_by(i64::try_from(permit.num_permits()).unwrap_or(i64::MAX));
        self.reserved = Some((turn, Memory { permit, used_bytes: pool.used_bytes.clone() }));
    }

    /// Passes the results to the readers, in the order of the keys. Each value comes with the size of its memory.
    pub(super) fn finish(self, results: Vec<Result<(V, u64), ReadError>>) {
        let (_turn, mut memory) = self.reserved.expect("the load has started");
        assert_eq!(results.len(), self.parts.len(), "each key needs a result");
        let (now, mut ledger) = (Instant::now(), self.pool.ledger.locked());
        for (part, result) in self.parts.into_iter().zip(results) {
            let (outcome, bytes, priority) = match result {
                Ok((value, bytes)) => {
                    let bytes = bytes + ENTRY_BYTES;
                    (Ok(Arc::new(Cached { value, _memory: memory.split(bytes) })), bytes, Priority::Needed)
                }
                Err(error) => (Err((error, now)), ENTRY_BYTES, Priority::Spare),
            };
            part.result.send_replace(Some(outcome));
            ledger.finish(part.key, bytes, priority, now);
        }
    }
}

async fn acquire(semaphore: &Arc<Semaphore>, bytes: u64) -> OwnedSemaphorePermit {
    let permits = semaphore.clone().acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX));
    permits.await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use trunkline_types::archive::ArchivedObject;
    use trunkline_types::{MessageId, TopicId};

    use super::*;

    const CAPACITY: u64 = 1 << 20;

    async fn load(pool: &Arc<Pool<u32, u32>>, key: u32, bytes: u64) -> Arc<Cached<u32>> {
        let (slot, load) = pool.demand(key, bytes).unwrap();
        let mut load = load.unwrap();
        load.start().await;
        load.finish(vec![Ok((key, bytes))]);
        slot.wait().await.unwrap()
    }

    #[tokio::test]
    async fn readers_share_one_load_that_outlives_the_first_of_them() {
        let pool = Pool::new(CAPACITY, Gauge::default());
        let (first, load) = pool.demand(1, 10).unwrap();
        drop(first);
        let (second, other_load) = pool.demand(1, 10).unwrap();
        assert!(other_load.is_none() && second.is_pending() && pool.read_ahead(&[(1, 10)]).is_none());
        let mut load = load.unwrap();
        load.start().await;
        load.finish(vec![Ok((7, 10))]);
        assert_eq!(second.wait().await.unwrap().value, 7);
    }

    #[tokio::test]
    async fn evicted_value_counts_until_its_reader_drops_it() {
        let used = Gauge::default();
        let pool = Pool::new(CAPACITY, used.clone());
        let held = load(&pool, 1, CAPACITY * 3 / 4).await;
        let mut second = Box::pin(load(&pool, 2, CAPACITY / 2));
        assert!((&mut second).now_or_never().is_none());
        assert!(pool.find(1).is_none());
        drop(held);
        second.await;
        assert_eq!(used.get().cast_unsigned(), CAPACITY / 2 + ENTRY_BYTES);
    }

    #[tokio::test]
    async fn value_larger_than_the_capacity_reaches_its_reader() {
        let used = Gauge::default();
        assert_eq!(load(&Pool::new(CAPACITY, used.clone()), 1, 2 * CAPACITY).await.value, 1);
        assert_eq!(used.get(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn failure_is_shared_for_a_short_time() {
        let pool = Pool::<u32, u32>::new(CAPACITY, Gauge::default());
        let mut load = pool.demand(1, 10).unwrap().1.unwrap();
        load.start().await;
        let name = ArchivedObject { end: MessageId(2), ..ArchivedObject::default() }.name(TopicId(1));
        load.finish(vec![Err(ReadError::Unavailable(name, "403".to_owned()))]);
        let (slot, load) = pool.demand(1, 10).unwrap();
        assert!(load.is_none());
        assert!(slot.wait().await.unwrap_err().to_string().contains("403"));
        tokio::time::advance(FAILED_FOR).await;
        assert!(pool.demand(1, 10).unwrap().1.is_some());
    }
}
