//! The Raft commands for consumer groups, and their outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use trunkline_api::Message as _;
use trunkline_api::v1::{CommittedOffset, ConsumerGroupState, GroupError, MemberIdentity, Membership};
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{ConsumerGroupName, FencingToken, Partition, TopicId, TopicName};

use crate::position::format::enumeration;
use crate::position::subscription::PopNode;

/// A Raft command that changes one consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The name of the consumer group.
    pub name: ConsumerGroupName,
    /// Becomes [`Header::owner`] if the command creates the consumer group.
    pub owner: u64,
    /// The highest Raft index that the sender has seen. A commit or a deletion has no effect if the state that it would replace
    /// was written later, so that a delayed copy cannot undo a later change.
    pub index_seen: u64,
    /// The change to make.
    pub action: Action,
}

/// The offsets of a commit.
pub type Offsets = BTreeMap<(TopicId, Partition), Offset>;

/// Some partitions of each of several topics.
pub type PartitionsByTopic = BTreeMap<TopicId, (TopicName, BTreeSet<Partition>)>;

/// The kinds of [`Change`]. New variants must be added at the end, because the encoding stores a variant's index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Makes a pop server the group coordinator. The entry's index is its fencing token.
    Acquire {
        /// Must equal the fencing token, if the consumer group exists.
        token_seen: FencingToken,
        /// The new group coordinator.
        coordinator: PopNode,
        /// Whether to create the consumer group if it does not exist.
        create: bool,
    },
    /// Replaces the membership.
    Save {
        /// Must equal the fencing token.
        token: FencingToken,
        /// Counts the saves under `token`, from 1. A save that does not raise the number has no effect.
        number: u64,
        /// The new membership.
        membership: StoredMembership,
    },
    /// Stores all offsets or none.
    Commit {
        /// The sender. A client that is no member has a negative generation, and creates the consumer group if necessary.
        #[serde(with = "IdentityFields")]
        member: MemberIdentity,
        /// The Raft index of the first commit on the sender's connection, or 0 if this is the first. A member cannot replace
        /// an offset that it has committed in a later epoch.
        epoch: u64,
        /// The new offsets.
        offsets: Offsets,
    },
    /// Stores offsets from a backup, whatever members there are. Creates the consumer group if necessary.
    Restore(Offsets),
    /// Deletes the offsets in these partitions, except in the topics to which a member subscribes.
    DeleteOffsets(PartitionsByTopic),
    /// Deletes a consumer group that has no members, with its offsets.
    Delete,
    /// Like `Commit`, for offsets that take effect when their transaction commits (KIP-447).
    CommitPending {
        /// The consumer whose progress they are. It is not checked if it has neither an ID nor a generation.
        #[serde(with = "IdentityFields")]
        member: MemberIdentity,
        /// The stamp of the request.
        transaction: TransactionNumber,
        /// The new offsets.
        offsets: Offsets,
    },
}

impl Action {
    /// Returns the outcome for a consumer group that does not exist, or `None` if the action may create it.
    pub(super) fn outcome_if_absent(&self) -> Option<Outcome> {
        match self {
            Self::Commit { member, .. } | Self::CommitPending { member, .. } if member.generation >= 0 => {
                Some(Outcome::Rejected(GroupError::IllegalGeneration))
            }
            Self::Acquire { create: true, .. }
            | Self::Commit { .. }
            | Self::CommitPending { .. }
            | Self::Restore(_) => None,
            Self::Acquire { create: false, .. }
            | Self::Save { .. }
            | Self::DeleteOffsets(_)
            | Self::Delete => Some(Outcome::NotFound),
        }
    }
}

/// A committed offset in an entry or a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offset(#[serde(with = "OffsetFields")] pub CommittedOffset);

/// The state of a consumer group, without its offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The tag of the principal that created the consumer group, and toward whose size limit it counts. 0 if there is none.
    pub owner: u64,
    /// The pop server that acquired the consumer group last.
    pub coordinator: Option<PopNode>,
    /// The Raft index of that acquisition, or 0.
    pub fencing_token: FencingToken,
    /// The membership that was saved last.
    pub membership: StoredMembership,
}

/// The effect that a [`Change`] would have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It changes the state.
    Write {
        /// The growth of the counted size, or 0 if it does not grow.
        added_bytes: usize,
    },
    /// It leaves the state as it is, and has this outcome.
    Answer(Outcome),
}

/// The result of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The change was made, or the state was already as requested.
    Done,
    /// The proposer is now the group coordinator. Holds the state after the entry.
    Acquired(Box<Header>),
    /// The offsets are deleted, except in these topics, to which a member subscribes.
    OffsetsDeleted(Vec<TopicId>),
    /// The protocol forbids the change.
    Rejected(#[serde(with = "enumeration")] GroupError),
    /// The state has changed since the sender saw it.
    Conflict,
    /// The fencing token or the epoch of a commit is outdated. Holds the current state.
    Fenced(Box<Header>),
    /// The consumer group does not exist.
    NotFound,
    /// The change would exceed the size limit of the owner or of the position group.
    Full,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "MemberIdentity")]
struct IdentityFields {
    member_id: String,
    instance_id: Option<String>,
    generation: i32,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "CommittedOffset")]
struct OffsetFields {
    topic: String,
    partition: u32,
    offset: i64,
    metadata: String,
}

// The stored membership of a consumer group.

/// A membership in an entry or a snapshot. It keeps the encoding and the size that its proposer computed, so that voters
/// which know different protobuf fields still have the same state.
#[derive(Clone, Debug)]
pub struct StoredMembership {
    counted_bytes: u32,
    encoded: Vec<u8>,
    decoded: Membership,
}

impl StoredMembership {
    /// Returns the bytes that count toward the size limits.
    pub(super) fn size(&self) -> usize {
        self.counted_bytes as usize
    }
}

impl From<Membership> for StoredMembership {
    fn from(decoded: Membership) -> Self {
        let counted_bytes = u32::try_from(decoded.counted_bytes()).unwrap_or(u32::MAX);
        Self { counted_bytes, encoded: decoded.encode_to_vec(), decoded }
    }
}

impl Default for StoredMembership {
    fn default() -> Self {
        Membership { state: ConsumerGroupState::Empty.into(), ..Membership::default() }.into()
    }
}

impl Deref for StoredMembership {
    type Target = Membership;

    fn deref(&self) -> &Membership {
        &self.decoded
    }
}

impl PartialEq for StoredMembership {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Eq for StoredMembership {}

impl Serialize for StoredMembership {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.counted_bytes, Encoded(&self.encoded)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for StoredMembership {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (counted_bytes, encoded) = <(u32, &[u8])>::deserialize(deserializer)?;
        let decoded = Membership::decode(encoded).map_err(D::Error::custom)?;
        Ok(Self { counted_bytes, encoded: encoded.to_vec(), decoded })
    }
}

/// Bytes that are serialized with one copy, and not one by one.
struct Encoded<'a>(&'a [u8]);

impl Serialize for Encoded<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}
