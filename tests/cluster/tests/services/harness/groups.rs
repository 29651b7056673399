//! Reads the state of the ordering groups, and commits the entries for which a test would otherwise have to wait.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use trunkline_api::Message as _;
use trunkline_api::v1::TopicOptions;
use trunkline_ordering::group::{
    ApplyResult, Assignment, CompactEntry, CompactionOutcome, CompactionPolicy, CompactionStep, Cutover,
    DrainedStore, Entry, EntryTime, GroupLayout, GroupState, Retention, Topic, Trim, TrimPart, WrittenCopies,
};
use trunkline_ports::{Consensus as _, StateMachine};
use trunkline_testkit::MemoryCluster;
use trunkline_types::limits::RETENTION_AGE_MAX;
use trunkline_types::{
    Bucket, ClusterMap, GroupId, LogId, MessageId, NodeId, ProducerId, TopicId, TopicName,
};

/// The ordering groups of a cluster. A change has reached the voters when its method returns, but not yet the stores.
#[derive(Clone)]
pub(crate) struct OrderingGroups {
    map: Arc<ClusterMap>,
    consensus: MemoryCluster,
    /// By group number.
    observers: Vec<Observer>,
}

/// A member of a group that only applies its entries.
#[derive(Clone)]
struct Observer {
    state: Arc<Mutex<GroupState>>,
    counts: Arc<Mutex<Counts>>,
}

/// The totals of all groups.
#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) topics_created: usize,
    pub(crate) logs_closed: u64,
}

impl StateMachine for Observer {
    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        let entry = Entry::decode(entry).unwrap();
        let (result, mut counts) =
            (self.state.lock().unwrap().apply(index, &entry), self.counts.lock().unwrap());
        match (&entry, &result) {
            (_, ApplyResult::Topic { created: true, .. }) => counts.topics_created += 1,
            (Entry::CloseLogs { .. }, ApplyResult::Changed(closed)) => counts.logs_closed += closed,
            _ => {}
        }
        result.encode().into()
    }

    fn snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn restore(&mut self, _: u64, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

impl OrderingGroups {
    pub(super) async fn observe(map: &ClusterMap, consensus: &MemoryCluster) -> Self {
        let (member, mut observers) = (consensus.consensus(NodeId(u64::MAX)), Vec::new());
        let counts = Arc::default();
        for group in 0..map.ordering_groups {
            let layout = GroupLayout { group, groups: map.ordering_groups, buckets: map.buckets };
            let observer = Observer {
                state: Arc::new(Mutex::new(GroupState::new(layout))),
                counts: Arc::clone(&counts),
            };
            member.start(GroupId::ordering(group), Box::new(observer.clone())).await.unwrap();
            observers.push(observer);
        }
        Self { map: Arc::new(map.clone()), consensus: consensus.clone(), observers }
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..self.map.ordering_groups).map(GroupId::ordering)
    }

    pub(crate) fn bucket_of(&self, name: &str) -> Bucket {
        TopicName::new(name).unwrap().bucket(self.map.buckets)
    }

    pub(crate) fn group_of(&self, topic: TopicId) -> GroupId {
        self.map.ordering_group(topic.bucket())
    }

    /// Locks the state of a group. Release it before the next commit.
    pub(crate) fn state(&self, group: GroupId) -> MutexGuard<'_, GroupState> {
        self.observers[usize::from(group.number)].state.lock().unwrap()
    }

    pub(crate) fn commit(&self, group: GroupId, entry: &Entry) -> ApplyResult {
        ApplyResult::decode(&self.consensus.commit(group, entry.encode().into())).unwrap()
    }

    /// Takes the leaders away from all groups, or gives them back.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        for group in self.ids() {
            let leader = trunkline_placement::voters(&self.map, group)[0].id;
            self.consensus.set_leader(group, (!is_paused).then_some(leader));
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<TopicId> {
        Some(self.state(self.map.ordering_group(self.bucket_of(name))).topics().find(name)?.id)
    }

    /// Returns the state of a partition or a hidden log.
    pub(crate) fn topic(&self, topic: TopicId) -> Option<Topic> {
        self.state(self.group_of(topic)).topics().get(topic).cloned()
    }

    pub(crate) fn next_id(&self, topic: TopicId) -> u64 {
        self.topic(topic).map_or(1, |topic| topic.next_id.0)
    }

    /// Creates the topic unless it exists, and returns its ID.
    pub(crate) fn create_topic(&self, name: &str) -> TopicId {
        self.find(name).unwrap_or_else(|| self.create_with(name, &TopicOptions::default()))
    }

    pub(crate) fn create_with(&self, name: &str, options: &TopicOptions) -> TopicId {
        let entry = Entry::CreateTopic {
            name: name.to_owned(),
            options: encode(options),
            retention: retention(options, &self.map),
        };
        self.commit(self.map.ordering_group(self.bucket_of(name)), &entry);
        self.find(name).unwrap()
    }

    /// Creates a topic in the bucket of `other`, so that the two share origin logs. Its name starts with `prefix`.
    pub(crate) fn create_topic_beside(&self, prefix: &str, other: TopicId) -> TopicId {
        let mut names = (0..u32::MAX).map(|n| format!("{prefix}-{n}"));
        self.create_topic(&names.find(|name| self.bucket_of(name) == other.bucket()).unwrap())
    }

    /// Replaces all options of a topic.
    pub(crate) fn configure(&self, topic: TopicId, options: &TopicOptions) {
        let (config_index, retention) =
            (self.topic(topic).unwrap().config_index, retention(options, &self.map));
        let entry = Entry::ConfigureTopic { topic, config_index, options: encode(options), retention };
        self.commit(self.group_of(topic), &entry);
    }

    pub(crate) fn delete_topic(&self, topic: TopicId) {
        self.commit(self.group_of(topic), &Entry::DeleteTopic { topic });
    }

    /// Expires the messages below the ID `below`, even if a datacenter lacks them.
    pub(crate) fn trim(&self, topic: TopicId, below: u64) {
        let (group, below) = (self.group_of(topic), MessageId(below));
        self.commit(group, &Entry::RequestTrim { topic, below });
        let topics = vec![TrimPart { topic, config_index: self.topic(topic).unwrap().config_index, below }];
        self.commit(group, &Entry::Trim(Trim { topics, ..self.empty_trim(group) }));
        assert_eq!(self.topic(topic).unwrap().first_readable_id(), below, "the messages must have their IDs");
    }

    /// Begins a compaction of the IDs below `below`, whose copies the test writes. Returns the sequence number of the first.
    pub(crate) fn begin_compaction(&self, topic: TopicId, below: u64) -> u64 {
        let below = MessageId(below);
        match self.compact(topic, below, CompactionStep::Begin { store: NodeId(1), below_max: below }) {
            ApplyResult::Compaction(CompactionOutcome::Begun { first_number, .. }) => first_number,
            other => panic!("the compaction has not begun: {other:?}"),
        }
    }

    /// Switches readers to the `count` copies that the test has written.
    pub(crate) fn finish_compaction(&self, topic: TopicId, first_number: u64, count: u64) {
        let written = WrittenCopies { first_number, count, excess_below: MessageId(0), bytes_limit: 0 };
        let result = self.compact(topic, MessageId(0), CompactionStep::Finish(written));
        assert_eq!(result, ApplyResult::Compaction(CompactionOutcome::Finished));
    }

    fn compact(&self, topic: TopicId, replicated_below: MessageId, step: CompactionStep) -> ApplyResult {
        let Trim { map_version, time, .. } = self.empty_trim(self.group_of(topic));
        self.commit(
            self.group_of(topic),
            &Entry::Compact(CompactEntry { map_version, time, topic, replicated_below, step }),
        )
    }

    /// Announces that every datacenter has all events of the topic's group on disk.
    pub(crate) fn everywhere(&self, topic: TopicId) {
        let group = self.group_of(topic);
        let durable_everywhere = self.consensus.committed(group);
        self.commit(group, &Entry::Trim(Trim { durable_everywhere, ..self.empty_trim(group) }));
    }

    /// Advances the retention time by the longest retention, and forgets a producer's sequence numbers.
    pub(crate) fn forget_producer(&self, topic: TopicId, producer: ProducerId) {
        let group = self.group_of(topic);
        let Trim { map_version, time, .. } = self.empty_trim(group);
        let time =
            EntryTime { retention_ms: time.retention_ms + RETENTION_AGE_MAX.as_millis() as u64, ..time };
        self.commit(group, &Entry::Trim(Trim { map_version, time, ..Trim::default() }));
        let known = self.state(group).producers().clone();
        let found = known.in_topic(topic).filter(|(_, found)| found.id == producer);
        let producers = found.map(|(number, found)| (number, found.last.index)).collect();
        self.commit(group, &Entry::ForgetProducers { map_version, topic, producers });
    }

    /// Makes all voters install a snapshot, so that the change feed has a gap.
    pub(crate) fn install_snapshots(&self) {
        for group in self.ids() {
            self.commit(group, &Entry::Trim(self.empty_trim(group)));
            self.consensus.install_snapshot(group);
        }
    }

    /// Drops all events, so that a store that lacks them must copy the index.
    pub(crate) fn drop_events(&self) {
        self.ids().for_each(|group| self.drop_events_through(group, self.consensus.committed(group)));
    }

    pub(crate) fn drop_events_through(&self, group: GroupId, drop_events_through: u64) {
        let map_version = self.state(group).cutover_version();
        let assignment = Assignment { map_version, drop_events_through, ..Assignment::default() };
        self.commit(group, &Entry::Assign(assignment));
    }

    /// Returns the IDs and ordered ends of the open logs.
    pub(crate) fn logs(&self) -> Vec<(LogId, u64)> {
        let mut logs = Vec::new();
        for group in self.ids() {
            logs.extend(self.state(group).logs().iter().map(|(_, log)| (log.log_id, log.first_unordered.0)));
        }
        logs
    }

    /// Closes every log at its ordered end, as if its store had been drained. Works once for each cluster.
    pub(crate) fn close_all(&self) {
        let drained = self
            .logs()
            .into_iter()
            .map(|(log, _)| DrainedStore { store: log.node, buckets: vec![log.bucket] });
        let entry = Entry::Cutover(Cutover {
            map_version: self.map.version,
            retired: Vec::new(),
            drained: drained.collect(),
        });
        for group in self.ids() {
            self.commit(group, &entry);
        }
        assert_eq!(self.logs(), []);
    }

    pub(crate) fn counts(&self) -> Counts {
        *self.observers[0].counts.lock().unwrap()
    }

    /// Returns an entry that changes nothing.
    fn empty_trim(&self, group: GroupId) -> Trim {
        let state = self.state(group);
        Trim { map_version: state.cutover_version(), time: state.time(), ..Trim::default() }
    }
}

fn encode(options: &TopicOptions) -> Vec<Vec<u8>> {
    options.per_partition().iter().map(TopicOptions::encode_to_vec).collect()
}

/// Returns a retention under which only [`OrderingGroups::trim`] and compactions remove messages.
fn retention(options: &TopicOptions, map: &ClusterMap) -> Retention {
    let policy = CompactionPolicy {
        tombstone_ms: options.tombstone_age().as_millis() as u64,
        lag_min_ms: 0,
        lag_max_ms: u64::MAX,
    };
    let bytes = if options.is_compacted() { options.retention_bytes } else { 0 };
    // Tests may compact any topic, but a partition that may be compacted is never archived.
    let compaction = (options.is_compacted() || map.archive.is_empty()).then_some(policy);
    Retention { age_ms: u64::MAX, bytes, compaction, ..Retention::default() }
}
