//! Compares a Kafka producer's duplicates with their originals. Some clients give used sequence numbers to new records, as
//! KafkaJS does after a failed request. Acknowledging those as duplicates would lose them.

use std::num::NonZeroUsize;
use std::sync::Mutex;

use lru::LruCache;
use tokio::sync::Semaphore;
use trunkline_ordering::store::LogNo;
use trunkline_ports::Storage;
use trunkline_types::{MutexExt as _, Sequence};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::StoredBatch;

use crate::disk::rows;
use crate::shared::error::StoreError;

/// The maximum number of concurrent comparisons. Each holds two batches in memory.
const RUNNING_MAX: usize = 8;
/// The maximum number of cached results. They take about 2 MiB.
const RESULTS_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

/// A record's log, and its sequence there.
pub(super) type Location = (LogNo, Sequence);

/// Limits a store's comparisons, and caches their results, because a push server repeats `Resolve` while replicas are slow.
pub(crate) struct Comparisons {
    /// Separate from the permits of other disk reads, because replays hold those while they yield to other work.
    permits: Semaphore,
    results: Mutex<LruCache<(Location, Location, u32), bool>>,
}

impl Comparisons {
    pub(crate) fn new() -> Self {
        Self { permits: Semaphore::new(RUNNING_MAX), results: Mutex::new(LruCache::sparse(RESULTS_MAX)) }
    }

    /// Returns whether the `count` records from `duplicate` on are known to differ from those from `original` on. All must be
    /// durable. Returns `None` if a batch is corrupt.
    pub(super) async fn differ(
        &self,
        storage: &dyn Storage,
        duplicate: Location,
        original: Location,
        count: u32,
    ) -> Result<Option<bool>, StoreError> {
        let key = (duplicate, original, count);
        let cached = || self.results.locked().get(&key).copied();
        let _permit = match cached() {
            Some(differs) => return Ok(Some(differs)),
            None => self.permits.acquire().await.expect("never closed"),
        };
        // An earlier holder of a permit may have made the same comparison.
        if let Some(differs) = cached() {
            return Ok(Some(differs));
        }
        let differs = differ_on_disk(storage, duplicate, original, count).await?;
        if let Some(differs) = differs {
            self.results.locked().put(key, differs);
        }
        Ok(differs)
    }
}

/// Compares only from the start of a batch to the end of its first original's batch, so that each is decompressed once.
async fn differ_on_disk(
    storage: &dyn Storage,
    duplicate: Location,
    original: Location,
    count: u32,
) -> Result<Option<bool>, StoreError> {
    let read = |(log, seq): Location| rows::first_row(storage, log, rows::possible_keys(seq));
    let Some((_, new)) = read(duplicate).await? else { return Ok(Some(false)) };
    let Some((_, old)) = read(original).await? else { return Ok(Some(false)) };
    let (Some(new), Some(old)) = (new, old) else { return Ok(None) };
    let is_comparable = new.first == duplicate.1 && old.first <= original.1;
    Ok(Some(is_comparable && records_differ(&new.stored, &old.stored, old.offset_of(original.1), count)?))
}

/// Compares up to `count` records of `new` with those of `old` from the offset `from` on. Only keys and values count, because
/// a retry can have new timestamps, and new headers from an interceptor.
fn records_differ(new: &StoredBatch, old: &StoredBatch, from: u32, count: u32) -> Result<bool, Malformed> {
    if large_checksum(new)? != large_checksum(old)? {
        return Ok(true);
    }
    if from == 0 && new.records == old.records {
        return Ok(false);
    }
    let open = |batch: &StoredBatch| batch.verify()?.open().map_err(|_| Malformed("batch.records"));
    let (new, old) = (open(new)?, open(old)?);
    let mut pairs = new.iter().zip(old.iter().skip(from as usize)).take(count as usize);
    Ok(pairs.any(|(new, old)| (new.key, new.value) != (old.key, old.value)))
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
        assert_eq!(comparisons.differ(&storage, new, old, 2).await.unwrap(), None);
        storage.write(rows).await.unwrap();
        for storage in [storage, MemoryStorage::new()] {
            assert_eq!(comparisons.differ(&storage, new, old, 1).await.unwrap(), Some(false));
            assert_eq!(comparisons.differ(&storage, new, old, 2).await.unwrap(), Some(true));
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
            let differs = records_differ(&batch(new, None), &batch("abc", None), from, count).unwrap();
            assert_eq!(differs, expected, "{count} of {new} at {from}");
        }
    }

    #[test]
    fn large_values_are_compared_by_their_checksums() {
        let differs = |checksum| records_differ(&batch("a", checksum), &batch("a", Some(1)), 0, 1).unwrap();
        assert_eq!([Some(1), Some(2), None].map(differs), [false, true, true]);
    }
}
