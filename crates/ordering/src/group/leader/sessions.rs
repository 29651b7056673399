//! The leader's view of each store's report session and latest progress report. This is soft state, and a new
//! leader starts without it.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::limits::TOPICS_PER_GROUP_MAX;
use trunkline_types::{Incarnation, LogId, NodeId, Sequence, TopicId};

use crate::group::report::{ReportSource, StoreProgress, TopicProgress, digest};
use crate::limits::OPEN_LOGS_PER_GROUP_MAX;

/// Ticks (seconds) without a message after which a session expires. Stores send a digest every tick.
pub(super) const IDLE_TICKS_MAX: u64 = 5;

/// A store's current report session.
#[derive(Clone, Debug)]
struct Session {
    /// The incarnation that started the session.
    incarnation: Incarnation,
    /// The session number, which increases within an incarnation.
    number: u64,
    /// The tick of the last report or digest.
    last_tick: u64,
    /// The exclusive durable end of each log that the session has reported and not removed.
    durable_ends: BTreeMap<LogId, Sequence>,
    /// Whether a digest has matched, which proves that the leader has received the store's full state.
    is_synced: bool,
    /// A log and its first unordered sequence, if the last digest found the store to have that record but no
    /// run describes it.
    missing_runs: Option<(LogId, Sequence)>,
}

/// A store's latest progress report, and the accumulated progress of its topics.
#[derive(Clone, Debug)]
struct LatestProgress {
    incarnation: Incarnation,
    last_tick: u64,
    report: StoreProgress,
    topics: BTreeMap<TopicId, TopicProgress>,
}

/// The report sessions and progress reports of all stores.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    sessions: BTreeMap<NodeId, Session>,
    progress: BTreeMap<NodeId, LatestProgress>,
    /// For each store, the last session whose restart was requested.
    restart_requested: BTreeMap<NodeId, (Incarnation, u64)>,
    now: u64,
}

/// How a message's session relates to the leader's current session for that store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionMatch {
    /// The message belongs to the current session, or starts a new one that replaces it.
    Live,
    /// The message is from an older incarnation or session, or from a copied data directory with the same
    /// incarnation counter.
    Stale,
    /// The leader has no matching state for the session, so the store must restart its reports.
    Unknown,
}

/// Returns `true` if `incarnation` is older than `current`, or is a different one with the same counter.
///
/// In the second case two data directories share one node ID, and the leader cannot know which is right. The
/// first one counts for as long as its session is live. Other stores stop the second one (see
/// `store::incarnations`).
fn is_superseded(incarnation: Incarnation, current: Incarnation) -> bool {
    incarnation.counter < current.counter
        || (incarnation.counter == current.counter && incarnation.random != current.random)
}

impl Sessions {
    /// Checks a report's session number against the store's current session. A report with `first` set starts
    /// a new session unless it is stale.
    pub(super) fn admit(&mut self, source: ReportSource, number: u64, first: bool) -> SessionMatch {
        let current = self.sessions.get_mut(&source.store);
        if let Some(current) = current {
            if is_superseded(source.incarnation, current.incarnation)
                || (source.incarnation == current.incarnation && number < current.number)
            {
                return SessionMatch::Stale;
            }
            if !first && (current.incarnation, current.number) == (source.incarnation, number) {
                current.last_tick = self.now;
                return SessionMatch::Live;
            }
        }
        if !first {
            return SessionMatch::Unknown;
        }
        if self.progress.get(&source.store).is_some_and(|latest| latest.incarnation != source.incarnation) {
            self.progress.remove(&source.store);
        }
        self.restart_requested.remove(&source.store);
        let session = Session {
            incarnation: source.incarnation,
            number,
            last_tick: self.now,
            durable_ends: BTreeMap::new(),
            is_synced: false,
            missing_runs: None,
        };
        self.sessions.insert(source.store, session);
        SessionMatch::Live
    }

    /// Records a restart request, and returns `true` if it should be sent. It is sent once per session unless
    /// `force` is set.
    pub(super) fn request_restart(&mut self, source: ReportSource, number: u64, force: bool) -> bool {
        let before = self.restart_requested.insert(source.store, (source.incarnation, number));
        force || before != Some((source.incarnation, number))
    }

    /// Sets a log's durable end in the store's session. 0 removes the log, because it is closed.
    pub(super) fn set_durable_end(&mut self, store: NodeId, log: LogId, durable_end: Sequence) {
        let Some(session) = self.sessions.get_mut(&store) else { return };
        if durable_end == Sequence(0) {
            session.durable_ends.remove(&log);
        } else if session.durable_ends.len() < OPEN_LOGS_PER_GROUP_MAX
            || session.durable_ends.contains_key(&log)
        {
            session.durable_ends.insert(log, durable_end);
        }
    }

    /// Returns the exclusive durable end that `store` has reported for `log`, if any.
    pub(super) fn durable_end(&self, store: NodeId, log: &LogId) -> Option<Sequence> {
        self.sessions.get(&store)?.durable_ends.get(log).copied()
    }

    /// Returns `true` if `store` has a live session.
    pub(super) fn is_reporting(&self, store: NodeId) -> bool {
        self.sessions.contains_key(&store)
    }

    /// Returns the logs of a store's session with their durable ends, sorted by log ID.
    pub(super) fn logs(&self, store: NodeId) -> impl Iterator<Item = (LogId, Sequence)> + '_ {
        self.sessions
            .get(&store)
            .into_iter()
            .flat_map(|session| session.durable_ends.iter().map(|(&log, &end)| (log, end)))
    }

    /// Returns each store that has a live session, with the incarnation that started it.
    pub(super) fn incarnations(&self) -> impl Iterator<Item = (NodeId, Incarnation)> + '_ {
        self.sessions.iter().map(|(&store, session)| (store, session.incarnation))
    }

    /// Compares a store's digest with the leader's view of its session. On a mismatch, drops the session and
    /// returns `Unknown`.
    pub(super) fn check_digest(
        &mut self,
        source: ReportSource,
        number: u64,
        store_digest: u64,
    ) -> SessionMatch {
        let now = self.now;
        let Some(session) = self.sessions.get_mut(&source.store) else { return SessionMatch::Unknown };
        if is_superseded(source.incarnation, session.incarnation)
            || (source.incarnation == session.incarnation && number < session.number)
        {
            return SessionMatch::Stale;
        }
        let same = (session.incarnation, session.number) == (source.incarnation, number);
        if !same || digest(session.durable_ends.iter().map(|(&log, &end)| (log, end))) != store_digest {
            self.sessions.remove(&source.store);
            return SessionMatch::Unknown;
        }
        (session.last_tick, session.is_synced) = (now, true);
        SessionMatch::Live
    }

    /// Returns `true` if a digest has confirmed that the leader knows all of the store's unordered records.
    pub(super) fn is_synced(&self, store: NodeId) -> bool {
        self.sessions.get(&store).is_some_and(|session| session.is_synced)
    }

    /// Records a log and sequence for which no run has been reported. Returns `true` if the previous digest
    /// found the same gap.
    pub(super) fn record_missing_runs(
        &mut self,
        store: NodeId,
        missing_runs: Option<(LogId, Sequence)>,
    ) -> bool {
        let Some(session) = self.sessions.get_mut(&store) else { return false };
        let before = std::mem::replace(&mut session.missing_runs, missing_runs);
        missing_runs.is_some() && before == missing_runs
    }

    /// Drops the store's report session, but keeps its progress report.
    pub(super) fn drop_session(&mut self, store: NodeId) {
        self.sessions.remove(&store);
    }

    /// Records a progress report. Returns `false`, and ignores it, if its incarnation is superseded.
    pub(super) fn record_progress(&mut self, source: ReportSource, mut progress: StoreProgress) -> bool {
        let superseded = |current: Incarnation| is_superseded(source.incarnation, current);
        if self.progress.get(&source.store).is_some_and(|latest| superseded(latest.incarnation))
            || self.sessions.get(&source.store).is_some_and(|session| superseded(session.incarnation))
        {
            return false;
        }
        let before =
            self.progress.remove(&source.store).filter(|latest| latest.incarnation == source.incarnation);
        let mut topics = before.map(|latest| latest.topics).unwrap_or_default();
        for (topic, progress) in std::mem::take(&mut progress.topics) {
            if topics.len() < TOPICS_PER_GROUP_MAX || topics.contains_key(&topic) {
                topics.insert(topic, progress);
            }
        }
        let latest =
            LatestProgress { incarnation: source.incarnation, last_tick: self.now, report: progress, topics };
        self.progress.insert(source.store, latest);
        true
    }

    /// Returns the progress that `store` last reported for `topic`, if any.
    pub(super) fn topic(&self, store: NodeId, topic: TopicId) -> Option<TopicProgress> {
        self.progress.get(&store)?.topics.get(&topic).copied()
    }

    /// Drops the progress of all topics for which `is_needed` returns `false`.
    pub(super) fn forget_topics(&mut self, is_needed: impl Fn(TopicId) -> bool) {
        self.progress.values_mut().for_each(|latest| latest.topics.retain(|topic, _| is_needed(*topic)));
    }

    /// Returns the Raft index up to which `store` has reported durable events, if any.
    pub(super) fn event_index(&self, store: NodeId) -> Option<u64> {
        self.progress.get(&store).map(|latest| latest.report.event_index)
    }

    /// Returns the exact, exclusive durable end that `store` has reported for an ended log.
    ///
    /// Returns `None` if the store's event index is below `index`, if it has not listed the log, or if it
    /// lists the log as incomplete.
    pub(super) fn exact_end(&self, store: NodeId, log: &LogId, index: u64) -> Option<Sequence> {
        let progress = self
            .progress
            .get(&store)
            .map(|latest| &latest.report)
            .filter(|progress| progress.event_index >= index)?;
        progress.ended.get(log).filter(|_| !progress.incomplete.contains_key(log)).copied()
    }

    /// Returns the exclusive durable end that `store` has reported for a closed log of which it lacks records.
    pub(super) fn incomplete_end(&self, store: NodeId, log: &LogId) -> Option<Sequence> {
        self.progress.get(&store)?.report.incomplete.get(log).copied()
    }

    /// Returns the closed logs of which any store lacks records.
    pub(super) fn incomplete(&self) -> BTreeSet<LogId> {
        self.progress.values().flat_map(|latest| latest.report.incomplete.keys().copied()).collect()
    }

    /// Returns the number of (store, closed log) pairs for which the store reports missing records.
    pub(super) fn incomplete_logs(&self) -> usize {
        self.progress.values().map(|latest| latest.report.incomplete.len()).sum()
    }

    /// Drops a store's session and progress report after it has disconnected from the forwarding voter. A
    /// different session of the store is not affected.
    pub(super) fn disconnected(&mut self, source: ReportSource, number: u64) {
        let is_same_session =
            |session: &Session| session.incarnation == source.incarnation && session.number == number;
        if self.sessions.get(&source.store).is_some_and(is_same_session) {
            self.sessions.remove(&source.store);
            self.progress.remove(&source.store);
        }
    }

    /// Advances time by one tick, and drops the sessions and progress reports that have been idle for too
    /// long.
    pub(super) fn tick(&mut self) {
        self.now += 1;
        let now = self.now;
        self.sessions.retain(|_, session| session.last_tick + IDLE_TICKS_MAX >= now);
        self.progress.retain(|_, latest| latest.last_tick + IDLE_TICKS_MAX >= now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(counter: u32, random: u64) -> ReportSource {
        ReportSource { store: NodeId(1), incarnation: Incarnation { counter, random } }
    }

    #[test]
    fn copied_directory_is_ignored() {
        let (first, second) = (source(3, 7), source(3, 8));
        let nothing = digest([]);
        let mut sessions = Sessions::default();
        assert_eq!(sessions.admit(first, 4, true), SessionMatch::Live);
        let progress = |event_index| StoreProgress { event_index, ..StoreProgress::default() };
        assert!(sessions.record_progress(first, progress(9)));
        for number in [1, 9] {
            assert_eq!(sessions.admit(second, number, true), SessionMatch::Stale);
            assert_eq!(sessions.check_digest(second, number, nothing), SessionMatch::Stale);
        }
        assert!(!sessions.record_progress(second, progress(99)));
        assert_eq!(
            sessions.check_digest(first, 4, nothing),
            SessionMatch::Live,
            "the first session is unaffected"
        );
        assert_eq!(sessions.event_index(NodeId(1)), Some(9));
        for _ in 0..=IDLE_TICKS_MAX {
            sessions.tick();
        }
        assert_eq!(sessions.admit(second, 1, true), SessionMatch::Live, "the first session has expired");
        assert_eq!(sessions.admit(source(4, 1), 1, true), SessionMatch::Live, "a later incarnation");
        assert_eq!(sessions.admit(second, 2, true), SessionMatch::Stale);
    }
}
