//! The messages that a dispatcher keeps in memory: prefetched ones, and delivered ones that may need
//! redelivery.

use std::collections::VecDeque;
use std::ops::Range;

use trunkline_types::MessageId;
use trunkline_types::limits::{READ_AHEAD_BYTES_MAX, READ_AHEAD_MESSAGES_MAX};

use crate::dispatcher::payload::{Payload, cost};
use crate::limits::CACHED_BYTES_MAX;

/// The space that a full buffer frees at once. Each eviction moves the prefetched messages in memory.
const EVICTED_BYTES_MIN: u64 = 256 << 10;

/// A cache of messages by ID, bounded in bytes. Only messages below `next` are evicted to make space.
#[derive(Debug)]
pub(crate) struct PrefetchBuffer<M> {
    /// In ID order. Messages are normally added at the back and removed near the front.
    messages: VecDeque<(MessageId, M)>,
    bytes: u64,
    /// The bytes of the messages from `next` on.
    ahead_bytes: u64,
    /// The first ID that has been neither delivered nor skipped.
    next: MessageId,
    /// The end of the prefetched IDs, exclusive. Every message in `next..ahead` is cached, acknowledged or expired.
    ahead: MessageId,
    /// All messages below this ID are [detached](Payload::detach).
    detached_below: MessageId,
    /// The IDs that compaction has removed after the first message that is not detached, in ascending order.
    gaps: VecDeque<Range<MessageId>>,
    /// The number of IDs in `gaps`.
    gap_ids: u64,
}

impl<M: Payload> PrefetchBuffer<M> {
    pub(super) fn new(next: MessageId) -> Self {
        Self {
            messages: VecDeque::new(),
            bytes: 0,
            ahead_bytes: 0,
            next,
            ahead: next,
            detached_below: next,
            gaps: VecDeque::new(),
            gap_ids: 0,
        }
    }

    pub(crate) fn next(&self) -> MessageId {
        self.next
    }

    pub(crate) fn ahead(&self) -> MessageId {
        self.ahead
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn get(&self, id: MessageId) -> Option<&M> {
        self.find(id).map(|index| &self.messages[index].1)
    }

    /// Returns the number of prefetched messages. Their IDs can be far apart.
    pub(crate) fn ahead_count(&self) -> u64 {
        (self.messages.len() - self.index_of(self.next)) as u64
    }

    /// Returns whether at least half of the prefetch capacity is free. A smaller read is not worth its cost.
    pub(super) fn should_prefetch(&self) -> bool {
        self.ahead_count() <= READ_AHEAD_MESSAGES_MAX / 2 && self.ahead_bytes <= READ_AHEAD_BYTES_MAX / 2
    }

    /// Returns the free prefetch capacity, as (messages, bytes).
    pub(super) fn prefetch_capacity(&self) -> (u64, u64) {
        let messages = READ_AHEAD_MESSAGES_MAX.saturating_sub(self.ahead_count());
        (messages, READ_AHEAD_BYTES_MAX.saturating_sub(self.ahead_bytes))
    }

    /// Adds an evicted message that a read starting at `from` has fetched again. This may evict others, but
    /// not those of the same read, because a Pop is waiting for them.
    pub(super) fn add_refetched(&mut self, from: MessageId, id: MessageId, mut message: M) {
        if id >= self.next {
            return;
        }
        self.remove(id);
        message.detach();
        self.bytes += cost(&message);
        self.messages.insert(self.index_of(id), (id, message));
        while self.bytes > CACHED_BYTES_MAX {
            let (mut below, mut above) =
                (0..self.index_of(from), self.index_of(id + 1)..self.index_of(self.next));
            let Some(delivered) = below.next().or_else(|| above.next_back()) else { return };
            self.remove_at(delivered..delivered + 1);
        }
    }

    /// Adds the next prefetched message.
    pub(super) fn add_prefetched(&mut self, id: MessageId, message: M) {
        assert!(id >= self.ahead, "messages are prefetched in order");
        self.skip_ahead(id + 1);
        self.bytes += cost(&message);
        self.ahead_bytes += cost(&message);
        self.messages.push_back((id, message));
        if self.bytes > CACHED_BYTES_MAX {
            let end = self.index_of(self.next);
            let (mut start, mut bytes) = (end, self.bytes);
            while start > 0 && bytes > CACHED_BYTES_MAX - EVICTED_BYTES_MIN {
                start -= 1;
                bytes -= cost(&self.messages[start].1);
            }
            self.remove_at(start..end);
        }
    }

    /// Detaches each message after which less than half of the IDs are cached. The messages of a read share its
    /// batches, whose other bytes [`cost`] does not count. Gaps do not count, because they have no bytes.
    pub(super) fn detach_sparse(&mut self) {
        let (first, count) = (self.index_of(self.detached_below), self.messages.len());
        for (index, (id, message)) in (first..).zip(self.messages.range_mut(first..)) {
            while let Some(gap) = self.gaps.pop_front_if(|gap| gap.start < *id) {
                self.gap_ids -= gap.end - gap.start;
            }
            if (self.ahead - *id) - self.gap_ids <= 2 * (count - index) as u64 {
                return;
            }
            let before = cost(&*message);
            message.detach();
            self.bytes = self.bytes - before + cost(&*message);
            if *id >= self.next {
                self.ahead_bytes = self.ahead_bytes - before + cost(&*message);
            }
            self.detached_below = *id + 1;
        }
        (self.gaps, self.gap_ids) = (VecDeque::new(), 0);
    }

    /// Like [`Self::skip_ahead`], for the next IDs to prefetch if compaction has removed them.
    pub(super) fn skip_gap(&mut self, ids: Range<MessageId>) {
        self.skip_ahead(ids.end);
        self.gap_ids += ids.end - ids.start;
        self.gaps.push_back(ids);
    }

    /// Excludes the IDs below `ahead` from prefetching.
    pub(super) fn skip_ahead(&mut self, ahead: MessageId) {
        self.ahead = self.ahead.max(ahead);
    }

    /// Records that all IDs below `next` have been delivered, skipped, acknowledged or expired.
    pub(super) fn advance(&mut self, next: MessageId) {
        let passed = self.messages.range(self.index_of(self.next)..).take_while(|(id, _)| *id < next);
        self.ahead_bytes -= passed.map(|(_, message)| cost(message)).sum::<u64>();
        self.next = self.next.max(next);
        self.skip_ahead(self.next);
    }

    pub(super) fn remove(&mut self, id: MessageId) {
        if let Some(index) = self.find(id) {
            self.remove_at(index..index + 1);
        }
    }

    pub(super) fn remove_range(&mut self, ids: Range<MessageId>) {
        self.remove_at(self.index_of(ids.start)..self.index_of(ids.end));
    }

    fn remove_at(&mut self, indexes: Range<usize>) {
        for (id, message) in self.messages.drain(indexes) {
            self.bytes -= cost(&message);
            if id >= self.next {
                self.ahead_bytes -= cost(&message);
            }
        }
        // Unused slots must stay within the overhead that `cost` counts.
        if self.messages.capacity() > 8 * (self.messages.len() + 1) {
            self.messages.shrink_to(2 * self.messages.len());
        }
    }

    /// Returns the index of message `id`, if it is cached.
    fn find(&self, id: MessageId) -> Option<usize> {
        let index = self.index_of(id);
        self.messages.get(index).is_some_and(|(found, _)| *found == id).then_some(index)
    }

    /// Returns the number of cached messages below `id`. Takes constant time if they have no gaps.
    fn index_of(&self, id: MessageId) -> usize {
        let Some(&(first, _)) = self.messages.front() else { return 0 };
        let guess = usize::try_from(id.saturating_since(first)).unwrap_or(usize::MAX);
        if self.messages.get(guess).is_some_and(|(found, _)| *found == id) {
            return guess;
        }
        self.messages.partition_point(|(other, _)| *other < id)
    }

    /// Evicts the messages below `next`.
    pub(super) fn evict_delivered(&mut self) {
        self.messages = self.messages.split_off(self.index_of(self.next));
        self.bytes = self.ahead_bytes;
    }

    /// Evicts all messages.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::client::Key;

    /// A message of 1 MiB if the flag is set, and otherwise an empty one.
    #[derive(Clone)]
    struct Message(bool);

    impl Payload for Message {
        fn bytes(&self) -> u64 {
            if self.0 { 1 << 20 } else { 0 }
        }

        fn key(&self) -> Option<Key> {
            None
        }
    }

    #[test]
    fn refetch_evicts_only_other_messages() {
        let mut buffer = PrefetchBuffer::new(MessageId::FIRST);
        for id in (1..=100).map(MessageId) {
            buffer.add_prefetched(id, Message(true));
            buffer.advance(id + 1);
        }
        buffer.add_prefetched(MessageId(101), Message(true));
        for from in [1, 50, 97, 30].map(MessageId) {
            for id in from.up_to(from + 3) {
                buffer.add_refetched(from, id, Message(true));
                assert!(buffer.bytes() <= CACHED_BYTES_MAX, "{} bytes with {id}", buffer.bytes());
            }
            assert!(from.up_to(from + 3).all(|id| buffer.get(id).is_some()), "all of the last read: {from}");
            assert!(buffer.get(MessageId(101)).is_some(), "prefetched messages are not evicted");
        }
    }

    #[test]
    fn only_sparse_messages_are_detached() {
        #[derive(Clone)]
        struct Detached(bool);
        impl Payload for Detached {
            fn bytes(&self) -> u64 {
                0
            }

            fn key(&self) -> Option<Key> {
                None
            }

            fn overhead(&self) -> u64 {
                if self.0 { 500 } else { 0 }
            }

            fn detach(&mut self) {
                self.0 = true;
            }
        }
        let mut buffer = PrefetchBuffer::new(MessageId::FIRST);
        for id in [1, 1_000].into_iter().chain(2_000..2_100) {
            buffer.add_prefetched(MessageId(id), Detached(false));
        }
        buffer.skip_gap(MessageId(2_100)..MessageId(9_000));
        buffer.detach_sparse();
        let detached = buffer.messages.iter().filter(|(_, message)| message.0).map(|(id, _)| id.0);
        assert_eq!(Vec::from_iter(detached), [1, 1_000]);
        buffer.remove_range(MessageId::FIRST..MessageId(2_100));
        assert_eq!((buffer.bytes(), buffer.ahead_bytes), (0, 0), "the overhead of a copy was counted");
    }

    #[test]
    fn empty_messages_count_against_limit() {
        let mut buffer = PrefetchBuffer::new(MessageId::FIRST);
        for id in (1..=100_000).map(MessageId) {
            buffer.add_prefetched(id, Message(false));
            buffer.advance(id + 1);
        }
        assert!(buffer.messages.len() < 50_000 && buffer.bytes() <= CACHED_BYTES_MAX);
    }
}
