//! The group's table of topics, with their options and next message IDs.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use trunkline_types::archive::ArchiveState;
use trunkline_types::compaction::Compaction;
use trunkline_types::limits::{PEER_NUMBER_MAX, TOPICS_PER_GROUP_MAX};
use trunkline_types::releases::Releases;
use trunkline_types::{Bucket, MessageId, NodeId, Partition, PartitionCount, PartitionLayout, TopicId};

use super::encoding::{shared_bytes, shared_text};
use super::entry::CompactionBounds;
use super::event::OrderEvent;
use super::retention::{AgeIndex, CompactionPolicy, Retention};

/// The replicated state of one partition of an existing topic: its name, its options and its range of message IDs.
// The order of the fields is part of the format on disk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Topic {
    /// The partition's topic ID.
    #[n(0)]
    pub id: TopicId,
    /// The topic's name. It is empty for a [hidden topic](TopicId::is_hidden).
    #[cbor(n(1), with = "shared_text")]
    pub name: Arc<str>,
    /// The encoded topic options. This crate only compares them bytewise.
    #[cbor(n(2), with = "shared_bytes")]
    pub options: Arc<[u8]>,
    /// The ID that the topic's next message gets.
    #[n(3)]
    pub next_id: MessageId,
    /// The retention settings from the options.
    #[n(4)]
    pub retention: Retention,
    /// The Raft index at which the options were last set. It serves as their version: updates and expiries that were
    /// proposed under an earlier value are rejected. That of partition 0 advances with a change of any partition.
    #[n(5)]
    pub config_index: u64,
    /// The first ID of the partition's own log. Lower ones are expired, compacted or archived. Readers
    /// start at [`Self::first_readable_id`].
    #[n(6)]
    pub earliest_id: MessageId,
    /// The retention time at which IDs were last assigned, in milliseconds.
    #[n(7)]
    pub(super) last_assigned_ms: u64,
    /// The approximate ages of the retained messages.
    #[n(8)]
    pub(super) ages: AgeIndex,
    /// The delayed messages that have been released so far. It is set exactly if this is a [delay log](crate#delays).
    #[n(9)]
    pub releases: Option<Box<Releases>>,
    /// A client has requested that the messages below this ID expire. In a compacted log, an abandoned compaction wrote them.
    /// At most `next_id`.
    #[n(10)]
    pub(super) trim_below: MessageId,
    #[n(11)]
    pub(super) last_writer: LastWriter,
    /// Set exactly if the partition has a compacted log.
    #[n(12)]
    pub(super) compaction: Option<Box<CompactionState>>,
    /// Set once the partition has used up a serial of its archive.
    #[n(13)]
    pub(super) archive: Option<Box<ArchiveState>>,
}

impl Topic {
    fn new(id: TopicId, name: Arc<str>, index: u64, first_id: MessageId) -> Self {
        Self {
            id,
            name,
            options: Arc::default(),
            next_id: first_id,
            retention: Retention::default(),
            config_index: index,
            earliest_id: first_id,
            trim_below: MessageId::FIRST,
            last_assigned_ms: 0,
            ages: AgeIndex::default(),
            releases: None,
            last_writer: LastWriter::default(),
            compaction: None,
            archive: None,
        }
    }

    /// Returns the result of the partition's latest compaction, unless all its messages have expired.
    pub fn compacted(&self) -> Option<Compaction> {
        self.compaction.as_ref()?.current
    }

    /// Returns the state of the partition's archive.
    pub fn archive(&self) -> ArchiveState {
        self.archive.as_deref().copied().unwrap_or_default()
    }

    /// Returns the first ID that has not expired. Its message may be archived, or compaction may have removed it.
    pub fn first_readable_id(&self) -> MessageId {
        let compacted = self.compacted().map(|compacted| compacted.earliest);
        compacted.or(self.archive().first()).unwrap_or(self.earliest_id)
    }

    /// Returns an ID below which all messages are at least `age_ms` milliseconds old. `retention_ms` is the current
    /// time on the group's clock for message ages, [`EntryTime::retention_ms`](super::EntryTime::retention_ms).
    pub fn older_than(&self, age_ms: u64, retention_ms: u64) -> MessageId {
        match retention_ms.checked_sub(age_ms) {
            Some(cutoff_ms) if cutoff_ms >= self.last_assigned_ms => self.next_id,
            Some(cutoff_ms) => self.ages.assigned_by(cutoff_ms),
            None => MessageId::FIRST,
        }
    }

    /// Returns the ID below which messages may be trimmed by age at retention time `retention_ms`.
    ///
    /// `acknowledged` is the ID below which every subscription has acknowledged all messages, or `None` if
    /// that is unknown. The messages of a delay log expire when their copies have IDs.
    pub(super) fn expired_below(&self, retention_ms: u64, acknowledged: Option<MessageId>) -> MessageId {
        if let Some(releases) = &self.releases {
            return releases.copied_below();
        }
        let by_age = self.older_than(self.retention.age_ms, retention_ms);
        self.retain_unacknowledged(by_age, retention_ms, acknowledged)
    }

    /// Adjusts the trim point `below` for a topic that retains unacknowledged messages. It is lowered to
    /// `acknowledged` (1 if unknown), but not below the messages that exceed the maximum age. For other
    /// topics, returns `below`.
    pub(super) fn retain_unacknowledged(
        &self,
        below: MessageId,
        retention_ms: u64,
        acknowledged: Option<MessageId>,
    ) -> MessageId {
        if self.retention.until_acknowledged_ms == 0 {
            return below;
        }
        let by_max_age = self.older_than(self.retention.max_age_ms(), retention_ms);
        below.min(acknowledged.unwrap_or(MessageId::FIRST)).max(by_max_age)
    }

    /// Returns `true` if a trim below this ID is consistent with the topic's state and options.
    pub(super) fn may_trim(&self, below: MessageId, retention_ms: u64) -> bool {
        let is_expired = match &self.releases {
            Some(releases) => below <= releases.copied_below(),
            None => self.retention.bytes > 0 || below <= self.older_than(self.retention.age_ms, retention_ms),
        };
        below > self.first_readable_id() && below <= self.next_id && (is_expired || below <= self.trim_below)
    }
}

/// The existing topics of one Raft group, indexed by ID and name.
///
/// Deleted topics need no tombstone, because each topic ID contains a counter that increases with each new topic. For
/// example, if the last topic created has counter 7 and the table lacks topic 5, then topic 5 was deleted. Topic 8 has
/// not been created yet.
///
/// Each partition is a [`Topic`] with its own ID. Partition 0 stands for the topic, and only it is found by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicTable {
    layout: PartitionLayout,
    /// The counter of the most recently created topic.
    counter: u64,
    by_id: BTreeMap<TopicId, Topic>,
    by_name: BTreeMap<Arc<str>, TopicId>,
    /// The number of entries in `by_id` that are not hidden topics.
    len: usize,
}

/// Whether a topic exists, was deleted or has not been created yet. That decides whether its records get message
/// IDs, are discarded or wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicStatus {
    /// The topic exists, and its records get IDs.
    Live,
    /// The ID's counter has been assigned, but no such topic exists. Its records are discarded.
    Deleted,
    /// The ID's counter has not been assigned yet, or its topic lacks that partition. Its records wait, because the
    /// topic or the partition may still be created.
    Unknown,
}

/// The group has no room for the new partitions, or no topic can have that many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TooManyTopics;

/// The encoded options of a new partition, and the ID of its first message.
pub(super) type NewPartition<'a> = (&'a [u8], MessageId);

/// The parameters of a new topic.
#[derive(Clone, Debug)]
pub(super) struct NewTopic<'a> {
    pub(super) name: &'a str,
    pub(super) partitions: Vec<NewPartition<'a>>,
    pub(super) retention: Retention,
    /// The lowest counter for the topic's ID.
    pub(super) counter_min: u64,
}

impl TopicTable {
    /// Returns the counter of the most recently created topic, or 0 if none was ever created.
    pub(super) fn counter(&self) -> u64 {
        self.counter
    }

    /// Returns the counter of the topic to which a partition belongs.
    pub(super) fn counter_of(&self, partition: TopicId) -> u64 {
        self.layout.topic_of(partition).counter()
    }

    /// Leaves the next `count` counters unused. They count as deleted topics.
    pub(super) fn skip_counters(&mut self, count: u64) {
        self.counter = self.counter.saturating_add(count).min(TopicId::COUNTER_MAX);
    }

    /// Returns the number of partitions of all existing topics, without the hidden topics.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns `true` if no topic exists.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the number of the topic's delayed messages that are waiting for their IDs.
    pub fn delayed_messages(&self, topic: TopicId) -> u64 {
        self.get(topic.delay_log())
            .and_then(|log| Some(log.releases.as_ref()?.waiting(log.next_id)))
            .unwrap_or(0)
    }

    /// Returns the topic with this ID.
    pub fn get(&self, id: TopicId) -> Option<&Topic> {
        self.by_id.get(&id)
    }

    /// Returns the partitions of a topic in order. Returns none unless `topic` is the ID of an existing partition 0.
    pub fn partitions(&self, topic: TopicId) -> impl Iterator<Item = &Topic> + '_ {
        let is_topic = self.layout.topic_of(topic) == topic;
        let ids = self.layout.partition_ids(topic, PartitionCount::MAX);
        ids.map_while(move |id| self.get(id).filter(|_| is_topic))
    }

    /// Returns partition 0 of the topic with this name.
    pub fn find(&self, name: &str) -> Option<&Topic> {
        self.by_name.get(name).and_then(|id| self.by_id.get(id))
    }

    /// Returns all topics in ID order, including the hidden ones.
    pub fn iter(&self) -> impl Iterator<Item = &Topic> + '_ {
        self.by_id.values()
    }

    /// Returns whether the topic exists, was deleted or has not been created yet. A [hidden topic](TopicId::is_hidden) has the
    /// status of its topic.
    pub fn status(&self, id: TopicId) -> TopicStatus {
        if self.by_id.contains_key(&id.base()) {
            return TopicStatus::Live;
        }
        let topic = self.layout.topic_of(id);
        if topic.counter() > self.counter || self.by_id.contains_key(&topic) {
            TopicStatus::Unknown
        } else {
            TopicStatus::Deleted
        }
    }

    /// Returns `true` if `id` could be the ID of a deleted topic, or of one of its partitions. The table keeps no
    /// tombstones, so it infers the answer.
    ///
    /// A topic ID consists of a bucket and a counter that increases with each new topic. The result is `true` if the
    /// group has issued the counter in `id`, and no existing topic has that counter.
    ///
    /// [`TopicTable::status`] differs in that it also returns `Deleted` for IDs that no topic can have had, such as
    /// an ID with counter 0.
    pub fn was_deleted(&self, id: TopicId) -> bool {
        let id = self.layout.topic_of(id);
        let (first, last) =
            (TopicId::new(id.counter(), Bucket(0)), TopicId::new(id.counter(), Bucket(u16::MAX)));
        let taken = self.by_id.range(first..=last).next().is_some();
        self.status(id) == TopicStatus::Deleted && id.counter() > 0 && !taken
    }

    /// Returns the topics whose names start with `prefix` and sort after `after`, in bytewise name order.
    pub fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> impl Iterator<Item = &'a Topic> + 'a {
        let from = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let named = self.by_name.range::<str, _>((from, Bound::Unbounded));
        named.take_while(move |(name, _)| name.starts_with(prefix)).filter_map(|(_, id)| self.by_id.get(id))
    }

    /// Creates all partitions of a topic or none, and returns its ID. The caller must have checked that the name is free.
    pub(super) fn create(
        &mut self,
        index: u64,
        bucket: Bucket,
        new: &NewTopic<'_>,
    ) -> Result<TopicId, TooManyTopics> {
        let counter = self.counter.saturating_add(1).max(new.counter_min);
        if counter > TopicId::COUNTER_MAX || new.partitions.is_empty() {
            return Err(TooManyTopics);
        }
        let (id, name) = (TopicId::new(counter, bucket), Arc::<str>::from(new.name));
        self.add_partitions(index, id, &name, &new.partitions, new.retention)?;
        self.counter = counter;
        self.by_name.insert(name, id);
        Ok(id)
    }

    /// Creates all of the `partitions` of `topic` that it lacks, or none. The list starts with partition 0.
    pub(super) fn add_partitions(
        &mut self,
        index: u64,
        topic: TopicId,
        name: &Arc<str>,
        partitions: &[NewPartition<'_>],
        retention: Retention,
    ) -> Result<(), TooManyTopics> {
        let count =
            u32::try_from(partitions.len()).ok().and_then(PartitionCount::new).ok_or(TooManyTopics)?;
        let existing = self.partitions(topic).count();
        if self.len + partitions.len().saturating_sub(existing) > TOPICS_PER_GROUP_MAX {
            return Err(TooManyTopics);
        }
        for (id, &(options, first_id)) in
            self.layout.partition_ids(topic, count).zip(partitions).skip(existing)
        {
            let first_id = first_id.clamp(MessageId::FIRST, MessageId(PEER_NUMBER_MAX));
            let partition = Topic::new(id, name.clone(), index, first_id);
            self.by_id.insert(id, Topic { options: options.into(), retention, ..partition });
            self.len += 1;
        }
        Ok(())
    }

    /// Creates the delay log `id` if its topic exists and has none yet. Returns `false` otherwise, and for the ID of a
    /// topic.
    pub(super) fn create_delay_log(&mut self, index: u64, id: TopicId) -> bool {
        let is_new = id == id.base().delay_log() && self.get(id).is_none() && self.get(id.base()).is_some();
        if is_new {
            let log = Topic::new(id, Arc::default(), index, MessageId::FIRST);
            self.by_id.insert(id, Topic { releases: Some(Box::default()), ..log });
        }
        is_new
    }

    /// Returns whether `topic`, whose compaction is off, was compacted before, and may have lost a message that hid a value in
    /// another partition.
    pub fn may_have_uncovered_values(&self, topic: TopicId) -> bool {
        let start = |partition: &Topic| partition.first_readable_id().max(partition.trim_below);
        let mut trimmed = self.partitions(topic).filter(|one| start(one) > MessageId::FIRST);
        self.partitions(topic).any(|one| one.compaction.is_some())
            && trimmed.any(|one| {
                self.partitions(topic).any(|other| other.id != one.id && start(other) < other.next_id)
            })
    }

    /// Creates the compacted log of the partition `id`, which must exist, unless it has one.
    pub(super) fn create_compacted_log(&mut self, index: u64, id: TopicId, events: &mut Vec<OrderEvent>) {
        let partition = self.by_id.get_mut(&id).expect("the caller has found the partition");
        if partition.compaction.is_none() {
            partition.compaction = Some(Box::default());
            let topic = id.compacted_log();
            self.by_id.insert(topic, Topic::new(topic, Arc::default(), index, MessageId::FIRST));
            let (name, options, retention) = Default::default();
            events.push(OrderEvent::TopicCreated { topic, name, options, retention: Some(retention) });
        }
    }

    /// Returns the state of the delay log `id`, or `None` if there is no such delay log.
    pub(super) fn releases_mut(&mut self, id: TopicId) -> Option<&mut Releases> {
        self.by_id.get_mut(&id)?.releases.as_deref_mut()
    }

    pub(super) fn get_mut(&mut self, id: TopicId) -> Option<&mut Topic> {
        self.by_id.get_mut(&id)
    }

    /// Returns the topics whose IDs are at least `id`, in ID order.
    pub(super) fn iter_from(&self, id: TopicId) -> impl Iterator<Item = &Topic> + '_ {
        self.by_id.range(id..).map(|(_, topic)| topic)
    }

    /// Returns the longest time for which the topic retains a message, or 0 if it does not exist.
    pub(super) fn max_age_ms(&self, id: TopicId) -> u64 {
        self.get(id).map_or(0, |topic| topic.retention.max_age_ms())
    }

    /// Lets the stores delete the records of `topic` below this ID, unless they already may.
    pub(super) fn drop_below(&mut self, topic: TopicId, below: MessageId, events: &mut Vec<OrderEvent>) {
        if let Some(found) = self.by_id.get_mut(&topic).filter(|found| below > found.earliest_id) {
            found.earliest_id = below;
            events.push(OrderEvent::Trimmed { topic, below });
        }
    }

    /// Raises the ID below which a partition's messages must expire. Returns `false` if that changes nothing.
    pub(super) fn request_trim(&mut self, id: TopicId, below: MessageId) -> bool {
        let Some(topic) = self.by_id.get_mut(&id) else { return false };
        let is_valid = !id.is_hidden() && below > topic.trim_below && below <= topic.next_id;
        if is_valid {
            topic.trim_below = below;
        }
        is_valid
    }

    /// Deletes the [partitions](Self::partitions) of a topic and their hidden topics. Returns the IDs of both.
    pub(super) fn delete(&mut self, topic: TopicId) -> Vec<TopicId> {
        let partitions: Vec<TopicId> = self.partitions(topic).map(|partition| partition.id).collect();
        if !partitions.is_empty() {
            self.by_name.remove(&self.by_id[&topic].name);
        }
        self.len -= partitions.len();
        let ids = partitions.into_iter().flat_map(|id| [id, id.delay_log(), id.compacted_log()]);
        ids.filter(|id| self.by_id.remove(id).is_some()).collect()
    }

    /// Assigns `count` message IDs at the given retention time and returns the first. Returns `None` if the
    /// topic does not exist.
    pub(super) fn assign_ids(&mut self, id: TopicId, count: u64, retention_ms: u64) -> Option<MessageId> {
        let topic = self.by_id.get_mut(&id)?;
        let first = topic.next_id;
        if retention_ms > topic.last_assigned_ms {
            topic.ages.record(topic.last_assigned_ms, first, retention_ms, topic.retention.age_ms);
            topic.last_assigned_ms = retention_ms;
        }
        topic.next_id += count;
        Some(first)
    }

    /// Builds the table of a new group, or from a snapshot.
    pub(super) fn from_parts(
        layout: PartitionLayout,
        counter: u64,
        topics: impl IntoIterator<Item = Topic>,
    ) -> Self {
        let by_id: BTreeMap<TopicId, Topic> = topics.into_iter().map(|topic| (topic.id, topic)).collect();
        let partitions = || by_id.values().filter(|topic| !topic.id.is_hidden());
        let named = partitions().filter(|topic| topic.id.partition() == Partition::FIRST);
        let by_name = named.map(|topic| (topic.name.clone(), topic.id)).collect();
        let len = partitions().count();
        Self { layout, counter, by_id, by_name, len }
    }
}

/// The replicated state of one partition's compactions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct CompactionState {
    #[n(0)]
    pub(super) current: Option<Compaction>,
    #[n(1)]
    pub(super) unfinished: Option<Unfinished>,
    /// The serial number of the compaction that began last.
    #[n(2)]
    pub(super) serial: u64,
    /// The first record number of the compaction that finished last, or 0.
    #[n(3)]
    pub(super) finished_number: u64,
    /// The `below` of up to three compactions, and the retention time at which each finished. Ascending in both.
    #[n(4)]
    pub(super) finishes: Vec<(MessageId, u64)>,
}

/// A compaction that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Unfinished {
    #[n(0)]
    pub(super) store: NodeId,
    #[n(1)]
    pub(super) bounds: CompactionBounds,
    /// The settings from which `bounds` were computed.
    #[n(2)]
    pub(super) policy: CompactionPolicy,
    #[n(3)]
    pub(super) first_number: u64,
    #[n(4)]
    pub(super) first_position: MessageId,
    /// The retention time at which it began or last got a position.
    #[n(5)]
    pub(super) active_ms: u64,
}

/// Decides whether a conditional push may get IDs (ADR 41).
///
/// Holds the origin log that has a partition's latest message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct LastWriter {
    /// The group's number for the log, or 0 if no message has got an ID.
    #[n(0)]
    log: u32,
    /// All IDs from this one on belong to that log.
    #[n(1)]
    first_id: MessageId,
}

impl LastWriter {
    /// Records that `log` has got the partition's next IDs, starting at `first_id`.
    pub(super) fn record(&mut self, log: u32, first_id: MessageId) {
        if self.log != log {
            *self = Self { log, first_id };
        }
    }

    /// Returns whether all IDs from [`seen_below`](super::Run::seen_below) up to `next_id` belong to `log`.
    ///
    /// **Invariant** (I13): a conditional record gets no ID after a record of another log that its primary had not seen.
    pub(super) fn is_seen(self, log: u32, seen_below: MessageId, next_id: MessageId) -> bool {
        seen_below >= if self.log == log { self.first_id } else { next_id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> TopicTable {
        TopicTable::from_parts(PartitionLayout { buckets: 16, groups: 1 }, 0, [])
    }

    fn create(topics: &mut TopicTable, name: &str, partitions: usize) -> Result<TopicId, TooManyTopics> {
        let partitions = vec![(&b""[..], MessageId::FIRST); partitions];
        topics.create(
            1,
            Bucket(1),
            &NewTopic { name, partitions, retention: Retention::default(), counter_min: 1 },
        )
    }

    fn names(topics: &TopicTable, prefix: &str, after: &str) -> Vec<String> {
        topics.list(prefix, after).map(|topic| topic.name.to_string()).collect()
    }

    #[test]
    fn list_filters_by_prefix_and_cursor() {
        let mut topics = table();
        for name in ["b", "a.2", "Z", "a.1", "a"] {
            create(&mut topics, name, 2).unwrap();
        }
        assert_eq!(names(&topics, "", ""), ["Z", "a", "a.1", "a.2", "b"]);
        assert_eq!(names(&topics, "a.", ""), ["a.1", "a.2"]);
        assert_eq!(names(&topics, "a.", "a.1"), ["a.2"]);
        assert_eq!(names(&topics, "", "a.2"), ["b"]);
        assert_eq!(names(&topics, "a", "b"), [""; 0]);
    }

    #[test]
    fn status_follows_the_topic_counter() {
        let mut topics = table();
        let id = create(&mut topics, "a", 1).unwrap();
        assert_eq!(topics.status(id), TopicStatus::Live);
        assert_eq!(topics.status(TopicId::new(2, Bucket(1))), TopicStatus::Unknown);
        assert_eq!((topics.delete(id), topics.delete(id)), (vec![id], Vec::new()));
        assert_eq!(topics.status(id), TopicStatus::Deleted);
        assert!(topics.was_deleted(id) && !topics.was_deleted(TopicId::new(2, Bucket(1))));
        let again = create(&mut topics, "a", 1).unwrap();
        assert_ne!(again, id, "a recreated topic gets a new ID");
        let (forged, none) = (TopicId::new(again.counter(), Bucket(9)), TopicId::new(0, Bucket(1)));
        for id in [again, forged, none] {
            assert!(!topics.was_deleted(id), "no topic {id} was deleted");
        }
        assert_eq!(topics.assign_ids(id, 1, 0), None);
    }

    #[test]
    fn topic_gets_all_its_partitions_or_none() {
        let mut topics = TopicTable { len: TOPICS_PER_GROUP_MAX - 3, ..table() };
        let before = topics.clone();
        assert_eq!([0, 4].map(|count| create(&mut topics, "a", count)), [Err(TooManyTopics); 2]);
        assert_eq!(topics, before);
        let id = create(&mut topics, "a", 2).unwrap();
        let mut grow = |count: usize| {
            let partitions = vec![(&b""[..], MessageId::FIRST); count];
            let result = topics.add_partitions(2, id, &Arc::from("a"), &partitions, Retention::default());
            (result, topics.partitions(id).count())
        };
        assert_eq!([grow(4), grow(3)], [(Err(TooManyTopics), 2), (Ok(()), 3)]);
        assert_eq!(create(&mut table(), "a", 1_025), Err(TooManyTopics));
    }
}
