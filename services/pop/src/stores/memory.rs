//! Cached messages, and the memory budget that all dispatchers and streams of a server share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use trunkline_api::v1;
use trunkline_delivery::dispatcher::{BatchSize, Key, Payload, Redrive};
use trunkline_delivery::token::PrincipalTag;
use trunkline_frontend::access::PerPrincipal;
use trunkline_types::limits::{PAYLOAD_CHUNK_BYTES, UPLOAD_CHUNKS_AHEAD};
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{MessageId, Partition, PartitionedId, hash64};
use trunkline_wire::convert::{StoredMessage, timestamp};
use trunkline_wire::internal::{ChunkedPayload, RecordProperties};

use super::batches::SharedBatch;

/// The memory of a batch that the messages of one read may keep in use, in addition to twice what they count.
const UNCOUNTED_BYTES_MAX: u64 = 16 << 10;
/// The fewest messages that are worth encoding as a part of their batch.
const PART_MESSAGES_MIN: u32 = 32;

/// A message that has been read from a store. It refers to its record in a shared batch, so clones are cheap.
#[derive(Clone, Debug)]
pub(crate) struct CachedMessage {
    batch: Arc<SharedBatch>,
    offset: u32,
    partition: Partition,
    id: MessageId,
    /// Whether this stands for a message that the filter excludes. It then has an empty record, and no ID.
    is_filtered: bool,
    /// The length of the gap for which this stands, or 0. It then has an empty record, and no ID.
    removed: u64,
    may_hide_tombstone: bool,
}

impl Payload for CachedMessage {
    fn bytes(&self) -> u64 {
        self.batch.response_bytes(self.offset)
    }

    fn large_bytes(&self) -> u64 {
        self.properties().large.as_ref().map_or(0, |large| large.bytes)
    }

    /// A small message counts an equal share of its batch, because it can outlast the large ones.
    fn overhead(&self) -> u64 {
        self.batch.share_bytes().saturating_sub(self.bytes())
    }

    fn copy_bytes(&self) -> u64 {
        if self.is_large() { u64::from(UPLOAD_CHUNKS_AHEAD * PAYLOAD_CHUNK_BYTES) } else { 0 }
    }

    fn key(&self) -> Option<Key> {
        let records = self.batch.opened().records();
        if !records.has_keys() {
            return None;
        }
        records.get(self.offset).key.filter(|key| !key.is_empty()).map(hash64)
    }

    fn redrive(&self) -> Option<Redrive<'_>> {
        let provenance = self.properties().provenance.as_ref()?;
        (provenance.kind() == v1::ProvenanceKind::Redrive).then(|| Redrive {
            consumer: &provenance.consumer,
            original_id: MessageId(provenance.original_id),
            previous_id: MessageId(provenance.previous_id),
            previous_expire_time_ms: provenance.previous_expire_time.as_ref().and_then(timestamp::to_ms),
        })
    }

    fn attribute(&self, name: &str) -> Option<&[u8]> {
        self.batch.opened().records().get(self.offset).attribute(name).map(str::as_bytes)
    }

    fn is_filtered(&self) -> bool {
        self.is_filtered
    }

    fn removed(&self) -> u64 {
        self.removed
    }

    fn may_hide_tombstone(&self) -> bool {
        self.may_hide_tombstone
    }

    /// A tombstone has no TTL, because a consumer that missed it would keep the deleted value.
    fn expire_time_ms(&self) -> Option<u64> {
        Some(self.properties().expire_time_ms).filter(|end_ms| *end_ms > 0 && !self.is_tombstone())
    }

    fn transaction(&self) -> Option<TransactionNumber> {
        self.batch.transaction()
    }

    fn starts_batch(&self) -> Option<BatchSize> {
        self.batch.whole().filter(|_| self.offset == 0 && self.batch.kept_ids().is_none())
    }

    fn detach(&mut self) {
        if self.removed == 0 {
            Self::detach_together(std::slice::from_mut(self));
        }
    }
}

impl CachedMessage {
    pub(super) fn new(
        batch: Arc<SharedBatch>,
        offset: u32,
        PartitionedId { partition, id }: PartitionedId,
    ) -> Self {
        Self { batch, offset, partition, id, is_filtered: false, removed: 0, may_hide_tombstone: false }
    }

    /// Returns a placeholder for the messages that a filter excludes.
    pub(super) fn filtered() -> Self {
        let batch = SharedBatch::copy_of(&[StoredMessage::default()]);
        Self { is_filtered: true, ..Self::new(batch, 0, PartitionedId::default()) }
    }

    /// Returns a placeholder for a gap of `removed` IDs. It shares the empty record of `self`, which must be a placeholder.
    pub(super) fn to_gap(&self, removed: u64, may_hide_tombstone: bool) -> Self {
        Self { is_filtered: false, removed, may_hide_tombstone, ..self.clone() }
    }

    /// Detaches `messages`, which must share one batch, if they count much less memory than it uses.
    pub(super) fn detach_if_few(messages: &mut [Self]) {
        let counted: u64 = messages.iter().map(|message| message.bytes() + message.overhead()).sum();
        if messages
            .first()
            .is_some_and(|first| first.batch.memory_bytes() > 2 * counted + UNCOUNTED_BYTES_MAX)
        {
            Self::detach_together(messages);
        }
    }

    fn detach_together(messages: &mut [Self]) {
        let mut copies: Vec<StoredMessage> = messages.iter().map(Self::stored).collect();
        // Headers imply the attributes, so the encoder need not look them up.
        for copy in copies.iter_mut().filter(|copy| !copy.content.headers.is_empty()) {
            copy.content.attributes.clear();
        }
        let batch = SharedBatch::copy_in(messages[0].batch.transaction(), &copies);
        for (offset, message) in (0_u32..).zip(messages) {
            (message.batch, message.offset) = (batch.clone(), offset);
        }
    }

    pub(crate) fn id(&self) -> MessageId {
        self.id
    }

    pub(crate) fn properties(&self) -> &RecordProperties {
        self.batch.opened().properties(self.offset)
    }

    /// Returns whether the payload is stored separately, in chunks.
    pub(crate) fn is_large(&self) -> bool {
        self.properties().large.is_some()
    }

    /// Returns whether the message has a key and a null payload.
    pub(super) fn is_tombstone(&self) -> bool {
        let records = self.batch.opened().records();
        let record = records.has_keys().then(|| records.get(self.offset));
        record.is_some_and(|record| record.key.is_some() && record.value.is_none()) && !self.is_large()
    }

    pub(super) fn is_tombstone_copy(&self) -> bool {
        self.is_tombstone() && self.batch.opened().records().get(self.offset).is_tombstone_copy()
    }

    /// Returns whether Kafka's clients show the timestamp -1 for the message. It must not have been detached from its batch.
    pub(crate) fn shows_no_timestamp(&self) -> bool {
        let records = self.batch.opened().records();
        let shown = match self.batch.kept_ids() {
            Some(_) => self.properties().shown_timestamp().unless_own(records.get(self.offset).timestamp_ms),
            None => records.shown_timestamp(self.offset),
        };
        shown.ms < 0
    }

    /// Decodes the message with everything that a store keeps about it.
    pub(crate) fn stored(&self) -> StoredMessage {
        self.batch.opened().message(self.offset)
    }

    /// Decodes the message as consumers receive it.
    pub(crate) fn received(&self) -> v1::ReceivedMessage {
        let message = Some(self.batch.opened().records().message(self.offset));
        v1::ReceivedMessage { message, ..self.without_content() }
    }

    fn without_content(&self) -> v1::ReceivedMessage {
        v1::ReceivedMessage { partition: self.partition.get(), ..without_content(self.id, self.properties()) }
    }

    /// Like [`Payload::starts_batch`], for a batch of a compacted log.
    pub(crate) fn starts_batch_with_gaps(&self) -> Option<BatchSize> {
        self.batch.whole().filter(|_| self.offset == 0 && self.batch.kept_ids().is_some())
    }

    /// Like [`Self::whole_batch`], if [`Self::starts_batch_with_gaps`] allows that. `messages` must come from one read.
    pub(crate) fn whole_batch_with_gaps(messages: &[Self]) -> Option<(v1::ReceivedMessage, usize)> {
        let first = messages.first().filter(|first| first.starts_batch_with_gaps().is_some())?;
        let whole = messages.get(..first.batch.opened().records().count() as usize)?;
        whole.iter().all(|message| Arc::ptr_eq(&message.batch, &first.batch)).then(|| {
            let mut entry =
                v1::ReceivedMessage { records: first.batch.encoded().clone(), ..first.without_content() };
            let has_gaps = whole.last().is_some_and(|last| last.id - first.id >= whole.len() as u64);
            if has_gaps || first.batch.opened().shared_properties().is_none() {
                entry.message_ids = whole.iter().map(|message| message.id.0).collect();
                entry.push_times_ms = whole.iter().map(|message| message.properties().push_time_ms).collect();
                entry.push_time = None;
            }
            (entry, whole.len())
        })
    }

    /// Returns one entry for the batch with which `messages` start, and its number of messages. Returns `None` unless they
    /// have all its records in order and with consecutive IDs, and [`Payload::starts_batch`] allows that.
    pub(crate) fn whole_batch<'a>(
        mut messages: impl Iterator<Item = &'a Self>,
    ) -> Option<(v1::ReceivedMessage, usize)> {
        let first = messages.next().filter(|first| first.starts_batch().is_some())?;
        let count = first.batch.opened().records().count();
        (first.count_following(messages) == count - 1).then(|| {
            let records = first.batch.encoded().clone();
            (v1::ReceivedMessage { records, ..first.without_content() }, count as usize)
        })
    }

    /// Like [`Self::whole_batch`], for many small messages that are only a part of their batch. The entry has a new batch.
    pub(crate) fn part_of_batch<'a>(
        mut messages: impl Iterator<Item = &'a Self>,
    ) -> Option<(v1::ReceivedMessage, usize)> {
        let first = messages.next().filter(|first| first.batch.is_divisible())?;
        let count = 1 + first.count_following(messages);
        if count < PART_MESSAGES_MIN {
            return None;
        }
        let records = first.batch.part(first.offset..first.offset + count)?;
        Some((v1::ReceivedMessage { records, ..first.without_content() }, count as usize))
    }

    /// Returns how many of `messages` are the next records of this message's batch, and have the next IDs.
    fn count_following<'a>(&self, messages: impl Iterator<Item = &'a Self>) -> u32 {
        let mut count = 0_u32;
        for next in messages {
            let expected = (self.offset + count + 1, self.id + u64::from(count + 1));
            if !Arc::ptr_eq(&next.batch, &self.batch) || (next.offset, next.id) != expected {
                break;
            }
            count += 1;
        }
        count
    }
}

/// Returns the fields that consumers receive besides the content of message `id`.
pub(crate) fn without_content(id: MessageId, properties: &RecordProperties) -> v1::ReceivedMessage {
    let time = |ms: u64| (ms > 0).then(|| timestamp::from_ms(ms));
    v1::ReceivedMessage {
        message_id: id.0,
        push_time: Some(timestamp::from_ms(properties.push_time_ms)),
        large: properties.large.as_ref().map(ChunkedPayload::to_public),
        provenance: properties.provenance.clone(),
        expire_time: time(properties.expire_time_ms),
        due_time: time(properties.due_ms),
        ..v1::ReceivedMessage::default()
    }
}

/// The memory used by the messages of all dispatchers and streams. The limit is soft: workers check it and evict messages.
///
/// A principal's share follows the rule of [`trunkline_rpc::Budget`]. That type would take a lock at each step of a worker.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    used: AtomicU64,
    used_by_principals: PerPrincipal<AtomicU64>,
    bytes_max: u64,
}

/// One subscription's or stream's part of the [`MemoryBudget`]. Released on drop.
#[derive(Debug)]
pub(crate) struct MemoryReservation {
    memory: Arc<MemoryBudget>,
    /// The sum of the principal's reservations.
    used_by_principal: Option<Arc<AtomicU64>>,
    bytes: u64,
}

impl MemoryBudget {
    pub(crate) fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self { used: AtomicU64::new(0), used_by_principals: PerPrincipal::default(), bytes_max })
    }

    /// Returns a new reservation of 0 bytes, which counts toward the share of `principal`.
    pub(crate) fn reservation(self: &Arc<Self>, principal: Option<PrincipalTag>) -> MemoryReservation {
        let used_by_principal = principal.map(|tag| self.used_by_principals.get(tag, AtomicU64::default));
        MemoryReservation { memory: self.clone(), used_by_principal, bytes: 0 }
    }
}

impl MemoryReservation {
    /// Resizes the reservation to `bytes`, even if that exceeds the budget.
    pub(crate) fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            for used in std::iter::once(&self.memory.used).chain(self.used_by_principal.as_deref()) {
                used.fetch_add(bytes, Ordering::Relaxed);
                used.fetch_sub(self.bytes, Ordering::Relaxed);
            }
            self.bytes = bytes;
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the budget is used up, or the principal holds more than three times what is free.
    pub(crate) fn is_full(&self) -> bool {
        let (held, free) = self.held_and_free();
        free == 0 || (self.used_by_principal.is_some() && held / 3 > free)
    }

    /// Returns whether the principal holds at least as much as is free.
    pub(crate) fn is_half_full(&self) -> bool {
        let (held, free) = self.held_and_free();
        held >= free
    }

    /// Without a principal, all reservations count as held.
    fn held_and_free(&self) -> (u64, u64) {
        let used = self.memory.used.load(Ordering::Relaxed);
        let held = self.used_by_principal.as_ref().map_or(used, |held| held.load(Ordering::Relaxed));
        (held, self.memory.bytes_max.saturating_sub(used))
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::batch::RecordBatch;
    use trunkline_types::TopicId;
    use trunkline_wire::internal::StoredBatch;

    use super::*;

    #[test]
    fn few_messages_do_not_keep_their_batch_in_memory() {
        let stored = |number: u8| StoredMessage {
            content: v1::Message { payload: vec![number; 1_000].into(), ..v1::Message::default() },
            properties: RecordProperties { push_time_ms: number.into(), ..RecordProperties::default() },
            producer_seq: None,
        };
        let batch = SharedBatch::copy_of(&Vec::from_iter((0..100).map(stored)));
        for (first, references) in [(40, 60), (90, 0)] {
            let id =
                |offset: u32| PartitionedId { partition: Partition::FIRST, id: MessageId(offset.into()) };
            let message = |offset: u32| CachedMessage::new(batch.clone(), offset, id(offset));
            let mut messages = Vec::from_iter((first..100_u32).map(message));
            let before = Vec::from_iter(messages.iter().map(CachedMessage::received));
            CachedMessage::detach_if_few(&mut messages);
            assert_eq!(Arc::strong_count(&batch), 1 + references);
            assert_eq!(Vec::from_iter(messages.iter().map(CachedMessage::received)), before);
        }
    }

    #[test]
    fn only_many_small_consecutive_messages_become_a_part() {
        for (payload_bytes, ids, expected) in
            [(9, [10..50, 51..60], Some(40)), (9, [10..41, 42..99], None), (2_000, [10..50, 51..60], None)]
        {
            let stored = |number: u8| StoredMessage {
                content: v1::Message {
                    payload: vec![number; payload_bytes].into(),
                    ..v1::Message::default()
                },
                ..StoredMessage::default()
            };
            let all = Vec::from_iter((0..100).map(stored));
            let encoded = StoredBatch::encode(TopicId(0), &all, v1::Compression::Unspecified);
            let batch = Arc::new(SharedBatch::open(encoded).unwrap());
            let message = |offset: u32| {
                let id = PartitionedId { partition: Partition::FIRST, id: MessageId(offset.into()) };
                CachedMessage::new(batch.clone(), offset, id)
            };
            let messages = Vec::from_iter(ids.into_iter().flatten().map(message));
            let part = CachedMessage::part_of_batch(messages.iter());
            assert_eq!(part.as_ref().map(|(_, count)| *count), expected);
            let Some((entry, _)) = part else { continue };
            let records = RecordBatch::parse(entry.records).unwrap().open().unwrap();
            assert_eq!((entry.message_id, records.count()), (10, 40));
            assert_eq!([0, 39].map(|offset| records.message(offset).payload[0]), [10, 49]);
        }
    }

    #[test]
    fn dropping_reservation_frees_memory() {
        let memory = MemoryBudget::new(10);
        let (mut first, mut second) = (memory.reservation(None), memory.reservation(None));
        first.set(6);
        second.set(5);
        assert!(second.is_full());
        drop(first);
        assert!(!second.is_full());
        second.set(20);
        assert!(second.is_full());
        second.set(0);
        assert!(!second.is_full());
    }

    #[test]
    fn principal_is_full_before_the_others() {
        let memory = MemoryBudget::new(100);
        let [mut first, mut second, other] = [1, 1, 2].map(|tag| memory.reservation(PrincipalTag::new(tag)));
        first.set(40);
        second.set(40);
        assert!(first.is_full() && !other.is_half_full());
    }
}
