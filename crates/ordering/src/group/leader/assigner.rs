//! Decides which records get message IDs next: those that are durable in two datacenters, taken from the
//! reported logs in rotation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use trunkline_types::limits::{BATCH_MESSAGES_MAX, PEER_NUMBER_MAX};
use trunkline_types::{LogId, LogPrefix, NodeId, Sequence};

use super::dependencies::Dependencies;
use super::reported_runs::ReportedRuns;
use super::sessions::Sessions;
use crate::group::assignment::{LogPart, LogReference, PartRun, ProducerReference, RunKind};
use crate::group::logs::{LogDependency, dependency_of};
use crate::group::replicas::Replicas;
use crate::group::report::{Dependency, LogReport, Predecessor, Run};
use crate::group::state::GroupState;
use crate::group::topics::TopicStatus;
use crate::limits::{ASSIGNMENT_RUNS_MAX, OPEN_LOGS_PER_GROUP_MAX, REPORT_RUNS_PER_LOG_MAX};

/// Maximum number of runs that one log adds to an assignment before the next log's turn, so that a backlog
/// does not delay other logs.
const PART_RUNS_MAX: usize = 1_024;

// The leader waits for all runs of a batch, so they must fit into the reports and into one part.
const _: () = assert!(BATCH_MESSAGES_MAX <= PART_RUNS_MAX && PART_RUNS_MAX <= REPORT_RUNS_PER_LOG_MAX);

/// The leader's state for one reported log.
#[derive(Clone, Debug, Default)]
struct PendingLog {
    runs: ReportedRuns,
    dependencies: Dependencies,
    predecessor: Option<Predecessor>,
    /// Whether a store has reported the log without records, which requests that the group open it.
    is_reported_empty: bool,
    /// The exclusive end of the records proposed in this leadership. It is at most the ordered end when
    /// nothing is in flight.
    proposed: Sequence,
    /// The end of the last proposal, and its last record.
    last: Option<(Sequence, Run)>,
    /// Whether an empty part has been proposed to open the log while it waits for its predecessor.
    opening: bool,
    queued: bool,
    /// The sequence from which the log was proposed again after a lost proposal.
    retried_from: Option<Sequence>,
    /// The sequence at which a retry was committed but rejected. The leader waits for the next digest or map
    /// before it tries again.
    rejected_at: Option<Sequence>,
}

/// The records that stores have reported and that are not ordered yet, and how far they have been proposed.
#[derive(Clone, Debug, Default)]
pub(super) struct Assigner {
    logs: BTreeMap<LogId, PendingLog>,
    /// A round-robin queue of the logs that may have records to assign. Each log appears at most once.
    queue: VecDeque<LogId>,
    /// Logs that wait for a topic's creation, for their predecessor, or for a dependency.
    blocked: BTreeSet<LogId>,
    /// The number of parts with pushed records, by the writer of their log.
    parts_by_writer: BTreeMap<NodeId, u64>,
}

impl Assigner {
    pub(super) fn has_queued_logs(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the reported runs that cover `from..upto` of a log, stopping at the first gap.
    pub(super) fn reported_runs(&self, log_id: &LogId, from: Sequence, upto: Sequence) -> Vec<Run> {
        self.logs.get(log_id).map(|log| log.runs.between(from, upto, usize::MAX)).unwrap_or_default()
    }

    /// Records the runs that a store has reported for one log, and queues the log.
    pub(super) fn report(&mut self, state: &GroupState, report: &LogReport) {
        let log_id = report.log;
        let Some(ordered) = self.ordered_end(state, &log_id) else { return };
        let is_valid = state.layout().owns(log_id.bucket)
            && dependency_of(&log_id, report.predecessor).is_some()
            && (1..=PEER_NUMBER_MAX).contains(&report.durable_end.0);
        if !is_valid || (self.logs.len() >= OPEN_LOGS_PER_GROUP_MAX && !self.logs.contains_key(&log_id)) {
            return;
        }
        let log = self.logs.entry(log_id).or_default();
        log.predecessor = report.predecessor;
        log.is_reported_empty |= report.durable_end == Sequence::FIRST;
        log.runs.drop_below(ordered);
        log.runs.add(report.from, valid_runs(report, log_id));
        log.runs.drop_below(ordered);
        log.dependencies.add(&report.dependencies);
        log.dependencies.drop_below(ordered);
        self.enqueue(log_id);
    }

    /// Queues the logs that have been waiting for records that no store has. Call it when a digest has confirmed the
    /// session of `store`.
    pub(super) fn drop_lost_dependencies(&mut self, store: NodeId, replicas: &Replicas, sessions: &Sessions) {
        let mut released = Vec::new();
        for (log_id, log) in &mut self.logs {
            if log.dependencies.drop_lost(log_id, store, replicas, sessions) {
                released.push(*log_id);
            }
        }
        released.into_iter().for_each(|log_id| self.enqueue(log_id));
    }

    /// Queues all logs again, including those whose assignments were rejected.
    pub(super) fn retry_all(&mut self) {
        self.logs.values_mut().for_each(|log| (log.rejected_at, log.retried_from) = (None, None));
        let all: Vec<LogId> = self.logs.keys().copied().collect();
        all.into_iter().for_each(|log| self.enqueue(log));
    }

    /// Queues again the logs of which a store has unordered records. `durable_ends` lists the store's logs.
    ///
    /// Returns the first such log, with its first unordered sequence, for which the reported runs do not describe
    /// the whole batch of that record.
    pub(super) fn retry_unordered(
        &mut self,
        state: &GroupState,
        durable_ends: impl Iterator<Item = (LogId, Sequence)>,
    ) -> Option<(LogId, Sequence)> {
        let mut missing_runs = None;
        for (log_id, durable_end) in durable_ends {
            let Some(ordered) = self.ordered_end(state, &log_id) else { continue };
            if durable_end <= ordered {
                continue;
            }
            if let Some(log) = self.logs.get_mut(&log_id) {
                (log.rejected_at, log.retried_from) = (None, None);
                log.opening = false;
                if !whole_batches(&log.runs.between(ordered, Sequence::MAX, PART_RUNS_MAX)).is_empty() {
                    self.enqueue(log_id);
                    continue;
                }
            }
            missing_runs = missing_runs.or(Some((log_id, ordered)));
        }
        missing_runs
    }

    /// Queues the logs that were waiting for a topic, a predecessor or a dependency.
    pub(super) fn unblock(&mut self) {
        for log in std::mem::take(&mut self.blocked) {
            self.enqueue(log);
        }
    }

    /// Returns the parts of the next assignment, and the exclusive end up to which it orders each log.
    /// `orderable_end` returns the end below which a log's records are durable in two datacenters.
    pub(super) fn next_parts(
        &mut self,
        state: &GroupState,
        orderable_end: impl Fn(&LogId) -> Sequence,
    ) -> (Vec<LogPart>, Vec<(LogId, Sequence)>) {
        let (mut parts, mut ends) = (Vec::new(), Vec::new());
        let mut budget = ASSIGNMENT_RUNS_MAX;
        while budget >= PART_RUNS_MAX
            && let Some(log_id) = self.queue.pop_front()
        {
            let Some((part, end)) = self.next_part(state, log_id, orderable_end(&log_id)) else { continue };
            budget = budget.saturating_sub(part.runs.len().max(1) + part.after.len());
            self.enqueue_dependents(&log_id);
            parts.push(part);
            ends.push((log_id, end));
        }
        (parts, ends)
    }

    /// Returns empty parts that open the reported logs that are empty or of ended incarnations, unless the group knows them.
    pub(super) fn parts_opening_ended(&self, state: &GroupState) -> impl Iterator<Item = LogPart> {
        let logs = state.logs();
        let is_unknown = |log_id| logs.number(log_id).is_none() && !logs.is_closed(log_id);
        let ended = self
            .logs
            .iter()
            .filter(|(log_id, log)| log.is_reported_empty || logs.incarnation_ended_at(log_id).is_some());
        ended.filter(move |(log_id, _)| is_unknown(log_id)).map(|(&log_id, log)| LogPart {
            log: LogReference::Id { log_id, predecessor: log.predecessor },
            from: Sequence::FIRST,
            runs: Vec::new(),
            after: Vec::new(),
        })
    }

    /// See [`Leader::take_parts_by_writer`](super::Leader::take_parts_by_writer).
    pub(super) fn take_parts_by_writer(&mut self) -> BTreeMap<NodeId, u64> {
        std::mem::take(&mut self.parts_by_writer)
    }

    /// Returns the part that orders one log's next records below `upto`, and the part's exclusive end.
    fn next_part(
        &mut self,
        state: &GroupState,
        log_id: LogId,
        upto: Sequence,
    ) -> Option<(LogPart, Sequence)> {
        let ordered = self.ordered_end(state, &log_id)?;
        let log = self.logs.get_mut(&log_id)?;
        log.queued = false;
        log.runs.drop_below(ordered);
        log.dependencies.drop_below(ordered);
        let from = log.proposed.max(ordered);
        if upto <= from || log.rejected_at == Some(from) {
            return None;
        }
        let dependency = dependency_of(&log_id, log.predecessor)?;
        let (reference, is_open) = reference(state, log_id, log.predecessor);
        if !state.logs().may_order(&log_id, dependency) {
            self.blocked.insert(log_id);
            let open = !is_open && !std::mem::replace(&mut log.opening, true);
            let part = LogPart { log: reference, from, runs: Vec::new(), after: Vec::new() };
            return open.then_some((part, from));
        }
        let after = self.proposed_dependencies(state, log_id, from)?;
        let log = self.logs.get_mut(&log_id)?;
        // Only the first batch of a part can have dependencies.
        let next_dependent = log.dependencies.next_unmet(state.logs(), from).filter(|batch| *batch < upto);
        let reported = log.runs.between(from, next_dependent.unwrap_or(upto), PART_RUNS_MAX);
        let is_full = reported.len() == PART_RUNS_MAX;
        let reported = whole_batches(&reported);
        let topic_known = |run: &&Run| state.topics().status(run.topic) != TopicStatus::Unknown;
        let known_topics = reported.iter().take_while(topic_known).count();
        if known_topics < reported.len() {
            self.blocked.insert(log_id);
        }
        let last_run = reported[..known_topics].last()?;
        let runs = part_runs(state, log.previous_record(state, &log_id, from), &reported[..known_topics]);
        log.proposed = from + runs.iter().map(|run| run.count).sum::<u64>();
        let end = log.proposed;
        log.last = Some((end, last_run.last()));
        if reported[..known_topics].iter().any(is_pushed) {
            *self.parts_by_writer.entry(log_id.node).or_default() += 1;
        }
        if is_full || next_dependent == Some(end) {
            self.enqueue(log_id);
        }
        Some((LogPart { log: reference, from, runs, after }, end))
    }

    /// Returns the unordered records that must precede the batch at `batch`, if all of them have been proposed. Otherwise
    /// blocks the log.
    ///
    /// Waiting until they are committed would cost a round trip per batch while two primaries take turns in a partition.
    fn proposed_dependencies(
        &mut self,
        state: &GroupState,
        log_id: LogId,
        batch: Sequence,
    ) -> Option<Vec<LogPrefix>> {
        let unmet = self.logs.get(&log_id)?.dependencies.unmet(state.logs(), batch);
        let is_proposed =
            |awaited: &LogPrefix| self.logs.get(&awaited.log).is_some_and(|log| log.proposed >= awaited.end);
        let blocking = unmet.iter().copied().find(|awaited| !is_proposed(awaited));
        let dependencies = &mut self.logs.get_mut(&log_id)?.dependencies;
        dependencies.set_blocking(blocking.map(|awaited| Dependency { batch, awaited }));
        if blocking.is_some() {
            self.blocked.insert(log_id);
            return None;
        }
        Some(unmet)
    }

    /// Queues the logs that are blocked by records of `proposed`.
    fn enqueue_dependents(&mut self, proposed: &LogId) {
        let is_dependent = |log_id: &&LogId| {
            self.logs.get(*log_id).is_some_and(|log| log.dependencies.is_blocked_by(proposed))
        };
        let dependents: Vec<LogId> =
            self.blocked.range(LogId::all_of(proposed.bucket)).filter(is_dependent).copied().collect();
        dependents.into_iter().for_each(|log_id| self.enqueue(log_id));
    }

    /// Handles the outcome of an assignment that should have ordered a log up to `upto`. `applied` is `false`
    /// if the proposal failed or its outcome is unknown.
    pub(super) fn completed(&mut self, state: &GroupState, log_id: LogId, upto: Sequence, applied: bool) {
        let Some(ordered) = self.ordered_end(state, &log_id) else { return };
        let Some(log) = self.logs.get_mut(&log_id) else { return };
        let was_rejected = log.rejected_at.is_some();
        if ordered >= upto {
            (log.rejected_at, log.retried_from) = (None, None);
        } else {
            // This proposal or an earlier one was lost, so retry from the ordered end. If the retry is
            // rejected too, wait for the next digest.
            log.proposed = Sequence::default();
            match log.retried_from {
                Some(from) if applied && from == ordered => log.rejected_at = Some(ordered),
                _ => log.retried_from = Some(ordered),
            }
        }
        if ordered < upto || was_rejected {
            self.enqueue(log_id);
        }
    }

    /// Returns the log's first unordered sequence. If the log is closed, drops its state and returns `None`.
    fn ordered_end(&mut self, state: &GroupState, log_id: &LogId) -> Option<Sequence> {
        let ordered = state.logs().first_unordered(log_id);
        if ordered.is_none() {
            self.logs.remove(log_id);
        }
        ordered
    }

    fn enqueue(&mut self, log_id: LogId) {
        if let Some(log) = self.logs.get_mut(&log_id)
            && !log.queued
        {
            log.queued = true;
            self.queue.push_back(log_id);
        }
    }

    #[cfg(test)]
    pub(super) fn log_ids(&self) -> Vec<LogId> {
        self.logs.keys().copied().collect()
    }
}

impl PendingLog {
    /// Returns the record just before `from`, if it is the last one proposed or the last one ordered.
    fn previous_record(&self, state: &GroupState, log_id: &LogId, from: Sequence) -> Option<Run> {
        let proposed = self.last.filter(|(end, _)| *end == from).map(|(_, run)| run);
        let ordered = || state.logs().find(log_id).filter(|open| open.first_unordered == from)?.last;
        proposed.or_else(ordered)
    }
}

/// Returns whether a client has pushed the records of `run`.
fn is_pushed(run: &Run) -> bool {
    run.producer_seq.is_none_or(|producer_seq| !producer_seq.producer.is_reserved())
}

/// Returns the leading runs that form whole batches. `runs` starts with a batch.
///
/// **Invariant** (I11): a part never ends inside a batch. A durable end is the end of a batch, but a limit on runs can
/// cut one, here or in a store.
fn whole_batches(runs: &[Run]) -> &[Run] {
    match runs.iter().rposition(|run| !run.batch_continues) {
        Some(last) => &runs[..=last],
        // No valid batch has this many runs. Waiting for its end would block the log forever.
        None if runs.len() >= PART_RUNS_MAX => runs,
        None => &[],
    }
}

/// Converts runs to their form in an entry. The first becomes a continuation if it continues the previous
/// record.
fn part_runs(state: &GroupState, previous: Option<Run>, runs: &[Run]) -> Vec<PartRun> {
    let part_run = |run: &Run| PartRun {
        kind: run_kind(state, run),
        count: run.count,
        batch_continues: run.batch_continues,
        seen_below: run.seen_below,
    };
    let mut parts: Vec<PartRun> = runs.iter().map(part_run).collect();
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
    // The numbers of transactional producers are reused.
    let number = number.filter(|_| !producer_seq.producer.is_transactional());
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
