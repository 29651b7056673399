//! Reads that return the ends of many partitions, and wait for a change in any of them.
//!
//! A query carries the digest of the ends that its caller knows, so the store keeps no state between two queries.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_rpc::Reservation;
use trunkline_types::{Checksum, PartitionLayout, TopicId};
use trunkline_wire::internal::{EndsQuery, PartitionEnds, ReadResponse};

use super::lookup::open_bounds;
use super::waiting::PendingRead;
use crate::state::StoreState;

/// The stream and the tag of a read.
type Key = (u64, u64);

/// Answers `query` from memory.
pub(super) fn look_up(store: &StoreState, query: &EndsQuery, uncommitted: bool) -> ReadResponse {
    let ends = || query.partitions.iter().map(|&partition| ends_of(store, TopicId(partition), uncommitted));
    let mut checksum = Checksum::default();
    for PartitionEnds { earliest, watermark, indexed, open_from, open_watermark } in ends() {
        let fields = [earliest, watermark, indexed, open_from, open_watermark];
        checksum.update(fields.map(u64::to_le_bytes).as_flattened());
    }
    let ends_digest = checksum.get().max(1);
    let ends = if ends_digest == query.digest { Vec::new() } else { ends().collect() };
    ReadResponse { ends_digest, ends, ..ReadResponse::default() }
}

/// Returns whether the caller of `query` knows the current ends.
pub(super) fn are_unchanged(store: &StoreState, query: &EndsQuery, uncommitted: bool) -> bool {
    look_up(store, query, uncommitted).ends.is_empty()
}

fn ends_of(store: &StoreState, partition: TopicId, uncommitted: bool) -> PartitionEnds {
    let is_replica = store.layout.is_replica(partition.bucket());
    let Some(topic) = store.catalog.topic(partition).filter(|topic| is_replica && !topic.deleted) else {
        return PartitionEnds::default();
    };
    let (end, indexed_end) = topic.ends(uncommitted);
    let (open_from, open_watermark) = open_bounds(topic);
    PartitionEnds {
        earliest: topic.first_unexpired().0,
        watermark: end.0 - 1,
        indexed: indexed_end.0 - 1,
        open_from,
        open_watermark,
    }
}

#[derive(Debug)]
struct Waiter {
    read: PendingRead,
    /// The topics to which its partitions belong.
    topics: BTreeSet<TopicId>,
    _slots: Reservation,
}

/// The queries that wait for a change.
#[derive(Debug)]
pub(super) struct WaitingQueries {
    layout: PartitionLayout,
    waiters: BTreeMap<Key, Waiter>,
    /// Has one entry per topic of a query, so its size does not depend on the number of partitions.
    by_topic: BTreeSet<(TopicId, Key)>,
}

impl WaitingQueries {
    pub(super) fn new(layout: PartitionLayout) -> Self {
        Self { layout, waiters: BTreeMap::new(), by_topic: BTreeSet::new() }
    }

    /// Adds a read that has an [`EndsQuery`].
    pub(super) fn add(&mut self, stream: u64, read: PendingRead, slots: Reservation) {
        let (key, mut topics) = ((stream, read.tag), BTreeSet::new());
        self.remove(key);
        topics.extend(read.partitions().iter().map(|&partition| self.layout.topic_of(TopicId(partition))));
        self.by_topic.extend(topics.iter().map(|&topic| (topic, key)));
        self.waiters.insert(key, Waiter { read, topics, _slots: slots });
    }

    pub(super) fn cancel(&mut self, stream: u64, tag: u64) {
        self.remove((stream, tag));
    }

    /// Removes the queries that name `partition`, and returns them with their streams.
    pub(super) fn take_changed(&mut self, partition: TopicId) -> Vec<(u64, PendingRead)> {
        let topic = self.layout.topic_of(partition);
        let of_topic = self.by_topic.range((topic, (0, 0))..=(topic, (u64::MAX, u64::MAX)));
        let mut keys = Vec::from_iter(of_topic.map(|&(_, key)| key));
        keys.retain(|key| self.waiters[key].read.partitions().contains(&partition.0));
        keys.into_iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Like [`Self::take_changed`], for the queries that match `predicate`, which gets the stream and the read.
    pub(super) fn take_if(
        &mut self,
        predicate: impl Fn(u64, &PendingRead) -> bool,
    ) -> Vec<(u64, PendingRead)> {
        let matching = self.waiters.iter().filter(|(key, waiter)| predicate(key.0, &waiter.read));
        let keys = Vec::from_iter(matching.map(|(&key, _)| key));
        keys.into_iter().filter_map(|key| self.remove(key)).collect()
    }

    fn remove(&mut self, key: Key) -> Option<(u64, PendingRead)> {
        let waiter = self.waiters.remove(&key)?;
        for topic in waiter.topics {
            self.by_topic.remove(&(topic, key));
        }
        Some((key.0, waiter.read))
    }
}
