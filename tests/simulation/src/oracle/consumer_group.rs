//! The observations of the members of one consumer group, which all commit to the same partition.

use std::time::Duration;

use bytes::Bytes;

/// The calls of the members.
#[derive(Clone, Debug, Default)]
pub struct ConsumerGroupHistory {
    /// The commits. Each commits its index as the offset.
    pub commits: Vec<Commit>,
    /// The successful reads of the offset.
    pub reads: Vec<OffsetRead>,
    /// The successful joins and syncs.
    pub generations: Vec<GenerationSeen>,
}

/// One call of `CommitOffsets`.
#[derive(Clone, Copy, Debug)]
pub struct Commit {
    /// The group generation in the request.
    pub generation: i32,
    /// When the call began.
    pub sent: Duration,
    /// The result that the member has received.
    pub outcome: CommitOutcome,
}

/// The result of a [`Commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitOutcome {
    /// The call has failed or has not ended. It may take effect at any time.
    Unknown,
    /// The response arrived at this time, without an error.
    Confirmed(Duration),
    /// The response had a `GroupError`.
    Rejected,
}

/// One call of `GetOffsets`.
#[derive(Clone, Copy, Debug)]
pub struct OffsetRead {
    /// When the call began.
    pub sent: Duration,
    /// The index of the commit that it returned, or `None` if there was no offset.
    pub commit: Option<usize>,
}

/// One member's view of a group generation.
#[derive(Clone, Debug)]
pub struct GenerationSeen {
    /// The group generation.
    pub generation: i32,
    /// When the join returned.
    pub at: Duration,
    /// The name of the group leader.
    pub leader: String,
    /// The result of the sync. A group leader gives all members the same one.
    pub assignment: Option<Bytes>,
}
