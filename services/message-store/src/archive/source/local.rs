//! Reads messages from this store's own log.
//!
//! **Invariant**: a page is returned only if its first ID is still in that log after all its reads. The rows of commit times, holds
//! and aborted ranges are purged with their messages, and a missing row would look like an ordinary message.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use trunkline_api::Message as _;
use trunkline_types::limits::READ_BYTES_MAX;
use trunkline_types::{IntervalSet, MessageId, TopicId};
use trunkline_wire::internal::{
    ArchivedBatch, ChunkedPayload, MessageAddress, ReadRequest, ReadResponse, SelectedBatch,
    StoreFindTimeRequest, StoreFindTimeResponse,
};

use super::{Content, Page, without_ids_below};
use crate::archive::context::ArchiveContext;
use crate::archive::error::UploadError;
use crate::archive::partitions;
use crate::disk::rows::PAGE_LIMIT;
use crate::error::{RepairError, StoreError};
use crate::mailbox::input::{LocalPartition, ReadLookup};
use crate::objects::format::BLOCK_BYTES;
use crate::read::times;
use crate::write::large::serve::open_by_message;

pub(super) struct LocalReader<'a> {
    context: &'a ArchiveContext,
    topic: TopicId,
    serial: u64,
    /// No ID to read is aborted from this one on, because all their transactions had ended before the upload began.
    aborted_below: MessageId,
}

impl<'a> LocalReader<'a> {
    pub(super) fn new(context: &'a ArchiveContext, partition: &LocalPartition, serial: u64) -> Self {
        Self { context, topic: partition.topic, serial, aborted_below: partition.aborted_below }
    }

    /// Reads the first of `ids`, or the first that has not expired.
    pub(super) async fn read(&self, ids: Range<MessageId>) -> Result<Page, UploadError> {
        let response = self.read_batches(ids.clone()).await;
        // Retention can trim more often than a slow read ends. Starting again would then never succeed.
        let first = self.earliest().await?.max(ids.start);
        let page = async { self.complete(response?, first).await }.await;
        self.check_local(first).await?;
        let (page, bytes) = page?;
        if page.contents.is_empty() {
            return Err(if first > ids.start {
                UploadError::Overtaken
            } else {
                StoreError::NotIndexed(first).into()
            });
        }
        self.context.limits.pace(bytes).await;
        Ok(page)
    }

    /// Reads the chunks of message `id`. Returns `None` if one is corrupt on every replica, and the message is declared lost.
    pub(super) async fn read_payload(
        &self,
        id: MessageId,
        payload: &ChunkedPayload,
    ) -> Result<Option<Vec<Bytes>>, UploadError> {
        let error = match self.read_chunks(id, payload).await {
            Ok(chunks) => return Ok(Some(chunks)),
            Err(error) => error,
        };
        self.check_local(id).await?;
        let is_lost = matches!(error, StoreError::Repair(_, RepairError::Lost));
        if is_lost && self.context.rpc.repairer.is_declared_lost(self.topic, id).await {
            Ok(None)
        } else {
            Err(error.into())
        }
    }

    /// Returns the first ID of the partition's own log. Fails if another entry has used up the serial.
    async fn earliest(&self) -> Result<MessageId, UploadError> {
        let partition = partitions::get(&self.context.rpc, self.topic).await?;
        if partition.next_serial <= self.serial {
            Ok(partition.ids.start)
        } else {
            Err(UploadError::Overtaken)
        }
    }

    async fn check_local(&self, id: MessageId) -> Result<(), UploadError> {
        if self.earliest().await? <= id { Ok(()) } else { Err(UploadError::Overtaken) }
    }

    /// Waits for a turn among the replays, unless the disk is short. Returns the number of bytes that the turn may read.
    async fn wait_for_turn(&self) -> Result<usize, StoreError> {
        if self.context.limits.is_disk_short() {
            return Ok(usize::MAX);
        }
        Ok(self.context.rpc.storage.admit_replay().await?)
    }

    /// Counts the bytes of a turn that the storage has not read as a replay.
    fn charge_turn(&self, bytes: usize) {
        if !self.context.limits.is_disk_short() {
            self.context.rpc.storage.charge_replay(bytes);
        }
    }

    async fn read_batches(&self, ids: Range<MessageId>) -> Result<ReadResponse, StoreError> {
        let page_bytes = if self.context.limits.is_yielding() { BLOCK_BYTES } else { READ_BYTES_MAX };
        let (rpc, page_bytes) = (&self.context.rpc, page_bytes.min(self.wait_for_turn().await?));
        let request = ReadRequest {
            topic_id: self.topic.0,
            from: ids.start.0,
            max_messages: u32::try_from(ids.end - ids.start).unwrap_or(u32::MAX),
            max_bytes: self.context.options.object_bytes.0.min(page_bytes as u64),
            uncommitted: true,
            ..ReadRequest::default()
        };
        rpc.check_read(&request)?;
        let lookup = rpc.look_up(request).await?;
        if let ReadLookup::Ready(cached) = &lookup {
            self.charge_turn(cached.batches.iter().map(SelectedBatch::encoded_len).sum());
        }
        rpc.complete_read(&request, lookup).await
    }

    /// Returns the page with the IDs of `response` from `first` on, which can be empty, and the size of its batches.
    async fn complete(&self, response: ReadResponse, first: MessageId) -> Result<(Page, u64), StoreError> {
        // The batches of a compacted log have other IDs.
        if response.next_id > 0 || response.first_id > first.0 {
            return Err(StoreError::NotIndexed(first));
        }
        let (mut batches, mut end, mut bytes) = (Vec::new(), response.first_id, 0);
        for selected in response.batches {
            // A read verifies the batches from the disk, but not those from the cache.
            let stored = selected.batch.as_ref().filter(|stored| stored.verify().is_ok());
            bytes += stored.ok_or(StoreError::RecordUnreadable)?.stored_bytes();
            let first_id = end;
            end += selected.count();
            let batch = ArchivedBatch { first_id, batch: Some(selected), ..ArchivedBatch::default() };
            batches.extend(without_ids_below(batch, first.0));
        }
        if !batches.is_empty() {
            self.add_times(&mut batches, first.0..end).await?;
        }
        let mut contents = VecDeque::from_iter(batches.into_iter().map(Content::batch));
        if end >= first.0 && response.aborted > 0 {
            contents.push_back(Content::Skipped(response.aborted));
        } else if end >= first.0 && response.lost {
            contents.push_back(Content::Lost(1));
        }
        let count: u64 = contents.iter().map(Content::count).sum();
        Ok((Page { first, contents, aborted: self.aborted(first..first + count).await? }, bytes))
    }

    /// Sets the commit times and the holds of `batches`, which have the IDs `ids`.
    async fn add_times(&self, batches: &mut [ArchivedBatch], ids: Range<u64>) -> Result<(), StoreError> {
        let query = StoreFindTimeRequest {
            topic_id: self.topic.0,
            id: ids.start,
            rows_until: ids.end - 1,
            ..StoreFindTimeRequest::default()
        };
        let StoreFindTimeResponse { rows, holds, .. } = times::find(&self.context.rpc, &query).await?;
        for batch in batches {
            let id = batch.first_id;
            let row = rows[..rows.partition_point(|row| row.first_id <= id)].last();
            let hold =
                holds.get(holds.partition_point(|hold| hold.end_id <= id)).filter(|hold| hold.first_id <= id);
            batch.commit_time_ms = row.map_or(0, |row| row.commit_time_ms);
            batch.hold_ended_ms = hold.map_or(0, |hold| hold.ended_ms);
        }
        Ok(())
    }

    async fn aborted(&self, ids: Range<MessageId>) -> Result<IntervalSet, StoreError> {
        let (mut all, mut ids) = (IntervalSet::new(), ids.start..ids.end.min(self.aborted_below));
        while !ids.is_empty() {
            let page = self.context.rpc.aborted(self.topic, ids.clone(), PAGE_LIMIT.rows).await?;
            let Some(last) = page.last() else { break };
            for range in page.iter() {
                all.insert(range);
            }
            ids.start = MessageId(last) + 1;
        }
        Ok(all)
    }

    async fn read_chunks(&self, id: MessageId, payload: &ChunkedPayload) -> Result<Vec<Bytes>, StoreError> {
        let rpc = &self.context.rpc;
        let reader =
            open_by_message(rpc, MessageAddress { topic_id: self.topic.0, message_id: id.0 }).await?;
        let mut chunks = Vec::new();
        for index in 0..payload.count() {
            self.wait_for_turn().await?;
            let chunk = reader.read(rpc, index).await?;
            self.charge_turn(chunk.len());
            // The reader has checked it against another row, whereas readers of the object will use the record.
            if !payload.is_valid_chunk(index, &chunk) {
                return Err(StoreError::ChunkUnreadable(index));
            }
            self.context.limits.pace(chunk.len() as u64).await;
            chunks.push(chunk);
        }
        Ok(chunks)
    }
}
