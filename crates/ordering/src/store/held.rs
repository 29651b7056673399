//! Builds the progress report that a store sends to each ordering group once per second.

use trunkline_types::{FEWER_DATACENTERS, LogName};

use super::catalog::Catalog;
use super::log::{Log, LogNo};

/// The extent of one log's durable records in this store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogHeld {
    /// The log's ID.
    pub log: LogName,
    /// The exclusive end of the durable records, or 1 if there are none.
    pub held: u64,
}

/// A store's progress report for one ordering group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// The events up to and including this Raft index are durable in the store.
    pub facts_index: u64,
    /// Closed logs of which the store is missing records.
    pub lacking: Vec<LogHeld>,
    /// Logs that have ended but are not closed. Empty ones are listed too, because the leader treats an
    /// omitted log as unknown.
    pub ended: Vec<LogHeld>,
}

impl Catalog {
    /// Returns the number of closed logs that are not yet fully durable in this store, even if the remaining
    /// records have been received.
    pub fn incomplete(&self) -> usize {
        let is_incomplete = |log: &Log| log.closed.is_some_and(|end| log.durable() < end);
        self.all_open_logs().filter(|no| is_incomplete(self.log(*no))).count()
    }

    /// Returns the closed logs of which this store has not received all records.
    pub fn lacking(&self) -> impl Iterator<Item = LogNo> + '_ {
        let is_short = |log: &Log| log.closed.is_some_and(|end| log.accepted() < end);
        self.all_open_logs().filter(move |no| is_short(self.log(*no)))
    }

    /// Returns the number of the group's ordered records that are not durable in this store.
    pub fn records_lacking(&self, group: u16) -> u64 {
        let lacks = |log: &Log| log.closed.unwrap_or(log.staged()).saturating_sub(log.durable());
        self.open_logs(group).map(|no| lacks(self.log(no))).sum()
    }

    /// Returns the map version of the group's latest expansion fence, since which the newest datacenters
    /// count toward durability. Returns 0 if the store has seen no such fence.
    pub fn counted_since(&self, group: u16) -> u32 {
        let fence = self.groups.get(&group).and_then(|group| group.boots_ended.get(&FEWER_DATACENTERS));
        fence.copied().unwrap_or(0)
    }

    /// Returns the current progress report for a group.
    pub fn held(&self, group: u16) -> Held {
        let mut held = Held { facts_index: self.facts_index(group), ..Held::default() };
        for no in self.open_logs(group) {
            let log = self.log(no);
            let entry = LogHeld { log: log.name, held: log.durable() };
            match log.closed {
                Some(end) if log.durable() < end => held.lacking.push(entry),
                None if log.ended => held.ended.push(entry),
                _ => {}
            }
        }
        held
    }
}
