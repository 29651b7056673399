//! Finds batches by the timestamps of their records, which producers choose and which need not ascend.
//!
//! A row has the highest timestamp of a block of IDs. The worker writes it from the cache, as messages become readable. A
//! lookup reads the IDs that have no row, and adds their rows. An ID always refers to the same batch (I3), so rows may
//! overlap or be missing, and stores do not copy them.

use std::ops::Range;

use rustc_hash::FxHashMap;
use trunkline_api::batch::header_timestamp_ms;
use trunkline_ordering::store::ArchiveIndex;
use trunkline_types::compaction::Compaction;
use trunkline_types::limits::READ_RESPONSE_BYTES_MAX;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{FindTimestampRequest, FindTimestampResponse, ReadRequest, ReadResponse};

use crate::disk::keys;
use crate::disk::rows::{self, RowScanner};
use crate::disk::timestamps::TimestampBlock;
use crate::error::StoreError;
use crate::mailbox::input::{PartitionView, ReadInput};
use crate::read::archived::times::TimeKind;
use crate::read::archived::{Objects, state_of};
use crate::read::cold;
use crate::read::compacted::CompactedLog;
use crate::rpc_context::RpcContext;
use crate::state::StoreState;

/// The incomplete last block of each topic that has had new messages since the store started.
#[derive(Debug, Default)]
pub(super) struct OpenBlocks(FxHashMap<TopicId, TimestampBlock>);

impl OpenBlocks {
    /// Adds the messages that have become readable. If they are not cached, it starts a block after them.
    pub(super) fn on_readable(&mut self, store: &mut StoreState, id: TopicId) {
        let Some(topic) = store.catalog.topic(id).filter(|_| !id.is_delay_log()) else { return };
        let (end, mut full) = (topic.watermark() + 1, Vec::new());
        let block = self.0.entry(id).or_insert_with(|| TimestampBlock::new(end));
        while block.ids.end < end {
            match store.select_cached(topic, block.ids.end) {
                Some(selection) => block.add(selection.end(), selection.records(), selection.read_bytes()),
                None => *block = TimestampBlock::new(end),
            }
            full.extend(block.take_full());
        }
        full.iter().for_each(|block| save(store, id, block));
    }

    pub(super) fn forget(&mut self, id: TopicId) {
        self.0.remove(&id);
    }
}

/// Adds the row of `block` to the next write, unless no purge would delete it any more.
pub(super) fn save(store: &mut StoreState, id: TopicId, block: &TimestampBlock) {
    if store.catalog.topic(id).is_some_and(|topic| !topic.deleted && topic.earliest() < block.ids.end) {
        store.batcher.edit_batch(|batch| block.put(id, batch));
    }
}

/// Handles a `FIND_TIMESTAMP` call.
pub(crate) async fn find(
    rpc: &RpcContext,
    request: &FindTimestampRequest,
) -> Result<FindTimestampResponse, StoreError> {
    let topic = TopicId(request.topic_id);
    let objects = Objects::new(rpc, topic, Some(rpc.archive_deadline()));
    loop {
        let view = rpc.partition(topic).await?;
        let found = find_in(rpc, objects, view.as_ref(), request).await;
        // An upload, a replacement or a trim can have removed the messages that the search was reading.
        let before = state_of(view.as_ref().and_then(|view| view.archive.as_ref()));
        if found.is_ok() || state_of(rpc.archive_index(topic).await?.as_ref()) == before {
            return found;
        }
    }
}

async fn find_in(
    rpc: &RpcContext,
    objects: Objects<'_>,
    view: Option<&PartitionView>,
    request: &FindTimestampRequest,
) -> Result<FindTimestampResponse, StoreError> {
    let topic = TopicId(request.topic_id);
    let (earliest, compaction) =
        view.map_or((MessageId::FIRST, None), |view| (view.earliest, view.compaction));
    let (mut from, to) = (MessageId(request.from).max(earliest), MessageId(request.to));
    let log = compaction.map(|compaction| CompactedLog::new(rpc, topic, compaction));
    let archive =
        view.and_then(|view| view.archive.as_deref()).filter(|archive| archive.state().ids().contains(&from));
    let archived = archive.map(|archive| (objects, archive, from..to));
    from = archive.map_or(from, |archive| archive.state().below);
    let mut parts = Vec::new();
    if let Some((log, compaction)) = log.as_ref().zip(compaction)
        && from < compaction.below.min(to)
    {
        parts.push((topic.compacted_log(), log.position_of(from).await?..log.position_of(to).await?));
        from = compaction.below;
    }
    parts.push((topic, from..to));
    let mut search = Search { rpc, topic, archived, at_least_ms: request.at_least_ms, highest_ms: None };
    let mut found = search.run_parts(&parts).await?;
    if search.at_least_ms.is_none() && search.highest_ms.is_some() {
        search.at_least_ms = search.highest_ms;
        // The batch can have expired since the first pass.
        found = Some(search.run_parts(&parts).await?.ok_or(StoreError::NotIndexed(from))?);
    }
    if let Some((log, position)) = log.zip(found).filter(|_| search.topic != topic) {
        found = Some(log.id_at(position).await?);
    }
    // The search takes the positions that a later compaction has trimmed for expired.
    let positions = |compaction: Option<Compaction>| compaction.map(|compaction| compaction.end_position);
    if compaction.is_some() && positions(rpc.compaction(topic).await?) != positions(compaction) {
        return Err(StoreError::NotIndexed(from));
    }
    Ok(FindTimestampResponse { id: found.map_or(0, |id| id.0) })
}

/// The rows that a read of some IDs adds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewRows {
    /// The IDs have a row.
    None,
    /// The IDs are the last ones, so their last block can still grow.
    FullBlocks,
    All,
}

/// A pass over a range of IDs.
struct Search<'a> {
    rpc: &'a RpcContext,
    topic: TopicId,
    /// The archive and the IDs, if the pass starts with archived ones.
    archived: Option<(Objects<'a>, &'a ArchiveIndex, Range<MessageId>)>,
    /// The timestamp at which the pass ends. Without one, it only finds `highest_ms`.
    at_least_ms: Option<u64>,
    highest_ms: Option<u64>,
}

impl Search<'_> {
    fn matches(&self, highest_ms: Option<u64>) -> bool {
        self.at_least_ms.is_some() && highest_ms >= self.at_least_ms
    }

    /// Runs over the archived IDs, and then over those of several logs in turn. If a batch matches, `self.topic` is its log afterward.
    async fn run_parts(
        &mut self,
        parts: &[(TopicId, Range<MessageId>)],
    ) -> Result<Option<MessageId>, StoreError> {
        if let Some((objects, archive, ids)) = self.archived.clone() {
            match self.at_least_ms {
                None => self.highest_ms = objects.highest_timestamp(archive, ids).await?,
                Some(at_ms) => {
                    if let Some(id) = objects.first_at(archive, ids, TimeKind::Timestamp, at_ms).await? {
                        return Ok(Some(id));
                    }
                }
            }
        }
        for (topic, ids) in parts {
            self.topic = *topic;
            if let Some(id) = self.run(ids.clone()).await? {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Returns the first of `ids` whose batch matches.
    async fn run(&mut self, ids: Range<MessageId>) -> Result<Option<MessageId>, StoreError> {
        let (from, to) = (keys::id_key(self.topic, ids.start), keys::topic_end_key(self.topic));
        let (mut scanner, mut next) = (RowScanner::within(keys::TIMESTAMPS, from, to), ids.start);
        while next < ids.end {
            let Some((key, value)) = scanner.next(&*self.rpc.storage).await? else {
                return self.read(next..ids.end, NewRows::FullBlocks).await;
            };
            let block = TimestampBlock::decode(&key, &value).ok_or_else(|| rows::corrupt("timestamps"))?;
            let covered = block.ids.start.clamp(next, ids.end)..block.ids.end.clamp(next, ids.end);
            if let Some(id) = self.read(next..covered.start, NewRows::All).await? {
                return Ok(Some(id));
            }
            // The highest timestamp of a block that is partly in the range is only an upper bound.
            let must_read = match self.at_least_ms {
                Some(_) => self.matches(block.highest_ms),
                None => covered != block.ids,
            };
            if !must_read {
                self.highest_ms = self.highest_ms.max(block.highest_ms);
            } else if let Some(id) = self.read(covered.clone(), NewRows::None).await? {
                return Ok(Some(id));
            }
            next = covered.end;
        }
        Ok(None)
    }

    /// Like [`Self::run`], but reads every batch.
    async fn read(
        &mut self,
        ids: Range<MessageId>,
        new_rows: NewRows,
    ) -> Result<Option<MessageId>, StoreError> {
        let mut block = TimestampBlock::new(ids.start);
        while block.ids.end < ids.end {
            let from = block.ids.end;
            let response = self.read_page(from..ids.end).await?;
            block.ids.end =
                from.max(MessageId(response.first_id)) + u64::from(response.lost) + response.aborted;
            for selected in &response.batches {
                let first = block.ids.end;
                let Some(batch) = selected.batch.as_ref().filter(|_| first < ids.end) else { break };
                if self.matches(header_timestamp_ms(&batch.records)) {
                    return Ok(Some(first));
                }
                block.add(first + selected.count(), &batch.records, batch.uncompressed_bytes as usize);
            }
            if block.ids.end == from {
                return Err(StoreError::NotIndexed(from));
            }
            self.highest_ms = self.highest_ms.max(block.highest_ms);
            let is_last = new_rows == NewRows::All && block.ids.end >= ids.end;
            let complete = if is_last { Some(block.clone()) } else { block.take_full() };
            if let Some(block) = complete.filter(|_| new_rows != NewRows::None) {
                self.rpc.handle.send(ReadInput::SaveTimestamps { topic: self.topic, block }).await?;
            }
        }
        Ok(None)
    }

    async fn read_page(&self, ids: Range<MessageId>) -> Result<ReadResponse, StoreError> {
        let request = ReadRequest {
            envelope: None,
            topic_id: self.topic.0,
            from: ids.start.0,
            max_messages: u32::try_from(ids.end - ids.start).unwrap_or(u32::MAX),
            max_bytes: READ_RESPONSE_BYTES_MAX,
            uncommitted: true,
        };
        let response = cold::read_own_log(self.rpc, request).await?;
        if response.topic_deleted { Err(StoreError::TopicDeleted) } else { Ok(response) }
    }
}
