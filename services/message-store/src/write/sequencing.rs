//! Sessions with voters: sends reports and progress reports, and applies order events to the index.

mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::Message as _;
use trunkline_ordering::group::Report;
use trunkline_ordering::store::{
    Catalog, LogNo, Reporter, RowWrite, StagedChange, TopicProgressReporter, UnknownTopics,
};
use trunkline_ports::{FlushSchedule, NodeContext};
use trunkline_rpc::process::TaskGuard;
use trunkline_types::limits::{PROGRESS_INTERVAL, SESSION_BATCH_BYTES_MAX};
use trunkline_types::{Bucket, MessageId, TopicId};
use trunkline_wire::alias::AliasEncoder;
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{
    AppliedHash, Digest, GroupCursor, OrderEvents, SessionHello, SessionRequest, SessionRequests,
    session_request, session_response,
};

use crate::convert;
use crate::layout::SessionPlan;
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::SequencingInput;
use crate::mailbox::stream_queue::StreamTx;
use crate::metrics::Metrics;
use crate::rpc_context::RpcContext;
use crate::rpc_context::diverged::DivergedGroups;
use crate::state::{Effect, StoreState};
use crate::write::identity;

/// The maximum number of progress reports and digests queued for a slow voter.
const PERIODIC_QUEUE_MAX: usize = 1_024;

/// An open session with a voter.
#[derive(Debug)]
struct Session {
    stream: u64,
    tx: StreamTx<SessionRequests>,
    /// See [`SequencingInput::SessionOpened`].
    reopen: Arc<AtomicBool>,
    aliases: AliasEncoder,
    hello_due: bool,
    /// Records have become durable after a pause in their group's reports, so the next flush does not wait for a tick.
    /// That flush includes the other groups.
    is_urgent: bool,
    periodic: VecDeque<PeriodicRequest>,
    /// The stream was full, so sending resumes as soon as it has capacity, without waiting for a tick.
    is_blocked: bool,
    /// The last request was a report. Reports alternate with periodic requests.
    after_report: bool,
    /// The group of the last report. Groups are served round-robin.
    last_group: u16,
}

/// A request that is sent once a second for an ordering group.
#[derive(Debug)]
enum PeriodicRequest {
    Progress(u16),
    Digest(u16),
}

/// The reporting state of one ordering group.
#[derive(Debug)]
struct GroupReports {
    plan: usize,
    reports: Reporter,
    topics: TopicProgressReporter,
    /// The group may have something to report.
    dirty: bool,
    schedule: FlushSchedule,
    /// The index up to which the voter has applied entries and sent all events.
    applied: u64,
    /// The buckets whose events the session requests.
    buckets: Vec<Bucket>,
    backoff: ResyncBackoff,
}

impl GroupReports {
    /// Returns the next report, or `None` if all changes have been reported.
    fn next_report(&mut self, catalog: &Catalog) -> Option<Report> {
        let report = self.reports.next(catalog);
        match report {
            Some(_) => self.schedule.record_flush(Instant::now()),
            None => self.dirty = false,
        }
        report
    }

    /// Reports everything again from the start.
    fn restart(&mut self, catalog: &Catalog) {
        self.reports.restart(catalog);
        self.topics.restart(catalog);
        self.dirty = true;
    }
}

/// This store's sessions (one per session plan) and reporting state (one per ordering group).
#[derive(Debug)]
pub(crate) struct Sequencer {
    ctx: NodeContext,
    handle: WorkerHandle,
    diverged: DivergedGroups,
    metrics: Metrics,
    sessions: BTreeMap<usize, Session>,
    groups: BTreeMap<u16, GroupReports>,
    /// The running hash of each group's latest events. Each new session compares it with the voter's.
    checkpoints: BTreeMap<u16, AppliedHash>,
    unknown_topics: UnknownTopics,
    /// When order events last changed the index.
    applied_at: Option<Instant>,
    /// The task that maintains the session of each plan.
    tasks: Vec<(SessionPlan, TaskGuard)>,
}

impl Sequencer {
    /// Creates a sequencer without groups. [`Self::set_layout`] adds them.
    pub(crate) fn new(rpc: &RpcContext, checkpoints: BTreeMap<u16, AppliedHash>) -> Self {
        let RpcContext { ctx, handle, diverged, metrics, .. } = rpc.clone();
        Self {
            ctx,
            handle,
            diverged,
            metrics,
            sessions: BTreeMap::new(),
            groups: BTreeMap::new(),
            checkpoints,
            unknown_topics: UnknownTopics::default(),
            applied_at: None,
            tasks: Vec::new(),
        }
    }

    /// Handles an input. `is_held_back` returns whether an index copy needs a group's events to be ignored.
    pub(crate) fn on_input(
        &mut self,
        store: &mut StoreState,
        is_held_back: impl Fn(u16) -> bool,
        input: SequencingInput,
    ) {
        match input {
            SequencingInput::SessionOpened { plan, stream, tx, reopen } => {
                self.on_session_opened(store, plan, stream, tx, reopen)
            }
            SequencingInput::SessionFrame { plan, stream, response } => {
                self.on_session_frame(store, plan, stream, is_held_back, response)
            }
        }
    }

    /// Adopts the store's layout and buckets. Reopens the sessions whose buckets have changed, and restarts all session
    /// tasks if the plans have changed.
    pub(crate) fn set_layout(&mut self, store: &mut StoreState) {
        let plans = store.layout.plans.clone();
        let mut before = std::mem::take(&mut self.groups);
        for (plan, session_plan) in plans.iter().enumerate() {
            for &group in &session_plan.groups {
                let mut state = before.remove(&group).unwrap_or_else(|| GroupReports {
                    plan,
                    reports: Reporter::new(group),
                    topics: TopicProgressReporter::new(group),
                    dirty: false,
                    schedule: FlushSchedule::default(),
                    applied: 0,
                    buckets: Vec::new(),
                    backoff: ResyncBackoff::default(),
                });
                let buckets: Vec<Bucket> = store.catalog.held_in(group).collect();
                let has_changed = buckets != state.buckets;
                (state.plan, state.buckets) = (plan, buckets);
                self.groups.insert(group, state);
                if has_changed {
                    self.reopen(group);
                }
            }
        }
        for group in before.into_keys() {
            self.checkpoints.remove(&group);
            if self.diverged.set(group, false) {
                store.batcher.save_diverged(group, false);
            }
        }
        if self.tasks.iter().map(|(plan, _)| plan).ne(&plans) {
            self.sessions.clear();
            self.tasks.clear();
            for (index, plan) in plans.into_iter().enumerate() {
                let task = stream::run(self.ctx.clone(), self.handle.clone(), index, plan.clone());
                self.tasks.push((plan, self.ctx.process.spawn("store-session", task).abort_on_drop()));
            }
        }
    }

    /// Returns the last entry of each group whose events this store has, by packed group ID. Its hash is 0 if it is unknown.
    pub(crate) fn applied(&self, store: &StoreState) -> impl Iterator<Item = (u32, AppliedHash)> {
        let last = move |&group: &u16| {
            let index = store.catalog.groups().events_from(group) - 1;
            let checkpoint = self.checkpoints.get(&group).copied().filter(|known| known.index >= index);
            (convert::pack_group(group), checkpoint.unwrap_or(AppliedHash { index, hash: 0 }))
        };
        self.groups.keys().map(last)
    }

    /// Includes the topic in the next progress report.
    pub(crate) fn topic_changed(&mut self, store: &StoreState, topic: TopicId) {
        if let Some(state) = self.groups.get_mut(&store.catalog.groups().group_of(topic.bucket())) {
            state.topics.touch(topic);
        }
    }

    /// Closes a group's session. Its task then reconnects.
    fn end(&mut self, group: u16) {
        if let Some(plan) = self.groups.get(&group).map(|group| group.plan) {
            self.sessions.remove(&plan);
        }
    }

    /// Stops reporting a log that is closed and complete.
    pub(crate) fn on_log_closed(&mut self, store: &StoreState, log: LogNo) {
        let log = store.catalog.log(log).log_id;
        if let Some(state) = self.groups.get_mut(&store.catalog.groups().group_of(log.bucket)) {
            state.reports.log_completed(log);
            state.dirty = true;
        }
    }

    /// Returns whether a request is waiting for the next tick.
    pub(crate) fn needs_tick(&self) -> bool {
        let has_session = |plan| self.sessions.get(plan).is_some_and(|session| !session.is_blocked);
        self.sessions.values().any(|session| !session.is_blocked && !session.periodic.is_empty())
            || self.groups.values().any(|group| group.dirty && has_session(&group.plan))
    }

    /// Replaces the group's session with a new one to the same voter, which streams the events from the group's cursor.
    pub(crate) fn reopen(&mut self, group: u16) {
        let Some(state) = self.groups.get_mut(&group) else { return };
        // The old session did not send the events of new buckets, so its index must not advance the cursor.
        state.applied = 0;
        if let Some(session) = self.sessions.remove(&state.plan) {
            session.reopen.store(true, Ordering::Relaxed);
        }
    }

    fn on_session_opened(
        &mut self,
        store: &StoreState,
        plan: usize,
        stream: u64,
        tx: StreamTx<SessionRequests>,
        reopen: Arc<AtomicBool>,
    ) {
        // The new voter may have applied less than the previous one.
        for group in self.groups.values_mut().filter(|group| group.plan == plan) {
            group.applied = 0;
        }
        let session = Session {
            stream,
            tx,
            reopen,
            aliases: AliasEncoder::default(),
            hello_due: true,
            is_urgent: false,
            periodic: VecDeque::new(),
            is_blocked: false,
            after_report: false,
            last_group: 0,
        };
        self.sessions.insert(plan, session);
        for group in self.groups.values_mut().filter(|group| group.plan == plan) {
            group.restart(&store.catalog);
        }
    }

    fn on_session_frame(
        &mut self,
        store: &mut StoreState,
        plan: usize,
        stream: u64,
        is_held_back: impl Fn(u16) -> bool,
        kind: session_response::Kind,
    ) {
        if self.sessions.get(&plan).is_none_or(|session| session.stream != stream) {
            return;
        }
        let result = match kind {
            session_response::Kind::Welcome(_)
            | session_response::Kind::Heartbeat(_)
            | session_response::Kind::Stalled(_) => Ok(()),
            session_response::Kind::Compared(compared) => convert::ordering_group(compared.group)
                .map(|group| self.on_checkpoint_compared(store, group, compared.matches)),
            session_response::Kind::Events(events) => self.apply_events(store, is_held_back, events),
            session_response::Kind::Restart(restart) => convert::ordering_group(restart.group).map(|group| {
                if let Some(state) = self.groups.get_mut(&group) {
                    state.restart(&store.catalog);
                }
            }),
            session_response::Kind::EventsUnavailable(behind) => convert::ordering_group(behind.group)
                .and_then(|group| {
                    let events_from = number(behind.events_from, "events_unavailable.events_from")?;
                    if !self.diverged.contains(group) && self.groups.contains_key(&group) {
                        store.emit(Effect::IndexBehind { group, events_from });
                    }
                    Ok(())
                }),
        };
        if let Err(malformed) = result {
            tracing::warn!(%malformed, "closing a session after a malformed message");
            self.sessions.remove(&plan);
        }
    }

    /// Handles the result of the voter's comparison of a checkpoint with its own history.
    fn on_checkpoint_compared(&mut self, store: &mut StoreState, group: u16, matches: bool) {
        if self.diverged.set(group, !matches) {
            store.batcher.save_diverged(group, !matches);
            store.emit(Effect::DivergenceChanged(group));
        }
    }

    /// Stages a voter's order events in the catalog. Pauses the group if they do not continue the index.
    fn apply_events(
        &mut self,
        store: &mut StoreState,
        is_held_back: impl Fn(u16) -> bool,
        events: OrderEvents,
    ) -> Result<(), Malformed> {
        let group = convert::ordering_group(events.group)?;
        let is_paused = |state: &GroupReports| is_held_back(group) || state.backoff.is_paused();
        if self.groups.get(&group).is_none_or(is_paused) || self.diverged.contains(group) {
            return Ok(());
        }
        let applied = number(events.applied, "events.applied")?;
        let (mut rows, mut settled) = (Vec::new(), Vec::new());
        let mut inconsistent = None;
        for entry in events.entries {
            let entry = convert::entry_events(entry)?;
            if let Err(error) = store.catalog.stage(group, entry, &mut rows, &mut settled) {
                inconsistent = Some(error);
                break;
            }
        }
        if inconsistent.is_none()
            && let Some(state) = self.groups.get_mut(&group)
        {
            // The applied index alone does not justify a write. It is saved with the next events, or within a
            // second.
            state.applied = state.applied.max(applied);
            if events.hash != 0 && self.checkpoints.get(&group).is_none_or(|own| own.index < applied) {
                self.checkpoints.insert(group, AppliedHash { index: applied, hash: events.hash });
            }
            if !rows.is_empty() {
                state.backoff.reset();
                self.applied_at = Some(Instant::now());
                self.stage_applied(store, group, &mut rows, &mut settled);
            }
        }
        store.apply_staged(rows, settled);
        let (me, incarnation) = (store.me(), self.ctx.identity.incarnation.counter);
        if let Some((_, ended)) = store
            .catalog
            .logs()
            .incarnations_ended(group)
            .find(|(node, end)| *node == me && *end > incarnation)
        {
            identity::stop_superseded(&self.ctx, ended, "a later incarnation of this node was seen");
        }
        if let Some(error) = inconsistent
            && let Some(state) = self.groups.get_mut(&group)
        {
            let pause = state.backoff.start_pause(store.now());
            tracing::error!(group, %error, ?pause, "the order events do not continue the index; requesting them again after a pause");
        }
        Ok(())
    }

    /// Stages the index that the voter has applied, and writes the checkpoint with the group's rows.
    fn stage_applied(
        &mut self,
        store: &mut StoreState,
        group: u16,
        rows: &mut Vec<RowWrite>,
        settled: &mut Vec<StagedChange>,
    ) {
        let applied = self.groups.get(&group).map_or(0, |state| state.applied);
        store.catalog.groups_mut().stage_index(group, applied, rows, settled);
        if let Some(checkpoint) = self.checkpoints.get(&group).filter(|_| !rows.is_empty()) {
            store.batcher.save_checkpoint(group, *checkpoint);
        }
    }

    /// Queues progress reports and digests, saves the voters' applied indexes, and resumes paused groups.
    /// Called once a second.
    pub(crate) fn each_second(&mut self, store: &mut StoreState) {
        let now = store.now();
        let due = |(group, state): (&u16, &mut GroupReports)| state.backoff.take_due(now).then_some(*group);
        let due: Vec<u16> = self.groups.iter_mut().filter_map(due).collect();
        due.into_iter().for_each(|group| self.end(group));
        self.groups.values_mut().for_each(|state| state.reports.touch_ended(&store.catalog));
        // A diverged group sends no progress report, because its index counts entries of another history.
        let groups = self.groups.iter().filter(|(group, _)| !self.diverged.contains(**group));
        let groups: Vec<(u16, usize)> = groups.map(|(&group, state)| (group, state.plan)).collect();
        for (group, plan) in groups {
            let (mut rows, mut settled) = (Vec::new(), Vec::new());
            self.stage_applied(store, group, &mut rows, &mut settled);
            store.apply_staged(rows, settled);
            if let Some(session) = self.sessions.get_mut(&plan)
                && session.periodic.len() < PERIODIC_QUEUE_MAX
            {
                session.periodic.extend([PeriodicRequest::Progress(group), PeriodicRequest::Digest(group)]);
            }
        }
    }

    /// Counts and logs records of unknown topics. Such records block their log until the topic is known.
    pub(crate) fn check_unknown_topics(&mut self, store: &StoreState) {
        let (records, due) = self.unknown_topics.check(&store.catalog, store.now());
        self.metrics.unknown_topics.set(i64::try_from(records).unwrap_or(i64::MAX));
        for (log, topic) in due {
            tracing::warn!(%log, %topic, "records of an unknown topic are blocking their log");
        }
    }

    /// Includes the log in the next report.
    pub(crate) fn mark_reportable(&mut self, store: &StoreState, log: LogNo) {
        let Some(group) =
            store.catalog.logs().get(log).map(|log| store.catalog.groups().group_of(log.log_id.bucket))
        else {
            return;
        };
        if let Some(state) = self.groups.get_mut(&group) {
            state.reports.touch(log);
            state.dirty = true;
            if let Some(session) = self.sessions.get_mut(&state.plan) {
                session.is_urgent |= state.schedule.follows_pause(&self.ctx.batching, Instant::now())
                    && state.reports.has_unreported(&store.catalog, log);
            }
        }
    }

    /// Sends the requests that are due. `excess_below` returns the ID below which a topic exceeds its retention
    /// size, and that size in bytes.
    pub(crate) fn flush(
        &mut self,
        store: &StoreState,
        excess_below: &impl Fn(TopicId) -> (MessageId, u64),
        is_tick: bool,
    ) {
        self.sessions.retain(|_, session| !session.tx.is_closed());

        let due = |(&plan, session): (&usize, &mut Session)| {
            let is_urgent = std::mem::take(&mut session.is_urgent);
            (is_tick || is_urgent || session.hello_due || session.is_blocked).then_some(plan)
        };
        let plans: Vec<usize> = self.sessions.iter_mut().filter_map(due).collect();
        for plan in plans {
            while self.send_to_voter(store, excess_below, plan) {}
        }
    }

    /// Sends one message if there are requests and the stream has capacity. Returns whether it did.
    fn send_to_voter(
        &mut self,
        store: &StoreState,
        excess_below: &impl Fn(TopicId) -> (MessageId, u64),
        plan: usize,
    ) -> bool {
        let (mut requests, mut bytes) = (Vec::new(), 0);
        while bytes < SESSION_BATCH_BYTES_MAX
            && let Some(kind) = self.next_request(store, excess_below, plan)
            && let Some(session) = self.sessions.get_mut(&plan)
        {
            let mut request = SessionRequest { kind: Some(kind) };
            session.aliases.encode(&mut request);
            bytes += request.encoded_len();
            requests.push(request);
        }
        let Some(session) = self.sessions.get(&plan).filter(|_| !requests.is_empty()) else {
            return false;
        };
        // Reading the load starts its measurement, which an idle store must not pay for.
        let is_busy = self.applied_at.is_some_and(|at| at.elapsed() < PROGRESS_INTERVAL);
        let congested = is_busy && self.ctx.load.is_congested();
        session.tx.send(SessionRequests { requests, congested });
        true
    }

    /// Returns the next request, or `None` if there is none or the stream is full.
    fn next_request(
        &mut self,
        store: &StoreState,
        excess_below: &impl Fn(TopicId) -> (MessageId, u64),
        plan: usize,
    ) -> Option<session_request::Kind> {
        let session = self.sessions.get_mut(&plan)?;
        session.is_blocked = !session.tx.has_capacity();
        if session.is_blocked {
            return None;
        }
        if std::mem::take(&mut session.hello_due) {
            return Some(self.hello(store, plan));
        }
        if std::mem::replace(&mut session.after_report, false)
            && let Some(kind) = self.next_periodic(store, excess_below, plan)
        {
            return Some(kind);
        }
        self.next_report(store, plan).or_else(|| self.next_periodic(store, excess_below, plan))
    }

    /// Returns the next report, visiting the groups round-robin.
    fn next_report(&mut self, store: &StoreState, plan: usize) -> Option<session_request::Kind> {
        let Self { sessions, groups, .. } = self;
        let session = sessions.get_mut(&plan)?;
        let last = session.last_group;
        let after = groups.range((Bound::Excluded(last), Bound::Unbounded));
        let order: Vec<u16> = after.chain(groups.range(..=last)).map(|(&group, _)| group).collect();
        for group in order {
            let Some(state) = groups.get_mut(&group).filter(|state| state.plan == plan && state.dirty) else {
                continue;
            };
            if let Some(report) = state.next_report(&store.catalog) {
                (session.last_group, session.after_report) = (group, true);
                return Some(convert::report(group, report, !store.waiting_pushes.has_any(store.now())));
            }
        }
        None
    }

    /// Returns the next periodic request. A digest is sent only after all reports of its group.
    fn next_periodic(
        &mut self,
        store: &StoreState,
        excess_below: &impl Fn(TopicId) -> (MessageId, u64),
        plan: usize,
    ) -> Option<session_request::Kind> {
        let Self { sessions, groups, .. } = self;
        let session = sessions.get_mut(&plan)?;
        loop {
            let group = match *session.periodic.front()? {
                PeriodicRequest::Progress(group) => {
                    session.periodic.pop_front();
                    let topics =
                        groups.get_mut(&group).map(|state| state.topics.next(&store.catalog, excess_below));
                    let progress = store.catalog.progress(group);
                    return Some(convert::progress(group, progress, topics.unwrap_or_default()));
                }
                PeriodicRequest::Digest(group) => group,
            };
            let state = groups.get_mut(&group)?;
            if let Some(report) = state.next_report(&store.catalog) {
                return Some(convert::report(group, report, !store.waiting_pushes.has_any(store.now())));
            }
            session.periodic.pop_front();
            if state.reports.is_up_to_date() {
                return Some(digest(group, state.reports.digest()));
            }
        }
    }

    fn hello(&self, store: &StoreState, plan: usize) -> session_request::Kind {
        let groups = store.layout.plans.get(plan).map_or(&[][..], |plan| &plan.groups);
        let cursor = |&group: &u16| GroupCursor {
            group: convert::pack_group(group),
            events_from: store.catalog.groups().events_from(group),
            checkpoint: self.checkpoints.get(&group).copied(),
            buckets: store.catalog.held_in(group).map(|bucket| bucket.0.into()).collect(),
        };
        let groups = groups.iter().map(cursor).collect();
        session_request::Kind::Hello(SessionHello { envelope: Some(self.ctx.envelope()), groups })
    }
}

fn digest(group: u16, (session, digest, logs): (u64, u64, usize)) -> session_request::Kind {
    let logs = u32::try_from(logs).unwrap_or(u32::MAX);
    session_request::Kind::Digest(Digest { group: convert::pack_group(group), session, digest, logs })
}

const RESYNC_DELAY_FIRST: Duration = Duration::from_secs(1);
const RESYNC_DELAY_MAX: Duration = Duration::from_secs(300);

/// Backoff for an ordering group whose events do not continue this store's index. An immediate retry would
/// fail in the same way, so the delay doubles with each failure.
#[derive(Clone, Copy, Debug, Default)]
struct ResyncBackoff {
    /// When to retry. The group's events are ignored until then.
    until: Option<Duration>,
    pause: Duration,
}

impl ResyncBackoff {
    /// Starts a pause after inconsistent events, and returns its length.
    fn start_pause(&mut self, now: Duration) -> Duration {
        self.pause = (2 * self.pause).clamp(RESYNC_DELAY_FIRST, RESYNC_DELAY_MAX);
        self.until = Some(now + self.pause);
        self.pause
    }

    /// Resets the backoff after events were applied successfully.
    fn reset(&mut self) {
        *self = Self::default();
    }

    fn is_paused(&self) -> bool {
        self.until.is_some()
    }

    /// Ends the pause if it has elapsed. Returns `true` once, when it is time for a new session.
    fn take_due(&mut self, now: Duration) -> bool {
        self.until.take_if(|until| *until <= now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_until_reset() {
        let at = Duration::from_secs;
        let mut group = ResyncBackoff::default();
        assert!(!group.is_paused() && !group.take_due(at(9)));
        for (now, pause) in [(10, 1), (11, 2), (13, 4)] {
            assert_eq!(group.start_pause(at(now)), at(pause));
            assert!(group.is_paused() && !group.take_due(at(now + pause - 1)));
            assert!(group.take_due(at(now + pause)), "a new session");
            assert!(!group.is_paused() && !group.take_due(at(now + pause)), "once");
        }
        for _ in 0..20 {
            assert!(group.start_pause(at(99)) <= RESYNC_DELAY_MAX);
        }
        group.reset();
        assert_eq!(group.start_pause(at(100)), RESYNC_DELAY_FIRST);
    }
}
