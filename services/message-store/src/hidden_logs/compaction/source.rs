//! Reads the messages of a partition from this store, with their IDs and commit times.

use std::ops::Range;

use tokio::task::yield_now;
use trunkline_api::v1::Compression;
use trunkline_types::limits::READ_AHEAD_MESSAGES_MAX;
use trunkline_types::{IntervalSet, MessageId, TopicId};
use trunkline_wire::convert::{KeptId, OpenedBatch, StoredMessage};
use trunkline_wire::internal::{
    CommitTimeRow, ReadRequest, ReadResponse, RecordProperties, SelectedBatch, StoreFindTimeRequest,
};

use crate::error::StoreError;
use crate::hidden_logs::compaction::budget::is_paced;
use crate::hidden_logs::compaction::entry::Deletes;
use crate::hidden_logs::compaction::index::Indexed;
use crate::read::times;
use crate::rpc_context::RpcContext;

/// The size in bytes of one read, without compression.
pub(super) const PAGE_BYTES: u64 = 1 << 20;
/// The same within the budget.
const PACED_PAGE_BYTES: u64 = 256 << 10;
/// The estimated bytes that a record takes besides its key, value and headers.
pub(super) const RECORD_OVERHEAD_BYTES: u64 = 12;

/// The messages of one batch. All their times are resolved.
pub(super) struct SourceBatch {
    pub(super) opened: OpenedBatch,
    pub(super) compression: Compression,
    /// The offset in the batch and the identity of each message.
    pub(super) messages: Vec<(u32, KeptId)>,
    is_compacted: bool,
}

impl SourceBatch {
    /// Removes the placeholders of aborted records, and adds their IDs to `ids`.
    fn remove_aborted(&mut self, ids: &mut IntervalSet) {
        let opened = &self.opened;
        if opened.shared_properties().is_none_or(RecordProperties::is_aborted) {
            for (_, kept) in
                self.messages.extract_if(.., |(offset, _)| opened.properties(*offset).is_aborted())
            {
                ids.insert(kept.id.0..kept.id.0 + 1);
            }
        }
    }

    /// Returns whether the message at `offset` was redriven before the topic became compacted. Its recipient may still need it,
    /// but it must not replace a newer value of its key.
    pub(super) fn is_hidden_copy(&self, offset: u32) -> bool {
        self.opened.properties(offset).is_hidden_copy(self.is_compacted)
    }

    /// Returns the message at `offset` as a compacted log stores it.
    pub(super) fn message(&self, offset: u32) -> StoredMessage {
        if self.is_compacted { self.opened.message(offset) } else { self.opened.message_to_compact(offset) }
    }
}

/// The result of one read.
pub(super) struct Page {
    pub(super) batches: Vec<SourceBatch>,
    /// IDs that are declared lost. A page has either these or batches.
    pub(super) lost: Range<u64>,
    /// The aborted IDs, including those that have a placeholder. `batches` omits them.
    pub(super) aborted: IntervalSet,
    /// The ID at which the next read starts.
    pub(super) next: MessageId,
    /// Whether `next` is readable already.
    pub(super) has_more: bool,
    pub(super) compacted_below: MessageId,
}

impl Page {
    pub(super) fn indexed(&self) -> impl Iterator<Item = Indexed<'_>> {
        self.batches.iter().flat_map(|batch| {
            batch.messages.iter().map(move |&(offset, kept)| {
                let (records, properties) = (batch.opened.records(), batch.opened.properties(offset));
                let (record, large) = (records.get(offset), properties.large.as_ref());
                let deletes = match properties.expire_time_ms {
                    _ if record.value.is_none() && large.is_none() => Deletes::Always,
                    0 => Deletes::Never,
                    ms => Deletes::AtMs(ms),
                };
                let bytes = records.size(offset) as u64 + large.map_or(0, |large| large.bytes);
                let key = record.key.filter(|_| !batch.is_hidden_copy(offset));
                Indexed { id: kept.id, key, bytes: bytes + RECORD_OVERHEAD_BYTES, deletes }
            })
        })
    }
}

/// Reads from `from`, or from the first ID that has not expired. Without `with_times`, commit times can be 0.
pub(super) async fn read(
    rpc: &RpcContext,
    topic: TopicId,
    from: MessageId,
    with_times: bool,
) -> Result<Page, StoreError> {
    let max_bytes = if is_paced() { PACED_PAGE_BYTES } else { PAGE_BYTES };
    let request = ReadRequest { topic_id: topic.0, from: from.0, max_bytes, ..ReadRequest::default() };
    let mut response = rpc.read_local(request).await?;
    let (first, count) = (response.first_id.max(from.0), response.count());
    let next = (first + count + response.aborted + u64::from(response.lost)).max(response.next_id);
    let has_more = next <= response.watermark;
    if next == from.0 && has_more {
        return Err(StoreError::MessageNotFound(from));
    }
    let mut rows = Vec::new();
    if response.next_id == 0 && count > 0 && (with_times || has_unresolved_times(&response)) {
        let query = StoreFindTimeRequest {
            topic_id: topic.0,
            id: first,
            rows_until: first + count - 1,
            ..Default::default()
        };
        let found = times::find(rpc, &query).await?;
        if !response.resolve_times(&found.rows, &found.holds) {
            return Err(StoreError::MessageNotFound(from));
        }
        rows = found.rows;
    }
    let (mut batches, mut id) = (Vec::with_capacity(response.batches.len()), first);
    let mut aborted = IntervalSet::new();
    aborted.insert(next - response.aborted..next);
    for selected in &response.batches {
        let mut batch = open(selected, (response.next_id == 0).then_some(id), &rows)?;
        batch.remove_aborted(&mut aborted);
        id += selected.count();
        batches.push(batch);
    }
    // Opening the batches and processing their messages each take a slice of time.
    yield_now().await;
    // A lost batch of the compacted log can cover long gaps, which had no messages.
    let lost =
        if response.lost { first.max(next.saturating_sub(READ_AHEAD_MESSAGES_MAX))..next } else { 0..0 };
    Ok(Page {
        batches,
        lost,
        aborted,
        next: MessageId(next),
        has_more,
        compacted_below: MessageId(response.compacted_below),
    })
}

fn has_unresolved_times(response: &ReadResponse) -> bool {
    let batches = response.batches.iter().filter_map(|selected| selected.batch.as_ref());
    let mut runs = batches.flat_map(|batch| batch.property_runs().unwrap_or_default());
    runs.any(|(_, properties)| properties.has_unresolved_times(response.first_id < response.held_below))
}

/// `first_id` is the ID of the first selected record, or `None` for a batch of the compacted log.
fn open(
    selected: &SelectedBatch,
    first_id: Option<u64>,
    rows: &[CommitTimeRow],
) -> Result<SourceBatch, StoreError> {
    let batch = selected.batch.as_ref().ok_or(StoreError::RecordUnreadable)?;
    let (opened, offsets) = (batch.open()?, selected.selected().flatten());
    let messages = if let Some(first_id) = first_id {
        let identify = |(offset, id): (u32, u64)| {
            let row = rows[..rows.partition_point(|row| row.first_id <= id)].last();
            let original =
                opened.properties(offset).restored.as_ref().map(|restored| restored.commit_time_ms);
            let commit_time_ms = original.or(row.map(|row| row.commit_time_ms)).unwrap_or(0);
            (offset, KeptId { id: MessageId(id), commit_time_ms })
        };
        offsets.zip(first_id..).map(identify).collect()
    } else {
        let kept = batch.kept_ids()?.kept;
        offsets.map(|offset| (offset, kept[offset as usize])).collect()
    };
    let is_compressed = batch.records.len() < batch.uncompressed_bytes as usize;
    let compression = if is_compressed { batch.verify()?.compression() } else { Compression::Unspecified };
    Ok(SourceBatch { opened, compression, messages, is_compacted: first_id.is_none() })
}

/// Returns the ID of the first message of a read, or `None` if it has no message.
pub(super) fn first_id(response: &ReadResponse) -> Result<Option<MessageId>, StoreError> {
    let Some(selected) = response.batches.first() else { return Ok(None) };
    if response.next_id == 0 {
        return Ok(Some(MessageId(response.first_id)));
    }
    let kept = selected.batch.as_ref().ok_or(StoreError::RecordUnreadable)?.kept_ids()?.kept;
    Ok(selected.selected().flatten().next().map(|offset| kept[offset as usize].id))
}
