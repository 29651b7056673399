//! Applies order events to the catalog in two steps.
//!
//! [`Catalog::stage`] validates events when they arrive and returns the rows to write. [`Catalog::publish`]
//! makes their effects visible to readers and reports. Message IDs may be published at once, but the event
//! index only after the rows are durable.

use thiserror::Error;
use trunkline_types::{LogName, NodeId, Produced, ProducerId, TopicId};

use super::catalog::{Catalog, Effect};
use super::log::{Log, LogNo};
use super::topic::{IndexRun, Topic};
use super::trim::Void;
use crate::group::{OrderedRun, Predecessor};

/// An order event as a store receives it. See [`crate::group::OrderEvent`] for the group's form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fact {
    /// A topic was created.
    TopicCreated {
        /// The new topic's ID.
        topic: TopicId,
        /// The topic's name.
        name: String,
        /// The encoded topic options.
        options: Vec<u8>,
    },
    /// A topic was deleted.
    TopicDeleted {
        /// The deleted topic.
        topic: TopicId,
    },
    /// The group has opened an origin log and assigned it a number.
    LogOpened {
        /// The number by which later events refer to the log.
        number: u32,
        /// The log's ID.
        log: LogName,
        /// The preceding log, if there is one and the group knows it.
        predecessor: Option<Predecessor>,
    },
    /// Consecutive records of a log were sequenced: each got a message ID or was discarded.
    Ordered {
        /// The group's number for the log.
        number: u32,
        /// The sequence of the first record.
        from: u64,
        /// The records and their IDs, in log order.
        runs: Vec<OrderedRun>,
    },
    /// A node's older incarnations have ended and append no more records.
    BootsEnded {
        /// The node.
        node: NodeId,
        /// All incarnations with a lower counter have ended.
        counter: u32,
    },
    /// A log was closed. Records beyond its end were never acknowledged and are dropped.
    LogClosed {
        /// The group's number for the log.
        number: u32,
        /// The log's final, exclusive end.
        end: u64,
    },
    /// The group has dropped the deduplication state of some producers.
    ProducersForgotten {
        /// The topic of the producers.
        topic: TopicId,
        /// The forgotten producers.
        producers: Vec<ProducerId>,
    },
    /// A topic's options were replaced.
    TopicConfigured {
        /// The updated topic.
        topic: TopicId,
        /// The new encoded options.
        options: Vec<u8>,
    },
    /// Retention has removed a topic's oldest messages.
    Trimmed {
        /// The trimmed topic.
        topic: TopicId,
        /// The first message ID that remains.
        below: u64,
    },
    /// Earlier events are durable in every datacenter, so the records that they discarded may be deleted.
    Everywhere {
        /// The last Raft index whose events are durable everywhere.
        index: u64,
    },
}

/// The events that one applied Raft entry produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FactsAt {
    /// The entry's Raft index, or 0 for the `LogOpened` events that start a session.
    pub index: u64,
    /// The commit time of the messages that these events order, in milliseconds since the Unix epoch. 0 if
    /// unknown.
    pub order_time_ms: u64,
    /// The events, in the order in which they occurred.
    pub facts: Vec<Fact>,
}

/// The index and commit time of the entry that produced an event.
#[derive(Clone, Copy, Debug)]
struct EntryAt {
    index: u64,
    order_time_ms: u64,
}

/// A change that the driver must write to disk, in one batch with all other changes from the same events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Row {
    /// Write the log's current ID, predecessor and end from the catalog.
    Log(LogNo),
    /// Delete a closed log's records beyond its end.
    DropBeyond {
        /// The closed log.
        log: LogNo,
        /// The first sequence to delete.
        end: u64,
    },
    /// Write the mapping from a group's log number to the local one.
    Number {
        /// The ordering group's number.
        group: u16,
        /// The group's number for the log.
        number: u32,
        /// The local number, or `None` if this store does not track the log.
        log: Option<LogNo>,
    },
    /// Delete the mapping of a log that has been closed.
    NumberClosed {
        /// The ordering group's number.
        group: u16,
        /// The group's number for the log.
        number: u32,
    },
    /// Write the topic's current name, options and deletion status from the catalog.
    Topic(TopicId),
    /// Write the topic's current next ID and watermark from the catalog.
    Mark(TopicId),
    /// Write an index row, which maps message IDs to records.
    Index {
        /// The topic of the messages.
        topic: TopicId,
        /// The message IDs and their records.
        run: IndexRun,
    },
    /// Write a reverse index row, which maps records to message IDs.
    Order {
        /// The log of the records.
        log: LogNo,
        /// The sequence of the first record.
        seq: u64,
        /// The records' topic and IDs.
        run: OrderedRun,
    },
    /// Write a row that maps a producer's consecutive sequence numbers to message IDs.
    Sequences {
        /// The topic of the messages.
        topic: TopicId,
        /// The first message's deduplication key.
        first: Produced,
        /// The first message's ID.
        first_id: u64,
        /// The number of messages.
        count: u64,
    },
    /// Write a producer's current set of sequence numbers from the catalog.
    Producer {
        /// The topic of the producer.
        topic: TopicId,
        /// The producer.
        producer: ProducerId,
    },
    /// Delete all rows of one producer in a topic.
    ForgetProducer {
        /// The topic of the producer.
        topic: TopicId,
        /// The producer.
        producer: ProducerId,
    },
    /// Delete the rows of all producers in a topic.
    ForgetProducers(TopicId),
    /// Write the counter below which a node's incarnations have ended.
    Boot {
        /// The number of the ordering group that committed it.
        group: u16,
        /// The node.
        node: NodeId,
        /// All incarnations with a lower counter have ended.
        counter: u32,
    },
    /// Write a group's event index.
    Facts {
        /// The ordering group's number.
        group: u16,
        /// The Raft index up to which all events have been written.
        index: u64,
    },
    /// Set or clear the marker of an index copy in progress. While it is set, the group's rows may reflect
    /// different event indexes.
    Copying {
        /// The ordering group's number.
        group: u16,
        /// The event index of the source stores, or `None` to clear the marker.
        upto: Option<u64>,
    },
    /// Write the commit time of a topic's messages from `id` up to the next such row.
    Time {
        /// The topic of the messages.
        topic: TopicId,
        /// The first message ID with this time.
        id: u64,
        /// The commit time, in milliseconds since the Unix epoch.
        ms: u64,
    },
    /// Write the topic's current first untrimmed ID and purge position from the catalog.
    Trim(TopicId),
    /// Write a marker for discarded records, so that they can be purged later.
    Void {
        /// The log of the records.
        log: LogNo,
        /// The sequence of the first record.
        seq: u64,
        /// The number of records and the event that discarded them.
        void: Void,
    },
    /// Write the index up to which a group's events are durable in every datacenter.
    Everywhere {
        /// The ordering group's number.
        group: u16,
        /// The last Raft index whose events are durable everywhere.
        index: u64,
    },
}

/// A change that has been staged and must be passed, in order, to [`Catalog::publish`].
///
/// Some changes must wait until their rows are durable (see [`StagedChange::needs_disk`]). The others may be
/// published at once, because they are committed and would be received again after a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Settled {
    /// Records were sequenced.
    Ordered {
        /// The log of the records.
        log: LogNo,
        /// The sequence of the first record.
        from: u64,
        /// The records and their IDs, in log order.
        runs: Vec<OrderedRun>,
    },
    /// A group's event index has advanced.
    Facts {
        /// The ordering group's number.
        group: u16,
        /// The new event index.
        index: u64,
    },
    /// A topic was trimmed.
    Trimmed {
        /// The trimmed topic.
        topic: TopicId,
    },
    /// An index was copied from another store.
    Copied {
        /// The first unordered sequence of each copied log.
        logs: Vec<(LogNo, u64)>,
        /// The next message ID of each copied topic.
        topics: Vec<(TopicId, u64)>,
    },
}

impl Settled {
    /// Returns `true` if the change may be published only after its rows are durable.
    pub fn needs_disk(&self) -> bool {
        match self {
            Self::Ordered { .. } | Self::Trimmed { .. } => false,
            Self::Facts { .. } | Self::Copied { .. } => true,
        }
    }
}

/// An order event that does not continue the store's state. The event was not applied, but the events before
/// it were.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Inconsistent {
    /// The event refers to a log number that no `LogOpened` event has defined.
    #[error("an order event refers to log number {0}, which was not opened")]
    UnknownNumber(u32),
    /// The event's records do not start at the log's first unordered sequence.
    #[error("an order event orders log {log} from {from}, but this store has it ordered up to {ordered}")]
    LogGap {
        /// The log's ID.
        log: LogName,
        /// The event's first sequence.
        from: u64,
        /// The first unordered sequence in this store.
        ordered: u64,
    },
    /// The event's IDs do not start at the topic's next ID.
    #[error("an order event assigns ID {first} in topic {topic}, but this store expects {next}")]
    TopicGap {
        /// The topic's ID.
        topic: TopicId,
        /// The event's first message ID.
        first: u64,
        /// The topic's next message ID in this store.
        next: u64,
    },
}

impl Catalog {
    /// Stages the events of one entry, and appends the rows to write and the changes to pass to
    /// [`Catalog::publish`]. An entry that has already been staged is ignored.
    ///
    /// # Errors
    /// Returns [`InconsistentEvent`] if an event does not continue the store's state. The driver must still
    /// write `rows`, and must restart the session from [`Catalog::events_from`].
    pub fn stage(
        &mut self,
        group: u16,
        at: FactsAt,
        rows: &mut Vec<Row>,
        settled: &mut Vec<Settled>,
    ) -> Result<(), Inconsistent> {
        if at.index != 0 && at.index < self.facts_from(group) {
            return Ok(());
        }
        let entry = EntryAt { index: at.index, order_time_ms: at.order_time_ms };
        for fact in at.facts {
            self.stage_one(group, entry, fact, rows, settled)?;
        }
        self.stage_index(group, at.index, rows, settled);
        Ok(())
    }

    /// Advances the group's staged event index to `index`. All events up to there must have been staged.
    pub fn stage_index(&mut self, group: u16, index: u64, rows: &mut Vec<Row>, settled: &mut Vec<Settled>) {
        let known = self.group_mut(group);
        if index > known.staged {
            known.staged = index;
            rows.push(Row::Facts { group, index });
            settled.push(Settled::Facts { group, index });
        }
    }

    fn stage_one(
        &mut self,
        group: u16,
        at: EntryAt,
        fact: Fact,
        rows: &mut Vec<Row>,
        settled: &mut Vec<Settled>,
    ) -> Result<(), Inconsistent> {
        match fact {
            Fact::TopicCreated { topic, name, options } => self.create_topic(topic, name, options, rows),
            Fact::TopicDeleted { topic } => self.delete_topic(at.index, topic, rows),
            Fact::LogOpened { number, log, predecessor } => {
                self.number_log(group, number, log, predecessor, rows)
            }
            Fact::Ordered { number, from, runs } => {
                if let Some(log) = self.numbered(group, number)? {
                    self.order(at, (log, from), runs, rows, settled)?;
                }
            }
            Fact::BootsEnded { node, counter } => {
                self.end_boots_below(group, node, counter, rows);
            }
            Fact::LogClosed { number, end } => {
                let log = self.numbered(group, number)?;
                self.group_mut(group).numbers.remove(&number);
                rows.push(Row::NumberClosed { group, number });
                if let Some(log) = log {
                    self.close_log(log, end, rows);
                }
            }
            Fact::ProducersForgotten { topic, producers } => {
                let held = self.holds(topic.bucket());
                for producer in producers.into_iter().filter(|_| held) {
                    self.producers.forget(topic, &producer);
                    rows.push(Row::ForgetProducer { topic, producer });
                }
            }
            Fact::TopicConfigured { topic, options } => {
                if let Some(known) = self.topics.get_mut(&topic) {
                    known.options = options;
                    rows.push(Row::Topic(topic));
                }
            }
            Fact::Trimmed { topic, below } => self.stage_trim(at.index, topic, below, rows, settled),
            Fact::Everywhere { index: known } => self.stage_everywhere(group, at.index, known, rows),
        }
        Ok(())
    }

    pub(super) fn end_boots_below(&mut self, group: u16, node: NodeId, counter: u32, rows: &mut Vec<Row>) {
        let known = self.group_mut(group).boots_ended.entry(node).or_insert(0);
        if counter > *known {
            *known = counter;
            rows.push(Row::Boot { group, node, counter });
            self.end_boots(group, node, counter);
        }
    }

    fn numbered(&mut self, group: u16, number: u32) -> Result<Option<LogNo>, Inconsistent> {
        self.group_mut(group).numbers.get(&number).copied().ok_or(Inconsistent::UnknownNumber(number))
    }

    fn create_topic(&mut self, topic: TopicId, name: String, options: Vec<u8>, rows: &mut Vec<Row>) {
        if !self.holds(topic.bucket()) || self.topics.contains_key(&topic) || self.is_deleted(topic) {
            return;
        }
        self.topic_names.insert(name.clone(), topic);
        self.topics.insert(topic, Topic::new(name, options));
        rows.extend([Row::Topic(topic), Row::Mark(topic)]);
    }

    fn delete_topic(&mut self, index: u64, id: TopicId, rows: &mut Vec<Row>) {
        let Some(topic) = self.topics.get_mut(&id).filter(|topic| !topic.deleted) else { return };
        (topic.deleted, topic.deleted_at) = (true, index);
        if self.topic_names.get(&topic.name) == Some(&id) {
            self.topic_names.remove(&topic.name);
        }
        self.producers.delete(id);
        rows.extend([Row::Topic(id), Row::ForgetProducers(id)]);
    }

    fn number_log(
        &mut self,
        group: u16,
        number: u32,
        name: LogName,
        predecessor: Option<Predecessor>,
        rows: &mut Vec<Row>,
    ) {
        if self.group_mut(group).numbers.contains_key(&number) {
            return;
        }
        // Staged events may be received again, and must not reopen a log that has been closed since.
        let wanted = self.holds(name.bucket) && !self.is_closed(&name);
        let log = wanted.then(|| self.open_log(name, predecessor, rows));
        self.group_mut(group).numbers.insert(number, log);
        rows.push(Row::Number { group, number, log });
        if let Some(log) = log {
            self.log_mut(log).number = Some(number);
            self.log_is_named(log);
        }
    }

    fn order(
        &mut self,
        at: EntryAt,
        (log, from): (LogNo, u64),
        runs: Vec<OrderedRun>,
        rows: &mut Vec<Row>,
        settled: &mut Vec<Settled>,
    ) -> Result<(), Inconsistent> {
        let known = self.log_mut(log);
        let end = from + runs.iter().map(|run| run.count).sum::<u64>();
        if end <= known.staged {
            return Ok(());
        }
        if from != known.staged {
            return Err(Inconsistent::LogGap { log: known.name, from, ordered: known.staged });
        }
        self.check_ids(&runs)?;
        self.log_mut(log).staged = end;
        let group = self.group_of(self.log(log).name.bucket);
        let mut seq = from;
        for &run in &runs {
            rows.push(Row::Order { log, seq, run });
            if run.first_id == 0 {
                rows.push(Row::Void { log, seq, void: Void { count: run.count, group, index: at.index } });
            } else {
                let topic =
                    self.topics.entry(run.topic).or_insert_with(|| Topic::new(String::new(), Vec::new()));
                topic.staged_next = run.first_id + run.count;
                let indexed = IndexRun { first: run.first_id, log, seq, count: run.count };
                rows.extend([Row::Index { topic: run.topic, run: indexed }, Row::Mark(run.topic)]);
                let news = topic.was_ordered(run.first_id, at.order_time_ms);
                let time = Row::Time { topic: run.topic, id: run.first_id, ms: at.order_time_ms };
                rows.extend(news.then_some(time));
            }
            self.note_producer(&run, rows);
            seq += run.count;
        }
        settled.push(Settled::Ordered { log, from, runs });
        Ok(())
    }

    fn note_producer(&mut self, run: &OrderedRun, rows: &mut Vec<Row>) {
        let Some(first) = run.produced else { return };
        self.producers.decided(run.topic, first, run.count);
        if !run.is_duplicate() {
            let (topic, producer) = (run.topic, first.producer);
            rows.push(Row::Sequences { topic, first, first_id: run.first_id, count: run.count });
            rows.push(Row::Producer { topic, producer });
        }
    }

    /// Checks that the runs' IDs continue their topics without a gap.
    fn check_ids(&self, runs: &[OrderedRun]) -> Result<(), Inconsistent> {
        let mut next = std::collections::BTreeMap::new();
        for run in runs.iter().filter(|run| run.first_id != 0) {
            let known = self.topics.get(&run.topic).map_or(1, |topic| topic.staged_next);
            let next = next.entry(run.topic).or_insert(known);
            if run.first_id != *next {
                return Err(Inconsistent::TopicGap { topic: run.topic, first: run.first_id, next: *next });
            }
            *next += run.count;
        }
        Ok(())
    }

    pub(super) fn close_log(&mut self, no: LogNo, end: u64, rows: &mut Vec<Row>) {
        let log = self.log_mut(no);
        log.number = None;
        if log.close(end) {
            rows.push(Row::DropBeyond { log: no, end });
        }
        rows.push(Row::Log(no));
        self.forget_if_complete(no);
    }

    /// Makes staged changes visible to readers and reports, and appends the actions that the driver must
    /// take.
    pub fn settle(&mut self, settled: &[Settled], effects: &mut Vec<Effect>) {
        for settled in settled {
            match settled {
                Settled::Ordered { log, from, runs } => self.settle_ordered(*log, *from, runs, effects),
                Settled::Facts { group, index } => {
                    let known = self.group_mut(*group);
                    known.settled = known.settled.max(*index);
                    self.index_written(effects);
                    self.trims_settled(*group, effects);
                }
                Settled::Trimmed { topic } => self.advance(*topic, effects),
                Settled::Copied { logs, topics } => self.settle_copied(logs, topics, effects),
            }
        }
    }

    fn settle_ordered(&mut self, no: LogNo, from: u64, runs: &[OrderedRun], effects: &mut Vec<Effect>) {
        let mut seq = from;
        for run in runs {
            if let Some(topic) = self.topics.get_mut(&run.topic).filter(|_| run.first_id != 0) {
                topic.index(IndexRun { first: run.first_id, log: no, seq, count: run.count });
                self.advance(run.topic, effects);
            }
            seq += run.count;
        }
        self.ordered_up_to(no, seq, effects);
    }

    pub(super) fn ordered_up_to(&mut self, no: LogNo, end: u64, effects: &mut Vec<Effect>) {
        let Some(log) = self.find_mut(no) else { return };
        log.ordered = log.ordered.max(end);
        log.runs.drop_below(log.ordered);
        self.runs_wanted(no, effects);
        effects.push(Effect::Reportable(no));
    }
}

impl Log {
    /// Returns the first sequence that no staged event has ordered. Those events may not be durable yet.
    pub fn staged(&self) -> u64 {
        self.staged
    }
}
