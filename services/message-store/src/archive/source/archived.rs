//! Reads messages from an object that is being replaced. It bypasses the cache of the readers.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use trunkline_types::archive::ArchivedObject;
use trunkline_types::{IntervalSet, MessageId, TopicId};
use trunkline_wire::internal::SelectedBatch;

use super::{Content, Page, without_ids_below};
use crate::archive::context::ArchiveContext;
use crate::archive::error::UploadError;
use crate::objects::format::{Block, ObjectReader};

/// The number of blocks in one request.
const READ_BLOCKS: usize = 16;

pub(super) struct ArchivedReader<'a> {
    context: &'a ArchiveContext,
    topic: TopicId,
    object: ArchivedObject,
    index: Option<Arc<ObjectReader>>,
    /// The blocks that have been read ahead, with their numbers.
    ahead: VecDeque<(usize, Block)>,
}

impl<'a> ArchivedReader<'a> {
    pub(super) fn new(context: &'a ArchiveContext, topic: TopicId, object: ArchivedObject) -> Self {
        Self { context, topic, object, index: None, ahead: VecDeque::new() }
    }

    /// Reads from the ID `from`, which must be in the object, to the end of the next block.
    pub(super) async fn read(&mut self, from: MessageId) -> Result<Page, UploadError> {
        let index = self.index().await?;
        let (mut contents, mut next) = (VecDeque::new(), from.0);
        match index.block_of(from) {
            Some(number) => {
                let Block::Batches(batches) = self.block(&index, number).await? else {
                    unreachable!("the block of an ID is never a chunk");
                };
                for batch in batches.into_iter().filter_map(|batch| without_ids_below(batch, from.0)) {
                    add_gap(&mut contents, next..batch.first_id, index.lost());
                    next = batch.first_id + batch.batch.as_ref().map_or(0, SelectedBatch::count);
                    contents.push_back(Content::batch(batch));
                }
            }
            None => {
                add_gap(&mut contents, next..self.object.end.0, index.lost());
                next = self.object.end.0;
            }
        }
        let overlapping = index.aborted().iter().skip_while(|ids| ids.end <= from.0);
        Ok(Page { first: from, contents, aborted: overlapping.take_while(|ids| ids.start < next).collect() })
    }

    /// Reads the chunks of message `id`.
    pub(super) async fn read_payload(&mut self, id: MessageId) -> Result<Vec<Bytes>, UploadError> {
        let (index, mut chunks) = (self.index().await?, Vec::new());
        for number in index.chunks_of(id) {
            let Block::Chunk(chunk) = self.block(&index, number).await? else {
                unreachable!("the blocks after a record with the same end are chunks");
            };
            chunks.push(chunk);
        }
        Ok(chunks)
    }

    async fn index(&mut self) -> Result<Arc<ObjectReader>, UploadError> {
        if let Some(index) = &self.index {
            return Ok(index.clone());
        }
        let index = self.context.rpc.locations.read_footer(self.topic, &self.object).await?;
        Ok(self.index.insert(Arc::new(index)).clone())
    }

    /// Returns a block. Each call must ask for a higher number.
    async fn block(&mut self, index: &ObjectReader, number: usize) -> Result<Block, UploadError> {
        self.ahead.retain(|(ahead, _)| *ahead >= number);
        if self.ahead.is_empty() {
            let numbers = number..index.blocks().len().min(number + READ_BLOCKS);
            let range = index.range_of(numbers.clone());
            self.context.limits.pace(range.end - range.start).await;
            let decode = |stored: Bytes| index.decode_blocks(numbers.clone(), &stored);
            let blocks = self.context.rpc.locations.read(self.object.name(self.topic), range, decode).await?;
            self.ahead = numbers.zip(blocks).collect();
        }
        Ok(self.ahead.pop_front().expect("the block has been read").1)
    }
}

/// Adds IDs that have no records. They are either `lost`, or else skipped.
fn add_gap(contents: &mut VecDeque<Content>, ids: Range<u64>, lost: &IntervalSet) {
    if ids.is_empty() {
        return;
    }
    let mut next = ids.start;
    for skipped in lost.gaps(ids.clone()) {
        contents.extend((next < skipped.start).then(|| Content::Lost(skipped.start - next)));
        contents.push_back(Content::Skipped(skipped.end - skipped.start));
        next = skipped.end;
    }
    contents.extend((next < ids.end).then(|| Content::Lost(ids.end - next)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_keeps_lost_and_skipped_ids_apart() {
        let (mut contents, lost) = (VecDeque::new(), [1..3, 5..6, 9..20].into_iter().collect());
        add_gap(&mut contents, 2..11, &lost);
        assert_eq!(format!("{contents:?}"), "[Lost(1), Skipped(2), Lost(1), Skipped(3), Lost(2)]");
    }
}
