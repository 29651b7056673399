//! The replicated state machine of an ordering group. Applying an entry depends only on the state, the entry
//! and its index, so all voters compute the same result.

use std::borrow::Cow;
use std::collections::BTreeSet;

use trunkline_types::compaction::Compaction;
use trunkline_types::limits::PEER_NUMBER_MAX;
use trunkline_types::releases::{Cancellation, DueKey, Releases, Round};
use trunkline_types::transactions::Advance;
use trunkline_types::{
    Bucket, DatacenterName, LogId, MessageId, NodeId, ProducerId, ProducerSeq, Sequence, TopicId, TopicName,
    hash64,
};

use super::archive;
use super::assignment::{Assignment, LogPart, LogReference, PartRun, RunKind};
use super::commit_time::EntryTime;
use super::compaction;
use super::entry::{ApplyResult, CompactEntry, CompactionOutcome, Cutover, Entry, Trim, Upload};
use super::event::{OrderEvent, OrderedRun};
use super::expiry::{Expiry, Generations};
use super::history::{DiscardTracker, EventHistory, HistoryRead};
use super::logs::{LogDependency, LogTable, OpenLog};
use super::producers::{LastPush, ProducerTable, TopicProducers, is_valid_range};
use super::recovery::{self, Recovery};
use super::replicas::GroupLayout;
use super::report::Run;
use super::retention::Retention;
use super::snapshot::{InvalidSnapshot, Snapshot};
use super::topics::{NewPartition, NewTopic, Topic, TopicStatus, TopicTable};
use super::transactions::TransactionTable;
use crate::limits::{ASSIGNMENT_RUNS_MAX, ENTRY_EVENT_RUNS_MAX};

/// The Raft state machine that assigns message IDs, for the topics of one [ordering group](crate#ordering).
///
/// It holds the topics, how far each store's log has got IDs, the deduplication state of producers, and the recent
/// results that stores may still need. It holds no payloads.
///
/// **Invariant** (I3): only this type assigns message IDs. Within a partition they are consecutive and are assigned once. Each
/// log's records are processed once, in log order.
///
/// **Invariant** (I6): of all records with the same partition, producer ID and producer sequence number, only the first to
/// be processed gets an ID.
///
/// **Invariant** (I11): an entry sequences all records of a batch or none, so its new messages get consecutive IDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupState {
    layout: GroupLayout,
    applied: u64,
    time: EntryTime,
    topics: TopicTable,
    logs: LogTable,
    producers: ProducerTable,
    transactions: TransactionTable,
    generations: Generations,
    history: EventHistory,
    discards: DiscardTracker,
    cutover: AppliedCutover,
    preferred: Option<DatacenterName>,
    recovery: Recovery,
}

/// The latest [`Cutover`] that a group has applied. Both fields are 0 if there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct AppliedCutover {
    map_version: u64,
    /// The Raft index of the entry.
    index: u64,
}

impl GroupState {
    /// Creates the state of a Raft group that has applied no entries. `layout` determines the topics that belong to it.
    pub fn new(layout: GroupLayout) -> Self {
        Self {
            layout,
            applied: 0,
            time: EntryTime::default(),
            topics: TopicTable::from_parts(layout.partitions(), 0, []),
            logs: LogTable::default(),
            producers: ProducerTable::default(),
            transactions: TransactionTable::default(),
            generations: Generations::default(),
            history: EventHistory::default(),
            discards: DiscardTracker::default(),
            cutover: AppliedCutover::default(),
            preferred: None,
            recovery: Recovery::default(),
        }
    }

    /// Restores the state from the result of [`GroupState::snapshot`]. `layout` is the layout that the
    /// snapshot must have.
    ///
    /// # Errors
    /// Returns [`InvalidSnapshot`] if the snapshot is malformed, has an unsupported format or belongs to
    /// another group.
    pub fn restore(layout: GroupLayout, snapshot: &[u8]) -> Result<Self, InvalidSnapshot> {
        let stored = Snapshot::decode(layout, snapshot)?;
        let mut producers = ProducerTable::default();
        for (topic, table) in stored.producers {
            let TopicProducers { last_number, by_number, .. } = table.into_owned();
            producers.restore(topic, last_number, by_number);
        }
        Ok(Self {
            layout,
            applied: stored.applied,
            time: stored.time,
            topics: TopicTable::from_parts(layout.partitions(), stored.topic_counter, stored.topics),
            logs: stored.logs.into(),
            producers,
            transactions: stored.transactions.into_owned(),
            generations: stored.generations,
            history: EventHistory::from_parts(stored.history_from, stored.history),
            discards: stored.discards,
            cutover: AppliedCutover { map_version: stored.cutover.0, index: stored.cutover.1 },
            preferred: stored.preferred,
            recovery: stored.recovery,
        })
    }

    /// Encodes the whole state as a Raft snapshot.
    pub fn snapshot(&self) -> Vec<u8> {
        let Self {
            layout,
            applied,
            time,
            topics,
            logs,
            producers,
            transactions,
            generations,
            history,
            discards,
            cutover,
            preferred,
            recovery,
        } = self;
        let snapshot = Snapshot {
            layout: *layout,
            applied: *applied,
            time: *time,
            topic_counter: topics.counter(),
            topics: topics.iter().cloned().collect(),
            logs: logs.into(),
            history_from: history.first_index(),
            history: history.iter().map(|at| (at.index, at.commit_time_ms, at.events.to_vec())).collect(),
            producers: producers.topics().map(|(topic, table)| (topic, Cow::Borrowed(table))).collect(),
            discards: *discards,
            cutover: (cutover.map_version, cutover.index),
            preferred: preferred.clone(),
            transactions: Cow::Borrowed(transactions),
            generations: generations.clone(),
            recovery: recovery.clone(),
        };
        snapshot.encode()
    }

    /// Returns a hash of the state, which is equal on all voters that have applied the same entries.
    pub fn hash(&self) -> u64 {
        hash64(&self.snapshot())
    }

    /// Returns the layout that determines which [buckets](crate#logs) (shards of topics) belong to this Raft group.
    pub fn layout(&self) -> GroupLayout {
        self.layout
    }

    /// Returns the Raft index of the last applied entry, or 0 if there is none.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the latest timestamps that an applied Raft entry carried. They are zero until there is such an
    /// entry.
    pub fn time(&self) -> EntryTime {
        self.time
    }

    /// Returns the group's topics.
    pub fn topics(&self) -> &TopicTable {
        &self.topics
    }

    /// Returns how far message IDs are assigned in each of the stores' logs ([origin logs](crate#logs)).
    pub fn logs(&self) -> &LogTable {
        &self.logs
    }

    /// Returns the deduplication state of the group's producers.
    pub fn producers(&self) -> &ProducerTable {
        &self.producers
    }

    /// Returns the transactions that may write to the group's partitions.
    pub fn transactions(&self) -> &TransactionTable {
        &self.transactions
    }

    /// Returns the results of recent Raft entries ([order events](crate#events)), which the group retains for stores
    /// that are behind.
    pub fn history(&self) -> &EventHistory {
        &self.history
    }

    /// Returns the lowest version of the cluster map under which this group still accepts a leader's proposals. A
    /// [`Cutover`] raises it during a resize. It is 0 until the first one.
    pub fn cutover_version(&self) -> u64 {
        self.cutover.map_version
    }

    /// Returns the event that announces the latest [`Cutover`] (the lowest cluster map version that the group accepts),
    /// if its Raft index is below `from`. A store that reads the [order events](crate#events) from that index on would
    /// otherwise not receive it.
    pub fn cutover_event_before(&self, from: u64) -> Option<OrderEvent> {
        let AppliedCutover { map_version, index } = self.cutover;
        (map_version > 0 && index < from).then_some(OrderEvent::Cutover { map_version })
    }

    /// Returns the datacenter of the latest [`Entry::PreferLeader`], in which the group's leader should be.
    pub fn preferred_datacenter(&self) -> Option<&DatacenterName> {
        self.preferred.as_ref()
    }

    /// Returns the state of the latest recovery.
    pub(super) fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Returns the state that controls when stores may delete discarded records.
    pub(super) fn discards(&self) -> &DiscardTracker {
        &self.discards
    }

    /// Returns the results of the Raft entries from index `from` on ([order events](crate#events), such as new message
    /// IDs), to send to a store. It returns as many as fit in one gRPC message, but at least those of one entry.
    pub fn events_since(&self, from: u64) -> HistoryRead {
        self.history.since(from, self.applied)
    }

    /// Returns the `LogOpened` events that a store needs before it can read the [order events](crate#events) (results
    /// of Raft entries) from Raft index `from` on. Most events refer to a store's log only by a number, and `LogOpened`
    /// maps that number to the log's ID.
    ///
    /// The result covers the logs that are still open and those that were closed at or after `from`. It is sorted by
    /// number.
    pub fn log_opened_events(&self, from: u64) -> Vec<OrderEvent> {
        let closed = self
            .history
            .iter()
            .filter(|entry| entry.index >= from)
            .flat_map(|entry| entry.events.iter())
            .filter_map(|event| match event {
                OrderEvent::LogClosed { number, log, .. } => Some((
                    *number,
                    OrderEvent::LogOpened { number: *number, log: (*log)?, predecessor: None },
                )),
                _ => None,
            });
        let open = self.logs.iter().map(|(number, log)| (number, log_opened(number, log)));
        let mut all: Vec<(u32, OrderEvent)> = closed.chain(open).collect();
        all.sort_by_key(|(number, _)| *number);
        all.into_iter().map(|(_, event)| event).collect()
    }

    /// Applies the entry committed at Raft index `index`, and returns the result for its proposer. The results that
    /// stores need, such as new message IDs, are added to [`GroupState::history`].
    pub fn apply(&mut self, index: u64, entry: &Entry) -> ApplyResult {
        self.applied = self.applied.max(index);
        let mut events = Vec::new();
        let result = match entry {
            // **Invariant** (I2, I4, I10): these decisions count the replicas of the proposer's map. The proposer may
            // have had an old map, or the proposal may have been in flight when the cutover was committed.
            Entry::Assign(Assignment { map_version, .. }) if *map_version < self.cutover_version() => {
                ApplyResult::Assigned { records: 0 }
            }
            // **Invariant** (I3): the lost datacenters may have assigned a partition's next IDs.
            Entry::Assign(_) if self.recovery.is_pending() => ApplyResult::Assigned { records: 0 },
            Entry::CloseLogs { map_version, .. }
            | Entry::CutLogs { map_version, .. }
            | Entry::ForgetProducers { map_version, .. }
            | Entry::Trim(Trim { map_version, .. })
            | Entry::Archive(Upload { map_version, .. })
                if *map_version < self.cutover_version() =>
            {
                ApplyResult::Changed(0)
            }
            Entry::CreateTopic { name, options, retention } => {
                let new = NewTopic {
                    name,
                    partitions: starting_at_1(options),
                    retention: *retention,
                    counter_min: 1,
                };
                self.create_topic(index, &new, &mut events)
            }
            Entry::DeleteTopic { topic } => self.delete_topic(index, *topic, &mut events),
            Entry::Assign(assignment) => self.assign(index, assignment, &mut events),
            Entry::EndIncarnations { node, counter } => {
                let changed = self.logs.end_incarnations(index, *node, *counter);
                events.extend(
                    changed.then_some(OrderEvent::IncarnationsEnded { node: *node, counter: *counter }),
                );
                ApplyResult::Changed(changed.into())
            }
            Entry::CloseLogs { logs, .. } => self.close_logs(logs, &mut events),
            Entry::ForgetProducers { topic, producers, .. } => {
                self.forget_producers(*topic, producers, &mut events)
            }
            Entry::ConfigureTopic { topic, config_index, options, retention } => {
                self.configure_topic(index, *topic, *config_index, options, *retention, &mut events)
            }
            Entry::Trim(trim) => self.trim(trim, &mut events),
            Entry::Cutover(cutover) => self.apply_cutover(index, cutover, &mut events),
            Entry::RestoreTopic { name, partitions, counter_min, compactions } => {
                let partitions =
                    partitions.iter().map(|(options, first_id)| (&options[..], *first_id)).collect();
                let new =
                    NewTopic { name, partitions, retention: Retention::default(), counter_min: *counter_min };
                self.restore_topic(index, &new, compactions, &mut events)
            }
            Entry::RestoreProducers { topic, producers } => self.restore_producers(index, *topic, producers),
            Entry::Release { log, now_ms, round } => self.release(*log, *now_ms, round),
            Entry::CancelDelayed { log, keys } => ApplyResult::Cancelled(self.cancel(*log, keys.as_deref())),
            Entry::RequestTrim { topic, below } => {
                ApplyResult::Changed(self.topics.request_trim(*topic, *below).into())
            }
            Entry::Compact(entry) => ApplyResult::Compaction(self.compact(index, entry, &mut events)),
            Entry::Archive(upload) => ApplyResult::Changed(self.archive(upload, &mut events).into()),
            Entry::PreferLeader { datacenter } => {
                let previous = std::mem::replace(&mut self.preferred, datacenter.clone());
                ApplyResult::Changed((previous != *datacenter).into())
            }
            Entry::AdvanceTransaction(advance) => {
                let result = self.transactions.advance(advance, &mut self.producers, &mut events);
                ApplyResult::Advanced { outdated: result.is_err() }
            }
            Entry::AdvanceTransactionAt { advance, commit_ms } => {
                self.advance_transaction_at(advance, *commit_ms, &mut events)
            }
            Entry::Recover { number, lost_stores, has_archive } => self
                .recover(&mut events, |recovery, tables| {
                    recovery.start(*number, lost_stores, *has_archive, tables)
                }),
            Entry::ContinueRecovery => self.recover(&mut events, Recovery::step),
            Entry::CutLogs { logs, .. } => self.cut_logs(logs, &mut events),
        };
        self.history.push(index, self.time.commit_ms, events);
        result
    }

    /// Advances the applied index past a Raft entry that has no command, such as a membership change or a new
    /// leader's blank entry.
    pub fn skip(&mut self, index: u64) {
        self.applied = self.applied.max(index);
    }

    /// Takes a step of the recovery.
    fn recover(
        &mut self,
        events: &mut Vec<OrderEvent>,
        step: impl FnOnce(&mut Recovery, &mut recovery::Tables<'_>),
    ) -> ApplyResult {
        let (topics, logs, retention_ms) = (&mut self.topics, &mut self.logs, self.time.retention_ms);
        step(&mut self.recovery, &mut recovery::Tables { topics, logs, retention_ms, events: &mut *events });
        ApplyResult::Changed(events.len() as u64)
    }

    fn close_logs(&mut self, logs: &[(u32, Sequence)], events: &mut Vec<OrderEvent>) -> ApplyResult {
        for &(number, end) in logs {
            let closed = self.logs.close(number, end);
            events.extend(closed.map(|log| OrderEvent::LogClosed { number, log: Some(log), end }));
        }
        ApplyResult::Changed(events.len() as u64)
    }

    /// **Invariant** (I10): only a recovery lets readers skip records that no store has.
    fn cut_logs(&self, logs: &[(LogId, Sequence)], events: &mut Vec<OrderEvent>) -> ApplyResult {
        for &(log, end) in logs {
            if self.recovery.has_happened() && self.logs.is_closed(&log) && end >= Sequence::FIRST {
                events.push(OrderEvent::LogCut { log, end });
            }
        }
        ApplyResult::Changed(events.len() as u64)
    }

    /// Ends a transaction at the commit time `commit_ms`, or at the group's if that is later.
    fn advance_transaction_at(
        &mut self,
        advance: &Advance,
        commit_ms: u64,
        events: &mut Vec<OrderEvent>,
    ) -> ApplyResult {
        let result = self.transactions.advance(advance, &mut self.producers, events);
        for event in events {
            if let OrderEvent::OpenFrom { ended_ms, .. } = event {
                *ended_ms = Some(commit_ms.max(self.time.commit_ms));
            }
        }
        ApplyResult::Advanced { outdated: result.is_err() }
    }

    fn create_topic(&mut self, index: u64, new: &NewTopic<'_>, events: &mut Vec<OrderEvent>) -> ApplyResult {
        let Ok(valid) = TopicName::new(new.name) else { return ApplyResult::InvalidTopicName };
        let bucket = valid.bucket(self.layout.buckets);
        if !self.layout.owns(bucket) {
            return ApplyResult::InvalidTopicName;
        }
        if let Some(topic) = self.topics.find(new.name) {
            return ApplyResult::Topic { id: topic.id, options: topic.options.to_vec(), created: false };
        }
        let Ok(id) = self.topics.create(index, bucket, new) else { return ApplyResult::TooManyTopics };
        events.extend(self.topics.partitions(id).map(topic_created));
        ApplyResult::Topic { id, options: new.partitions[0].0.to_vec(), created: true }
    }

    fn delete_topic(&mut self, index: u64, topic: TopicId, events: &mut Vec<OrderEvent>) -> ApplyResult {
        let deleted = self.topics.delete(topic);
        for &topic in &deleted {
            self.producers.delete(topic);
            self.transactions.delete(topic);
            events.push(OrderEvent::TopicDeleted { topic });
        }
        self.discards.record_discard(index, !deleted.is_empty());
        ApplyResult::Deleted(!deleted.is_empty())
    }

    fn restore_topic(
        &mut self,
        index: u64,
        new: &NewTopic<'_>,
        compactions: &[(usize, Compaction)],
        events: &mut Vec<OrderEvent>,
    ) -> ApplyResult {
        let result = self.create_topic(index, new, events);
        if let ApplyResult::Topic { id, created: true, .. } = result {
            let partitions: Vec<TopicId> = self.topics.partitions(id).map(|partition| partition.id).collect();
            for &(number, restored) in compactions {
                if let Some(&partition) = partitions.get(number) {
                    compaction::restore(&mut self.topics, index, partition, restored, events);
                }
            }
        }
        result
    }

    fn compact(
        &mut self,
        index: u64,
        entry: &CompactEntry,
        events: &mut Vec<OrderEvent>,
    ) -> CompactionOutcome {
        if entry.map_version < self.cutover_version() {
            return CompactionOutcome::Waiting;
        }
        self.time = self.time.advanced_to(entry.time);
        compaction::apply(&mut self.topics, index, entry, self.time.retention_ms, events)
    }

    /// Returns whether the upload has taken effect. During a recovery, the lost datacenters may have used its serial.
    fn archive(&mut self, upload: &Upload, events: &mut Vec<OrderEvent>) -> bool {
        !self.recovery.is_pending() && archive::apply(&mut self.topics, &self.transactions, upload, events)
    }

    /// Closes the logs of drained stores, ends all incarnations of retired stores, and records the cutover.
    ///
    /// The events of one entry must fit into a message. If more logs remain to be closed, the cutover is not recorded
    /// yet, so the leader proposes it again.
    fn apply_cutover(&mut self, index: u64, cutover: &Cutover, events: &mut Vec<OrderEvent>) -> ApplyResult {
        // A late cutover must not close the logs of a store that has regained the bucket since.
        if cutover.map_version <= self.cutover_version() {
            return ApplyResult::Changed(0);
        }
        let drained: BTreeSet<(NodeId, Bucket)> = cutover
            .drained
            .iter()
            .flat_map(|drained| drained.buckets.iter().map(|bucket| (drained.store, *bucket)))
            .collect();
        let to_close =
            self.logs.iter().filter(|(_, log)| drained.contains(&(log.log_id.node, log.log_id.bucket)));
        let to_close: Vec<u32> = to_close.map(|(number, _)| number).collect();
        for &number in to_close.iter().take(ENTRY_EVENT_RUNS_MAX) {
            let closed = self.logs.close_at_ordered_end(number).expect("the log was found above");
            events.push(OrderEvent::LogClosed {
                number,
                log: Some(closed.log_id),
                end: closed.first_unordered,
            });
        }
        if to_close.len() <= ENTRY_EVENT_RUNS_MAX {
            for &node in &cutover.retired {
                let ended = self.logs.end_incarnations(index, node, u32::MAX);
                events.extend(ended.then_some(OrderEvent::IncarnationsEnded { node, counter: u32::MAX }));
            }
            self.cutover = AppliedCutover { map_version: cutover.map_version, index };
            events.push(OrderEvent::Cutover { map_version: cutover.map_version });
        }
        ApplyResult::Changed(events.len() as u64)
    }

    fn assign(&mut self, index: u64, assignment: &Assignment, events: &mut Vec<OrderEvent>) -> ApplyResult {
        self.time = assignment.time.map_or(self.time, |time| self.time.advanced_to(time));
        self.history.trim(assignment.drop_events_through);
        let records = assignment.logs.iter().map(|part| self.assign_part(index, part, events)).sum();
        ApplyResult::Assigned { records }
    }

    /// Sequences the records of `part` that come next in its log, and returns their number.
    fn assign_part(&mut self, index: u64, part: &LogPart, events: &mut Vec<OrderEvent>) -> u64 {
        if let LogReference::Id { log_id, .. } = &part.log
            && !self.layout.owns(log_id.bucket)
        {
            return 0;
        }
        let resolved =
            self.logs.resolve(index, &part.log, &mut |number, log| events.push(log_opened(number, log)));
        let Some(number) = resolved else { return 0 };
        let Some(&log) = self.logs.get(number) else { return 0 };
        if part.from > log.first_unordered || !self.logs.may_order(&log.log_id, log.dependency) {
            return 0;
        }
        // **Invariant** (I8): the leader may have relied on an earlier proposal that was lost or rejected.
        if !part.after.iter().all(|awaited| self.logs.is_ordered(*awaited)) {
            return 0;
        }
        let runs_max = ENTRY_EVENT_RUNS_MAX.saturating_sub(events.iter().map(OrderEvent::run_count).sum());
        let (runs, last) = self.sequence_part(index, number, &log, part, runs_max, events);
        self.discards.record_discard(index, runs.iter().any(OrderedRun::is_discarded));
        let records = runs.iter().map(|run| run.count).sum();
        if records > 0 {
            events.push(OrderEvent::Ordered {
                number,
                bucket: Some(log.log_id.bucket),
                from: log.first_unordered,
                runs,
            });
            let open = self.logs.get_mut(number).expect("the log was resolved above");
            (open.first_unordered, open.last) = (log.first_unordered + records, last);
        }
        records
    }

    /// Sequences the part's unordered records. It stops before a batch that has an unknown topic or producer, or that
    /// could exceed `runs_max` runs. Returns the runs and the log's last record that got an ID or was discarded.
    /// Appends the events that must precede these runs to `events`.
    fn sequence_part(
        &mut self,
        index: u64,
        number: u32,
        log: &OpenLog,
        part: &LogPart,
        runs_max: usize,
        events: &mut Vec<OrderEvent>,
    ) -> (Vec<OrderedRun>, Option<Run>) {
        let now = LastPush { index, retention_ms: self.time.retention_ms };
        let mut sequenced = SequencedRuns { runs: Vec::new(), max: runs_max };
        let mut skip = log.first_unordered - part.from;
        // The record just before the next one to sequence, which may be in the middle of the part.
        let (mut previous, mut ordered) = (log.last, log.first_unordered);
        // Each slice ends with the end of a batch. Its last run can include further batches.
        'part: for batches in part.runs.split_inclusive(|run| !run.batch_continues) {
            let runs = self.expand_runs(log.log_id.bucket, previous, batches, &mut skip);
            let Some(runs) = runs.filter(|runs| sequenced.has_room_for(runs)) else { break };
            for run in runs {
                if sequenced.remaining() > 0 && self.topics.create_delay_log(index, run.topic) {
                    let (name, options, retention) = Default::default();
                    events.push(OrderEvent::TopicCreated {
                        topic: run.topic,
                        name,
                        options,
                        retention: Some(retention),
                    });
                    sequenced.max -= 1;
                }
                let count = self.sequence_run(run, number, ordered, now, &mut sequenced, events);
                ordered += count;
                if count > 0 {
                    previous = Some(run.take(count).last());
                }
                if count < run.count {
                    break 'part;
                }
            }
        }
        (sequenced.runs, previous)
    }

    /// Sequences a run that starts at the sequence `from` of the log with the number `log`. Returns the number of records
    /// processed.
    fn sequence_run(
        &mut self,
        run: Run,
        log: u32,
        from: Sequence,
        now: LastPush,
        sequenced: &mut SequencedRuns,
        events: &mut Vec<OrderEvent>,
    ) -> u64 {
        let transaction = run.transaction().zip(run.producer_seq);
        // **Invariant** (I16): no earlier check suffices, because a record can be stranded for hours.
        let is_fenced =
            transaction.map(|(number, first)| !self.transactions.admit(number, run.topic, first.producer));
        let next_id = self.topics.get(run.topic).map_or(0, |topic| topic.next_id.0);
        // Stores reject larger sequences and IDs, and sums of them could overflow.
        if sequenced.remaining() == 0 || run.count > PEER_NUMBER_MAX.saturating_sub(from.0.max(next_id)) {
            return 0;
        }
        let is_conflict = is_fenced.unwrap_or_else(|| !self.admit(&run, log));
        let count = match (self.topics.status(run.topic), run.producer_seq) {
            (TopicStatus::Unknown, _) => 0,
            (TopicStatus::Deleted, _) => sequenced.push(run.topic, OrderedRun::DISCARDED, run.count, None),
            (TopicStatus::Live, _) if run.topic.is_compacted_log() => self.sequence_kept_run(run, sequenced),
            // The sequence numbers of conflicting records stay unused, so that a retry is no duplicate.
            (TopicStatus::Live, _) if is_conflict => {
                sequenced.push(run.topic, OrderedRun::DISCARDED, run.count, None)
            }
            (TopicStatus::Live, Some(ProducerSeq { producer: ProducerId::COMPACTION, .. })) => {
                sequenced.push(run.topic, OrderedRun::DISCARDED, run.count, None)
            }
            (TopicStatus::Live, None) => {
                let first_id = self
                    .topics
                    .assign_ids(run.topic, run.count, now.retention_ms)
                    .expect("the topic is live");
                sequenced.push(run.topic, first_id, run.count, None)
            }
            (
                TopicStatus::Live,
                Some(ProducerSeq {
                    producer: producer @ (ProducerId::RESTORE | ProducerId::RESTORE_ABORTED),
                    sequence,
                }),
            ) => {
                // **Invariant**: a restored record is numbered with its original ID, and gets that ID or none.
                let (count, first_id) = self.sequence_numbered_run(run, sequence, Some(next_id), sequenced);
                assert!(
                    first_id.is_none_or(|id| id.0 == next_id),
                    "a restored record must get its original ID"
                );
                if let Some((first, topic)) = first_id.zip(self.topics.get(run.topic))
                    && producer == ProducerId::RESTORE_ABORTED
                {
                    events.push(OrderEvent::Aborted { topic: run.topic, ids: first..topic.next_id });
                    sequenced.max -= 1;
                }
                count
            }
            (TopicStatus::Live, Some(ProducerSeq { producer: ProducerId::RELEASE, sequence })) => {
                self.sequence_released_run(run, sequence, sequenced)
            }
            (TopicStatus::Live, Some(producer_seq)) => {
                self.sequence_producer_run(run, producer_seq, now, sequenced)
            }
        };
        if let Some(topic) = self.topics.get_mut(run.topic).filter(|topic| topic.next_id.0 > next_id) {
            topic.last_writer.record(log, MessageId(next_id));
            let ids = MessageId(next_id)..topic.next_id;
            if let Some((number, first)) = transaction
                && let Some(event) = self.transactions.add(number, run.topic, first, ids, now.retention_ms)
            {
                events.push(event);
                sequenced.max -= 1;
            }
        }
        count
    }

    /// Checks the condition of a run of the open log `log` that belongs to no transaction (I13).
    fn admit(&mut self, run: &Run, log: u32) -> bool {
        // The lost datacenters may have ordered and acknowledged the run.
        if self.recovery.has_happened()
            && self.logs.get(log).is_some_and(|open| self.recovery.is_lost(open.log_id.node))
        {
            return true;
        }
        let Some(topic) = self.topics.get(run.topic) else { return true };
        let has_seen = |below| topic.last_writer.is_seen(log, below, topic.next_id);
        let Some(expiry) = Expiry::of(run) else {
            return run.seen_below == MessageId(0) || has_seen(run.seen_below);
        };
        let log_id = self.logs.get(log).expect("the log is open").log_id;
        // A primary that has restarted sends no result, so its push server has reported a failure.
        let is_late = expiry.has_passed(self.time) || self.logs.incarnation_ended_at(&log_id).is_some();
        self.generations.admit(&log_id, expiry, is_late && !has_seen(expiry.seen_below(topic.next_id)))
    }

    /// Sequences records of a compacted log. Only those of a restore or of the unfinished compaction get positions. Returns
    /// the number of records processed.
    fn sequence_kept_run(&mut self, run: Run, sequenced: &mut SequencedRuns) -> u64 {
        let next = run.producer_seq.and_then(|first| match first.producer {
            ProducerId::RESTORE => compaction::next_number(&self.topics, run.topic, true),
            ProducerId::COMPACTION => compaction::next_number(&self.topics, run.topic, false),
            _ => None,
        });
        let first = run.producer_seq.map_or(0, |first| first.sequence);
        let (count, first_position) = self.sequence_numbered_run(run, first, next, sequenced);
        if first_position.is_some() {
            compaction::record_progress(&mut self.topics, run.topic, self.time.retention_ms);
        }
        count
    }

    /// Expands `runs` without their first `skip` records, and subtracts the skipped records from `skip`. Returns `None`
    /// if any run cannot be expanded, for example because its producer was forgotten after the proposal.
    fn expand_runs(
        &self,
        bucket: Bucket,
        mut previous: Option<Run>,
        runs: &[PartRun],
        skip: &mut u64,
    ) -> Option<Vec<Run>> {
        let mut expanded = Vec::new();
        for run in runs {
            let skipped = run.count.min(*skip);
            *skip -= skipped;
            if skipped < run.count {
                let run = self.expand_run(bucket, previous, run, skipped)?;
                previous = Some(run);
                expanded.push(run);
            }
        }
        Some(expanded)
    }

    /// Expands `run` without its first `skipped` records. Returns `None` if its producer or previous record
    /// is unknown, or if its producer sequence numbers are invalid.
    fn expand_run(&self, bucket: Bucket, previous: Option<Run>, run: &PartRun, skipped: u64) -> Option<Run> {
        let count = run.count - skipped;
        let (topic, producer_seq) = match run.kind {
            RunKind::Continuation => {
                previous.map(|previous| (previous.topic, previous.next_producer_seq()))?
            }
            RunKind::Topic(counter) => (TopicId::new(counter, bucket), None),
            RunKind::WithProducer { topic_counter, producer, sequence } => {
                let topic = TopicId::new(topic_counter, bucket);
                let producer = self.producers.resolve(topic, producer)?;
                let producer_seq = ProducerSeq { producer, sequence: sequence.checked_add(skipped)? };
                (topic, Some(producer_seq))
            }
        };
        let is_valid = producer_seq.is_none_or(|producer_seq| is_valid_range(producer_seq, count));
        let PartRun { batch_continues, seen_below, .. } = *run;
        is_valid.then_some(Run { topic, count, producer_seq, batch_continues, seen_below })
    }

    /// Assigns IDs to the records that are not duplicates. Returns the number of records processed, including
    /// duplicates.
    fn sequence_producer_run(
        &mut self,
        run: Run,
        first: ProducerSeq,
        now: LastPush,
        sequenced: &mut SequencedRuns,
    ) -> u64 {
        let mut done = 0;
        for (count, is_new) in
            self.producers.deduplicate(run.topic, first, run.count, sequenced.remaining(), now)
        {
            let first_id = if is_new {
                self.topics.assign_ids(run.topic, count, now.retention_ms).expect("the topic is live")
            } else {
                OrderedRun::DISCARDED
            };
            sequenced.push(run.topic, first_id, count, Some(first.plus(done)));
            done += count;
        }
        done
    }

    /// Sequences copies of delayed messages, whose release numbers start at `number`. Returns the number of records
    /// processed.
    ///
    /// **Invariant** (I4): a copy is discarded unless it has the number of the first pending message, so each released
    /// message gets one ID.
    fn sequence_released_run(&mut self, run: Run, number: u64, sequenced: &mut SequencedRuns) -> u64 {
        let (log, last) = (run.topic.delay_log(), number + (run.count - 1));
        let releases = self.topics.releases_mut(log).filter(|_| !run.topic.is_delay_log());
        // A store copies only released messages, so a higher number is never valid.
        let next =
            releases.filter(|releases| last <= releases.released()).map(|releases| releases.copied + 1);
        let (count, first_id) = self.sequence_numbered_run(run, number, next, sequenced);
        if first_id.is_some() {
            self.topics.releases_mut(log).expect("the delay log was found above").mark_copied(last);
        }
        count
    }

    /// Sequences records that must get their IDs in the order of their numbers, which start at `first`.
    ///
    /// The record with the number `next` and all later ones get IDs, and the earlier ones are discarded as repeats. If
    /// no record has that number, all are discarded. Returns the number of records processed, and the first new ID.
    fn sequence_numbered_run(
        &mut self,
        run: Run,
        first: u64,
        next: Option<u64>,
        sequenced: &mut SequencedRuns,
    ) -> (u64, Option<MessageId>) {
        let repeats = next.and_then(|next| next.checked_sub(first));
        let discarded = repeats.map_or(run.count, |repeats| repeats.min(run.count));
        if discarded > 0 {
            sequenced.push(run.topic, OrderedRun::DISCARDED, discarded, None);
        }
        if discarded == run.count || sequenced.remaining() == 0 {
            return (discarded, None);
        }
        let count = run.count - discarded;
        let first_id =
            self.topics.assign_ids(run.topic, count, self.time.retention_ms).expect("the topic is live");
        (discarded + sequenced.push(run.topic, first_id, count, None), Some(first_id))
    }

    fn release(&mut self, log: TopicId, now_ms: u64, round: &Round) -> ApplyResult {
        let next_id = self.topics.get(log).map_or(MessageId::FIRST, |log| log.next_id);
        let releases = self.topics.releases_mut(log);
        let is_applied = releases.is_some_and(|releases| releases.apply(round, next_id, now_ms));
        ApplyResult::Changed(is_applied.into())
    }

    fn cancel(&mut self, log: TopicId, keys: Option<&[DueKey]>) -> Option<Cancellation> {
        let next_id = self.topics.get(log).map_or(MessageId::FIRST, |log| log.next_id);
        let mut empty = Releases::default();
        let releases = self.topics.releases_mut(log).unwrap_or(&mut empty);
        match keys {
            Some(keys) => releases.cancel(keys, next_id),
            None => Some(releases.cancel_all(next_id)),
        }
    }

    /// Adds restored producer sequence numbers. Stores need no event, because only the group decides on duplicates.
    fn restore_producers(
        &mut self,
        index: u64,
        topic: TopicId,
        producers: &[(ProducerId, Vec<(u64, u64)>)],
    ) -> ApplyResult {
        if self.topics.get(topic).is_none() {
            return ApplyResult::TopicNotFound;
        }
        let now = LastPush { index, retention_ms: self.time.retention_ms };
        let mut changed = 0;
        for (producer, ranges) in producers {
            for &range in ranges {
                changed += u64::from(self.producers.merge(topic, *producer, range, now));
            }
        }
        ApplyResult::Changed(changed)
    }

    /// Replaces the options of a topic's partitions and adds those that it lacks, if the `config_index` of partition 0 is
    /// still the expected one.
    fn configure_topic(
        &mut self,
        index: u64,
        id: TopicId,
        config_index: u64,
        options: &[Vec<u8>],
        retention: Retention,
        events: &mut Vec<OrderEvent>,
    ) -> ApplyResult {
        let existing: Vec<TopicId> = self.topics.partitions(id).map(|partition| partition.id).collect();
        let Some(first) = self.topics.partitions(id).next() else { return ApplyResult::TopicNotFound };
        if first.config_index != config_index || options.len() < existing.len() {
            return ApplyResult::Configured { id, options: first.options.to_vec(), accepted: false };
        }
        let (name, was_compacted) = (first.name.clone(), first.retention.compaction.is_some());
        let was_restoring = self.recovery.has_happened() && recovery::is_restoring(first);
        if self.topics.add_partitions(index, id, &name, &starting_at_1(options), retention).is_err() {
            return ApplyResult::TooManyTopics;
        }
        if was_compacted && retention.compaction.is_none() && existing.len() > 1 {
            // `TopicTable::may_have_uncovered_values` recognizes the topic by this log.
            self.topics.create_compacted_log(index, id, events);
        }
        for (&topic, options) in existing.iter().zip(options) {
            let old = self.topics.get_mut(topic).expect("the partition was found above");
            if (&*old.options, old.retention) != (&options[..], retention) {
                (old.options, old.retention, old.config_index) = (options[..].into(), retention, index);
                events.push(OrderEvent::TopicConfigured {
                    topic,
                    options: options.clone(),
                    retention: Some(retention),
                });
            }
            if retention.compaction.is_none() {
                compaction::abandon(&mut self.topics, topic);
            }
        }
        events.extend(self.topics.partitions(id).skip(existing.len()).map(topic_created));
        if self.recovery.has_happened() {
            let opened = self.topics.partitions(id).skip(if was_restoring { 0 } else { existing.len() });
            for partition in Vec::from_iter(opened.map(|partition| partition.id)) {
                self.recover(events, |recovery, tables| recovery.partition_opened(partition, tables));
            }
        }
        if !events.is_empty() {
            self.topics.get_mut(id).expect("the topic was found above").config_index = index;
        }
        ApplyResult::Configured { id, options: options[0].clone(), accepted: true }
    }

    fn trim(&mut self, trim: &Trim, events: &mut Vec<OrderEvent>) -> ApplyResult {
        self.time = self.time.advanced_to(trim.time);
        for &part in &trim.topics {
            compaction::trim(&mut self.topics, part, self.time.retention_ms, events);
        }
        let index = trim.durable_everywhere;
        if index <= self.applied && self.discards.advance_durable_everywhere(index) {
            events.push(OrderEvent::DurableEverywhere { index });
        }
        ApplyResult::Changed(events.len() as u64)
    }

    fn forget_producers(
        &mut self,
        topic: TopicId,
        producers: &[(u32, u64)],
        events: &mut Vec<OrderEvent>,
    ) -> ApplyResult {
        let (now, age_ms) = (self.time.retention_ms, self.topics.max_age_ms(topic));
        let forgotten = producers
            .iter()
            .filter_map(|&(number, index)| self.producers.forget(topic, number, index, now, age_ms));
        let producers: Vec<_> = forgotten.collect();
        let changed = producers.len() as u64;
        events.extend((changed > 0).then_some(OrderEvent::ProducersForgotten { topic, producers }));
        ApplyResult::Changed(changed)
    }
}

/// Collects the ordered runs that one part produces, up to a limit.
struct SequencedRuns {
    runs: Vec<OrderedRun>,
    max: usize,
}

impl SequencedRuns {
    fn remaining(&self) -> usize {
        self.max.saturating_sub(self.runs.len())
    }

    /// Returns whether the records of `runs` can be sequenced within the limit.
    ///
    /// A record produces at most one run, and the creation of a delay log counts as another. The estimate is capped at
    /// `ASSIGNMENT_RUNS_MAX`. That is enough because a run is split only at a gap in a producer's sequence numbers,
    /// and stores accept far fewer gaps.
    fn has_room_for(&self, runs: &[Run]) -> bool {
        let creations = u64::from(runs.iter().any(|run| run.topic.is_delay_log()));
        let needed = runs.iter().fold(creations, |sum, run| sum.saturating_add(run.count));
        needed.min(ASSIGNMENT_RUNS_MAX as u64) <= self.remaining() as u64
    }

    /// Appends a run, merging it into the previous one if possible. Returns `count`.
    fn push(
        &mut self,
        topic: TopicId,
        first_id: MessageId,
        count: u64,
        producer_seq: Option<ProducerSeq>,
    ) -> u64 {
        match self.runs.last_mut() {
            Some(last)
                if last.topic == topic
                    && last.is_discarded() == (first_id == OrderedRun::DISCARDED)
                    && last.producer_seq.map(|first| first.plus(last.count)) == producer_seq =>
            {
                last.count += count;
            }
            _ => self.runs.push(OrderedRun { topic, first_id, count, producer_seq }),
        }
        count
    }
}

/// Returns partitions with these options, whose first messages get the ID 1.
fn starting_at_1(options: &[Vec<u8>]) -> Vec<NewPartition<'_>> {
    options.iter().map(|options| (&options[..], MessageId::FIRST)).collect()
}

fn topic_created(partition: &Topic) -> OrderEvent {
    let (name, options) = (partition.name.to_string(), partition.options.to_vec());
    OrderEvent::TopicCreated { topic: partition.id, name, options, retention: Some(partition.retention) }
}

fn log_opened(number: u32, log: &OpenLog) -> OrderEvent {
    let predecessor = match log.dependency {
        LogDependency::After(predecessor) => Some(predecessor),
        LogDependency::Unknown | LogDependency::First => None,
    };
    OrderEvent::LogOpened { number, log: log.log_id, predecessor }
}

#[cfg(test)]
mod tests;
