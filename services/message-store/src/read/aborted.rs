//! Hides the records of aborted transactions (I15).
//!
//! A partition can have any number of aborted ranges, so the worker knows only where the last one ends. A read below that ID
//! looks them up on disk.

use std::ops::Range;

use trunkline_types::{IntervalSet, MessageId, TopicId};
use trunkline_wire::internal::{ReadRequest, ReadResponse};

use crate::disk::rows;
use crate::error::StoreError;
use crate::mailbox::input::ReadInput;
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
        Ok(self.aborted_rows(topic, ids, ranges_max).await?.into_iter().collect())
    }

    /// Like [`Self::aborted`], but does not join adjacent ranges.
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

    /// Returns how many of `ids` are aborted. The conditions of [`Self::aborted`] apply.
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
        let aborted =
            self.aborted(TopicId(request.topic_id), MessageId::range(first..end), SKIPPED_RANGES_MAX).await?;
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
    pub(crate) async fn check_committed(&self, topic: TopicId, id: MessageId) -> Result<(), StoreError> {
        let request = ReadRequest { topic_id: topic.0, from: u64::MAX, ..ReadRequest::default() };
        self.check_read(&request)?;
        let bounds = self.look_up(request).await?.into_bounds();
        let is_hidden = id.0 > bounds.watermark
            || (id.0 < bounds.aborted_below && !self.aborted(topic, id..id + 1, 1).await?.is_empty());
        if is_hidden { Err(StoreError::MessageNotFound(id)) } else { Ok(()) }
    }
}
