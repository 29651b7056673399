//! Converts between commit times and message IDs.
//!
//! A row maps the first ID of a range to the range's commit time. A row is written whenever the commit time
//! differs from that of the topic's previous message, so lookups are exact.
//!
//! The rows of restored messages have the time of the restore. Their original commit times are in their records.
//! Compacted messages have no rows. Their commit times are in the batches of the compacted log. Those of archived messages are in
//! the blocks of their objects.

use std::ops::Range;

use futures::future::OptionFuture;
use tokio::sync::SemaphorePermit;
use trunkline_ordering::store::ArchiveIndex;
use trunkline_ports::{Storage, StorageError};
use trunkline_types::compaction::Compaction;
use trunkline_types::limits::{ENCODED_BATCH_RECORDS_MAX, READ_AHEAD_MESSAGES_MAX};
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{CommitTimeRow, Hold, StoreFindTimeRequest, StoreFindTimeResponse};

use crate::disk::keys;
use crate::disk::rows::{self, RowScanner};
use crate::error::{StoreError, WorkerStopped};
use crate::mailbox::input::{ReadInput, TimesQuery, TopicTimes};
use crate::read::archived::times::TimeKind;
use crate::read::archived::{Objects, state_of};
use crate::read::compacted::CompactedLog;
use crate::rpc_context::RpcContext;

/// The maximum number of IDs whose rows one call requests. It covers the largest response to a read.
const ROWS_IDS_MAX: u64 = READ_AHEAD_MESSAGES_MAX + ENCODED_BATCH_RECORDS_MAX as u64;

/// Handles a `FIND_TIME` call.
pub(crate) async fn serve(
    rpc: &RpcContext,
    request: &StoreFindTimeRequest,
) -> Result<StoreFindTimeResponse, StoreError> {
    let (topic, id) = (TopicId(request.topic_id), MessageId(request.id));
    let (mut response, compaction) = find_with_compaction(rpc, request, true).await?;
    let Some(compaction) = compaction else { return Ok(response) };
    let log = CompactedLog::new(rpc, topic, compaction);
    if request.at_ms > 0 && response.first_id <= compaction.below.0 {
        response.first_id = log.first_at(request.at_ms).await?.0;
    }
    if (MessageId::FIRST..compaction.below).contains(&id) {
        let from = id.max(compaction.earliest);
        response.commit_time_ms = log.find(from).await?.1.map_or(0, |kept| kept.commit_time_ms);
        if request.rows_until > 0 {
            let ids = from..compaction.below.min(MessageId(request.rows_until) + 1);
            let own = std::mem::replace(&mut response.rows, log.time_rows(ids, ROWS_IDS_MAX).await?);
            let in_own_log =
                |row: CommitTimeRow| CommitTimeRow { first_id: row.first_id.max(compaction.below.0), ..row };
            response.rows.extend(own.into_iter().map(in_own_log));
        }
    }
    Ok(response)
}

/// Like [`serve`], but ignores the compacted part of the topic, takes no disk permit, and waits for an object store.
pub(crate) async fn find(
    rpc: &RpcContext,
    request: &StoreFindTimeRequest,
) -> Result<StoreFindTimeResponse, StoreError> {
    Ok(find_with_compaction(rpc, request, false).await?.0)
}

/// Also returns the compaction that has the other part of the topic. `is_call` selects the behavior of [`serve`].
async fn find_with_compaction(
    rpc: &RpcContext,
    request: &StoreFindTimeRequest,
    is_call: bool,
) -> Result<(StoreFindTimeResponse, Option<Compaction>), StoreError> {
    let (topic, id) = (TopicId(request.topic_id), MessageId(request.id));
    let query = TimesQuery { topic, id, all_rows: request.at_ms > 0 || request.rows_until > 0 };
    let objects = Objects::new(rpc, topic, is_call.then(|| rpc.archive_deadline()));
    loop {
        let state = rpc.handle.request(|reply| ReadInput::Times { query, reply }).await??;
        let compaction = state.as_ref().and_then(|state| state.compaction);
        let rows_from = compaction.map_or(id, |compaction| id.max(compaction.below));
        let last = MessageId(request.rows_until);
        if request.rows_until > 0 && (last < id || last.saturating_since(rows_from) >= ROWS_IDS_MAX) {
            return Err(StoreError::Invalid("rows_until", "must be at least id, and within one read of it"));
        }
        let mut state = match state {
            None => return Ok((StoreFindTimeResponse { unknown_topic: true, ..Default::default() }, None)),
            Some(state) if state.deleted => {
                return Ok((StoreFindTimeResponse { topic_deleted: true, ..Default::default() }, None));
            }
            Some(state) => state,
        };
        if let Some(on_disk) = state.on_disk.take() {
            on_disk.await.map_err(|_| WorkerStopped)?;
        }
        let archive = state_of(state.archive.as_ref());
        let times = PartitionTimes {
            local: CommitTimes::new(&*rpc.storage, topic, state.last_restored),
            permits: is_call.then_some(rpc),
            objects,
            archive: state.archive.as_deref().filter(|_| archive.first().is_some()),
            state: &state,
        };
        let found = times.find(request, rows_from).await;
        let now = rpc.partition(topic).await?;
        // An upload purges rows whose messages remain, and a replacement or a trim deletes an object.
        let archive_now = now.as_ref().map_or(archive, |view| state_of(view.archive.as_ref()));
        if archive_now.below != archive.below || (found.is_err() && archive_now != archive) {
            continue;
        }
        // A compaction purges such rows too, so a search that it has overlapped could skip messages.
        let below = |compaction: Option<Compaction>| compaction.map(|compaction| compaction.below);
        if is_call && query.all_rows && below(now.and_then(|view| view.compaction)) != below(compaction) {
            return Err(StoreError::NotIndexed(id));
        }
        return Ok((found?, compaction));
    }
}

/// Reads the commit times of a partition's archive and of its own log.
struct PartitionTimes<'a> {
    local: CommitTimes<'a>,
    /// Set if reads from disk need a permit.
    permits: Option<&'a RpcContext>,
    objects: Objects<'a>,
    /// `None` if no message is archived.
    archive: Option<&'a ArchiveIndex>,
    state: &'a TopicTimes,
}

impl PartitionTimes<'_> {
    /// `rows_from` is the first requested ID that is not compacted.
    async fn find(
        &self,
        request: &StoreFindTimeRequest,
        rows_from: MessageId,
    ) -> Result<StoreFindTimeResponse, StoreError> {
        let (state, id, last) = (self.state, MessageId(request.id), MessageId(request.rows_until));
        let mut response = StoreFindTimeResponse {
            next_id: state.next.0,
            held_below: state.held_below.0,
            ..Default::default()
        };
        response.first_id =
            if request.at_ms == 0 { state.next } else { self.first_at(request.at_ms).await? }.0;
        if id >= MessageId::FIRST && id < state.next {
            response.commit_time_ms = match state.commit_time_ms {
                Some(ms) => ms,
                // For a trimmed ID, return the time of the oldest retained message.
                None => self.time_of(id.max(self.earliest())).await?,
            };
        }
        if request.rows_until > 0 {
            if last >= state.next {
                return Err(StoreError::NotIndexed(last));
            }
            self.add_rows(rows_from..last + 1, &mut response).await?;
        }
        Ok(response)
    }

    fn earliest(&self) -> MessageId {
        self.archive.map_or(self.state.earliest, |archive| archive.state().earliest)
    }

    async fn permit(&self) -> Result<Option<SemaphorePermit<'_>>, StoreError> {
        OptionFuture::from(self.permits.map(RpcContext::acquire_disk_permit)).await.transpose()
    }

    /// See [`CommitTimes::lookup`].
    async fn lookup(&self, id: MessageId) -> Result<Option<(MessageId, u64)>, StoreError> {
        if let Some(archive) = self.archive.filter(|archive| id < archive.state().below) {
            return Ok(Some((id, Box::pin(self.objects.commit_time(archive, id)).await?)));
        }
        let _permit = self.permit().await?;
        // The first row of the own log can start among the archived IDs.
        Ok(self.local.lookup(id).await?.map(|(first, ms)| (first.max(self.state.earliest).min(id), ms)))
    }

    async fn time_of(&self, id: MessageId) -> Result<u64, StoreError> {
        Ok(self.lookup(id).await?.map_or(0, |(_, ms)| ms))
    }

    /// See [`first_at`].
    async fn first_at(&self, at_ms: u64) -> Result<MessageId, StoreError> {
        let TopicTimes { earliest, next, .. } = *self.state;
        if let Some(archive) = self.archive
            && let Some(first) =
                Box::pin(self.objects.first_at(archive, archive.state().ids(), TimeKind::Commit, at_ms))
                    .await?
        {
            let last_ms = match archive.object_of(next - 1) {
                Some(last) => last.commit_time_max_ms,
                None => self.time_of(next - 1).await?,
            };
            if self.time_of(first).await? <= last_ms {
                return Ok(first);
            }
            // A clock was ahead. Only then is a binary search worth its requests.
            return Box::pin(first_at(at_ms, first..next, |id| self.lookup(id))).await;
        }
        let _permit = self.permit().await?;
        Ok(self
            .local
            .first_at(at_ms, self.archive.map_or(earliest, |archive| archive.state().below)..next)
            .await?)
    }

    /// Adds the rows and the holds of `ids`.
    async fn add_rows(
        &self,
        mut ids: Range<MessageId>,
        response: &mut StoreFindTimeResponse,
    ) -> Result<(), StoreError> {
        let mut local_from = MessageId(0);
        if let Some(archive) = self.archive.filter(|archive| ids.start < archive.state().below) {
            Box::pin(self.objects.add_time_rows(archive, ids.clone(), response)).await?;
            local_from = archive.state().below;
            ids.start = local_from;
        }
        if ids.is_empty() {
            return Ok(());
        }
        let _permit = self.permit().await?;
        for row in self.local.rows(ids.clone()).await? {
            response.rows.push(CommitTimeRow { first_id: row.first_id.max(local_from.0), ..row });
        }
        for hold in
            rows::holds(self.local.storage, self.local.topic, ids.start..self.state.held_below.min(ids.end))
                .await?
        {
            let first_id = hold.ids.start.max(local_from).0;
            response.holds.push(Hold { first_id, end_id: hold.ids.end.0, ended_ms: hold.ended_ms });
        }
        Ok(())
    }
}

/// Reads the commit times of one topic from disk.
pub(crate) struct CommitTimes<'a> {
    storage: &'a dyn Storage,
    topic: TopicId,
    last_restored: MessageId,
}

impl<'a> CommitTimes<'a> {
    /// `last_restored` is the last ID of the topic's restore, or 0 if it was not restored.
    pub(crate) fn new(storage: &'a dyn Storage, topic: TopicId, last_restored: MessageId) -> Self {
        Self { storage, topic, last_restored }
    }

    /// Returns the commit time of `id` in milliseconds since the Unix epoch, or 0 if it has none.
    pub(crate) async fn time_of(&self, id: MessageId) -> Result<u64, StorageError> {
        Ok(self.lookup(id).await?.map_or(0, |(_, ms)| ms))
    }

    /// Returns the commit time of `id`, and an ID from which on all messages up to `id` have that time.
    ///
    /// A restored message whose record is unreadable gets the time of the restore. That time is too late, so a seek may
    /// deliver extra messages but skips none.
    async fn lookup(&self, id: MessageId) -> Result<Option<(MessageId, u64)>, StorageError> {
        if id <= self.last_restored
            && let Some(ms) = self.original_time(id).await?
        {
            return Ok(Some((id, ms)));
        }
        let row = rows::commit_time(self.storage, self.topic, id).await?;
        // A row can also cover restored messages, which have other times.
        Ok(row.map(|(first, ms)| (first.max(self.last_restored.saturating_add(1)).min(id), ms)))
    }

    async fn original_time(&self, id: MessageId) -> Result<Option<u64>, StorageError> {
        let runs = rows::index_runs(self.storage, self.topic, id, id + 1, 1).await?;
        let Some(run) = runs.first().filter(|run| id < run.end()) else { return Ok(None) };
        let seq = run.seq_of(id);
        let Some(batch) = rows::read_intact(self.storage, run.log, seq).await? else { return Ok(None) };
        let (offset, properties) = (batch.offset_of(seq), batch.stored.property_runs().unwrap_or_default());
        let found = properties.into_iter().find(|(offsets, _)| offsets.contains(&offset));
        Ok(found.and_then(|(_, properties)| properties.restored).map(|restored| restored.commit_time_ms))
    }

    /// Returns the rows that cover `ids`.
    async fn rows(&self, ids: Range<MessageId>) -> Result<Vec<CommitTimeRow>, StorageError> {
        let from =
            rows::commit_time(self.storage, self.topic, ids.start).await?.map_or(ids.start, |row| row.0);
        let (from, to) = (keys::id_key(self.topic, from), keys::id_key(self.topic, ids.end));
        let (mut scanner, mut found) = (RowScanner::within(keys::TIMES, from, to), Vec::new());
        while let Some((key, value)) = scanner.next(self.storage).await? {
            let row = keys::decode_id_key(&key).zip(keys::decode_time(&value));
            let ((_, first), commit_time_ms) = row.ok_or_else(|| rows::corrupt("times"))?;
            found.push(CommitTimeRow { first_id: first.0, commit_time_ms });
        }
        Ok(found)
    }

    /// Like [`Self::time_of`], but if a row below `end` proves that time too late, returns the time of a later message instead.
    pub(crate) async fn corrected_time_of(&self, id: MessageId, end: MessageId) -> Result<u64, StorageError> {
        let (own_ms, last_ms) = (self.time_of(id).await?, self.time_of(end.saturating_sub(1)).await?);
        if own_ms <= last_ms || id >= end {
            return Ok(own_ms);
        }
        let later = bisect(id..end, &|id| self.lookup(id), |ms| ms <= last_ms).await?;
        self.time_of(later).await
    }

    /// See [`first_at`].
    pub(crate) async fn first_at(
        &self,
        at_ms: u64,
        ids: Range<MessageId>,
    ) -> Result<MessageId, StorageError> {
        first_at(at_ms, ids, |id| self.lookup(id)).await
    }
}

/// Returns the first of `ids` with a commit time of `at_ms` or later, or the end of `ids`. `lookup` acts as [`CommitTimes::lookup`].
///
/// Commit time ascends, except after clocks that were ahead have been corrected. Rows that are dated too late
/// can only make the result lower, so no message is skipped. The search ignores them if a later row proves
/// them too old.
async fn first_at<E, F: Future<Output = Result<Option<(MessageId, u64)>, E>>>(
    at_ms: u64,
    ids: Range<MessageId>,
    lookup: impl Fn(MessageId) -> F,
) -> Result<MessageId, E> {
    let time = |found: Option<(MessageId, u64)>| found.map_or(0, |(_, ms)| ms);
    let last_ms = time(lookup(ids.end.saturating_sub(1)).await?);
    let mut from = ids.start;
    loop {
        let first = bisect(from..ids.end, &lookup, |ms| ms >= at_ms).await?;
        if first >= ids.end || time(lookup(first).await?) <= last_ms {
            return Ok(first);
        }
        from = bisect(first..ids.end, &lookup, |ms| ms <= last_ms).await?;
        if from <= first || time(lookup(from).await?) >= at_ms {
            return Ok(first);
        }
    }
}

/// Binary search for an ID whose commit time `matches` while that of the ID before does not. The end of `ids`
/// matches.
async fn bisect<E, F: Future<Output = Result<Option<(MessageId, u64)>, E>>>(
    ids: Range<MessageId>,
    lookup: &impl Fn(MessageId) -> F,
    matches: impl Fn(u64) -> bool,
) -> Result<MessageId, E> {
    let (mut low, mut high) = (ids.start, ids.end.max(ids.start));
    while low < high {
        let middle = low + (high - low) / 2;
        match lookup(middle).await? {
            Some((first, ms)) if matches(ms) => high = first.max(low),
            // An ID without a row is older than every ID that has one.
            Some(_) | None => low = middle + 1,
        }
    }
    Ok(low)
}

#[cfg(test)]
mod tests {
    use trunkline_ports::Batch;
    use trunkline_testkit::MemoryStorage;
    use trunkline_types::Bucket;

    use super::*;

    const TOPIC: TopicId = TopicId(2 << 16);

    /// Returns a disk with these first IDs and commit times, and with other rows for the neighboring topics.
    async fn disk_with(rows: impl IntoIterator<Item = (u64, u64)>) -> MemoryStorage {
        let (storage, mut batch) = (MemoryStorage::new(), Batch::new());
        for (id, ms) in rows {
            batch.put(keys::TIMES, keys::id_key(TOPIC, MessageId(id)), keys::time_value(ms));
            for other in [TOPIC.0 - 1, TOPIC.0 + 1].map(TopicId) {
                batch.put(keys::TIMES, keys::id_key(other, MessageId(id - 1)), keys::time_value(ms + 1));
            }
        }
        storage.write(batch).await.unwrap();
        storage
    }

    async fn first_at(storage: &dyn Storage, topic: TopicId, at_ms: u64, ids: Range<u64>) -> u64 {
        CommitTimes::new(storage, topic, MessageId(0)).first_at(at_ms, MessageId::range(ids)).await.unwrap().0
    }

    #[tokio::test(start_paused = true)]
    async fn search_ignores_rows_from_wrong_clocks() {
        let storage = disk_with((1..).zip([100, 9_200, 9_300, 9_400, 9_500, 600, 700])).await;
        for (at_ms, expected) in [(100, 1), (150, 2), (600, 2), (601, 7), (701, 8)] {
            assert_eq!(first_at(&storage, TOPIC, at_ms, 1..8).await, expected, "{at_ms}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn later_row_corrects_a_time_from_a_wrong_clock() {
        let storage = disk_with((1..).zip([100, 9_200, 9_300, 600, 700])).await;
        let times = CommitTimes::new(&storage, TOPIC, MessageId(0));
        for (id, end, expected) in [(1, 6, 100), (2, 6, 600), (3, 6, 600), (5, 6, 700), (2, 4, 9_200)] {
            assert_eq!(
                times.corrected_time_of(MessageId(id), MessageId(end)).await.unwrap(),
                expected,
                "{id}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_at_handles_row_boundaries() {
        // IDs 1 to 3 have no row. IDs 4 to 9 were committed at 500, 10 to 99 at 700, and the rest at 900.
        let storage = disk_with([(4, 500), (10, 700), (100, 900)]).await;
        let cases = [(1, 4), (499, 4), (500, 4), (501, 10), (700, 10), (701, 100), (900, 100), (901, 120)];
        for (at_ms, expected) in cases {
            assert_eq!(first_at(&storage, TOPIC, at_ms, 1..120).await, expected, "{at_ms}");
        }
        assert_eq!(first_at(&storage, TOPIC, 900, 1..50).await, 50, "beyond the requested range");
        assert_eq!(first_at(&storage, TOPIC, 1, 20..120).await, 20, "earlier IDs are trimmed");
        let other = TopicId::new(9, Bucket(0));
        assert_eq!(first_at(&storage, other, 1, 1..7).await, 7, "without any row");
        assert_eq!(first_at(&storage, other, 1, 1..1).await, 1, "without any message");
        for (id, expected) in [(3, None), (4, Some((4, 500))), (99, Some((10, 700))), (100, Some((100, 900)))]
        {
            let row = rows::commit_time(&storage, TOPIC, MessageId(id)).await.unwrap();
            assert_eq!(row.map(|(first, ms)| (first.0, ms)), expected, "{id}");
        }
    }
}
