//! The flow-control window of one follower: the records that were sent and are not yet acknowledged.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use trunkline_types::Sequence;

/// The records of one log that were sent together.
#[derive(Debug)]
struct SentRange {
    end: Sequence,
    bytes: usize,
    is_catch_up: bool,
    sent_at: Duration,
}

/// Counts unacknowledged bytes, and measures how long the follower has made no progress.
#[derive(Debug)]
pub(crate) struct Window<L> {
    /// No queue in here is empty.
    ranges: BTreeMap<L, VecDeque<SentRange>>,
    bytes: usize,
    catch_up_bytes: usize,
    progress_at: Duration,
}

impl<L: Copy + Ord> Window<L> {
    pub(crate) fn new() -> Self {
        Self { ranges: BTreeMap::new(), bytes: 0, catch_up_bytes: 0, progress_at: Duration::ZERO }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns all unacknowledged bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the unacknowledged bytes that were sent as catch-up.
    pub(crate) fn catch_up_bytes(&self) -> usize {
        self.catch_up_bytes
    }

    /// Returns the logs that have unacknowledged records, in ascending order.
    pub(crate) fn logs(&self) -> impl Iterator<Item = L> {
        self.ranges.keys().copied()
    }

    /// Returns whether `log` has unacknowledged records.
    pub(crate) fn contains(&self, log: L) -> bool {
        self.ranges.contains_key(&log)
    }

    /// Returns whether records are unacknowledged, and none has been acknowledged for longer than `timeout`.
    pub(crate) fn is_stalled(&self, now: Duration, timeout: Duration) -> bool {
        !self.is_empty() && now.saturating_sub(self.progress_at) > timeout
    }

    pub(crate) fn on_sent(&mut self, log: L, end: Sequence, bytes: usize, is_catch_up: bool, now: Duration) {
        if self.is_empty() {
            self.progress_at = now;
        }
        self.bytes += bytes;
        self.catch_up_bytes += if is_catch_up { bytes } else { 0 };
        self.ranges.entry(log).or_default().push_back(SentRange { end, bytes, is_catch_up, sent_at: now });
    }

    /// Releases the ranges of `log` that lie entirely below `end`. Returns when the last of them was sent.
    pub(crate) fn release(&mut self, log: L, end: Sequence, now: Duration) -> Option<Duration> {
        let (ranges, mut sent_at) = (self.ranges.get_mut(&log)?, None);
        while let Some(range) = ranges.pop_front_if(|range| range.end <= end) {
            self.bytes -= range.bytes;
            self.catch_up_bytes -= if range.is_catch_up { range.bytes } else { 0 };
            (self.progress_at, sent_at) = (now, Some(range.sent_at));
        }
        if ranges.is_empty() {
            self.ranges.remove(&log);
        }
        sent_at
    }
}
