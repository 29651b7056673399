//! The relation between the records of a batch and the messages of the client's call.

use std::ops::Range;

/// The messages of a call that one batch holds. A message has an *offset* in its batch, and an *index* in its call.
#[derive(Debug)]
pub(crate) enum Members {
    /// For each offset, the index, and the bytes to refund to the caller's quota if the message is not stored. The
    /// client gets one result for each message.
    Listed(Vec<(u64, u64)>),
    /// The records of an `EncodedBatch`, whose indexes start at `first`. The client gets one result for each range.
    Encoded { first: u64, count: u32, refund_bytes: Option<u64> },
}

impl Members {
    /// Returns the offsets of all messages.
    pub(crate) fn offsets(&self) -> Range<u32> {
        match self {
            Self::Listed(list) => 0..u32::try_from(list.len()).expect("a request has few messages"),
            Self::Encoded { count, .. } => 0..*count,
        }
    }

    pub(crate) fn is_encoded(&self) -> bool {
        matches!(self, Self::Encoded { .. })
    }

    /// Returns the index of the message at `offset`.
    pub(crate) fn index(&self, offset: u32) -> u64 {
        match self {
            Self::Listed(list) => list[offset as usize].0,
            Self::Encoded { first, .. } => first + u64::from(offset),
        }
    }

    /// Returns whether the message with this index is a member.
    pub(crate) fn contains(&self, index: u64) -> bool {
        match self {
            Self::Listed(list) => list.binary_search_by_key(&index, |(index, _)| *index).is_ok(),
            Self::Encoded { first, count, .. } => (*first..first + u64::from(*count)).contains(&index),
        }
    }

    /// Returns the sizes to refund to the caller's quota if the messages at `offsets` are not stored.
    pub(crate) fn refunds(&self, offsets: Range<u32>) -> impl Iterator<Item = u64> {
        offsets.map_while(move |offset| match self {
            Self::Listed(list) => Some(list[offset as usize].1),
            Self::Encoded { refund_bytes, .. } => *refund_bytes,
        })
    }
}
