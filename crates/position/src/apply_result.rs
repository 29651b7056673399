//! The results of applying entries.

use minicbor::{Decode, Encode};
use trunkline_types::TopicId;
use trunkline_types::stored::{self, DecodeError};

use super::consumer_groups::Outcome;
use super::subscription::{PopNode, Subscription};
use super::transactions;

/// The result of applying a position group's Raft [`Entry`](super::Entry). It is returned to the proposer. If a
/// variant contains a subscription, that is the subscription's state after the entry was applied.
///
/// The numbers 7 and 8 are reserved.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ApplyResult {
    /// The subscription was created.
    #[n(0)]
    Created(#[n(0)] Box<Subscription>),
    /// The subscription already exists with the same options.
    #[n(1)]
    Existing(#[n(0)] Box<Subscription>),
    /// The subscription already exists with different options.
    #[n(2)]
    OptionsDiffer(#[n(0)] Box<Subscription>),
    /// The group has reached its subscription limit. Nothing has changed.
    #[n(3)]
    Full,
    /// The proposer is now the dispatcher.
    #[n(4)]
    Acquired(#[n(0)] Box<Subscription>),
    /// The acquisition failed, because the fencing token has changed since the proposer read it.
    #[n(5)]
    AcquireConflict(#[n(0)] Box<Subscription>),
    /// The record of redrives, or the recovery, was applied.
    #[n(6)]
    Committed,
    /// The subscription does not exist.
    #[n(9)]
    NotFound,
    /// The seek was applied, by this entry or by an earlier one with the same seek ID.
    #[n(10)]
    SeekApplied {
        /// The subscription after the seek.
        #[n(0)]
        subscription: Box<Subscription>,
        /// The dispatcher that this entry has replaced, if any.
        #[n(1)]
        previous_dispatcher: Option<PopNode>,
    },
    /// The subscription has the requested options.
    #[n(11)]
    Updated(#[n(0)] Box<Subscription>),
    /// The seek, update or idle deletion was rejected, because the subscription has changed since the proposer read it.
    #[n(12)]
    Conflict(#[n(0)] Box<Subscription>),
    /// The subscription was deleted.
    #[n(13)]
    Deleted {
        /// Its last dispatcher, if any.
        #[n(0)]
        previous_dispatcher: Option<PopNode>,
    },
    /// This many subscriptions were deleted with their topic.
    #[n(14)]
    TopicDeleted(#[n(0)] usize),
    /// The consumer name is global, and a subscription to this other topic has it. Nothing has changed.
    #[n(15)]
    NameTaken(#[n(0)] TopicId),
    /// The outcome of an entry that concerns consumer groups.
    #[n(16)]
    ConsumerGroup(#[n(0)] Outcome),
    /// The result of each commit of an [`Entry::Commits`](super::Entry::Commits), in order.
    #[n(17)]
    Commits(#[n(0)] Vec<Result<(), CommitRejection>>),
    /// The outcome of an entry that concerns a transactional ID.
    #[n(18)]
    Transaction(#[n(0)] transactions::Outcome),
}

/// The reason why a commit was not applied.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CommitRejection {
    /// The subscription has since been recreated, moved by a seek, or acquired by another dispatcher. This copy of it has no
    /// partitions and no state of messages, because one entry can have hundreds of commits.
    #[n(0)]
    Fenced(#[n(0)] Box<Subscription>),
    /// The acknowledged IDs would have too many ranges.
    #[n(1)]
    TooManyRanges,
    /// The subscription does not exist.
    #[n(2)]
    NotFound,
}

impl ApplyResult {
    /// Encodes the result for the response to the proposer.
    pub fn encode(&self) -> Vec<u8> {
        stored::to_bytes(self)
    }

    /// Decodes the output of [`ApplyResult::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed or have another format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        stored::from_bytes(bytes)
    }
}
