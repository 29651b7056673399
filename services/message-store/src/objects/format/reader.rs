//! Decodes the footer of an object, and then any of its blocks.

use std::ops::Range;

use bytes::Bytes;
use trunkline_api::Message as _;
use trunkline_ports::objects::KeyRing;
use trunkline_types::archive::ArchivedObject;
use trunkline_types::{IntervalSet, MessageId, TopicId};
use trunkline_wire::internal::{ArchivedBatch, BatchBlock, ObjectIndex};

use super::{ProducerIndex, footer_digest};
use crate::objects::encryption::{DecodeError, ObjectCipher};

/// An upper bound on the memory of a cipher, with its encrypted key.
const CIPHER_BYTES: usize = 4 << 10;

/// The index entry of one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlockInfo {
    /// The block's position in the object.
    pub(crate) bytes: Range<u64>,
    /// The ID after the block's last message. For a chunk, the ID after its record.
    pub(crate) end: MessageId,
    pub(crate) is_chunk: bool,
    /// As in [`ArchivedObject`].
    pub(crate) commit_time_max_ms: u64,
    pub(crate) timestamp_max_ms: Option<u64>,
}

/// The verified content of one block.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Block {
    /// In the order of their IDs. Aborted and lost IDs can lie between them.
    Batches(Vec<ArchivedBatch>),
    /// One chunk of a large payload.
    Chunk(Bytes),
}

/// The index and the key of one object.
#[derive(Debug)]
pub(crate) struct ObjectReader {
    cipher: ObjectCipher,
    blocks: Vec<BlockInfo>,
    aborted: IntervalSet,
    lost: IntervalSet,
    producers: ProducerIndex,
}

impl ObjectReader {
    /// Returns the position of the footer in `object`.
    pub(crate) fn footer_range(object: &ArchivedObject) -> Range<u64> {
        object.bytes.saturating_sub(object.footer_bytes.into())..object.bytes
    }

    /// Verifies and decodes the bytes at [`Self::footer_range`].
    pub(crate) fn decode(
        keys: &dyn KeyRing,
        topic: TopicId,
        object: &ArchivedObject,
        footer: &[u8],
    ) -> Result<Self, DecodeError> {
        // This comes first, so that damage is never taken for a missing key.
        if footer_digest(footer) != object.digest {
            return Err(DecodeError::Damaged("footer"));
        }
        let (cipher, content) = ObjectCipher::from_footer(keys, footer)?;
        let is_of_object = |index: &ObjectIndex| {
            (index.topic_id, index.first_id, index.end_id) == (topic.0, object.first.0, object.end.0)
        };
        let index =
            ObjectIndex::decode(content).ok().filter(is_of_object).ok_or(DecodeError::Damaged("index"))?;
        let (mut blocks, mut offset) = (Vec::with_capacity(index.blocks.len()), 0);
        for entry in index.blocks {
            let bytes = offset..offset + u64::from(entry.bytes);
            offset = bytes.end;
            blocks.push(BlockInfo {
                bytes,
                end: MessageId(entry.end_id),
                is_chunk: entry.is_chunk,
                commit_time_max_ms: entry.commit_time_max_ms,
                timestamp_max_ms: entry.timestamp_max_ms,
            });
        }
        let set = |pairs: &[u64]| pairs.as_chunks::<2>().0.iter().map(|&[start, end]| start..end).collect();
        let producers = ProducerIndex::decode(&index.producers).map_err(|_| DecodeError::Damaged("index"))?;
        Ok(Self { cipher, blocks, aborted: set(&index.aborted), lost: set(&index.lost), producers })
    }

    /// Returns all blocks, in the order of their positions. A block's *number* is its index here.
    pub(crate) fn blocks(&self) -> &[BlockInfo] {
        &self.blocks
    }

    /// Returns the aborted IDs. They need not have records.
    pub(crate) fn aborted(&self) -> &IntervalSet {
        &self.aborted
    }

    /// Returns the IDs that were declared lost when the object was written.
    pub(crate) fn lost(&self) -> &IntervalSet {
        &self.lost
    }

    pub(crate) fn producers(&self) -> &ProducerIndex {
        &self.producers
    }

    /// Returns the number of the block that has the record of `id`, or else the next record. It is never a chunk.
    pub(crate) fn block_of(&self, id: MessageId) -> Option<usize> {
        let number = self.blocks.partition_point(|block| block.end <= id);
        (number < self.blocks.len()).then_some(number)
    }

    /// Returns the numbers of the blocks that have the chunks of message `id`. They are none unless it has a large payload.
    pub(crate) fn chunks_of(&self, id: MessageId) -> Range<usize> {
        let end = self.blocks.partition_point(|block| block.end <= id + 1);
        let start = self.block_of(id).map_or(end, |record| record + 1);
        start.min(end)..end
    }

    /// Returns the position of the blocks with these numbers, of which there must be one.
    pub(crate) fn range_of(&self, numbers: Range<usize>) -> Range<u64> {
        self.blocks[numbers.start].bytes.start..self.blocks[numbers.end - 1].bytes.end
    }

    /// Verifies and decodes one block. The result shares no memory with `stored`.
    pub(crate) fn decode_block(&self, number: usize, stored: &[u8]) -> Result<Block, DecodeError> {
        let content = self.cipher.decrypt(number as u64, stored).ok_or(DecodeError::Damaged("block"))?;
        if self.blocks[number].is_chunk {
            return Ok(Block::Chunk(content));
        }
        Ok(Block::Batches(BatchBlock::decode(content).map_err(|_| DecodeError::Damaged("block"))?.batches))
    }

    /// Like [`Self::decode_block`], for the bytes at [`Self::range_of`].
    pub(crate) fn decode_blocks(
        &self,
        numbers: Range<usize>,
        mut stored: &[u8],
    ) -> Result<Vec<Block>, DecodeError> {
        let mut blocks = Vec::with_capacity(numbers.len());
        for number in numbers {
            let Range { start, end } = self.blocks[number].bytes;
            let length = usize::try_from(end - start).unwrap_or(usize::MAX);
            let block = stored.split_off(..length).ok_or(DecodeError::Damaged("block"))?;
            blocks.push(self.decode_block(number, block)?);
        }
        Ok(blocks)
    }

    /// Returns about how much memory this value takes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let ranges = self.aborted.range_count() + self.lost.range_count();
        let ranges_bytes = ranges * 2 * size_of::<Range<u64>>();
        CIPHER_BYTES + size_of_val(self.blocks.as_slice()) + ranges_bytes + self.producers.memory_bytes()
    }
}
