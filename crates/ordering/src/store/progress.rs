//! Builds the progress report that a store sends to each ordering group once per second.

use trunkline_types::{EXPANSION_FENCE, LogId};

use super::catalog::Catalog;
use super::log::{LogNo, LogState};

/// The extent of one log's durable records in this store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogProgress {
    /// The log's ID.
    pub log: LogId,
    /// The exclusive end of the durable records, or 1 if there are none.
    pub durable_end: u64,
}

/// A store's progress report for one ordering group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreProgress {
    /// The events up to and including this Raft index are durable in the store.
    pub event_index: u64,
    /// Closed logs of which the store is missing records.
    pub incomplete: Vec<LogProgress>,
    /// Logs that have ended but are not closed. Empty ones are listed too, because the leader treats an
    /// omitted log as unknown.
    pub ended: Vec<LogProgress>,
}

impl Catalog {
    /// Returns the number of closed logs that are not yet fully durable in this store, even if the remaining
    /// records have been received.
    pub fn incomplete_log_count(&self) -> usize {
        let is_incomplete = |log: &LogState| log.closed.is_some_and(|end| log.durable_end() < end);
        self.all_open_logs().filter(|no| is_incomplete(self.log(*no))).count()
    }

    /// Returns the closed logs of which this store has not received all records.
    pub fn logs_missing_records(&self) -> impl Iterator<Item = LogNo> + '_ {
        let is_short = |log: &LogState| log.closed.is_some_and(|end| log.accepted_end() < end);
        self.all_open_logs().filter(move |no| is_short(self.log(*no)))
    }

    /// Returns the number of the group's ordered records that are not durable in this store.
    pub fn missing_record_count(&self, group: u16) -> u64 {
        let lacks = |log: &LogState| log.closed.unwrap_or(log.staged_end()).saturating_sub(log.durable_end());
        self.open_logs(group).map(|no| lacks(self.log(no))).sum()
    }

    /// Returns the map version of the group's latest expansion fence, since which the newest datacenters
    /// count toward durability. Returns 0 if the store has seen no such fence.
    pub fn expansion_version(&self, group: u16) -> u32 {
        let fence = self.groups.get(&group).and_then(|group| group.incarnations_ended.get(&EXPANSION_FENCE));
        fence.copied().unwrap_or(0)
    }

    /// Returns the current progress report for a group.
    pub fn progress(&self, group: u16) -> StoreProgress {
        let mut progress = StoreProgress { event_index: self.event_index(group), ..StoreProgress::default() };
        for no in self.open_logs(group) {
            let log = self.log(no);
            let entry = LogProgress { log: log.log_id, durable_end: log.durable_end() };
            match log.closed {
                Some(end) if log.durable_end() < end => progress.incomplete.push(entry),
                None if log.ended => progress.ended.push(entry),
                _ => {}
            }
        }
        progress
    }
}
