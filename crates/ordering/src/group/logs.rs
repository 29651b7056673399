//! The group's table of origin logs: how far each open log is ordered, and which logs are closed.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use trunkline_types::{Bucket, Incarnation, Lane, LogId, LogPrefix, NodeId, Ordinal, Sequence};

use super::assignment::LogReference;
use super::report::{Predecessor, Run};
use crate::closed_logs::ClosedLogs;
use crate::limits::OPEN_LOGS_PER_GROUP_MAX;

/// Whether the messages in a store's log ([origin log](crate#logs)) must wait for their IDs until those in the store's
/// previous log have theirs. The wait keeps a producer's messages in order when the store starts a new log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LogDependency {
    /// The group knows the log only because a later log waits for it. Its messages get no IDs until an entry names its
    /// own predecessor.
    #[n(0)]
    Unknown,
    /// The log waits for nothing, because it is the first that the store has written for its bucket and
    /// [lane](crate#logs) since it started.
    #[n(1)]
    First,
    /// The log follows this predecessor.
    #[n(2)]
    After(#[n(0)] Predecessor),
}

/// How far a Raft group has assigned message IDs in one [origin log](crate#logs), a log to which one store appends the
/// messages that it accepts. The log is *open*: its final length is not committed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenLog {
    /// The log's ID.
    pub log_id: LogId,
    /// The position of the first record that has neither got an ID nor been discarded. It starts at 1.
    pub first_unordered: Sequence,
    /// The earlier log whose records must get their IDs first.
    pub dependency: LogDependency,
    /// The position after the log's last record, as the writer's next log states it in its [`Predecessor`], and the
    /// Raft index at which the group recorded that. `None` until the group knows that next log. Records beyond it are those
    /// of failed pushes, and get IDs only if they have reached another store.
    pub declared_end: Option<(Sequence, u64)>,
    /// The topic and producer of the record before `first_unordered`. An entry can refer to them with
    /// [`RunKind::Continuation`](super::RunKind::Continuation).
    pub last: Option<Run>,
}

/// A Raft group's table of [origin logs](crate#logs), the logs to which stores append the messages that they accept. It
/// records how far each log has got message IDs.
///
/// An *open* log may still have messages that need IDs, and can be looked up by its ID or by a short number that the
/// group assigns. Of a *closed* log, whose length is final and whose messages are all ordered, only the ID is kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogTable {
    /// The last log number assigned. Numbers are never reused.
    last_number: u32,
    open: BTreeMap<u32, OpenLog>,
    numbers: BTreeMap<LogId, u32>,
    closed: ClosedLogs,
    /// For each node: the counter below which its incarnations have ended, and the Raft index at which that
    /// was committed.
    ended: BTreeMap<NodeId, (u32, u64)>,
}

impl LogTable {
    /// Returns how far message IDs are assigned in the [origin log](crate#logs) to which the group gave this number.
    /// Returns `None` if there is no such log, or if it is closed (finished and fully ordered).
    pub fn get(&self, number: u32) -> Option<&OpenLog> {
        self.open.get(&number)
    }

    /// Returns the short number by which Raft entries refer to a store's log ([origin log](crate#logs)), to save space.
    /// Returns `None` if no entry has named the log yet, or if it is closed (finished and fully ordered).
    pub fn number(&self, log: &LogId) -> Option<u32> {
        self.numbers.get(log).copied()
    }

    /// Returns how far message IDs are assigned in the [origin log](crate#logs) with this ID. Returns `None` if no Raft
    /// entry has named the log yet, or if it is closed (finished and fully ordered).
    pub fn find(&self, log: &LogId) -> Option<&OpenLog> {
        self.open.get(self.numbers.get(log)?)
    }

    /// Returns the stores' logs ([origin logs](crate#logs)) that may still have messages that need IDs. Each comes with
    /// the short number by which Raft entries refer to it, in ascending order of that number.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &OpenLog)> + '_ {
        self.open.iter().map(|(&number, log)| (number, log))
    }

    /// Returns the number of the stores' logs ([origin logs](crate#logs)) that may still have messages that need IDs.
    pub fn open_count(&self) -> usize {
        self.open.len()
    }

    /// Returns `true` if the group has committed the final length of a store's log ([origin log](crate#logs)). Its
    /// writer has stopped appending, and none of its messages waits for an ID.
    pub fn is_closed(&self, log: &LogId) -> bool {
        self.closed.contains(log)
    }

    /// Returns the position of the first message in a store's log ([origin log](crate#logs)) that still waits for its
    /// ID. Every earlier one has got an ID or was discarded.
    ///
    /// The result is 1 for a log that no Raft entry has named yet, and `None` for a log that is closed (finished and
    /// fully ordered).
    pub fn first_unordered(&self, log: &LogId) -> Option<Sequence> {
        match self.find(log) {
            Some(open) => Some(open.first_unordered),
            None => (!self.is_closed(log)).then_some(Sequence::FIRST),
        }
    }

    /// Returns `true` if none of these records can get an ID any more: each is ordered, or lies beyond the end of a closed log.
    pub(super) fn is_ordered(&self, prefix: LogPrefix) -> bool {
        self.first_unordered(&prefix.log).is_none_or(|first| first >= prefix.end)
    }

    /// Returns the counter below which the incarnations of `node` have ended, and the Raft index at which
    /// that was committed.
    pub(super) fn ended(&self, node: NodeId) -> Option<(u32, u64)> {
        self.ended.get(&node).copied()
    }

    /// Returns the Raft index at which the incarnation that wrote `log` was found to have ended, or `None` if it has not.
    pub(super) fn incarnation_ended_at(&self, log: &LogId) -> Option<u64> {
        self.ended(log.node).filter(|&(counter, _)| log.incarnation.counter < counter).map(|(_, at)| at)
    }

    /// Returns the Raft index at which an open log was found to have ended, or `None` if it has not. A log
    /// has ended if its incarnation has, or if it is ordered up to the end that its successor declared.
    ///
    /// A replica's progress report counts toward closing the log only if its event index has reached this
    /// index.
    pub(super) fn closable_from(&self, log: &LogId) -> Option<u64> {
        let open = self.find(log)?;
        let by_successor = open.declared_end.filter(|&(end, _)| open.first_unordered >= end);
        self.incarnation_ended_at(log).into_iter().chain(by_successor.map(|(_, at)| at)).min()
    }

    /// Returns `true` if the log's dependency is satisfied, so that its records may get IDs.
    pub(super) fn may_order(&self, log: &LogId, dependency: LogDependency) -> bool {
        match dependency {
            LogDependency::Unknown => false,
            LogDependency::First => true,
            LogDependency::After(predecessor)
                if predecessor.overtaking || predecessor.end <= Sequence::FIRST =>
            {
                true
            }
            LogDependency::After(predecessor) => {
                let log_id = LogId { ordinal: Ordinal(predecessor.ordinal), ..*log };
                match self.find(&log_id) {
                    Some(open) => open.first_unordered >= predecessor.end,
                    None => self.is_closed(&log_id),
                }
            }
        }
    }

    /// Returns the number of the referenced log, and opens the log if necessary. `opened` is called for each
    /// log that is opened or whose dependency becomes known.
    ///
    /// Returns `None` if the log is closed, its number or predecessor is invalid, or too many logs are open.
    pub(super) fn resolve(
        &mut self,
        index: u64,
        log: &LogReference,
        opened: &mut impl FnMut(u32, &OpenLog),
    ) -> Option<u32> {
        let (log_id, predecessor) = match log {
            LogReference::Number(number) => return self.open.contains_key(number).then_some(*number),
            LogReference::Id { log_id, predecessor } => (*log_id, *predecessor),
        };
        if self.is_closed(&log_id) {
            return None;
        }
        let dependency = dependency_of(&log_id, predecessor)?;
        let number = match self.number(&log_id) {
            Some(number) => {
                let open = self.open.get_mut(&number).expect("every indexed number belongs to an open log");
                if open.dependency != LogDependency::Unknown {
                    return Some(number);
                }
                open.dependency = dependency;
                number
            }
            None => self.open(log_id, dependency)?,
        };
        opened(number, &self.open[&number]);
        self.note_predecessor(index, &log_id, dependency, opened);
        self.note_successor(index, number);
        Some(number)
    }

    /// Records the end that the successor declared, for a log that is opened after its successor.
    fn note_successor(&mut self, index: u64, number: u32) {
        let log_id = self.open[&number].log_id;
        let later = LogId { ordinal: Ordinal(log_id.ordinal.0.saturating_add(1)), ..log_id };
        let declared_end = self.find(&later).and_then(|later| match later.dependency {
            LogDependency::After(predecessor) if predecessor.ordinal == log_id.ordinal.0 => {
                Some((predecessor.end, index))
            }
            _ => None,
        });
        let open = self.open.get_mut(&number).expect("the caller has opened it");
        open.declared_end = open.declared_end.or(declared_end);
    }

    /// Records the final length of the log that the writer used before `log_id`, as `dependency` states it. `index` is
    /// the Raft index of the entry that is being applied.
    ///
    /// If `log_id` must wait for that earlier log and the group does not know it yet, adds it to the open logs and calls
    /// `opened`. The earlier log can then be closed even if all its records were lost.
    fn note_predecessor(
        &mut self,
        index: u64,
        log_id: &LogId,
        dependency: LogDependency,
        opened: &mut impl FnMut(u32, &OpenLog),
    ) {
        let LogDependency::After(predecessor) = dependency else { return };
        let earlier = LogId { ordinal: Ordinal(predecessor.ordinal), ..*log_id };
        if self.is_closed(&earlier) {
            return;
        }
        let number = match self.number(&earlier) {
            Some(number) => number,
            None if self.may_order(log_id, dependency) => return,
            None => {
                let initial =
                    if predecessor.ordinal == 1 { LogDependency::First } else { LogDependency::Unknown };
                let Some(number) = self.open(earlier, initial) else { return };
                opened(number, &self.open[&number]);
                number
            }
        };
        let open = self.open.get_mut(&number).expect("every indexed number belongs to an open log");
        open.declared_end.get_or_insert((predecessor.end, index));
    }

    fn open(&mut self, log_id: LogId, dependency: LogDependency) -> Option<u32> {
        if self.open.len() >= OPEN_LOGS_PER_GROUP_MAX || self.last_number == u32::MAX {
            return None;
        }
        self.last_number += 1;
        self.numbers.insert(log_id, self.last_number);
        self.open.insert(
            self.last_number,
            OpenLog { log_id, first_unordered: Sequence::FIRST, dependency, declared_end: None, last: None },
        );
        Some(self.last_number)
    }

    pub(super) fn get_mut(&mut self, number: u32) -> Option<&mut OpenLog> {
        self.open.get_mut(&number)
    }

    /// Records that the node's incarnations below `counter` have ended. Returns `true` if that changed the
    /// state.
    pub(super) fn end_incarnations(&mut self, index: u64, node: NodeId, counter: u32) -> bool {
        let newer = self.ended(node).is_none_or(|(ended_below, _)| ended_below < counter);
        if newer {
            self.ended.insert(node, (counter, index));
        }
        newer
    }

    /// Closes a log and returns its ID, if it has ended and is ordered exactly up to `end`.
    pub(super) fn close(&mut self, number: u32, end: Sequence) -> Option<LogId> {
        let open = self.open.get(&number)?;
        if open.first_unordered != end || self.closable_from(&open.log_id).is_none() {
            return None;
        }
        self.close_at_ordered_end(number).map(|closed| closed.log_id)
    }

    /// Closes a log whether or not it is known to have ended, and returns its last state.
    pub(super) fn close_at_ordered_end(&mut self, number: u32) -> Option<OpenLog> {
        let log = self.open.remove(&number)?;
        self.numbers.remove(&log.log_id);
        self.closed.insert(&log.log_id);
        Some(log)
    }

    /// Adds a closed log that no store has written, and returns its number and its ID.
    pub(super) fn add_empty_closed(&mut self, bucket: Bucket) -> (u32, LogId) {
        self.last_number = self.last_number.checked_add(1).expect("a group has fewer than 2^32 logs");
        let (incarnation, ordinal) = (Incarnation::default(), Ordinal(self.last_number));
        let log_id = LogId { bucket, node: NodeId(0), incarnation, lane: Lane(0), ordinal };
        self.closed.insert(&log_id);
        (self.last_number, log_id)
    }

    pub(super) fn last_number(&self) -> u32 {
        self.last_number
    }

    pub(super) fn closed(&self) -> &ClosedLogs {
        &self.closed
    }

    pub(super) fn ended_incarnations(&self) -> impl Iterator<Item = (NodeId, (u32, u64))> + '_ {
        self.ended.iter().map(|(&node, &ended)| (node, ended))
    }

    /// Rebuilds the table from a snapshot.
    pub(super) fn from_parts(
        last_number: u32,
        open: BTreeMap<u32, OpenLog>,
        closed: ClosedLogs,
        ended: BTreeMap<NodeId, (u32, u64)>,
    ) -> Self {
        let numbers = open.iter().map(|(&number, log)| (log.log_id, number)).collect();
        Self { last_number, open, numbers, closed, ended }
    }
}

/// Returns the log's dependency, or `None` if `predecessor` is inconsistent with the log's ordinal.
pub(super) fn dependency_of(log: &LogId, predecessor: Option<Predecessor>) -> Option<LogDependency> {
    match predecessor {
        None if log.ordinal.0 == 1 => Some(LogDependency::First),
        Some(predecessor)
            if (1..log.ordinal.0).contains(&predecessor.ordinal) && predecessor.end >= Sequence::FIRST =>
        {
            Some(LogDependency::After(predecessor))
        }
        _ => None,
    }
}
