//! Hides the records of aborted transactions (I15).
//!
//! A partition can have any number of aborted ranges, so the worker knows only where the last one ends. A read below that ID
//! looks them up on disk. Those of archived messages are in the footers of their objects.

use std::ops::Range;
use std::sync::Arc;

use tokio::time::Instant;
use trunkline_ordering::store::ArchiveIndex;
use trunkline_types::{IntervalSet, MessageId, TopicId};
use trunkline_wire::internal::{ReadRequest, ReadResponse};

use crate::disk::rows;
use crate::error::StoreError;
use crate::mailbox::input::ReadInput;
use crate::read::archived::{Objects, state_of};
use crate::read::cold;
use crate::read::lookup::read_limits;
use crate::rpc_context::RpcContext;

/// The number of adjacent ranges that one read can skip.
const SKIPPED_RANGES_MAX: usize = 32;
/// The number of reads after which a search for a committed message assumes that there is one. The next search continues it.
const SEARCH_READS_MAX: u32 = 64;

impl RpcContext {
    /// Returns those of `ids` that are in their first `ranges_max` aborted ranges. `ids` must be below the stable end.
    ///
    /// Ranges are purged with their messages, so an ID that is missing from the result must still be unexpired afterward to
    /// count as committed. The caller must hold no disk permit.
    pub(crate) async fn aborted(
        &self,
        topic: TopicId,
        ids: Range<MessageId>,
        ranges_max: usize,
    ) -> Result<IntervalSet, StoreError> {
        self.aborted_until(topic, ids, ranges_max, None).await
    }

    /// Like [`Self::aborted`], but waits for an object store only until `archive_deadline`.
    async fn aborted_until(
        &self,
        topic: TopicId,
        mut ids: Range<MessageId>,
        ranges_max: usize,
        archive_deadline: Option<Instant>,
    ) -> Result<IntervalSet, StoreError> {
        let mut ranges = Vec::new();
        while !ids.is_empty() && ranges.len() < ranges_max {
            let left = ranges_max - ranges.len();
            let local = self.aborted_rows(topic, ids.clone(), left).await?;
            // An upload purges the rows, so they count only for IDs that are still not archived.
            let archive = self.archive_index(topic).await?;
            let has_ids = |archive: &Arc<ArchiveIndex>| {
                archive.state().first().is_some() && ids.start < archive.state().below
            };
            let Some(archive) = archive.filter(has_ids) else {
                ranges.extend(local);
                break;
            };
            match Box::pin(Objects::new(self, topic, archive_deadline).aborted(&archive, ids.clone(), left))
                .await
            {
                Ok(archived) => {
                    ranges.extend(archived);
                    ids.start = archive.state().below;
                }
                Err(error) if state_of(self.archive_index(topic).await?.as_ref()) == archive.state() => {
                    return Err(error);
                }
                // The object may have been replaced, or have expired.
                Err(_) => {}
            }
        }
        Ok(ranges.into_iter().collect())
    }

    /// Like [`Self::aborted`], but only for IDs of the topic's own log, and does not join adjacent ranges.
    async fn aborted_rows(
        &self,
        topic: TopicId,
        ids: Range<MessageId>,
        ranges_max: usize,
    ) -> Result<Vec<Range<u64>>, StoreError> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        self.handle.request(|reply| ReadInput::FlushAborts { reply }).await?;
        let _permit = self.acquire_disk_permit().await?;
        let ranges = rows::aborted(&*self.storage, topic, ids.clone(), ranges_max).await?;
        Ok(ranges.into_iter().map(|range| range.start.max(ids.start).0..range.end.min(ids.end).0).collect())
    }

    /// Returns how many of `ids`, which must not be archived, are aborted. The conditions of [`Self::aborted`] apply.
    ///
    /// The count of each full page of rows is cached, so a later call reads only the pages at the two ends of its range.
    pub(crate) async fn count_aborted(&self, topic: TopicId, ids: Range<u64>) -> Result<u64, StoreError> {
        let (mut next, mut total) = (ids.start, 0);
        while next < ids.end {
            let cached = self.backlog_cache.next_aborted_count(topic, next..ids.end);
            let (counted, counted_total) = cached.unwrap_or((ids.end..ids.end, 0));
            let unknown = MessageId::range(next..counted.start);
            let page = self.aborted_rows(topic, unknown, rows::PAGE_LIMIT.rows).await?;
            let count: u64 = page.iter().map(|range| range.end - range.start).sum();
            total += count;
            if let Some(last) = page.get(rows::PAGE_LIMIT.rows - 1) {
                self.backlog_cache.insert_aborted_count(topic, next..last.end, count);
                next = last.end;
            } else {
                total += counted_total;
                next = counted.end;
            }
        }
        Ok(total)
    }

    /// Fills `response` with the messages from its `first_id` up to the next aborted IDs, and skips those. Adds nothing if the
    /// first message has expired since the lookup.
    pub(super) async fn read_committed(
        &self,
        request: &ReadRequest,
        mut response: ReadResponse,
    ) -> Result<ReadResponse, StoreError> {
        let (first, end) = (response.first_id, response.watermark + 1);
        let (topic, ids) = (TopicId(request.topic_id), MessageId::range(first..end));
        let aborted = IntervalSet::from_iter(self.aborted_rows(topic, ids, SKIPPED_RANGES_MAX).await?);
        let gap = aborted.iter().next().unwrap_or(end..end);
        if first < gap.start {
            // A transaction has only whole batches, so the last batch within this limit ends before the gap.
            let max_messages =
                u32::try_from(read_limits(request).0.min(gap.start - first)).unwrap_or(u32::MAX);
            let found =
                cold::read_own_log(self, ReadRequest { max_messages, uncommitted: true, ..*request }).await?;
            if found.first_id == first {
                (response.batches, response.lost) = (found.batches, found.lost);
                response.aborted = found.aborted;
            }
        }
        if first + response.count() == gap.start {
            response.aborted = gap.end - gap.start;
        }
        Ok(response)
    }

    /// Returns whether all records with these `ids` are aborted, or placeholders of aborted ones. The caller must hold no disk
    /// permit.
    pub(crate) async fn has_only_aborted(&self, topic: TopicId, ids: Range<u64>) -> Result<bool, StoreError> {
        let from = self.backlog_cache.aborted_run_end(topic, ids.start);
        // The first batch normally decides it, so the reads start small.
        let mut request = ReadRequest { topic_id: topic.0, from, max_messages: 1, ..ReadRequest::default() };
        for _ in 0..SEARCH_READS_MAX {
            if request.from >= ids.end {
                break;
            }
            let response = self.read_local(request).await?;
            for selected in &response.batches {
                let runs = selected.batch.as_ref().ok_or(StoreError::RecordUnreadable)?.property_runs()?;
                let is_selected = |run: &Range<u32>| {
                    selected.selected().any(|part| part.start < run.end && run.start < part.end)
                };
                if runs.iter().any(|(run, properties)| !properties.is_aborted() && is_selected(run)) {
                    return Ok(false);
                }
            }
            let next = (response.first_id + response.count() + response.aborted).max(response.next_id);
            if response.lost || next == request.from {
                break;
            }
            self.backlog_cache.insert_aborted_run(topic, ids.start..next);
            (request.from, request.max_messages) = (next, request.max_messages.saturating_mul(16));
        }
        Ok(request.from >= ids.end)
    }

    /// Fails with [`StoreError::MessageNotFound`] if a read would hide the message `id`. The caller must then check that it has
    /// not expired.
    pub(crate) async fn check_committed(
        &self,
        topic: TopicId,
        id: MessageId,
        archive_deadline: Instant,
    ) -> Result<(), StoreError> {
        let request = ReadRequest { topic_id: topic.0, from: u64::MAX, ..ReadRequest::default() };
        self.check_read(&request)?;
        let bounds = self.look_up(request).await?.into_bounds();
        let is_hidden = id.0 > bounds.watermark
            || (id.0 < bounds.aborted_below
                && !self.aborted_until(topic, id..id + 1, 1, Some(archive_deadline)).await?.is_empty());
        if is_hidden { Err(StoreError::MessageNotFound(id)) } else { Ok(()) }
    }
}
