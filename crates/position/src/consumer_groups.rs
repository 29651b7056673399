//! The consumer groups of a position group: their memberships and committed offsets (ADR 40).
//!
//! [`ConsumerGroups::decide`] has the rules. A voter calls it before it proposes a [`Change`], so that a change without an
//! effect needs no Raft entry. Every voter calls it again when it applies the entry, and only that decision counts (I12).

mod change;
mod group;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use trunkline_types::limits::PEER_NUMBER_MAX;
use trunkline_types::transactions::{Advance, Ended, Slots};
use trunkline_types::{ConsumerGroupName, FencingToken, MessageId, Partition, TopicId};

use super::usage::Usage;
pub use change::{
    Action, Change, Decision, Header, Offset, Offsets, Outcome, PartitionsByTopic, StoredMembership,
};
pub use group::ConsumerGroup;
use group::OffsetIndex;

/// All consumer groups of one position group.
#[derive(Debug, Default)]
pub struct ConsumerGroups {
    groups: BTreeMap<Arc<str>, ConsumerGroup>,
    counters: Counters,
    /// The transactions that may write offsets, each with the consumer groups in which it has some.
    slots: OffsetSlots,
    /// Derived from `groups`.
    by_offset: OffsetIndex,
    /// Derived from `groups`.
    usage: Usage,
}

#[derive(Clone, Copy, Debug, Default, Encode, Decode)]
struct Counters {
    #[n(0)]
    hour: u64,
    #[n(1)]
    last_index: u64,
    /// The Raft index of the latest deletion of a consumer group.
    #[n(2)]
    last_deletion_index: u64,
}

type OffsetSlots = Slots<BTreeSet<ConsumerGroupName>>;

/// The stored form of [`ConsumerGroups`]. Its fields are borrowed for encoding.
#[derive(Encode, Decode)]
pub(super) struct Snapshot<G = BTreeMap<ConsumerGroupName, ConsumerGroup>, S = OffsetSlots> {
    #[n(0)]
    counters: Counters,
    #[n(1)]
    groups: G,
    #[n(2)]
    slots: S,
}

impl ConsumerGroups {
    /// Returns the number of consumer groups.
    pub fn len(&self) -> usize {
        self.groups.len()
    }

    /// Returns whether there are no consumer groups.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the bytes that count toward the size limit of the position group.
    pub fn counted_bytes(&self) -> usize {
        self.usage.total_bytes()
    }

    /// Returns the number of hours that the Raft log has counted.
    pub fn hour(&self) -> u64 {
        self.counters.hour
    }

    /// Returns the Raft index of the latest entry that concerned consumer groups. A change that has it as
    /// [`Change::index_seen`] does not conflict with the current state.
    pub fn last_index(&self) -> u64 {
        self.counters.last_index
    }

    /// Returns the consumer group with this name, if it exists.
    pub fn find(&self, name: &ConsumerGroupName) -> Option<&ConsumerGroup> {
        self.groups.get(name.as_str())
    }

    /// Returns the consumer groups whose names start with `prefix` and come after `after`, in bytewise order.
    pub fn scan<'a>(&'a self, prefix: &'a str, after: &'a str) -> impl Iterator<Item = &'a ConsumerGroup> {
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let groups = self.groups.range::<str, _>((start, Bound::Unbounded)).map(|(_, group)| group);
        groups.take_while(move |group| group.name().starts_with(prefix))
    }

    /// Returns what `change` would do to the current state. A change for which this is [`Decision::Write`] is within the size
    /// limits of one consumer group.
    pub fn decide(&self, change: &Change) -> Decision {
        if let Action::CommitPending { transaction, .. } = change.action
            && self.slots.get(transaction).is_none()
        {
            return Decision::Answer(Outcome::Conflict);
        }
        let created;
        let (group, decision, created_bytes) = match self.find(&change.name) {
            Some(group) => (group, group.decide(change, self.counters.hour), 0),
            None => {
                if let Some(outcome) = change.action.outcome_if_absent() {
                    return Decision::Answer(outcome);
                }
                created = self.new_group(change);
                let decision = match change.action {
                    Action::Acquire { .. } => Decision::Write { added_bytes: 0 },
                    _ => created.decide(change, self.counters.hour),
                };
                (&created, decision, created.counted_bytes())
            }
        };
        let Decision::Write { added_bytes } = decision else { return decision };
        let added_bytes = added_bytes + created_bytes;
        let owner = group.owner_after(change, added_bytes);
        let moved_bytes = if owner == group.header().owner { 0 } else { group.counted_bytes() };
        if self.usage.has_room(owner, moved_bytes + added_bytes) {
            Decision::Write { added_bytes }
        } else {
            Decision::Answer(Outcome::Full)
        }
    }

    /// Makes every consumer group elect a new coordinator, after a recovery in the Raft entry at `index`.
    pub(super) fn fence_coordinators(&mut self, index: u64, token: u64) {
        self.counters.last_index = index;
        self.groups.values_mut().for_each(|group| group.fence(FencingToken(token)));
    }

    /// `token` is the fencing token that the change may issue.
    pub(super) fn apply(&mut self, index: u64, token: u64, change: Change) -> Outcome {
        self.counters.last_index = index;
        let added_bytes = match self.decide(&change) {
            Decision::Write { added_bytes } => added_bytes,
            Decision::Answer(outcome) => return outcome,
        };
        let mut group = self.take(change.name.as_str()).unwrap_or_else(|| self.new_group(&change));
        group.set_owner(group.owner_after(&change, added_bytes));
        if let Action::CommitPending { transaction, .. } = change.action
            && let Some(slot) = self.slots.get_mut(transaction)
        {
            slot.writes.insert(change.name.clone());
        }
        let is_deletion = matches!(change.action, Action::Delete);
        let outcome =
            group.write(index, FencingToken(token), self.counters.hour, change.action, &mut self.by_offset);
        if is_deletion {
            for transaction in group.pending().transactions() {
                if let Some(slot) = self.slots.get_mut(transaction) {
                    slot.writes.remove(&change.name);
                }
            }
            self.counters.last_deletion_index = index;
        } else {
            self.put(group);
        }
        outcome
    }

    /// Returns whether `advance` needs no Raft entry.
    pub fn has_applied(&self, advance: &Advance) -> bool {
        self.slots.is_applied(advance)
    }

    /// Ends a transaction, and admits the next. Returns [`Outcome::Conflict`] if `advance` is outdated.
    pub(super) fn advance(&mut self, advance: &Advance) -> Outcome {
        let Ok(ended) = self.slots.advance(advance) else { return Outcome::Conflict };
        if let Some(Ended { number, is_committed, writes, .. }) = ended {
            for name in writes {
                let Some(mut group) = self.take(name.as_str()) else { continue };
                group.end_transaction(number, is_committed, &mut self.by_offset);
                self.put(group);
            }
        }
        Outcome::Done
    }

    /// Counts an hour, and deletes the offsets and consumer groups that have expired.
    pub(super) fn pass_hour(&mut self, index: u64, hour_seen: u64) -> Outcome {
        if hour_seen != self.counters.hour {
            return Outcome::Conflict;
        }
        let hour = hour_seen.saturating_add(1);
        self.counters = Counters { hour, last_index: index, ..self.counters };
        self.usage = Usage::default();
        for mut group in std::mem::take(&mut self.groups).into_values() {
            group.expire_offsets(index, hour, &mut self.by_offset);
            if group.is_abandoned(hour) {
                self.counters.last_deletion_index = index;
            } else {
                self.put(group);
            }
        }
        Outcome::Done
    }

    /// Deletes all offsets in `topic`.
    pub(super) fn topic_deleted(&mut self, index: u64, topic: TopicId) {
        let offsets =
            self.offsets_from(topic, Partition::FIRST, i64::MIN).take_while(|entry| entry.0 == topic);
        let names: BTreeSet<Arc<str>> = offsets.map(|entry| entry.3.clone()).collect();
        for name in names {
            let mut group = self.take(&name).expect("an indexed consumer group exists");
            group.remove_topic(index, topic, &mut self.by_offset);
            self.put(group);
            self.counters.last_index = index;
        }
    }

    /// Returns the lowest offset in a partition that is not negative.
    pub(super) fn lowest_position(&self, topic: TopicId, partition: Partition) -> Option<MessageId> {
        let (id, number, offset, _) = self.offsets_from(topic, partition, 0).next()?;
        // A client can commit any number. A message-id node would reject the whole response for one above this limit, and
        // would then keep the messages of other topics.
        ((*id, *number) == (topic, partition)).then(|| MessageId(offset.unsigned_abs().min(PEER_NUMBER_MAX)))
    }

    /// Returns the lowest ID, at least `from`, of a topic that has offsets.
    pub(super) fn next_topic(&self, from: TopicId) -> Option<TopicId> {
        self.offsets_from(from, Partition::FIRST, i64::MIN).next().map(|entry| entry.0)
    }

    pub(super) fn snapshot(&self) -> impl Encode<()> {
        let groups = BTreeMap::from_iter(self.groups.values().map(|group| (group.name(), group)));
        Snapshot { counters: self.counters, groups, slots: &self.slots }
    }

    pub(super) fn restore(Snapshot { counters, groups, slots }: Snapshot) -> Self {
        let mut restored = Self { counters, slots, ..Self::default() };
        for (name, mut group) in groups {
            group.restore(&name, &mut restored.by_offset);
            restored.put(group);
        }
        restored
    }

    fn offsets_from(
        &self,
        topic: TopicId,
        partition: Partition,
        offset: i64,
    ) -> impl Iterator<Item = &(TopicId, Partition, i64, Arc<str>)> {
        self.by_offset.range((topic, partition, offset, Arc::<str>::default())..)
    }

    fn new_group(&self, change: &Change) -> ConsumerGroup {
        ConsumerGroup::new(&change.name, change.owner, self.counters.last_deletion_index)
    }

    /// Removes a consumer group and its bytes, but leaves its offsets in the index.
    fn take(&mut self, name: &str) -> Option<ConsumerGroup> {
        let group = self.groups.remove(name)?;
        self.usage.remove(group.header().owner, group.counted_bytes());
        Some(group)
    }

    /// The reverse of [`Self::take`].
    fn put(&mut self, group: ConsumerGroup) {
        self.usage.add(group.header().owner, group.counted_bytes());
        self.groups.insert(group.shared_name(), group);
    }
}
