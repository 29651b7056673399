//! The replicated state machine of an ordering group. Applying an entry depends only on the state, the entry
//! and its index, so all voters compute the same result.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use trunkline_types::limits::{ENTRY_FACT_RUNS_MAX, PEER_NUMBER_MAX};
use trunkline_types::{Bucket, FEWER_DATACENTERS, NodeId, Produced, TopicId, TopicName};

use super::entry::{Assignment, Entry, Kind, LogPart, PartRun};
use super::fact::{Fact, OrderedRun};
use super::history::{History, Since};
use super::logs::{Before, Logs, OpenLog};
use super::order_time::EntryTime;
use super::producers::{LastPush, Producers, fits};
use super::retention::Retention;
use super::runs::Run;
use super::topics::{Standing, Topic, Topics};
use super::trims::Gone;

/// Determines which buckets an ordering group orders. It is fixed when the cluster is initialized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    /// This group's number.
    pub group: u16,
    /// The number of ordering groups in the cluster.
    pub groups: u16,
    /// The number of buckets in the cluster.
    pub buckets: u32,
}

impl Shape {
    /// Returns `true` if this group orders `bucket`.
    pub fn owns(&self, bucket: Bucket) -> bool {
        bucket.0 % self.groups == self.group && u32::from(bucket.0) < self.buckets
    }

    /// Returns this group's buckets in ascending order.
    pub fn own_buckets(&self) -> impl Iterator<Item = Bucket> + '_ {
        let last = u16::try_from(self.buckets - 1).unwrap_or(u16::MAX);
        (self.group..=last).step_by(usize::from(self.groups)).map(Bucket)
    }
}

/// The result of applying an entry, which is returned to its proposer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The result of `CreateTopic`: the topic that now has the requested name.
    Topic {
        /// The topic's ID.
        id: TopicId,
        /// The topic's encoded options, which may differ from the requested ones if it already existed.
        options: Vec<u8>,
        /// Whether this entry created the topic.
        created: bool,
    },
    /// `CreateTopic` failed because the group has reached its topic limit.
    TooManyTopics,
    /// `CreateTopic` failed because the name is invalid or belongs to another group.
    NotHere,
    /// The result of `DeleteTopic`: `true` if the topic existed.
    Deleted(bool),
    /// The result of `Assign`.
    Assigned {
        /// The number of records that were sequenced, whether they got an ID or were discarded.
        records: u64,
    },
    /// The result of `EndIncarnations`, `CloseLogs`, `ForgetProducers`, `Trim` and `Fence`: the number of
    /// changes that took effect.
    Noted(u64),
    /// The result of `ConfigureTopic`.
    Configured {
        /// The topic's ID.
        id: TopicId,
        /// The topic's encoded options after this entry.
        options: Vec<u8>,
        /// Whether the compare-and-swap succeeded. If not, another update came first.
        taken: bool,
    },
    /// `ConfigureTopic` failed because the topic does not exist.
    NoTopic,
}

/// The bytes cannot be decoded as an [`ApplyResult`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the apply result is malformed or from another version")]
pub struct InvalidAnswer;

impl Answer {
    /// Encodes the result for the consensus layer.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("writing to memory cannot fail")
    }

    /// Decodes the result of [`ApplyResult::encode`].
    ///
    /// # Errors
    /// Returns [`InvalidApplyResult`] if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidAnswer> {
        postcard::from_bytes(bytes).map_err(|_| InvalidAnswer)
    }
}

/// The replicated state of an ordering group.
///
/// **Invariant** (I3): only this type assigns message IDs. Within a topic they have no gaps and are assigned
/// once. Each log's records are sequenced once, in log order.
///
/// **Invariant** (I6): of all records with the same (topic, producer, sequence), only the first to be
/// sequenced gets an ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    pub(super) shape: Shape,
    pub(super) applied: u64,
    pub(super) time: EntryTime,
    pub(super) topics: Topics,
    pub(super) logs: Logs,
    pub(super) producers: Producers,
    pub(super) history: History,
    pub(super) gone: Gone,
    /// The fenced stores, each with the map version of its fence.
    pub(super) fences: BTreeMap<NodeId, u64>,
}

impl State {
    /// Creates the state of a group that has applied no entries.
    pub fn new(shape: Shape) -> Self {
        Self {
            shape,
            applied: 0,
            time: EntryTime::default(),
            topics: Topics::default(),
            logs: Logs::default(),
            producers: Producers::default(),
            history: History::default(),
            gone: Gone::default(),
            fences: BTreeMap::new(),
        }
    }

    /// Returns the layout that determines this group's buckets.
    pub fn shape(&self) -> Shape {
        self.shape
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the latest commit time and retention time. Both are zero until an entry has carried them.
    pub fn time(&self) -> EntryTime {
        self.time
    }

    /// Returns the group's topics.
    pub fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Returns the group's origin logs.
    pub fn logs(&self) -> &Logs {
        &self.logs
    }

    /// Returns the deduplication state of the group's producers.
    pub fn producers(&self) -> &Producers {
        &self.producers
    }

    /// Returns the retained order events.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns the fenced stores, each with the map version of its fence.
    pub fn fences(&self) -> &BTreeMap<NodeId, u64> {
        &self.fences
    }

    /// Returns the highest map version of any fence, or 0 if there is none. Assignments proposed under an
    /// older map are rejected.
    pub fn fence(&self) -> u64 {
        self.fences.values().copied().max().unwrap_or(0)
    }

    /// Returns the next batch of events from index `from` on. See `EventHistory::since`.
    pub fn facts_since(&self, from: u64) -> Since {
        self.history.since(from, self.applied)
    }

    /// Returns a `LogOpened` event, sorted by log number, for each log that is open or was closed at or after
    /// index `from`. A store needs them to resolve the log numbers in the events from that index on.
    pub fn log_numbers(&self, from: u64) -> Vec<Fact> {
        let closed =
            self.history.iter().filter(|at| at.index >= from).flat_map(|at| at.facts.iter()).filter_map(
                |fact| match fact {
                    Fact::LogClosed { number, log, .. } => {
                        Some((*number, Fact::LogOpened { number: *number, log: *log, predecessor: None }))
                    }
                    _ => None,
                },
            );
        let open = self.logs.iter().map(|(number, log)| (number, opened(number, log)));
        let mut all: Vec<(u32, Fact)> = closed.chain(open).collect();
        all.sort_by_key(|(number, _)| *number);
        all.into_iter().map(|(_, fact)| fact).collect()
    }

    /// Applies the entry committed at `index`, and appends the resulting events to the history.
    pub fn apply(&mut self, index: u64, entry: &Entry) -> Answer {
        self.applied = self.applied.max(index);
        let mut facts = Vec::new();
        let answer = match entry {
            Entry::CreateTopic { name, options, retention } => {
                self.create_topic(index, name, options, *retention, &mut facts)
            }
            Entry::DeleteTopic { topic } => {
                let deleted = self.topics.delete(*topic);
                self.producers.delete(*topic);
                facts.extend(deleted.then_some(Fact::TopicDeleted { topic: *topic }));
                self.gone.void(index, deleted);
                Answer::Deleted(deleted)
            }
            Entry::Assign(assignment) => self.assign(index, assignment, &mut facts),
            Entry::EndBoots { node, counter } => {
                let news = self.logs.end_boots(index, *node, *counter);
                facts.extend(news.then_some(Fact::BootsEnded { node: *node, counter: *counter }));
                Answer::Noted(news.into())
            }
            Entry::CloseLogs { logs } => {
                for &(number, end) in logs {
                    let closed = self.logs.close(number, end);
                    facts.extend(closed.map(|log| Fact::LogClosed { number, log, end }));
                }
                Answer::Noted(facts.len() as u64)
            }
            Entry::ForgetProducers { topic, producers } => {
                self.forget_producers(*topic, producers, &mut facts)
            }
            Entry::ConfigureTopic { topic, configured, options, retention } => {
                self.configure_topic(index, *topic, *configured, options, *retention, &mut facts)
            }
            Entry::Trim(trim) => self.trim(trim, &mut facts),
            Entry::Fence { store, map_version } => self.fence_off(index, *store, *map_version, &mut facts),
        };
        self.history.push(index, self.time.order_ms, facts);
        answer
    }

    /// Advances the applied index past a Raft entry that has no command, such as a membership change or a new
    /// leader's blank entry.
    pub fn skip(&mut self, index: u64) {
        self.applied = self.applied.max(index);
    }

    fn create_topic(
        &mut self,
        index: u64,
        name: &str,
        options: &[u8],
        retention: Retention,
        facts: &mut Vec<Fact>,
    ) -> Answer {
        let Ok(valid) = TopicName::new(name) else { return Answer::NotHere };
        let bucket = valid.bucket(self.shape.buckets);
        if !self.shape.owns(bucket) {
            return Answer::NotHere;
        }
        if let Some(topic) = self.topics.named(name) {
            return Answer::Topic { id: topic.id, options: topic.options.to_vec(), created: false };
        }
        let Ok(Topic { id, .. }) = self.topics.create(index, bucket, name, options, retention) else {
            return Answer::TooManyTopics;
        };
        let id = *id;
        let (name, options) = (name.to_owned(), options.to_vec());
        facts.push(Fact::TopicCreated { topic: id, name, options: options.clone(), retention });
        Answer::Topic { id, options, created: true }
    }

    /// Records a fence and ends all incarnations of `store`. For [`EXPANSION_FENCE`], the event carries the
    /// map version as its counter, which is how stores learn of that fence.
    fn fence_off(&mut self, index: u64, store: NodeId, map_version: u64, facts: &mut Vec<Fact>) -> Answer {
        let known = self.fences.entry(store).or_insert(0);
        let news = map_version > *known;
        *known = map_version.max(*known);
        let counter = match store {
            FEWER_DATACENTERS => u32::try_from(map_version).unwrap_or(u32::MAX),
            _ => u32::MAX,
        };
        let ended = self.logs.end_boots(index, store, counter);
        facts.extend(ended.then_some(Fact::BootsEnded { node: store, counter }));
        Answer::Noted(news.into())
    }

    /// Applies an assignment.
    ///
    /// **Invariant** (I2): a report from a destroyed disk never orders a record. The proposer may have used
    /// an old map, or the proposal may have been in flight when the fence was committed. Such an assignment
    /// is ignored entirely, including its event trim.
    fn assign(&mut self, index: u64, assignment: &Assignment, facts: &mut Vec<Fact>) -> Answer {
        if assignment.map_version < self.fence() {
            return Answer::Assigned { records: 0 };
        }
        self.time = assignment.time.map_or(self.time, |time| self.time.advanced_to(time));
        self.history.trim(assignment.facts_trim);
        let records = assignment.logs.iter().map(|part| self.assign_part(index, part, facts)).sum();
        Answer::Assigned { records }
    }

    /// Sequences the records of `part` that come next in its log, and returns their number.
    fn assign_part(&mut self, index: u64, part: &LogPart, facts: &mut Vec<Fact>) -> u64 {
        if let super::entry::LogReference::Name { name, .. } = &part.log
            && !self.shape.owns(name.bucket)
        {
            return 0;
        }
        let named = self.logs.resolve(index, &part.log, &mut |number, log| facts.push(opened(number, log)));
        let Ok(number) = named else { return 0 };
        let Some(&log) = self.logs.get(number) else { return 0 };
        if part.from > log.ordered || !self.logs.may_begin(&log.name, log.before) {
            return 0;
        }
        let room = ENTRY_FACT_RUNS_MAX.saturating_sub(facts.iter().map(Fact::runs).sum());
        let (runs, last) = self.decide(index, &log, part, room);
        self.gone.void(index, runs.iter().any(|run| run.first_id == 0));
        let records = runs.iter().map(|run| run.count).sum();
        if records > 0 {
            facts.push(Fact::Ordered { number, bucket: log.name.bucket, from: log.ordered, runs });
            let open = self.logs.get_mut(number).expect("the log was resolved above");
            (open.ordered, open.last) = (log.ordered + records, last);
        }
        records
    }

    /// Sequences the part's unordered records. It stops at an unknown topic or producer, or after producing
    /// `runs_max` runs. Returns the runs and the log's last sequenced record.
    fn decide(
        &mut self,
        index: u64,
        log: &OpenLog,
        part: &LogPart,
        room: usize,
    ) -> (Vec<OrderedRun>, Option<Run>) {
        let now = LastPush { index, retention_ms: self.time.retention_ms };
        let mut decided = Decided { runs: Vec::new(), max: room };
        let mut skip = log.ordered - part.from;
        // The record just before the next one to sequence, which may be in the middle of the part.
        let (mut before, mut ordered) = (log.last, log.ordered);
        for run in &part.runs {
            let skipped = skip.min(run.count);
            skip -= skipped;
            if skipped == run.count {
                continue;
            }
            if decided.room() == 0 {
                break;
            }
            let Some(run) = self.undecided(log.name.bucket, before, run, skipped) else { break };
            // Stores reject larger sequences and IDs, and sums of them could overflow.
            let next_id = self.topics.get(run.topic).map_or(0, |topic| topic.next_id);
            if run.count > PEER_NUMBER_MAX.saturating_sub(ordered.max(next_id)) {
                break;
            }
            let count = match (self.topics.standing(run.topic), run.produced) {
                (Standing::Unknown, _) => break,
                (Standing::Deleted, _) => decided.push(run.topic, 0, run.count, None),
                (Standing::Live, None) => {
                    let first_id =
                        self.topics.take_ids(run.topic, run.count, now.retention_ms).expect("the topic is live");
                    decided.push(run.topic, first_id, run.count, None)
                }
                (Standing::Live, Some(produced)) => self.decide_produced(run, produced, now, &mut decided),
            };
            ordered += count;
            if count > 0 {
                before = Some(Run { count: 1, ..run.without(count - 1) });
            }
            if count < run.count {
                break;
            }
        }
        (decided.runs, before)
    }

    /// Expands `run` without its first `skipped` records. Returns `None` if its producer or previous record
    /// is unknown, or if its sequence numbers are invalid.
    fn undecided(&self, bucket: Bucket, before: Option<Run>, run: &PartRun, skipped: u64) -> Option<Run> {
        let count = run.count - skipped;
        let (topic, produced) = match run.kind {
            Kind::AsBefore => before.map(|before| (before.topic, before.next()))?,
            Kind::Topic(counter) => (TopicId::new(counter, bucket), None),
            Kind::Produced { topic_counter, producer, sequence } => {
                let topic = TopicId::new(topic_counter, bucket);
                let producer = self.producers.resolve(topic, producer)?;
                let produced = Produced { producer, sequence: sequence.checked_add(skipped)? };
                (topic, Some(produced))
            }
        };
        let fits = produced.is_none_or(|produced| fits(produced, count));
        fits.then_some(Run { topic, count, produced })
    }

    /// Assigns IDs to the records that are not duplicates. Returns the number of records sequenced, including
    /// duplicates.
    fn decide_produced(&mut self, run: Run, first: Produced, now: LastPush, decided: &mut Decided) -> u64 {
        let mut done = 0;
        for (count, is_new) in self.producers.take(run.topic, first, run.count, decided.room(), now) {
            let first_id = if is_new {
                self.topics.take_ids(run.topic, count, now.retention_ms).expect("the topic is live")
            } else {
                0
            };
            decided.push(run.topic, first_id, count, Some(first.plus(done)));
            done += count;
        }
        done
    }

    /// Returns the longest time for which the topic retains a message, or 0 if it does not exist.
    pub(super) fn kept_for(&self, topic: TopicId) -> u64 {
        self.topics.get(topic).map_or(0, |topic| topic.retention.age_at_most_ms())
    }

    fn forget_producers(
        &mut self,
        topic: TopicId,
        producers: &[(u32, u64)],
        facts: &mut Vec<Fact>,
    ) -> Answer {
        let (now, age_ms) = (self.time.retention_ms, self.kept_for(topic));
        let forgotten = producers
            .iter()
            .filter_map(|&(number, index)| self.producers.forget(topic, number, index, now, age_ms));
        let producers: Vec<_> = forgotten.collect();
        let news = producers.len() as u64;
        facts.extend((news > 0).then_some(Fact::ProducersForgotten { topic, producers }));
        Answer::Noted(news)
    }
}

/// Collects the ordered runs that one part produces, up to a limit.
struct Decided {
    runs: Vec<OrderedRun>,
    max: usize,
}

impl Decided {
    fn room(&self) -> usize {
        self.max.saturating_sub(self.runs.len())
    }

    /// Appends a run, merging it into the previous one if possible. Returns `count`.
    fn push(&mut self, topic: TopicId, first_id: u64, count: u64, produced: Option<Produced>) -> u64 {
        match self.runs.last_mut() {
            Some(last)
                if last.topic == topic
                    && (last.first_id == 0) == (first_id == 0)
                    && last.produced.map(|first| first.plus(last.count)) == produced =>
            {
                last.count += count;
            }
            _ => self.runs.push(OrderedRun { topic, first_id, count, produced }),
        }
        count
    }
}

fn opened(number: u32, log: &OpenLog) -> Fact {
    let predecessor = match log.before {
        Before::Log(predecessor) => Some(predecessor),
        Before::Unknown | Before::Nothing => None,
    };
    Fact::LogOpened { number, log: log.name, predecessor }
}

#[cfg(test)]
mod tests;
