//! Detects sequential readers, and decides which blocks are loaded before they ask for them.
//!
//! A reader's *window* is the amount that is loaded beyond its current read. It stays below a tenth of the bytes that the reader has
//! read, so one that stops at any point has wasted at most that. It grows only while the reader has to wait, so a slow one takes
//! little memory.

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_types::{MessageId, TopicId};

use crate::objects::format::BlockInfo;

/// The maximum size of one request.
const RANGE_BYTES_MAX: u64 = 4 << 20;
/// The maximum window. At 100 ms per request, it allows about 400 MB/s.
pub(crate) const WINDOW_BYTES_MAX: u64 = 48 << 20;
/// The window that a reader gets without waiting. It keeps the requests large.
const WINDOW_BYTES_DEFAULT: u64 = 8 << 20;
/// The bytes that a reader must have read for each byte of its window. It is above 10, because footers and framing are fetched too.
const READ_PER_WINDOW_BYTE: u64 = 11;
/// The maximum number of large payloads that one plan passes. The blocks between them can be tiny, and each needs a request.
const PAYLOADS_MAX: usize = 16;
/// The maximum number of readers that are tracked.
const READERS_MAX: usize = 1 << 14;

/// Returns the largest window of a reader that has read `read_bytes`.
pub(crate) fn window_max(read_bytes: u64) -> u64 {
    (read_bytes / READ_PER_WINDOW_BYTE).min(WINDOW_BYTES_MAX)
}

#[derive(Clone, Copy, Debug)]
struct Reader {
    /// The first ID of its last read. The next one can start anywhere from there, because a caller may use only a part of a response.
    from: MessageId,
    read_bytes: u64,
    wanted_window_bytes: u64,
    /// The number of its last read among all reads.
    last_read: u64,
}

impl Reader {
    fn window(&self) -> u64 {
        self.wanted_window_bytes.min(window_max(self.read_bytes))
    }
}

/// The recent readers of all partitions. A read has no identity, so it continues the reader whose last read it follows.
#[derive(Debug, Default)]
pub(crate) struct SequentialReaders {
    /// By partition, and by the ID after the last read.
    readers: BTreeMap<(TopicId, MessageId), Reader>,
    read_count: u64,
}

impl SequentialReaders {
    /// Returns the window of a read from `from`, or `None` if it continues no earlier one.
    pub(crate) fn window(&self, topic: TopicId, from: MessageId) -> Option<u64> {
        self.find(topic, from).map(|(_, reader)| reader.window())
    }

    /// Records that a read from `from` has to wait for a request.
    pub(crate) fn record_wait(&mut self, topic: TopicId, from: MessageId) {
        if let Some((end, reader)) = self.find(topic, from) {
            let wanted_window_bytes = reader.wanted_window_bytes.max(2 * reader.window());
            self.readers.insert((topic, end), Reader { wanted_window_bytes, ..reader });
        }
    }

    /// Records a read that has returned `bytes` for `ids`. IDs that are read again do not count.
    pub(crate) fn record_read(&mut self, topic: TopicId, ids: Range<MessageId>, bytes: u64) {
        self.read_count += 1;
        let (from, last_read) = (ids.start, self.read_count);
        let new = Reader { from, read_bytes: 0, wanted_window_bytes: WINDOW_BYTES_DEFAULT, last_read };
        let (end, reader) = self.find(topic, from).unwrap_or((from, new));
        if ids.end <= end {
            return;
        }
        self.readers.remove(&(topic, end));
        let new_bytes = u128::from(bytes) * u128::from(ids.end - end) / u128::from(ids.end - from);
        let read_bytes = reader.read_bytes + u64::try_from(new_bytes).unwrap_or(bytes);
        let reader = Reader { from, read_bytes, last_read, ..reader };
        let merged = self.readers.entry((topic, ids.end)).or_insert(reader);
        if merged.read_bytes < read_bytes {
            *merged = reader;
        }
        if self.readers.len() > READERS_MAX {
            self.readers.retain(|_, reader| last_read - reader.last_read < READERS_MAX as u64 / 2);
        }
    }

    fn find(&self, topic: TopicId, from: MessageId) -> Option<(MessageId, Reader)> {
        let (&(_, end), reader) = self.readers.range((topic, from)..=(topic, MessageId::MAX)).next()?;
        (reader.from <= from).then_some((end, *reader))
    }
}

/// The amounts that may be loaded from some block on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Allowance {
    /// The total size of the blocks, including those that are cached.
    pub(crate) bytes: u64,
    /// The last range waits until it has this size, unless it ends with the blocks.
    range_bytes_min: u64,
}

impl Allowance {
    /// Covers the `read_bytes` of the current read, and a window of `window_bytes` after them.
    pub(crate) fn new(read_bytes: u64, window_bytes: u64) -> Self {
        Self {
            bytes: read_bytes + window_bytes,
            range_bytes_min: (window_bytes / 3).min(RANGE_BYTES_MAX * 3 / 4),
        }
    }

    /// Returns the ranges of block numbers to request among `numbers`, and subtracts the blocks that it has passed. Those of another
    /// kind than the first are left out, because a reader need not download large payloads.
    pub(crate) fn plan(
        &mut self,
        blocks: &[BlockInfo],
        numbers: Range<usize>,
        is_cached: impl Fn(usize) -> bool,
    ) -> Vec<Range<usize>> {
        let size =
            |numbers: &Range<usize>| blocks[numbers.end - 1].bytes.end - blocks[numbers.start].bytes.start;
        let (first, mut ranges, mut payloads) = (numbers.start, Vec::<Range<usize>>::new(), 0);
        for number in numbers {
            if blocks[number].is_chunk != blocks[first].is_chunk {
                payloads += usize::from(!blocks[number - 1].is_chunk);
                continue;
            }
            let left =
                self.bytes.checked_sub(size(&(number..number + 1))).filter(|_| payloads <= PAYLOADS_MAX);
            let Some(left) = left else {
                ranges.pop_if(|last| last.end == number && size(last) < self.range_bytes_min);
                self.bytes = 0;
                break;
            };
            self.bytes = left;
            match ranges.last_mut() {
                _ if is_cached(number) => {}
                Some(last) if last.end == number && size(&(last.start..number + 1)) <= RANGE_BYTES_MAX => {
                    last.end += 1
                }
                _ => ranges.push(number..number + 1),
            }
        }
        ranges
    }
}

#[cfg(test)]
#[allow(clippy::single_range_in_vec_init, reason = "a plan is a list of ranges")]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16);
    const MIB: u64 = 1 << 20;

    /// Returns blocks of 1 MiB. A `c` in `kinds` stands for a chunk.
    fn blocks(kinds: &str) -> Vec<BlockInfo> {
        let block = |(number, kind): (u64, char)| BlockInfo {
            bytes: number * MIB..(number + 1) * MIB,
            end: MessageId(number + 2),
            is_chunk: kind == 'c',
            commit_time_max_ms: 0,
            timestamp_max_ms: None,
        };
        (0..).zip(kinds.chars()).map(block).collect()
    }

    /// Reads the IDs one by one. Each has 1 MiB.
    fn read(readers: &mut SequentialReaders, ids: Range<u64>, waits: bool) {
        for id in ids.map(MessageId) {
            if waits {
                readers.record_wait(TOPIC, id);
            }
            readers.record_read(TOPIC, id..id + 1, MIB);
        }
    }

    #[test]
    fn window_grows_with_the_bytes_read_while_the_reader_waits() {
        let mut readers = SequentialReaders::default();
        assert_eq!(readers.window(TOPIC, MessageId(1)), None);
        for (ids, expected) in [(1..12, MIB), (12..221, 20 * MIB), (221..2_000, WINDOW_BYTES_MAX)] {
            read(&mut readers, ids.clone(), true);
            assert_eq!(readers.window(TOPIC, MessageId(ids.end)), Some(expected));
        }
        assert_eq!(readers.window(TOPIC, MessageId(500)), None, "a seek starts anew");
        assert_eq!(readers.window(TopicId(2 << 16), MessageId(2_000)), None);
    }

    #[test]
    fn reader_that_never_waits_keeps_a_small_window() {
        let mut readers = SequentialReaders::default();
        read(&mut readers, 1..2_000, false);
        assert_eq!(readers.window(TOPIC, MessageId(2_000)), Some(WINDOW_BYTES_DEFAULT));
    }

    #[test]
    fn repeated_ids_count_once() {
        let mut readers = SequentialReaders::default();
        for ids in [1..12, 1..12, 6..12, 6..23] {
            readers.record_read(TOPIC, MessageId::range(ids.clone()), (ids.end - ids.start) * MIB);
        }
        assert_eq!(readers.window(TOPIC, MessageId(23)), Some(2 * MIB));
    }

    #[test]
    fn readers_of_one_partition_have_their_own_windows() {
        let mut readers = SequentialReaders::default();
        read(&mut readers, 1..56, true);
        read(&mut readers, 1..12, true);
        assert_eq!([56, 12].map(|id| readers.window(TOPIC, MessageId(id))), [Some(5 * MIB), Some(MIB)]);
    }

    #[test]
    fn single_reads_do_not_displace_an_active_reader() {
        let mut readers = SequentialReaders::default();
        for id in 1..3 * READERS_MAX as u64 {
            read(&mut readers, id..id + 1, false);
            readers.record_read(TopicId(id << 17), MessageId(1)..MessageId(2), 1);
        }
        assert!(readers.readers.len() <= READERS_MAX);
        assert_eq!(readers.window(TOPIC, MessageId(3 * READERS_MAX as u64)), Some(WINDOW_BYTES_DEFAULT));
    }

    #[test]
    fn plan_joins_missing_blocks_into_ranges_within_the_allowance() {
        let blocks = blocks(&"b".repeat(20));
        let plan = |from, window, cached: Range<usize>| {
            let mut allowance = Allowance::new(MIB, window * MIB);
            (allowance.plan(&blocks, from..20, |number| cached.contains(&number)), allowance.bytes / MIB)
        };
        assert_eq!(plan(0, 0, 0..1), (vec![], 0));
        assert_eq!(plan(0, 11, 0..1), (vec![1..5, 5..9, 9..12], 0));
        assert_eq!(plan(0, 11, 0..10), (vec![], 0), "a short last range waits");
        assert_eq!(plan(0, 11, 2..8), (vec![0..2, 8..12], 0));
        assert_eq!(plan(15, 11, 0..19), (vec![19..20], 7), "the rest is for the next object");
    }

    #[test]
    fn plan_leaves_out_large_payloads() {
        let mut allowance = Allowance::new(0, 48 * MIB);
        assert_eq!(allowance.plan(&blocks("bbccbc"), 0..6, |_| false), [0..2, 4..5]);
        assert_eq!(allowance.plan(&blocks("bbccbc"), 2..4, |_| false), [2..4]);
        assert_eq!(allowance.plan(&blocks(&"bc".repeat(40)), 0..80, |_| false).len(), PAYLOADS_MAX + 1);
    }
}
