//! Decides what an ordering group's leader proposes.
//!
//! The leader assigns IDs to records that are durable in two datacenters. It also ends incarnations, closes
//! logs, drops old events, forgets producers and trims messages.
//!
//! All state here is soft, and a new leader starts empty. The group's state validates each entry when it is
//! applied, so stale and repeated proposals are harmless.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use trunkline_types::limits::{
    ASSIGNMENT_RUNS_MAX, EVENT_RUNS_KEPT, EVENT_RUNS_MAX, OPEN_LOGS_PER_GROUP_MAX, PEER_NUMBER_MAX,
};
use trunkline_types::{LogId, NodeId, TopicId};

use super::commit_time::EntryTime;
use super::entry::{
    Assignment, Entry, LogPart, LogReference, PartRun, Predecessor, ProducerReference, RunKind,
};
use super::logs::{LogDependency, dependency_of};
use super::replicas::Replicas;
use super::runs::ReportedRuns;
pub use super::runs::Run;
pub use super::sessions::{ReportSource, StoreProgress, TopicProgress};
use super::sessions::{SessionMatch, Sessions};
use super::state::GroupState;
use super::topics::TopicStatus;
use trims::TrimState;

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
    pub log: LogId,
    /// The preceding log, unless this is the incarnation's first for the bucket and lane.
    pub predecessor: Option<Predecessor>,
    /// The sequence at which `runs` starts.
    pub from: u64,
    /// The exclusive end of the store's durable records. It replaces the previous value. 0 removes the log
    /// from the session.
    pub durable_end: u64,
    /// The topics and producers of consecutive records. They may end before `durable_end`.
    pub runs: Vec<Run>,
}

/// The leader's decision on a report, progress report or digest from a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportOutcome {
    /// The leader has recorded the message.
    Accepted,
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
struct PendingLog {
    runs: ReportedRuns,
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
    retried_from: Option<u64>,
    /// The sequence at which a retry was committed but rejected. The leader waits for the next digest or map
    /// before it tries again.
    rejected_at: Option<u64>,
}

/// The kind of a proposal that is in flight.
#[derive(Clone, Debug)]
enum InFlight {
    Assignment(Vec<(LogId, u64)>),
    EndIncarnations(NodeId),
    CloseLogs,
    Trim,
    ForgetProducers,
    Fence(NodeId),
}

/// The leader's soft state for one leadership. It collects reports from stores and produces proposals.
#[derive(Clone, Debug)]
pub struct Leader {
    replicas: Replicas,
    sessions: Sessions,
    logs: BTreeMap<LogId, PendingLog>,
    /// A round-robin queue of the logs that may have records to assign. Each log appears at most once.
    queue: VecDeque<LogId>,
    /// Logs that wait for a topic's creation or for their predecessor.
    blocked: BTreeSet<LogId>,
    in_flight: BTreeMap<ProposalId, InFlight>,
    last_id: u64,
    /// The index up to which events may be dropped from the history.
    events_trim: u64,
    events_trim_proposed: u64,
    event_runs_kept: usize,
    trims: TrimState,
    /// The last (topic, producer number) that was checked for expiry.
    producer_cursor: (TopicId, u32),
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
            events_trim: 0,
            events_trim_proposed: 0,
            event_runs_kept: EVENT_RUNS_KEPT,
            trims: TrimState::default(),
            producer_cursor: (TopicId(0), 0),
        }
    }

    /// Sets the number of event runs to retain for lagging stores after the events are durable in two
    /// datacenters.
    #[must_use]
    pub fn with_event_runs_kept(self, event_runs_kept: usize) -> Self {
        Self { event_runs_kept, ..self }
    }

    /// Updates the replicas after a map change. Rejected assignments are retried, because the old map may
    /// have caused the rejection.
    pub fn set_replicas(&mut self, replicas: Replicas) {
        self.replicas = replicas;
        self.logs.values_mut().for_each(|log| (log.rejected_at, log.retried_from) = (None, None));
        let all: Vec<LogId> = self.logs.keys().copied().collect();
        all.into_iter().for_each(|log| self.enqueue(log));
    }

    /// Returns `true` if [`Leader::assign`] has logs to examine.
    pub fn has_queued_logs(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the number of proposals that have not completed.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Records a store's report and queues its logs for assignment.
    pub fn report(&mut self, state: &GroupState, source: ReportSource, report: Report) -> ReportOutcome {
        if !self.replicas.contains(source.store) {
            return ReportOutcome::Ignored;
        }
        match self.sessions.admit(source, report.session, report.first) {
            SessionMatch::Live => {}
            SessionMatch::Stale => return ReportOutcome::Ignored,
            SessionMatch::Unknown => return self.request_restart(source, report.session, false),
        }
        for log in report.logs {
            self.log_report(state, source.store, log);
        }
        ReportOutcome::Accepted
    }

    fn log_report(&mut self, state: &GroupState, store: NodeId, report: LogReport) {
        let log_id = report.log;
        self.sessions.set_durable_end(store, log_id, report.durable_end);
        let Some(ordered) = state.logs().ordered(&log_id) else {
            self.logs.remove(&log_id);
            return;
        };
        let is_valid = state.layout().owns(log_id.bucket)
            && dependency_of(&log_id, report.predecessor).is_some()
            && (1..=PEER_NUMBER_MAX).contains(&report.durable_end);
        if !is_valid || (self.logs.len() >= OPEN_LOGS_PER_GROUP_MAX && !self.logs.contains_key(&log_id)) {
            return;
        }
        let log = self.logs.entry(log_id).or_default();
        log.predecessor = report.predecessor;
        log.runs.drop_below(ordered);
        log.runs.add(report.from, valid_runs(&report, log_id));
        log.runs.drop_below(ordered);
        self.enqueue(log_id);
    }

    /// Records a store's once-per-second progress report.
    /// Records a store's once-per-second progress report.
    pub fn progress(&mut self, source: ReportSource, progress: StoreProgress) -> ReportOutcome {
        let is_replica = self.replicas.contains(source.store);
        if is_replica && self.sessions.record_progress(source, progress) {
            ReportOutcome::Accepted
        } else {
            ReportOutcome::Ignored
        }
    }

    /// Returns the number of (store, closed log) pairs for which the store reports missing records.
    pub fn incomplete_logs(&self) -> usize {
        self.sessions.incomplete_logs()
    }

    /// Compares a store's once-per-second digest with the leader's view of the session, and requeues the
    /// session's unordered logs.
    ///
    /// Returns `Restart` if the digests differ, or if the runs for the same next record are missing at two
    /// digests in a row.
    pub fn digest(
        &mut self,
        state: &GroupState,
        source: ReportSource,
        session: u64,
        digest: u64,
    ) -> ReportOutcome {
        if !self.replicas.contains(source.store) {
            return ReportOutcome::Ignored;
        }
        match self.sessions.check_digest(source, session, digest) {
            SessionMatch::Live => {}
            SessionMatch::Stale => return ReportOutcome::Ignored,
            SessionMatch::Unknown => return self.request_restart(source, session, true),
        }
        let mut missing_runs = None;
        let reported: Vec<(LogId, u64)> = self.sessions.logs(source.store).collect();
        for (log_id, durable_end) in reported {
            let Some(ordered) = state.logs().ordered(&log_id) else {
                self.logs.remove(&log_id);
                continue;
            };
            if durable_end <= ordered {
                continue;
            }
            if let Some(log) = self.logs.get_mut(&log_id) {
                (log.rejected_at, log.retried_from) = (None, None);
                log.opening = false;
                if log.runs.covers(ordered) {
                    self.enqueue(log_id);
                    continue;
                }
            }
            missing_runs = missing_runs.or(Some((log_id, ordered)));
        }
        if self.sessions.record_missing_runs(source.store, missing_runs) {
            self.sessions.drop_session(source.store);
            return self.request_restart(source, session, true);
        }
        ReportOutcome::Accepted
    }

    /// Drops a store's session after the store has disconnected from the voter that forwarded its reports.
    pub fn disconnected(&mut self, source: ReportSource, session: u64) {
        self.sessions.disconnected(source, session);
    }

    fn request_restart(&mut self, source: ReportSource, session: u64, force: bool) -> ReportOutcome {
        if self.sessions.request_restart(source, session, force) {
            ReportOutcome::Restart
        } else {
            ReportOutcome::Ignored
        }
    }

    fn enqueue(&mut self, log_id: LogId) {
        if let Some(log) = self.logs.get_mut(&log_id)
            && !log.queued
        {
            log.queued = true;
            self.queue.push_back(log_id);
        }
    }

    /// Requeues the logs that were waiting for a topic or a predecessor. Call it after entries have been
    /// applied.
    pub fn state_advanced(&mut self) {
        for log in std::mem::take(&mut self.blocked) {
            self.enqueue(log);
        }
    }

    /// Returns the next assignment, or `None` if no record can be ordered or the event history is full.
    /// `time` is called only if there is an assignment.
    pub fn assign(
        &mut self,
        state: &GroupState,
        map_version: u64,
        time: impl FnOnce() -> Option<EntryTime>,
    ) -> Option<Proposal> {
        if state.history().runs() >= EVENT_RUNS_MAX {
            return None;
        }
        let mut parts = Vec::new();
        let mut upto = Vec::new();
        let mut budget = ASSIGNMENT_RUNS_MAX;
        while budget > 0
            && let Some(log_id) = self.queue.pop_front()
        {
            let Some((part, end)) = self.next_part(state, log_id, budget.min(PART_RUNS_MAX)) else {
                continue;
            };
            budget -= part.runs.len().clamp(1, budget);
            parts.push(part);
            upto.push((log_id, end));
        }
        if parts.is_empty() {
            return None;
        }
        let events_trim = self.take_events_trim(state).unwrap_or(0);
        let assignment = Assignment { map_version, time: time(), events_trim, logs: parts };
        Some(self.proposal(Entry::Assign(assignment), InFlight::Assignment(upto)))
    }

    /// Returns the part that orders one log's next records, and the part's exclusive end.
    fn next_part(&mut self, state: &GroupState, log_id: LogId, runs_max: usize) -> Option<(LogPart, u64)> {
        let Some(ordered) = state.logs().ordered(&log_id) else {
            self.logs.remove(&log_id);
            return None;
        };
        let log = self.logs.get_mut(&log_id)?;
        log.queued = false;
        log.runs.drop_below(ordered);
        let from = log.proposed.max(ordered);
        let upto =
            self.replicas.reached_by_two(log_id.bucket, |store| self.sessions.durable_end(store, &log_id));
        if upto <= from || log.rejected_at == Some(from) {
            return None;
        }
        let dependency = dependency_of(&log_id, log.predecessor)?;
        let (reference, is_open) = reference(state, log_id, log.predecessor);
        if !state.logs().may_order(&log_id, dependency) {
            self.blocked.insert(log_id);
            let open = !is_open && !std::mem::replace(&mut log.opening, true);
            return open.then_some((LogPart { log: reference, from, runs: Vec::new() }, from));
        }
        let reported = log.runs.between(from, upto, runs_max);
        let topic_known = |run: &&Run| state.topics().status(run.topic) != TopicStatus::Unknown;
        let known_topics = reported.iter().take_while(topic_known).count();
        if known_topics < reported.len() {
            self.blocked.insert(log_id);
        }
        let last = reported[..known_topics].last()?;
        let runs = part_runs(state, log.previous_record(state, &log_id, from), &reported[..known_topics]);
        log.proposed = from + runs.iter().map(|run| run.count).sum::<u64>();
        let end = log.proposed;
        log.last = Some((end, Run { count: 1, ..last.skip(last.count - 1) }));
        if runs.len() == runs_max {
            self.enqueue(log_id);
        }
        Some((LogPart { log: reference, from, runs }, end))
    }

    fn proposal(&mut self, entry: Entry, kind: InFlight) -> Proposal {
        self.last_id += 1;
        let id = ProposalId(self.last_id);
        self.in_flight.insert(id, kind);
        Proposal { id, entry }
    }

    /// Handles the outcome of a proposal. `applied` is `false` if it failed or its outcome is unknown.
    ///
    /// Records that `state` does not show as ordered are proposed again. That is harmless even if the first
    /// proposal commits later.
    pub fn completed(&mut self, state: &GroupState, id: ProposalId, applied: bool) {
        if !applied {
            // The proposal may have carried an event trim, which must be proposed again too.
            self.events_trim_proposed = 0;
        }
        match self.in_flight.remove(&id) {
            Some(InFlight::Assignment(logs)) => {
                logs.into_iter().for_each(|(log_id, upto)| self.log_completed(state, log_id, upto, applied));
            }
            Some(
                InFlight::EndIncarnations(_)
                | InFlight::CloseLogs
                | InFlight::ForgetProducers
                | InFlight::Trim
                | InFlight::Fence(_),
            )
            | None => {}
        }
    }

    fn log_completed(&mut self, state: &GroupState, log_id: LogId, upto: u64, applied: bool) {
        let Some(ordered) = state.logs().ordered(&log_id) else {
            self.logs.remove(&log_id);
            return;
        };
        let Some(log) = self.logs.get_mut(&log_id) else { return };
        let was_rejected = log.rejected_at.is_some();
        if ordered >= upto {
            (log.rejected_at, log.retried_from) = (None, None);
        } else {
            // This proposal or an earlier one was lost, so retry from the ordered end. If the retry is
            // rejected too, wait for the next digest.
            log.proposed = 0;
            match log.retried_from {
                Some(from) if applied && from == ordered => log.rejected_at = Some(ordered),
                _ => log.retried_from = Some(ordered),
            }
        }
        if ordered < upto || was_rejected {
            self.enqueue(log_id);
        }
    }
}

impl PendingLog {
    /// Returns the record just before `from`, if it is the last one proposed or the last one ordered.
    fn previous_record(&self, state: &GroupState, log_id: &LogId, from: u64) -> Option<Run> {
        let proposed = self.last.filter(|(end, _)| *end == from).map(|(_, run)| run);
        let ordered = || state.logs().find(log_id).filter(|open| open.ordered == from)?.last;
        proposed.or_else(ordered)
    }
}

/// Converts runs to their form in an entry. The first becomes a continuation if it continues the previous
/// record.
fn part_runs(state: &GroupState, previous: Option<Run>, runs: &[Run]) -> Vec<PartRun> {
    let mut parts: Vec<PartRun> =
        runs.iter().map(|run| PartRun { kind: run_kind(state, run), count: run.count }).collect();
    if let (Some(previous), Some(first), Some(part)) = (previous, runs.first(), parts.first_mut())
        && previous.continues_with(first)
    {
        part.kind = RunKind::Continuation;
    }
    parts
}

fn run_kind(state: &GroupState, run: &Run) -> RunKind {
    let topic_counter = run.topic.counter();
    let Some(producer_seq) = run.producer_seq else { return RunKind::Topic(topic_counter) };
    let number = state.producers().number(run.topic, &producer_seq.producer);
    let producer = number.map_or(ProducerReference::Id(producer_seq.producer), ProducerReference::Number);
    RunKind::WithProducer { topic_counter, producer, sequence: producer_seq.sequence }
}

/// Returns the leading runs of a report that belong to the log's bucket and end within its durable end.
fn valid_runs(report: &LogReport, log_id: LogId) -> &[Run] {
    let mut at = report.from;
    let fit = report.runs.iter().take_while(|run| {
        at = at.saturating_add(run.count);
        run.topic.bucket() == log_id.bucket && at <= report.durable_end
    });
    let fit = fit.count();
    &report.runs[..fit]
}

/// Returns the reference to use for a log in an entry, and whether the log is already open with a known
/// dependency.
fn reference(state: &GroupState, log_id: LogId, predecessor: Option<Predecessor>) -> (LogReference, bool) {
    match state.logs().number(&log_id) {
        Some(number)
            if state.logs().get(number).is_some_and(|log| log.dependency != LogDependency::Unknown) =>
        {
            (LogReference::Number(number), true)
        }
        _ => (LogReference::Id { log_id, predecessor }, false),
    }
}

mod periodic_tasks;
#[cfg(test)]
mod tests;
mod trims;
