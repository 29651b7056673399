//! Sessions with voters: sends reports and progress reports, and applies order events to the index.

mod standstill;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use trunkline_ordering::store::{Catalog, LogNo, Reports, Row, Settled, ToldTopics};
use trunkline_types::limits::WORDS_BYTES_MAX;
use trunkline_types::{LogName, TopicId};
use trunkline_wire::Message as _;
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{
    AppliedHash, Digest, Facts, GroupCursor, SessionHello, SessionRequest, SessionRequests, session_request,
    session_response,
};
use trunkline_wire::short::Shortening;

use super::Worker;
use crate::convert;
use crate::layout::Layout;
use crate::outlet::Outlet;
use standstill::Standstill;

/// The maximum number of progress reports and digests queued for a slow voter.
const DUE_MAX: usize = 1_024;

/// An open session with a voter.
#[derive(Debug)]
struct Session {
    stream: u64,
    outlet: Outlet<SessionRequests>,
    names: Shortening,
    hello_due: bool,
    due: VecDeque<Due>,
    /// The stream was full, so sending resumes as soon as it has capacity, without waiting for a tick.
    cut_short: bool,
    /// The last request was a report. Reports alternate with periodic requests.
    after_report: bool,
    /// The group of the last report. Groups are served round-robin.
    last_group: u16,
}

/// A request that is sent once a second for an ordering group.
#[derive(Debug)]
enum Due {
    Held(u16),
    Digest(u16),
}

/// The reporting state of one ordering group.
#[derive(Debug)]
struct GroupReports {
    plan: usize,
    reports: Reports,
    topics: ToldTopics,
    /// The group may have something to report.
    dirty: bool,
    /// The index up to which the voter has applied entries and sent all events.
    applied: u64,
    /// The index is being copied from another store. Events are ignored until the copy ends.
    copying: bool,
    standstill: Standstill,
}

impl GroupReports {
    /// Reports everything again from the start.
    fn restart(&mut self, catalog: &Catalog) {
        self.reports.restart(catalog);
        self.topics.restart(catalog);
        self.dirty = true;
    }
}

/// This store's sessions (one per session plan) and reporting state (one per ordering group).
#[derive(Debug)]
pub(crate) struct Sessions {
    sessions: BTreeMap<usize, Session>,
    groups: BTreeMap<u16, GroupReports>,
    /// The running hash of each group's latest events. Each new session compares it with the voter's.
    checkpoints: BTreeMap<u16, AppliedHash>,
}

impl Sessions {
    pub(crate) fn new(layout: &Layout, checkpoints: BTreeMap<u16, AppliedHash>) -> Self {
        let mut sessions = Self { sessions: BTreeMap::new(), groups: BTreeMap::new(), checkpoints };
        sessions.follow(layout);
        sessions
    }

    /// Adopts a new layout. Closes all sessions, but keeps each group's reporting state.
    pub(super) fn follow(&mut self, layout: &Layout) {
        self.sessions.clear();
        let mut before = std::mem::take(&mut self.groups);
        for (plan, with) in layout.plans.iter().enumerate() {
            for &group in &with.groups {
                let mut known = before.remove(&group).unwrap_or_else(|| GroupReports {
                    plan,
                    reports: Reports::new(group),
                    topics: ToldTopics::new(group),
                    dirty: false,
                    applied: 0,
                    copying: false,
                    standstill: Standstill::default(),
                });
                known.plan = plan;
                self.groups.insert(group, known);
            }
        }
    }

    /// Includes the topic in the next progress report.
    pub(super) fn topic_changed(&mut self, group: u16, topic: TopicId) {
        if let Some(known) = self.groups.get_mut(&group) {
            known.topics.touch(topic);
        }
    }

    /// Closes a group's session. Its task then reconnects.
    fn end(&mut self, group: u16) {
        if let Some(plan) = self.groups.get(&group).map(|group| group.plan) {
            self.sessions.remove(&plan);
        }
    }

    /// Stops reporting a log that is closed and complete.
    pub(super) fn log_closed(&mut self, group: u16, log: LogName) {
        if let Some(known) = self.groups.get_mut(&group) {
            known.reports.closed(log);
            known.dirty = true;
        }
    }

    /// Returns whether a request is waiting for the next tick.
    pub(super) fn want_tick(&self) -> bool {
        let has_session = |plan| self.sessions.get(plan).is_some_and(|session| !session.cut_short);
        self.sessions.values().any(|session| !session.cut_short && !session.due.is_empty())
            || self.groups.values().any(|group| group.dirty && has_session(&group.plan))
    }

    /// Marks the group's index as being copied. Returns `false` if it already is, or if the group is unknown.
    pub(crate) fn begin_copying(&mut self, group: u16) -> bool {
        self.groups.get_mut(&group).is_some_and(|known| !std::mem::replace(&mut known.copying, true))
    }

    /// Ends the copy and restarts the session, so that it streams the events that follow the copy.
    pub(crate) fn end_copying(&mut self, group: u16) {
        if let Some(known) = self.groups.get_mut(&group) {
            known.copying = false;
        }
        self.end(group);
    }
}

impl Worker {
    pub(super) fn session_up(&mut self, plan: usize, stream: u64, outlet: Outlet<SessionRequests>) {
        // The new voter may have applied less than the previous one.
        for group in self.sessions.groups.values_mut().filter(|group| group.plan == plan) {
            group.applied = 0;
        }
        let session = Session {
            stream,
            outlet,
            names: Shortening::default(),
            hello_due: true,
            due: VecDeque::new(),
            cut_short: false,
            after_report: false,
            last_group: 0,
        };
        self.sessions.sessions.insert(plan, session);
        for group in self.sessions.groups.values_mut().filter(|group| group.plan == plan) {
            group.restart(&self.catalog);
        }
    }

    /// Includes the log in the next report.
    pub(super) fn reportable(&mut self, log: LogNo) {
        let Some(group) = self.catalog.get(log).map(|log| self.catalog.group_of(log.name.bucket)) else {
            return;
        };
        if let Some(known) = self.sessions.groups.get_mut(&group) {
            known.reports.touch(log);
            known.dirty = true;
        }
    }

    pub(super) fn session_frame(&mut self, plan: usize, stream: u64, what: session_response::What) {
        if self.sessions.sessions.get(&plan).is_none_or(|session| session.stream != stream) {
            return;
        }
        let taken = match what {
            session_response::What::Welcome(_)
            | session_response::What::Heartbeat(_)
            | session_response::What::Stalled(_) => Ok(()),
            session_response::What::Compared(compared) => {
                convert::ordering_group(compared.group).map(|group| self.compared(group, compared.matches))
            }
            session_response::What::Facts(facts) => self.take_facts(facts),
            session_response::What::Restart(restart) => convert::ordering_group(restart.group).map(|group| {
                if let Some(known) = self.sessions.groups.get_mut(&group) {
                    known.restart(&self.catalog);
                }
            }),
            session_response::What::Behind(behind) => {
                convert::ordering_group(behind.group).and_then(|group| {
                    self.begin_copy(group, number(behind.facts_from, "behind.facts_from")?);
                    Ok(())
                })
            }
        };
        if let Err(malformed) = taken {
            tracing::warn!(%malformed, "closing a session after a malformed message");
            self.sessions.sessions.remove(&plan);
        }
    }

    /// Handles the result of the voter's comparison of a checkpoint with its own history.
    fn compared(&mut self, group: u16, matches: bool) {
        if self.diverged.set(group, !matches) {
            self.commit.diverged(group, !matches);
            self.release_readers(group);
        }
    }

    /// Stages a voter's order events in the catalog. Pauses the group if they do not continue the index.
    fn take_facts(&mut self, facts: Facts) -> Result<(), Malformed> {
        let group = convert::ordering_group(facts.group)?;
        let is_paused = |known: &GroupReports| known.copying || known.standstill.stands();
        if self.sessions.groups.get(&group).is_none_or(is_paused) || self.diverged.contains(group) {
            return Ok(());
        }
        let applied = number(facts.applied, "facts.applied")?;
        let (mut rows, mut settled) = (Vec::new(), Vec::new());
        let mut inconsistent = None;
        for at in facts.at {
            let at = convert::facts_at(at)?;
            if let Err(error) = self.catalog.stage(group, at, &mut rows, &mut settled) {
                inconsistent = Some(error);
                break;
            }
        }
        if inconsistent.is_none()
            && let Some(known) = self.sessions.groups.get_mut(&group)
        {
            // The applied index alone does not justify a write. It is saved with the next events, or within a
            // second.
            known.applied = known.applied.max(applied);
            if facts.hash != 0 && self.sessions.checkpoints.get(&group).is_none_or(|own| own.index < applied)
            {
                self.sessions.checkpoints.insert(group, AppliedHash { index: applied, hash: facts.hash });
            }
            if !rows.is_empty() {
                known.standstill.is_over();
                self.stage_applied(group, &mut rows, &mut settled);
            }
        }
        self.take(rows, settled);
        let (me, boot) = (self.me(), self.host.identity.boot.counter);
        if let Some((_, ended)) =
            self.catalog.boots_ended(group).find(|(node, end)| *node == me && *end > boot)
        {
            self.superseded(ended, "a later incarnation of this node was seen");
        }
        if let Some(error) = inconsistent
            && let Some(known) = self.sessions.groups.get_mut(&group)
        {
            let pause = known.standstill.begins(self.started.elapsed());
            tracing::error!(group, %error, ?pause, "the order events do not continue the index; requesting them again after a pause");
        }
        Ok(())
    }

    /// Stages the index that the voter has applied, and writes the checkpoint with the group's rows.
    fn stage_applied(&mut self, group: u16, rows: &mut Vec<Row>, settled: &mut Vec<Settled>) {
        let applied = self.sessions.groups.get(&group).map_or(0, |known| known.applied);
        self.catalog.stage_index(group, applied, rows, settled);
        if let Some(checkpoint) = self.sessions.checkpoints.get(&group).filter(|_| !rows.is_empty()) {
            self.commit.checkpoint(group, *checkpoint);
        }
    }

    /// Applies staged changes, and adds their rows to the next write. Orderings take effect immediately
    /// because they are committed. Changes that describe this store's disk wait until the rows are durable.
    pub(crate) fn take(&mut self, rows: Vec<Row>, settled: Vec<Settled>) {
        self.write_rows(rows);
        let (later, now): (Vec<_>, Vec<_>) = settled.into_iter().partition(Settled::needs_disk);
        self.settle(&now);
        self.commit.settle(later);
    }

    /// Queues progress reports and digests, saves the voters' applied indexes, and resumes paused groups.
    /// Called once a second.
    pub(super) fn session_second(&mut self) {
        let now = self.now();
        let due = |(group, known): (&u16, &mut GroupReports)| known.standstill.is_due(now).then_some(*group);
        let due: Vec<u16> = self.sessions.groups.iter_mut().filter_map(due).collect();
        due.into_iter().for_each(|group| self.sessions.end(group));
        // A diverged group sends no progress report, because its index counts entries of another history.
        let groups = self.sessions.groups.iter().filter(|(group, _)| !self.diverged.contains(**group));
        let groups: Vec<(u16, usize)> = groups.map(|(&group, known)| (group, known.plan)).collect();
        for (group, plan) in groups {
            let (mut rows, mut settled) = (Vec::new(), Vec::new());
            self.stage_applied(group, &mut rows, &mut settled);
            self.take(rows, settled);
            if let Some(session) = self.sessions.sessions.get_mut(&plan)
                && session.due.len() < DUE_MAX
            {
                session.due.extend([Due::Held(group), Due::Digest(group)]);
            }
        }
    }

    pub(super) fn fill_sessions(&mut self) {
        self.sessions.sessions.retain(|_, session| !session.outlet.is_closed());
        let tick = self.pace.is_open();
        let due = |session: &Session| tick || session.hello_due || session.cut_short;
        let sessions = self.sessions.sessions.iter().filter(|(_, session)| due(session));
        let plans: Vec<usize> = sessions.map(|(&plan, _)| plan).collect();
        for plan in plans {
            while self.fill_session(plan) {}
        }
    }

    /// Sends one message if there are requests and the stream has capacity. Returns whether it did.
    fn fill_session(&mut self, plan: usize) -> bool {
        let (mut requests, mut bytes) = (Vec::new(), 0);
        while bytes < WORDS_BYTES_MAX
            && let Some(what) = self.next_request(plan)
            && let Some(session) = self.sessions.sessions.get_mut(&plan)
        {
            let mut request = SessionRequest { what: Some(what) };
            session.names.shorten(&mut request);
            bytes += request.encoded_len();
            requests.push(request);
        }
        let Some(session) = self.sessions.sessions.get(&plan).filter(|_| !requests.is_empty()) else {
            return false;
        };
        session.outlet.send(SessionRequests { requests });
        true
    }

    /// Returns the next request, or `None` if there is none or the stream is full.
    fn next_request(&mut self, plan: usize) -> Option<session_request::What> {
        let session = self.sessions.sessions.get_mut(&plan)?;
        session.cut_short = !session.outlet.has_room();
        if session.cut_short {
            return None;
        }
        if std::mem::take(&mut session.hello_due) {
            return Some(self.hello(plan));
        }
        if std::mem::replace(&mut session.after_report, false)
            && let Some(what) = self.next_due(plan)
        {
            return Some(what);
        }
        self.next_report(plan).or_else(|| self.next_due(plan))
    }

    /// Returns the next report, visiting the groups round-robin.
    fn next_report(&mut self, plan: usize) -> Option<session_request::What> {
        let Sessions { sessions, groups, .. } = &mut self.sessions;
        let session = sessions.get_mut(&plan)?;
        let last = session.last_group;
        let after = groups.range((Bound::Excluded(last), Bound::Unbounded));
        let order: Vec<u16> = after.chain(groups.range(..=last)).map(|(&group, _)| group).collect();
        for group in order {
            let Some(known) = groups.get_mut(&group).filter(|known| known.plan == plan && known.dirty) else {
                continue;
            };
            if let Some(report) = known.reports.next(&self.catalog) {
                (session.last_group, session.after_report) = (group, true);
                return Some(convert::report(group, report));
            }
            known.dirty = false;
        }
        None
    }

    /// Returns the next periodic request. A digest is sent only after all reports of its group.
    fn next_due(&mut self, plan: usize) -> Option<session_request::What> {
        let Sessions { sessions, groups, .. } = &mut self.sessions;
        let session = sessions.get_mut(&plan)?;
        loop {
            let group = match *session.due.front()? {
                Due::Held(group) => {
                    session.due.pop_front();
                    let topics = groups
                        .get_mut(&group)
                        .map(|known| known.topics.next(&self.catalog, |topic| self.sizes.beyond(topic)));
                    let held = self.catalog.held(group);
                    return Some(convert::held(group, held, topics.unwrap_or_default()));
                }
                Due::Digest(group) => group,
            };
            let known = groups.get_mut(&group)?;
            if let Some(report) = known.reports.next(&self.catalog) {
                return Some(convert::report(group, report));
            }
            known.dirty = false;
            session.due.pop_front();
            if known.reports.is_quiet() {
                return Some(digest(group, known.reports.digest()));
            }
        }
    }

    fn hello(&self, plan: usize) -> session_request::What {
        let groups = self.layout.plans.get(plan).map_or(&[][..], |plan| &plan.groups);
        let cursor = |&group: &u16| GroupCursor {
            group: convert::packed(group),
            facts_from: self.catalog.facts_from(group),
            checkpoint: self.sessions.checkpoints.get(&group).copied(),
        };
        let groups = groups.iter().map(cursor).collect();
        session_request::What::Hello(SessionHello { envelope: Some(self.host.envelope()), groups })
    }
}

fn digest(group: u16, (session, digest, logs): (u64, u64, usize)) -> session_request::What {
    let logs = u32::try_from(logs).unwrap_or(u32::MAX);
    session_request::What::Digest(Digest { group: convert::packed(group), session, digest, logs })
}
