//! The state of one consumer group, and the rules for changing it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minicbor::{Decode, Encode};
use trunkline_api::consumer_groups::CONSUMER_PROTOCOL_TYPE;
use trunkline_api::v1::{
    CommittedOffset, ConsumerGroupState, GroupError, GroupType, MemberIdentity, Membership,
};
use trunkline_types::limits::{CONSUMER_GROUP_OVERHEAD_BYTES, MEMBERSHIP_BYTES_MAX, OFFSETS_BYTES_MAX};
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{ConsumerGroupName, FencingToken, Partition, TopicId, hash64};

use super::change::{Action, Change, Decision, Header, Offset, Offsets, Outcome, PartitionsByTopic};
use crate::limits::{OFFSET_EXPIRY_HOURS, OFFSET_RENEWAL_HOURS};

/// The offsets of all consumer groups: topic, partition, offset, and the name of the consumer group. The names are shared,
/// because they can be long.
pub(super) type OffsetIndex = BTreeSet<(TopicId, Partition, i64, Arc<str>)>;

type OffsetKey = (TopicId, Partition);

/// The offsets of open transactions in one consumer group.
#[derive(Debug, Default, Encode, Decode)]
#[cbor(transparent)]
pub(super) struct PendingOffsets(#[n(0)] BTreeMap<TransactionNumber, BTreeMap<OffsetKey, StoredOffset>>);

impl PendingOffsets {
    pub(super) fn transactions(&self) -> impl Iterator<Item = TransactionNumber> {
        self.0.keys().copied()
    }

    fn iter(&self) -> impl Iterator<Item = (&OffsetKey, &StoredOffset)> {
        self.0.values().flatten()
    }

    fn keys(&self) -> BTreeSet<OffsetKey> {
        self.iter().map(|(key, _)| *key).collect()
    }
}

/// The committed state of a consumer group.
#[derive(Debug, Default, Encode, Decode)]
pub struct ConsumerGroup {
    #[cbor(skip)]
    name: Arc<str>,
    #[n(0)]
    header: Header,
    /// The number of the latest save under the current fencing token, or 0.
    #[n(1)]
    save_number: u64,
    #[n(2)]
    offsets: BTreeMap<OffsetKey, StoredOffset>,
    #[n(6)]
    pending: PendingOffsets,
    /// The counted size of `offsets` and `pending`, so that a transaction's commit never exceeds a limit.
    #[cbor(skip)]
    offsets_bytes: usize,
    /// The Raft index of the latest [`Change`] that had an effect.
    #[n(3)]
    written_index: u64,
    /// The hour of that change.
    #[n(4)]
    written_hour: u64,
    /// The Raft index at which an absent offset counts as written. No offset under this name was deleted later.
    #[n(5)]
    deletion_index: u64,
}

#[derive(Debug, Encode, Decode)]
struct StoredOffset {
    #[n(0)]
    value: Offset,
    #[n(1)]
    written_index: u64,
    /// The latest hour in which the offset was written, or at whose start a member subscribed to its topic.
    #[n(2)]
    used_hour: u64,
    /// The hour in which a client that is no member committed this value, if one did.
    #[n(3)]
    outside_hour: Option<u64>,
    /// `None` for an offset from a restore or a transaction.
    #[n(4)]
    committer: Option<Committer>,
}

/// The sender of an [`Action::Commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct Committer {
    /// The hash of the member ID. `None` for a client that is no member, because it has no identity.
    #[n(0)]
    member: Option<u64>,
    #[n(1)]
    epoch: u64,
}

impl Committer {
    fn new(member: &MemberIdentity, epoch: u64) -> Self {
        Self { member: (member.generation >= 0).then(|| hash64(member.member_id.as_bytes())), epoch }
    }

    /// Returns whether `other` is the same member in a later epoch.
    fn precedes(self, other: Self) -> bool {
        self.member.is_some() && self.member == other.member && (1..other.epoch).contains(&self.epoch)
    }
}

impl ConsumerGroup {
    /// `deletion_index` is at least the Raft index at which an earlier consumer group with this name was deleted.
    pub(super) fn new(name: &ConsumerGroupName, owner: u64, deletion_index: u64) -> Self {
        let header = Header { owner, ..Header::default() };
        Self { name: name.as_str().into(), header, deletion_index, ..Self::default() }
    }

    /// Sets the fields that a snapshot omits, and adds the offsets to `by_offset`.
    pub(super) fn restore(&mut self, name: &ConsumerGroupName, by_offset: &mut OffsetIndex) {
        self.name = name.as_str().into();
        self.offsets_bytes = self.pending.iter().map(|(_, stored)| stored.value.0.counted_bytes()).sum();
        for (key, stored) in std::mem::take(&mut self.offsets) {
            self.insert(key, stored, by_offset);
        }
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn shared_name(&self) -> Arc<str> {
        self.name.clone()
    }

    /// Returns the owner, the group coordinator and the membership.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the owner after `change`, which adds `added_bytes`. No principal can thus fill the size limit of another, such
    /// as the one that has copied the offsets of all tenants from another cluster.
    pub(super) fn owner_after(&self, change: &Change, added_bytes: usize) -> u64 {
        if change.owns_growth && added_bytes > 0 { change.owner } else { self.header.owner }
    }

    /// Removes the group coordinator.
    pub(super) fn fence(&mut self, token: FencingToken) {
        (self.header.coordinator, self.header.fencing_token, self.save_number) = (None, token, 0);
    }

    pub(super) fn set_owner(&mut self, owner: u64) {
        self.header.owner = owner;
    }

    /// Returns whether the saved membership has members.
    pub fn has_members(&self) -> bool {
        !self.header.membership.members.is_empty()
    }

    /// Returns whether there is an offset in `topic`.
    pub fn has_offsets_in(&self, topic: TopicId) -> bool {
        self.keys_in(topic).next().is_some()
    }

    /// Returns the offsets by topic ID and partition, each with whether it is active: a member subscribes to its topic, or a
    /// client that is no member has changed it in `hour` or the previous one.
    pub fn offsets(&self, hour: u64) -> impl Iterator<Item = (TopicId, &CommittedOffset, bool)> {
        let is_subscribed = subscribed(&self.header.membership);
        self.offsets.iter().map(move |((topic, _), stored)| {
            let is_recent = stored.outside_hour.is_some_and(|changed| hour.saturating_sub(changed) <= 1);
            (*topic, &stored.value.0, is_recent || is_subscribed(&stored.value.0.topic))
        })
    }

    /// Returns an offset for each partition in which an open transaction has one.
    pub fn pending_offsets(&self) -> impl Iterator<Item = (TopicId, &CommittedOffset)> {
        BTreeMap::from_iter(self.pending.iter()).into_iter().map(|(key, stored)| (key.0, &stored.value.0))
    }

    /// Returns the transactions that have pending offsets.
    pub fn pending_transactions(&self) -> impl Iterator<Item = TransactionNumber> {
        self.pending.transactions()
    }

    pub(super) fn pending(&self) -> &PendingOffsets {
        &self.pending
    }

    pub(super) fn counted_bytes(&self) -> usize {
        CONSUMER_GROUP_OVERHEAD_BYTES + self.name.len() + self.header.membership.size() + self.offsets_bytes
    }

    /// Decides on `change`, without regard to the limits that several consumer groups share.
    pub(super) fn decide(&self, change: &Change, hour: u64) -> Decision {
        let Header { coordinator, fencing_token, membership: saved, .. } = &self.header;
        let fenced = || Decision::Answer(Outcome::Fenced(Box::new(self.header.clone())));
        match &change.action {
            Action::Acquire { token_seen, .. } if token_seen != fencing_token => fenced(),
            Action::Acquire { .. } => Decision::Write { added_bytes: 0 },
            Action::Save { token, .. } if token != fencing_token || coordinator.is_none() => fenced(),
            Action::Save { number, .. } if *number <= self.save_number => Decision::Answer(Outcome::Done),
            Action::Save { membership, .. } if membership.size() > MEMBERSHIP_BYTES_MAX => {
                rejected(GroupError::GroupMaxSizeReached)
            }
            Action::Save { membership, .. } => {
                Decision::Write { added_bytes: membership.size().saturating_sub(saved.size()) }
            }
            Action::Commit { .. } | Action::CommitPending { .. }
                if saved.group_type() == GroupType::Share =>
            {
                rejected(GroupError::WrongGroupType)
            }
            Action::Commit { member, epoch, offsets } => {
                let committer = Committer::new(member, *epoch);
                let is_outdated = offsets
                    .keys()
                    .filter_map(|key| self.offsets.get(key)?.committer)
                    .any(|last| committer.precedes(last));
                match self.check_committer(member, offsets) {
                    Ok(()) if is_outdated => fenced(),
                    Ok(()) => self.decide_offsets(offsets, Some(committer), change.index_seen, hour),
                    Err(error) => rejected(error),
                }
            }
            Action::Restore(offsets) => self.decide_offsets(offsets, None, change.index_seen, hour),
            Action::DeleteOffsets(topics) => self.decide_deletion(topics, change.index_seen),
            Action::Delete if self.has_members() => rejected(GroupError::NonEmptyGroup),
            Action::Delete if self.written_index > change.index_seen => Decision::Answer(Outcome::Conflict),
            Action::Delete => Decision::Write { added_bytes: 0 },
            Action::CommitPending { member, transaction, offsets } => {
                // Before KIP-447, a producer could not name the member.
                let is_unchecked = member.generation < 0
                    && (!self.has_members() || (member.member_id.is_empty() && member.instance_id.is_none()));
                match saved.check_commit(member, offsets.values().map(|offset| &offset.0)) {
                    Err(error) if !is_unchecked => rejected(error),
                    _ => self.decide_pending(*transaction, offsets, change.index_seen),
                }
            }
        }
    }

    fn decide_pending(&self, transaction: TransactionNumber, offsets: &Offsets, index_seen: u64) -> Decision {
        let (mut bytes, written) = (self.offsets_bytes, self.pending.0.get(&transaction));
        for (key, offset) in offsets {
            bytes += offset.0.counted_bytes();
            match written.and_then(|earlier| earlier.get(key)) {
                Some(earlier) if earlier.written_index > index_seen => {
                    return Decision::Answer(Outcome::Conflict);
                }
                Some(earlier) => bytes -= earlier.value.0.counted_bytes(),
                // This may be a delayed copy of a write whose offset was deleted. A transaction's first write is exempt,
                // because its server may not have seen any index yet.
                None if written.is_some() && self.deletion_index > index_seen => {
                    return Decision::Answer(Outcome::Conflict);
                }
                None => {}
            }
        }
        self.decide_size(bytes)
    }

    /// Decides on a write after which the offsets have the counted size `bytes`.
    fn decide_size(&self, bytes: usize) -> Decision {
        if bytes > OFFSETS_BYTES_MAX {
            return rejected(GroupError::InvalidCommitOffsetSize);
        }
        Decision::Write { added_bytes: bytes.saturating_sub(self.offsets_bytes) }
    }

    fn check_committer(&self, member: &MemberIdentity, offsets: &Offsets) -> Result<(), GroupError> {
        if member.generation < 0 && !self.has_members() {
            return Ok(());
        }
        self.header.membership.check_commit(member, offsets.values().map(|offset| &offset.0))?;
        if self.header.membership.state() == ConsumerGroupState::CompletingRebalance {
            return Err(GroupError::RebalanceInProgress);
        }
        Ok(())
    }

    /// An unchanged offset is written if it has a new committer, so that a delayed commit of the previous one cannot replace it.
    /// The same holds for a pending offset that was written earlier.
    fn decide_offsets(
        &self,
        offsets: &Offsets,
        committer: Option<Committer>,
        index_seen: u64,
        hour: u64,
    ) -> Decision {
        let (mut has_effect, mut written_index, mut bytes) = (false, 0, self.offsets_bytes);
        for (key, offset) in offsets {
            let stored = self.offsets.get(key);
            has_effect |= stored.is_none_or(|stored| {
                stored.value != *offset
                    || stored.committer != committer
                    || hour.saturating_sub(stored.used_hour) >= OFFSET_RENEWAL_HOURS
            });
            written_index =
                written_index.max(stored.map_or(self.deletion_index, |stored| stored.written_index));
            bytes =
                bytes + offset.0.counted_bytes() - stored.map_or(0, |stored| stored.value.0.counted_bytes());
        }
        for (_, pending) in self.pending.iter().filter(|(key, _)| offsets.contains_key(*key)) {
            (has_effect, written_index) = (true, written_index.max(pending.written_index));
        }
        if !has_effect {
            Decision::Answer(Outcome::Done)
        } else if written_index > index_seen {
            Decision::Answer(Outcome::Conflict)
        } else {
            self.decide_size(bytes)
        }
    }

    fn decide_deletion(&self, topics: &PartitionsByTopic, index_seen: u64) -> Decision {
        if self.has_members() && self.header.membership.protocol_type != CONSUMER_PROTOCOL_TYPE {
            return rejected(GroupError::NonEmptyGroup);
        }
        let (keys, kept) = self.deletable(topics);
        let deleted = self.offsets.iter().chain(self.pending.iter()).filter(|(key, _)| keys.contains(*key));
        match deleted.map(|(_, stored)| stored.written_index).max() {
            None => Decision::Answer(Outcome::OffsetsDeleted(kept)),
            Some(written_index) if written_index > index_seen => Decision::Answer(Outcome::Conflict),
            Some(_) => Decision::Write { added_bytes: 0 },
        }
    }

    /// Returns the stored and pending offsets in `topics` that may be deleted, and the topics to which a member subscribes.
    fn deletable(&self, topics: &PartitionsByTopic) -> (BTreeSet<OffsetKey>, Vec<TopicId>) {
        let is_subscribed = subscribed(&self.header.membership);
        let pending = self.pending.keys();
        let (mut keys, mut kept) = (BTreeSet::new(), Vec::new());
        for (&topic, (name, partitions)) in topics {
            if is_subscribed(name.as_str()) {
                kept.push(topic);
            } else {
                let named = partitions.iter().map(|partition| (topic, *partition));
                keys.extend(named.filter(|key| self.offsets.contains_key(key) || pending.contains(key)));
            }
        }
        (keys, kept)
    }

    /// Makes a change for which the decision is [`Decision::Write`]. After [`Action::Delete`], the caller drops `self`.
    pub(super) fn write(
        &mut self,
        index: u64,
        token: FencingToken,
        hour: u64,
        action: Action,
        by_offset: &mut OffsetIndex,
    ) -> Outcome {
        (self.written_index, self.written_hour) = (index, hour);
        match action {
            Action::Acquire { coordinator, .. } => {
                self.header.coordinator = Some(coordinator);
                (self.header.fencing_token, self.save_number) = (token, 0);
                return Outcome::Acquired(Box::new(self.header.clone()));
            }
            Action::Save { number, membership, .. } => {
                (self.header.membership, self.save_number) = (membership, number);
            }
            Action::Commit { member, epoch, offsets } => {
                let epoch = if (1..index).contains(&epoch) { epoch } else { index };
                self.store(offsets, Some(Committer::new(&member, epoch)), by_offset);
            }
            Action::Restore(offsets) => self.store(offsets, None, by_offset),
            Action::DeleteOffsets(topics) => {
                let (keys, kept) = self.deletable(&topics);
                // As in Kafka, the commit of an open transaction does not bring them back.
                for pending in self.pending.0.values_mut() {
                    for (_, stored) in pending.extract_if(.., |key, _| keys.contains(key)) {
                        self.offsets_bytes -= stored.value.0.counted_bytes();
                    }
                }
                self.delete(index, Vec::from_iter(keys), by_offset);
                return Outcome::OffsetsDeleted(kept);
            }
            Action::Delete => self.delete(index, self.offsets.keys().copied().collect(), by_offset),
            Action::CommitPending { member, transaction, offsets } => {
                let pending = self.pending.0.entry(transaction).or_default();
                let (outside_hour, committer) = ((member.generation < 0).then_some(hour), None);
                for (key, value) in offsets {
                    self.offsets_bytes += value.0.counted_bytes();
                    let stored = StoredOffset {
                        value,
                        written_index: index,
                        used_hour: hour,
                        outside_hour,
                        committer,
                    };
                    self.offsets_bytes -=
                        pending.insert(key, stored).map_or(0, |old| old.value.0.counted_bytes());
                }
            }
        }
        Outcome::Done
    }

    /// Stores or discards the pending offsets of a transaction. As in Kafka, an offset that was written later stays.
    pub(super) fn end_transaction(
        &mut self,
        transaction: TransactionNumber,
        is_committed: bool,
        by_offset: &mut OffsetIndex,
    ) {
        for (key, pending) in self.pending.0.remove(&transaction).unwrap_or_default() {
            self.offsets_bytes -= pending.value.0.counted_bytes();
            if is_committed
                && self.offsets.get(&key).is_none_or(|old| old.written_index < pending.written_index)
            {
                self.remove(key, by_offset);
                self.insert(key, pending, by_offset);
            }
        }
    }

    /// Renews the offsets in subscribed topics at the start of `hour`, and deletes those that have expired (KIP-211).
    /// As in Kafka, an offset stays while its partition has a pending one, whose transaction may abort.
    pub(super) fn expire_offsets(&mut self, index: u64, hour: u64, by_offset: &mut OffsetIndex) {
        let mut expired = Vec::new();
        {
            let is_subscribed = subscribed(&self.header.membership);
            let pending = self.pending.keys();
            for (key, stored) in &mut self.offsets {
                if is_subscribed(&stored.value.0.topic) {
                    stored.used_hour = hour;
                } else if hour.saturating_sub(stored.used_hour) > OFFSET_EXPIRY_HOURS
                    && !pending.contains(key)
                {
                    expired.push(*key);
                }
            }
        }
        self.delete(index, expired, by_offset);
    }

    /// Returns whether the consumer group has no members, offsets or settings, and no change in `hour` or the previous one.
    /// A share group always stays, because its subscriptions do.
    pub(super) fn is_abandoned(&self, hour: u64) -> bool {
        !self.has_members()
            && self.header.membership.settings.is_empty()
            && self.header.membership.group_type() != GroupType::Share
            && self.offsets.is_empty()
            && self.pending.0.is_empty()
            && hour.saturating_sub(self.written_hour) > 1
    }

    pub(super) fn remove_topic(&mut self, index: u64, topic: TopicId, by_offset: &mut OffsetIndex) {
        let keys = self.keys_in(topic).collect();
        self.delete(index, keys, by_offset);
    }

    fn keys_in(&self, topic: TopicId) -> impl Iterator<Item = OffsetKey> {
        let keys = self.offsets.range((topic, Partition::FIRST)..).map(|(key, _)| *key);
        keys.take_while(move |(id, _)| *id == topic)
    }

    /// Stores the offsets of the change that is being written.
    fn store(&mut self, offsets: Offsets, committer: Option<Committer>, by_offset: &mut OffsetIndex) {
        let is_outside = committer.is_some_and(|committer| committer.member.is_none());
        let (written_index, hour) = (self.written_index, self.written_hour);
        for (key, value) in offsets {
            let unchanged = self.remove(key, by_offset).filter(|previous| previous.value == value);
            let outside_hour = unchanged.map_or(is_outside.then_some(hour), |previous| previous.outside_hour);
            let stored = StoredOffset { value, written_index, used_hour: hour, outside_hour, committer };
            self.insert(key, stored, by_offset);
        }
    }

    fn delete(&mut self, index: u64, keys: Vec<OffsetKey>, by_offset: &mut OffsetIndex) {
        for key in keys {
            self.remove(key, by_offset);
            self.deletion_index = index;
        }
    }

    fn insert(&mut self, key: OffsetKey, stored: StoredOffset, by_offset: &mut OffsetIndex) {
        self.offsets_bytes += stored.value.0.counted_bytes();
        by_offset.insert((key.0, key.1, stored.value.0.offset, self.shared_name()));
        assert!(self.offsets.insert(key, stored).is_none(), "the previous offset was removed");
    }

    fn remove(&mut self, key: OffsetKey, by_offset: &mut OffsetIndex) -> Option<StoredOffset> {
        let stored = self.offsets.remove(&key)?;
        self.offsets_bytes -= stored.value.0.counted_bytes();
        by_offset.remove(&(key.0, key.1, stored.value.0.offset, self.shared_name()));
        Some(stored)
    }
}

/// Returns a function that tells whether a member subscribes to the topic with a given name.
fn subscribed(membership: &Membership) -> impl Fn(&str) -> bool {
    let topics = membership.subscribed_topics();
    move |topic: &str| topics.as_ref().is_none_or(|topics| topics.contains(topic))
}

fn rejected(error: GroupError) -> Decision {
    Decision::Answer(Outcome::Rejected(error))
}
