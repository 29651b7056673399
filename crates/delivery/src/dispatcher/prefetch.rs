//! Reads messages from the stores, and keeps them in memory until they are acknowledged or evicted.
//!
//! `buffer` holds the messages, and `reads` tracks the reads in flight.

mod buffer;
mod reads;

use std::ops::Range;

use trunkline_types::{IntervalSet, MessageId};

pub(super) use reads::{ReadNeed, ReadScheduler};

use super::effect::{Effect, StoreRead};
use super::ledger::Ledger;
use super::payload::Payload;
use super::skips::Skips;
use buffer::PrefetchBuffer;
use reads::{InFlightRead, plan_ranges};

/// Decides which messages to read, and caches them.
#[derive(Debug)]
pub(super) struct Prefetcher<M> {
    buffer: PrefetchBuffer<M>,
    reads: ReadScheduler,
}

impl<M: Payload> Prefetcher<M> {
    /// Creates a prefetcher whose first read starts at `from`.
    pub(super) fn new(from: MessageId) -> Self {
        Self { buffer: PrefetchBuffer::new(from), reads: ReadScheduler::default() }
    }

    pub(super) fn buffer(&self) -> &PrefetchBuffer<M> {
        &self.buffer
    }

    pub(super) fn reads(&self) -> &ReadScheduler {
        &self.reads
    }

    /// Returns the first unacknowledged ID that has been neither delivered nor set aside.
    pub(super) fn first_new(&self, ledger: &Ledger) -> MessageId {
        ledger.acks().first_missing(self.buffer.next())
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
    pub(super) fn need(&self, ledger: &Ledger, is_pop_waiting: bool, check_at_ms: Option<u64>) -> ReadNeed {
        let from = ledger.acks().first_missing(self.buffer.ahead());
        // At the end of the topic, prefetch only while a Pop is waiting. The next Pop starts its own read.
        let is_useful = self.reads.has_more() || is_pop_waiting;
        if !is_useful || from >= ledger.window_end() || !self.buffer.should_prefetch() {
            return ReadNeed::Nothing;
        }
        ReadNeed::Prefetch { from, capacity: self.buffer.prefetch_capacity(), check_at_ms }
    }

    /// Returns the read to start now, if any. It covers only the messages that are needed, which may be far apart.
    pub(super) fn next_read(&mut self, now_ms: u64, need: ReadNeed, ledger: &Ledger) -> Option<Effect<M>> {
        let is_refetch = matches!(need, ReadNeed::Refetch(_));
        let read = self.reads.next_read(now_ms, need)?;
        let mut ranges = if is_refetch {
            plan_ranges(ledger.outstanding().needed_from(read.from).map(|id| id..id + 1), read.messages_max)
        } else {
            plan_ranges(ledger.acks().missing(read.from..ledger.window_end()), read.messages_max)
        };
        let first = ranges.remove(0);
        let read = StoreRead { messages_max: first.end - first.start, ..read };
        Some(if ranges.is_empty() { Effect::Read(read) } else { Effect::ReadRanges(read, ranges) })
    }

    /// Caches the messages that read `number` has returned, and acknowledges those that the subscription skips.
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
        let (mut count, mut skipped) = (0, IntervalSet::new());
        let window_end = ledger.window_end();
        for (id, message) in messages {
            count += 1;
            // A read can exceed its request, because it ends with a whole batch.
            if id >= window_end {
                has_more = true;
                break;
            }
            let expected = ledger.acks().first_missing(self.buffer.ahead());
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
        if skipped.is_empty() {
            return self.reads.prefetched(number, count == 0, has_more);
        }
        self.reads.prefetched(number, skipped.len() == count && !has_more, has_more);
        self.reads.skipped(number);
        skipped.iter().for_each(|range| ledger.acknowledge_range(MessageId::range(range), now_ms));
    }

    fn on_refetch(
        &mut self,
        now_ms: u64,
        from: MessageId,
        messages: impl Iterator<Item = (MessageId, M)>,
        ledger: &Ledger,
    ) {
        for (id, message) in messages.filter(|(id, _)| ledger.outstanding().contains(*id)) {
            self.buffer.add_refetched(from, id, message);
        }
        let is_needed = ledger.outstanding().contains(from) && from >= ledger.earliest();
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

    /// Handles a message that was declared lost. It is reported as expired once all earlier messages have
    /// been delivered.
    pub(super) fn on_lost(&mut self, now_ms: u64, number: u64, id: MessageId, ledger: &mut Ledger) {
        if !self.reads.found_lost(number) {
            return;
        }
        if ledger.outstanding().contains(id) {
            self.expire(id, ledger);
        } else if id == self.buffer.next() {
            self.expire(id, ledger);
            self.buffer.advance(id + 1);
        } else {
            // Deliver the prefetched messages before it first, and then read it again.
            self.reads.pause_prefetch(now_ms);
        }
    }

    /// Handles the removal of all IDs below `earliest`. Those that no client holds are reported as expired.
    pub(super) fn on_trimmed(&mut self, earliest: MessageId, ledger: &mut Ledger) {
        ledger.trim(earliest, self.buffer.next());
        // These may never be offered to a client again, for example if their key shard has no client.
        for id in ledger.outstanding().pending_below(ledger.earliest()) {
            self.expire(id, ledger);
        }
        if self.buffer.next() < ledger.earliest() {
            self.buffer.expire(ledger.earliest());
        }
    }

    /// Drops a message that can never be read again, and reports it as expired.
    pub(super) fn expire(&mut self, id: MessageId, ledger: &mut Ledger) {
        self.buffer.remove(id);
        ledger.expire(id);
    }
}
