//! Decides which disk reads for a follower are bulk reads, to which the storage's replay rate limit applies.
//!
//! The *backlog* of a log is fixed at the first disk read for a connection. It never grows, so a follower catches up
//! even if the log grows faster than the rate limit. A follower that is only slightly behind has no backlog, because
//! `LOCAL` pushes may be waiting for it.

use std::collections::BTreeMap;

use trunkline_ordering::store::LogNo;
use trunkline_types::Sequence;

/// The number of a log's newest records that are never part of its backlog.
const RECENT_RECORDS: u64 = 1_024;
/// The number of batches that are read before a backlog starts, because one batch can exceed [`RECENT_RECORDS`].
const FIRST_BATCHES: usize = 16;
/// The number of trimmed ranges after which a backlog is read in small pieces. A bulk read is wasted from the first
/// such range on, and each range costs a round trip, which limits the rate anyway.
const SKIPS_MAX: u32 = 16;

/// The backlogs of one follower's connection.
#[derive(Debug, Default)]
pub(super) struct Backlogs {
    logs: BTreeMap<LogNo, Backlog>,
}

#[derive(Debug)]
struct Backlog {
    /// The log's durable end at the first disk read.
    end: Sequence,
    skips: u32,
    /// The number of batches that have been read from disk.
    batches: usize,
}

impl Backlogs {
    /// Returns whether the record `seq` belongs to the backlog of a log that is durable below `durable_end`.
    pub(super) fn contains(&mut self, log: LogNo, seq: Sequence, durable_end: Sequence) -> bool {
        let backlog = self.logs.entry(log).or_insert(Backlog { end: durable_end, skips: 0, batches: 0 });
        backlog.batches >= FIRST_BATCHES
            && backlog.skips < SKIPS_MAX
            && backlog.end.saturating_since(seq) > RECENT_RECORDS
    }

    /// Notes that `count` batches of `log` have been read from disk for the follower.
    pub(super) fn on_loaded(&mut self, log: LogNo, count: usize) {
        self.logs.entry(log).and_modify(|backlog| backlog.batches = backlog.batches.saturating_add(count));
    }

    /// Notes that the follower was told to skip a trimmed range of `log`.
    pub(super) fn on_skip(&mut self, log: LogNo) {
        self.logs.entry(log).and_modify(|backlog| backlog.skips = backlog.skips.saturating_add(1));
    }

    pub(super) fn forget(&mut self, log: LogNo) {
        self.logs.remove(&log);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_excludes_recent_and_later_records() {
        let mut backlogs = Backlogs::default();
        for (log, end, batches) in [(1, 1_000, FIRST_BATCHES), (2, 5_000, FIRST_BATCHES), (3, 300_000, 1)] {
            assert!(!backlogs.contains(LogNo(log), Sequence(1), Sequence(end)), "the first read");
            backlogs.on_loaded(LogNo(log), batches);
        }
        let mut contains = |log, seq, end| backlogs.contains(LogNo(log), Sequence(seq), Sequence(end));
        assert!(!contains(3, 100_001, 300_000), "a few large batches behind");
        assert!(!contains(1, 1, 1_000), "slightly behind");
        assert!(contains(2, 1, 5_000) && contains(2, 3_000, 50_000));
        assert!(!contains(2, 4_500, 90_000), "the log has grown, but not its backlog");
        (0..SKIPS_MAX).for_each(|_| backlogs.on_skip(LogNo(2)));
        assert!(!backlogs.contains(LogNo(2), Sequence(3_000), Sequence(90_000)), "it is mostly trimmed");
    }
}
