//! Drives the leader logic of one ordering group while this node leads it: feeds it the stores' reports, and
//! proposes the resulting entries.

mod location;
mod pace;
pub(crate) mod positions;
pub(crate) mod queries;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use trunkline_cluster::Shutdown;
use trunkline_ordering::group::{
    CommitClock, Entry, EntryTime, Expiry, GroupLayout, GroupState, Leader, Proposal, ProposalId,
    ReportOutcome, ReportSource,
};
use trunkline_ports::{Batching, Committed, Leadership, NodeContext, ProposeError};
use trunkline_types::limits::{EVENT_RUNS_KEPT, PROGRESS_INTERVAL};
use trunkline_types::{ClusterMap, GroupId, Incarnation, MessageId, NodeId, TopicId};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::forwarded_report::Kind;

use self::location::LeaderLocation;
use self::pace::AssignmentPace;
use self::queries::{LeaderView, QUERIES_MAX, Query};
use crate::convert;
use crate::groups::clocks::Clocks;
use crate::groups::member::Member;
use crate::groups::topology::replicas;
use crate::metrics::{GaugeContribution, Metrics};
use crate::options::Options;
use crate::routing::{RestartRequest, RoutedReport};

/// Maximum number of Raft proposals that an ordering group's leader has in flight.
const ASSIGNMENTS_IN_FLIGHT_MAX: usize = 256;
/// Timeout of a proposal, after which it is proposed again. A late commit of the original is harmless,
/// because entries are idempotent.
const PROPOSAL_DEADLINE: Duration = Duration::from_secs(5);
/// Interval between queries of subscription positions, for topics that retain messages until they are
/// acknowledged.
const POSITION_QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of reports that are processed before checking for something to propose.
const REPORT_BATCH_MAX: usize = 256;

/// The result of a proposal, with the term in which it was made and its ID.
type ProposalResult = (u64, ProposalId, Result<Committed, ProposeError>);

/// An input that wakes up the driver.
enum Event {
    LeadershipChanged,
    PeriodicTasksDue,
    ProposalCompleted(ProposalResult),
    /// A position query has completed. For each topic, all IDs below the value are acknowledged.
    PositionsReceived(BTreeMap<TopicId, MessageId>),
    /// An operator has confirmed the clocks.
    ClocksConfirmed,
    MapChanged,
    Query(Query),
    Applied,
    Report(RoutedReport),
    ProposalDue,
}

/// Connects the pure [`Leader`] state machine to reports, timers and Raft.
pub(crate) struct LeaderDriver {
    ctx: NodeContext,
    /// The value of [`Options::event_history_max`].
    event_history_max: Option<usize>,
    metrics: Metrics,
    shutdown: Shutdown,
    layout: GroupLayout,
    member: Arc<Member>,
    leadership: watch::Receiver<Leadership>,
    applied: watch::Receiver<u64>,
    map: watch::Receiver<Arc<ClusterMap>>,
    /// The last map that was received from `map`, without its access policy.
    last_map: ClusterMap,
    /// Version of the cluster map from which the leader's replica set was built. Proposals carry this
    /// version, even if a newer map has arrived since.
    map_version: u64,
    /// The term and the leader state, or `None` if this node is not the leader.
    leading: Option<(u64, Leader)>,
    clock: GroupClock,
    location: LeaderLocation,
    /// This group's contribution to the gauge `message_id_logs_incomplete`.
    incomplete_logs: GaugeContribution,
    in_flight: FuturesUnordered<BoxFuture<'static, ProposalResult>>,
    /// When the next assignment is proposed, if records are waiting.
    propose_at: Option<Instant>,
    pace: AssignmentPace<ProposalId>,
    periodic_tasks_at: Instant,
    confirmations: watch::Receiver<()>,
    /// The query of subscription positions that is in flight, if any.
    position_query: Option<BoxFuture<'static, BTreeMap<TopicId, MessageId>>>,
    position_query_at: Instant,
    queries: (mpsc::Sender<Query>, mpsc::Receiver<Query>),
}

impl LeaderDriver {
    pub(crate) fn new(
        ctx: NodeContext,
        member: Arc<Member>,
        clocks: Arc<Clocks>,
        options: &Options,
        metrics: Metrics,
        shutdown: Shutdown,
    ) -> Self {
        Self {
            layout: member.read(GroupState::layout),
            leadership: member.raft().leadership(),
            applied: member.applied(),
            map: ctx.map.clone(),
            last_map: ctx.map().without_policy(),
            map_version: 0,
            confirmations: clocks.confirmations(),
            clock: GroupClock::new(clocks, member.id(), &metrics),
            location: LeaderLocation::new(member.id(), options.leader_window, &metrics),
            pace: AssignmentPace::new(&ctx.batching, &ctx.map()),
            position_query: None,
            position_query_at: Instant::now(),
            queries: mpsc::channel(QUERIES_MAX),
            incomplete_logs: GaugeContribution::new(&metrics.incomplete_logs),
            ctx,
            event_history_max: options.event_history_max,
            metrics,
            shutdown,
            member,
            leading: None,
            in_flight: FuturesUnordered::new(),
            propose_at: None,
            periodic_tasks_at: Instant::now(),
        }
    }

    /// Returns the queue through which the driver receives queries.
    pub(crate) fn query_queue(&self) -> mpsc::Sender<Query> {
        self.queries.0.clone()
    }

    /// Runs until shutdown. The driver runs on every voter, but proposes only on the leader.
    pub(crate) async fn run(mut self, mut reports: mpsc::Receiver<RoutedReport>) {
        self.on_applied();
        self.leadership_changed();
        while let Some(event) = self.next_event(&mut reports).await {
            match event {
                Event::LeadershipChanged => self.leadership_changed(),
                Event::PeriodicTasksDue => self.run_periodic_tasks(),
                Event::ProposalCompleted(completion) => self.on_proposal_completed(completion),
                Event::PositionsReceived(below) => {
                    self.position_query = None;
                    if let Some((_, leader)) = &mut self.leading {
                        leader.record_acknowledged(below);
                    }
                }
                Event::ClocksConfirmed => self.clock.confirm(),
                Event::MapChanged => self.map_changed(),
                Event::Query(query) => self.on_query(query),
                Event::Applied => self.on_applied(),
                Event::Report(first) => {
                    self.on_report(first);
                    for _ in 1..REPORT_BATCH_MAX {
                        let Ok(report) = reports.try_recv() else { break };
                        self.on_report(report);
                    }
                }
                Event::ProposalDue => {}
            }
            self.propose();
        }
    }

    /// Waits for the next event, or returns `None` on shutdown.
    ///
    /// Reports have a lower priority than occasional events, because under load one is always ready. The
    /// proposal timer cannot starve, because `run` tries to propose after every event.
    async fn next_event(&mut self, reports: &mut mpsc::Receiver<RoutedReport>) -> Option<Event> {
        tokio::select! {
            biased;
            () = self.shutdown.stopped() => None,
            changed = self.leadership.changed() => changed.is_ok().then_some(Event::LeadershipChanged),
            () = sleep_until(self.periodic_tasks_at), if self.leading.is_some() => Some(Event::PeriodicTasksDue),
            Some(completion) = self.in_flight.next() => Some(Event::ProposalCompleted(completion)),
            Some(below) = OptionFuture::from(self.position_query.as_mut()) => Some(Event::PositionsReceived(below)),
            Ok(()) = self.confirmations.changed() => Some(Event::ClocksConfirmed),
            Ok(()) = self.map.changed() => Some(Event::MapChanged),
            Some(query) = self.queries.1.recv() => Some(Event::Query(query)),
            changed = self.applied.changed() => changed.is_ok().then_some(Event::Applied),
            report = reports.recv() => report.map(Event::Report),
            Some(()) = OptionFuture::from(self.propose_at.map(sleep_until)) => Some(Event::ProposalDue),
        }
    }

    /// Resets the leader state for each new term, so that nothing proposed in an earlier term is assumed to
    /// be committed.
    fn leadership_changed(&mut self) {
        let Leadership { term, leader, .. } = *self.leadership.borrow_and_update();
        let is_leader = leader == Some(self.ctx.identity.node);
        if let Some((leader_term, _)) =
            self.leading.as_ref().filter(|(leader_term, _)| !is_leader || *leader_term != term)
        {
            let in_flight = self.in_flight.len();
            tracing::debug!(group = %self.member.id(), term = leader_term, in_flight, "stepped down as leader");
        }
        if !is_leader {
            self.leading = None;
            self.clock.resign();
            self.incomplete_logs.set(0);
        } else if self.leading.as_ref().is_none_or(|(leader_term, _)| *leader_term != term) {
            let map = self.ctx.map();
            self.map_version = map.version;
            let runs_kept =
                self.event_history_max.unwrap_or(EVENT_RUNS_KEPT / usize::from(map.ordering_groups));
            let leader = Leader::new(replicas(&map, self.layout)).with_event_runs_kept(runs_kept);
            self.leading = Some((term, leader));
            self.location.start_term();
            self.pace = AssignmentPace::new(&self.ctx.batching, &map);
            self.clock.resign();
            self.periodic_tasks_at = Instant::now() + PROGRESS_INTERVAL;
            tracing::debug!(group = %self.member.id(), term, "became leader");
        }
    }

    fn map_changed(&mut self) {
        let map = self.map.borrow_and_update().without_policy();
        if map == self.last_map {
            return; // Only the access policy has changed.
        }
        self.map_version = map.version;
        if let Some((_, leader)) = &mut self.leading {
            leader.set_replicas(replicas(&map, self.layout));
        }
        self.last_map = map;
        self.propose_cutover();
    }

    /// Proposes the cutover that the cluster map requires, if it is due. The limit on proposals in flight does not
    /// apply, so that a busy group does not delay a change of the cluster.
    fn propose_cutover(&mut self) {
        let Some((_, leader)) = &mut self.leading else { return };
        if self.leadership.borrow().is_leader
            && let Some(cutover) = self.member.read(|state| leader.propose_cutover(state))
        {
            self.submit(cutover);
        }
    }

    /// Proposes another datacenter for the leader, if that is due. The limit on proposals in flight does not apply.
    fn propose_move(&mut self) {
        let Some((_, leader)) = &mut self.leading else { return };
        if let Some(proposal) = self.location.tick(&self.last_map, leader) {
            self.submit(proposal);
        }
    }

    /// Updates the clock, the preferred datacenter and the leader state after entries were applied.
    fn on_applied(&mut self) {
        self.clock.applied(self.member.read(GroupState::time));
        self.location.applied(&self.member);
        if let Some((_, leader)) = &mut self.leading {
            leader.state_advanced();
        }
    }

    /// Passes a store's message to the leader state, and asks the store to restart its reports if necessary.
    fn on_report(&mut self, RoutedReport { path, frame }: RoutedReport) {
        let Some((_, leader)) = &mut self.leading else { return };
        let source = ReportSource {
            store: NodeId(frame.store),
            incarnation: frame.incarnation.map(Incarnation::from).unwrap_or_default(),
        };
        let Some(kind) = frame.kind else { return };
        if matches!(&kind, Kind::Report(report) if !report.background) {
            self.pace.on_awaited_records(Instant::now());
        }
        match apply_message(&self.member, leader, source, kind) {
            Ok(ReportOutcome::Restart) => {
                path.restart(RestartRequest { group: self.layout.group, store: source.store })
            }
            Ok(ReportOutcome::Accepted | ReportOutcome::Ignored) => {}
            Err(error) => {
                tracing::warn!(store = %source.store, %error, "rejected a malformed report from a store")
            }
        }
    }

    fn on_query(&mut self, query: Query) {
        let Some((_, leader)) = &self.leading else { return };
        let Some(time) = self.clock.now() else { return };
        self.member.read(|state| query(LeaderView { leader, state, map_version: self.map_version, time }));
    }

    fn on_proposal_completed(&mut self, (term, id, outcome): ProposalResult) {
        if let Err(error) = &outcome {
            self.metrics.proposals_failed.inc();
            tracing::debug!(group = %self.member.id(), %error, "a proposal failed or its outcome is unknown");
        }
        if let Some((leader_term, leader)) = &mut self.leading
            && *leader_term == term
        {
            self.member.read(|state| leader.completed(state, id, outcome.is_ok()));
            self.pace.on_completed(id);
        }
    }

    /// Returns whether a quorum confirms this leader and the number of proposals in flight is below the
    /// limit.
    fn may_propose(&self) -> bool {
        self.leadership.borrow().is_leader && self.in_flight.len() < ASSIGNMENTS_IN_FLIGHT_MAX
    }

    /// Proposes assignments while records are waiting, as far as the pace allows.
    fn propose(&mut self) {
        let now = Instant::now();
        self.propose_at = None;
        while self.may_propose() && self.leading.as_ref().is_some_and(|(_, leader)| leader.has_queued_logs())
        {
            let due = self.pace.poll(now);
            if now < due {
                self.propose_at = Some(due);
                return;
            }
            let version = self.map_version;
            let (Some(time), Some((_, leader))) = (self.clock.now(), &mut self.leading) else { break };
            let proposal = self.member.read(|state| leader.assign(state, version, Some(time)));
            // Most reports lead to no assignment, and must not end a pause.
            let Some(mut proposal) = proposal else { break };
            let mut records = 0;
            if let Entry::Assign(assignment) = &mut proposal.entry {
                records = assignment.logs.iter().flat_map(|part| &part.runs).map(|run| run.count).sum();
                if !self.ctx.map().features.allows_version_2() {
                    Expiry::remove_all(assignment);
                }
            }
            let is_near = self.last_map.round_trip_worst() < Batching::ROUND_TRIP_MIN;
            self.pace.on_proposed(proposal.id, records, is_near, now);
            self.metrics.assignments.inc();
            self.submit(proposal);
        }
        self.pace.on_nothing_to_assign();
    }

    /// Runs the leader's periodic tasks, such as trimming, and proposes the resulting entries.
    fn run_periodic_tasks(&mut self) {
        self.periodic_tasks_at = Instant::now() + PROGRESS_INTERVAL;
        self.propose_cutover();
        self.propose_move();
        let now = self.clock.now();
        let may_propose = self.may_propose();
        let version = self.map_version;
        let Some((_, leader)) = &mut self.leading else { return };
        self.incomplete_logs.set(i64::try_from(leader.incomplete_logs()).unwrap_or(i64::MAX));
        let Some(now) = now.filter(|_| may_propose) else { return };
        let proposals = self.member.read(|state| leader.periodic_tasks(state, version, Some(now)));
        let trim = self.member.read(|state| {
            leader.propose_trim(state, version, now).or_else(|| leader.checkpoint_time(state, version, now))
        });
        self.query_positions(now.retention_ms);
        proposals.into_iter().chain(trim).for_each(|proposal| self.submit(proposal));
    }

    /// Starts a query of subscription positions if one is due and some topic is waiting for acknowledgements.
    fn query_positions(&mut self, now_ms: u64) {
        let Some((_, leader)) = &mut self.leading else { return };
        if self.position_query.is_some() || Instant::now() < self.position_query_at {
            return;
        }
        self.position_query_at = Instant::now() + POSITION_QUERY_INTERVAL;
        let topics = self.member.read(|state| leader.topics_awaiting_acks(state, now_ms));
        if !topics.is_empty() {
            self.position_query = Some(positions::acknowledged(self.ctx.clone(), topics).boxed());
        }
    }

    /// Submits a proposal and polls it once immediately, so that proposals are appended in the order in which
    /// they were made.
    fn submit(&mut self, Proposal { id, entry }: Proposal) {
        let Some((term, _)) = self.leading else { return };
        let entry = entry.encode();
        self.metrics.entry_bytes.inc_by(entry.len() as u64);
        let proposed = self.member.raft().propose(entry.into(), Instant::now() + PROPOSAL_DEADLINE);
        let mut completion = proposed.map(move |outcome| (term, id, outcome)).boxed();
        match (&mut completion).now_or_never() {
            Some(completion) => self.on_proposal_completed(completion),
            None => self.in_flight.push(completion),
        }
    }
}

/// Decodes a store's message and applies it to `leader`.
fn apply_message(
    member: &Member,
    leader: &mut Leader,
    source: ReportSource,
    kind: Kind,
) -> Result<ReportOutcome, Malformed> {
    Ok(match kind {
        Kind::Report(report) => {
            let report = convert::report(report)?;
            member.read(|state| leader.report(state, source, report))
        }
        Kind::Progress(progress) => leader.progress(source, convert::store_progress(progress)?),
        Kind::Digest(digest) => {
            member.read(|state| leader.check_digest(state, source, digest.session, digest.digest))
        }
        Kind::Disconnected(ended) => {
            leader.disconnected(source, ended.session);
            ReportOutcome::Accepted
        }
    })
}

/// The source of the commit time and the retention time that one group's leader puts into its entries. It drives the group's
/// `CommitClock` with the voters' wall clocks, and reports clock jumps.
struct GroupClock {
    clocks: Arc<Clocks>,
    group: GroupId,
    clock: CommitClock,
    /// This group's contribution to the gauge `message_id_commit_clock_stalled`.
    stalled: GaugeContribution,
    was_stalled: bool,
}

impl GroupClock {
    fn new(clocks: Arc<Clocks>, group: GroupId, metrics: &Metrics) -> Self {
        let stalled = GaugeContribution::new(&metrics.commit_clock_stalled);
        Self { clocks, group, clock: CommitClock::default(), stalled, was_stalled: false }
    }

    /// Records the times in the group's applied state.
    fn applied(&mut self, time: EntryTime) {
        self.clock.applied(time, self.clocks.elapsed());
    }

    /// Returns the current times and updates the gauge. The leader calls it at least once a second.
    ///
    /// Returns `None` until this node has known the clocks of a majority, because its own clock may be wrong.
    fn now(&mut self) -> Option<EntryTime> {
        let voters = self.clocks.range(self.group)?;
        let now = self.clock.now(voters, self.clocks.own_ms(), self.clocks.elapsed());
        self.report();
        Some(now)
    }

    /// Accepts a jump of the clocks, because an operator has confirmed them.
    fn confirm(&mut self) {
        if self.clock.confirm() {
            tracing::info!(group = %self.group, "an operator has confirmed the clocks");
        }
    }

    /// Resets the state that belongs to a term of leadership.
    fn resign(&mut self) {
        self.clock.resign();
        self.report();
    }

    fn report(&mut self) {
        let is_stalled = self.clock.has_unaccepted_jump();
        self.stalled.set(is_stalled.into());
        if is_stalled && !self.was_stalled {
            tracing::warn!(
                group = %self.group,
                "the voters' clocks have jumped by more than a minute, or the group was down for that long; \
                 retention ignores the jump. Correct the clocks, or run `trunkline commit-time confirm` if they are right"
            );
        }
        self.was_stalled = is_stalled;
    }
}

#[cfg(test)]
mod tests;
