//! Decides what an ordering group's leader proposes.
//!
//! [`Leader`] passes the stores' messages to its parts, and turns their decisions into proposals:
//!
//! | part | responsibility |
//! |---|---|
//! | [`sessions`] | what each store has reported |
//! | [`assigner`] | which records get message IDs next |
//! | [`trims`] | which messages have expired |
//! | [`uploads`] | which messages may be archived |
//! | [`ProducerExpiry`] | which producers to forget |
//! | [`HistoryTrimmer`] | which order events to drop |
//! | [`InFlight`] | the proposals in flight |
//!
//! None of this state is replicated, and a new leader starts empty. The group's state validates each entry
//! when it is applied, so stale and repeated proposals are harmless.

mod assigner;
mod dependencies;
mod reported_runs;
mod sessions;
mod trims;
mod uploads;

use std::collections::BTreeMap;

use trunkline_types::limits::{EVENT_RUNS_KEPT, EVENT_RUNS_MAX};
use trunkline_types::{DatacenterName, LogId, MessageId, NodeId, Sequence, TopicId};

use self::assigner::Assigner;
use self::sessions::{SessionMatch, Sessions};
use self::trims::TrimPlanner;
use super::assignment::Assignment;
use super::commit_time::EntryTime;
use super::compaction;
use super::entry::{CompactEntry, CompactionOutcome, CompactionStep, Entry, Trim};
use super::logs::OpenLog;
use super::replicas::Replicas;
use super::report::{Report, ReportSource, Run, StoreProgress};
use super::state::GroupState;
use crate::group::producers::Producer;

/// Maximum number of producers per second that an ordering group's leader checks for expired deduplication state.
const PRODUCERS_CHECKED_MAX: usize = 4_096;
/// Maximum number of producers whose expired deduplication state one Raft entry deletes.
const PRODUCERS_FORGOTTEN_MAX: usize = 256;
/// Maximum number of ended logs that one entry opens or closes.
const LOGS_CLOSED_MAX: usize = 1_024;
/// How long the leader leaves it to the coordinators to end the transactions from before a recovery. It then aborts the rest,
/// which only the lost datacenters' coordinators knew, and which would hold their partitions back forever.
const LOST_TRANSACTION_SECONDS: u64 = 60;

/// What the leader did with a report from a store, and whether the store must send its state again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportOutcome {
    /// The leader has recorded the report.
    Accepted,
    /// The report is outdated, or the store has none of the group's buckets, or the store was already asked to report
    /// its state again.
    Ignored,
    /// The caller must request that the store report its full state under a higher session number.
    Restart,
}

/// The logic that runs on the Raft leader of an [ordering group](crate#ordering), the Raft group that assigns message
/// IDs.
///
/// Stores report which messages they have on disk. From these reports, the leader decides which messages get IDs and
/// which expire, and returns the Raft entries to propose. Its state is not replicated, so create a new one for each
/// term.
///
/// Methods that take a [`GroupState`] expect this node's applied state. A store can be ahead of it, because a follower can
/// apply an entry before the leader does.
#[derive(Clone, Debug)]
pub struct Leader {
    replicas: Replicas,
    sessions: Sessions,
    assigner: Assigner,
    trims: TrimPlanner,
    producer_expiry: ProducerExpiry,
    history_trim: HistoryTrimmer,
    in_flight: InFlight,
    /// The seconds for which this leader has seen a transaction from before a recovery.
    lost_transaction_seconds: u64,
}

impl Leader {
    /// Creates the leader's state for a new Raft term, in which no store has reported yet. `replicas` lists the stores
    /// whose reports count.
    pub fn new(replicas: Replicas) -> Self {
        Self {
            replicas,
            sessions: Sessions::default(),
            assigner: Assigner::default(),
            trims: TrimPlanner::default(),
            producer_expiry: ProducerExpiry::default(),
            history_trim: HistoryTrimmer::default(),
            in_flight: InFlight::default(),
            lost_transaction_seconds: 0,
        }
    }

    /// Sets how many recent [order events](crate#events) (results of Raft entries) the group keeps for stores that are
    /// behind. The unit is that of [`EventHistory::size_in_runs`](super::EventHistory::size_in_runs).
    ///
    /// The group drops an event in either of these cases:
    /// - Every store that holds one of its buckets has the event on disk.
    /// - Two datacenters have it on disk, and the newer events add up to at least `event_runs_kept`.
    #[must_use]
    pub fn with_event_runs_kept(self, event_runs_kept: usize) -> Self {
        Self { history_trim: HistoryTrimmer::new(event_runs_kept), ..self }
    }

    /// Sets the stores whose reports count for each [bucket](crate#logs) (shard of topics). Call it after the cluster
    /// map has changed.
    ///
    /// The leader then proposes again the messages whose entries the group has rejected, because the cause may have
    /// been an outdated map.
    pub fn set_replicas(&mut self, replicas: Replicas) {
        self.replicas = replicas;
        self.assigner.retry_all();
    }

    /// Returns `true` if some stored messages may be ready for their IDs, so that the caller should call
    /// [`Leader::assign`].
    pub fn has_queued_logs(&self) -> bool {
        self.assigner.has_queued_logs()
    }

    /// Returns the number of Raft proposals whose outcome the caller has not yet passed to [`Leader::completed`].
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Records a store's report of the messages that it has on disk and that need IDs. [`Leader::assign`] proposes them
    /// once stores in two datacenters have reported them.
    pub fn report(&mut self, state: &GroupState, source: ReportSource, report: Report) -> ReportOutcome {
        if !self.replicas.is_holder(source.store) {
            return ReportOutcome::Ignored;
        }
        match self.sessions.admit(source, report.session, report.first) {
            SessionMatch::Live => {}
            SessionMatch::Stale => return ReportOutcome::Ignored,
            SessionMatch::Unknown => return self.request_restart(source, report.session, false),
        }
        for log in report.logs {
            self.sessions.set_durable_end(source.store, log.log, log.durable_end);
            self.assigner.report(state, &log);
        }
        ReportOutcome::Accepted
    }

    /// Records the summary that a store sends once per second. The leader uses it to decide when messages may expire,
    /// and when the length of an [origin log](crate#logs) is final.
    pub fn progress(&mut self, source: ReportSource, progress: StoreProgress) -> ReportOutcome {
        let is_holder = self.replicas.is_holder(source.store);
        if is_holder && self.sessions.record_progress(source, progress) {
            ReportOutcome::Accepted
        } else {
            ReportOutcome::Ignored
        }
    }

    /// Returns how many copies of finished logs still lack messages, according to the stores' reports. A finished
    /// ([closed](crate#logs)) log is one whose final length is committed. For example, if two stores each lack messages
    /// of the same log, the result is 2.
    pub fn incomplete_logs(&self) -> usize {
        self.sessions.incomplete_logs()
    }

    /// Checks that the leader has received all of a store's reports. The store requests this check once per second.
    /// `digest` is its [checksum](fn@super::digest) of all that it has reported in the stream of reports numbered
    /// `session`.
    ///
    /// The check also queues the store's messages that have no IDs for [`Leader::assign`] again.
    ///
    /// Returns [`ReportOutcome::Restart`], which makes the store report everything again, in two cases:
    /// - The leader's own checksum differs.
    /// - For two checks in a row, the leader has been unable to order the same message, because no report describes
    ///   that message's topic and producer.
    pub fn check_digest(
        &mut self,
        state: &GroupState,
        source: ReportSource,
        session: u64,
        digest: u64,
    ) -> ReportOutcome {
        if !self.replicas.is_holder(source.store) {
            return ReportOutcome::Ignored;
        }
        match self.sessions.check_digest(source, session, digest) {
            SessionMatch::Live => {}
            SessionMatch::Stale => return ReportOutcome::Ignored,
            SessionMatch::Unknown => return self.request_restart(source, session, true),
        }
        self.assigner.drop_lost_dependencies(source.store, &self.replicas, &self.sessions);
        let missing_runs = self.assigner.retry_unordered(state, self.sessions.logs(source.store));
        if self.sessions.record_missing_runs(source.store, missing_runs) {
            self.sessions.drop_session(source.store);
            return self.request_restart(source, session, true);
        }
        ReportOutcome::Accepted
    }

    /// Forgets what a store has reported in its stream of reports numbered `session`. Call it when the store has
    /// disconnected from the voter that forwarded those reports.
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

    /// Makes [`Leader::assign`] reconsider the messages that were blocked. Call it after Raft entries have been
    /// applied, because a message may have been waiting for its topic to be created or for an earlier
    /// [origin log](crate#logs) to be ordered.
    pub fn state_advanced(&mut self) {
        self.assigner.unblock();
    }

    /// Returns the next Raft entry that gives messages their IDs, or `None` if no message without an ID is on disk in
    /// two datacenters. Also returns `None` while the group's [`EventHistory`](super::EventHistory) is full, which
    /// pauses ordering until the stores have saved its events.
    ///
    /// `map_version` is the version of the cluster map from which the leader's [`Replicas`] were computed. `time`
    /// has the entry's timestamps, or is `None` to keep those of the previous entry.
    pub fn assign(
        &mut self,
        state: &GroupState,
        map_version: u64,
        time: Option<EntryTime>,
    ) -> Option<Proposal> {
        if state.history().size_in_runs() >= EVENT_RUNS_MAX || state.recovery().is_pending() {
            return None;
        }
        let orderable_end = |log: &LogId| {
            self.replicas.reached_by_two(log.bucket, |store| self.sessions.durable_end(store, log))
        };
        let (logs, ends) = self.assigner.next_parts(state, orderable_end);
        if logs.is_empty() {
            return None;
        }
        let drop_events_through = self.history_trim.take_due(state).unwrap_or(0);
        let assignment = Assignment { map_version, time, drop_events_through, logs };
        Some(self.in_flight.start(Entry::Assign(assignment), ProposalKind::Assignment(ends)))
    }

    /// Handles the outcome of the Raft proposal `id`. `applied` is `false` if it failed or its outcome is unknown.
    ///
    /// Its messages that still have no ID in `state` are proposed again. That is harmless even if the first proposal
    /// commits later.
    pub fn completed(&mut self, state: &GroupState, id: ProposalId, applied: bool) {
        if !applied {
            // The proposal may have carried an event trim, which must be proposed again too.
            self.history_trim.forget_proposed();
        }
        if let Some(ProposalKind::Assignment(ends)) = self.in_flight.complete(id) {
            for (log_id, end) in ends {
                self.assigner.completed(state, log_id, end, applied);
            }
        }
    }

    /// Drops the reports of stores that have gone silent, and returns the Raft entries for maintenance that are due.
    /// Call it once per second.
    ///
    /// The entries do the following:
    /// - Record that stores have restarted.
    /// - Make the length of finished and fully replicated [origin logs](crate#logs) final.
    /// - Complete a recovery.
    /// - Drop the deduplication state of expired producers.
    /// - Drop old [order events](crate#events) that the stores have saved.
    ///
    /// `map_version` and `time` are as for [`Leader::assign`].
    pub fn periodic_tasks(
        &mut self,
        state: &GroupState,
        map_version: u64,
        time: Option<EntryTime>,
    ) -> Vec<Proposal> {
        self.sessions.tick();
        self.history_trim.update(state, &self.replicas, &self.sessions);
        let mut proposals = Vec::new();
        self.propose_ended_incarnations(state, &mut proposals);
        proposals.extend(self.propose_open_ended_logs(state, map_version, time));
        proposals.extend(self.propose_close_logs(state, map_version));
        proposals.extend(self.propose_recovery_step(state, map_version));
        proposals.extend(self.propose_forget_producers(state, map_version));
        if let Some(drop_events_through) = self.history_trim.take_due(state) {
            let assignment = Assignment { map_version, time, drop_events_through, logs: Vec::new() };
            proposals
                .push(self.in_flight.start(Entry::Assign(assignment), ProposalKind::Assignment(Vec::new())));
        }
        proposals
    }

    /// Returns a [`Cutover`](super::Cutover) to propose after a resize has changed the cluster map. That entry makes the
    /// group reject what leaders have proposed under older maps. Returns `None` if the group has applied it or it is in
    /// flight.
    ///
    /// Call it after [`Leader::set_replicas`], and once per second.
    pub fn propose_cutover(&mut self, state: &GroupState) -> Option<Proposal> {
        let kind = ProposalKind::Cutover(self.replicas.cutover().map_version);
        if self.replicas.cutover().map_version <= state.cutover_version() || self.in_flight.contains(&kind) {
            return None;
        }
        let mut cutover = self.replicas.cutover().clone();
        cutover
            .retired
            .retain(|store| state.logs().ended(*store).is_none_or(|(counter, _)| counter < u32::MAX));
        Some(self.in_flight.start(Entry::Cutover(cutover), kind))
    }

    /// Returns how often [`Leader::assign`] has proposed records from each store's own logs since the last call. It counts
    /// the parts of assignments, not records, so that a producer of large batches does not outweigh all others.
    ///
    /// Copies of delayed or compacted messages do not count. A store near the leader writes them, so the leader could never
    /// move away from them. Restored messages do not count either.
    pub fn take_parts_by_writer(&mut self) -> BTreeMap<NodeId, u64> {
        self.assigner.take_parts_by_writer()
    }

    /// Returns the stores that currently send reports to this leader.
    pub fn reporting_stores(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.sessions.incarnations().map(|(store, _)| store)
    }

    /// Returns an [`Entry::PreferLeader`] to propose, or `None` if one is in flight.
    pub fn propose_preference(&mut self, datacenter: Option<DatacenterName>) -> Option<Proposal> {
        let kind = ProposalKind::PreferLeader;
        (!self.in_flight.contains(&kind))
            .then(|| self.in_flight.start(Entry::PreferLeader { datacenter }, kind))
    }

    /// Proposes to end a store's older incarnations once a newer one has a live session.
    fn propose_ended_incarnations(&mut self, state: &GroupState, proposals: &mut Vec<Proposal>) {
        for (node, incarnation) in self.sessions.incarnations() {
            let ended_below = state.logs().ended(node).map_or(1, |(counter, _)| counter);
            let (counter, kind) = (incarnation.counter, ProposalKind::EndIncarnations(node));
            if counter > ended_below && !self.in_flight.contains(&kind) {
                proposals.push(self.in_flight.start(Entry::EndIncarnations { node, counter }, kind));
            }
        }
    }

    /// Proposes to open the ended logs that no assignment has opened, so that they can be closed. Until then, stores keep
    /// a record that waits for a lost payload, and its chunks.
    fn propose_open_ended_logs(
        &mut self,
        state: &GroupState,
        map_version: u64,
        time: Option<EntryTime>,
    ) -> Option<Proposal> {
        if self.in_flight.contains(&ProposalKind::OpenEndedLogs) {
            return None;
        }
        let logs: Vec<_> = self.assigner.parts_opening_ended(state).take(LOGS_CLOSED_MAX).collect();
        (!logs.is_empty()).then(|| {
            let assignment = Assignment { map_version, time, drop_events_through: 0, logs };
            self.in_flight.start(Entry::Assign(assignment), ProposalKind::OpenEndedLogs)
        })
    }

    /// Proposes to close the ended logs for which every replica has seen the end and has exactly the ordered
    /// records. After a recovery, also those whose last ordered records no store has.
    fn propose_close_logs(&mut self, state: &GroupState, map_version: u64) -> Option<Proposal> {
        if self.in_flight.contains(&ProposalKind::CloseLogs) {
            return None;
        }
        let complete = |&(number, log): &(u32, &OpenLog)| {
            let Some(index) = state.logs().closable_from(&log.log_id) else { return false };
            let exact = |store| self.sessions.exact_end(store, &log.log_id, index);
            let bucket = log.log_id.bucket;
            let is_lost = state.recovery().may_have_lost_records(number)
                && self.replicas.highest_of_all(bucket, exact).is_some_and(|end| end < log.first_unordered);
            is_lost || self.replicas.all_confirm(bucket, |store| exact(store) == Some(log.first_unordered))
        };
        let logs = state.logs().iter().filter(complete).take(LOGS_CLOSED_MAX);
        let logs: Vec<(u32, Sequence)> = logs.map(|(number, log)| (number, log.first_unordered)).collect();
        (!logs.is_empty())
            .then(|| self.in_flight.start(Entry::CloseLogs { map_version, logs }, ProposalKind::CloseLogs))
    }

    /// Proposes that further partitions skip their IDs, and afterward to abort the transactions that no coordinator knows, and
    /// to cut the closed logs that no store has completely.
    fn propose_recovery_step(&mut self, state: &GroupState, map_version: u64) -> Option<Proposal> {
        if !state.recovery().has_happened() || self.in_flight.contains(&ProposalKind::Recovery) {
            return None;
        }
        if state.recovery().is_pending() {
            return Some(self.in_flight.start(Entry::ContinueRecovery, ProposalKind::Recovery));
        }
        let lost = state.transactions().abort_older(state.recovery().first_transaction_index());
        self.lost_transaction_seconds = if lost.is_some() { self.lost_transaction_seconds + 1 } else { 0 };
        if let Some(advance) = lost.filter(|_| self.lost_transaction_seconds > LOST_TRANSACTION_SECONDS) {
            let entry = Entry::AdvanceTransactionAt { advance, commit_ms: 0 };
            return Some(self.in_flight.start(entry, ProposalKind::Recovery));
        }
        let remaining = |log: LogId| {
            let end = |store| self.sessions.incomplete_end(store, &log);
            Some((log, self.replicas.highest_of_all(log.bucket, end)?))
        };
        let logs: Vec<_> =
            self.sessions.incomplete().into_iter().filter_map(remaining).take(LOGS_CLOSED_MAX).collect();
        (!logs.is_empty())
            .then(|| self.in_flight.start(Entry::CutLogs { map_version, logs }, ProposalKind::Recovery))
    }

    fn propose_forget_producers(&mut self, state: &GroupState, map_version: u64) -> Option<Proposal> {
        if self.in_flight.contains(&ProposalKind::ForgetProducers) {
            return None;
        }
        let entry = self.producer_expiry.next_entry(
            state,
            &self.replicas,
            &self.sessions,
            &self.assigner,
            map_version,
        )?;
        Some(self.in_flight.start(entry, ProposalKind::ForgetProducers))
    }

    /// Returns a Raft entry that expires the messages that exceed their topic's retention at `time`, or `None` if there
    /// are none. A message expires only after it has reached every datacenter.
    ///
    /// Call it once per second, after [`Leader::periodic_tasks`]. `map_version` is as for [`Leader::assign`].
    pub fn propose_trim(
        &mut self,
        state: &GroupState,
        map_version: u64,
        time: EntryTime,
    ) -> Option<Proposal> {
        self.trims.tick();
        if self.in_flight.contains(&ProposalKind::Trim) {
            return None;
        }
        let trim = self.trims.next_trim(state, &self.replicas, &mut self.sessions, map_version, time)?;
        Some(self.in_flight.start(Entry::Trim(trim), ProposalKind::Trim))
    }

    /// Returns the Raft entry for a step in the compaction of the partition `topic`, which the caller commits. `map_version`
    /// is as for [`Leader::assign`].
    ///
    /// **Invariant** (I10): a compaction covers only messages that every datacenter has, and finishes only when each has the
    /// copies.
    ///
    /// # Errors
    /// Returns the outcome if the step needs no entry, because it is refused, must wait or has already been taken.
    pub fn compaction_entry(
        &self,
        state: &GroupState,
        map_version: u64,
        time: EntryTime,
        topic: TopicId,
        step: CompactionStep,
    ) -> Result<Entry, CompactionOutcome> {
        let partition = state.topics().get(topic).ok_or(CompactionOutcome::Refused)?;
        let log = state.topics().get(topic.compacted_log());
        let lacks_copies =
            log.is_some_and(|log| self.replicated_below(log.id).max(log.earliest_id) < log.next_id);
        let mut replicated_below = self.replicated_below(topic);
        match step {
            CompactionStep::Begin { store, below_max } => {
                replicated_below =
                    replicated_below.min(below_max).min(state.transactions().stable_end(partition));
                let bounds = partition.plan_compaction(store, replicated_below, time.retention_ms);
                if lacks_copies || bounds.is_none() {
                    return Err(CompactionOutcome::Refused);
                }
            }
            CompactionStep::Finish(written) => {
                if partition.has_finished(written.first_number) {
                    return Err(CompactionOutcome::Finished);
                }
                compaction::finished_state(state.topics(), topic, written)
                    .ok_or(CompactionOutcome::Refused)?;
                if lacks_copies {
                    return Err(CompactionOutcome::Waiting);
                }
            }
        }
        Ok(Entry::Compact(CompactEntry { map_version, time, topic, replicated_below, step }))
    }

    /// Returns the ID below which every datacenter that is not lost can read the messages of `topic`.
    fn replicated_below(&self, topic: TopicId) -> MessageId {
        let readable = |store| self.sessions.topic(store, topic).map(|progress| progress.readable_end);
        self.replicas.reached_by_every_datacenter(topic.bucket(), readable)
    }

    /// Returns a proposal that only commits the timestamps `time`, or `None` if the group's last timestamps are recent
    /// enough.
    ///
    /// A message's age is measured by the elapsed time that Raft entries record. An idle group writes no other entries.
    /// Without this proposal, a restart of the group would forget the idle period, and messages would expire late.
    pub fn checkpoint_time(
        &mut self,
        state: &GroupState,
        map_version: u64,
        time: EntryTime,
    ) -> Option<Proposal> {
        let is_due = !state.topics().is_empty() && time.needs_checkpoint(state.time());
        (is_due && !self.in_flight.contains(&ProposalKind::Trim)).then(|| {
            self.in_flight
                .start(Entry::Trim(Trim { map_version, time, ..Trim::default() }), ProposalKind::Trim)
        })
    }

    /// Returns the topics that exceed their age or size limit, but are configured to keep unacknowledged messages.
    /// Before the leader can remove their old messages, the caller must find out which are acknowledged.
    ///
    /// If there are many such topics, successive calls rotate through them. `retention_ms` is the current
    /// [`EntryTime::retention_ms`].
    ///
    /// Each topic is paired with the ID that its next message will get. For each pair, the caller must:
    /// 1. Query the ID below which all subscriptions have acknowledged every message.
    /// 2. Pass the lower of the two IDs to [`Leader::record_acknowledged`], or the paired ID if there is no
    ///    subscription.
    ///
    /// The query cannot see a subscription that is created afterwards. Never passing more than the paired ID protects
    /// the messages that arrive for such a subscription.
    pub fn topics_awaiting_acks(
        &mut self,
        state: &GroupState,
        retention_ms: u64,
    ) -> Vec<(TopicId, MessageId)> {
        self.trims.topics_awaiting_acks(state, &self.replicas, &self.sessions, retention_ms)
    }

    /// Records, for each topic, the ID below which every subscription has acknowledged all messages. This answers
    /// [`Leader::topics_awaiting_acks`].
    ///
    /// The leader may remove expired messages below these IDs. The caller must therefore have just queried the values,
    /// and must have included all subscriptions of each topic.
    pub fn record_acknowledged(&mut self, below: BTreeMap<TopicId, MessageId>) {
        self.trims.record_acknowledged(below);
    }
}

/// Identifies a Raft proposal among those that one leader makes during its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId(u64);

/// An entry for the caller to propose to Raft. The caller must pass the outcome to
/// [`Leader::completed`](crate::group::Leader::completed).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The ID under which the caller reports the outcome.
    pub id: ProposalId,
    /// The entry to propose.
    pub entry: Entry,
}

/// The kind of a proposal. Except for assignments, only one of each kind is in flight at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ProposalKind {
    /// An assignment that orders each of these logs up to the given exclusive end.
    Assignment(Vec<(LogId, Sequence)>),
    EndIncarnations(NodeId),
    OpenEndedLogs,
    CloseLogs,
    Trim,
    ForgetProducers,
    /// The cutover for this map version.
    Cutover(u64),
    PreferLeader,
    Recovery,
}

/// The proposals whose outcome is not known yet.
#[derive(Clone, Debug, Default)]
struct InFlight {
    proposals: BTreeMap<ProposalId, ProposalKind>,
    last_id: u64,
}

impl InFlight {
    fn len(&self) -> usize {
        self.proposals.len()
    }

    fn contains(&self, kind: &ProposalKind) -> bool {
        self.proposals.values().any(|other| other == kind)
    }

    /// Gives `entry` the next ID, and tracks it until [`InFlight::complete`].
    fn start(&mut self, entry: Entry, kind: ProposalKind) -> Proposal {
        self.last_id += 1;
        let id = ProposalId(self.last_id);
        self.proposals.insert(id, kind);
        Proposal { id, entry }
    }

    fn complete(&mut self, id: ProposalId) -> Option<ProposalKind> {
        self.proposals.remove(&id)
    }
}

/// Decides when old order events are dropped from the group's history.
///
/// Tracks the Raft index up to which events may be dropped, and whether that has been proposed.
#[derive(Clone, Debug)]
struct HistoryTrimmer {
    /// The number of event runs to retain for lagging stores.
    runs_kept: usize,
    allowed: u64,
    proposed: u64,
}

impl Default for HistoryTrimmer {
    fn default() -> Self {
        Self::new(EVENT_RUNS_KEPT)
    }
}

impl HistoryTrimmer {
    fn new(runs_kept: usize) -> Self {
        Self { runs_kept, allowed: 0, proposed: 0 }
    }

    /// Recomputes the index from the stores' progress. Events may be dropped if they are durable on every
    /// holder, or if they are durable in two datacenters and enough newer ones remain for lagging stores.
    fn update(&mut self, state: &GroupState, replicas: &Replicas, sessions: &Sessions) {
        let index = |store| sessions.event_index(store);
        let all = replicas.buckets().map(|bucket| replicas.reached_by_all(bucket, index)).min().unwrap_or(0);
        let two = replicas.buckets().map(|bucket| replicas.reached_by_two(bucket, index)).min().unwrap_or(0);
        let allowed = all.min(two).max(state.history().trim_index_keeping(self.runs_kept, two));
        self.allowed = self.allowed.max(allowed);
    }

    /// Returns the index of a trim that is due and has not been proposed yet. The caller must propose it.
    fn take_due(&mut self, state: &GroupState) -> Option<u64> {
        let is_due = self.allowed > self.proposed
            && state.history().oldest().is_some_and(|oldest| oldest <= self.allowed);
        is_due.then(|| {
            self.proposed = self.allowed;
            self.allowed
        })
    }

    /// Makes the last trim due again, because the proposal that carried it may have been lost.
    fn forget_proposed(&mut self) {
        self.proposed = 0;
    }
}

/// Scans the group's producers for expired ones, a limited number at a time.
#[derive(Clone, Debug, Default)]
struct ProducerExpiry {
    /// The last (topic, producer number) that was checked.
    cursor: (TopicId, u32),
}

impl ProducerExpiry {
    /// Returns an entry that forgets expired producers of one topic, if no replica can have records from them
    /// that still need ordering.
    fn next_entry(
        &mut self,
        state: &GroupState,
        replicas: &Replicas,
        sessions: &Sessions,
        assigner: &Assigner,
        map_version: u64,
    ) -> Option<Entry> {
        // All replicas must confirm this, because an offline store may have records that no other store has.
        let is_fully_sequenced = |topic: TopicId, producer: &Producer| {
            let confirms =
                |store| has_no_unsequenced_records(state, sessions, assigner, store, topic, producer);
            replicas.all_confirm(topic.bucket(), confirms)
        };
        let now = state.time().retention_ms;
        let (mut checked, mut forgotten) = (0, Vec::new());
        let mut topic = None;
        for (key, producer) in state.producers().after(self.cursor).take(PRODUCERS_CHECKED_MAX) {
            // An entry covers one topic. The next call continues with the following topic.
            if topic.is_some_and(|topic| topic != key.0) || forgotten.len() == PRODUCERS_FORGOTTEN_MAX {
                break;
            }
            (self.cursor, checked) = (key, checked + 1);
            if state.producers().is_expired(key.0, producer, now, state.topics().max_age_ms(key.0))
                && is_fully_sequenced(key.0, producer)
            {
                topic = Some(key.0);
                forgotten.push((key.1, producer.last.index));
            }
        }
        if checked == 0 {
            self.cursor = (TopicId(0), 0);
        }
        Some(Entry::ForgetProducers { map_version, topic: topic?, producers: forgotten })
    }
}

/// Returns `true` if `store` has seen the producer's last push, the leader knows all of the store's unordered
/// records in the topic's bucket, and none of them is from `producer`.
fn has_no_unsequenced_records(
    state: &GroupState,
    sessions: &Sessions,
    assigner: &Assigner,
    store: NodeId,
    topic: TopicId,
    producer: &Producer,
) -> bool {
    let has_seen_last_push = sessions.event_index(store).is_some_and(|index| index >= producer.last.index);
    if !has_seen_last_push || !sessions.is_synced(store) {
        return false;
    }
    let is_from_producer = |run: &Run| {
        run.topic.base() == topic
            && run.producer_seq.is_some_and(|producer_seq| producer_seq.producer == producer.id)
    };
    let logs = sessions.logs(store).filter(|(log, _)| log.bucket == topic.bucket());
    let mut waiting = logs.filter_map(|(log_id, durable_end)| {
        let ordered = state.logs().first_unordered(&log_id).filter(|ordered| *ordered < durable_end)?;
        Some((log_id, ordered, durable_end))
    });
    waiting.all(|(log_id, ordered, durable_end)| {
        let runs = assigner.reported_runs(&log_id, ordered, durable_end);
        let reported: u64 = runs.iter().map(|run| run.count).sum();
        reported == durable_end - ordered && !runs.iter().any(is_from_producer)
    })
}

#[cfg(test)]
mod tests;
