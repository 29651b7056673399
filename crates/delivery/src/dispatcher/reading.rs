//! Decides when to read from a store, and handles the results.
//!
//! A dispatcher has up to two reads in flight. A long poll prefetches new messages. An immediate read either
//! fetches an evicted message again, or confirms that there is no new message before a Pop gets an empty
//! response.

use trunkline_types::limits::DELIVERY_WINDOW_MAX;

use super::Dispatcher;
use super::effect::{Effect, Wanted};
use super::shelf::Payload;

/// The maximum number of evicted messages that one read fetches again.
const AGAIN_MESSAGES_MAX: u64 = 100;
const AGAIN_BYTES_MAX: u64 = 1 << 20;
/// The delay before the next read if a store did not return a message that is needed.
const AGAIN_RETRY_MS: u64 = 100;

/// A read in flight.
#[derive(Debug)]
struct AtOnce {
    wanted: Wanted,
    /// Whether it fetches evicted messages again, as opposed to new ones.
    again: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reading {
    /// The number of reads started so far, which is also the number of the last one.
    begun: u64,
    /// The long poll for new messages.
    waiting: Option<Wanted>,
    at_once: Option<AtOnce>,
    /// The number of the last read that found no new message.
    empty: u64,
    not_before_ms: u64,
    /// Whether a read is needed and waits for `not_before_ms`.
    delayed: bool,
    /// When to confirm that there is no new message for a waiting Pop.
    check_at_ms: Option<u64>,
    /// The number of the last read that failed on a corrupt message, and that message's ID.
    damaged: Option<(u64, u64)>,
    /// Whether the last prefetch left further messages at the store.
    more: bool,
}

impl Reading {
    /// Returns the number of reads started so far.
    pub(super) fn begun(&self) -> u64 {
        self.begun
    }

    /// Returns whether a read with a number above `started` found no new message.
    ///
    /// Only a read that started after a Pop arrived can justify an empty response, because the store may have
    /// received a message since an earlier read.
    pub(super) fn found_nothing_since(&self, begun: u64) -> bool {
        self.empty > begun
    }

    /// Returns the ID of a message that a read with a number above `started` found corrupt on every replica.
    pub(super) fn found_damaged_since(&self, begun: u64) -> Option<u64> {
        self.damaged.filter(|&(number, _)| number > begun).map(|(_, id)| id)
    }

    /// Stops prefetching until the next Pop, and ignores the results of the reads in flight.
    pub(super) fn stop(&mut self) {
        (self.waiting, self.at_once) = (None, None);
        self.more = false;
    }

    /// Returns when [`super::Event::Time`] is needed.
    pub(super) fn wake_at(&self) -> Option<u64> {
        let retry_at = self.delayed.then_some(self.not_before_ms);
        [retry_at, self.check_at_ms].into_iter().flatten().min()
    }

    /// Removes and returns the read with this number, or `None` if it was superseded.
    fn finish(&mut self, number: u64) -> Option<AtOnce> {
        let waited = self.waiting.take_if(|wanted| wanted.number == number);
        let waited = waited.map(|wanted| AtOnce { wanted, again: false });
        waited.or_else(|| self.at_once.take_if(|read| read.wanted.number == number))
    }

    fn failed(&mut self, now_ms: u64, retry_ms: u64) {
        self.not_before_ms = now_ms + retry_ms;
    }

    /// Returns whether the delay after a failed read is over. If not, schedules a wake-up.
    fn may_begin(&mut self, now_ms: u64) -> bool {
        self.delayed = self.not_before_ms > now_ms;
        !self.delayed
    }

    fn begin(&mut self, from: u64, room: (u64, u64), wait: bool) -> Wanted {
        self.begun += 1;
        let (messages_max, bytes_max) = room;
        Wanted { number: self.begun, from, messages_max, bytes_max, wait }
    }

    fn begin_waiting(&mut self, from: u64, room: (u64, u64)) -> Wanted {
        let wanted = self.begin(from, room, true);
        self.waiting = Some(wanted);
        wanted
    }

    fn begin_at_once(&mut self, from: u64, room: (u64, u64), again: bool) -> Wanted {
        let wanted = self.begin(from, room, false);
        self.at_once = Some(AtOnce { wanted, again });
        wanted
    }
}

impl<M: Payload> Dispatcher<M> {
    pub(super) fn read(
        &mut self,
        now_ms: u64,
        number: u64,
        messages: impl Iterator<Item = (u64, M)>,
        more: bool,
    ) {
        let Some(AtOnce { wanted, again }) = self.reading.finish(number) else { return };
        (self.reading.damaged, self.reading.not_before_ms) = (None, 0);
        if again {
            self.read_again(now_ms, wanted.from, messages);
            return;
        }
        let mut is_empty = true;
        for (id, message) in messages {
            is_empty = false;
            if !self.put_ahead(id, message) {
                break;
            }
        }
        self.reading.more = more;
        if is_empty {
            self.reading.empty = wanted.number;
        }
    }

    fn read_again(&mut self, now_ms: u64, from: u64, messages: impl Iterator<Item = (u64, M)>) {
        for (id, message) in messages {
            if self.outstanding.knows(id) {
                self.shelf.put(from, id, message);
            }
        }
        let is_needed = self.outstanding.knows(from) && from >= self.earliest;
        if is_needed && self.shelf.get(from).is_none() {
            self.reading.failed(now_ms, AGAIN_RETRY_MS);
        }
    }

    /// Handles a message that was declared lost. It is reported as expired once all earlier messages have
    /// been delivered.
    pub(super) fn lost(&mut self, now_ms: u64, number: u64, id: u64) {
        if self.reading.finish(number).is_none() {
            return;
        }
        self.reading.damaged = None;
        if self.outstanding.knows(id) {
            self.give_up(id);
        } else if id == self.shelf.next() {
            self.give_up(id);
            self.shelf.advance(id + 1);
        } else {
            // Deliver the prefetched messages before it first, and then read it again.
            self.reading.more = false;
            self.reading.failed(now_ms, AGAIN_RETRY_MS);
        }
    }

    /// Reports a message that can never be read as expired.
    pub(super) fn give_up(&mut self, id: u64) {
        self.outstanding.remove(id);
        self.shelf.remove(id);
        self.notices.add(id..id + 1);
    }

    pub(super) fn read_failed(&mut self, now_ms: u64, number: u64, retry_ms: u64, damaged: Option<u64>) {
        if self.reading.finish(number).is_some() {
            self.reading.damaged = damaged.map(|id| (number, id));
            self.reading.failed(now_ms, retry_ms);
        }
    }

    /// Starts the next read if one is needed. `missing` is an evicted message that a Pop is waiting for.
    pub(super) fn read_if_wanted(&mut self, now_ms: u64, missing: Option<u64>, effects: &mut Vec<Effect<M>>) {
        (self.reading.delayed, self.reading.check_at_ms) = (false, None);
        if let Some(id) = missing {
            if self.reading.at_once.is_none() && self.reading.may_begin(now_ms) {
                let room = (AGAIN_MESSAGES_MAX, AGAIN_BYTES_MAX);
                effects.push(Effect::Read(self.reading.begin_at_once(id, room, true)));
            }
            return;
        }
        let from = self.ledger.first_missing(self.shelf.ahead());
        let in_window = from.saturating_sub(self.lowest()) < DELIVERY_WINDOW_MAX;
        // At the end of the topic, prefetch only while a Pop is waiting. The next Pop starts its own read.
        let is_of_use = self.reading.more || !self.waiting.is_empty();
        if !is_of_use || !in_window || self.releasing || !self.shelf.has_room_ahead() {
            return;
        }
        let check_at = self.check_at();
        let checks = check_at.is_some_and(|at_ms| at_ms <= now_ms);
        self.reading.check_at_ms = check_at.filter(|_| !checks);
        // An immediate read may return messages, so the long poll starts only after it has finished.
        let is_free = self.reading.at_once.is_none() && (checks || self.reading.waiting.is_none());
        if is_free && self.reading.may_begin(now_ms) {
            let room = self.shelf.room_ahead();
            let wanted = if checks {
                self.reading.begin_at_once(from, room, false)
            } else {
                self.reading.begin_waiting(from, room)
            };
            effects.push(Effect::Read(wanted));
        }
    }

    /// Adds a prefetched message to the buffer. Returns `false` if there is a gap before `id`.
    fn put_ahead(&mut self, id: u64, message: M) -> bool {
        let wanted = self.ledger.first_missing(self.shelf.ahead());
        if id > wanted {
            return false;
        }
        if id == wanted {
            self.shelf.put_ahead(id, message);
        }
        true
    }

    /// Handles the removal of all IDs below `earliest`. Those that no client holds are reported as expired.
    pub(super) fn expire_below(&mut self, earliest: u64) {
        let earliest = earliest.max(self.earliest);
        self.earliest = earliest;
        // These may never be offered to a client again, for example if their key shard has no client.
        for id in self.outstanding.pending_below(earliest) {
            self.give_up(id);
        }
        let from = self.shelf.next();
        if from < earliest {
            for range in self.ledger.missing(from..earliest) {
                self.notices.add(range);
            }
            self.shelf.expire(earliest);
        }
    }
}
