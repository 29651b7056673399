//! Reads messages from the stores, and keeps them in memory until they are acknowledged or evicted.
//!
//! `buffer` holds the messages, and `reads` tracks the reads in flight. Both have merged IDs, and this module translates
//! those of reads. With several partitions, a read either names messages that are already merged, or asks for new ones.

mod buffer;
mod reads;

use std::ops::Range;

use trunkline_types::{IntervalSet, MessageId};

pub(super) use reads::{ReadNeed, ReadScheduler};

use super::effect::{Effect, NewMessages, StoreRead};
use super::ledger::Ledger;
use super::merge::Translator;
use super::packed::{pack, unpack};
use super::payload::{Payload, id_count, with_ids};
use super::skips::{Skips, skip_removed};
use buffer::PrefetchBuffer;
use reads::{InFlightRead, plan_ranges};

/// The maximum number of outstanding messages that one gap marks as removed. A later read finds the others.
const MARKED_MAX: usize = 1_000;

/// Decides which messages to read, and caches them.
#[derive(Debug)]
pub(super) struct Prefetcher<M> {
    buffer: PrefetchBuffer<M>,
    reads: ReadScheduler,
    /// Whether the latest long poll is an [`Effect::ReadNew`].
    polls_new: bool,
}

impl<M: Payload> Prefetcher<M> {
    /// Creates a prefetcher whose first read starts at `from`.
    pub(super) fn new(from: MessageId) -> Self {
        Self { buffer: PrefetchBuffer::new(from), reads: ReadScheduler::default(), polls_new: false }
    }

    pub(super) fn buffer(&self) -> &PrefetchBuffer<M> {
        &self.buffer
    }

    pub(super) fn reads(&self) -> &ReadScheduler {
        &self.reads
    }

    /// Returns the first ID that is neither acknowledged nor expired, and has been neither delivered nor set aside.
    pub(super) fn first_new(&self, ledger: &Ledger) -> MessageId {
        ledger.first_wanted(self.buffer.next())
    }

    /// See [`PrefetchBuffer::advance`].
    pub(super) fn advance(&mut self, next: MessageId) {
        self.buffer.advance(next);
    }

    /// Drops a message that will not be delivered again.
    pub(super) fn remove(&mut self, id: MessageId) {
        self.buffer.remove(id);
    }

    /// Like [`Self::remove`], for consecutive messages.
    pub(super) fn remove_range(&mut self, ids: Range<MessageId>) {
        self.buffer.remove_range(ids);
    }

    /// Drops the messages that were already delivered.
    pub(super) fn evict_delivered(&mut self) {
        self.buffer.evict_delivered();
    }

    /// Drops all messages, and stops reading until the next Pop.
    pub(super) fn evict_all(&mut self) {
        self.buffer.clear();
        self.reads.stop();
    }

    /// Returns the new messages that are worth reading now. `check_at_ms` is when a waiting Pop needs the confirmation
    /// that there are none.
    pub(super) fn need(&self, ledger: &Ledger, is_awaited: bool, check_at_ms: Option<u64>) -> ReadNeed {
        let from = ledger.first_wanted(self.buffer.ahead());
        // At the end of the topic, prefetch only while a Pop or a dead letter is waiting. The next Pop starts its own read.
        let is_useful = self.reads.has_more() || is_awaited;
        if !is_useful || from >= ledger.window_end() || !self.buffer.should_prefetch() {
            return ReadNeed::Nothing;
        }
        ReadNeed::Prefetch { from, capacity: self.buffer.prefetch_capacity(), check_at_ms }
    }

    /// Returns the read to start now, if any. It covers only the messages that are needed, which may be far apart.
    pub(super) fn next_read(&mut self, now_ms: u64, need: ReadNeed, ledger: &Ledger) -> Option<Effect<M>> {
        let (merge, is_refetch) = (ledger.merge(), matches!(need, ReadNeed::Refetch(_)));
        // A token can merge messages, which a wait for new ones would never return.
        if self.polls_new && matches!(need, ReadNeed::Prefetch { from, .. } if from < merge.end()) {
            self.reads.cancel_long_poll();
        }
        let read = self.reads.next_read(now_ms, need, merge.is_identity() && self.reads.has_more())?;
        let is_new = read.from >= merge.end();
        if read.wait {
            self.polls_new = is_new;
        }
        if is_new {
            let messages_max = read.messages_max.min(ledger.window_end() - read.from);
            return Some(Effect::ReadNew(StoreRead { from: MessageId(0), messages_max, ..read }));
        }
        let packed = |ids: Range<MessageId>| merge.packed_ranges(ids);
        let mut ranges = if is_refetch {
            let needed = ledger.outstanding().needed_from(read.from).map(|id| id..id + 1);
            plan_ranges(needed.flat_map(packed), read.messages_max)
        } else {
            plan_ranges(ledger.wanted(read.from..ledger.window_end()).flat_map(packed), read.messages_max)
        };
        let first = ranges.remove(0);
        let read = StoreRead { from: first.start, messages_max: first.end - first.start, ..read };
        Some(if ranges.is_empty() { Effect::Read(read) } else { Effect::ReadRanges(read, ranges) })
    }

    /// Merges the messages of an [`Effect::ReadNew`], and then handles them like those of any other read.
    ///
    /// They are merged even if the read was superseded, and so is every ID before them. Messages that are merged and not
    /// cached are read again, so nothing that the caller's cursors have passed is skipped.
    pub(super) fn on_new(
        &mut self,
        now_ms: u64,
        number: u64,
        batches: Vec<NewMessages<M>>,
        has_more: bool,
        ledger: &mut Ledger,
        skips: &mut Skips,
    ) {
        for &NewMessages { first_id, ref messages, is_lost, earliest } in &batches {
            self.on_trimmed(earliest, ledger);
            ledger.merge_mut().extend(first_id + id_count(messages) + u64::from(is_lost));
            let id = ledger.merge().merged(first_id);
            if is_lost
                && (self.buffer.next()..ledger.merge().end()).contains(&id)
                && ledger.first_wanted(id) == id
            {
                self.expire(id, ledger);
            }
        }
        let ends_long_poll = self.polls_new && !batches.is_empty();
        let messages = batches.into_iter().flat_map(|new| with_ids(new.first_id, new.messages));
        self.on_read(now_ms, number, messages, has_more, ledger, skips);
        if ends_long_poll {
            self.reads.cancel_long_poll();
        }
    }

    /// Caches the messages that read `number` has returned with their packed IDs, and acknowledges those that the
    /// subscription skips.
    pub(super) fn on_read(
        &mut self,
        now_ms: u64,
        number: u64,
        messages: impl Iterator<Item = (MessageId, M)>,
        mut has_more: bool,
        ledger: &mut Ledger,
        skips: &mut Skips,
    ) {
        let Some(InFlightRead { request, is_refetch }) = self.reads.succeeded(number) else { return };
        if is_refetch {
            return self.on_refetch(now_ms, request.from, messages, ledger);
        }
        let (mut count, mut gap_count, mut skipped) = (0_u64, 0_u64, IntervalSet::new());
        let (mut window_end, mut translator) = (ledger.window_end(), Translator::default());
        for (packed, message) in messages {
            count += 1;
            if message.removed() > 0 {
                self.skip_gap(now_ms, packed, &message, ledger);
                self.reads.skipped(number);
                gap_count += 1;
                window_end = ledger.window_end();
                continue;
            }
            let id = translator.merged(ledger.merge(), packed);
            // A read can exceed its request, because it ends with a whole batch.
            if id >= window_end {
                has_more = true;
                break;
            }
            let expected = ledger.first_wanted(self.buffer.ahead());
            if id > expected {
                break;
            } else if id == expected && skips.check_new(id, &message, now_ms, ledger) {
                self.buffer.skip_ahead(id + 1);
                skipped.insert(id.0..id.0 + 1);
            } else if id == expected {
                self.buffer.add_prefetched(id, message);
            }
        }
        self.buffer.detach_sparse();
        let (next, merge) = (ledger.first_wanted(self.buffer.ahead()), ledger.merge());
        if !merge.is_identity() && next < merge.end() {
            // A merged message exists, even if the store has not returned it.
            has_more = true;
            if next == request.from {
                self.reads.retry_later(now_ms);
            }
        }
        let is_empty =
            (skipped.len() + gap_count == count && !has_more) || (count == 0 && merge.is_identity());
        self.reads.prefetched(number, is_empty, has_more);
        if !skipped.is_empty() {
            self.reads.skipped(number);
            skipped.iter().for_each(|range| ledger.acknowledge_range(MessageId::range(range), now_ms));
        }
    }

    /// Acknowledges or expires the IDs of a gap, as far as they are the next ones to prefetch. A gap may end beyond the delivery
    /// window, because it moves that window by its length.
    fn skip_gap(&mut self, now_ms: u64, packed: MessageId, gap: &M, ledger: &mut Ledger) {
        for ids in Vec::from_iter(ledger.merge().merged_ranges(packed..packed + gap.removed())) {
            let expected = ledger.first_wanted(self.buffer.ahead());
            if ids.contains(&expected) && expected < ledger.window_end() {
                for wanted in Vec::from_iter(ledger.wanted(expected..ids.end)) {
                    if gap.may_hide_tombstone() {
                        ledger.expire_new(wanted);
                    } else {
                        skip_removed(wanted, now_ms, ledger);
                    }
                }
                self.buffer.skip_gap(expected..ids.end);
            }
        }
    }

    /// Caches messages that were evicted. A gap is cached in place of each outstanding message in it, which is skipped only
    /// when it would be delivered again. A client that holds such a message therefore keeps its key.
    fn on_refetch(
        &mut self,
        now_ms: u64,
        from: MessageId,
        messages: impl Iterator<Item = (MessageId, M)>,
        ledger: &Ledger,
    ) {
        let (merge, outstanding) = (ledger.merge(), ledger.outstanding());
        for (packed, message) in messages {
            for ids in merge.merged_ranges(packed..packed + message.removed().max(1)) {
                let needed = outstanding.needed_from(ids.start).take_while(|id| *id < ids.end);
                for id in needed.filter(|id| outstanding.contains(*id)).take(MARKED_MAX) {
                    self.buffer.add_refetched(from, id, message.clone());
                }
            }
        }
        let is_needed = ledger.outstanding().contains(from) && !ledger.merge().is_trimmed(from);
        if is_needed && self.buffer.get(from).is_none() {
            self.reads.retry_later(now_ms);
        }
    }

    /// See [`ReadScheduler::failed`].
    pub(super) fn on_failed(
        &mut self,
        now_ms: u64,
        number: u64,
        retry_ms: u64,
        corrupt_id: Option<MessageId>,
    ) {
        self.reads.failed(now_ms, number, retry_ms, corrupt_id);
    }

    /// See [`ReadScheduler::skipped`].
    pub(super) fn record_skip(&mut self, number: u64) {
        self.reads.skipped(number);
    }

    /// Handles IDs that were declared lost. They are reported as expired once all earlier messages have
    /// been delivered.
    pub(super) fn on_lost(
        &mut self,
        now_ms: u64,
        number: u64,
        packed: Range<MessageId>,
        ledger: &mut Ledger,
    ) {
        if !self.reads.found_lost(number) {
            return;
        }
        let ids = ledger.merge().merged_run(packed);
        let id = ids.start;
        if ledger.outstanding().contains(id) {
            self.expire(id, ledger);
        } else if id == self.buffer.next() {
            self.buffer.remove_range(ids.clone());
            self.buffer.advance(ids.end);
            ledger.expire_new(ids);
        } else {
            // Deliver the prefetched messages before it first, and then read it again.
            self.reads.pause_prefetch(now_ms);
        }
    }

    /// Handles the removal of a partition's IDs below the packed ID `earliest`. Those that no client holds are reported as
    /// expired.
    pub(super) fn on_trimmed(&mut self, earliest: MessageId, ledger: &mut Ledger) {
        ledger.trim(earliest, self.buffer.next(), |ids| self.buffer.remove_range(ids));
        // These may never be offered to a client again, for example if their key shard has no client.
        for id in ledger.trimmed_pending(earliest) {
            self.expire(id, ledger);
        }
        self.buffer.advance(self.first_new(ledger));
    }

    /// Drops a partition's messages below the packed ID `below`, because compaction may have removed them.
    ///
    /// Reads in flight are cancelled only if a prefetched message is dropped. Waiting Pops have had their turn at that
    /// message, so frequent compactions cannot prevent delivery.
    pub(super) fn on_compacted(&mut self, below: MessageId, ledger: &Ledger) {
        for ids in ledger.merge().merged_ranges(pack(unpack(below).partition, MessageId::FIRST)..below) {
            if ids.start.max(self.buffer.next()) < ids.end.min(self.buffer.ahead()) {
                self.buffer.clear();
                return self.reads.restart();
            }
            self.buffer.remove_range(ids);
        }
    }

    /// Drops a message that can never be read again, and reports it as expired.
    pub(super) fn expire(&mut self, id: MessageId, ledger: &mut Ledger) {
        self.buffer.remove(id);
        ledger.expire(id);
    }
}
