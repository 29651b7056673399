//! Measures a topic's messages, for size-based retention and for statistics. Sizes are summed in chunks of
//! consecutive IDs, so the trim point is accurate to within one chunk.
//!
//! A topic without a retention size is measured only for statistics. Its chunks are larger and may hold estimates,
//! so they are marked as approximate and never decide a trim.

use std::collections::VecDeque;
use std::ops::Range;

use trunkline_types::MessageId;

/// A chunk is full at the retention size divided by this number, clamped to the bounds below.
const CHUNKS_PER_LIMIT: u64 = 64;
/// Without a retention size, a chunk is full at the topic's current size divided by this number.
const CHUNKS_PER_TOPIC: u64 = 16;
/// The minimum bounds the number of chunks. The maximum bounds how far a topic can exceed its retention size.
const CHUNK_BYTES_MIN: u64 = 16 << 10;
const CHUNK_BYTES_MAX: u64 = 64 << 20;

/// The total size of a range of consecutive messages. To save memory, a [`SizeTracker`] keeps these totals instead
/// of the size of each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeChunk {
    /// The first message ID.
    pub first: MessageId,
    /// The exclusive end of the message IDs.
    pub end: MessageId,
    /// The total size of the messages, in bytes.
    pub bytes: u64,
    /// Whether any of the messages was counted while the topic had no retention size.
    pub is_approximate: bool,
    /// Whether the size of any of the messages was extrapolated from a sample. Implies `is_approximate`.
    pub is_estimated: bool,
}

/// Adds up the sizes in bytes of a topic's retained messages. A store uses the total for statistics, and to find the
/// oldest messages that exceed the topic's *retention size*, its limit on stored bytes.
#[derive(Clone, Debug)]
pub struct SizeTracker {
    limit: u64,
    /// Consecutive chunks. Only the last one grows.
    chunks: VecDeque<SizeChunk>,
    bytes: u64,
    /// The first ID that has not been counted.
    next: MessageId,
    /// The first ID whose size has not been saved to disk.
    unsaved_from: MessageId,
}

impl SizeTracker {
    /// Creates a tracker that adds up the sizes in bytes of one topic's messages, starting with the message whose ID is
    /// `first`. The caller passes the sizes to [`Self::add`].
    ///
    /// `limit` is the topic's retention size: the total bytes above which its oldest messages expire. 0 means no limit.
    pub fn new(limit: u64, first: MessageId) -> Self {
        Self { limit, chunks: VecDeque::new(), bytes: 0, next: first, unsaved_from: first }
    }

    /// Restores a tracker at startup. `limit` and `first` are as for [`Self::new`].
    ///
    /// `saved` holds the chunks that were saved to disk, in ID order. Each chunk is the total size of a range of
    /// consecutive messages. If the ranges have a gap, only the chunks after the last gap are kept.
    pub fn recover(limit: u64, first: MessageId, saved: impl IntoIterator<Item = SizeChunk>) -> Self {
        let mut sizes = Self::new(limit, first);
        for chunk in saved {
            if chunk.first != sizes.next {
                (sizes.bytes, sizes.chunks) = (0, VecDeque::new());
            }
            sizes.next = chunk.end;
            // A corrupt row can have any size.
            sizes.bytes = sizes.bytes.saturating_add(chunk.bytes);
            sizes.chunks.push_back(chunk);
        }
        sizes.unsaved_from = sizes.next;
        sizes
    }

    /// Returns the topic's retention size, the total bytes above which its oldest messages expire, or 0 if there is
    /// none.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Sets the topic's retention size, the total bytes above which its oldest messages expire. 0 means no limit. Check
    /// [`Self::needs_recount`] afterward.
    pub fn set_limit(&mut self, limit: u64) {
        self.limit = limit;
    }

    /// Returns `true` if the topic has a size limit, but some messages were only estimated because it had none then.
    /// The caller must delete the saved [`SizeChunk`]s, and measure the topic again with a new tracker.
    pub fn needs_recount(&self) -> bool {
        // Approximate chunks come last, because a recount precedes every exact chunk that could follow them.
        self.limit > 0 && self.chunks.back().is_some_and(|last| last.is_approximate)
    }

    /// Returns whether the total includes the result of [`Self::mark_estimated`].
    pub fn has_estimates(&self) -> bool {
        self.chunks.iter().any(|chunk| chunk.is_estimated)
    }

    /// Notes that the sizes which were just added for the messages from `from` on are an estimate.
    pub fn mark_estimated(&mut self, from: MessageId) {
        for chunk in self.chunks.iter_mut().rev().take_while(|chunk| chunk.end > from) {
            chunk.is_estimated = true;
        }
    }

    /// Returns the first message ID that the tracked sizes cover, or `None` if they cover no message.
    pub fn first(&self) -> Option<MessageId> {
        self.chunks.front().map(|chunk| chunk.first)
    }

    /// Returns the ID of the next message whose size must be passed to [`Self::add`].
    pub fn next(&self) -> MessageId {
        self.next
    }

    /// Adds the topic's next `count` messages, which have a total size of `bytes`. They count as equally large.
    pub fn add(&mut self, mut count: u64, mut bytes: u64) {
        while count > 0 {
            let full = self.full_chunk_bytes();
            let filled = self.chunks.back().map(|last| last.bytes).filter(|filled| *filled < full);
            let room = full - filled.unwrap_or(0);
            let taken = if bytes <= room { count } else { scale(count, room - 1, bytes) + 1 };
            let share = scale(bytes, taken, count);
            self.add_to_one_chunk(taken, share, full);
            (count, bytes) = (count - taken, bytes - share);
        }
    }

    fn full_chunk_bytes(&self) -> u64 {
        match self.limit {
            0 => (self.bytes / CHUNKS_PER_TOPIC).max(CHUNK_BYTES_MIN),
            limit => (limit / CHUNKS_PER_LIMIT).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX),
        }
    }

    fn add_to_one_chunk(&mut self, count: u64, bytes: u64, full: u64) {
        let is_approximate = self.limit == 0;
        let first = self.next;
        self.next += count;
        self.bytes = self.bytes.saturating_add(bytes);
        match self.chunks.back_mut() {
            Some(last) if last.bytes < full => {
                last.end = self.next;
                last.bytes = last.bytes.saturating_add(bytes);
                last.is_approximate |= is_approximate;
            }
            _ => self.chunks.push_back(SizeChunk {
                first,
                end: self.next,
                bytes,
                is_approximate,
                is_estimated: false,
            }),
        }
    }

    /// Returns the totals for ranges of messages ([`SizeChunk`]s) that have changed since the last call. The caller
    /// must save them to disk, where each replaces the chunk with the same first ID.
    pub fn take_unsaved(&mut self) -> Vec<SizeChunk> {
        let from = std::mem::replace(&mut self.unsaved_from, self.next);
        self.chunks.range(self.chunks.partition_point(|chunk| chunk.end <= from)..).copied().collect()
    }

    /// Returns the size in bytes of the topic's readable messages, whose IDs are `ids`. Call [`Self::trim`] first.
    ///
    /// A chunk that has partly expired counts in proportion to its remaining messages. Messages that have not been
    /// counted are assumed to have the mean size.
    pub fn retained_bytes(&self, ids: Range<MessageId>) -> u64 {
        let Some(oldest) = self.chunks.front() else { return 0 };
        let expired =
            scale(oldest.bytes, ids.start.saturating_since(oldest.first), oldest.end - oldest.first);
        let counted = self.next.saturating_since(ids.start.max(oldest.first));
        scale(self.bytes.saturating_sub(expired), ids.end.saturating_since(ids.start), counted)
    }

    /// Returns the size in bytes of the chunks that start at `from` or later. It never exceeds the size of those messages,
    /// and is therefore 0 if the topic has no retention size, or needs a recount.
    pub fn bytes_from(&self, from: MessageId) -> u64 {
        if self.limit == 0 || self.needs_recount() {
            return 0;
        }
        self.chunks
            .iter()
            .filter(|chunk| chunk.first >= from)
            .map(|chunk| chunk.bytes)
            .fold(0, u64::saturating_add)
    }

    /// Estimates the size in bytes of the messages `ids` that have been counted. The messages of a chunk count as equally large.
    pub fn bytes_in(&self, ids: Range<MessageId>) -> u64 {
        let share = |chunk: &SizeChunk| {
            let overlap = chunk.end.min(ids.end).saturating_since(chunk.first.max(ids.start));
            scale(chunk.bytes, overlap, chunk.end - chunk.first)
        };
        self.chunks.iter().map(share).fold(0, u64::saturating_add)
    }

    /// Estimates the ID from which the counted messages add up to `bytes`. Returns `None` if all of them have fewer.
    pub fn start_of_last(&self, mut bytes: u64) -> Option<MessageId> {
        for chunk in self.chunks.iter().rev() {
            if bytes <= chunk.bytes {
                return Some(chunk.first + scale(chunk.end - chunk.first, chunk.bytes - bytes, chunk.bytes));
            }
            bytes -= chunk.bytes;
        }
        None
    }

    /// Stops tracking the messages with IDs below `below`, because they have left the topic's own log. Sizes are summed in
    /// chunks of consecutive messages, and a chunk is dropped only once all its messages have left.
    pub fn trim(&mut self, below: MessageId) {
        while self.chunks.front().is_some_and(|first| first.end <= below) {
            self.bytes =
                self.bytes.saturating_sub(self.chunks.pop_front().map_or(0, |dropped| dropped.bytes));
        }
        self.next = self.next.max(below);
    }

    /// Returns the ID below which messages can be removed because the topic is larger than its retention size. The
    /// remaining messages still add up to at least the retention size, so the topic may stay slightly above it.
    ///
    /// Returns 1 if the topic has no retention size, or needs a recount.
    pub fn excess_below(&self) -> MessageId {
        if self.limit == 0 || self.needs_recount() {
            return MessageId::FIRST;
        }
        let mut left = self.bytes;
        let mut below = self.chunks.front().map_or(MessageId::FIRST, |first| first.first);
        for chunk in &self.chunks {
            left = left.saturating_sub(chunk.bytes);
            if left < self.limit {
                break;
            }
            below = chunk.end;
        }
        below
    }
}

/// Returns `bytes * part / whole`, or 0 if `whole` is 0.
pub(super) fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(bytes) * u128::from(part)).checked_div(u128::from(whole)).unwrap_or(0);
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;

    #[test]
    fn excess_is_accurate_to_one_chunk() {
        let mut sizes = SizeTracker::new(1 << 20, MessageId(5));
        (0..2_000).for_each(|_| sizes.add(1, KIB));
        let oldest = sizes.take_unsaved()[0];
        assert_eq!((oldest.first, oldest.end, oldest.bytes), (MessageId(5), MessageId(21), 16 * KIB));
        assert_eq!([5, 6].map(|from| sizes.bytes_from(MessageId(from))), [2_000 * KIB, 1_984 * KIB]);
        let excess_below = sizes.excess_below();
        let kept = (MessageId(2_005) - excess_below) * KIB;
        assert!((1 << 20..(1 << 20) + 17 * KIB).contains(&kept), "{kept} bytes are kept");
        sizes.trim(excess_below);
        assert_eq!(sizes.excess_below(), excess_below, "nothing more is in excess after the trim");
        sizes.set_limit(2 << 20);
        assert_eq!(sizes.excess_below(), excess_below);
        sizes.set_limit(512 * KIB);
        assert!(sizes.excess_below() > excess_below);
    }

    #[test]
    fn batch_is_divided_among_chunks() {
        let [mut singly, mut at_once] = [0; 2].map(|_| SizeTracker::new(1 << 20, MessageId(1)));
        (0..2_000).for_each(|_| singly.add(1, KIB));
        at_once.add(2_000, 2_000 * KIB);
        assert_eq!(at_once.take_unsaved(), singly.take_unsaved());
    }

    #[test]
    fn recovery_keeps_contiguous_chunks() {
        let mut sizes = SizeTracker::new(1 << 20, MessageId(1));
        (0..1_990).for_each(|_| sizes.add(1, KIB));
        let full = sizes.take_unsaved();
        (0..9).for_each(|_| sizes.add(1, KIB));
        let mut recovered = SizeTracker::recover(1 << 20, MessageId(1), full.iter().copied());
        assert_eq!(recovered.next(), full.last().unwrap().end);
        while recovered.next() < sizes.next() {
            recovered.add(1, KIB);
        }
        assert_eq!(recovered.excess_below(), sizes.excess_below());
        let with_gap = full.iter().copied().filter(|chunk| chunk.first != MessageId(33));
        assert_eq!(
            SizeTracker::recover(1 << 20, MessageId(1), with_gap).chunks.front().unwrap().first,
            MessageId(49)
        );
    }

    #[test]
    fn trimmed_messages_are_not_counted() {
        let mut sizes = SizeTracker::new(1 << 20, MessageId(1));
        sizes.trim(MessageId(100));
        assert_eq!((sizes.next(), sizes.excess_below()), (MessageId(100), MessageId(1)));
        sizes.add(1, KIB);
        assert_eq!(sizes.chunks.front().unwrap().first, MessageId(100));
    }

    #[test]
    fn only_changed_chunks_are_saved() {
        let mut sizes = SizeTracker::new(1 << 20, MessageId(1));
        (0..20).for_each(|_| sizes.add(1, KIB));
        assert_eq!((sizes.take_unsaved().len(), sizes.take_unsaved().len()), (2, 0));
        sizes.add(1, KIB);
        let changed: Vec<_> = sizes.take_unsaved().iter().map(|chunk| (chunk.first.0, chunk.end.0)).collect();
        assert_eq!(changed, [(17, 22)]);
    }

    #[test]
    fn retained_bytes_follow_trims() {
        let mut sizes = SizeTracker::new(0, MessageId(1));
        (0..100).for_each(|_| sizes.add(1, 1_000 * KIB));
        (0..1_000_000).for_each(|_| sizes.add(1, KIB));
        assert!(sizes.chunks.len() < 100, "{} chunks", sizes.chunks.len());
        let end = sizes.next();
        assert_eq!(sizes.retained_bytes(MessageId(1)..end), 1_100_000 * KIB);
        sizes.trim(MessageId(500_101));
        assert_eq!(sizes.retained_bytes(MessageId(500_101)..end), 500_000 * KIB);
        assert_eq!(sizes.retained_bytes(MessageId(500_101)..end + 7), 500_007 * KIB, "7 are not counted yet");
        sizes.trim(end);
        assert_eq!(sizes.retained_bytes(end..end), 0);
    }

    #[test]
    fn ranges_are_estimated_within_chunks() {
        let mut sizes = SizeTracker::new(0, MessageId(1));
        (0..1_000).for_each(|_| sizes.add(1, KIB));
        assert_eq!(sizes.bytes_in(MessageId(8)..MessageId(901)), 893 * KIB);
        assert_eq!(
            sizes.bytes_in(MessageId(991)..MessageId(2_000)),
            10 * KIB,
            "later ones are not counted yet"
        );
        assert_eq!(sizes.bytes_in(MessageId(9)..MessageId(9)), 0);
        let starts =
            [0, 100 * KIB, 100 * KIB + 1, 1_000 * KIB, 1_001 * KIB].map(|bytes| sizes.start_of_last(bytes));
        assert_eq!(starts.map(|id| id.map(|id| id.0)), [Some(1_001), Some(901), Some(900), Some(1), None]);
    }

    #[test]
    fn approximate_sizes_never_decide_a_trim() {
        let mut sizes = SizeTracker::new(0, MessageId(1));
        (0..10).for_each(|_| sizes.add(1_000, 1 << 30));
        assert_eq!((sizes.excess_below(), sizes.needs_recount()), (MessageId(1), false));
        let recovered = SizeTracker::recover(1 << 20, MessageId(1), sizes.take_unsaved());
        sizes.set_limit(1 << 20);
        for limited in [sizes, recovered] {
            assert_eq!((limited.excess_below(), limited.needs_recount()), (MessageId(1), true));
        }
    }
}
