//! Executes a dispatcher's reads of new messages from a topic with several partitions.
//!
//! The [`PartitionReader`] outlasts each read, so that its long polls stay open. It stops when no client has used it for a
//! while.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::tombstones::TombstoneWatch;
use trunkline_delivery::dispatcher::{Event, NewMessages, StoreRead, pack};
use trunkline_delivery::position::Filters;
use trunkline_types::{MessageId, Partition};

use super::context::Dispatched;
use crate::shared::stores::ReadError;
use crate::shared::stores::memory::CachedMessage;
use crate::shared::stores::reader::{PartitionReader, Queued};

/// The reader stops after this long without a read or a waiting Pop.
const STOP_AFTER: Duration = Duration::from_secs(15);

/// The number of a read, and the event that reports its success.
pub(super) type Answer = (u64, Result<Event<CachedMessage>, ReadError>);

/// The reads of new messages that one dispatcher has in flight.
pub(super) struct NewReads {
    reader: PartitionReader,
    long_poll: Option<StoreRead>,
    immediate: Option<StoreRead>,
    /// Whether `immediate` has started a check. Only then can it confirm that there is no further message.
    is_checked: bool,
    /// When the reader stops, unless it is used before.
    stop_at: Option<Instant>,
    /// See [`Self::drain_taken`].
    taken: Vec<(Partition, MessageId)>,
}

impl NewReads {
    pub(super) fn new(Dispatched { context, key, principal, .. }: &Dispatched) -> Self {
        let reader =
            PartitionReader::new(context.stores.clone(), context.topics.clone(), key.topic, *principal);
        Self { reader, long_poll: None, immediate: None, is_checked: false, stop_at: None, taken: Vec::new() }
    }

    /// See [`PartitionReader::add_partition`].
    pub(super) fn add_partition(&mut self, from: MessageId, filters: Arc<Filters>) {
        self.reader.add_partition(from, Some(filters));
    }

    /// Starts a read, and cancels the previous one of the same kind.
    pub(super) fn start(&mut self, read: StoreRead, is_memory_full: bool) {
        self.stop_at = None;
        self.reader.limit_bytes(if is_memory_full { 0 } else { u64::MAX });
        if read.wait {
            self.long_poll = Some(read);
            return self.reader.start();
        }
        (self.immediate, self.is_checked) = (Some(read), self.reader.queue().is_empty());
        if self.is_checked {
            self.reader.check();
        }
    }

    /// Cancels the long poll or the immediate read.
    pub(super) fn cancel(&mut self, wait: bool) {
        *(if wait { &mut self.long_poll } else { &mut self.immediate }) = None;
    }

    /// Returns the memory in bytes of the messages that the dispatcher has not taken yet.
    pub(super) fn queued_bytes(&self) -> u64 {
        self.reader.queued_bytes()
    }

    /// Returns the partitions of those messages.
    pub(super) fn queued_partitions(&self) -> impl Iterator<Item = Partition> + '_ {
        self.reader.queue().iter().map(|queued| queued.batch.partition)
    }

    /// Returns the partition and the `compacted_below` of each result in the answers since the last call.
    pub(super) fn drain_taken(&mut self) -> impl Iterator<Item = (Partition, MessageId)> + '_ {
        self.taken.drain(..)
    }

    /// Returns when [`Self::evict`] stops the reader.
    pub(super) fn stop_at(&self) -> Option<Instant> {
        self.stop_at
    }

    /// Stops a reader that is not used, and shrinks its queue if the memory is full.
    pub(super) fn evict(&mut self, is_pop_waiting: bool, is_memory_full: bool) {
        if is_memory_full {
            // Only the next read raises the limit again. The queue would otherwise be filled and dropped in a loop.
            self.reader.limit_bytes(0);
        }
        if is_pop_waiting || !self.reader.is_running() {
            self.stop_at = None;
        } else if *self.stop_at.get_or_insert_with(|| Instant::now() + STOP_AFTER) <= Instant::now() {
            self.stop_at = None;
            self.reader.stop();
        }
    }

    /// Waits until the reader has advanced, and returns the answer to a read if there is one. Cancel safe.
    pub(super) async fn next(&mut self, watch: &mut TombstoneWatch) -> Option<Answer> {
        if let Some(answer) = self.answer(watch) {
            return Some(answer);
        }
        match self.reader.advance().await {
            Ok(()) => self.answer(watch),
            // The deletion of the topic ends the worker, whatever the number is.
            Err(deleted) => Some((0, Err(deleted))),
        }
    }

    fn answer(&mut self, watch: &mut TombstoneWatch) -> Option<Answer> {
        if let Some(read) = self.immediate.filter(|_| self.can_answer_immediate()) {
            self.immediate = None;
            return Some(match self.reader.failure().filter(|_| self.reader.queue().is_empty()) {
                Some(error) => (read.number, Err(error)),
                None => self.take(read, !self.is_checked || self.reader.is_checking(), watch),
            });
        }
        // A stopped reader ends the long poll, so that the next Pop starts another one.
        let read =
            self.long_poll.take_if(|_| !self.reader.queue().is_empty() || !self.reader.is_running())?;
        Some(self.take(read, false, watch))
    }

    fn can_answer_immediate(&self) -> bool {
        // Filtered messages wait for the check, because a steady flow of them would otherwise prevent every empty response.
        let is_useful = |queued: &Queued| !self.reader.is_checking() || !queued.batch.messages.is_empty();
        !self.is_checked || self.reader.queue().iter().any(is_useful) || self.reader.is_settled()
    }

    /// Answers `read` with the oldest results. `is_unconfirmed` makes the event report that there may be more.
    fn take(&mut self, read: StoreRead, is_unconfirmed: bool, watch: &mut TombstoneWatch) -> Answer {
        let (mut batches, mut count, mut bytes) = (Vec::new(), 0_u64, 0_u64);
        while let Some(queued) = self.reader.take_if(|next| {
            batches.is_empty()
                || (count + next.batch.read_count() <= read.messages_max
                    && bytes + next.bytes <= read.bytes_max)
        }) {
            count += queued.batch.read_count();
            bytes += queued.bytes;
            self.taken.push((queued.batch.partition, queued.batch.compacted_below));
            batches.push(to_new_messages(queued, watch));
        }
        if !batches.is_empty() {
            self.long_poll = None;
        }
        let has_more = is_unconfirmed || self.reader.has_more();
        (read.number, Ok(Event::ReadNew { number: read.number, batches, has_more }))
    }
}

fn to_new_messages(queued: Queued, watch: &mut TombstoneWatch) -> NewMessages<CachedMessage> {
    // Report only the last ID of a lost range. The dispatcher reads the earlier ones again.
    let first_id = if queued.batch.lost { queued.end() - 1 } else { queued.batch.first_id };
    let batch = queued.batch;
    NewMessages {
        first_id: pack(batch.partition, first_id),
        is_lost: batch.lost,
        earliest: pack(batch.partition, batch.earliest),
        messages: batch.into_entries(watch),
    }
}
