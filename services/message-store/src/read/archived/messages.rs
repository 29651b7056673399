//! Returns archived batches as a read from disk would, and reads ahead for sequential readers.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use trunkline_api::Message as _;
use trunkline_ordering::store::TopicIndex;
use trunkline_types::MessageId;
use trunkline_types::archive::ArchivedObject;
use trunkline_wire::internal::{ReadRequest, ReadResponse, SelectedBatch};

use super::{Objects, batches_from, ids_of, overlapping, select};
use crate::error::StoreError;
use crate::mailbox::input::FoundMessages;
use crate::objects::cache::read_ahead::{Allowance, WINDOW_BYTES_MAX};
use crate::objects::cache::{Cached, HeldFooter, Priority};
use crate::objects::format::Block;
use crate::read::lookup::read_limits;

/// The maximum number of objects that a read and its read-ahead cover.
const OBJECTS_MAX: usize = 16;
/// How long a read waits for its other blocks, before it returns only those that are loaded.
const FILL_WAIT_MAX: Duration = Duration::from_millis(250);

/// Returns the object of message `from`, and the next ones within a window. Returns none if the store lacks rows.
pub(in crate::read) fn look_up(topic: &TopicIndex, from: MessageId) -> Vec<ArchivedObject> {
    let rows = topic.archive().and_then(|archive| overlapping(archive, from..MessageId::MAX).ok());
    let (mut objects, mut bytes_ahead) = (Vec::new(), 0);
    for (object, _) in rows.into_iter().flatten().take(OBJECTS_MAX) {
        bytes_ahead += if objects.is_empty() { 0 } else { object.bytes };
        objects.push(*object);
        if bytes_ahead >= WINDOW_BYTES_MAX {
            break;
        }
    }
    objects
}

impl Objects<'_> {
    /// Fills `response` with messages of the first of `objects`, from its `first_id` on.
    ///
    /// A read that continues an earlier one shares the rate of the replays from disk. Its read-ahead then follows that rate too.
    pub(in crate::read) async fn read(
        &self,
        request: &ReadRequest,
        response: ReadResponse,
        objects: &[ArchivedObject],
    ) -> Result<FoundMessages, StoreError> {
        let window_bytes = self.rpc.object_cache.readers().window(self.topic, MessageId(response.first_id));
        let mut request = *request;
        if window_bytes.is_some() {
            request.max_bytes = self.rpc.storage.admit_replay().await?.min(read_limits(&request).1) as u64;
        }
        let found = self.read_admitted(&request, response, objects, window_bytes).await;
        found.map_err(|error| match (error, objects.first()) {
            (StoreError::ArchiveLost(cause), Some(object)) => {
                let (first, last) = (object.first, object.end.0 - 1);
                StoreError::ArchiveLost(format!("{cause}; it holds the messages {first} to {last}"))
            }
            (error, _) => error,
        })
    }

    /// `window_bytes` is `None` unless the read continues an earlier one.
    async fn read_admitted(
        &self,
        request: &ReadRequest,
        response: ReadResponse,
        objects: &[ArchivedObject],
        window_bytes: Option<u64>,
    ) -> Result<FoundMessages, StoreError> {
        let (object, following) = objects.split_first().ok_or(StoreError::ArchiveIncomplete)?;
        let (cache, footer) = (&self.rpc.object_cache, self.footer(object).await?);
        let (reader, from) = (&footer.value.reader, MessageId(response.first_id));
        let mut found = FoundMessages::from(response);
        if reader.lost().contains(from.0) {
            // Report an expired range before the lost message first.
            found.response.lost = request.from == from.0;
            cache.readers().record_read(self.topic, from..from + 1, 0);
            return Ok(found);
        }
        let end = object.end.min(MessageId(found.response.watermark + 1));
        let wanted_end = match reader.aborted().gaps(from.0..end.0).next() {
            _ if request.uncommitted => end,
            Some(committed) if committed.start == from.0 => MessageId(committed.end),
            _ => from,
        };
        // The IDs from the end of the batches up to this one are hidden, or have no records.
        let mut skips_below = end;
        if let Some(number) = reader.block_of(from).filter(|_| from < wanted_end) {
            let (block, unfinished) = match window_bytes {
                Some(window_bytes) => {
                    let block =
                        self.sequential_block(request, &footer, from, number, following, window_bytes);
                    (block.await?, Priority::Needed)
                }
                // Most first reads are the only one of their reader.
                None => (self.wait(cache.block(&footer, number)?).await?, Priority::Spare),
            };
            let next_record =
                self.add_batches(request, &footer, (number, block), from..wanted_end, unfinished, &mut found);
            if request.uncommitted {
                skips_below = next_record.min(end);
            }
        }
        let next = from + found.response.count();
        found.response.aborted =
            reader.aborted().first_missing(next.0).min(skips_below.0).saturating_sub(next.0);
        let ids = from..next + found.response.aborted;
        if ids.is_empty() {
            return Err(StoreError::IndexGap);
        }
        if ids.end == object.end {
            cache.release_footer(&footer);
        }
        let bytes: usize = found.response.batches.iter().map(SelectedBatch::encoded_len).sum();
        if window_bytes.is_some() {
            self.rpc.storage.charge_replay(bytes);
        }
        cache.count_read(bytes as u64);
        cache.readers().record_read(self.topic, ids, bytes as u64);
        Ok(found)
    }

    /// Returns the block `number`, at which a sequential read from the ID `from` starts. Also loads the others that the read can
    /// return, and its window.
    async fn sequential_block(
        &self,
        request: &ReadRequest,
        footer: &HeldFooter,
        from: MessageId,
        number: usize,
        following: &[ArchivedObject],
        window_bytes: u64,
    ) -> Result<Arc<Cached<Block>>, StoreError> {
        let (cache, reader) = (&self.rpc.object_cache, &footer.value.reader);
        let (messages, bytes_max) = read_limits(request);
        let (mut last, mut read_bytes) = (number, 0);
        for (later, block) in (number..).zip(&reader.blocks()[number..]).filter(|(_, block)| !block.is_chunk)
        {
            let bytes = block.bytes.end - block.bytes.start;
            if later > number
                && (read_bytes + bytes > bytes_max as u64
                    || reader.blocks()[last].end >= from.saturating_add(messages))
            {
                break;
            }
            (last, read_bytes) = (later, read_bytes + bytes);
        }
        let mut is_waiting = cache.block(footer, number)?.is_pending();
        self.read_ahead(footer, number, following, cache.allowance(read_bytes, window_bytes));
        let rest = cache.find_block(footer, last).filter(|slot| last > number && slot.is_pending());
        is_waiting |= rest.is_some();
        if is_waiting {
            cache.readers().record_wait(self.topic, from);
        }
        if let Some(rest) = rest.filter(|_| self.deadline.is_none()) {
            // The next read reports a failure.
            let _ = timeout(FILL_WAIT_MAX, rest.wait()).await;
        }
        match cache.find_block(footer, number) {
            Some(slot) => self.wait(slot).await,
            None => self.wait(cache.block(footer, number)?).await,
        }
    }

    fn read_ahead(
        &self,
        footer: &HeldFooter,
        number: usize,
        following: &[ArchivedObject],
        mut allowance: Allowance,
    ) {
        let (cache, reader) = (&self.rpc.object_cache, &footer.value.reader);
        let rest = reader.range_of(number..reader.blocks().len());
        // A footer must have arrived when the window reaches its object.
        let mut footers_within = (2 * allowance.bytes).saturating_sub(rest.end - rest.start);
        cache.read_ahead(footer, number..reader.blocks().len(), &mut allowance);
        for object in following {
            if footers_within == 0 {
                break;
            }
            footers_within = footers_within.saturating_sub(object.bytes);
            match cache.footer_ahead(self.topic, object) {
                Some(footer) => {
                    cache.read_ahead(&footer, 0..footer.value.reader.blocks().len(), &mut allowance)
                }
                None => allowance.bytes = allowance.bytes.saturating_sub(object.bytes),
            }
        }
    }

    /// Adds the consecutive records at the start of `ids`, from the `first` block and from the loaded ones after it. Returns the
    /// lowest ID that the next record can have. A block with further records gets the priority `unfinished`.
    fn add_batches(
        &self,
        request: &ReadRequest,
        footer: &HeldFooter,
        first: (usize, Arc<Cached<Block>>),
        ids: Range<MessageId>,
        unfinished: Priority,
        found: &mut FoundMessages,
    ) -> MessageId {
        let (cache, (messages, bytes_max)) = (&self.rpc.object_cache, read_limits(request));
        let ((mut number, mut block), mut next, mut bytes) = (first, ids.start, 0);
        loop {
            found.blocks.push(block.clone());
            for batch in batches_from(&block.value, next) {
                let stored = batch.batch.as_ref().and_then(|selected| selected.batch.as_ref());
                bytes +=
                    stored.map_or(0, |stored| stored.encoded_len().max(stored.uncompressed_bytes as usize));
                let is_full = next - ids.start >= messages || (bytes > bytes_max && next > ids.start);
                if is_full || next >= ids.end || next.0 < batch.first_id {
                    cache.record_use(footer, number, unfinished);
                    return next.max(MessageId(batch.first_id));
                }
                found.response.batches.push(select(batch, next..ids.end));
                next = ids_of(batch).end.min(ids.end);
            }
            cache.record_use(footer, number, Priority::Spare);
            let Some(following) = footer.value.reader.block_of(next) else { return MessageId::MAX };
            let loaded = cache
                .find_block(footer, following)
                .filter(|_| following > number)
                .and_then(|slot| slot.loaded());
            let Some(loaded) = loaded else { return next };
            (number, block) = (following, loaded);
        }
    }
}
