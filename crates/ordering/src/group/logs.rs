//! The group's table of origin logs: how far each open log is ordered, and which logs are closed.

use std::collections::BTreeMap;

use trunkline_types::limits::OPEN_LOGS_PER_GROUP_MAX;
use trunkline_types::{Bucket, IntervalSet, Lane, LogName, NodeId, Ordinal};

use super::entry::{LogReference, Predecessor};
use super::runs::Run;

/// The log, if any, that must be ordered before an origin log's records get IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Before {
    /// The log was opened only because its successor waits for it. Nothing is ordered until an assignment
    /// supplies the log's own predecessor.
    Unknown,
    /// The log is its incarnation's first for the bucket and lane, so it waits for nothing.
    Nothing,
    /// The log follows this predecessor.
    Log(Predecessor),
}

/// The group's state for an origin log that may still have records to order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenLog {
    /// The log's ID.
    pub name: LogName,
    /// The first sequence that is not ordered yet. It starts at 1.
    pub ordered: u64,
    /// The predecessor that must be ordered first.
    pub before: Before,
    /// Once a successor has been opened: the exclusive end that it declared for this log, and the Raft index
    /// at which that was recorded.
    pub succeeded: Option<(u64, u64)>,
    /// The last ordered record, as a run of length 1. A later `Continuation` run refers to it.
    pub last: Option<Run>,
}

/// The group's origin logs. Open logs are indexed by number and ID. Closed logs are remembered permanently in
/// a compact set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Logs {
    /// The last log number assigned. Numbers are never reused.
    last_number: u32,
    open: BTreeMap<u32, OpenLog>,
    numbers: BTreeMap<LogName, u32>,
    /// The closed logs, each encoded as `incarnation counter << 32 | ordinal`.
    closed: BTreeMap<(Bucket, NodeId, Lane), IntervalSet>,
    /// For each node: the counter below which its incarnations have ended, and the Raft index at which that
    /// was committed.
    ended: BTreeMap<NodeId, (u32, u64)>,
}

/// The reason why a part of an assignment has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The log is closed.
    Closed,
    /// No open log has this number. The log is closed, or the number was never assigned.
    UnknownNumber,
    /// The predecessor is inconsistent with the log's ordinal.
    Malformed,
    /// The group cannot open any more logs.
    TooMany,
}

impl Logs {
    /// Returns the open log with this number.
    pub fn get(&self, number: u32) -> Option<&OpenLog> {
        self.open.get(&number)
    }

    /// Returns the log's number if it is open.
    pub fn number(&self, log: &LogName) -> Option<u32> {
        self.numbers.get(log).copied()
    }

    /// Returns the open log with this ID.
    pub fn named(&self, log: &LogName) -> Option<&OpenLog> {
        self.open.get(self.numbers.get(log)?)
    }

    /// Returns the open logs with their numbers, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &OpenLog)> + '_ {
        self.open.iter().map(|(&number, log)| (number, log))
    }

    /// Returns the number of open logs.
    pub fn open_count(&self) -> usize {
        self.open.len()
    }

    /// Returns `true` if the log has been closed.
    pub fn is_closed(&self, log: &LogName) -> bool {
        self.closed.get(&(log.bucket, log.node, log.lane)).is_some_and(|closed| closed.contains(place(log)))
    }

    /// Returns the log's first unordered sequence. It is 1 for a log that has not been opened, and `None` for
    /// a closed log.
    pub fn ordered(&self, log: &LogName) -> Option<u64> {
        match self.named(log) {
            Some(open) => Some(open.ordered),
            None => (!self.is_closed(log)).then_some(1),
        }
    }

    /// Returns the counter below which the incarnations of `node` have ended, and the Raft index at which
    /// that was committed.
    pub fn ended(&self, node: NodeId) -> Option<(u32, u64)> {
        self.ended.get(&node).copied()
    }

    /// Returns the Raft index at which an open log was found to have ended, or `None` if it has not. A log
    /// has ended if its incarnation has, or if it is ordered up to the end that its successor declared.
    ///
    /// A replica's progress report counts toward closing the log only if its event index has reached this
    /// index.
    pub fn closable_from(&self, log: &LogName) -> Option<u64> {
        let open = self.named(log)?;
        let by_boot = self.ended(log.node).filter(|&(counter, _)| log.boot.counter < counter);
        let by_successor = open.succeeded.filter(|&(end, _)| open.ordered == end);
        by_boot.into_iter().map(|(_, at)| at).chain(by_successor.map(|(_, at)| at)).min()
    }

    /// Returns `true` if the log's dependency is satisfied, so that its records may get IDs.
    pub fn may_begin(&self, log: &LogName, before: Before) -> bool {
        match before {
            Before::Unknown => false,
            Before::Nothing => true,
            Before::Log(before) if before.overtaking || before.end <= 1 => true,
            Before::Log(before) => {
                let name = LogName { ordinal: Ordinal(before.ordinal), ..*log };
                match self.named(&name) {
                    Some(open) => open.ordered >= before.end,
                    None => self.is_closed(&name),
                }
            }
        }
    }

    /// Returns the number of the referenced log, and opens the log if necessary. `opened` is called for each
    /// log that is opened or whose dependency becomes known.
    pub(super) fn resolve(
        &mut self,
        index: u64,
        log: &LogReference,
        opened: &mut impl FnMut(u32, &OpenLog),
    ) -> Result<u32, Refusal> {
        let (name, predecessor) = match log {
            LogReference::Number(number) if self.open.contains_key(number) => return Ok(*number),
            LogReference::Number(_) => return Err(Refusal::UnknownNumber),
            LogReference::Name { name, predecessor } => (*name, *predecessor),
        };
        if self.is_closed(&name) {
            return Err(Refusal::Closed);
        }
        let before = before(&name, predecessor).ok_or(Refusal::Malformed)?;
        let number = match self.number(&name) {
            Some(number) => {
                let open = self.open.get_mut(&number).expect("every indexed number belongs to an open log");
                if open.before != Before::Unknown {
                    return Ok(number);
                }
                open.before = before;
                number
            }
            None => self.open(name, before)?,
        };
        opened(number, &self.open[&number]);
        self.note_predecessor(index, &name, before, opened);
        self.note_successor(index, number);
        Ok(number)
    }

    /// Records the end that the successor declared, for a log that is opened after its successor.
    fn note_successor(&mut self, index: u64, number: u32) {
        let name = self.open[&number].name;
        let later = LogName { ordinal: Ordinal(name.ordinal.0.saturating_add(1)), ..name };
        let said = self.named(&later).and_then(|later| match later.before {
            Before::Log(predecessor) if predecessor.ordinal == name.ordinal.0 => {
                Some((predecessor.end, index))
            }
            _ => None,
        });
        let open = self.open.get_mut(&number).expect("the caller has opened it");
        open.succeeded = open.succeeded.or(said);
    }

    /// Records the end that a log declares for its predecessor. A predecessor that blocks the log is opened,
    /// so that it can be closed even if all its records were lost.
    fn note_predecessor(
        &mut self,
        index: u64,
        name: &LogName,
        before: Before,
        opened: &mut impl FnMut(u32, &OpenLog),
    ) {
        let Before::Log(predecessor) = before else { return };
        let earlier = LogName { ordinal: Ordinal(predecessor.ordinal), ..*name };
        if self.is_closed(&earlier) {
            return;
        }
        let number = match self.number(&earlier) {
            Some(number) => number,
            None if self.may_begin(name, before) => return,
            None => {
                let unnamed = if predecessor.ordinal == 1 { Before::Nothing } else { Before::Unknown };
                let Ok(number) = self.open(earlier, unnamed) else { return };
                opened(number, &self.open[&number]);
                number
            }
        };
        let open = self.open.get_mut(&number).expect("every indexed number belongs to an open log");
        open.succeeded.get_or_insert((predecessor.end, index));
    }

    fn open(&mut self, name: LogName, before: Before) -> Result<u32, Refusal> {
        if self.open.len() >= OPEN_LOGS_PER_GROUP_MAX || self.last_number == u32::MAX {
            return Err(Refusal::TooMany);
        }
        self.last_number += 1;
        self.numbers.insert(name, self.last_number);
        self.open.insert(self.last_number, OpenLog { name, ordered: 1, before, succeeded: None, last: None });
        Ok(self.last_number)
    }

    pub(super) fn get_mut(&mut self, number: u32) -> Option<&mut OpenLog> {
        self.open.get_mut(&number)
    }

    /// Records that the node's incarnations below `counter` have ended. Returns `true` if that changed the
    /// state.
    pub(super) fn end_boots(&mut self, index: u64, node: NodeId, counter: u32) -> bool {
        let newer = self.ended(node).is_none_or(|(known, _)| known < counter);
        if newer {
            self.ended.insert(node, (counter, index));
        }
        newer
    }

    /// Closes a log and returns its ID, if it has ended and is ordered exactly up to `end`.
    pub(super) fn close(&mut self, number: u32, end: u64) -> Option<LogName> {
        let open = self.open.get(&number)?;
        let name = open.name;
        if open.ordered != end || self.closable_from(&name).is_none() {
            return None;
        }
        self.open.remove(&number);
        self.numbers.remove(&name);
        let place = place(&name);
        self.closed.entry((name.bucket, name.node, name.lane)).or_default().insert(place..place + 1);
        Some(name)
    }

    pub(super) fn last_number(&self) -> u32 {
        self.last_number
    }

    pub(super) fn closed(&self) -> impl Iterator<Item = (&(Bucket, NodeId, Lane), &IntervalSet)> + '_ {
        self.closed.iter()
    }

    pub(super) fn ended_boots(&self) -> impl Iterator<Item = (NodeId, (u32, u64))> + '_ {
        self.ended.iter().map(|(&node, &ended)| (node, ended))
    }

    /// Rebuilds the table from a snapshot.
    pub(super) fn from_parts(
        last_number: u32,
        open: BTreeMap<u32, OpenLog>,
        closed: BTreeMap<(Bucket, NodeId, Lane), IntervalSet>,
        ended: BTreeMap<NodeId, (u32, u64)>,
    ) -> Self {
        let numbers = open.iter().map(|(&number, log)| (log.name, number)).collect();
        Self { last_number, open, numbers, closed, ended }
    }
}

/// Returns the log's dependency, or `None` if `predecessor` is inconsistent with the log's ordinal.
pub(super) fn before(log: &LogName, predecessor: Option<Predecessor>) -> Option<Before> {
    match predecessor {
        None if log.ordinal.0 == 1 => Some(Before::Nothing),
        Some(before) if (1..log.ordinal.0).contains(&before.ordinal) && before.end >= 1 => {
            Some(Before::Log(before))
        }
        _ => None,
    }
}

/// Returns the value that represents the log in the set of closed logs.
fn place(log: &LogName) -> u64 {
    u64::from(log.boot.counter) << 32 | u64::from(log.ordinal.0)
}
