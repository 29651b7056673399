//! Compares a Kafka producer's duplicates with their originals. Some clients give used sequence numbers to new records, as
//! KafkaJS does after a failed request. Acknowledging those as duplicates would lose them.

use std::num::NonZeroUsize;
use std::sync::Mutex;

use lru::LruCache;
use tokio::sync::Semaphore;
use trunkline_ordering::store::LogNo;
use trunkline_ports::Storage;
use trunkline_types::{MessageId, MutexExt as _, ProducerSeq, Sequence, TopicId};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::StoredBatch;

use crate::disk::rows;
use crate::error::StoreError;
use crate::read::archived::originals::Searches;
use crate::rpc_context::RpcContext;

/// The maximum number of concurrent comparisons. Each holds two batches in memory.
const RUNNING_MAX: usize = 8;
/// A batch is compared in about this many pieces at most, because each decompresses it. No client's retry has more originals.
const PIECES_MAX: u32 = 32;
/// The maximum number of cached results of each kind. They take about 2 MiB.
const RESULTS_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

/// A record's log, and its sequence there.
pub(super) type Location = (LogNo, Sequence);

/// The result of comparing the first records of a range with their originals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Compared {
    /// The number of records, at least 1.
    pub(super) count: u32,
    /// Whether one of them differs from its original, or comparing them would cost too much.
    pub(super) differs: bool,
}

/// The result of comparing records whose originals have left the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ArchiveComparison {
    /// The first original has this ID.
    Found(MessageId, Compared),
    /// The first original has expired, or was restored.
    NoOriginal,
}

/// Limits a store's comparisons, and caches their results, because a push server repeats `Resolve` while replicas are slow.
pub(crate) struct Comparisons {
    /// Separate from the permits of other disk reads, because replays hold those while they yield to other work.
    permits: Semaphore,
    results: Mutex<LruCache<(Location, Location, u32), Compared>>,
    archive_results: Mutex<LruCache<(Location, u32), ArchiveComparison>>,
    searches: Searches,
}

impl Comparisons {
    pub(crate) fn new() -> Self {
        Self {
            permits: Semaphore::new(RUNNING_MAX),
            results: Mutex::new(LruCache::sparse(RESULTS_MAX)),
            archive_results: Mutex::new(LruCache::sparse(RESULTS_MAX)),
            searches: Searches::new(),
        }
    }

    /// Compares up to `count` records from `duplicate` on with those from `original` on, as far as the batch of `original`
    /// reaches. All must be durable. Returns `None` if a batch is corrupt or has been purged.
    pub(super) async fn compare(
        &self,
        storage: &dyn Storage,
        duplicate: Location,
        original: Location,
        count: u32,
    ) -> Result<Option<Compared>, StoreError> {
        let key = (duplicate, original, count);
        let cached = || self.results.locked().get(&key).copied();
        let _permit = match cached() {
            Some(compared) => return Ok(Some(compared)),
            None => self.permits.acquire().await.expect("never closed"),
        };
        // An earlier holder of a permit may have made the same comparison.
        if let Some(compared) = cached() {
            return Ok(Some(compared));
        }
        let compared = compare_on_disk(storage, duplicate, original, count).await?;
        if let Some(compared) = compared {
            self.results.locked().put(key, compared);
        }
        Ok(compared)
    }

    /// Like [`Self::compare`], with the archived records of `topic` from the deduplication key `key` on. Fails while those are
    /// being loaded.
    pub(super) async fn compare_with_archive(
        &self,
        rpc: &RpcContext,
        duplicate: Location,
        (topic, key): (TopicId, ProducerSeq),
        count: u32,
    ) -> Result<Option<ArchiveComparison>, StoreError> {
        let cached = || self.archive_results.locked().get(&(duplicate, count)).copied();
        if let Some(comparison) = cached() {
            return Ok(Some(comparison));
        }
        // The search holds neither a permit nor the batch, because it can wait for an object store.
        if rpc.archive_index(topic).await?.is_some() {
            let _permit = self.permits.acquire().await.expect("never closed");
            if read_batch(&*rpc.storage, duplicate).await?.is_none() {
                return Ok(None);
            }
        }
        let comparison = match self.searches.find(rpc, topic, key).await? {
            None => ArchiveComparison::NoOriginal,
            Some(old) => {
                let _permit = self.permits.acquire().await.expect("never closed");
                // Concurrent calls can have waited for the same block.
                if let Some(comparison) = cached() {
                    return Ok(Some(comparison));
                }
                let Some((new, new_from)) = read_batch(&*rpc.storage, duplicate).await? else {
                    return Ok(None);
                };
                let compared =
                    compare_records((&new, new_from), (&old.batch, old.offset), count.min(old.count))?;
                ArchiveComparison::Found(old.first_id, compared)
            }
        };
        self.archive_results.locked().put((duplicate, count), comparison);
        Ok(Some(comparison))
    }
}

async fn compare_on_disk(
    storage: &dyn Storage,
    duplicate: Location,
    original: Location,
    count: u32,
) -> Result<Option<Compared>, StoreError> {
    let Some((new, new_from)) = read_batch(storage, duplicate).await? else { return Ok(None) };
    let Some((old, old_from)) = read_batch(storage, original).await? else { return Ok(None) };
    Ok(Some(compare_records((&new, new_from), (&old, old_from), count)?))
}

/// Returns the batch of a record, and the record's offset in it. Returns `None` if the batch is corrupt or has been purged.
async fn read_batch(
    storage: &dyn Storage,
    (log, seq): Location,
) -> Result<Option<(StoredBatch, u32)>, StoreError> {
    let row = rows::first_row(storage, log, rows::possible_keys(seq)).await?;
    let Some(batch) = row.and_then(|(_, batch)| batch).filter(|batch| batch.first <= seq) else {
        return Ok(None);
    };
    let offset = batch.offset_of(seq);
    Ok(Some((batch.stored, offset)))
}

/// Compares up to `count` records of two batches, each from the given offset on. Only keys and values count, because a retry
/// can have new timestamps, and new headers from an interceptor.
fn compare_records(
    (new, new_from): (&StoredBatch, u32),
    (old, old_from): (&StoredBatch, u32),
    count: u32,
) -> Result<Compared, Malformed> {
    let overlap = count.min(old.count - old_from).min(new.count - new_from);
    let is_inner = new_from > 0 && new_from + overlap < new.count;
    if (is_inner && overlap < new.count / PIECES_MAX) || large_checksum(new)? != large_checksum(old)? {
        return Ok(Compared { count, differs: true });
    }
    if new_from == old_from && new.records == old.records {
        return Ok(Compared { count: overlap, differs: false });
    }
    let open = |batch: &StoredBatch| batch.verify()?.open().map_err(|_| Malformed("batch.records"));
    let (new, old) = (open(new)?, open(old)?);
    let pairs = new.iter().skip(new_from as usize).zip(old.iter().skip(old_from as usize));
    let differs = pairs.take(overlap as usize).any(|(new, old)| (new.key, new.value) != (old.key, old.value));
    Ok(Compared { count: if differs { count } else { overlap }, differs })
}

fn large_checksum(batch: &StoredBatch) -> Result<Option<u64>, Malformed> {
    Ok(batch
        .property_runs()?
        .into_iter()
        .find_map(|(_, properties)| properties.large)
        .map(|large| large.checksum))
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::{Compression, Message};
    use trunkline_ports::Batch;
    use trunkline_testkit::MemoryStorage;
    use trunkline_types::TopicId;
    use trunkline_wire::convert::StoredMessage;
    use trunkline_wire::internal::{ChunkedPayload, RecordProperties};

    use super::*;
    use crate::disk::keys;

    fn batch(values: &str, large_checksum: Option<u64>) -> StoredBatch {
        let messages = values.bytes().map(|value| StoredMessage {
            content: Message { payload: vec![value].into(), ..Message::default() },
            properties: RecordProperties {
                large: large_checksum.map(|checksum| ChunkedPayload { checksum, ..Default::default() }),
                ..Default::default()
            },
            producer_seq: None,
        });
        StoredBatch::encode(TopicId(1 << 16), &Vec::from_iter(messages), Compression::Unspecified)
    }

    #[tokio::test]
    async fn only_comparisons_of_intact_batches_are_cached() {
        let (storage, mut rows, comparisons) = (MemoryStorage::new(), Batch::new(), Comparisons::new());
        let (old, new) = ((LogNo(1), Sequence(1)), (LogNo(2), Sequence(1)));
        let mut corrupt = Batch::new();
        for ((log, first), values) in [(old, "ab"), (new, "ax")] {
            corrupt.put(keys::RECORDS, keys::record_key(log, first + 1), vec![0xff; 32]);
            rows.put(
                keys::RECORDS,
                keys::record_key(log, first + 1),
                keys::batch_value(&batch(values, None)),
            );
        }
        storage.write(corrupt).await.unwrap();
        assert_eq!(comparisons.compare(&storage, new, old, 2).await.unwrap(), None);
        storage.write(rows).await.unwrap();
        for storage in [storage, MemoryStorage::new()] {
            for (count, differs) in [(1, false), (2, true)] {
                let compared = comparisons.compare(&storage, new, old, count).await.unwrap();
                assert_eq!(compared, Some(Compared { count, differs }));
            }
        }
    }

    #[test]
    fn only_the_overlap_is_compared() {
        for (new, from, count, expected) in [
            ("abc", 0, 3, false),
            ("abx", 0, 3, true),
            ("abx", 0, 2, false),
            ("bcd", 1, 3, false),
            ("abc", 1, 2, true),
        ] {
            let compared =
                compare_records((&batch(new, None), 0), (&batch("abc", None), from), count).unwrap();
            assert_eq!(compared.differs, expected, "{count} of {new} at {from}");
        }
    }

    #[test]
    fn batch_with_several_originals_is_compared_in_a_few_pieces() {
        let compare = |new: &str, from, old| {
            compare_records((&batch(new, None), from), (&batch(old, None), 0), 2).unwrap()
        };
        assert_eq!(compare("abx", 0, "a"), Compared { count: 1, differs: false });
        assert_eq!([compare("abx", 1, "bx").differs, compare("abx", 1, "bc").differs], [false, true]);
        assert!(compare(&"a".repeat(100), 1, "a").differs, "it would take 100 pieces");
    }

    #[test]
    fn large_values_are_compared_by_their_checksums() {
        let differs = |checksum| {
            compare_records((&batch("a", checksum), 0), (&batch("a", Some(1)), 0), 1).unwrap().differs
        };
        assert_eq!([Some(1), Some(2), None].map(differs), [false, true, true]);
    }
}
