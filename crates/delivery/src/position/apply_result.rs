//! The results of applying entries.

use serde::{Deserialize, Serialize};
use trunkline_types::TopicId;

use super::consumer_groups::Outcome;
use super::format::{self, DecodeError};
use super::subscription::{PopNode, Subscription};
use super::transactions;

/// The result of applying a position group's Raft [`Entry`](super::Entry). It is returned to the proposer. If a
/// variant contains a subscription, that is the subscription's state after the entry was applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyResult {
    /// The subscription was created.
    Created(Box<Subscription>),
    /// The subscription already exists with the same options.
    Existing(Box<Subscription>),
    /// The subscription already exists with different options.
    OptionsDiffer(Box<Subscription>),
    /// The group has reached its subscription limit. Nothing has changed.
    Full,
    /// The proposer is now the dispatcher.
    Acquired(Box<Subscription>),
    /// The acquisition failed, because the fencing token has changed since the proposer read it.
    AcquireConflict(Box<Subscription>),
    /// The commit, or the record of redrives, was applied.
    Committed,
    /// The commit was rejected, because the subscription has since been recreated, moved by a seek, or acquired by
    /// another dispatcher.
    Fenced(Box<Subscription>),
    /// The commit was rejected, because the acknowledged IDs would have too many ranges.
    TooManyRanges,
    /// The subscription does not exist.
    NotFound,
    /// The seek was applied, by this entry or by an earlier one with the same seek ID.
    SeekApplied {
        /// The subscription after the seek.
        subscription: Box<Subscription>,
        /// The dispatcher that this entry has replaced, if any.
        previous_dispatcher: Option<PopNode>,
    },
    /// The subscription has the requested options.
    Updated(Box<Subscription>),
    /// The seek, update or idle deletion was rejected, because the subscription has changed since the proposer read it.
    Conflict(Box<Subscription>),
    /// The subscription was deleted.
    Deleted {
        /// Its last dispatcher, if any.
        previous_dispatcher: Option<PopNode>,
    },
    /// This many subscriptions were deleted with their topic.
    TopicDeleted(usize),
    /// The consumer name is global, and a subscription to this other topic has it. Nothing has changed.
    NameTaken(TopicId),
    /// The outcome of an entry that concerns consumer groups.
    ConsumerGroup(Outcome),
    /// The result of each commit of an [`Entry::Commits`](super::Entry::Commits), in order.
    Commits(Vec<Result<(), CommitRejection>>),
    /// The outcome of an entry that concerns a transactional ID.
    Transaction(transactions::Outcome),
}

/// The reason why a commit was not applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitRejection {
    /// See [`ApplyResult::Fenced`]. The subscription has no partitions and no state of messages, because one entry can
    /// have hundreds of commits.
    Fenced(Box<Subscription>),
    /// The acknowledged IDs would have too many ranges.
    TooManyRanges,
    /// The subscription does not exist.
    NotFound,
}

impl ApplyResult {
    /// Encodes the result for the response to the proposer.
    pub fn encode(&self) -> Vec<u8> {
        format::encode(self)
    }

    /// Decodes the output of [`ApplyResult::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed or have another format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        format::decode(bytes)
    }
}
