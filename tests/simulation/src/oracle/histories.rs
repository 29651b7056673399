//! The observations of the clients that have checkers of their own: principals under a changing access policy, writers of a
//! compacted topic, members of a consumer group, and users of a topic that is deleted and created again.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use trunkline_types::access::AccessPolicy;

/// The observations of the principals and of their administrator.
#[derive(Clone, Debug, Default)]
pub struct AccessHistory {
    /// The pushes and pops, in the order in which they started. The payload of a push is its index.
    pub calls: Vec<AccessCall>,
    /// The indexes of the pushes whose messages were read at the end of the run.
    pub delivered: BTreeSet<usize>,
    /// The policy version that each committed change returned. The changes are made one at a time.
    pub versions: Vec<u64>,
    /// The policy at the end of the run, after the grants of every guest were revoked.
    pub final_policy: Option<AccessPolicy>,
    /// The condition that did not become true in time after all nodes had recovered, if any.
    pub unmet: Option<String>,
}

/// A principal of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenant {
    /// Has every permission on the topic during the whole run.
    Member,
    /// Has permissions only on other topics.
    Stranger,
    /// Is granted push and consume once, and later loses them.
    Guest(u64),
}

impl Tenant {
    /// Returns the name of the principal.
    pub fn name(self) -> String {
        match self {
            Self::Member => "member".to_owned(),
            Self::Stranger => "stranger".to_owned(),
            Self::Guest(number) => format!("guest-{number}"),
        }
    }
}

/// One push or pop of a principal.
#[derive(Clone, Copy, Debug)]
pub struct AccessCall {
    /// The caller.
    pub tenant: Tenant,
    /// Name of the RPC method.
    pub method: &'static str,
    /// Index of the datacenter that served the call.
    pub datacenter: usize,
    /// When the call started.
    pub sent: Duration,
    /// The server's decision.
    pub decision: Decision,
}

/// A server's decision about a call, as far as the response shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The call succeeded.
    Allowed,
    /// The call failed with `PERMISSION_DENIED`.
    Denied,
    /// The call is in flight, or failed for another reason.
    Unknown,
}

/// One message that a writer has sent to the compacted topic, in one call or in several. Times are measured from the start of the run.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyWrite {
    /// The number of its key.
    pub key: usize,
    /// Whether it deletes its key.
    pub is_tombstone: bool,
    /// When its first call began.
    pub sent: Duration,
    /// When its writer gave up, if a store had it by then, and it stayed in that datacenter until no server could resend it.
    pub stranded_at: Option<Duration>,
    /// The first ID under which a client has seen it. A compaction can remove a message that no client has seen.
    pub id: Option<u64>,
    /// When a read first omitted that ID.
    pub removed_at: Option<Duration>,
}

/// The calls of the members of one consumer group, which all commit to the same partition.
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

/// The deletions of the topic and the calls that used it, each in the order in which they returned.
#[derive(Clone, Debug, Default)]
pub struct Deletions {
    /// The successful deletions.
    pub returned: Vec<Deletion>,
    /// The successful calls that used the topic.
    pub uses: Vec<TopicUse>,
}

/// A successful `DeleteTopic`.
#[derive(Clone, Copy, Debug)]
pub struct Deletion {
    /// Index of the datacenter that served the call.
    pub datacenter: usize,
    /// The number of uses that had returned when the call began. Their topic IDs no longer exist after it.
    pub uses_before: usize,
    /// When the call returned.
    pub returned: Duration,
}

/// A successful call that revealed which topic ID it acted on.
#[derive(Clone, Copy, Debug)]
pub struct TopicUse {
    /// Name of the RPC method.
    pub method: &'static str,
    /// Index of the datacenter that served the call.
    pub datacenter: usize,
    /// The topic ID that the call acted on.
    pub topic_id: u64,
    /// The number of deletions that had returned when the call began.
    pub deletions_before: usize,
    /// When the call started.
    pub sent: Duration,
    /// When the call returned.
    pub returned: Duration,
}
