//! The errors of the service, and the gRPC status that each request error becomes.

use std::time::Duration;

use thiserror::Error;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_cluster::groups::MemberError;
use trunkline_cluster::stream::StreamError;
use trunkline_ports::{ConsensusError, ProposeError};
use trunkline_types::limits::{CANCELLED_MESSAGES_MAX, OVERLOAD_RETRY};
use trunkline_types::{ChangeError, ClusterId, GroupId, NodeId, PartitionedId, Role};
use trunkline_wire::convert::Malformed;

/// The delay after which a client may retry a creation that exceeded the topic limit.
const TOO_MANY_TOPICS_RETRY: Duration = Duration::from_secs(60);

/// The reason why the message-id service failed to start.
#[derive(Debug, Error)]
pub enum StartError {
    /// An option is invalid. The message names the key and its allowed range.
    #[error("message-id: {0}")]
    Options(String),
    /// This Raft group could not be started, for example because its log cannot be read.
    #[error("{0} failed to start: {1}")]
    Group(GroupId, #[source] ConsensusError),
}

/// A field of a request has an invalid value.
#[derive(Debug, Error)]
#[error("{field} {problem}")]
pub(crate) struct InvalidField {
    field: &'static str,
    problem: String,
}

impl InvalidField {
    /// `problem` continues a sentence that starts with the field's name.
    pub(crate) fn new(field: &'static str, problem: impl Into<String>) -> Self {
        Self { field, problem: problem.into() }
    }

    /// Returns the error for a packed group ID that cannot be decoded.
    pub(crate) fn group_kind() -> Self {
        Self::new("group", "is of an unknown kind")
    }
}

impl From<InvalidField> for Status {
    fn from(InvalidField { field, problem }: InvalidField) -> Self {
        status::invalid(field, problem)
    }
}

/// The reason why this voter cannot read or change the state of a Raft group.
#[derive(Debug, Error)]
pub(crate) enum GroupError {
    #[error(transparent)]
    Invalid(#[from] InvalidField),
    #[error("{node} is not a voter of {group}")]
    NotAVoter { node: String, group: GroupId },
    #[error("this voter's state of {0} differs from that of the other voters")]
    Diverged(GroupId),
    /// A proposal or a read index request has failed.
    #[error(transparent)]
    Raft(#[from] ProposeError),
    #[error("{group} has not reached index {index}")]
    NotApplied { group: GroupId, index: u64 },
    /// The result of a committed entry is malformed, or does not belong to that kind of entry.
    #[error("unexpected result of an entry: {0}")]
    UnexpectedResult(String),
}

impl From<MemberError> for GroupError {
    fn from(error: MemberError) -> Self {
        match error {
            MemberError::UnknownKind => InvalidField::group_kind().into(),
            MemberError::NotAVoter { node, group } => Self::NotAVoter { node, group },
            MemberError::Diverged(group) => Self::Diverged(group),
            MemberError::NotApplied { group, index } => Self::NotApplied { group, index },
            MemberError::Raft(error) => Self::Raft(error),
            MemberError::MalformedResult(error) => Self::UnexpectedResult(error.to_string()),
        }
    }
}

impl From<GroupError> for Status {
    fn from(error: GroupError) -> Self {
        let message = error.to_string();
        match error {
            GroupError::Invalid(invalid) => invalid.into(),
            GroupError::NotAVoter { .. } => stale(message),
            GroupError::Diverged(group) => status::diverged(group),
            GroupError::Raft(error) => raft_status(&error),
            GroupError::NotApplied { .. } => status::unavailable(reason::NO_QUORUM, message),
            GroupError::UnexpectedResult(_) => Self::internal(message),
        }
    }
}

/// The reason why a request about a topic has failed.
#[derive(Debug, Error)]
pub(crate) enum TopicError {
    #[error(transparent)]
    Invalid(#[from] InvalidField),
    /// The name or the options have failed the validation that all services share.
    #[error(transparent)]
    InvalidOptions(Status),
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error("there is no topic {0}")]
    NotFound(String),
    #[error("topic {0:?} exists with other options")]
    ExistsWithOtherOptions(String),
    #[error("the maximum number of topics is reached, which counts each partition")]
    TooManyTopics,
    #[error(
        "a topic can have at most {CANCELLED_MESSAGES_MAX} cancelled messages that are not due yet; retry when some \
         are due, or cancel all delayed messages of the topic"
    )]
    TooManyCancelled,
    #[error("topic {0:?} is being changed concurrently; try again")]
    Conflict(String),
    #[error("topic {0:?} has changed since the request was sent")]
    Outdated(String),
    #[error("below is {below}, but the partition's next ID is {next_id}")]
    BeyondEnd { below: u64, next_id: u64 },
    #[error("topic {0} is being restored")]
    Restoring(String),
    #[error("topic {0} is not being restored")]
    NotRestoring(String),
    #[error("topic {0} exists and does not come from this restore; delete it, or choose another name")]
    NotThisRestore(String),
    #[error(
        "the next ID of topic {name} is {next_id}, but the restore ends at ID {last_id}; repeat the restore"
    )]
    MessagesMissing { name: String, next_id: PartitionedId, last_id: PartitionedId },
    #[error("topic {name} lacks some of the restored messages below ID {below}; repeat the restore")]
    CompactedMessagesMissing { name: String, below: PartitionedId },
    #[error(
        "topic {0} is compacted, and more partitions would separate most keys from their old values; set \
         confirm_moved_keys to add them anyway"
    )]
    KeysWouldMove(String),
    #[error(
        "topic {0} may have lost tombstones while its compaction was off, so deleted keys could return from other \
         partitions; trim all partitions first, or accept that with confirm_moved_keys or `trunkline topics update`"
    )]
    KeysCouldReturn(String),
    #[error(
        "topic {0} has unacknowledged messages, which deleting it would drop; consume them, or first delete its \
         subscriptions and consumer groups, which `trunkline lag` lists"
    )]
    HasBacklog(String),
    #[error(
        "topic {0} was not deleted, because too few nodes have reported its backlog; try again, or see `trunkline status`"
    )]
    BacklogUnknown(String),
}

impl From<TopicError> for Status {
    fn from(error: TopicError) -> Self {
        let message = error.to_string();
        match error {
            TopicError::Invalid(invalid) => invalid.into(),
            TopicError::InvalidOptions(status) => status,
            TopicError::Group(error) => error.into(),
            TopicError::NotFound(_) => status::not_found(message),
            TopicError::ExistsWithOtherOptions(_) | TopicError::NotThisRestore(_) => {
                status::already_exists(message)
            }
            TopicError::BeyondEnd { .. } => Self::out_of_range(message),
            TopicError::TooManyTopics => status::overloaded(message, TOO_MANY_TOPICS_RETRY),
            TopicError::Restoring(name) => status::topic_restoring(&name),
            TopicError::NotRestoring(_)
            | TopicError::MessagesMissing { .. }
            | TopicError::CompactedMessagesMissing { .. }
            | TopicError::KeysWouldMove(_)
            | TopicError::KeysCouldReturn(_)
            | TopicError::HasBacklog(_)
            | TopicError::TooManyCancelled => status::failed_precondition(reason::REFUSED, message),
            TopicError::Outdated(_) => Self::aborted(message),
            TopicError::BacklogUnknown(_) => status::unavailable(reason::NO_QUORUM, message),
            TopicError::Conflict(_) => status::unavailable(reason::STALE, message),
        }
    }
}

/// The reason why a change of the cluster map has failed.
#[derive(Debug, Error)]
pub(crate) enum MapError {
    #[error(transparent)]
    Invalid(#[from] InvalidField),
    #[error("this node is not a voter of group 0")]
    NotAVoter,
    #[error("group 0 has no map yet")]
    NoMap,
    #[error("this node belongs to cluster {0}")]
    WrongCluster(ClusterId),
    /// The current map does not allow the change, for this reason.
    #[error("{0}")]
    NotAllowed(String),
    #[error(
        "the access policy has changed concurrently: its version is {actual}, not {expected}; read it again"
    )]
    PolicyChanged { actual: u64, expected: u64 },
    /// A node or group is in a state that prevents the change, but that may pass.
    #[error("{0}")]
    NotReady(String),
    #[error("the cluster map is being changed concurrently; try again")]
    Conflict,
    #[error(transparent)]
    Raft(#[from] ProposeError),
}

impl From<ChangeError> for MapError {
    fn from(error: ChangeError) -> Self {
        Self::NotAllowed(error.to_string())
    }
}

impl From<MapError> for Status {
    fn from(error: MapError) -> Self {
        match error {
            MapError::Invalid(invalid) => invalid.into(),
            MapError::NotAVoter | MapError::NoMap | MapError::WrongCluster(_) | MapError::Conflict => {
                stale(error.to_string())
            }
            MapError::NotAllowed(message) => status::failed_precondition(reason::REFUSED, message),
            MapError::PolicyChanged { .. } => {
                status::failed_precondition(reason::POLICY_CHANGED, error.to_string())
            }
            // With `UNREACHABLE`, the caller would take this for a failed connection, and report a later voter's error instead.
            MapError::NotReady(message) => status::not_stored(&status::unavailable(reason::REFUSED, message)),
            MapError::Raft(error) => raft_status(&error),
        }
    }
}

/// The reason why a store's session, or another voter's forwarding stream, has ended.
#[derive(Debug, Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The hello has failed the check of its sender that all services share.
    #[error(transparent)]
    Envelope(Status),
    #[error("node {node} is not a {role} node in cluster map {map_version}")]
    WrongRole { node: NodeId, role: Role, map_version: u64 },
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Invalid(#[from] InvalidField),
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error("the store has been removed from the cluster")]
    StoreRetired,
    #[error("the voter is shutting down")]
    ShuttingDown,
}

impl PeerError {
    /// Returns the result of the stream's handler, which is `Ok` if the peer has closed the stream.
    pub(crate) fn into_response(self) -> Result<(), Status> {
        let message = self.to_string();
        Err(match self {
            Self::Stream(error) => return error.into_response(),
            Self::Envelope(status) => status,
            Self::WrongRole { .. } => Status::permission_denied(message),
            Self::Malformed(malformed) => malformed.into(),
            Self::Invalid(invalid) => invalid.into(),
            Self::Group(error) => error.into(),
            Self::StoreRetired => status::failed_precondition(reason::NODE_REPLACED, message),
            Self::ShuttingDown => status::unavailable(reason::DRAINING, message),
        })
    }
}

/// Returns the status of a request that had no effect, and that may succeed later or on another node.
fn stale(message: String) -> Status {
    status::not_stored(&status::failed_precondition(reason::STALE, message))
}

/// Converts a failed proposal to a gRPC status. A failure that is known to have had no effect is marked as
/// such.
fn raft_status(error: &ProposeError) -> Status {
    match error {
        ProposeError::NoQuorum(_) => {
            status::not_stored(&status::unavailable(reason::NO_QUORUM, error.to_string()))
        }
        ProposeError::Unknown(_) => status::unavailable(reason::NO_QUORUM, error.to_string()),
        ProposeError::Overloaded(_) => status::overloaded(error.to_string(), OVERLOAD_RETRY),
        ProposeError::Invalid(..) => status::not_stored(&Status::internal(error.to_string())),
        ProposeError::ShuttingDown => {
            status::not_stored(&status::unavailable(reason::DRAINING, error.to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::retry::{is_retryable_elsewhere, is_unreachable};

    use super::*;

    #[test]
    fn voter_that_reports_an_unready_node_counts_as_reachable() {
        let error = Status::from(MapError::NotReady("a location does not respond".to_owned()));
        assert!(!is_unreachable(&error) && is_retryable_elsewhere(&error) && status::is_not_stored(&error));
    }
}
