//! The rows of a topic's index that cover a range of IDs.

use std::ops::Range;

use trunkline_types::{MessageId, Sequence};

use super::log::LogNo;

/// An entry of a topic's index in a store. It states where messages with consecutive IDs are stored: at consecutive
/// positions of one [origin log](crate#logs).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexRun {
    /// The first message ID.
    pub first: MessageId,
    /// The log that holds the records.
    pub log: LogNo,
    /// The log position of the first message.
    pub seq: Sequence,
    /// The number of messages.
    pub count: u64,
}

impl IndexRun {
    /// Returns the ID after the last message that this index entry covers.
    pub fn end(&self) -> MessageId {
        self.first + self.count
    }

    /// Returns the position in the [origin log](crate#logs) at which message `id` is stored. This index entry must
    /// cover `id`.
    pub fn seq_of(&self, id: MessageId) -> Sequence {
        self.seq + (id - self.first)
    }

    pub(super) fn continues(&self, next: &Self) -> bool {
        self.log == next.log && self.end() == next.first && self.seq + self.count == next.seq
    }
}

/// Consecutive IDs that open transactions have held back from readers until the same time. Their TTLs have not run meanwhile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The IDs, of which there is at least one.
    pub ids: Range<MessageId>,
    /// The commit time at which they became readable, in milliseconds since the Unix epoch.
    pub ended_ms: u64,
}
