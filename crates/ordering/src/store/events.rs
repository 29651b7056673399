//! Applies order events to the catalog in two steps.
//!
//! [`Catalog::stage`] validates events when they arrive and returns the rows to write. [`Catalog::publish`]
//! makes their effects visible to readers and reports. Message IDs may be published at once, but the event
//! index only after the rows are durable.

use thiserror::Error;
use trunkline_types::{LogId, NodeId, ProducerId, ProducerSeq, TopicId};

use super::catalog::{Catalog, CatalogEffect};
use super::log::{LogNo, LogState};
use super::topic::{IndexRun, TopicIndex};
use super::trim::Discarded;
use crate::group::{OrderedRun, Predecessor};

/// An order event as a store receives it. See [`crate::group::OrderEvent`] for the group's form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderEvent {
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
        log: LogId,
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
    IncarnationsEnded {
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
    DurableEverywhere {
        /// The last Raft index whose events are durable everywhere.
        index: u64,
    },
}

/// The events that one applied Raft entry produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryEvents {
    /// The entry's Raft index, or 0 for the `LogOpened` events that start a session.
    pub index: u64,
    /// The commit time of the messages that these events order, in milliseconds since the Unix epoch. 0 if
    /// unknown.
    pub commit_time_ms: u64,
    /// The events, in the order in which they occurred.
    pub events: Vec<OrderEvent>,
}

/// The index and commit time of the entry that produced an event.
#[derive(Clone, Copy, Debug)]
struct EntryInfo {
    index: u64,
    commit_time_ms: u64,
}

/// A change that the driver must write to disk, in one batch with all other changes from the same events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowWrite {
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
    LogNumber {
        /// The ordering group's number.
        group: u16,
        /// The group's number for the log.
        number: u32,
        /// The local number, or `None` if this store does not track the log.
        log: Option<LogNo>,
    },
    /// Delete the mapping of a log that has been closed.
    RemoveLogNumber {
        /// The ordering group's number.
        group: u16,
        /// The group's number for the log.
        number: u32,
    },
    /// Write the topic's current name, options and deletion status from the catalog.
    Topic(TopicId),
    /// Write the topic's current next ID and watermark from the catalog.
    Watermark(TopicId),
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
        first: ProducerSeq,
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
    IncarnationsEnded {
        /// The number of the ordering group that committed it.
        group: u16,
        /// The node.
        node: NodeId,
        /// All incarnations with a lower counter have ended.
        counter: u32,
    },
    /// Write a group's event index.
    EventIndex {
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
    CommitTime {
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
    Discarded {
        /// The log of the records.
        log: LogNo,
        /// The sequence of the first record.
        seq: u64,
        /// The number of records and the event that discarded them.
        discarded: Discarded,
    },
    /// Write the index up to which a group's events are durable in every datacenter.
    DurableEverywhere {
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
pub enum StagedChange {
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
    EventIndex {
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

impl StagedChange {
    /// Returns `true` if the change may be published only after its rows are durable.
    pub fn needs_disk(&self) -> bool {
        match self {
            Self::Ordered { .. } | Self::Trimmed { .. } => false,
            Self::EventIndex { .. } | Self::Copied { .. } => true,
        }
    }
}

/// An order event that does not continue the store's state. The event was not applied, but the events before
/// it were.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InconsistentEvent {
    /// The event refers to a log number that no `LogOpened` event has defined.
    #[error("an order event refers to log number {0}, which was not opened")]
    UnknownNumber(u32),
    /// The event's records do not start at the log's first unordered sequence.
    #[error("an order event orders log {log} from {from}, but this store has it ordered up to {ordered}")]
    LogGap {
        /// The log's ID.
        log: LogId,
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
        at: EntryEvents,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) -> Result<(), InconsistentEvent> {
        if at.index != 0 && at.index < self.events_from(group) {
            return Ok(());
        }
        let entry = EntryInfo { index: at.index, commit_time_ms: at.commit_time_ms };
        for event in at.events {
            self.stage_event(group, entry, event, rows, changes)?;
        }
        self.stage_index(group, at.index, rows, changes);
        Ok(())
    }

    /// Advances the group's staged event index to `index`. All events up to there must have been staged.
    pub fn stage_index(
        &mut self,
        group: u16,
        index: u64,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        let state = self.group_mut(group);
        if index > state.staged_index {
            state.staged_index = index;
            rows.push(RowWrite::EventIndex { group, index });
            changes.push(StagedChange::EventIndex { group, index });
        }
    }

    fn stage_event(
        &mut self,
        group: u16,
        at: EntryInfo,
        event: OrderEvent,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) -> Result<(), InconsistentEvent> {
        match event {
            OrderEvent::TopicCreated { topic, name, options } => {
                self.create_topic(topic, name, options, rows)
            }
            OrderEvent::TopicDeleted { topic } => self.delete_topic(at.index, topic, rows),
            OrderEvent::LogOpened { number, log, predecessor } => {
                self.stage_log_opened(group, number, log, predecessor, rows)
            }
            OrderEvent::Ordered { number, from, runs } => {
                if let Some(log) = self.resolve_number(group, number)? {
                    self.stage_ordered(at, (log, from), runs, rows, changes)?;
                }
            }
            OrderEvent::IncarnationsEnded { node, counter } => {
                self.stage_ended_incarnations(group, node, counter, rows);
            }
            OrderEvent::LogClosed { number, end } => {
                let log = self.resolve_number(group, number)?;
                self.group_mut(group).numbers.remove(&number);
                rows.push(RowWrite::RemoveLogNumber { group, number });
                if let Some(log) = log {
                    self.close_log(log, end, rows);
                }
            }
            OrderEvent::ProducersForgotten { topic, producers } => {
                let is_replica = self.is_replica_of(topic.bucket());
                for producer in producers.into_iter().filter(|_| is_replica) {
                    self.producers.forget(topic, &producer);
                    rows.push(RowWrite::ForgetProducer { topic, producer });
                }
            }
            OrderEvent::TopicConfigured { topic, options } => {
                if let Some(state) = self.topics.get_mut(&topic) {
                    state.options = options;
                    rows.push(RowWrite::Topic(topic));
                }
            }
            OrderEvent::Trimmed { topic, below } => self.stage_trim(at.index, topic, below, rows, changes),
            OrderEvent::DurableEverywhere { index: durable_index } => {
                self.stage_durable_everywhere(group, at.index, durable_index, rows)
            }
        }
        Ok(())
    }

    pub(super) fn stage_ended_incarnations(
        &mut self,
        group: u16,
        node: NodeId,
        counter: u32,
        rows: &mut Vec<RowWrite>,
    ) {
        let ended_below = self.group_mut(group).incarnations_ended.entry(node).or_insert(0);
        if counter > *ended_below {
            *ended_below = counter;
            rows.push(RowWrite::IncarnationsEnded { group, node, counter });
            self.end_incarnations(group, node, counter);
        }
    }

    fn resolve_number(&mut self, group: u16, number: u32) -> Result<Option<LogNo>, InconsistentEvent> {
        self.group_mut(group).numbers.get(&number).copied().ok_or(InconsistentEvent::UnknownNumber(number))
    }

    fn create_topic(&mut self, topic: TopicId, name: String, options: Vec<u8>, rows: &mut Vec<RowWrite>) {
        if !self.is_replica_of(topic.bucket()) || self.topics.contains_key(&topic) || self.is_deleted(topic) {
            return;
        }
        self.topic_names.insert(name.clone(), topic);
        self.topics.insert(topic, TopicIndex::new(name, options));
        rows.extend([RowWrite::Topic(topic), RowWrite::Watermark(topic)]);
    }

    fn delete_topic(&mut self, index: u64, id: TopicId, rows: &mut Vec<RowWrite>) {
        let Some(topic) = self.topics.get_mut(&id).filter(|topic| !topic.deleted) else { return };
        (topic.deleted, topic.deleted_at) = (true, index);
        if self.topic_names.get(&topic.name) == Some(&id) {
            self.topic_names.remove(&topic.name);
        }
        self.producers.delete(id);
        rows.extend([RowWrite::Topic(id), RowWrite::ForgetProducers(id)]);
    }

    fn stage_log_opened(
        &mut self,
        group: u16,
        number: u32,
        log_id: LogId,
        predecessor: Option<Predecessor>,
        rows: &mut Vec<RowWrite>,
    ) {
        if self.group_mut(group).numbers.contains_key(&number) {
            return;
        }
        // Staged events may be received again, and must not reopen a log that has been closed since.
        let wanted = self.is_replica_of(log_id.bucket) && !self.is_closed(&log_id);
        let log = wanted.then(|| self.open_log(log_id, predecessor, rows));
        self.group_mut(group).numbers.insert(number, log);
        rows.push(RowWrite::LogNumber { group, number, log });
        if let Some(log) = log {
            self.log_mut(log).number = Some(number);
            self.log_registered(log);
        }
    }

    fn stage_ordered(
        &mut self,
        at: EntryInfo,
        (log, from): (LogNo, u64),
        runs: Vec<OrderedRun>,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) -> Result<(), InconsistentEvent> {
        let state = self.log_mut(log);
        let end = from + runs.iter().map(|run| run.count).sum::<u64>();
        if end <= state.staged_end {
            return Ok(());
        }
        if from != state.staged_end {
            return Err(InconsistentEvent::LogGap { log: state.log_id, from, ordered: state.staged_end });
        }
        self.check_ids(&runs)?;
        self.log_mut(log).staged_end = end;
        let group = self.group_of(self.log(log).log_id.bucket);
        let mut seq = from;
        for &run in &runs {
            rows.push(RowWrite::Order { log, seq, run });
            if run.first_id == 0 {
                rows.push(RowWrite::Discarded {
                    log,
                    seq,
                    discarded: Discarded { count: run.count, group, index: at.index },
                });
            } else {
                let topic = self
                    .topics
                    .entry(run.topic)
                    .or_insert_with(|| TopicIndex::new(String::new(), Vec::new()));
                topic.staged_next = run.first_id + run.count;
                let indexed = IndexRun { first: run.first_id, log, seq, count: run.count };
                rows.extend([
                    RowWrite::Index { topic: run.topic, run: indexed },
                    RowWrite::Watermark(run.topic),
                ]);
                let time_changed = topic.record_commit_time(run.first_id, at.commit_time_ms);
                let time = RowWrite::CommitTime { topic: run.topic, id: run.first_id, ms: at.commit_time_ms };
                rows.extend(time_changed.then_some(time));
            }
            self.note_producer(&run, rows);
            seq += run.count;
        }
        changes.push(StagedChange::Ordered { log, from, runs });
        Ok(())
    }

    fn note_producer(&mut self, run: &OrderedRun, rows: &mut Vec<RowWrite>) {
        let Some(first) = run.producer_seq else { return };
        self.producers.record_sequenced(run.topic, first, run.count);
        if !run.is_duplicate() {
            let (topic, producer) = (run.topic, first.producer);
            rows.push(RowWrite::Sequences { topic, first, first_id: run.first_id, count: run.count });
            rows.push(RowWrite::Producer { topic, producer });
        }
    }

    /// Checks that the runs' IDs continue their topics without a gap.
    fn check_ids(&self, runs: &[OrderedRun]) -> Result<(), InconsistentEvent> {
        let mut next = std::collections::BTreeMap::new();
        for run in runs.iter().filter(|run| run.first_id != 0) {
            let staged_next = self.topics.get(&run.topic).map_or(1, |topic| topic.staged_next);
            let next = next.entry(run.topic).or_insert(staged_next);
            if run.first_id != *next {
                return Err(InconsistentEvent::TopicGap {
                    topic: run.topic,
                    first: run.first_id,
                    next: *next,
                });
            }
            *next += run.count;
        }
        Ok(())
    }

    pub(super) fn close_log(&mut self, no: LogNo, end: u64, rows: &mut Vec<RowWrite>) {
        let log = self.log_mut(no);
        log.number = None;
        if log.close(end) {
            rows.push(RowWrite::DropBeyond { log: no, end });
        }
        rows.push(RowWrite::Log(no));
        self.mark_if_complete(no);
    }

    /// Makes staged changes visible to readers and reports, and appends the actions that the driver must
    /// take.
    pub fn publish(&mut self, changes: &[StagedChange], effects: &mut Vec<CatalogEffect>) {
        for change in changes {
            match change {
                StagedChange::Ordered { log, from, runs } => self.publish_ordered(*log, *from, runs, effects),
                StagedChange::EventIndex { group, index } => {
                    let state = self.group_mut(*group);
                    state.durable_index = state.durable_index.max(*index);
                    self.index_written(effects);
                    self.request_due_purges(*group, effects);
                }
                StagedChange::Trimmed { topic } => self.advance(*topic, effects),
                StagedChange::Copied { logs, topics } => self.publish_copy(logs, topics, effects),
            }
        }
    }

    fn publish_ordered(
        &mut self,
        no: LogNo,
        from: u64,
        runs: &[OrderedRun],
        effects: &mut Vec<CatalogEffect>,
    ) {
        let mut seq = from;
        for run in runs {
            if let Some(topic) = self.topics.get_mut(&run.topic).filter(|_| run.first_id != 0) {
                topic.append_run(IndexRun { first: run.first_id, log: no, seq, count: run.count });
                self.advance(run.topic, effects);
            }
            seq += run.count;
        }
        self.ordered_up_to(no, seq, effects);
    }

    pub(super) fn ordered_up_to(&mut self, no: LogNo, end: u64, effects: &mut Vec<CatalogEffect>) {
        let Some(log) = self.find_mut(no) else { return };
        log.ordered_end = log.ordered_end.max(end);
        log.runs.drop_below(log.ordered_end);
        self.load_runs_if_needed(no, effects);
        effects.push(CatalogEffect::Reportable(no));
    }
}

impl LogState {
    /// Returns the first sequence that no staged event has ordered. Those events may not be durable yet.
    pub fn staged_end(&self) -> u64 {
        self.staged_end
    }
}
