//! The errors of a push, and their gRPC statuses. An error is marked "not stored" only if it is certain that nothing was
//! stored (I9).

use std::time::Duration;

use thiserror::Error;
use trunkline_api::status::{self, reason};
use trunkline_api::v1::AckLevel;
use trunkline_api::{Code, Status};
use trunkline_frontend::access::{PermissionDenied, QuotaExceeded, topic_denial};
use trunkline_frontend::append::conflicting_writer;
use trunkline_frontend::storage_quotas::StorageFull;
use trunkline_frontend::topics::LookupError;
use trunkline_types::{Bucket, NodeId};

use crate::overload::throttle::Throttled;

/// Retry delay suggested to a client that admission control has rejected.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The reason why a call, a stream or one message has failed.
#[derive(Clone, Debug, Error)]
pub(crate) enum PushError {
    // The message was certainly not stored.
    /// The request is invalid. The status names the field and its limit.
    #[error(transparent)]
    Invalid(Status),
    /// The request names no partition or a missing one. The status has the number of partitions.
    #[error(transparent)]
    WrongPartition(Status),
    #[error("the topic was created again with another number of partitions; retry")]
    PartitionsChanged,
    #[error(transparent)]
    Denied(#[from] PermissionDenied),
    #[error(transparent)]
    OverQuota(#[from] QuotaExceeded),
    #[error(transparent)]
    StorageFull(#[from] StorageFull),
    #[error("this push server is shutting down")]
    Draining,
    /// Holds the action that needs a second datacenter, and the remedy.
    #[error("this datacenter is cut off from the others, and cannot {0}")]
    CutOff(&'static str),
    #[error("too many messages at ack level {} are in flight at this push server", level_name(*.0))]
    Overloaded(AckLevel),
    #[error("the cluster is overloaded (bottleneck: {}); retry later, or push less", .0.bottleneck.as_str())]
    Throttled(Throttled),
    #[error(transparent)]
    Topic(#[from] LookupError),
    #[error(
        "no store of bucket {0} can be reached in this datacenter, or its disk is slow; retry, or use another datacenter"
    )]
    NoPrimary(Bucket),
    #[error("the connection to the primary was lost before the message was sent to it")]
    NotSent,
    /// Holds the step that was running.
    #[error("{0} did not finish before the deadline")]
    TimedOutBeforeSend(&'static str),
    #[error("the stream's order can no longer be kept; open a new stream")]
    RejectedToKeepOrder,
    #[error("the payload ended, or paused for too long, before its last chunk")]
    PayloadNotSent,
    /// A store has rejected the record, or a step before the append has failed there.
    #[error("{1}")]
    Rejected(Rejection, Status),

    // The message may have been stored.
    #[error("the connection to the primary was lost; the message may have been stored")]
    PrimaryLost,
    /// `missing` has the datacenters that an ordered message has not reached, if they are known.
    #[error("{} was not reached before the deadline, {}{}", level_name(*.requested), describe_progress(*.reached), describe_missing(.missing))]
    LevelNotReached { requested: AckLevel, reached: AckLevel, missing: Vec<String> },
    #[error("this datacenter is cut off from the others, so {} was not reached, {}", level_name(*.requested), describe_progress(*.reached))]
    CutOffWhileWaiting { requested: AckLevel, reached: AckLevel },
    /// The message will never be delivered.
    #[error("the topic was deleted before the message got its ID")]
    TopicDeleted,
    /// Only the records with unused sequence numbers may have been stored.
    #[error("the sequence number was already used")]
    SequenceReused,

    // The stream ends. Its messages from index `accepted` on were certainly not stored.
    #[error("the primary has changed, so later messages could overtake earlier ones; open a new stream")]
    OrderNotKept { accepted: u64 },
    #[error("this push server is shutting down, or its datacenter has been removed; open a new stream")]
    StreamDrained { accepted: u64 },
    /// The stream cannot continue, because of [such an error](Self::stops_stream) or because no store is reachable.
    #[error("{cause}")]
    StreamStopped { cause: Box<Self>, accepted: u64 },
    /// The client's side of the stream has failed.
    #[error(transparent)]
    ClientStream(Status),
}

/// The reason why a store has rejected a batch or an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    TopicDeleted,
    /// The store is full or cannot serve the bucket now. Its sibling may accept the records.
    Unwritable,
    /// The store is not a replica of the bucket in its own cluster map. Another store is, or this one soon will be.
    NotReplica,
    /// The store is shutting down.
    Draining,
    Unreachable,
    /// The batch exceeds a limit on producers.
    ProducerLimit,
    /// Like `ProducerLimit`, but the cause may be another push in the same batch.
    SharedBatch,
    /// A write conflict has discarded the batch (I13). Holds the store that has won, if it is known.
    Conflict(Option<NodeId>),
    Other,
}

impl PushError {
    /// Classifies the status with which a store has rejected a record or an upload.
    pub(crate) fn rejected(status: Status) -> Self {
        if status::metadata_of(&status, "problem").as_deref() == Some("sequence") {
            return Self::SequenceReused;
        }
        let rejection = match (status.code(), status::reason_of(&status).as_deref()) {
            (Code::NotFound, _) => Rejection::TopicDeleted,
            (Code::FailedPrecondition, Some(reason::STALE)) => Rejection::NotReplica,
            (_, Some(reason::DISK_FULL | reason::STALE)) => Rejection::Unwritable,
            (_, Some(reason::PRODUCER_LIMIT)) => Rejection::ProducerLimit,
            (_, Some(reason::WRITE_CONFLICT)) => Rejection::Conflict(conflicting_writer(&status)),
            (Code::Unavailable, Some(reason::DRAINING)) => Rejection::Draining,
            (Code::Unavailable, _) => Rejection::Unreachable,
            _ => Rejection::Other,
        };
        Self::Rejected(rejection, status)
    }

    /// Returns whether it is certain that the message was not stored.
    pub(crate) fn is_not_stored(&self) -> bool {
        match self {
            Self::StreamStopped { accepted, .. } => *accepted == 0,
            Self::Invalid(_)
            | Self::WrongPartition(_)
            | Self::PartitionsChanged
            | Self::Denied(_)
            | Self::OverQuota(_)
            | Self::StorageFull(_)
            | Self::Draining
            | Self::CutOff(_)
            | Self::Overloaded(_)
            | Self::Throttled(_)
            | Self::Topic(_)
            | Self::NoPrimary(_)
            | Self::NotSent
            | Self::TimedOutBeforeSend(_)
            | Self::RejectedToKeepOrder
            | Self::PayloadNotSent
            | Self::Rejected(..) => true,
            Self::PrimaryLost
            | Self::SequenceReused
            | Self::LevelNotReached { .. }
            | Self::CutOffWhileWaiting { .. }
            | Self::TopicDeleted
            | Self::OrderNotKept { .. }
            | Self::StreamDrained { .. }
            | Self::ClientStream(_) => false,
        }
    }

    /// Returns whether overload, a full disk or a failure has kept the message from being stored. Its client sends it again, so a
    /// stream that continued would put it behind later messages.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Overloaded(_)
            | Self::NoPrimary(_)
            | Self::NotSent
            | Self::TimedOutBeforeSend(_)
            | Self::RejectedToKeepOrder
            | Self::Topic(LookupError::Overloaded(_) | LookupError::TimedOut(_))
            | Self::Rejected(Rejection::Unreachable | Rejection::Unwritable, _) => true,
            Self::Topic(LookupError::Failed(status)) | Self::Rejected(Rejection::Other, status) => {
                status.code() == Code::Unavailable
                    || status::reason_of(status).as_deref() == Some(reason::OVERLOADED)
            }
            _ => false,
        }
    }

    /// Returns whether a write conflict has discarded the message.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, Self::Rejected(Rejection::Conflict(_), _))
    }

    /// Returns whether a store has rejected a batch only because an earlier one of its stream may fail.
    pub(crate) fn follows_failure(&self) -> bool {
        matches!(self, Self::Rejected(_, error) if status::reason_of(error).as_deref() == Some(reason::ORDER_NOT_KEPT))
    }

    /// Returns whether an append may have had another result at another store.
    pub(crate) fn depends_on_store(&self) -> bool {
        !matches!(
            self,
            Self::Rejected(Rejection::TopicDeleted | Rejection::ProducerLimit | Rejection::SharedBatch, _)
                | Self::TopicDeleted
                | Self::LevelNotReached { reached: AckLevel::Ordered, .. }
                | Self::CutOffWhileWaiting { reached: AckLevel::Ordered, .. }
        )
    }

    /// Returns whether a missing permission, a quota, overload, a wrong partition or an outage has caused the error. The
    /// client will send the message again, so no later one of its stream may be stored.
    pub(crate) fn stops_stream(&self) -> bool {
        matches!(
            self,
            Self::Denied(_)
                | Self::CutOff(_)
                | Self::WrongPartition(_)
                | Self::OverQuota(_)
                | Self::Throttled(_)
                | Self::StorageFull(_)
                | Self::Topic(LookupError::CreationDenied { .. } | LookupError::OverQuota(_))
        )
    }
}

impl From<PushError> for Status {
    fn from(error: PushError) -> Self {
        let (message, is_not_stored) = (error.to_string(), error.is_not_stored());
        let unavailable = |reason| status::unavailable(reason, &message);
        let ended = |reason, accepted: u64| {
            status::with_metadata(&unavailable(reason), "accepted", accepted.to_string())
        };
        let status = match error {
            // The store's FAILED_PRECONDITION would stop a stock client from retrying.
            PushError::Rejected(Rejection::NotReplica, status) => {
                status::unavailable(reason::STALE, status.message())
            }
            PushError::Invalid(status)
            | PushError::WrongPartition(status)
            | PushError::ClientStream(status)
            | PushError::Topic(LookupError::OverQuota(status)) => status,
            PushError::Denied(PermissionDenied { topic, .. })
            | PushError::Topic(LookupError::CreationDenied { topic, .. }) => topic_denial(&topic, message),
            PushError::OverQuota(exceeded) => exceeded.into(),
            PushError::StorageFull(full) => full.into(),
            PushError::StreamStopped { cause, accepted } => status::with_metadata(
                &status::maybe_stored(&(*cause).into()),
                "accepted",
                accepted.to_string(),
            ),
            PushError::Rejected(_, status) | PushError::Topic(LookupError::Failed(status)) => {
                with_markable_code(status)
            }
            PushError::SequenceReused => status::maybe_stored(&status::sequence_reused()),
            PushError::PartitionsChanged => unavailable(reason::STALE),
            PushError::CutOff(_) | PushError::CutOffWhileWaiting { .. } => unavailable(reason::CUT_OFF),
            PushError::Draining => unavailable(reason::DRAINING),
            // These are already marked as not stored, and must be cheap.
            PushError::Overloaded(_) => return status::overloaded(message, RETRY_AFTER),
            PushError::Throttled(Throttled { retry_after, .. }) => {
                // Rounding makes the errors repeat, so that HTTP/2 sends their headers as table indexes.
                let steps = retry_after.div_duration_f64(RETRY_AFTER).ceil();
                return status::overloaded(message, RETRY_AFTER.mul_f64(steps));
            }
            PushError::Topic(LookupError::Overloaded(_)) => {
                status::overloaded(format!("{message} at this push server"), RETRY_AFTER)
            }
            PushError::Topic(LookupError::NotFound(_)) | PushError::TopicDeleted => {
                status::not_found(message)
            }
            PushError::Topic(LookupError::TimedOut(_)) => unavailable(reason::NO_QUORUM),
            PushError::NoPrimary(_)
            | PushError::NotSent
            | PushError::PayloadNotSent
            | PushError::PrimaryLost => unavailable(reason::UNREACHABLE),
            PushError::TimedOutBeforeSend(_) | PushError::LevelNotReached { .. } => {
                unavailable(reason::LEVEL_NOT_REACHED)
            }
            PushError::RejectedToKeepOrder => unavailable(reason::ORDER_NOT_KEPT),
            PushError::OrderNotKept { accepted } => ended(reason::ORDER_NOT_KEPT, accepted),
            PushError::StreamDrained { accepted } => ended(reason::DRAINING, accepted),
        };
        if is_not_stored { status::not_stored(&status) } else { status }
    }
}

/// Turns the codes that cannot be marked "not stored" into `UNAVAILABLE`.
fn with_markable_code(error: Status) -> Status {
    match error.code() {
        Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal | Code::Ok => {
            status::unavailable(
                status::reason_of(&error).as_deref().unwrap_or(reason::UNREACHABLE),
                error.message(),
            )
        }
        _ => error,
    }
}

/// Returns the name of an ack level in errors, metrics and traces.
pub(crate) fn level_name(level: AckLevel) -> &'static str {
    level.as_str_name().trim_start_matches("ACK_LEVEL_")
}

fn describe_progress(reached: AckLevel) -> &'static str {
    match reached {
        AckLevel::Unspecified => "and the message may have been stored",
        AckLevel::None => "the message is in the memory of one store",
        AckLevel::Local => "the message is stored, but has no ID yet",
        AckLevel::Ordered | AckLevel::Everywhere => "the message is ordered",
    }
}

fn describe_missing(datacenters: &[String]) -> String {
    match datacenters {
        [] => String::new(),
        [one] => format!(", but has not reached datacenter {one}"),
        several => format!(", but has not reached datacenters {}", several.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::status::{
        disk_full, failed_precondition, invalid, not_found, overloaded, unavailable,
    };

    use super::*;

    #[test]
    fn rejection_marks_any_code() {
        for error in [Status::deadline_exceeded("late"), Status::internal("bug"), Status::unavailable("gone")]
        {
            let marked = Status::from(PushError::rejected(error));
            assert!(status::is_not_stored(&marked), "{marked:?}");
            assert_eq!(marked.code(), Code::Unavailable);
        }
        let limit = Status::from(PushError::rejected(Status::resource_exhausted("too many topics")));
        assert_eq!(limit.code(), Code::ResourceExhausted);
        assert!(status::is_not_stored(&limit));
    }

    #[test]
    fn uncertain_errors_are_not_marked() {
        let ended = PushError::OrderNotKept { accepted: 3 };
        for error in [PushError::PrimaryLost, PushError::TopicDeleted, ended.clone()] {
            assert!(!status::is_not_stored(&error.into()));
        }
        assert_eq!(status::metadata_of(&ended.into(), "accepted").as_deref(), Some("3"));
    }

    #[test]
    fn failures_are_classified_for_retry() {
        let table = [
            (not_found("deleted"), Rejection::TopicDeleted),
            (disk_full("full"), Rejection::Unwritable),
            (failed_precondition(reason::STALE, "not a replica"), Rejection::NotReplica),
            (unavailable(reason::STALE, "diverged"), Rejection::Unwritable),
            (unavailable(reason::UNREACHABLE, "gone"), Rejection::Unreachable),
            (unavailable(reason::DRAINING, "ending"), Rejection::Draining),
            (overloaded("queue", Duration::from_millis(1)), Rejection::Other),
            (status::producer_limit("too many"), Rejection::ProducerLimit),
            (invalid("topic", "is wrong"), Rejection::Other),
        ];
        for (cause, expected) in table {
            let error = PushError::rejected(cause);
            assert!(matches!(error, PushError::Rejected(found, _) if found == expected), "{error:?}");
        }
    }
}
