//! Log metadata: where a log starts and ends, and which leader appended each range. It is stored separately,
//! so that entries need not repeat their leader.

use std::collections::VecDeque;

use trunkline_wire::convert::Malformed;
use trunkline_wire::internal as wire;

use crate::convert;
use crate::raft::{LeaderId, LogId};

/// The bounds of a log and the leader of each entry. Entries are contiguous from `purged + 1` (or from the
/// first appended index) to `last`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogMetadata {
    /// The last purged entry.
    pub(crate) purged: Option<LogId>,
    /// First index of each leader's entries, ascending; covers everything up to `last`.
    runs: VecDeque<(u64, LeaderId)>,
    /// Index of the last entry, or `None` if the log is empty or fully purged.
    last: Option<u64>,
}

impl LogMetadata {
    /// Returns the ID of the last entry, or of the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        match self.last {
            Some(index) => self.leader_of(index).map(|leader| LogId::new(leader, index)),
            None => self.purged,
        }
    }

    pub(crate) fn last_index(&self) -> Option<u64> {
        self.last
    }

    /// Returns the index halfway between the first entry and the last one.
    pub(crate) fn middle(&self) -> Option<u64> {
        let after_purged = self.purged.map_or(0, |purged| purged.index() + 1);
        Some(self.runs.front()?.0.max(after_purged).midpoint(self.last?))
    }

    /// Returns the leader of the run that covers `index`. Does not check `index` against the end of the log.
    pub(crate) fn leader_of(&self, index: u64) -> Option<LeaderId> {
        let after = self.runs.partition_point(|&(first, _)| first <= index);
        self.runs.get(after.checked_sub(1)?).map(|&(_, leader)| leader)
    }

    /// Records an appended entry. Returns `true` if the metadata must be saved, which is the case for a
    /// leader's first entry.
    pub(crate) fn push(&mut self, log_id: &LogId) -> bool {
        self.last = Some(log_id.index());
        let leader = *log_id.committed_leader_id();
        if self.runs.back().is_some_and(|&(_, last)| last == leader) {
            return false;
        }
        self.runs.push_back((log_id.index(), leader));
        true
    }

    /// Removes the entries from `index` on. Returns `true` if the metadata must be saved.
    pub(crate) fn truncate(&mut self, index: u64) -> bool {
        let runs = self.runs.len();
        while self.runs.back().is_some_and(|&(first, _)| first >= index) {
            self.runs.pop_back();
        }
        self.last = match self.last {
            Some(last) if last >= index => index.checked_sub(1).filter(|_| !self.runs.is_empty()),
            last => last,
        };
        runs != self.runs.len()
    }

    /// Removes the entries up to and including `upto`.
    pub(crate) fn purge(&mut self, upto: LogId) {
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last <= upto.index()) {
            self.last = None;
            self.runs.clear();
            return;
        }
        while self.runs.get(1).is_some_and(|&(first, _)| first <= upto.index() + 1) {
            self.runs.pop_front();
        }
    }

    /// Returns the ID of each leader's last entry within `from..=to`.
    pub(crate) fn last_of_each_leader(&self, from: LogId, to: LogId) -> Vec<LogId> {
        let mut ids: Vec<LogId> = Vec::new();
        let mut leader = *from.committed_leader_id();
        for &(first, next) in
            self.runs.iter().filter(|&&(first, _)| first > from.index() && first <= to.index())
        {
            ids.push(LogId::new(leader, first - 1));
            leader = next;
        }
        ids.push(to);
        ids
    }

    pub(crate) fn to_message(&self) -> wire::RaftLogMetadata {
        let run =
            |&(first, ref leader)| wire::RaftLogRun { first, leader: Some(convert::from_leader(leader)) };
        wire::RaftLogMetadata {
            purged: self.purged.as_ref().map(convert::from_log_id),
            runs: self.runs.iter().map(run).collect(),
        }
    }

    /// Decodes stored metadata. `last` is the index of the last entry on disk.
    pub(crate) fn from_message(
        message: &wire::RaftLogMetadata,
        last: Option<u64>,
    ) -> Result<Self, Malformed> {
        let mut runs = VecDeque::new();
        for run in &message.runs {
            let leader = run.leader.as_ref().ok_or(Malformed("metadata.runs.leader"))?;
            runs.push_back((run.first, convert::to_leader(leader)?));
        }
        let purged = message.purged.as_ref().map(convert::to_log_id).transpose()?;
        let last = last.filter(|&last| purged.is_none_or(|purged| last > purged.index()));
        let metadata = Self { purged, runs, last };
        match metadata.last {
            Some(last) if metadata.leader_of(last).is_none() => Err(Malformed("metadata.runs")),
            _ => Ok(metadata),
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::NodeId;

    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: NodeId(1) }, index)
    }

    fn metadata(ids: &[(u64, u64)]) -> LogMetadata {
        let mut metadata = LogMetadata::default();
        for &(term, index) in ids {
            metadata.push(&id(term, index));
        }
        metadata
    }

    #[test]
    fn only_new_leader_requires_saving() {
        let mut metadata = LogMetadata::default();
        let changed: Vec<bool> =
            [(1, 0), (1, 1), (2, 2), (2, 3)].map(|(t, i)| metadata.push(&id(t, i))).to_vec();
        assert_eq!(changed, [true, false, true, false]);
        assert_eq!(
            (metadata.last(), metadata.leader_of(1)),
            (Some(id(2, 3)), Some(*id(1, 1).committed_leader_id()))
        );
    }

    #[test]
    fn truncate_and_purge_update_bounds() {
        let full = metadata(&[(1, 0), (1, 1), (2, 2), (2, 3), (5, 4)]);
        let cut = |from| {
            let mut metadata = full.clone();
            let changed = metadata.truncate(from);
            (changed, metadata.last())
        };
        assert_eq!(cut(9), (false, Some(id(5, 4))));
        assert_eq!(cut(4), (true, Some(id(2, 3))));
        assert_eq!(cut(3), (true, Some(id(2, 2))));
        assert_eq!(cut(0), (true, None));
        let mut purged = full.clone();
        purged.purge(id(1, 1));
        assert_eq!((purged.purged, purged.last(), purged.runs.len()), (Some(id(1, 1)), Some(id(5, 4)), 2));
        purged.purge(id(9, 20));
        assert_eq!((purged.last(), purged.last_index(), purged.runs.len()), (Some(id(9, 20)), None, 0));
        purged.push(&id(9, 21));
        assert_eq!(purged.last(), Some(id(9, 21)));
    }

    #[test]
    fn finds_last_entry_per_leader() {
        let full = metadata(&[(1, 0), (1, 1), (2, 2), (2, 3), (5, 4)]);
        assert_eq!(full.last_of_each_leader(id(1, 0), id(5, 4)), [id(1, 1), id(2, 3), id(5, 4)]);
        assert_eq!(full.last_of_each_leader(id(2, 2), id(2, 3)), [id(2, 3)]);
        assert_eq!(full.last_of_each_leader(id(1, 1), id(2, 2)), [id(1, 1), id(2, 2)]);
    }

    #[test]
    fn round_trips_and_rejects_missing_leader() {
        let mut full = metadata(&[(1, 0), (2, 1), (2, 2)]);
        full.purge(id(1, 0));
        assert_eq!(LogMetadata::from_message(&full.to_message(), Some(2)), Ok(full));
        let message = wire::RaftLogMetadata::default();
        assert_eq!(LogMetadata::from_message(&message, Some(2)), Err(Malformed("metadata.runs")));
    }
}
