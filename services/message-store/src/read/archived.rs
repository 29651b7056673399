//! Reads of archived messages (ADR 62).
//!
//! The worker only finds the rows of the objects. Other tasks wait for the [cache](crate::objects::cache), and hold no disk permit
//! meanwhile. An object can be deleted after its lookup, so a failed read looks up its row again.
//!
//! [`messages`] returns batches, [`times`] finds commit times and timestamps, and [`payloads`] returns large payloads. [`backlog`]
//! describes a backlog without making its caller wait for an object store. [`originals`] finds the records that a retry repeats.

pub(crate) mod backlog;
pub(super) mod messages;
pub(super) mod originals;
pub(crate) mod payloads;
pub(super) mod times;

use std::ops::Range;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use trunkline_ordering::store::ArchiveIndex;
use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::limits::CONNECT_TIMEOUT;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{ArchivedBatch, SelectedBatch};

use crate::error::StoreError;
use crate::objects::cache::{Cached, HeldFooter, Priority, Slot};
use crate::objects::format::Block;
use crate::rpc_context::RpcContext;

/// Gives one call access to the objects of a partition.
#[derive(Clone, Copy)]
pub(crate) struct Objects<'a> {
    rpc: &'a RpcContext,
    topic: TopicId,
    /// From this time on, a wait for a request fails with [`StoreError::ArchiveLoading`].
    deadline: Option<Instant>,
}

impl<'a> Objects<'a> {
    pub(crate) fn new(rpc: &'a RpcContext, topic: TopicId, deadline: Option<Instant>) -> Self {
        Self { rpc, topic, deadline }
    }

    async fn footer(&self, object: &ArchivedObject) -> Result<HeldFooter, StoreError> {
        self.wait(self.rpc.object_cache.footer(self.topic, object)?).await
    }

    /// Returns a block that no sequential reader has asked for. The caller must hold no other one.
    async fn block(&self, footer: &HeldFooter, number: usize) -> Result<Arc<Cached<Block>>, StoreError> {
        let block = self.wait(self.rpc.object_cache.block(footer, number)?).await?;
        self.rpc.object_cache.record_use(footer, number, Priority::Spare);
        Ok(block)
    }

    async fn wait<V>(&self, slot: Slot<V>) -> Result<Arc<Cached<V>>, StoreError> {
        match self.deadline.filter(|_| slot.is_pending()) {
            None => slot.wait().await,
            Some(deadline) if deadline <= Instant::now() => Err(StoreError::ArchiveLoading),
            Some(deadline) => {
                timeout_at(deadline, slot.wait()).await.map_err(|_| StoreError::ArchiveLoading)?
            }
        }
    }

    /// Returns the first `ranges_max` aborted ranges among those of `ids` that are archived.
    pub(super) async fn aborted(
        &self,
        archive: &ArchiveIndex,
        ids: Range<MessageId>,
        ranges_max: usize,
    ) -> Result<Vec<Range<u64>>, StoreError> {
        let mut ranges = Vec::new();
        for (object, ids) in overlapping(archive, ids)? {
            if object.aborted == 0 {
                continue;
            }
            if ranges.len() >= ranges_max {
                break;
            }
            let footer = self.footer(object).await?;
            let aborted = footer.value.reader.aborted().iter();
            let inside = aborted.map(|range| range.start.max(ids.start.0)..range.end.min(ids.end.0));
            ranges.extend(inside.filter(|range| !range.is_empty()).take(ranges_max - ranges.len()));
        }
        Ok(ranges)
    }
}

impl RpcContext {
    /// Returns the time until which a call may wait for an object store, if its caller would otherwise count this store as failed.
    pub(crate) fn archive_deadline(&self) -> Instant {
        Instant::now() + self.ctx.process.failure_timeout().min(CONNECT_TIMEOUT) / 2
    }

    /// Returns the archive of [`Self::partition`].
    pub(super) async fn archive_index(
        &self,
        topic: TopicId,
    ) -> Result<Option<Arc<ArchiveIndex>>, StoreError> {
        Ok(self.partition(topic).await?.and_then(|view| view.archive))
    }
}

/// Returns the state of an archive, which changes with every upload, replacement and trim.
pub(super) fn state_of(archive: Option<&Arc<ArchiveIndex>>) -> ArchiveState {
    archive.map(|archive| archive.state()).unwrap_or_default()
}

/// Returns the objects that have any of `ids`, each with the unexpired ones among those. Fails if a row is missing.
fn overlapping(
    archive: &ArchiveIndex,
    ids: Range<MessageId>,
) -> Result<impl Iterator<Item = (&ArchivedObject, Range<MessageId>)> + Send, StoreError> {
    let ids = ids.start.max(archive.state().earliest)..ids.end.min(archive.state().below);
    if !ids.is_empty() && !archive.is_complete() {
        return Err(StoreError::ArchiveIncomplete);
    }
    let objects = archive.objects();
    let first = objects.partition_point(|object| object.end <= ids.start);
    let end = if ids.is_empty() { first } else { objects.partition_point(|object| object.first < ids.end) };
    let mut numbers = first..end;
    Ok(std::iter::from_fn(move || {
        let object = &objects[numbers.next()?];
        Some((object, object.first.max(ids.start)..object.end.min(ids.end)))
    }))
}

/// Returns the batches of a block that end after the ID `from`.
fn batches_from(block: &Block, from: MessageId) -> &[ArchivedBatch] {
    let Block::Batches(batches) = block else { return &[] };
    &batches[batches.partition_point(|batch| ids_of(batch).end <= from)..]
}

fn ids_of(batch: &ArchivedBatch) -> Range<MessageId> {
    MessageId::range(batch.first_id..batch.first_id + batch.batch.as_ref().map_or(0, SelectedBatch::count))
}

/// Returns the records of `batch` that have one of `ids`.
fn select(batch: &ArchivedBatch, ids: Range<MessageId>) -> SelectedBatch {
    let Some(whole) = &batch.batch else { return SelectedBatch::default() };
    let (mut ranges, mut first) = (Vec::with_capacity(whole.ranges.len()), MessageId(batch.first_id));
    for offsets in whole.selected() {
        let offset_of = |id: MessageId| {
            let nth = u32::try_from(id.saturating_since(first)).unwrap_or(u32::MAX);
            offsets.start.saturating_add(nth).min(offsets.end)
        };
        if offset_of(ids.start) < offset_of(ids.end) {
            ranges.extend([offset_of(ids.start), offset_of(ids.end)]);
        }
        first += offsets.len() as u64;
    }
    SelectedBatch { batch: whole.batch.clone(), ranges }
}

#[cfg(test)]
mod tests {
    use trunkline_wire::internal::StoredBatch;

    use super::*;

    #[test]
    fn selection_by_id_skips_the_duplicates_of_a_batch() {
        let stored = StoredBatch { count: 10, ..StoredBatch::default() };
        let whole = SelectedBatch { batch: Some(stored), ranges: vec![1, 4, 6, 10] };
        let batch = ArchivedBatch { first_id: 100, batch: Some(whole), ..ArchivedBatch::default() };
        assert_eq!(ids_of(&batch), MessageId::range(100..107));
        for (ids, expected) in [
            (1..200, vec![1, 4, 6, 10]),
            (102..200, vec![3, 4, 6, 10]),
            (103..200, vec![6, 10]),
            (101..104, vec![2, 4, 6, 7]),
            (107..200, vec![]),
        ] {
            assert_eq!(select(&batch, MessageId::range(ids.clone())).ranges, expected, "{ids:?}");
        }
    }
}
