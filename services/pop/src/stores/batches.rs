//! Opens the batches that stores return, and shares them among their readers.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use lru::LruCache;
use trunkline_api::batch::{RecordBatch, Records};
use trunkline_api::{Message as _, v1};
use trunkline_delivery::dispatcher::BatchSize;
use trunkline_types::limits::RESPONSE_CONTENT_BYTES_MAX;
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{MutexExt as _, TopicId};
use trunkline_wire::convert::{KeptId, KeptIds, OpenedBatch, StoredMessage};
use trunkline_wire::internal::{ReadResponse, RecordProperties, StoredBatch};

use super::sizes::RecordSize;

/// The memory in which a pop server keeps recently decompressed batches for further reads.
const DECOMPRESSED_CACHE_BYTES_MAX: u64 = 32 << 20;
/// An estimate of the memory that an opened batch needs whatever its size.
const BATCH_OVERHEAD_BYTES: usize = 512;
/// The memory for the position and the size of a record.
const RECORD_OVERHEAD_BYTES: usize = Records::ENTRY_BYTES + size_of::<u32>();
/// The largest batch, and the largest mean size of its records, with which [`SharedBatch::part`] is cheap. It verifies the whole
/// batch, and copies the records of the part.
const DIVIDED_BATCH_BYTES_MAX: usize = 1 << 20;
const DIVIDED_RECORD_BYTES_MAX: usize = 1 << 10;

/// A verified and opened batch, with the sizes of its messages.
#[derive(Debug)]
pub(super) struct SharedBatch {
    stored: StoredBatch,
    opened: OpenedBatch,
    /// See [`Self::kept_ids`].
    kept_ids: Option<Box<KeptIds>>,
    transaction: Option<TransactionNumber>,
    /// See [`Self::response_bytes`]. Empty if each is the plain size of its record.
    sizes: Vec<u32>,
    /// See [`Self::whole`].
    whole: Option<BatchSize>,
    memory_bytes: u64,
    /// See [`Self::share_bytes`], which a dispatcher calls several times for each message.
    share_bytes: u64,
    /// See [`Self::take_decompressed_bytes`].
    decompressed_bytes: AtomicU64,
}

impl SharedBatch {
    /// Returns `None` if the batch is corrupt.
    pub(super) fn open(stored: StoredBatch) -> Option<Self> {
        let opened = stored.open().ok()?;
        let is_compacted = TopicId(stored.topic_id).is_compacted_log();
        let kept_ids = if is_compacted { Some(Box::new(stored.kept_ids().ok()?)) } else { None };
        let size_of_record = |offset: u32| {
            let RecordSize { content, framing } = RecordSize::of(opened.records(), offset);
            let provenance = opened.properties(offset).provenance.as_ref();
            let bytes =
                content + framing + provenance.map_or(0, |provenance| provenance.encoded_len() as u64);
            u32::try_from(bytes).unwrap_or(u32::MAX)
        };
        let (encoded, uncompressed) = (stored.records.len(), opened.records().uncompressed_bytes());
        let shared = opened.shared_properties();
        let is_plain = |one: &RecordProperties| one.provenance.is_none() && one.large.is_none();
        let has_plain_sizes = !opened.records().has_headers() && shared.is_some_and(is_plain);
        let sizes: Vec<u32> =
            if has_plain_sizes { Vec::new() } else { (0..stored.count).map(size_of_record).collect() };
        let fits_one_entry = if is_compacted {
            let mut all = (0..stored.count).map(|offset| opened.properties(offset));
            all.all(|one| is_plain(one) && one.expire_time_ms == 0 && one.due_ms == 0)
        } else {
            shared.is_some_and(is_plain)
        };
        // A producer can pad compressed data, which would break the size limit of a response.
        let can_be_whole = stored.count > 1
            && fits_one_entry
            && encoded <= uncompressed
            && encoded as u64 <= RESPONSE_CONTENT_BYTES_MAX;
        let whole = can_be_whole.then(|| BatchSize {
            messages: stored.count.into(),
            bytes: (0..stored.count).map(|offset| response_bytes(&opened, &sizes, offset)).sum(),
        });
        // An uncompressed batch is opened without a copy.
        let data = if encoded == uncompressed { encoded } else { encoded + uncompressed };
        let per_record = RECORD_OVERHEAD_BYTES
            + usize::from(shared.is_none()) * size_of::<RecordProperties>()
            + usize::from(is_compacted) * size_of::<KeptId>();
        let count = stored.count as usize;
        let memory = BATCH_OVERHEAD_BYTES + data + stored.properties.len() + count * per_record;
        let decompressed_bytes = AtomicU64::new((data - encoded) as u64);
        let (memory_bytes, share_bytes) = (memory as u64, (memory / count) as u64);
        let transaction = stored.transaction();
        Some(Self {
            stored,
            opened,
            kept_ids,
            transaction,
            sizes,
            whole,
            memory_bytes,
            share_bytes,
            decompressed_bytes,
        })
    }

    /// Returns a batch with its own copy of `messages`, which must come from valid batches. There must be at least one.
    pub(super) fn copy_of(messages: &[StoredMessage]) -> Arc<Self> {
        Self::copy_in(None, messages)
    }

    /// Like [`Self::copy_of`], for messages of `transaction`.
    pub(super) fn copy_in(transaction: Option<TransactionNumber>, messages: &[StoredMessage]) -> Arc<Self> {
        let stored = StoredBatch::encode(TopicId(0), messages, v1::Compression::Unspecified);
        Arc::new(Self { whole: None, transaction, ..Self::open(stored).expect("the batch was just encoded") })
    }

    /// Returns the transaction that has written the records.
    pub(super) fn transaction(&self) -> Option<TransactionNumber> {
        self.transaction
    }

    pub(super) fn opened(&self) -> &OpenedBatch {
        &self.opened
    }

    /// Returns the IDs of the records, if the batch is from a compacted log.
    pub(super) fn kept_ids(&self) -> Option<&KeptIds> {
        self.kept_ids.as_deref()
    }

    /// Returns the records as they are stored, which may be compressed.
    pub(super) fn encoded(&self) -> &Bytes {
        &self.stored.records
    }

    /// Returns the bytes that the message at `offset` counts toward the size limit of a response: its [`RecordSize`] and
    /// its provenance.
    pub(super) fn response_bytes(&self, offset: u32) -> u64 {
        response_bytes(&self.opened, &self.sizes, offset)
    }

    /// Returns the size of the batch, if one entry of a response can stand for all its messages. With
    /// [`Self::kept_ids`], that entry may have to list their IDs and push times.
    pub(super) fn whole(&self) -> Option<BatchSize> {
        self.whole
    }

    /// Returns whether one entry can stand for a part of the batch, at less cost than its single messages.
    pub(super) fn is_divisible(&self) -> bool {
        let bytes = self.stored.records.len();
        self.whole.is_some()
            && self.kept_ids.is_none()
            && bytes == self.opened.records().uncompressed_bytes()
            && bytes <= DIVIDED_BATCH_BYTES_MAX.min(self.stored.count as usize * DIVIDED_RECORD_BYTES_MAX)
    }

    /// Encodes the records at `offsets`, which must exist, as a batch of their own.
    pub(super) fn part(&self, offsets: Range<u32>) -> Option<Bytes> {
        let batch = RecordBatch::parse(self.stored.records.clone()).ok()?;
        Some(batch.select(self.opened.records(), offsets).into_bytes())
    }

    /// Returns the approximate memory in bytes that the batch uses.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Returns the bytes that were decompressed to open the batch. Only the first caller gets them, and later ones get 0.
    pub(super) fn take_decompressed_bytes(&self) -> u64 {
        self.decompressed_bytes.swap(0, Ordering::Relaxed)
    }

    /// Returns an equal share of [`Self::memory_bytes`] for each message.
    pub(super) fn share_bytes(&self) -> u64 {
        self.share_bytes
    }
}

/// See [`SharedBatch::response_bytes`].
fn response_bytes(opened: &OpenedBatch, sizes: &[u32], offset: u32) -> u64 {
    sizes.get(offset as usize).map_or_else(|| opened.records().size(offset) as u64, |&bytes| bytes.into())
}

/// A store's response to a read that several callers may share. Each batch is opened by the first caller that needs it.
#[derive(Debug)]
pub(crate) struct SharedResponse {
    response: ReadResponse,
    /// One entry per batch, which has `None` if the batch is corrupt. Empty if there is only one caller.
    opened: Vec<OnceLock<Option<Arc<SharedBatch>>>>,
}

impl SharedResponse {
    pub(super) fn new(response: ReadResponse, callers: usize) -> Self {
        let shared_count = if callers > 1 { response.batches.len() } else { 0 };
        Self { opened: (0..shared_count).map(|_| OnceLock::new()).collect(), response }
    }

    pub(super) fn response(&self) -> &ReadResponse {
        &self.response
    }

    /// Returns the batch at `index`, or `None` if it is corrupt.
    pub(super) fn open(&self, index: usize, cache: &BatchCache) -> Option<Arc<SharedBatch>> {
        let open = || cache.open(self.response.batches[index].batch.as_ref()?);
        match self.opened.get(index) {
            Some(shared) => shared.get_or_init(open).clone(),
            None => open(),
        }
    }
}

/// The most recently used compressed batches in their opened form, so that small reads of a large batch do not each
/// decompress it. Opening any other batch costs less than receiving it.
pub(super) struct BatchCache(Mutex<Entries>);

struct Entries {
    /// By topic ID and checksum.
    batches: LruCache<(u64, u64), Arc<SharedBatch>>,
    bytes: u64,
}

impl BatchCache {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Entries { batches: LruCache::unbounded(), bytes: 0 }))
    }

    /// Returns `None` if the batch is corrupt.
    fn open(&self, stored: &StoredBatch) -> Option<Arc<SharedBatch>> {
        if stored.records.len() >= stored.uncompressed_bytes as usize {
            return SharedBatch::open(stored.clone()).map(Arc::new);
        }
        let key = (stored.topic_id, stored.checksum);
        let cached = self.0.locked().batches.get(&key).cloned();
        // A producer can make two batches have the same checksum.
        if let Some(batch) = cached.filter(|batch| batch.stored == *stored) {
            return Some(batch);
        }
        // The original shares its buffer with other responses, which the cache must not keep in memory.
        let copy = StoredBatch::decode(Bytes::from(stored.encode_to_vec())).ok()?;
        let batch = Arc::new(SharedBatch::open(copy)?);
        let mut entries = self.0.locked();
        let replaced = entries.batches.put(key, batch.clone());
        entries.bytes =
            entries.bytes + batch.memory_bytes - replaced.map_or(0, |replaced| replaced.memory_bytes);
        while entries.bytes > DECOMPRESSED_CACHE_BYTES_MAX
            && let Some((_, oldest)) = entries.batches.pop_lru()
        {
            entries.bytes -= oldest.memory_bytes;
        }
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compressed(bytes: usize) -> StoredBatch {
        let content = v1::Message { payload: vec![0; bytes].into(), ..v1::Message::default() };
        StoredBatch::encode(
            TopicId(1),
            &[StoredMessage { content, ..Default::default() }],
            v1::Compression::Lz4,
        )
    }

    #[test]
    fn cache_returns_only_an_equal_batch() {
        let (cache, stored) = (BatchCache::new(), compressed(1_000));
        let first = cache.open(&stored).unwrap();
        assert!(Arc::ptr_eq(&first, &cache.open(&stored).unwrap()));
        assert!(cache.open(&StoredBatch { checksum: stored.checksum, ..compressed(1_001) }).is_none());
    }

    #[test]
    fn cache_is_bounded() {
        let cache = BatchCache::new();
        for extra in 0..3 {
            cache.open(&compressed((12 << 20) + extra)).unwrap();
        }
        let entries = cache.0.locked();
        assert!(entries.batches.len() == 2 && entries.bytes <= DECOMPRESSED_CACHE_BYTES_MAX);
    }
}
