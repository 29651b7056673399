//! The result of a read from a store.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use trunkline_api::tombstones::TombstoneWatch;
use trunkline_api::v1;
use trunkline_delivery::dispatcher::{Payload as _, PerPartition, pack, unpack};
use trunkline_position::Filters;
use trunkline_types::{MessageId, Partition, PartitionedId};
use trunkline_wire::convert::KeptIds;
use trunkline_wire::internal::{PartitionEnds, ReadResponse, SelectedBatch};

use super::batches::SharedBatch;
use super::memory::CachedMessage;
use super::unopened::UnopenedBatch;
use super::{ReadError, ReadRange, StoreClient};

/// The maximum number of ranges that are read at the same time.
const CONCURRENT_RANGES_MAX: usize = 64;

/// The result of a read: zero or more messages, and the topic's bounds. It covers the IDs from `first_id` up to
/// [`Self::next_id`]. Those that have no message were filtered, aborted, redriven, removed by compaction, or lost.
#[derive(Debug, Default)]
pub(crate) struct ReadBatch {
    /// The partition to which all IDs refer. [`StoreClient::bounds`] does not set it.
    pub(crate) partition: Partition,
    /// The first ID that the read covers.
    pub(crate) first_id: MessageId,
    /// The ID after the last covered one, or 0 if there is none.
    pub(super) end: MessageId,
    pub(crate) messages: Vec<CachedMessage>,
    /// In a read for a backup: the number of the transaction of each of `messages`, or 0.
    pub(crate) transactions: Vec<u64>,
    /// The result of [`StoreClient::read_unopened`].
    pub(crate) unopened: Vec<UnopenedBatch>,
    /// The number of records that were selected for `unopened`, including the placeholders of lost messages.
    pub(super) unopened_count: u64,
    /// The number of messages that the read's filter has left out of `messages`.
    pub(super) filtered: u64,
    /// The IDs around `messages` that are aborted, redriven or removed by compaction, in ascending order.
    pub(super) gaps: Vec<Range<MessageId>>,
    /// The size of all messages that were read, including the filtered ones.
    pub(super) bytes: u64,
    /// The uncompressed size of the batches that were decompressed for this read.
    pub(crate) decompressed_bytes: u64,
    /// The highest ID up to which the store can serve every message.
    pub(crate) watermark: MessageId,
    /// The highest ID in the store's index. [`StoreClient::bounds`] does not set it.
    pub(crate) indexed: MessageId,
    /// The first ID that an open transaction holds back.
    pub(crate) open_from: Option<MessageId>,
    /// With `open_from`: the watermark of an uncommitted read.
    pub(crate) open_watermark: MessageId,
    /// The lowest ID that has not expired.
    pub(crate) earliest: MessageId,
    /// Whether all batches must come from the compacted log.
    pub(crate) is_compacted: bool,
    /// The ID below which the partition has been compacted, or 0.
    pub(crate) compacted_below: MessageId,
    /// The ID below which compaction may have removed tombstones.
    pub(crate) tombstones_removed_below: MessageId,
    /// Whether the covered IDs were declared lost, here or before a restore. `messages` is then empty.
    pub(crate) lost: bool,
    /// The record that a restore or a compaction has appended in place of the last of those, if there is one.
    pub(crate) placeholder: Option<CachedMessage>,
    /// The further ranges of [`StoreClient::read_ranges`], in order.
    pub(crate) further: Vec<Self>,
    /// Whether a message lacks its due time or the end of its TTL, or a transaction may have extended that TTL.
    pub(crate) has_unresolved_times: bool,
    /// The ID after the last one whose TTL a transaction may have extended, or 0.
    pub(super) held_below: MessageId,
    /// Whether the result is empty although another datacenter may have the message, because that read has to wait.
    pub(crate) is_deferred: bool,
}

impl ReadBatch {
    /// Returns the result without the batches of `response`.
    pub(super) fn new(partition: Partition, response: &ReadResponse) -> Self {
        Self {
            partition,
            first_id: MessageId(response.first_id),
            end: MessageId(if response.lost { response.next_id } else { 0 }),
            watermark: MessageId(response.watermark),
            indexed: MessageId(response.indexed),
            open_from: (response.open_from > 0).then_some(MessageId(response.open_from)),
            open_watermark: MessageId(response.open_watermark),
            earliest: MessageId(response.earliest),
            compacted_below: MessageId(response.compacted_below),
            tombstones_removed_below: MessageId(response.tombstones_removed_below),
            is_compacted: response.next_id > 0,
            held_below: MessageId(if response.next_id > 0 { 0 } else { response.held_below }),
            lost: response.lost,
            ..Self::default()
        }
    }

    /// Returns the ends of the partition at the store that has served the read.
    pub(crate) fn ends(&self) -> PartitionEnds {
        PartitionEnds {
            earliest: self.earliest.0,
            watermark: self.watermark.0,
            indexed: self.indexed.0,
            open_from: self.open_from.map_or(0, |first| first.0),
            open_watermark: self.open_watermark.0,
        }
    }

    /// Returns the ID at which the next read starts.
    pub(crate) fn next_id(&self) -> MessageId {
        self.end.max(self.first_id.saturating_add(self.lost.into()))
    }

    /// Returns the number of messages that were read, including those that the filter has left out.
    pub(crate) fn read_count(&self) -> u64 {
        self.messages.len() as u64 + self.filtered + self.unopened_count
    }

    /// Returns the size of the messages that were read, in either form and without compression.
    pub(super) fn read_bytes(&self) -> u64 {
        self.bytes + self.unopened.iter().map(|batch| batch.uncompressed_bytes).sum::<u64>()
    }

    /// Returns the first ID at or after `from` that this batch does not report as expired or lost.
    pub(crate) fn first_retained(&self, from: MessageId) -> MessageId {
        if self.lost { self.next_id() } else { from.max(self.earliest) }
    }

    /// Returns the end of the expired or lost IDs for a reader at `from`.
    pub(crate) fn expired_until(&self, from: MessageId) -> MessageId {
        if self.messages.is_empty() { self.first_retained(from) } else { self.first_id }
    }

    /// Returns those IDs, if there are any, as a range that needs no acknowledgement.
    pub(crate) fn expired_range(&self, from: MessageId) -> Option<v1::ExpiredRange> {
        let (from, to, partition) = (from.0, self.expired_until(from).0, self.partition.get());
        (from < to).then(|| v1::ExpiredRange { from, to, partition, token: Bytes::new() })
    }

    /// Returns the ID at which a reader continues, if it has got this result for a read at `from`.
    pub(crate) fn next(&self, from: MessageId) -> MessageId {
        self.next_id().max(self.first_retained(from))
    }

    /// Returns whether the batch has neither messages nor expired, aborted, removed or lost IDs for a reader at `from`.
    pub(crate) fn is_empty(&self, from: MessageId) -> bool {
        self.end <= self.first_id && self.first_retained(from) == from
    }

    /// Returns whether the read starts with `ids`, and has a message or a gap for each of them.
    fn covers(&self, ids: Range<MessageId>) -> bool {
        !self.lost && self.first_id == ids.start && self.next_id() >= ids.end
    }

    /// Returns the gap at the end of the read. Only aborted and redriven IDs cause one.
    pub(crate) fn trailing_gap(&self) -> Option<Range<MessageId>> {
        self.gaps.last().filter(|gap| gap.end == self.end).cloned()
    }

    /// Adds a gap from [`Self::next_id`] up to `end`, which must be higher.
    pub(super) fn skip_to(&mut self, end: MessageId) {
        let next = self.next_id();
        let start = self.gaps.pop_if(|last| last.end == next).map_or(next, |last| last.start);
        self.gaps.push(start..end);
        self.end = end;
    }

    /// Drops the first `count` messages, and the gaps before them. The read must have had no filter.
    pub(super) fn drop_first(&mut self, count: usize) {
        if let Some(last) = self.messages.drain(..count).next_back() {
            self.first_id = last.id() + 1;
            self.gaps.retain(|gap| gap.start > last.id());
        }
    }

    /// See [`TombstoneWatch::on_read`].
    pub(crate) fn missed_tombstones_below(&self, watch: &mut TombstoneWatch) -> u64 {
        let (partition, is_at_start) = (self.partition.get(), self.first_id <= self.earliest);
        watch.on_read(partition, is_at_start, self.compacted_below.0, self.tombstones_removed_below.0)
    }

    /// Returns the entries that a dispatcher needs: `messages`, and placeholders for the filtered messages and the gaps.
    pub(crate) fn into_entries(self, watch: &mut TombstoneWatch) -> Vec<CachedMessage> {
        let missed_below = self.missed_tombstones_below(watch);
        if self.filtered == 0 && self.gaps.is_empty() {
            return self.messages;
        }
        let (mut id, filtered) = (self.first_id, CachedMessage::filtered());
        let (mut messages, mut gaps) =
            (self.messages.into_iter().peekable(), self.gaps.into_iter().peekable());
        let mut entries = Vec::with_capacity(messages.len() + gaps.len());
        while id < self.end {
            let entry = match gaps.next_if(|gap| gap.start == id) {
                Some(gap) => filtered.to_gap(gap.end - gap.start, gap.start.0 < missed_below),
                None => messages.next_if(|next| next.id() == id).unwrap_or_else(|| filtered.clone()),
            };
            id += entry.removed().max(1);
            entries.push(entry);
        }
        entries
    }

    /// Returns whether the `selected` records of a compacted batch with these `ids` are the next ones of this read. Only then
    /// does the batch prove that the IDs before and between them were removed.
    pub(super) fn continues_with(&self, ids: &KeptIds, selected: &SelectedBatch) -> bool {
        let mut next = self.next_id();
        selected.selected().flatten().all(|offset| {
            let (index, kept) = (offset as usize, &ids.kept);
            let covered_from = index.checked_sub(1).map_or(ids.from, |before| kept[before].id + 1);
            (covered_from..=kept[index].id).contains(&std::mem::replace(&mut next, kept[index].id + 1))
        })
    }

    /// Adds the `selected` messages of `batch`, up to the limits of `range` or the first placeholder. Returns whether it has
    /// added all, or `None` if they are not the next ones.
    pub(super) fn add_selected(
        &mut self,
        batch: &Arc<SharedBatch>,
        selected: &SelectedBatch,
        range: ReadRange<'_>,
    ) -> Option<bool> {
        if !batch.kept_ids().map_or(!self.is_compacted, |ids| self.continues_with(ids, selected)) {
            return None;
        }
        let (start, count) = (self.messages.len(), self.read_count() + selected.count());
        let messages_max =
            if count <= range.messages_max + range.overrun_max { count } else { range.messages_max };
        let is_complete = selected.selected().flatten().all(|offset| {
            let id = batch.kept_ids().map_or(self.next_id(), |ids| ids.kept[offset as usize].id);
            let message =
                CachedMessage::new(batch.clone(), offset, PartitionedId { partition: self.partition, id });
            self.read_count() < messages_max && self.add_message(message, range)
        });
        if range.isolation.is_for_backup() {
            // The messages stay in their batch, because a copy would have another type of timestamp.
            let transaction = selected.batch.as_ref()?.transaction().unwrap_or_default();
            self.transactions.resize(self.messages.len(), transaction.0);
        } else {
            CachedMessage::detach_if_few(&mut self.messages[start..]);
        }
        Some(is_complete)
    }

    /// Adds the next message and the gap before it, or counts it as filtered. Returns `false` if the read ends before it.
    fn add_message(&mut self, message: CachedMessage, range: ReadRange<'_>) -> bool {
        let (next, id) = (self.next_id(), message.id());
        if self.bytes + message.bytes() > range.bytes_max && self.read_count() > 0 {
            return false;
        }
        self.bytes += message.bytes();
        let is_aborted = message.properties().is_aborted();
        let is_hidden = !range.includes_redriven && message.properties().is_hidden_copy(self.is_compacted);
        if is_hidden || (is_aborted && !range.isolation.is_for_backup()) {
            self.skip_to(id.saturating_add(1));
            return true;
        }
        if range.filter.is_some_and(|filter| excludes(filter, &message)) {
            self.filtered += 1;
        } else if message.properties().is_placeholder() && !is_aborted {
            // After other messages or an expired range, the next read reports it. The lost IDs include the gap before it, as
            // those of a lost batch do.
            if next == range.from {
                (self.lost, self.end, self.placeholder) = (true, id.saturating_add(1), Some(message));
            }
            return false;
        } else {
            self.has_unresolved_times |= message.properties().has_unresolved_times(id < self.held_below);
            self.messages.push(message);
        }
        if next < id {
            self.skip_to(id);
        }
        self.end = id.saturating_add(1);
        true
    }
}

/// Returns whether `filters` exclude `message`.
///
/// A filter does not apply to a redriven message, which names its recipient, to the placeholder of a lost message, whose
/// attributes are unknown, or to a tombstone, which can delete a value that has matched. Such a message is excluded only if
/// it was acknowledged before the filter changed.
///
/// Evaluates a subscription's filter on the headers of a record, without decoding the message.
fn excludes(filters: &Filters, message: &CachedMessage) -> bool {
    if message.properties().is_placeholder() || message.is_tombstone() || message.properties().is_redriven() {
        return filters.is_revisited(message.id());
    }
    !filters.selects(message.id(), |name| message.attribute(name))
}

/// Reads several ranges of IDs with few round trips.
///
/// Each range is an ordinary read. Concurrent reads share the frames of the stream to their store.
impl StoreClient {
    /// Reads `first`, and then the ranges in `further`, which it returns in [`ReadBatch::further`]. `first.from` and
    /// `further` are packed IDs, which select partitions of `first.topic`. `filters` replaces `first.filter`.
    ///
    /// Stops at about `first.bytes_max` bytes in total, or after a range that is incomplete. An error in a further range
    /// only ends the result, because the caller's next read starts there and reports it.
    pub(crate) async fn read_ranges(
        &self,
        first: ReadRange<'_>,
        further: &[Range<MessageId>],
        filters: &PerPartition<Arc<Filters>>,
    ) -> Result<ReadBatch, ReadError> {
        // An overrun could reach into the next range.
        let first =
            ReadRange { overrun_max: if further.is_empty() { first.overrun_max } else { 0 }, ..first };
        let first = self.in_partition(first, filters);
        let batch = self.read(first).await?;
        if further.is_empty() || !batch.covers(first.from..first.from + first.messages_max) {
            return Ok(batch);
        }
        Ok(Box::pin(self.read_further(batch, first, further, filters)).await)
    }

    /// Adds the ranges in `further` to `batch`, which is the result of `first`.
    async fn read_further(
        &self,
        mut batch: ReadBatch,
        first: ReadRange<'_>,
        mut further: &[Range<MessageId>],
        filters: &PerPartition<Arc<Filters>>,
    ) -> ReadBatch {
        let (mut bytes, mut count) = (batch.bytes, batch.read_count());
        loop {
            // Start only as many reads as fit in the limit if their messages have the average size so far.
            let bytes_max = first.bytes_max.saturating_sub(bytes);
            let average = bytes / count.max(1) + 1;
            let totals = further.iter().take(CONCURRENT_RANGES_MAX).scan(0, |total, ids| {
                Some(std::mem::replace(total, *total + (ids.end - ids.start) * average))
            });
            let (round, rest) = further.split_at(totals.take_while(|before| *before < bytes_max).count());
            if round.is_empty() {
                return batch;
            }
            let reads = round.iter().map(|ids| {
                let (from, messages_max) = (ids.start, ids.end - ids.start);
                let range = ReadRange { from, messages_max, bytes_max, wait: Duration::ZERO, ..first };
                self.read(self.in_partition(range, filters))
            });
            for (ids, result) in round.iter().zip(join_all(reads).await) {
                let Some(read) = result.ok().filter(|read| pack(read.partition, read.first_id) == ids.start)
                else {
                    return batch;
                };
                let is_complete = read.covers(read.first_id..read.first_id + (ids.end - ids.start));
                bytes += read.bytes;
                count += read.read_count();
                batch.further.push(read);
                if !is_complete || bytes >= first.bytes_max {
                    return batch;
                }
            }
            further = rest;
        }
    }

    /// Converts a range whose `from` is a packed ID to one within that ID's partition.
    fn in_partition<'a>(
        &self,
        range: ReadRange<'a>,
        filters: &'a PerPartition<Arc<Filters>>,
    ) -> ReadRange<'a> {
        let PartitionedId { partition, id: from } = unpack(range.from);
        let topic = self.peers.ctx().map().partition_layout().partition_id(range.topic, partition);
        let filter = Some(&**filters.get(partition)).filter(|filter| !filter.is_empty());
        ReadRange { topic, from, filter, ..range }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::{Provenance, ProvenanceKind};
    use trunkline_delivery::dispatcher::unpack;
    use trunkline_position::FilterHistory;
    use trunkline_types::MessageId;
    use trunkline_wire::convert::StoredMessage;
    use trunkline_wire::internal::{RecordProperties, RestoredRecord};

    use super::*;
    use crate::stores::batches::SharedBatch;

    #[test]
    fn filter_spares_redrives_and_placeholders() {
        let filters = FilterHistory::default().parse("attributes:missing").unwrap();
        let provenance = |kind: ProvenanceKind| RecordProperties {
            provenance: Some(Box::new(Provenance { kind: kind.into(), ..Provenance::default() })),
            ..RecordProperties::default()
        };
        let restored = |lost| RecordProperties {
            restored: Some(RestoredRecord { lost, ..Default::default() }),
            ..RecordProperties::default()
        };
        for (properties, expected) in [
            (RecordProperties::default(), true),
            (provenance(ProvenanceKind::DeadLetter), true),
            (provenance(ProvenanceKind::Redrive), false),
            (restored(false), true),
            (restored(true), false),
        ] {
            let batch = SharedBatch::copy_of(&[StoredMessage { properties, ..StoredMessage::default() }]);
            let message = CachedMessage::new(batch, 0, unpack(MessageId(1)));
            assert_eq!(excludes(&filters, &message), expected, "{message:?}");
        }
    }
}
