//! Reads consecutive IDs of a partition, with all that an object records about them.
//!
//! [`local`] reads them from this store's disk, and [`archived`] from an object. Both verify every batch and chunk.

mod archived;
mod local;

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use trunkline_types::archive::ArchivedObject;
use trunkline_types::{IntervalSet, MessageId};
use trunkline_wire::internal::{ArchivedBatch, ChunkedPayload, SelectedBatch};

use self::archived::ArchivedReader;
use self::local::LocalReader;
use crate::archive::context::ArchiveContext;
use crate::archive::error::UploadError;
use crate::disk::selection::stored_bytes_from;
use crate::mailbox::input::LocalPartition;

/// The content of consecutive IDs in an object: one batch, or a range without records.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "almost all are batches")]
pub(super) enum Content {
    /// `chunks` are those of a large payload.
    Batch { batch: ArchivedBatch, chunks: Vec<Bytes> },
    /// This many IDs have no records, because a recovery has skipped them or has lost them with their datacenter.
    Skipped(u64),
    /// This many IDs are declared lost.
    Lost(u64),
}

impl Content {
    fn batch(batch: ArchivedBatch) -> Self {
        Self::Batch { batch, chunks: Vec::new() }
    }

    fn count(&self) -> u64 {
        match self {
            Self::Batch { batch, .. } => batch.batch.as_ref().map_or(0, SelectedBatch::count),
            Self::Skipped(count) | Self::Lost(count) => *count,
        }
    }
}

/// The next part of an object.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) content: Content,
    /// Those of its IDs that are aborted.
    pub(super) aborted: Vec<Range<MessageId>>,
}

/// The result of one read. Its contents have consecutive IDs, and no chunks yet.
#[derive(Debug, Default)]
struct Page {
    first: MessageId,
    contents: VecDeque<Content>,
    /// Covers at least the IDs of `contents`.
    aborted: IntervalSet,
}

enum Reader<'a> {
    Local(LocalReader<'a>),
    Archived(Box<ArchivedReader<'a>>),
}

/// A sequence of entries.
pub(super) struct Source<'a> {
    reader: Reader<'a>,
    /// The remaining IDs. The last entry can extend beyond them, up to `below_max`.
    ids: Range<MessageId>,
    below_max: MessageId,
    page: Page,
    /// Whether the first ID follows a trim, which can have split its batch.
    follows_trim: bool,
    has_started: bool,
}

impl<'a> Source<'a> {
    /// Starts to read the batches that have any of `ids`, and that end at or below `below_max`. They must be either all local, or
    /// all in the first object of `partition`. The reads fail once the partition has used up `serial`.
    pub(super) fn new(
        context: &'a ArchiveContext,
        partition: &LocalPartition,
        serial: u64,
        ids: Range<MessageId>,
        below_max: MessageId,
    ) -> Result<Self, UploadError> {
        if ids.is_empty() || partition.next_serial > serial {
            return Err(UploadError::Overtaken);
        }
        let (reader, whole_from) = if ids.start >= partition.ids.start {
            (Reader::Local(LocalReader::new(context, partition, serial)), partition.archived_below())
        } else {
            let covers = |object: &ArchivedObject| object.first <= ids.start && below_max <= object.end;
            let object = partition.first_object.filter(covers).ok_or(UploadError::Overtaken)?;
            (Reader::Archived(Box::new(ArchivedReader::new(context, partition.topic, object))), object.first)
        };
        let follows_trim = ids.start > whole_from.max(MessageId::FIRST);
        // An open transaction can still be aborted.
        let below_max = below_max.min(partition.ids.end);
        Ok(Self { reader, ids, below_max, page: Page::default(), follows_trim, has_started: false })
    }

    /// Returns the first ID of the entry that [`Self::peek_bytes`] has found. The first entry follows any IDs that have expired.
    pub(super) fn next_id(&self) -> MessageId {
        self.ids.start
    }

    /// Returns the bytes that the next entry adds to the size of its partition, or `None` if there is none.
    pub(super) async fn peek_bytes(&mut self) -> Result<Option<u64>, UploadError> {
        if self.ids.is_empty() {
            return Ok(None);
        }
        if self.page.contents.is_empty() {
            self.page = match &mut self.reader {
                Reader::Local(reader) => reader.read(self.ids.clone()).await?,
                Reader::Archived(reader) => reader.read(self.ids.start).await?,
            };
            if self.page.first > self.ids.start {
                if self.has_started {
                    return Err(UploadError::Overtaken);
                }
                self.ids.start = self.page.first;
                self.follows_trim = true;
            }
        }
        let room = self.below_max.saturating_since(self.ids.start);
        let next = self.page.contents.front_mut().expect("a read returns an entry");
        if let Content::Skipped(count) | Content::Lost(count) = next {
            *count = room.min(*count);
        }
        if !(1..=room).contains(&next.count()) {
            return Ok(None);
        }
        let Content::Batch { batch: ArchivedBatch { batch: Some(selected), .. }, .. } = &*next else {
            return Ok(Some(0));
        };
        // Discarded records count toward the messages of their batch, and trimmed ones do not.
        let offset = selected.ranges.first().filter(|_| self.follows_trim).copied().unwrap_or(0);
        Ok(Some(selected.batch.as_ref().map_or(0, |stored| stored_bytes_from(stored, offset))))
    }

    /// Returns the entry that [`Self::peek_bytes`] has just found, and reads its large payload.
    pub(super) async fn take(&mut self) -> Result<Entry, UploadError> {
        let mut content = self.page.contents.pop_front().expect("an entry was found");
        let ids = self.ids.start..self.ids.start + content.count();
        if let Content::Batch { batch, chunks } = &mut content
            && let Some(payload) = large_payload(batch)
        {
            let read = match &mut self.reader {
                Reader::Local(reader) => reader.read_payload(ids.start, &payload).await?,
                Reader::Archived(reader) => Some(reader.read_payload(ids.start).await?),
            };
            match read {
                Some(read) => *chunks = read,
                None => content = Content::Lost(1),
            }
        }
        self.ids.start = ids.end;
        self.follows_trim = false;
        self.has_started = true;
        self.page.aborted.remove_below(ids.start.0);
        let aborted = self.page.aborted.iter().take_while(|range| range.start < ids.end.0);
        let aborted =
            aborted.map(|range| MessageId(range.start)..MessageId(range.end).min(ids.end)).collect();
        Ok(Entry { content, aborted })
    }
}

fn large_payload(batch: &ArchivedBatch) -> Option<ChunkedPayload> {
    let stored = batch.batch.as_ref()?.batch.as_ref().filter(|stored| stored.count == 1)?;
    ChunkedPayload::from_batch(stored).ok()
}

/// Deselects the records below the ID `from`. Returns `None` if none remains.
fn without_ids_below(mut batch: ArchivedBatch, from: u64) -> Option<ArchivedBatch> {
    let selected = batch.batch.as_mut()?;
    let (mut excess, mut ranges) = (u32::try_from(from.saturating_sub(batch.first_id)).ok()?, Vec::new());
    for offsets in selected.selected() {
        let removed = excess.min(offsets.end - offsets.start);
        excess -= removed;
        if offsets.start + removed < offsets.end {
            ranges.extend([offsets.start + removed, offsets.end]);
        }
    }
    selected.ranges = ranges;
    (!selected.ranges.is_empty()).then(|| ArchivedBatch { first_id: batch.first_id.max(from), ..batch })
}

#[cfg(test)]
mod tests {
    use trunkline_wire::internal::StoredBatch;

    use super::*;

    #[test]
    fn trim_can_split_a_batch_that_has_duplicates() {
        let stored = Some(StoredBatch { count: 10, ..StoredBatch::default() });
        let selected = SelectedBatch { batch: stored, ranges: vec![1, 4, 6, 9] };
        let batch = ArchivedBatch { first_id: 20, batch: Some(selected), ..ArchivedBatch::default() };
        let rest = |from| {
            without_ids_below(batch.clone(), from).map(|rest| (rest.first_id, rest.batch.unwrap().ranges))
        };
        assert_eq!(rest(5), Some((20, vec![1, 4, 6, 9])));
        assert_eq!(rest(22), Some((22, vec![3, 4, 6, 9])));
        assert_eq!(rest(23), Some((23, vec![6, 9])));
        assert_eq!([rest(26), rest(1 << 40)], [None, None]);
    }
}
