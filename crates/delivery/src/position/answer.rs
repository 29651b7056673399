//! The results of applying entries.

use serde::{Deserialize, Serialize};

use super::format::{self, Unreadable};
use super::subscription::{DispatcherNode, Subscription};

/// The result of applying an [`Entry`](super::Entry), which is returned to its proposer. A variant that
/// contains a subscription has its state after the entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The subscription was created.
    Created(Box<Subscription>),
    /// The subscription already exists with the same options.
    Existing(Box<Subscription>),
    /// The subscription already exists with different options.
    Differs(Box<Subscription>),
    /// The group has reached its subscription limit. Nothing has changed.
    Full,
    /// The proposer is now the dispatcher.
    Acquired(Box<Subscription>),
    /// The acquisition failed, because the fencing token has changed since the proposer read it.
    Overtaken(Box<Subscription>),
    /// The commit was applied.
    Committed,
    /// The commit was rejected, because its instance, generation or fencing token is outdated.
    Refused(Box<Subscription>),
    /// The commit was rejected, because the acknowledged IDs would have too many ranges.
    TooManyRanges,
    /// The subscription does not exist.
    NotFound,
    /// The seek was applied, by this entry or by an earlier one with the same seek ID.
    Sought {
        /// The subscription after the seek.
        subscription: Box<Subscription>,
        /// The dispatcher that this entry has replaced, if any.
        deposed: Option<DispatcherNode>,
    },
    /// The subscription has the requested options.
    Updated(Box<Subscription>),
    /// The seek or update was rejected, because the subscription has changed since the proposer read it.
    Changed(Box<Subscription>),
    /// The subscription was deleted.
    Deleted {
        /// Its last dispatcher, if any.
        deposed: Option<DispatcherNode>,
    },
    /// This many subscriptions were deleted with their topic.
    Ended(usize),
}

impl Answer {
    /// Encodes the result. Dead-letter deduplication keys are included only in the results of an acquisition,
    /// because only dispatchers need them.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Acquired(it) | Self::Overtaken(it) => {
                format::append(format::encode(self), &it.letter_names)
            }
            _ => format::encode(self),
        }
    }

    /// Decodes the output of [`ApplyResult::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed or have another format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        let (mut answer, appendix) = format::decode(bytes)?;
        if let Self::Acquired(it) | Self::Overtaken(it) = &mut answer {
            it.letter_names = appendix;
        }
        Ok(answer)
    }
}
