//! The leader's view of each store's report session and latest progress report. This is soft state, and a new
//! leader starts without it.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::limits::{OPEN_LOGS_PER_GROUP_MAX, TOPICS_PER_GROUP_MAX};
use trunkline_types::{Boot, LogName, NodeId, TopicId};

use super::digest::digest;

/// Ticks (seconds) without a message after which a session expires. Stores send a digest every tick.
pub const SILENT_TICKS_MAX: u64 = 5;

/// The store and incarnation that sent a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source {
    /// The store's node ID.
    pub store: NodeId,
    /// The store's incarnation.
    pub boot: Boot,
}

/// A store's current report session.
#[derive(Clone, Debug)]
pub struct Session {
    /// The incarnation that started the session.
    pub boot: Boot,
    /// The session number, which increases within an incarnation.
    pub number: u64,
    /// The tick of the last report or digest.
    heard: u64,
    /// The exclusive durable end of each log that the session has reported and not removed.
    held: BTreeMap<LogName, u64>,
    /// Whether a digest has matched, which proves that the leader has received the store's full state.
    is_told: bool,
    /// A log and its first unordered sequence, if the last digest found the store to have that record but no
    /// run describes it.
    doubt: Option<(LogName, u64)>,
}

/// A store's once-per-second progress report for one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldVector {
    /// The events up to and including this Raft index are durable in the store. The other fields are as of
    /// this index.
    pub facts_index: u64,
    /// The exact, exclusive durable end of each log that has ended but is not closed.
    pub ended: BTreeMap<LogName, u64>,
    /// Closed logs of which the store is missing records.
    pub lacking: BTreeSet<LogName>,
    /// Updates for some topics. Earlier values stay valid for the topics that are not listed.
    pub topics: Vec<(TopicId, HeldTopic)>,
}

/// A store's progress for one topic, which the leader uses for retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldTopic {
    /// The store can read all IDs below this one, except trimmed ones.
    pub readable: u64,
    /// The IDs below this one exceed the topic's retention size.
    pub beyond: u64,
    /// The retention size from which the store computed `excess_below`. 0 means no limit.
    pub bytes_limit: u64,
}

/// A store's latest progress report, and the accumulated progress of its topics.
#[derive(Clone, Debug)]
struct Word {
    boot: Boot,
    heard: u64,
    held: HeldVector,
    topics: BTreeMap<TopicId, HeldTopic>,
}

/// The report sessions and progress reports of all stores.
#[derive(Clone, Debug, Default)]
pub struct Sessions {
    sessions: BTreeMap<NodeId, Session>,
    words: BTreeMap<NodeId, Word>,
    /// For each store, the last session whose restart was requested.
    asked: BTreeMap<NodeId, (Boot, u64)>,
    now: u64,
}

/// How a message's session relates to the leader's current session for that store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The message belongs to the current session, or starts a new one that replaces it.
    Live,
    /// The message is from an older incarnation or session, or from a copied data directory with the same
    /// incarnation counter.
    Old,
    /// The leader has no matching state for the session, so the store must restart its reports.
    Unknown,
}

/// Returns `true` if `incarnation` is older than `current`, or is a different one with the same counter.
///
/// In the second case two data directories share one node ID, and the leader cannot know which is right. The
/// first one counts for as long as its session is live. Other stores stop the second one (see
/// `store::incarnations`).
fn is_superseded(boot: Boot, known: Boot) -> bool {
    boot.counter < known.counter || (boot.counter == known.counter && boot.random != known.random)
}

impl Sessions {
    /// Checks a report's session number against the store's current session. A report with `first` set starts
    /// a new session unless it is stale.
    pub fn admit(&mut self, source: Source, number: u64, first: bool) -> Admission {
        let known = self.sessions.get_mut(&source.store);
        if let Some(known) = known {
            if is_superseded(source.boot, known.boot) || (source.boot == known.boot && number < known.number)
            {
                return Admission::Old;
            }
            if !first && (known.boot, known.number) == (source.boot, number) {
                known.heard = self.now;
                return Admission::Live;
            }
        }
        if !first {
            return Admission::Unknown;
        }
        if self.words.get(&source.store).is_some_and(|word| word.boot != source.boot) {
            self.words.remove(&source.store);
        }
        self.asked.remove(&source.store);
        let session = Session {
            boot: source.boot,
            number,
            heard: self.now,
            held: BTreeMap::new(),
            is_told: false,
            doubt: None,
        };
        self.sessions.insert(source.store, session);
        Admission::Live
    }

    /// Records a restart request, and returns `true` if it should be sent. It is sent once per session unless
    /// `force` is set.
    pub fn ask(&mut self, source: Source, number: u64, again: bool) -> bool {
        let before = self.asked.insert(source.store, (source.boot, number));
        again || before != Some((source.boot, number))
    }

    /// Sets a log's durable end in the store's session. 0 removes the log, because it is closed.
    pub fn say(&mut self, store: NodeId, log: LogName, held: u64) {
        let Some(session) = self.sessions.get_mut(&store) else { return };
        if held == 0 {
            session.held.remove(&log);
        } else if session.held.len() < OPEN_LOGS_PER_GROUP_MAX || session.held.contains_key(&log) {
            session.held.insert(log, held);
        }
    }

    /// Returns the exclusive durable end that `store` has reported for `log`, if any.
    pub fn held(&self, store: NodeId, log: &LogName) -> Option<u64> {
        self.sessions.get(&store)?.held.get(log).copied()
    }

    /// Returns the logs of a store's session with their durable ends, sorted by log ID.
    pub fn logs(&self, store: NodeId) -> impl Iterator<Item = (LogName, u64)> + '_ {
        self.sessions
            .get(&store)
            .into_iter()
            .flat_map(|session| session.held.iter().map(|(&log, &held)| (log, held)))
    }

    /// Returns each store that has a live session, with that session.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Session)> + '_ {
        self.sessions.iter().map(|(&store, session)| (store, session))
    }

    /// Compares a store's digest with the leader's view of its session. On a mismatch, drops the session and
    /// returns `Unknown`.
    pub fn agrees(&mut self, source: Source, number: u64, said: u64) -> Admission {
        let now = self.now;
        let Some(session) = self.sessions.get_mut(&source.store) else { return Admission::Unknown };
        if is_superseded(source.boot, session.boot)
            || (source.boot == session.boot && number < session.number)
        {
            return Admission::Old;
        }
        let same = (session.boot, session.number) == (source.boot, number);
        if !same || digest(session.held.iter().map(|(&log, &held)| (log, held))) != said {
            self.sessions.remove(&source.store);
            return Admission::Unknown;
        }
        (session.heard, session.is_told) = (now, true);
        Admission::Live
    }

    /// Returns `true` if a digest has confirmed that the leader knows all of the store's unordered records.
    pub fn is_told(&self, store: NodeId) -> bool {
        self.sessions.get(&store).is_some_and(|session| session.is_told)
    }

    /// Records a log and sequence for which no run has been reported. Returns `true` if the previous digest
    /// found the same gap.
    pub fn doubt(&mut self, store: NodeId, doubt: Option<(LogName, u64)>) -> bool {
        let Some(session) = self.sessions.get_mut(&store) else { return false };
        let before = std::mem::replace(&mut session.doubt, doubt);
        doubt.is_some() && before == doubt
    }

    /// Drops the store's report session, but keeps its progress report.
    pub fn drop_session(&mut self, store: NodeId) {
        self.sessions.remove(&store);
    }

    /// Records a progress report. Returns `false`, and ignores it, if its incarnation is superseded.
    pub fn hear(&mut self, source: Source, mut held: HeldVector) -> bool {
        let superseded = |known: Boot| is_superseded(source.boot, known);
        if self.words.get(&source.store).is_some_and(|word| superseded(word.boot))
            || self.sessions.get(&source.store).is_some_and(|session| superseded(session.boot))
        {
            return false;
        }
        let before = self.words.remove(&source.store).filter(|word| word.boot == source.boot);
        let mut topics = before.map(|word| word.topics).unwrap_or_default();
        for (topic, held) in std::mem::take(&mut held.topics) {
            if topics.len() < TOPICS_PER_GROUP_MAX || topics.contains_key(&topic) {
                topics.insert(topic, held);
            }
        }
        let word = Word { boot: source.boot, heard: self.now, held, topics };
        self.words.insert(source.store, word);
        true
    }

    /// Returns the progress that `store` last reported for `topic`, if any.
    pub fn topic(&self, store: NodeId, topic: TopicId) -> Option<HeldTopic> {
        self.words.get(&store)?.topics.get(&topic).copied()
    }

    /// Drops the progress of all topics for which `is_needed` returns `false`.
    pub fn forget_topics(&mut self, is_needed: impl Fn(TopicId) -> bool) {
        self.words.values_mut().for_each(|word| word.topics.retain(|topic, _| is_needed(*topic)));
    }

    /// Returns the Raft index up to which `store` has reported durable events, if any.
    pub fn facts_index(&self, store: NodeId) -> Option<u64> {
        self.words.get(&store).map(|word| word.held.facts_index)
    }

    /// Returns the exact, exclusive durable end that `store` has reported for an ended log.
    ///
    /// Returns `None` if the store's event index is below `index`, if it has not listed the log, or if it
    /// lists the log as incomplete.
    pub fn exact(&self, store: NodeId, log: &LogName, index: u64) -> Option<u64> {
        let held = self.words.get(&store).map(|word| &word.held).filter(|held| held.facts_index >= index)?;
        held.ended.get(log).filter(|_| !held.lacking.contains(log)).copied()
    }

    /// Returns the number of (store, closed log) pairs for which the store reports missing records.
    pub fn lacking(&self) -> usize {
        self.words.values().map(|word| word.held.lacking.len()).sum()
    }

    /// Drops a store's session and progress report after it has disconnected from the forwarding voter. A
    /// different session of the store is not affected.
    pub fn gone(&mut self, source: Source, number: u64) {
        let is_it = |session: &Session| session.boot == source.boot && session.number == number;
        if self.sessions.get(&source.store).is_some_and(is_it) {
            self.sessions.remove(&source.store);
            self.words.remove(&source.store);
        }
    }

    /// Advances time by one tick, and drops the sessions and progress reports that have been idle for too
    /// long.
    pub fn tick(&mut self) {
        self.now += 1;
        let now = self.now;
        self.sessions.retain(|_, session| session.heard + SILENT_TICKS_MAX >= now);
        self.words.retain(|_, word| word.heard + SILENT_TICKS_MAX >= now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(counter: u32, random: u64) -> Source {
        Source { store: NodeId(1), boot: Boot { counter, random } }
    }

    #[test]
    fn a_second_directory_with_the_same_boot_counter_says_nothing_while_the_first_is_heard() {
        let (first, second) = (source(3, 7), source(3, 8));
        let nothing = digest([]);
        let mut sessions = Sessions::default();
        assert_eq!(sessions.admit(first, 4, true), Admission::Live);
        let held = |facts_index| HeldVector { facts_index, ..HeldVector::default() };
        assert!(sessions.hear(first, held(9)));
        for number in [1, 9] {
            assert_eq!(sessions.admit(second, number, true), Admission::Old);
            assert_eq!(sessions.agrees(second, number, nothing), Admission::Old);
        }
        assert!(!sessions.hear(second, held(99)));
        assert_eq!(sessions.agrees(first, 4, nothing), Admission::Live, "the first session is unaffected");
        assert_eq!(sessions.facts_index(NodeId(1)), Some(9));
        for _ in 0..=SILENT_TICKS_MAX {
            sessions.tick();
        }
        assert_eq!(sessions.admit(second, 1, true), Admission::Live, "the first session has expired");
        assert_eq!(sessions.admit(source(4, 1), 1, true), Admission::Live, "a later incarnation");
        assert_eq!(sessions.admit(second, 2, true), Admission::Old);
    }
}
