//! Finds the commit times and the timestamps of archived messages.
//!
//! Rows and footers have the highest values of their objects and blocks, so a search normally loads one footer and one block.

use std::ops::Range;

use trunkline_api::batch::header_timestamp_ms;
use trunkline_ordering::store::ArchiveIndex;
use trunkline_types::MessageId;
use trunkline_wire::internal::{ArchivedBatch, CommitTimeRow, Hold, StoreFindTimeResponse};

use super::{Objects, batches_from, ids_of, overlapping, select};
use crate::error::StoreError;
use crate::objects::format::{BlockInfo, ObjectReader};

/// The time by which a search selects messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::read) enum TimeKind {
    /// The commit time. That of a restored message is its original one.
    Commit,
    /// The highest timestamp in the header of the message's batch.
    Timestamp,
}

impl TimeKind {
    fn pick(self, commit_time_ms: u64, timestamp_ms: Option<u64>) -> Option<u64> {
        match self {
            Self::Commit => Some(commit_time_ms),
            Self::Timestamp => timestamp_ms,
        }
    }

    /// Returns the first of `ids` in `batch` whose time is at least `at_ms`.
    fn first_at(self, batch: &ArchivedBatch, ids: Range<MessageId>, at_ms: u64) -> Option<MessageId> {
        let first = ids.start.max(MessageId(batch.first_id));
        match self {
            Self::Commit => (first.0..)
                .zip(commit_times(batch, ids))
                .find(|(_, ms)| *ms >= at_ms)
                .map(|(id, _)| MessageId(id)),
            Self::Timestamp => (first < ids.end && timestamp_ms(batch) >= Some(at_ms)).then_some(first),
        }
    }
}

impl Objects<'_> {
    /// Returns the commit time of the archived message `id`. An ID without a record has that of the next record in its object, or
    /// else the object's highest one.
    pub(in crate::read) async fn commit_time(
        &self,
        archive: &ArchiveIndex,
        id: MessageId,
    ) -> Result<u64, StoreError> {
        let object = archive.object_of(id).ok_or(StoreError::ArchiveIncomplete)?;
        let footer = self.footer(object).await?;
        let Some(number) = footer.value.reader.block_of(id) else { return Ok(object.commit_time_max_ms) };
        let block = self.block(&footer, number).await?;
        let batch = batches_from(&block.value, id).first().ok_or(StoreError::IndexGap)?;
        let id = id.max(MessageId(batch.first_id));
        Ok(commit_times(batch, id..id + 1).first().copied().unwrap_or(batch.commit_time_ms))
    }

    /// Adds the rows and the holds of those of `ids` that are archived to `response`.
    pub(in crate::read) async fn add_time_rows(
        &self,
        archive: &ArchiveIndex,
        ids: Range<MessageId>,
        response: &mut StoreFindTimeResponse,
    ) -> Result<(), StoreError> {
        for (object, ids) in overlapping(archive, ids)? {
            let footer = self.footer(object).await?;
            for (number, _, _) in blocks_of(&footer.value.reader, object.first, ids.clone()) {
                // The reader of these messages may not have finished the block, so its priority stays.
                let block = self.wait(self.rpc.object_cache.block(&footer, number)?).await?;
                for batch in batches_from(&block.value, ids.start)
                    .iter()
                    .take_while(|batch| batch.first_id < ids.end.0)
                {
                    add_row(batch, response);
                }
            }
        }
        Ok(())
    }

    /// Returns the first of the archived `ids` whose time is at least `at_ms`.
    pub(in crate::read) async fn first_at(
        &self,
        archive: &ArchiveIndex,
        ids: Range<MessageId>,
        kind: TimeKind,
        at_ms: u64,
    ) -> Result<Option<MessageId>, StoreError> {
        for (object, ids) in overlapping(archive, ids)? {
            if kind.pick(object.commit_time_max_ms, object.timestamp_max_ms) < Some(at_ms) {
                continue;
            }
            let footer = self.footer(object).await?;
            for (number, info, _) in blocks_of(&footer.value.reader, object.first, ids.clone()) {
                if kind.pick(info.commit_time_max_ms, info.timestamp_max_ms) < Some(at_ms) {
                    continue;
                }
                let block = self.block(&footer, number).await?;
                let mut batches = batches_from(&block.value, ids.start).iter();
                if let Some(id) = batches.find_map(|batch| kind.first_at(batch, ids.clone(), at_ms)) {
                    return Ok(Some(id));
                }
            }
        }
        Ok(None)
    }

    /// Returns the highest timestamp in the headers of the batches that have any of the archived `ids`.
    pub(in crate::read) async fn highest_timestamp(
        &self,
        archive: &ArchiveIndex,
        ids: Range<MessageId>,
    ) -> Result<Option<u64>, StoreError> {
        let mut highest_ms = None;
        for (object, ids) in overlapping(archive, ids.clone())? {
            if ids == object.ids() {
                highest_ms = highest_ms.max(object.timestamp_max_ms);
            }
        }
        // The highest timestamp of an object or a block that is partly in the range is only an upper bound.
        for (object, ids) in overlapping(archive, ids)? {
            if object.timestamp_max_ms <= highest_ms {
                continue;
            }
            let footer = self.footer(object).await?;
            for (number, info, is_whole) in blocks_of(&footer.value.reader, object.first, ids.clone()) {
                if is_whole || info.timestamp_max_ms <= highest_ms {
                    highest_ms = highest_ms.max(info.timestamp_max_ms);
                    continue;
                }
                let block = self.block(&footer, number).await?;
                let batches = batches_from(&block.value, ids.start)
                    .iter()
                    .take_while(|batch| batch.first_id < ids.end.0);
                highest_ms = highest_ms.max(batches.filter_map(timestamp_ms).max());
            }
        }
        Ok(highest_ms)
    }
}

/// Returns the blocks of batches that may have any of `ids`, each with its number and with whether it has no other ID. `first` is the
/// first ID of the object.
fn blocks_of(
    reader: &ObjectReader,
    first: MessageId,
    ids: Range<MessageId>,
) -> Vec<(usize, &BlockInfo, bool)> {
    let (blocks, mut found) = (reader.blocks(), Vec::new());
    for number in reader.block_of(ids.start).unwrap_or(blocks.len())..blocks.len() {
        let (block, start) =
            (&blocks[number], number.checked_sub(1).map_or(first, |before| blocks[before].end));
        if start >= ids.end {
            break;
        }
        if !block.is_chunk {
            found.push((number, block, ids.start <= start && block.end <= ids.end));
        }
    }
    found
}

fn timestamp_ms(batch: &ArchivedBatch) -> Option<u64> {
    header_timestamp_ms(&batch.batch.as_ref()?.batch.as_ref()?.records)
}

/// Returns the commit time of each message of `batch` that has one of `ids`.
fn commit_times(batch: &ArchivedBatch, ids: Range<MessageId>) -> Vec<u64> {
    let selected = select(batch, ids);
    let runs = selected.batch.as_ref().and_then(|stored| stored.property_runs().ok()).unwrap_or_default();
    let time_of = |offset: u32| {
        let run = runs.get(runs.partition_point(|(offsets, _)| offsets.end <= offset));
        let restored = run.and_then(|(_, properties)| properties.restored.as_ref());
        restored.map_or(batch.commit_time_ms, |restored| restored.commit_time_ms)
    };
    selected.selected().flatten().map(time_of).collect()
}

/// Extends the rows and the holds of `response` to the next batch.
fn add_row(batch: &ArchivedBatch, response: &mut StoreFindTimeResponse) {
    let ArchivedBatch { first_id, commit_time_ms, hold_ended_ms: ended_ms, .. } = *batch;
    if commit_time_ms > 0 && response.rows.last().is_none_or(|row| row.commit_time_ms != commit_time_ms) {
        response.rows.push(CommitTimeRow { first_id, commit_time_ms });
    }
    let end_id = ids_of(batch).end.0;
    match response.holds.last_mut() {
        _ if ended_ms == 0 => {}
        Some(last) if (last.end_id, last.ended_ms) == (first_id, ended_ms) => last.end_id = end_id,
        _ => response.holds.push(Hold { first_id, end_id, ended_ms }),
    }
}

#[cfg(test)]
mod tests {
    use trunkline_wire::internal::{SelectedBatch, StoredBatch};

    use super::*;

    #[test]
    fn batches_with_equal_times_share_a_row_and_a_hold() {
        let mut response = StoreFindTimeResponse::default();
        for (first_id, commit_time_ms, hold_ended_ms) in
            [(1, 0, 0), (3, 50, 90), (5, 50, 90), (7, 60, 0), (9, 60, 90)]
        {
            let batch = Some(SelectedBatch::whole(StoredBatch { count: 2, ..StoredBatch::default() }));
            add_row(&ArchivedBatch { first_id, batch, commit_time_ms, hold_ended_ms }, &mut response);
        }
        let rows = Vec::from_iter(response.rows.iter().map(|row| (row.first_id, row.commit_time_ms)));
        assert_eq!(rows, [(3, 50), (7, 60)]);
        let holds =
            Vec::from_iter(response.holds.iter().map(|hold| (hold.first_id..hold.end_id, hold.ended_ms)));
        assert_eq!(holds, [(3..7, 90), (9..11, 90)]);
    }
}
