//! Finds the archived original of a Kafka producer's retry. The rows that give an original's ID are purged with its local copy, so
//! this searches the footers, from the newest object on. A retry is usually recent, and its search short.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Mutex;

use lru::LruCache;
use trunkline_types::archive::ArchivedObject;
use trunkline_types::{IntervalSet, MessageId, MutexExt as _, ProducerId, ProducerSeq, TopicId};
use trunkline_wire::internal::{ArchivedBatch, StoredBatch};

use super::{Objects, batches_from, overlapping, state_of};
use crate::error::StoreError;
use crate::mailbox::input::ReadInput;
use crate::objects::cache::HeldFooter;
use crate::objects::format::ProducerIndex;
use crate::rpc_context::RpcContext;

/// The maximum number of searches whose progress is remembered.
const SEARCHES_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("not zero");
/// The maximum number of footers that a search loads ahead.
const FOOTERS_AHEAD_MAX: usize = 16;

/// Archived records with consecutive sequence numbers and IDs.
#[derive(Debug, PartialEq)]
pub(in crate::read) struct OriginalRecords {
    pub(in crate::read) batch: StoredBatch,
    /// The position of the first one in `batch`.
    pub(in crate::read) offset: u32,
    pub(in crate::read) first_id: MessageId,
    pub(in crate::read) count: u32,
}

/// A partition, a producer, and one of its sequence numbers. `None` stands for all of them.
type Sought = (TopicId, ProducerId, Option<u64>);

/// The progress of a store's recent searches. A search can take longer than a call, and the next call then continues it. The search
/// for an original that is gone passes all objects, so the producer's further searches skip those that have none of its records.
pub(in crate::read) struct Searches {
    /// The IDs of the objects that do not have the records.
    searched: Mutex<LruCache<Sought, IntervalSet>>,
}

impl Searches {
    pub(in crate::read) fn new() -> Self {
        Self { searched: Mutex::new(LruCache::sparse(SEARCHES_MAX)) }
    }

    /// Returns the latest archived records from the deduplication key `key` on, or `None` if no readable message has that key.
    ///
    /// # Errors
    /// Fails if the answer is not known yet, as with [`StoreError::ArchiveLoading`]. The caller should retry.
    pub(in crate::read) async fn find(
        &self,
        rpc: &RpcContext,
        topic: TopicId,
        key: ProducerSeq,
    ) -> Result<Option<OriginalRecords>, StoreError> {
        if !ProducerIndex::covers(&key.producer) {
            return Ok(None);
        }
        let ids = rpc.handle.request(|reply| ReadInput::MaybeArchived { topic, reply }).await?;
        let archive = rpc.archive_index(topic).await?;
        // During an index copy, the store may not know all objects.
        if !ids.is_empty() && ids.end > state_of(archive.as_ref()).below {
            return Err(StoreError::ArchiveIncomplete);
        }
        let Some(archive) = archive else { return Ok(None) };
        let searched = self.searched(topic, key);
        let mut remaining = Vec::from_iter(overlapping(&archive, ids)?.map(|(object, _)| *object));
        remaining.retain(|object| !searched.contains_range(object.first.0..object.end.0));
        remaining.reverse();

        let objects = Objects::new(rpc, topic, Some(rpc.archive_deadline()));
        for (nth, object) in remaining.iter().enumerate() {
            for older in remaining[nth + 1..].iter().take((2 * nth).min(FOOTERS_AHEAD_MAX)) {
                rpc.object_cache.footer_ahead(topic, older);
            }
            let search = async {
                let footer = objects.footer(object).await?;
                let found = objects.find_originals(&footer, object, key).await?;
                if found.is_none() {
                    let sequence =
                        footer.value.reader.producers().contains(key.producer).then_some(key.sequence);
                    self.record((topic, key.producer, sequence), object.first.0..object.end.0);
                }
                Ok::<_, StoreError>(found)
            };
            match search.await {
                Ok(Some(found)) => return Ok((found.first_id >= archive.state().earliest).then_some(found)),
                // A lost object must not block the producer. One that was replaced since the lookup only seems lost.
                Err(StoreError::ArchiveLost(_)) => {
                    if state_of(rpc.archive_index(topic).await?.as_ref()) != archive.state() {
                        return Err(StoreError::ArchiveLoading);
                    }
                }
                Err(error) => return Err(error),
                Ok(None) => {}
            }
        }
        Ok(None)
    }

    /// Returns the IDs of the objects that are known not to have the record `key`.
    fn searched(&self, topic: TopicId, key: ProducerSeq) -> IntervalSet {
        let mut searched = self.searched.locked();
        let mut ids = searched.get(&(topic, key.producer, None)).cloned().unwrap_or_default();
        if let Some(without_record) = searched.get(&(topic, key.producer, Some(key.sequence))) {
            for range in without_record.iter() {
                ids.insert(range);
            }
        }
        ids
    }

    /// Makes later searches for `sought` skip the object whose messages have `ids`.
    fn record(&self, sought: Sought, ids: Range<u64>) {
        self.searched.locked().get_or_insert_mut(sought, IntervalSet::new).insert(ids);
    }
}

impl Objects<'_> {
    async fn find_originals(
        &self,
        footer: &HeldFooter,
        object: &ArchivedObject,
        key: ProducerSeq,
    ) -> Result<Option<OriginalRecords>, StoreError> {
        for number in footer.value.reader.producers().blocks_of(key) {
            let block = self.block(footer, number).await?;
            let batches = batches_from(&block.value, object.first);
            if let Some(found) = batches.iter().rev().find_map(|batch| originals_in(batch, key)) {
                return Ok(Some(found));
            }
        }
        self.rpc.object_cache.release_footer(footer);
        Ok(None)
    }
}

/// Returns the messages of `archived` from the deduplication key `key` on. A record that is not selected was itself a duplicate.
fn originals_in(archived: &ArchivedBatch, key: ProducerSeq) -> Option<OriginalRecords> {
    let selected = archived.batch.as_ref()?;
    let batch = selected.batch.as_ref()?;
    for (run, first) in batch.producer_runs().ok()? {
        let Some(first) = first.filter(|first| first.producer == key.producer) else { continue };
        let nth = key.sequence.checked_sub(first.sequence).and_then(|nth| usize::try_from(nth).ok());
        let Some(offset) = nth.and_then(|nth| run.clone().nth(nth)) else { continue };
        let mut range_id = MessageId(archived.first_id);
        for range in selected.selected() {
            if range.contains(&offset) {
                let first_id = range_id + u64::from(offset - range.start);
                let count = run.end.min(range.end) - offset;
                return Some(OriginalRecords { batch: batch.clone(), offset, first_id, count });
            }
            range_id += range.len() as u64;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use trunkline_wire::internal::{ProducerRun, SelectedBatch};

    use super::*;

    #[test]
    fn objects_without_a_producer_are_skipped_for_all_its_sequence_numbers() {
        let (searches, topic, producer) = (Searches::new(), TopicId(1 << 16), ProducerId::of_kafka(1, 0));
        searches.record((topic, producer, None), 1..10);
        searches.record((topic, producer, Some(5)), 10..20);
        let skipped = |producer, sequence| searches.searched(topic, ProducerSeq { producer, sequence }).len();
        assert_eq!([skipped(producer, 5), skipped(producer, 6)], [19, 9]);
        assert_eq!(skipped(ProducerId::of_kafka(2, 0), 5), 0);
    }

    #[test]
    fn originals_are_the_selected_records_of_their_producer() {
        let producer = |number| ProducerId::of_kafka(number, 0);
        let run = |number, producer_sequence, count| ProducerRun {
            count,
            producer_id: Bytes::copy_from_slice(&producer(number).0),
            producer_sequence,
        };
        let producers = vec![run(1, 10, 4), run(2, 11, 2)];
        let stored = StoredBatch { count: 6, producers, ..StoredBatch::default() };
        let batch = Some(SelectedBatch { batch: Some(stored), ranges: vec![0, 1, 2, 6] });
        let archived = ArchivedBatch { first_id: 100, batch, ..ArchivedBatch::default() };
        for (number, sequence, expected) in [
            (1, 9, None),
            (1, 10, Some((0, 100, 1))),
            (1, 11, None),
            (1, 12, Some((2, 101, 2))),
            (1, 14, None),
            (2, 12, Some((5, 104, 1))),
            (3, 10, None),
        ] {
            let found = originals_in(&archived, ProducerSeq { producer: producer(number), sequence });
            let found = found.map(|found| (found.offset, found.first_id.0, found.count));
            assert_eq!(found, expected, "{sequence} of {number}");
        }
    }
}
