//! Finds a topic's messages in a batch. Its other records have no entry in the index, because they were discarded.

use std::borrow::Cow;
use std::ops::Range;

use smallvec::SmallVec;
use trunkline_api::Message as _;
use trunkline_ordering::store::{IndexRun, LogNo};
use trunkline_ports::{Storage, StorageError};
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{ChunkedPayload, SelectedBatch, StoredBatch};

use crate::disk::log_batch::LogBatch;
use crate::disk::rows::{self, ROWS_MAX};

/// The records of one batch that have consecutive IDs. A cached batch is borrowed, so measuring it touches only its header.
#[derive(Debug)]
pub(crate) struct Selection<'a> {
    log: LogNo,
    batch: Cow<'a, LogBatch>,
    ids: Range<MessageId>,
    /// As in [`SelectedBatch::ranges`].
    ranges: SmallVec<[u32; 2]>,
}

impl<'a> Selection<'a> {
    /// Selects the longest prefix of `ids` that lies in `batch`, which belongs to `log`. `find` returns the index
    /// run of an ID. Returns `None` if the prefix is empty.
    pub(crate) fn new(
        log: LogNo,
        batch: Cow<'a, LogBatch>,
        ids: Range<MessageId>,
        find: impl Fn(MessageId) -> Option<IndexRun>,
    ) -> Option<Self> {
        let mut selection = Self { log, batch, ids: ids.start..ids.start, ranges: SmallVec::new() };
        selection.extend(ids.end, find);
        (!selection.ranges.is_empty()).then_some(selection)
    }

    fn extend(&mut self, end: MessageId, find: impl Fn(MessageId) -> Option<IndexRun>) {
        while self.may_continue(end)
            && let Some(run) = find(self.ids.end).filter(|run| self.has(run, self.ids.end))
        {
            let seq = run.seq_of(self.ids.end);
            let count = (run.end().min(end) - self.ids.end).min(self.batch.end() - seq);
            let (from, to) = (self.batch.offset_of(seq), self.batch.offset_of(seq + count));
            match self.ranges.last_mut() {
                Some(last) if *last == from => *last = to,
                _ => self.ranges.extend([from, to]),
            }
            self.ids.end += count;
        }
    }

    /// Returns whether the batch could have further messages below the ID `end`.
    fn may_continue(&self, end: MessageId) -> bool {
        self.ids.end < end && self.ranges.last() != Some(&self.batch.stored.count)
    }

    /// Returns whether the message `id` of `run` is in the batch.
    fn has(&self, run: &IndexRun, id: MessageId) -> bool {
        run.log == self.log && self.batch.sequences().contains(&run.seq_of(id))
    }

    /// Returns the ID after the last selected message.
    pub(crate) fn end(&self) -> MessageId {
        self.ids.end
    }

    /// Returns the encoded records of the whole batch.
    pub(crate) fn records(&self) -> &[u8] {
        &self.batch.stored.records
    }

    /// Returns the bytes that the batch counts toward the limit of a read, for which the reader must decompress it.
    pub(crate) fn read_bytes(&self) -> usize {
        self.batch.stored.encoded_len().max(self.batch.stored.uncompressed_bytes as usize)
    }

    /// Returns the bytes that the selected messages add to the size of their topic, with their large payload.
    ///
    /// A batch's discarded records count toward its messages, because they stay on disk as long as those. Records before
    /// the selection are left out only if the previous message is among them.
    pub(crate) fn stored_bytes(&self, find: impl Fn(MessageId) -> Option<IndexRun>) -> u64 {
        let (stored, previous) = (&self.batch.stored, self.ids.start - 1);
        let is_rest = stored.count > 1 && find(previous).is_some_and(|run| self.has(&run, previous));
        stored_bytes_from(stored, if is_rest { self.ranges[0] } else { 0 })
    }
}

/// Returns the bytes that the records of `batch` from `offset` on add to the size of their topic, with their large payload.
pub(crate) fn stored_bytes_from(batch: &StoredBatch, offset: u32) -> u64 {
    if batch.count == 1 {
        return batch.stored_bytes() + ChunkedPayload::from_batch(batch).map_or(0, |large| large.bytes);
    }
    batch.stored_bytes_of(offset..batch.count)
}

impl From<Selection<'_>> for SelectedBatch {
    fn from(selection: Selection<'_>) -> Self {
        Self { batch: Some(selection.batch.into_owned().stored), ranges: selection.ranges.into_vec() }
    }
}

/// A part of a topic's index, which is extended from disk if it ends inside a batch.
pub(crate) struct IndexPage<'a> {
    storage: &'a dyn Storage,
    topic: TopicId,
    /// The first ID that is not readable.
    end: MessageId,
    runs: Vec<IndexRun>,
}

impl<'a> IndexPage<'a> {
    /// `runs` must be in ascending order. Messages from the ID `end` on are never selected.
    pub(crate) fn new(storage: &'a dyn Storage, topic: TopicId, end: MessageId, runs: Vec<IndexRun>) -> Self {
        Self { storage, topic, end, runs }
    }

    /// Returns the run of the message `id`, if the page has it.
    pub(crate) fn find(&self, id: MessageId) -> Option<IndexRun> {
        self.runs.get(self.runs.partition_point(|run| run.end() <= id)).filter(|run| run.first <= id).copied()
    }

    /// Selects the messages of `batch` from the ID `from` on. Returns `None` if that message is not in the batch.
    pub(crate) async fn select(
        &mut self,
        log: LogNo,
        batch: LogBatch,
        from: MessageId,
    ) -> Result<Option<Selection<'static>>, StorageError> {
        let Some(mut selection) = Selection::new(log, Cow::Owned(batch), from..self.end, |id| self.find(id))
        else {
            return Ok(None);
        };
        while selection.may_continue(self.end) && self.find(selection.end()).is_none() {
            let next = selection.end();
            let runs = rows::index_runs(self.storage, self.topic, next, self.end, ROWS_MAX).await?;
            self.runs.retain(|run| run.end() <= next);
            self.runs.extend(runs.into_iter().filter(|run| run.end() > next));
            selection.extend(self.end, |id| self.find(id));
            if selection.end() == next {
                break;
            }
        }
        Ok(Some(selection))
    }
}

#[cfg(test)]
mod tests {
    use trunkline_ports::Batch;
    use trunkline_testkit::MemoryStorage;
    use trunkline_types::Sequence;

    use super::*;
    use crate::disk::keys;
    use crate::disk::log_batch::test_batch;

    const TOPIC: TopicId = TopicId(1 << 16);

    /// Returns an index in which the batch 11..21 has the IDs 3..9, and duplicates at its start, middle and end.
    fn runs() -> Vec<IndexRun> {
        let run = |(first, seq, count)| IndexRun {
            first: MessageId(first),
            log: LogNo(1),
            seq: Sequence(seq),
            count,
        };
        [(1, 9, 2), (3, 12, 2), (5, 14, 1), (6, 17, 3), (9, 21, 5)].map(run).to_vec()
    }

    #[tokio::test]
    async fn selects_the_messages_of_one_batch() {
        let (storage, mut rows) = (MemoryStorage::new(), Batch::new());
        runs()
            .iter()
            .for_each(|run| rows.put(keys::INDEX, keys::id_key(TOPIC, run.first), keys::index_value(run)));
        storage.write(rows).await.unwrap();
        let batch = test_batch(TOPIC, 11, 10, 100);
        let (whole, rest) = (batch.stored.stored_bytes(), batch.stored.stored_bytes_of(2..10));
        for (from, end, expected) in [
            (3, 99, Some((vec![1, 4, 6, 9], 9, whole))),
            (4, 7, Some((vec![2, 4, 6, 7], 7, rest))),
            (2, 99, None),
        ] {
            // The page ends inside the batch.
            let mut index = IndexPage::new(&storage, TOPIC, MessageId(end), runs()[..2].to_vec());
            let selection = index.select(LogNo(1), batch.clone(), MessageId(from)).await.unwrap();
            let found = selection
                .map(|found| (found.ranges.to_vec(), found.end().0, found.stored_bytes(|id| index.find(id))));
            assert_eq!(found, expected, "from {from}");
        }
    }
}
