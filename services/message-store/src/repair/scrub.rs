//! The scrubber: verifies all stored data in paced passes, and repairs what is corrupt from other replicas.
//!
//! The pace of a pass uses the monotonic clock. The start of the next pass uses the wall clock, because data also
//! decays while the store is stopped. A jump of that clock can start a pass early, and cannot postpone one by more than
//! an interval.

mod state;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use trunkline_api::admin_v1::ScrubStatus;
use trunkline_ports::{Batch, NodeContext, Pacer, Storage, StorageError};
use trunkline_rpc::Process;
use trunkline_types::{ByteSize, MutexExt as _};

use self::state::{ScrubState, Tally, split_worker, with_worker};
use crate::disk::keys;
use crate::disk::worker_rows::split_key;
use crate::error::RepairError;
use crate::repair::{Item, Repairer};

/// The maximum time between two checks whether a pass is due, and between two saves of a running pass. It is also the
/// delay of the first check after a start, and the minimum time between two retries of a failed repair.
const TICK_MAX: Duration = Duration::from_secs(60);
/// Retries of failed repairs are followed by a pause of this many times their duration, to limit the load on the peers.
const RETRY_IDLE_FACTOR: u32 = 20;
/// The number of repairs after which the status is updated.
const REPAIR_BATCH: usize = 4_096;
/// The bytes per second that a pass may still read while the store is congested.
const CONGESTED_RATE: u64 = 1 << 20;

/// Runs the passes of one store, and reports their state. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Scrubber(Arc<Inner>);

struct Inner {
    process: Process,
    storage: Arc<dyn Storage>,
    /// One for each worker.
    repairers: Vec<Repairer>,
    interval: Duration,
    pacer: Pacer,
    metrics: ScrubMetrics,
    state: Mutex<ScrubState>,
    /// Notified when an operator has started a pass.
    started: Notify,
    /// The keys of corrupt blocks of key indexes, by worker. They are rebuilt instead of repaired.
    key_blocks: Mutex<BTreeMap<u8, Vec<Bytes>>>,
}

impl Scrubber {
    /// Loads the saved state and starts the background task. `storage` is that of the first worker.
    pub(crate) async fn start(
        ctx: &NodeContext,
        storage: Arc<dyn Storage>,
        repairers: Vec<Repairer>,
        interval: Duration,
        registry: &mut Registry,
    ) -> Result<Self, StorageError> {
        let (process, pacer) =
            (ctx.process.clone(), Pacer::bulk(&ctx.load, CONGESTED_RATE, Duration::from_secs(1)));
        let saved = storage.get(keys::META, keys::scrub_key()).await?;
        let state = saved.and_then(|row| keys::decode(&row));
        let state = Mutex::new(state.unwrap_or_else(|| ScrubState::new(process.wall_clock_ms())));
        let (metrics, started) = (ScrubMetrics::register(registry, interval), Notify::new());
        let key_blocks = Mutex::default();
        let inner = Arc::new(Inner {
            process,
            storage,
            repairers,
            interval,
            pacer,
            metrics,
            state,
            started,
            key_blocks,
        });
        inner.process.spawn("store-scrub", inner.clone().run());
        Ok(Self(inner))
    }

    /// Starts a new pass at `rate` bytes per second, in place of a running one. Returns its number once it is saved.
    pub(crate) async fn start_pass(&self, rate: u64) -> Result<u64, StorageError> {
        let number = self.0.state.locked().start_pass(self.0.process.wall_clock_ms(), rate);
        self.0.started.notify_one();
        self.0.save().await.map(|()| number)
    }

    /// Returns the keys of the corrupt blocks of the key indexes of `worker` that were found since the last call.
    pub(crate) fn take_corrupt_key_blocks(&self, worker: u8) -> Vec<Bytes> {
        self.0.key_blocks.locked().remove(&worker).unwrap_or_default()
    }

    pub(crate) fn status(&self) -> ScrubStatus {
        self.0.state.locked().status(self.0.process.wall_clock_ms())
    }
}

impl Inner {
    async fn run(self: Arc<Self>) {
        let tick = TICK_MAX.min(self.interval / 10);
        let mut wake_at = Instant::now() + tick;
        let (mut retry_at, mut save_at) = (wake_at, wake_at);
        loop {
            self.update_gauges();
            let _ = timeout_at(wake_at, self.started.notified()).await;
            let now = Instant::now();
            wake_at = now + tick;
            let mut must_save = false;
            if retry_at <= now {
                must_save = self.retry().await;
                retry_at = Instant::now() + tick.max(now.elapsed() * RETRY_IDLE_FACTOR);
            }
            let page = self.state.locked().next_page(self.process.wall_clock_ms(), self.interval);
            if let Some((pass, cursor)) = page {
                let (pause, is_notable) = self.scrub_page(pass, cursor).await;
                wake_at = pause.map_or(wake_at, |pause| now + pause);
                must_save |= is_notable || save_at <= now;
            }
            if must_save {
                save_at = now + tick;
                if let Err(error) = self.save().await {
                    tracing::warn!(%error, "failed to save the progress of scrubbing");
                }
            }
        }
    }

    /// Verifies and repairs one page. Returns the time that the page should take if the pass continues, and whether
    /// the state should be saved at once.
    async fn scrub_page(&self, pass: u64, cursor: Option<Bytes>) -> (Option<Duration>, bool) {
        self.pacer.admit(0).await;
        let page = match self.storage.verify(cursor).await {
            Ok(page) => page,
            Err(error @ StorageError::Corrupt(_)) => {
                tracing::error!(%error, "scrubbing found a corrupt index; replace this store");
                self.state.locked().abort_pass(pass);
                return (None, true);
            }
            Err(error) => {
                tracing::warn!(%error, "scrubbing failed to read the disk, and will try again");
                return (None, false);
            }
        };
        self.pacer.charge(page.bytes);
        self.metrics.verified_bytes.inc_by(page.bytes);
        let mut items = Vec::new();
        for (family, stored) in &page.corrupt {
            let Some((worker, key)) = split_key(stored, self.repairers.len()) else { continue };
            if *family == keys::KEY_BLOCKS {
                self.key_blocks.locked().entry(worker).or_default().push(key);
            } else {
                items.extend(Item::from_key(*family, &key).map(|item| with_worker(item, worker)));
            }
        }
        // In this order, the replica reads its copies sequentially.
        items.sort_unstable();
        let tally = self.repair(&items, Some(pass)).await;
        self.metrics.corrupt.inc_by(tally.new);
        if page.next.is_none() {
            // The result of the pass must not include damage that has expired or can be repaired by now.
            self.retry().await;
        }
        let pause = self.state.locked().advance(pass, &page, self.process.wall_clock_ms(), self.interval);
        if page.next.is_none()
            && let ScrubStatus { last: Some(last), unrepaired, .. } = self.state.locked().status(0)
            && last.number == pass
        {
            let (bytes, corrupt, repaired) = (ByteSize(last.verified_bytes), last.corrupt, last.repaired);
            tracing::info!(%bytes, corrupt, repaired, unrepaired, "finished a scrubbing pass");
        }
        (pause, page.next.is_none() || tally.new > tally.repaired)
    }

    /// Repeats the repairs that have failed. Returns whether that changed the state.
    async fn retry(&self) -> bool {
        let items = self.state.locked().items_to_retry();
        let tally = self.repair(&items, None).await;
        tally.failed < items.len() as u64 || tally.newly_lost > 0
    }

    /// Repairs `items`, which the pass `found_by` has found, or which are retried. Logs one summary.
    async fn repair(&self, items: &[Item], found_by: Option<u64>) -> Tally {
        let mut tally = Tally::default();
        for batch in items.chunks(REPAIR_BATCH) {
            let results = self.repair_at_workers(batch).await;
            let before = tally;
            self.state.locked().record_repairs(results, found_by, &mut tally);
            self.metrics.repaired.inc_by(tally.repaired - before.repaired);
            self.update_gauges();
        }
        let Tally { new, repaired, failed, newly_lost } = tally;
        if new > 0 || repaired > 0 {
            let first = items.first();
            tracing::warn!(
                repaired,
                unrepaired = failed,
                ?first,
                "scrubbing found corrupt records or chunks"
            );
        }
        if newly_lost > 0 {
            tracing::error!(
                count = newly_lost,
                "scrubbing found records or chunks that are corrupt on every replica"
            );
            self.repairers[0].count_lost(newly_lost);
        }
        tally
    }

    async fn repair_at_workers(&self, items: &[Item]) -> Vec<(Item, Result<(), RepairError>)> {
        let mut by_worker: BTreeMap<u8, Vec<Item>> = BTreeMap::new();
        for item in items {
            let (worker, item) = split_worker(*item);
            by_worker.entry(worker).or_default().push(item);
        }
        let mut results = Vec::new();
        for (worker, own) in by_worker {
            let Some(repairer) = self.repairers.get(usize::from(worker)) else { continue };
            for (item, result) in repairer.repair_all(&own).await {
                results.push((with_worker(item, worker), result));
            }
        }
        results
    }

    async fn save(&self) -> Result<(), StorageError> {
        // The write starts under the lock, so that an older state cannot replace a newer one.
        let written = {
            let (state, mut batch) = (self.state.locked(), Batch::new());
            batch.put(keys::META, keys::scrub_key(), keys::encode(&*state));
            self.storage.write(batch)
        };
        written.await
    }

    #[allow(clippy::cast_precision_loss, reason = "the ratio need not be exact")]
    fn update_gauges(&self) {
        let (state, now_ms) = (self.state.locked(), self.process.wall_clock_ms());
        let status = state.status(now_ms);
        let progress = status.running.map_or(1.0, |pass| {
            pass.verified_bytes as f64
                / pass.verified_bytes.saturating_add(pass.remaining_bytes).max(1) as f64
        });
        self.metrics.progress.set(progress);
        self.metrics.unrepaired.set(i64::try_from(status.unrepaired).unwrap_or(i64::MAX));
        self.metrics.index_corrupt.set(status.index_corrupt.into());
        self.metrics.age.set(i64::try_from(state.age(now_ms).as_secs()).unwrap_or(i64::MAX));
    }
}

#[derive(Default)]
struct ScrubMetrics {
    verified_bytes: Counter,
    corrupt: Counter,
    repaired: Counter,
    unrepaired: Gauge,
    index_corrupt: Gauge,
    age: Gauge,
    progress: Gauge<f64, AtomicU64>,
}

impl ScrubMetrics {
    fn register(registry: &mut Registry, interval: Duration) -> Self {
        let (metrics, configured) = (Self::default(), <Gauge>::default());
        configured.set(i64::try_from(interval.as_secs()).unwrap_or(i64::MAX));
        let registry = registry.sub_registry_with_prefix("message_store_scrub");
        for (name, help, counter) in [
            ("verified_bytes", "Bytes that scrubbing has read and verified", &metrics.verified_bytes),
            ("corrupt", "Corrupt records and chunks that scrubbing has found", &metrics.corrupt),
            ("repaired", "Records and chunks that scrubbing has restored from a replica", &metrics.repaired),
        ] {
            registry.register(name, help, counter.clone());
        }
        for (name, help, gauge) in [
            ("unrepaired", "Corrupt records and chunks that could not be repaired yet", &metrics.unrepaired),
            ("index_corrupt", "1 if scrubbing has found the store's index corrupt", &metrics.index_corrupt),
            (
                "age_seconds",
                "Time since the last complete scrubbing pass ended, or since the store was created",
                &metrics.age,
            ),
            ("interval_seconds", "The setting `message-store.scrub-interval`", &configured),
        ] {
            registry.register(name, help, gauge.clone());
        }
        let help = "Verified share of the running scrubbing pass, from 0 to 1. It is 1 between passes";
        registry.register("progress_ratio", help, metrics.progress.clone());
        metrics
    }
}
