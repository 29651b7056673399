//! Decides what an ordering group's leader proposes.
//!
//! The leader assigns IDs to records that are durable in two datacenters. It also ends incarnations, closes
//! logs, drops old events, forgets producers and trims messages.
//!
//! All state here is soft, and a new leader starts empty. The group's state validates each entry when it is
//! applied, so stale and repeated proposals are harmless.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use trunkline_types::limits::{
    ASSIGNMENT_RUNS_MAX, FACT_RUNS_KEPT, FACT_RUNS_MAX, OPEN_LOGS_PER_GROUP_MAX, PEER_NUMBER_MAX,
};
use trunkline_types::{LogName, NodeId, TopicId};

use super::entry::{Assignment, Entry, Kind, LogPart, LogReference, PartRun, Predecessor, ProducerReference};
use super::logs::{Before, before};
use super::order_time::EntryTime;
use super::replicas::Replicas;
pub use super::runs::Run;
use super::runs::Runs;
use super::sessions::{Admission, Sessions};
pub use super::sessions::{HeldTopic, HeldVector, Source};
use super::state::State;
use super::topics::Standing;
use trims::Trims;

/// Maximum number of runs that one log adds to an assignment before the next log's turn, so that a backlog
/// does not delay other logs.
const PART_RUNS_MAX: usize = 1_024;

/// A store's report of the records that are durable there and not yet ordered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The report session. A higher number replaces the store's earlier session.
    pub session: u64,
    /// Whether this report starts the session and thus replaces everything that the store reported before.
    pub first: bool,
    /// The logs that have changed since the session's previous report.
    pub logs: Vec<LogReport>,
}

/// The part of a [`Report`] that covers one origin log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogReport {
    /// The log's ID.
    pub log: LogName,
    /// The preceding log, unless this is the incarnation's first for the bucket and lane.
    pub predecessor: Option<Predecessor>,
    /// The sequence at which `runs` starts.
    pub from: u64,
    /// The exclusive end of the store's durable records. It replaces the previous value. 0 removes the log
    /// from the session.
    pub held: u64,
    /// The topics and producers of consecutive records. They may end before `durable_end`.
    pub runs: Vec<Run>,
}

/// The leader's decision on a report, progress report or digest from a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The leader has recorded the message.
    Taken,
    /// The message is stale, comes from a store that is not a replica, or belongs to a session whose restart
    /// was already requested.
    Ignored,
    /// The caller must request that the store report its full state under a higher session number.
    Restart,
}

/// Identifies a proposal within one leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId(pub u64);

/// An entry for the caller to propose to Raft. The caller must pass the outcome to [`Leader::completed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The ID to pass to [`Leader::completed`].
    pub id: ProposalId,
    /// The entry to propose.
    pub entry: Entry,
}

/// The leader's state for one reported log.
#[derive(Clone, Debug, Default)]
struct Log {
    runs: Runs,
    predecessor: Option<Predecessor>,
    /// The exclusive end of the records proposed in this leadership. It is at most the ordered end when
    /// nothing is in flight.
    proposed: u64,
    /// The end of the last proposal, and its last record.
    last: Option<(u64, Run)>,
    /// Whether an empty part has been proposed to open the log while it waits for its predecessor.
    opening: bool,
    queued: bool,
    /// The sequence from which the log was proposed again after a lost proposal.
    retried: Option<u64>,
    /// The sequence at which a retry was committed but rejected. The leader waits for the next digest or map
    /// before it tries again.
    refused: Option<u64>,
}

/// The kind of a proposal that is in flight.
#[derive(Clone, Debug)]
enum InFlight {
    Assignment(Vec<(LogName, u64)>),
    Boots(NodeId),
    Closing,
    Trim,
    Forgetting,
    Fence(NodeId),
}

/// The leader's soft state for one leadership. It collects reports from stores and produces proposals.
#[derive(Clone, Debug)]
pub struct Leader {
    replicas: Replicas,
    sessions: Sessions,
    logs: BTreeMap<LogName, Log>,
    /// A round-robin queue of the logs that may have records to assign. Each log appears at most once.
    queue: VecDeque<LogName>,
    /// Logs that wait for a topic's creation or for their predecessor.
    blocked: BTreeSet<LogName>,
    in_flight: BTreeMap<ProposalId, InFlight>,
    last_id: u64,
    /// The index up to which events may be dropped from the history.
    trim: u64,
    trim_proposed: u64,
    fact_runs_kept: usize,
    trims: Trims,
    /// The last (topic, producer number) that was checked for expiry.
    looked_at: (TopicId, u32),
}

impl Leader {
    /// Creates the state for a new leadership, without any sessions.
    pub fn new(replicas: Replicas) -> Self {
        Self {
            replicas,
            sessions: Sessions::default(),
            logs: BTreeMap::new(),
            queue: VecDeque::new(),
            blocked: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            last_id: 0,
            trim: 0,
            trim_proposed: 0,
            fact_runs_kept: FACT_RUNS_KEPT,
            trims: Trims::default(),
            looked_at: (TopicId(0), 0),
        }
    }

    /// Sets the number of event runs to retain for lagging stores after the events are durable in two
    /// datacenters.
    #[must_use]
    pub fn keeping(self, fact_runs_kept: usize) -> Self {
        Self { fact_runs_kept, ..self }
    }

    /// Updates the replicas after a map change. Rejected assignments are retried, because the old map may
    /// have caused the rejection.
    pub fn set_replicas(&mut self, replicas: Replicas) {
        self.replicas = replicas;
        self.logs.values_mut().for_each(|log| (log.refused, log.retried) = (None, None));
        let all: Vec<LogName> = self.logs.keys().copied().collect();
        all.into_iter().for_each(|log| self.enqueue(log));
    }

    /// Returns `true` if [`Leader::assign`] has logs to examine.
    pub fn is_waiting(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the number of proposals that have not completed.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Records a store's report and queues its logs for assignment.
    pub fn report(&mut self, state: &State, source: Source, report: Report) -> Verdict {
        if !self.replicas.know(source.store) {
            return Verdict::Ignored;
        }
        match self.sessions.admit(source, report.session, report.first) {
            Admission::Live => {}
            Admission::Old => return Verdict::Ignored,
            Admission::Unknown => return self.ask(source, report.session, false),
        }
        for log in report.logs {
            self.log_report(state, source.store, log);
        }
        Verdict::Taken
    }

    fn log_report(&mut self, state: &State, store: NodeId, report: LogReport) {
        let name = report.log;
        self.sessions.say(store, name, report.held);
        let Some(ordered) = state.logs().ordered(&name) else {
            self.logs.remove(&name);
            return;
        };
        let fits = state.shape().owns(name.bucket)
            && before(&name, report.predecessor).is_some()
            && (1..=PEER_NUMBER_MAX).contains(&report.held);
        if !fits || (self.logs.len() >= OPEN_LOGS_PER_GROUP_MAX && !self.logs.contains_key(&name)) {
            return;
        }
        let log = self.logs.entry(name).or_default();
        log.predecessor = report.predecessor;
        log.runs.drop_below(ordered);
        log.runs.add(report.from, within(&report, name));
        log.runs.drop_below(ordered);
        self.enqueue(name);
    }

    /// Records a store's once-per-second progress report.
    /// Records a store's once-per-second progress report.
    pub fn held(&mut self, source: Source, progress: HeldVector) -> Verdict {
        let known = self.replicas.know(source.store);
        if known && self.sessions.hear(source, progress) { Verdict::Taken } else { Verdict::Ignored }
    }

    /// Returns the number of (store, closed log) pairs for which the store reports missing records.
    pub fn lacking(&self) -> usize {
        self.sessions.lacking()
    }

    /// Compares a store's once-per-second digest with the leader's view of the session, and requeues the
    /// session's unordered logs.
    ///
    /// Returns `Restart` if the digests differ, or if the runs for the same next record are missing at two
    /// digests in a row.
    pub fn digest(&mut self, state: &State, source: Source, session: u64, digest: u64) -> Verdict {
        if !self.replicas.know(source.store) {
            return Verdict::Ignored;
        }
        match self.sessions.agrees(source, session, digest) {
            Admission::Live => {}
            Admission::Old => return Verdict::Ignored,
            Admission::Unknown => return self.ask(source, session, true),
        }
        let mut doubt = None;
        let said: Vec<(LogName, u64)> = self.sessions.logs(source.store).collect();
        for (name, held) in said {
            let Some(ordered) = state.logs().ordered(&name) else {
                self.logs.remove(&name);
                continue;
            };
            if held <= ordered {
                continue;
            }
            if let Some(log) = self.logs.get_mut(&name) {
                (log.refused, log.retried) = (None, None);
                log.opening = false;
                if log.runs.covers(ordered) {
                    self.enqueue(name);
                    continue;
                }
            }
            doubt = doubt.or(Some((name, ordered)));
        }
        if self.sessions.doubt(source.store, doubt) {
            self.sessions.drop_session(source.store);
            return self.ask(source, session, true);
        }
        Verdict::Taken
    }

    /// Drops a store's session after the store has disconnected from the voter that forwarded its reports.
    pub fn gone(&mut self, source: Source, session: u64) {
        self.sessions.gone(source, session);
    }

    fn ask(&mut self, source: Source, session: u64, again: bool) -> Verdict {
        if self.sessions.ask(source, session, again) { Verdict::Restart } else { Verdict::Ignored }
    }

    fn enqueue(&mut self, name: LogName) {
        if let Some(log) = self.logs.get_mut(&name)
            && !log.queued
        {
            log.queued = true;
            self.queue.push_back(name);
        }
    }

    /// Requeues the logs that were waiting for a topic or a predecessor. Call it after entries have been
    /// applied.
    pub fn advanced(&mut self) {
        for log in std::mem::take(&mut self.blocked) {
            self.enqueue(log);
        }
    }

    /// Returns the next assignment, or `None` if no record can be ordered or the event history is full.
    /// `time` is called only if there is an assignment.
    pub fn assign(
        &mut self,
        state: &State,
        map_version: u64,
        time: impl FnOnce() -> Option<EntryTime>,
    ) -> Option<Proposal> {
        if state.history().runs() >= FACT_RUNS_MAX {
            return None;
        }
        let mut parts = Vec::new();
        let mut upto = Vec::new();
        let mut budget = ASSIGNMENT_RUNS_MAX;
        while budget > 0
            && let Some(name) = self.queue.pop_front()
        {
            let Some((part, end)) = self.part(state, name, budget.min(PART_RUNS_MAX)) else { continue };
            budget -= part.runs.len().clamp(1, budget);
            parts.push(part);
            upto.push((name, end));
        }
        if parts.is_empty() {
            return None;
        }
        let facts_trim = self.take_trim(state).unwrap_or(0);
        let assignment = Assignment { map_version, time: time(), facts_trim, logs: parts };
        Some(self.proposal(Entry::Assign(assignment), InFlight::Assignment(upto)))
    }

    /// Returns the part that orders one log's next records, and the part's exclusive end.
    fn part(&mut self, state: &State, name: LogName, runs_max: usize) -> Option<(LogPart, u64)> {
        let Some(ordered) = state.logs().ordered(&name) else {
            self.logs.remove(&name);
            return None;
        };
        let log = self.logs.get_mut(&name)?;
        log.queued = false;
        log.runs.drop_below(ordered);
        let from = log.proposed.max(ordered);
        let upto = self.replicas.reached_by_two(name.bucket, |store| self.sessions.held(store, &name));
        if upto <= from || log.refused == Some(from) {
            return None;
        }
        let before = before(&name, log.predecessor)?;
        let (reference, is_open) = reference(state, name, log.predecessor);
        if !state.logs().may_begin(&name, before) {
            self.blocked.insert(name);
            let open = !is_open && !std::mem::replace(&mut log.opening, true);
            return open.then_some((LogPart { log: reference, from, runs: Vec::new() }, from));
        }
        let known = log.runs.between(from, upto, runs_max);
        let topic_known = |run: &&Run| state.topics().standing(run.topic) != Standing::Unknown;
        let known_topics = known.iter().take_while(topic_known).count();
        if known_topics < known.len() {
            self.blocked.insert(name);
        }
        let last = known[..known_topics].last()?;
        let runs = part_runs(state, log.before(state, &name, from), &known[..known_topics]);
        log.proposed = from + runs.iter().map(|run| run.count).sum::<u64>();
        let end = log.proposed;
        log.last = Some((end, Run { count: 1, ..last.without(last.count - 1) }));
        if runs.len() == runs_max {
            self.enqueue(name);
        }
        Some((LogPart { log: reference, from, runs }, end))
    }

    fn proposal(&mut self, entry: Entry, what: InFlight) -> Proposal {
        self.last_id += 1;
        let id = ProposalId(self.last_id);
        self.in_flight.insert(id, what);
        Proposal { id, entry }
    }

    /// Handles the outcome of a proposal. `applied` is `false` if it failed or its outcome is unknown.
    ///
    /// Records that `state` does not show as ordered are proposed again. That is harmless even if the first
    /// proposal commits later.
    pub fn completed(&mut self, state: &State, id: ProposalId, applied: bool) {
        if !applied {
            // The proposal may have carried an event trim, which must be proposed again too.
            self.trim_proposed = 0;
        }
        match self.in_flight.remove(&id) {
            Some(InFlight::Assignment(logs)) => {
                logs.into_iter().for_each(|(name, upto)| self.log_completed(state, name, upto, applied));
            }
            Some(
                InFlight::Boots(_)
                | InFlight::Closing
                | InFlight::Forgetting
                | InFlight::Trim
                | InFlight::Fence(_),
            )
            | None => {}
        }
    }

    fn log_completed(&mut self, state: &State, name: LogName, upto: u64, applied: bool) {
        let Some(ordered) = state.logs().ordered(&name) else {
            self.logs.remove(&name);
            return;
        };
        let Some(log) = self.logs.get_mut(&name) else { return };
        let was_refused = log.refused.is_some();
        if ordered >= upto {
            (log.refused, log.retried) = (None, None);
        } else {
            // This proposal or an earlier one was lost, so retry from the ordered end. If the retry is
            // rejected too, wait for the next digest.
            log.proposed = 0;
            match log.retried {
                Some(from) if applied && from == ordered => log.refused = Some(ordered),
                _ => log.retried = Some(ordered),
            }
        }
        if ordered < upto || was_refused {
            self.enqueue(name);
        }
    }
}

impl Log {
    /// Returns the record just before `from`, if it is the last one proposed or the last one ordered.
    fn before(&self, state: &State, name: &LogName, from: u64) -> Option<Run> {
        let proposed = self.last.filter(|(end, _)| *end == from).map(|(_, run)| run);
        let ordered = || state.logs().named(name).filter(|open| open.ordered == from)?.last;
        proposed.or_else(ordered)
    }
}

/// Converts runs to their form in an entry. The first becomes a continuation if it continues the previous
/// record.
fn part_runs(state: &State, before: Option<Run>, runs: &[Run]) -> Vec<PartRun> {
    let mut parts: Vec<PartRun> =
        runs.iter().map(|run| PartRun { kind: kind(state, run), count: run.count }).collect();
    if let (Some(before), Some(first), Some(part)) = (before, runs.first(), parts.first_mut())
        && before.continues_with(first)
    {
        part.kind = Kind::AsBefore;
    }
    parts
}

fn kind(state: &State, run: &Run) -> Kind {
    let topic_counter = run.topic.counter();
    let Some(produced) = run.produced else { return Kind::Topic(topic_counter) };
    let number = state.producers().number(run.topic, &produced.producer);
    let producer = number.map_or(ProducerReference::Id(produced.producer), ProducerReference::Number);
    Kind::Produced { topic_counter, producer, sequence: produced.sequence }
}

/// Returns the leading runs of a report that belong to the log's bucket and end within its durable end.
fn within(report: &LogReport, name: LogName) -> &[Run] {
    let mut at = report.from;
    let fit = report.runs.iter().take_while(|run| {
        at = at.saturating_add(run.count);
        run.topic.bucket() == name.bucket && at <= report.held
    });
    let fit = fit.count();
    &report.runs[..fit]
}

/// Returns the reference to use for a log in an entry, and whether the log is already open with a known
/// dependency.
fn reference(state: &State, name: LogName, predecessor: Option<Predecessor>) -> (LogReference, bool) {
    match state.logs().number(&name) {
        Some(number) if state.logs().get(number).is_some_and(|log| log.before != Before::Unknown) => {
            (LogReference::Number(number), true)
        }
        _ => (LogReference::Name { name, predecessor }, false),
    }
}

mod duties;
#[cfg(test)]
mod tests;
mod trims;
