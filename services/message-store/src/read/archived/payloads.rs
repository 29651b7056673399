//! Returns the large payloads of archived messages.

use bytes::Bytes;
use trunkline_types::MessageId;
use trunkline_types::archive::ArchivedObject;
use trunkline_wire::internal::ChunkedPayload;

use super::{Objects, batches_from};
use crate::error::StoreError;
use crate::objects::cache::Priority;
use crate::objects::cache::read_ahead::window_max;
use crate::objects::format::Block;

/// The bytes that are loaded for a chunk, in addition to the window. A pop server requests this much at a time.
const REQUESTED_BYTES: u64 = 1 << 20;

impl Objects<'_> {
    /// Returns the description of the payload of message `id`, or `None` if the message is not archived.
    pub(crate) async fn payload(&self, id: MessageId) -> Result<Option<ChunkedPayload>, StoreError> {
        self.with_object(id, |object| self.payload_in(object, id)).await
    }

    /// Returns one chunk of that payload, or `None` if the message is not archived.
    pub(crate) async fn chunk(&self, id: MessageId, index: u32) -> Result<Option<Bytes>, StoreError> {
        self.with_object(id, |object| self.chunk_in(object, id, index)).await
    }

    /// Runs `read` on the object of message `id`. If that fails, it runs it on the object that has replaced it.
    async fn with_object<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        id: MessageId,
        read: impl Fn(ArchivedObject) -> F,
    ) -> Result<Option<T>, StoreError> {
        let mut failed: Option<(ArchivedObject, StoreError)> = None;
        loop {
            let archive = self.rpc.archive_index(self.topic).await?;
            let Some(archive) = archive.filter(|archive| archive.state().ids().contains(&id)) else {
                return Ok(None);
            };
            let object = *archive.object_of(id).ok_or(StoreError::ArchiveIncomplete)?;
            drop(archive);
            if let Some((_, error)) = failed.filter(|(tried, _)| *tried == object) {
                return Err(error);
            }
            match read(object).await {
                Ok(found) => return Ok(Some(found)),
                Err(error) => failed = Some((object, error)),
            }
        }
    }

    async fn payload_in(&self, object: ArchivedObject, id: MessageId) -> Result<ChunkedPayload, StoreError> {
        let footer = self.footer(&object).await?;
        let number = footer.value.reader.block_of(id).ok_or(StoreError::MessageNotFound(id))?;
        let block = self.block(&footer, number).await?;
        let batch = batches_from(&block.value, id).first().filter(|batch| batch.first_id <= id.0);
        let stored = batch.and_then(|batch| batch.batch.as_ref()?.batch.as_ref());
        ChunkedPayload::from_batch(stored.ok_or(StoreError::MessageNotFound(id))?)
            .map_err(|_| StoreError::NotLarge(id))
    }

    /// Every chunk shares the rate of the replays from disk. The read-ahead then follows that rate too.
    async fn chunk_in(&self, object: ArchivedObject, id: MessageId, index: u32) -> Result<Bytes, StoreError> {
        self.rpc.storage.admit_replay().await?;
        let (cache, footer) = (&self.rpc.object_cache, self.footer(&object).await?);
        let chunks = footer.value.reader.chunks_of(id);
        let number = chunks.clone().nth(index as usize).ok_or(StoreError::ChunkUnreadable(index))?;
        let (slot, read) =
            (cache.block(&footer, number)?, footer.value.reader.range_of(chunks.start..number + 1));
        let mut allowance = cache.allowance(REQUESTED_BYTES, window_max(read.end - read.start));
        cache.read_ahead(&footer, number..chunks.end, &mut allowance);
        let block = self.wait(slot).await?;
        cache.record_use(&footer, number, Priority::Spare);
        let Block::Chunk(chunk) = &block.value else { return Err(StoreError::ChunkUnreadable(index)) };
        cache.count_read(chunk.len() as u64);
        self.rpc.storage.charge_replay(chunk.len());
        Ok(chunk.clone())
    }
}
