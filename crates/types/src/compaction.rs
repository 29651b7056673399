//! The result of a partition's latest compaction (ADR 41).
//!
//! A compaction copies the messages that it keeps to the partition's [compacted log](crate::TopicId::compacted_log), in
//! the order of their IDs. The IDs of that log are called *positions*.

use std::ops::Range;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::ids::MessageId;

/// The part of a partition that is read from its compacted log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Compaction {
    /// The partition's first ID that has not expired. It is below `below`, and need not have a message.
    #[n(0)]
    pub earliest: MessageId,
    /// The first ID that is not compacted. The message before it is at the last position.
    #[n(1)]
    pub below: MessageId,
    /// Tombstones below this ID may have been removed. At most `below`.
    #[n(2)]
    pub tombstones_below: MessageId,
    /// The position of the first message that was kept. It may have expired since.
    #[n(3)]
    pub first_position: MessageId,
    /// The position after the last message.
    #[n(4)]
    pub end_position: MessageId,
}

impl Compaction {
    /// Returns the positions of the messages that were kept. The range is not empty.
    pub fn positions(&self) -> Range<MessageId> {
        self.first_position..self.end_position
    }
}
