//! Decides when to read from a store, and handles the results.
//!
//! A dispatcher has up to two reads in flight. A long poll prefetches new messages. An immediate read either
//! fetches an evicted message again, or confirms that there is no new message before a Pop gets an empty
//! response.

use trunkline_types::limits::DELIVERY_WINDOW_MAX;

use super::Dispatcher;
use super::effect::{Effect, StoreRead};
use super::prefetch::Payload;

/// The maximum number of evicted messages that one read fetches again.
const REFETCH_MESSAGES_MAX: u64 = 100;
const REFETCH_BYTES_MAX: u64 = 1 << 20;
/// The delay before the next read if a store did not return a message that is needed.
const REFETCH_RETRY_MS: u64 = 100;

/// A read in flight.
#[derive(Debug)]
struct InFlightRead {
    request: StoreRead,
    /// Whether it fetches evicted messages again, as opposed to new ones.
    is_refetch: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reading {
    /// The number of reads started so far, which is also the number of the last one.
    started: u64,
    /// The long poll for new messages.
    long_poll: Option<StoreRead>,
    immediate: Option<InFlightRead>,
    /// The number of the last read that found no new message.
    last_empty: u64,
    not_before_ms: u64,
    /// Whether a read is needed and waits for `not_before_ms`.
    delayed: bool,
    /// When to confirm that there is no new message for a waiting Pop.
    check_at_ms: Option<u64>,
    /// The number of the last read that failed on a corrupt message, and that message's ID.
    corrupt: Option<(u64, u64)>,
    /// Whether the last prefetch left further messages at the store.
    has_more: bool,
}

impl Reading {
    /// Returns the number of reads started so far.
    pub(super) fn started(&self) -> u64 {
        self.started
    }

    /// Returns whether a read with a number above `started` found no new message.
    ///
    /// Only a read that started after a Pop arrived can justify an empty response, because the store may have
    /// received a message since an earlier read.
    pub(super) fn found_nothing_since(&self, started: u64) -> bool {
        self.last_empty > started
    }

    /// Returns the ID of a message that a read with a number above `started` found corrupt on every replica.
    pub(super) fn found_corrupt_since(&self, started: u64) -> Option<u64> {
        self.corrupt.filter(|&(number, _)| number > started).map(|(_, id)| id)
    }

    /// Stops prefetching until the next Pop, and ignores the results of the reads in flight.
    pub(super) fn stop(&mut self) {
        (self.long_poll, self.immediate) = (None, None);
        self.has_more = false;
    }

    /// Returns when [`super::Event::Time`] is needed.
    pub(super) fn wake_at(&self) -> Option<u64> {
        let retry_at = self.delayed.then_some(self.not_before_ms);
        [retry_at, self.check_at_ms].into_iter().flatten().min()
    }

    /// Removes and returns the read with this number, or `None` if it was superseded.
    fn finish(&mut self, number: u64) -> Option<InFlightRead> {
        let waited = self.long_poll.take_if(|request| request.number == number);
        let waited = waited.map(|request| InFlightRead { request, is_refetch: false });
        waited.or_else(|| self.immediate.take_if(|read| read.request.number == number))
    }

    fn failed(&mut self, now_ms: u64, retry_ms: u64) {
        self.not_before_ms = now_ms + retry_ms;
    }

    /// Returns whether the delay after a failed read is over. If not, schedules a wake-up.
    fn may_start(&mut self, now_ms: u64) -> bool {
        self.delayed = self.not_before_ms > now_ms;
        !self.delayed
    }

    fn start(&mut self, from: u64, limits: (u64, u64), wait: bool) -> StoreRead {
        self.started += 1;
        let (messages_max, bytes_max) = limits;
        StoreRead { number: self.started, from, messages_max, bytes_max, wait }
    }

    fn start_long_poll(&mut self, from: u64, limits: (u64, u64)) -> StoreRead {
        let request = self.start(from, limits, true);
        self.long_poll = Some(request);
        request
    }

    fn start_immediate(&mut self, from: u64, limits: (u64, u64), is_refetch: bool) -> StoreRead {
        let request = self.start(from, limits, false);
        self.immediate = Some(InFlightRead { request, is_refetch });
        request
    }
}

impl<M: Payload> Dispatcher<M> {
    pub(super) fn read(
        &mut self,
        now_ms: u64,
        number: u64,
        messages: impl Iterator<Item = (u64, M)>,
        has_more: bool,
    ) {
        let Some(InFlightRead { request, is_refetch }) = self.reading.finish(number) else { return };
        (self.reading.corrupt, self.reading.not_before_ms) = (None, 0);
        if is_refetch {
            self.on_refetch(now_ms, request.from, messages);
            return;
        }
        let mut is_empty = true;
        for (id, message) in messages {
            is_empty = false;
            if !self.add_prefetched(id, message) {
                break;
            }
        }
        self.reading.has_more = has_more;
        if is_empty {
            self.reading.last_empty = request.number;
        }
    }

    fn on_refetch(&mut self, now_ms: u64, from: u64, messages: impl Iterator<Item = (u64, M)>) {
        for (id, message) in messages {
            if self.outstanding.contains(id) {
                self.buffer.add_refetched(from, id, message);
            }
        }
        let is_needed = self.outstanding.contains(from) && from >= self.earliest;
        if is_needed && self.buffer.get(from).is_none() {
            self.reading.failed(now_ms, REFETCH_RETRY_MS);
        }
    }

    /// Handles a message that was declared lost. It is reported as expired once all earlier messages have
    /// been delivered.
    pub(super) fn lost(&mut self, now_ms: u64, number: u64, id: u64) {
        if self.reading.finish(number).is_none() {
            return;
        }
        self.reading.corrupt = None;
        if self.outstanding.contains(id) {
            self.report_expired(id);
        } else if id == self.buffer.next() {
            self.report_expired(id);
            self.buffer.advance(id + 1);
        } else {
            // Deliver the prefetched messages before it first, and then read it again.
            self.reading.has_more = false;
            self.reading.failed(now_ms, REFETCH_RETRY_MS);
        }
    }

    /// Reports a message that can never be read as expired.
    pub(super) fn report_expired(&mut self, id: u64) {
        self.outstanding.remove(id);
        self.buffer.remove(id);
        self.expired_ranges.add(id..id + 1);
    }

    pub(super) fn read_failed(&mut self, now_ms: u64, number: u64, retry_ms: u64, corrupt: Option<u64>) {
        if self.reading.finish(number).is_some() {
            self.reading.corrupt = corrupt.map(|id| (number, id));
            self.reading.failed(now_ms, retry_ms);
        }
    }

    /// Starts the next read if one is needed. `missing` is an evicted message that a Pop is waiting for.
    pub(super) fn read_if_needed(&mut self, now_ms: u64, missing: Option<u64>, effects: &mut Vec<Effect<M>>) {
        (self.reading.delayed, self.reading.check_at_ms) = (false, None);
        if let Some(id) = missing {
            if self.reading.immediate.is_none() && self.reading.may_start(now_ms) {
                let limits = (REFETCH_MESSAGES_MAX, REFETCH_BYTES_MAX);
                effects.push(Effect::Read(self.reading.start_immediate(id, limits, true)));
            }
            return;
        }
        let from = self.acks.first_missing(self.buffer.ahead());
        let in_window = from.saturating_sub(self.lowest()) < DELIVERY_WINDOW_MAX;
        // At the end of the topic, prefetch only while a Pop is waiting. The next Pop starts its own read.
        let is_useful = self.reading.has_more || !self.waiting.is_empty();
        if !is_useful || !in_window || self.releasing || !self.buffer.should_prefetch() {
            return;
        }
        let check_at = self.check_at();
        let checks = check_at.is_some_and(|at_ms| at_ms <= now_ms);
        self.reading.check_at_ms = check_at.filter(|_| !checks);
        // An immediate read may return messages, so the long poll starts only after it has finished.
        let is_free = self.reading.immediate.is_none() && (checks || self.reading.long_poll.is_none());
        if is_free && self.reading.may_start(now_ms) {
            let limits = self.buffer.prefetch_capacity();
            let request = if checks {
                self.reading.start_immediate(from, limits, false)
            } else {
                self.reading.start_long_poll(from, limits)
            };
            effects.push(Effect::Read(request));
        }
    }

    /// Adds a prefetched message to the buffer. Returns `false` if there is a gap before `id`.
    fn add_prefetched(&mut self, id: u64, message: M) -> bool {
        let expected = self.acks.first_missing(self.buffer.ahead());
        if id > expected {
            return false;
        }
        if id == expected {
            self.buffer.add_prefetched(id, message);
        }
        true
    }

    /// Handles the removal of all IDs below `earliest`. Those that no client holds are reported as expired.
    pub(super) fn expire_below(&mut self, earliest: u64) {
        let earliest = earliest.max(self.earliest);
        self.earliest = earliest;
        // These may never be offered to a client again, for example if their key shard has no client.
        for id in self.outstanding.pending_below(earliest) {
            self.report_expired(id);
        }
        let from = self.buffer.next();
        if from < earliest {
            for range in self.acks.missing(from..earliest) {
                self.expired_ranges.add(range);
            }
            self.buffer.expire(earliest);
        }
    }
}
