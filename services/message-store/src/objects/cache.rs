//! A store's cache of footers and blocks, through which all reads of archived messages go.
//!
//! Each request runs in a task of its own. It thus outlives a read that is cancelled, and the retry finds its result. A reader may
//! hold a footer while it waits for a block, so the two have separate [pools](pool). [`ledger`] decides about evictions, and
//! [`read_ahead`] about the blocks that no reader has asked for yet.

mod ledger;
mod pool;
pub(crate) mod read_ahead;

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::task::yield_now;
use trunkline_ports::NodeContext;
use trunkline_rpc::Process;
use trunkline_types::archive::{ArchivedObject, ObjectName};
use trunkline_types::{ByteSize, MutexExt as _, TopicId};

pub(crate) use self::ledger::Priority;
pub(crate) use self::pool::{Cached, Slot};
use self::pool::{Load, Pool};
use self::read_ahead::{Allowance, SequentialReaders};
use super::format::{Block, DecodeError, ObjectReader};
use super::locations::{Locations, ReadError};
use crate::error::StoreError;

/// Footers get the capacity divided by this number.
const FOOTERS_DIVISOR: u64 = 8;
/// A load of blocks needs this multiple of their size: for the response, and for the decrypted copy.
const BLOCK_LOAD_FACTOR: u64 = 2;
/// The same for a footer, whose entries grow when they are decoded. Its cipher takes [`FOOTER_LOAD_BYTES_MIN`] more.
const FOOTER_LOAD_FACTOR: u64 = 8;
const FOOTER_LOAD_BYTES_MIN: u64 = 4 << 10;
/// An estimate of the memory that the allocations of a decoded batch take.
const BATCH_HEAP_BYTES: usize = 32;

/// The decoded footer of an object.
#[derive(Debug)]
pub(crate) struct Footer {
    name: ObjectName,
    pub(crate) reader: ObjectReader,
}

/// A footer that a reader holds.
pub(crate) type HeldFooter = Arc<Cached<Footer>>;

/// An object, and the number of one of its blocks.
type BlockKey = (ObjectName, usize);

/// See the [module documentation](self). Clones share the cache.
#[derive(Clone, Debug)]
pub(crate) struct ObjectCache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    process: Process,
    locations: Locations,
    footers: Arc<Pool<ObjectName, Footer>>,
    blocks: Arc<Pool<BlockKey, Block>>,
    /// Every reader's share of `blocks` is at most this.
    window_bytes_max: u64,
    readers: Mutex<SequentialReaders>,
    metrics: CacheMetrics,
}

#[derive(Debug, Default)]
struct CacheMetrics {
    gets: Counter,
    fetched_bytes: Counter,
    read_bytes: Counter,
    hits: Counter,
    misses: Counter,
    used_bytes: Gauge,
}

impl CacheMetrics {
    fn register(registry: &mut Registry) -> Self {
        let (metrics, registry) = (Self::default(), registry.sub_registry_with_prefix("message_store"));
        for (name, help, counter) in [
            (
                "archive_gets",
                "Ranges of objects that reads have requested, from one location or more",
                &metrics.gets,
            ),
            (
                "archive_fetched_bytes",
                "Bytes of objects that reads have fetched, including read-ahead",
                &metrics.fetched_bytes,
            ),
            (
                "archive_read_bytes",
                "Bytes of archived messages that reads have returned",
                &metrics.read_bytes,
            ),
            ("archive_cache_hits", "Reads of an archived block that was in the cache", &metrics.hits),
            (
                "archive_cache_misses",
                "Reads of an archived block that had to wait for an object store",
                &metrics.misses,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        let help = "Memory of the cache of archived messages, including the requests in flight";
        registry.register("archive_cache_bytes", help, metrics.used_bytes.clone());
        metrics
    }
}

impl ObjectCache {
    pub(crate) fn new(
        ctx: &NodeContext,
        locations: Locations,
        capacity: ByteSize,
        registry: &mut Registry,
    ) -> Self {
        let (metrics, footers_bytes) = (CacheMetrics::register(registry), capacity.0 / FOOTERS_DIVISOR);
        Self(Arc::new(Shared {
            process: ctx.process.clone(),
            locations,
            footers: Pool::new(footers_bytes, metrics.used_bytes.clone()),
            blocks: Pool::new(capacity.0 - footers_bytes, metrics.used_bytes.clone()),
            window_bytes_max: (capacity.0 - footers_bytes) / 2 / BLOCK_LOAD_FACTOR,
            readers: Mutex::default(),
            metrics,
        }))
    }

    /// Returns the footer of `object`, and starts to load it if necessary.
    pub(crate) fn footer(&self, topic: TopicId, object: &ArchivedObject) -> Result<Slot<Footer>, StoreError> {
        let (slot, load) = self.0.footers.demand(object.name(topic), footer_load_bytes(object))?;
        match load {
            Some(load) => self.spawn_footer(load, topic, *object),
            None => self.0.footers.record_use(object.name(topic), Priority::Needed),
        }
        Ok(slot)
    }

    /// Returns the footer of `object` if it is loaded. Otherwise starts to load it, if there is room.
    pub(crate) fn footer_ahead(&self, topic: TopicId, object: &ArchivedObject) -> Option<HeldFooter> {
        if let Some(slot) = self.0.footers.find(object.name(topic)) {
            return slot.loaded();
        }
        let load = self.0.footers.read_ahead(&[(object.name(topic), footer_load_bytes(object))])?;
        self.spawn_footer(load, topic, *object);
        None
    }

    /// Returns a block, and starts to load it if necessary. The caller must hold no other block while it waits.
    pub(crate) fn block(&self, footer: &HeldFooter, number: usize) -> Result<Slot<Block>, StoreError> {
        let (key, bytes) = block_part(footer, number);
        let (slot, load) = self.0.blocks.demand(key, bytes)?;
        if let Some(load) = load {
            self.spawn_blocks(load, footer.clone(), number..number + 1);
        }
        let CacheMetrics { hits, misses, .. } = &self.0.metrics;
        if slot.is_pending() { misses } else { hits }.inc();
        Ok(slot)
    }

    /// Returns a block that is loaded or loading.
    pub(crate) fn find_block(&self, footer: &HeldFooter, number: usize) -> Option<Slot<Block>> {
        self.0.blocks.find((footer.value.name, number))
    }

    /// Starts to load those of the blocks `numbers` that `allowance` covers, as far as there is room.
    pub(crate) fn read_ahead(&self, footer: &HeldFooter, numbers: Range<usize>, allowance: &mut Allowance) {
        let is_cached = |number| self.find_block(footer, number).is_some();
        for numbers in allowance.plan(footer.value.reader.blocks(), numbers, is_cached) {
            let parts = Vec::from_iter(numbers.clone().map(|number| block_part(footer, number)));
            let Some(load) = self.0.blocks.read_ahead(&parts) else {
                allowance.bytes = 0;
                return;
            };
            self.spawn_blocks(load, footer.clone(), numbers);
        }
    }

    /// Returns the allowance for a read of `read_bytes` by a reader whose window is `window_bytes`.
    pub(crate) fn allowance(&self, read_bytes: u64, window_bytes: u64) -> Allowance {
        let limit = self.0.window_bytes_max;
        Allowance::new(read_bytes.min(limit), window_bytes.min(limit))
    }

    /// Records that a reader has used a block, and whether it will need it again.
    pub(crate) fn record_use(&self, footer: &HeldFooter, number: usize, priority: Priority) {
        self.0.blocks.record_use((footer.value.name, number), priority);
    }

    /// Records that a reader will not need a footer again.
    pub(crate) fn release_footer(&self, footer: &HeldFooter) {
        self.0.footers.record_use(footer.value.name, Priority::Spare);
    }

    /// Counts the bytes that a read has returned.
    pub(crate) fn count_read(&self, bytes: u64) {
        self.0.metrics.read_bytes.inc_by(bytes);
    }

    pub(crate) fn readers(&self) -> MutexGuard<'_, SequentialReaders> {
        self.0.readers.locked()
    }

    fn spawn_footer(&self, mut load: Load<ObjectName, Footer>, topic: TopicId, object: ArchivedObject) {
        let shared = self.0.clone();
        self.0.process.spawn_balanced("store-archive-get", async move {
            load.start().await;
            shared.metrics.gets.inc();
            let result = Box::pin(shared.locations.read_footer(topic, &object)).await.map(|reader| {
                shared.metrics.fetched_bytes.inc_by(object.footer_bytes.into());
                let bytes = reader.memory_bytes() as u64;
                (Footer { name: object.name(topic), reader }, bytes)
            });
            load.finish(vec![result]);
        });
    }

    fn spawn_blocks(&self, mut load: Load<BlockKey, Block>, footer: HeldFooter, numbers: Range<usize>) {
        let shared = self.0.clone();
        self.0.process.spawn_balanced("store-archive-get", async move {
            load.start().await;
            load.finish(Box::pin(shared.fetch_blocks(&footer.value, numbers)).await);
        });
    }
}

impl Shared {
    /// Fetches blocks with one request, and returns each with the size of its memory. A damaged one is fetched again alone, so that
    /// another location can provide it, and so that it does not affect the others.
    async fn fetch_blocks(
        &self,
        footer: &Footer,
        numbers: Range<usize>,
    ) -> Vec<Result<(Block, u64), ReadError>> {
        let Footer { name, reader } = footer;
        let mut rest = Bytes::new();
        if numbers.len() > 1 {
            match self.get(*name, reader.range_of(numbers.clone()), Ok).await {
                Ok(stored) => rest = stored,
                Err(error) => return vec![Err(error); numbers.len()],
            }
        }
        let mut results = Vec::with_capacity(numbers.len());
        for number in numbers {
            let range = reader.range_of(number..number + 1);
            let bytes = range.end - range.start;
            let stored = rest.split_to(usize::try_from(bytes).unwrap_or(usize::MAX).min(rest.len()));
            let block = match reader.decode_block(number, &stored) {
                Ok(block) => Ok(block),
                Err(_) => self.get(*name, range, |stored| reader.decode_block(number, &stored)).await,
            };
            results.push(block.map(|block| with_memory_bytes(block, bytes)));
            // Other tasks of this thread wait for one block at most.
            yield_now().await;
        }
        results
    }

    async fn get<T>(
        &self,
        name: ObjectName,
        range: Range<u64>,
        decode: impl Fn(Bytes) -> Result<T, DecodeError>,
    ) -> Result<T, ReadError> {
        self.metrics.gets.inc();
        let counted = |stored: Bytes| {
            self.metrics.fetched_bytes.inc_by(stored.len() as u64);
            decode(stored)
        };
        self.locations.read(name, range, counted).await
    }
}

impl From<ReadError> for StoreError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Lost(..) => Self::ArchiveLost(error.to_string()),
            ReadError::Unavailable(..) | ReadError::Key(..) => Self::ArchiveUnreadable(error.to_string()),
        }
    }
}

fn footer_load_bytes(object: &ArchivedObject) -> u64 {
    FOOTER_LOAD_BYTES_MIN + u64::from(object.footer_bytes) * FOOTER_LOAD_FACTOR
}

/// Returns the key of a block, and the memory that its load needs.
fn block_part(footer: &HeldFooter, number: usize) -> (BlockKey, u64) {
    let range = footer.value.reader.range_of(number..number + 1);
    ((footer.value.name, number), (range.end - range.start) * BLOCK_LOAD_FACTOR)
}

fn with_memory_bytes(mut block: Block, stored_bytes: u64) -> (Block, u64) {
    let decoded_bytes = match &mut block {
        Block::Batches(batches) => {
            batches.shrink_to_fit();
            size_of_val(batches.as_slice()) + batches.len() * BATCH_HEAP_BYTES
        }
        Block::Chunk(_) => 0,
    };
    (block, stored_bytes + decoded_bytes as u64)
}
