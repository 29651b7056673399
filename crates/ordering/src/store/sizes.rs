//! Measures a topic's messages for size-based retention. Sizes are summed in chunks of consecutive IDs, so
//! the trim point is accurate to within one chunk.

use std::collections::VecDeque;

use trunkline_types::MessageId;

/// A chunk is full at the retention size divided by this number, clamped to the bounds below.
const CHUNKS_PER_LIMIT: u64 = 64;
/// The minimum bounds the number of chunks. The maximum bounds how much a restart must count again.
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
}

/// The sizes of a topic's retained messages, used to find those that exceed its retention size.
#[derive(Clone, Debug)]
pub struct SizeTracker {
    limit: u64,
    /// Consecutive chunks. Only the last one grows.
    chunks: VecDeque<SizeChunk>,
    bytes: u64,
    /// The first ID that has not been counted.
    next: MessageId,
}

impl SizeTracker {
    /// Starts counting at message ID `first`, for a topic with a retention size of `limit` bytes.
    pub fn new(limit: u64, first: MessageId) -> Self {
        Self { limit, chunks: VecDeque::new(), bytes: 0, next: first }
    }

    /// Restores a tracker at startup. `limit` and `first` are as for [`Self::new`].
    ///
    /// `full` holds the chunks that were saved to disk, in ID order. Each chunk is the total size of a range of
    /// consecutive messages. If the ranges have a gap, only the chunks after the last gap are kept.
    pub fn recover(limit: u64, first: MessageId, full: impl IntoIterator<Item = SizeChunk>) -> Self {
        let mut sizes = Self::new(limit, first);
        for chunk in full {
            if chunk.first != sizes.next {
                (sizes.bytes, sizes.chunks) = (0, VecDeque::new());
            }
            sizes.next = chunk.end;
            sizes.bytes += chunk.bytes;
            sizes.chunks.push_back(chunk);
        }
        sizes
    }

    /// Returns the retention size in bytes.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Sets the retention size in bytes.
    pub fn set_limit(&mut self, limit: u64) {
        self.limit = limit;
    }

    /// Returns the first message ID that the tracked sizes cover, or `None` if they cover no message.
    pub fn first(&self) -> Option<MessageId> {
        self.chunks.front().map(|chunk| chunk.first)
    }

    /// Returns the ID of the next message whose size must be passed to [`Self::add`].
    pub fn next(&self) -> MessageId {
        self.next
    }

    /// Adds the size of the topic's next message. Sizes are summed in chunks of consecutive messages. If this
    /// message fills its chunk, returns the chunk, which the caller must save to disk.
    pub fn add(&mut self, bytes: u64) -> Option<SizeChunk> {
        let full = (self.limit / CHUNKS_PER_LIMIT).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        let id = self.next;
        self.next += 1;
        self.bytes += bytes;
        match self.chunks.back_mut() {
            Some(last) if last.bytes < full => {
                last.end = self.next;
                last.bytes += bytes;
            }
            _ => self.chunks.push_back(SizeChunk { first: id, end: self.next, bytes }),
        }
        self.chunks.back().copied().filter(|last| last.bytes >= full)
    }

    /// Stops tracking the messages with IDs below `below`, because they have expired. Sizes are summed in chunks of
    /// consecutive messages, and a chunk is dropped only once all its messages have expired.
    pub fn trim(&mut self, below: MessageId) {
        while self.chunks.front().is_some_and(|first| first.end <= below) {
            self.bytes -= self.chunks.pop_front().map_or(0, |dropped| dropped.bytes);
        }
        self.next = self.next.max(below);
    }

    /// Returns the ID below which messages can be removed because the topic is larger than its retention size. The
    /// remaining messages still add up to at least the retention size, so the topic may stay slightly above it.
    pub fn excess_below(&self) -> MessageId {
        let mut left = self.bytes;
        let mut below = self.chunks.front().map_or(MessageId::FIRST, |first| first.first);
        for chunk in &self.chunks {
            if left - chunk.bytes < self.limit {
                break;
            }
            left -= chunk.bytes;
            below = chunk.end;
        }
        below
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;

    #[test]
    fn excess_is_accurate_to_one_chunk() {
        let mut sizes = SizeTracker::new(1 << 20, MessageId(5));
        let full: Vec<SizeChunk> = (0..2_000).filter_map(|_| sizes.add(KIB)).collect();
        assert_eq!(full[0], SizeChunk { first: MessageId(5), end: MessageId(21), bytes: 16 * KIB });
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
    fn recovery_keeps_contiguous_chunks() {
        let mut sizes = SizeTracker::new(1 << 20, MessageId(1));
        let full: Vec<SizeChunk> = (0..1_999).filter_map(|_| sizes.add(KIB)).collect();
        let mut recovered = SizeTracker::recover(1 << 20, MessageId(1), full.iter().copied());
        assert_eq!(recovered.next(), full.last().unwrap().end);
        while recovered.next() < sizes.next() {
            recovered.add(KIB);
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
        sizes.add(KIB);
        assert_eq!(sizes.chunks.front().unwrap().first, MessageId(100));
    }
}
