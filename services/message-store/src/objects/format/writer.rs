//! Builds an object in memory.

use std::ops::Range;

use bytes::Bytes;
use trunkline_api::Message as _;
use trunkline_api::batch::header_timestamp_ms;
use trunkline_ports::objects::{KeyError, KeyRing};
use trunkline_types::archive::ArchivedObject;
use trunkline_types::{IntervalSet, MessageId, TopicId};
use trunkline_wire::internal::{ArchivedBatch, BatchBlock, BlockEntry, ObjectIndex, SelectedBatch};

use super::{BLOCK_BYTES, ProducerIndex, footer_digest};
use crate::objects::encryption::{ObjectCipher, TAG_BYTES};

/// Builds one object from consecutive IDs of a partition.
#[derive(Debug)]
pub(crate) struct ObjectWriter {
    cipher: ObjectCipher,
    topic: TopicId,
    ids: Range<MessageId>,
    /// The finished blocks, and their entries.
    parts: Vec<Bytes>,
    entries: Vec<BlockEntry>,
    /// The block that is being filled, and its entry so far.
    open: BatchBlock,
    open_entry: BlockEntry,
    open_bytes: usize,
    finished_bytes: u64,
    message_bytes: u64,
    aborted: IntervalSet,
    lost: IntervalSet,
    producers: ProducerIndex,
}

impl ObjectWriter {
    /// Starts an object whose first ID is `first`.
    pub(crate) fn new(keys: &dyn KeyRing, topic: TopicId, first: MessageId) -> Result<Self, KeyError> {
        Ok(Self {
            cipher: ObjectCipher::generate(keys)?,
            topic,
            ids: first..first,
            parts: Vec::new(),
            entries: Vec::new(),
            open: BatchBlock::default(),
            open_entry: BlockEntry::default(),
            open_bytes: 0,
            finished_bytes: 0,
            message_bytes: 0,
            aborted: IntervalSet::new(),
            lost: IntervalSet::new(),
            producers: ProducerIndex::default(),
        })
    }

    /// Returns the IDs so far. Whatever is added next continues at their end.
    pub(crate) fn ids(&self) -> Range<MessageId> {
        self.ids.clone()
    }

    /// Returns the size of the blocks so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.finished_bytes + self.open_bytes as u64
    }

    /// Returns the sum of the `message_bytes` of [`Self::add_batch`].
    pub(crate) fn message_bytes(&self) -> u64 {
        self.message_bytes
    }

    /// Returns the number of aborted ranges, lost ranges and ranges of sequence numbers, each of which enlarges the footer.
    pub(crate) fn range_count(&self) -> usize {
        self.aborted.range_count() + self.lost.range_count() + self.producers.entry_count()
    }

    /// Adds a verified batch, which must start at the end of [`Self::ids`]. `message_bytes` is the size that it adds to its
    /// partition, including a large payload.
    pub(crate) fn add_batch(&mut self, batch: ArchivedBatch, message_bytes: u64) {
        assert_eq!(batch.first_id, self.ids.end.0, "the batches of an object must be consecutive");
        let bytes = batch.encoded_len();
        if self.open_bytes + bytes > BLOCK_BYTES {
            self.finish_block();
        }
        let stored = batch.batch.as_ref().and_then(|selected| selected.batch.as_ref());
        let timestamp_ms = stored.and_then(|stored| header_timestamp_ms(&stored.records));
        if let Some(stored) = stored {
            self.producers.add(self.entries.len(), stored);
        }
        self.ids.end += batch.batch.as_ref().map_or(0, SelectedBatch::count);
        let entry = &mut self.open_entry;
        entry.end_id = self.ids.end.0;
        entry.commit_time_max_ms = entry.commit_time_max_ms.max(commit_time_max_ms(&batch));
        entry.timestamp_max_ms = entry.timestamp_max_ms.max(timestamp_ms);
        self.message_bytes += message_bytes;
        self.open_bytes += bytes;
        self.open.batches.push(batch);
    }

    /// Adds the next chunk of the large payload whose record was added last.
    pub(crate) fn add_chunk(&mut self, chunk: &[u8]) {
        self.finish_block();
        let mut content = Vec::with_capacity(chunk.len() + TAG_BYTES);
        content.extend_from_slice(chunk);
        self.push_block(
            content,
            BlockEntry { end_id: self.ids.end.0, is_chunk: true, ..BlockEntry::default() },
        );
    }

    /// Records that `ids` are aborted. Those that the finished object does not cover are ignored.
    pub(crate) fn mark_aborted(&mut self, ids: Range<MessageId>) {
        self.aborted.insert(ids.start.0..ids.end.0);
    }

    /// Adds `count` aborted IDs that have no records, such as those that a recovery has skipped.
    pub(crate) fn skip_aborted(&mut self, count: u64) {
        self.mark_aborted(self.ids.end..self.ids.end + count);
        self.ids.end += count;
    }

    /// Adds `count` IDs that are declared lost.
    pub(crate) fn skip_lost(&mut self, count: u64) {
        self.lost.insert(self.ids.end.0..self.ids.end.0 + count);
        self.ids.end += count;
    }

    /// Returns the object's description and its parts, of which the last is the footer. The object must have an ID.
    pub(crate) fn finish(mut self, serial: u64) -> (ArchivedObject, Vec<Bytes>) {
        assert!(!self.ids.is_empty(), "an object must have an ID");
        self.finish_block();
        let Range { start: first, end } = self.ids;
        let pairs = |ids: &IntervalSet| -> Vec<u64> {
            let inside = ids.iter().map(|range| range.start.max(first.0)..range.end.min(end.0));
            inside.filter(|range| !range.is_empty()).flat_map(|range| [range.start, range.end]).collect()
        };
        let commit_time_max_ms = self.entries.iter().map(|entry| entry.commit_time_max_ms).max().unwrap_or(0);
        let timestamp_max_ms = self.entries.iter().filter_map(|entry| entry.timestamp_max_ms).max();
        let index = ObjectIndex {
            topic_id: self.topic.0,
            first_id: first.0,
            end_id: end.0,
            blocks: self.entries,
            aborted: pairs(&self.aborted),
            lost: pairs(&self.lost),
            producers: self.producers.encode(),
        };
        let aborted = index.aborted.as_chunks::<2>().0.iter().map(|[start, end]| end - start).sum();
        let footer = self.cipher.into_footer(index.encode_to_vec());
        let object = ArchivedObject {
            serial,
            first,
            end,
            digest: footer_digest(&footer),
            bytes: self.finished_bytes + footer.len() as u64,
            footer_bytes: u32::try_from(footer.len()).expect("a footer is smaller than 4 GiB"),
            message_bytes: self.message_bytes,
            commit_time_max_ms,
            timestamp_max_ms,
            aborted,
        };
        self.parts.push(footer);
        (object, self.parts)
    }

    fn finish_block(&mut self) {
        if self.open.batches.is_empty() {
            return;
        }
        let (block, entry) = (std::mem::take(&mut self.open), std::mem::take(&mut self.open_entry));
        let mut content = Vec::with_capacity(block.encoded_len() + TAG_BYTES);
        block.encode(&mut content).expect("a vector grows");
        self.open_bytes = 0;
        self.push_block(content, entry);
    }

    fn push_block(&mut self, content: Vec<u8>, entry: BlockEntry) {
        let stored = self.cipher.encrypt(self.entries.len() as u64, content);
        let bytes = u32::try_from(stored.len()).expect("a block is smaller than 4 GiB");
        self.entries.push(BlockEntry { bytes, ..entry });
        self.finished_bytes += u64::from(bytes);
        self.parts.push(stored.into());
    }
}

/// Returns the highest time by which a seek finds a message of `batch`. That of a restored message is its original one.
fn commit_time_max_ms(batch: &ArchivedBatch) -> u64 {
    let stored = batch.batch.as_ref().and_then(|selected| selected.batch.as_ref());
    let runs = stored.and_then(|stored| stored.property_runs().ok()).unwrap_or_default();
    let originals = runs.iter().filter_map(|(_, properties)| properties.restored.as_ref());
    originals.map(|restored| restored.commit_time_ms).max().unwrap_or(batch.commit_time_ms)
}
