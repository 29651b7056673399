//! Decides when to read from a store.
//!
//! A dispatcher has up to two reads in flight. A long poll waits for new messages. An immediate read prefetches a
//! backlog, fetches an evicted message again, or confirms that there is no new message before a Pop gets an empty
//! response.
//!
//! The messages that a dispatcher needs can be far apart, for example after a takeover. One read then covers several
//! ranges of IDs; see [`plan_ranges`].

use std::ops::Range;

use trunkline_types::MessageId;

use crate::dispatcher::effect::StoreRead;

/// The maximum number of evicted messages that one read fetches again.
const REFETCH_MESSAGES_MAX: u64 = 100;
const REFETCH_BYTES_MAX: u64 = 1 << 20;
/// The delay before the next read if a store did not return a message that is needed.
const REFETCH_RETRY_MS: u64 = 100;

/// The maximum number of ranges in one read.
const RANGES_MAX: usize = 256;
/// Two ranges are read as one if at most this many IDs lie between them, which is cheaper than another request.
const BRIDGED_IDS_MAX: u64 = 3;

/// Returns the ranges that one read of up to `messages_max` messages should cover. The ranges of `wanted` that belong
/// to one partition are in ascending order.
pub(super) fn plan_ranges(
    wanted: impl Iterator<Item = Range<MessageId>>,
    messages_max: u64,
) -> Vec<Range<MessageId>> {
    let (mut ranges, mut room) = (Vec::<Range<MessageId>>::new(), messages_max);
    for ids in wanted {
        let before =
            ranges.pop_if(|last| (last.end..=last.end + BRIDGED_IDS_MAX.min(room - 1)).contains(&ids.start));
        if ranges.len() == RANGES_MAX {
            break;
        }
        let (start, from) = before.map_or((ids.start, ids.start), |before| (before.start, before.end));
        let count = (ids.end - from).min(room);
        ranges.push(start..from + count);
        room -= count;
        if room == 0 {
            break;
        }
    }
    ranges
}

/// The messages that the dispatcher needs from a store.
#[derive(Debug)]
pub(crate) enum ReadNeed {
    Nothing,
    /// A Pop is waiting for this evicted message.
    Refetch(MessageId),
    /// New messages from ID `from` on.
    Prefetch {
        from: MessageId,
        /// The free space of the buffer, as (messages, bytes).
        capacity: (u64, u64),
        /// When to confirm that there is no new message for a waiting Pop.
        check_at_ms: Option<u64>,
    },
}

/// A read in flight.
#[derive(Debug)]
pub(super) struct InFlightRead {
    pub(super) request: StoreRead,
    /// Whether it fetches evicted messages again, as opposed to new ones.
    pub(super) is_refetch: bool,
}

/// Tracks the reads in flight and their results, and decides when the next one starts.
#[derive(Debug, Default)]
pub(crate) struct ReadScheduler {
    /// The number of reads started so far, which is also the number of the last one.
    started: u64,
    /// The long poll for new messages.
    long_poll: Option<StoreRead>,
    immediate: Option<InFlightRead>,
    /// The number of the last read that found no new message.
    last_empty: u64,
    /// The number of the last read that returned a message which the subscription skips, or that covered several
    /// ranges.
    last_skipping: u64,
    not_before_ms: u64,
    /// Whether a read is needed and waits for `not_before_ms`.
    delayed: bool,
    /// When to confirm that there is no new message for a waiting Pop.
    check_at_ms: Option<u64>,
    /// The number of the last read that failed on a corrupt message, and that message's ID.
    corrupt: Option<(u64, MessageId)>,
    /// The first ID of the last failed read, if that was a refetch.
    failed_refetch: Option<MessageId>,
    /// Whether the last prefetch left further messages at the store.
    has_more: bool,
}

impl ReadScheduler {
    /// Returns the number of reads started so far.
    pub(crate) fn started(&self) -> u64 {
        self.started
    }

    /// Returns whether a read with a number above `started` found no new message.
    ///
    /// Only a read that started after a Pop arrived can justify an empty response, because the store may have
    /// received a message since an earlier read.
    pub(crate) fn found_nothing_since(&self, started: u64) -> bool {
        self.last_empty > started
    }

    /// Returns whether a read with a number above `started` returned a message that the subscription skips.
    pub(crate) fn skipped_since(&self, started: u64) -> bool {
        self.last_skipping > started
    }

    /// Returns the ID of a message that a read with a number above `started` found corrupt on every replica.
    pub(crate) fn found_corrupt_since(&self, started: u64) -> Option<MessageId> {
        self.corrupt.filter(|&(number, _)| number > started).map(|(_, id)| id)
    }

    /// Returns the first ID of the last failed read, if that was a refetch.
    pub(crate) fn failed_refetch(&self) -> Option<MessageId> {
        self.failed_refetch
    }

    /// Stops prefetching until the next Pop, and ignores the results of the reads in flight.
    pub(super) fn stop(&mut self) {
        (self.long_poll, self.immediate) = (None, None);
        self.has_more = false;
    }

    /// Ignores the results of the reads in flight, and prefetches again even if no Pop is waiting.
    pub(super) fn restart(&mut self) {
        self.stop();
        self.has_more = true;
    }

    /// Ignores the result of the long poll, so that another one can start.
    pub(super) fn cancel_long_poll(&mut self) {
        self.long_poll = None;
    }

    /// Returns when the next read may be due.
    pub(crate) fn wake_at(&self) -> Option<u64> {
        let retry_at = self.delayed.then_some(self.not_before_ms);
        [retry_at, self.check_at_ms].into_iter().flatten().min()
    }

    /// Returns whether the last prefetch left further messages at the store.
    pub(crate) fn has_more(&self) -> bool {
        self.has_more
    }

    /// Returns the read to start now, if any. `has_backlog` is whether the store is known to have the next new message.
    pub(super) fn next_read(&mut self, now_ms: u64, need: ReadNeed, has_backlog: bool) -> Option<StoreRead> {
        (self.delayed, self.check_at_ms) = (false, None);
        let (from, limits, wait, is_refetch) = match need {
            ReadNeed::Nothing => return None,
            ReadNeed::Refetch(id) => (id, (REFETCH_MESSAGES_MAX, REFETCH_BYTES_MAX), false, true),
            ReadNeed::Prefetch { from, capacity, check_at_ms } => {
                let is_check_due = check_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
                self.check_at_ms = check_at_ms.filter(|_| !is_check_due);
                (from, capacity, !is_check_due, false)
            }
        };
        // An immediate read may return messages, so the long poll starts only after it has finished.
        let is_busy = self.immediate.is_some() || (wait && self.long_poll.is_some());
        if is_busy || !self.may_start(now_ms) {
            return None;
        }
        // A Pop that arrives during a long poll starts a check, which would read the same backlog a second time. If the
        // store has just returned none of its backlog, immediate reads would repeat without a pause.
        let was_empty = self.last_empty > 0 && self.last_empty == self.started;
        let wait = wait && (!has_backlog || was_empty);
        self.started += 1;
        let (messages_max, bytes_max) = limits;
        let request = StoreRead { number: self.started, from, messages_max, bytes_max, wait };
        if wait {
            self.long_poll = Some(request);
        } else {
            self.immediate = Some(InFlightRead { request, is_refetch });
        }
        Some(request)
    }

    /// Records that a read has succeeded. Returns that read, or `None` if it was superseded.
    pub(super) fn succeeded(&mut self, number: u64) -> Option<InFlightRead> {
        let read = self.finish(number)?;
        (self.corrupt, self.not_before_ms) = (None, 0);
        Some(read)
    }

    /// Records the result of a successful read of new messages.
    pub(super) fn prefetched(&mut self, number: u64, is_empty: bool, has_more: bool) {
        self.has_more = has_more;
        if is_empty {
            self.last_empty = number;
        }
    }

    /// Records that a read has returned a message that the subscription skips.
    pub(super) fn skipped(&mut self, number: u64) {
        self.last_skipping = number;
    }

    /// Records that a read has found a message that was declared lost. Returns `false` if the read was
    /// superseded.
    pub(super) fn found_lost(&mut self, number: u64) -> bool {
        let is_current = self.finish(number).is_some();
        if is_current {
            self.corrupt = None;
        }
        is_current
    }

    /// Records that a read has failed, and delays the next one by `retry_ms`.
    pub(super) fn failed(&mut self, now_ms: u64, number: u64, retry_ms: u64, corrupt_id: Option<MessageId>) {
        if let Some(read) = self.finish(number) {
            self.failed_refetch = read.is_refetch.then_some(read.request.from);
            self.corrupt = corrupt_id.map(|id| (number, id));
            self.not_before_ms = now_ms + retry_ms;
        }
    }

    /// Delays the next read, because a store did not return a message that is needed.
    pub(super) fn retry_later(&mut self, now_ms: u64) {
        self.not_before_ms = now_ms + REFETCH_RETRY_MS;
    }

    /// Like [`Self::retry_later`], and prefetches no more until a Pop is waiting.
    pub(super) fn pause_prefetch(&mut self, now_ms: u64) {
        self.has_more = false;
        self.retry_later(now_ms);
    }

    /// Removes and returns the read with this number, or `None` if it was superseded.
    fn finish(&mut self, number: u64) -> Option<InFlightRead> {
        let waited = self.long_poll.take_if(|request| request.number == number);
        let waited = waited.map(|request| InFlightRead { request, is_refetch: false });
        waited.or_else(|| self.immediate.take_if(|read| read.request.number == number))
    }

    /// Returns whether the delay after a failed read is over. If not, schedules a wake-up.
    fn may_start(&mut self, now_ms: u64) -> bool {
        self.delayed = self.not_before_ms > now_ms;
        !self.delayed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_read_of_a_backlog_is_followed_by_a_long_poll() {
        let mut reads = ReadScheduler::default();
        for (is_empty, waits) in [(false, false), (true, false), (false, true), (false, false)] {
            let need = ReadNeed::Prefetch { from: MessageId(1), capacity: (1, 1), check_at_ms: None };
            let read = reads.next_read(0, need, true).unwrap();
            assert_eq!(read.wait, waits);
            reads.succeeded(read.number);
            reads.prefetched(read.number, is_empty, true);
        }
    }

    #[test]
    fn close_ranges_are_read_as_one() {
        let plan = |wanted: &[Range<u64>], messages_max| {
            let ranges = plan_ranges(wanted.iter().cloned().map(MessageId::range), messages_max);
            Vec::from_iter(ranges.iter().map(MessageId::raw_range))
        };
        assert_eq!(plan(&[1..2, 5..6, 10..11, 20..999], 10), [1..6, 10..11, 20..24]);
        assert_eq!(plan(&[1..2, 5..9], 3), [1..2, 5..7]);
        assert_eq!(plan(&[90..91, 5..9], 9), [90..91, 5..9], "the second range is in a lower partition");
    }
}
