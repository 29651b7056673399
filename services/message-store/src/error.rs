//! The store's errors, and the gRPC status that each request error becomes.

use thiserror::Error;
use tokio::time::error::Elapsed;
use trunkline_api::status::{self, reason};
use trunkline_api::{Code, Status};
use trunkline_cluster::stream::StreamError;
use trunkline_ordering::store::ProducerLimitError;
use trunkline_ports::StorageError;
use trunkline_rpc::StreamClosed;
use trunkline_types::limits::OVERLOAD_RETRY;
use trunkline_types::{GroupId, Incarnation, MessageId, NodeId};
use trunkline_wire::convert::{Malformed, archive_loading, archive_unreadable};

/// The reason why a message store failed to start.
#[derive(Debug, Error)]
pub enum StartError {
    /// An option is invalid. The string names the option and its limit.
    #[error("{0}")]
    Options(String),
    /// Reading or writing the storage failed.
    #[error("{0}")]
    Storage(#[from] StorageError),
    /// The on-disk format (first field) is not the one that this version supports (second field).
    #[error("the store on disk has format {0}, but this version supports only format {1}")]
    Format(u32, u32),
    /// The store was created with another number of workers than the cluster map has.
    #[error("the store on disk has {saved} workers, but store-workers is {in_map} in the cluster map")]
    WorkerCount {
        /// The number on disk.
        saved: u8,
        /// The number in the cluster map.
        in_map: u8,
    },
    /// A row of the named column family cannot be decoded.
    #[error("the store on disk is corrupt: a row of {0} cannot be read")]
    Corrupt(&'static str),
    /// The store has logs from this or a later incarnation, so its data directory was rolled back or copied.
    #[error(
        "the store has logs of incarnation {found}, but this is {own}: the data directory was rolled back"
    )]
    StaleIncarnation {
        /// The incarnation that wrote the logs.
        found: Incarnation,
        /// The incarnation that is starting.
        own: Incarnation,
    },
    /// The cluster map does not contain this node.
    #[error("node {0} is not a message store of the cluster map")]
    NotInMap(NodeId),
}

/// The worker has stopped, because the process is shutting down.
#[derive(Debug, Error)]
#[error("the store is shutting down")]
pub(crate) struct WorkerStopped;

/// The reason why a record or chunk could not be repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum RepairError {
    #[error("too many records are waiting for repair")]
    Busy,
    #[error("it is no longer stored here")]
    Deleted,
    /// No intact copy was found, but some replicas were unreachable.
    #[error("it cannot be read here, and not all other replicas can be reached")]
    Unreachable,
    #[error("it is corrupt on every replica")]
    Lost,
}

/// The reason why this store cannot serve a request.
#[derive(Debug, Error)]
pub(crate) enum StoreError {
    /// The field (first) has an invalid value. The problem (second) continues a sentence that starts with it.
    #[error("{0} {1}")]
    Invalid(&'static str, &'static str),
    #[error("chunk {0} does not match its length or checksum")]
    InvalidChunk(u32),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    ProducerLimit(#[from] ProducerLimitError),

    #[error("this store is not a replica of the requested bucket")]
    NotReplica,
    #[error("this store has no complete upload with this number")]
    UnknownUpload,
    #[error("the topic was deleted")]
    TopicDeleted,
    #[error("message {0} is not readable on this store")]
    MessageNotFound(MessageId),
    #[error("this store has not indexed message {0} yet; retry, or use another replica")]
    NotIndexed(MessageId),
    #[error("this store does not have the payload")]
    PayloadNotFound,
    #[error("message {0} has no large payload")]
    NotLarge(MessageId),

    /// The named queue is full. The caller may retry after [`OVERLOAD_RETRY`].
    #[error("{0}")]
    Overloaded(&'static str),
    #[error("the read was queued until its deadline")]
    ReadExpired,
    #[error(
        "a store's disk is full: its free space is below the reserve. `trunkline status` names the store"
    )]
    DiskFull,
    #[error("the batch could overtake an earlier one of the stream; retry on a new stream")]
    FollowsRejected,
    #[error("the store is draining")]
    Draining,
    #[error(transparent)]
    Stopped(#[from] WorkerStopped),
    #[error("this store's order of {0} differs from a voter's")]
    Diverged(GroupId),
    /// The request needs the whole index of a group.
    #[error("this store is copying its index; use another replica")]
    CopyingIndex,
    /// The request needs messages that only the finished copy of the index will contain.
    #[error("this store is copying its index after falling behind; use another replica")]
    Behind,
    #[error("this store is loading the sizes of its topics; use another replica")]
    LoadingSizes,
    #[error("the payload's transfer to this store has stalled")]
    PayloadStalled,
    #[error("this store lacks the index of some archived messages; use another replica")]
    ArchiveIncomplete,
    /// The requests continue, so a retry at this store finds their results.
    #[error("the archived messages are still being loaded from the object store; retry")]
    ArchiveLoading,
    /// The text names the object and the cause.
    #[error("{0}")]
    ArchiveUnreadable(String),
    /// The same, for an object that is intact in no location.
    #[error("{0}")]
    ArchiveLost(String),

    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A write has failed, and the process is stopping.
    #[error(transparent)]
    WriteFailed(StorageError),
    #[error("the index has a gap")]
    IndexGap,
    /// A repair has started in the background.
    #[error("a record is unreadable on this store; use another replica")]
    RecordUnreadable,
    /// A repair has started in the background.
    #[error("chunk {0} cannot be read here")]
    ChunkUnreadable(u32),
    /// The named record or chunk is unreadable, and its repair has failed.
    #[error("{0}: {1}")]
    Repair(String, RepairError),

    #[error("the caller did not read the append results fast enough")]
    SlowCaller,
    #[error("the store has been paused for longer than the failure timeout")]
    Paused,
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The error has occurred before any part of a push was written or replicated (I9).
    #[error(transparent)]
    NotStored(Box<Self>),
}

impl StoreError {
    /// Returns whether the store lacks room in a queue or on its disk, which it can have again for the next batch.
    pub(crate) fn is_lack_of_room(&self) -> bool {
        matches!(self, Self::Overloaded(_) | Self::DiskFull)
    }

    /// Marks this error as one that has certainly left the push unstored.
    pub(crate) fn not_stored(self) -> Self {
        Self::NotStored(Box::new(self))
    }
}

impl From<StoreError> for Status {
    fn from(error: StoreError) -> Self {
        use StoreError as E;
        let message = error.to_string();
        match error {
            E::Invalid(field, problem) => status::invalid(field, problem),
            E::InvalidChunk(index) => {
                status::invalid("chunk", format!("{index} does not match its length or checksum"))
            }
            E::Malformed(malformed) => malformed.into(),
            E::ProducerLimit(_) => status::producer_limit(message),
            E::NotReplica | E::UnknownUpload => status::failed_precondition(reason::STALE, message),
            E::NotLarge(_) => status::failed_precondition(reason::NOT_LARGE, message),
            E::TopicDeleted | E::MessageNotFound(_) | E::PayloadNotFound => status::not_found(message),
            E::ReadExpired => Status::deadline_exceeded(message),
            E::Overloaded(_) | E::Repair(_, RepairError::Busy) => status::overloaded(message, OVERLOAD_RETRY),
            E::DiskFull => status::disk_full(message),
            E::FollowsRejected => status::unavailable(reason::ORDER_NOT_KEPT, message),
            E::Draining => status::unavailable(reason::DRAINING, message),
            E::Diverged(group) => status::diverged(group),
            E::ArchiveLoading => archive_loading(message),
            E::ArchiveUnreadable(_) => archive_unreadable(message),
            E::ArchiveIncomplete | E::CopyingIndex | E::LoadingSizes | E::NotIndexed(_) => {
                status::unavailable(reason::STALE, message)
            }
            E::Behind | E::PayloadStalled | E::Repair(_, RepairError::Deleted | RepairError::Unreachable) => {
                status::unavailable(reason::UNREACHABLE, message)
            }
            E::Storage(StorageError::Corrupt(_))
            | E::IndexGap
            | E::ArchiveLost(_)
            | E::ChunkUnreadable(_)
            | E::Repair(_, RepairError::Lost) => Self::data_loss(message),
            E::Storage(StorageError::Full(_) | StorageError::Failed(_))
            | E::WriteFailed(_)
            | E::RecordUnreadable
            | E::Stopped(_)
            | E::Paused
            | E::SlowCaller => Self::unavailable(message),
            E::Stream(error) => error.into(),
            E::NotStored(error) => status::not_stored(&Self::from(*error)),
        }
    }
}

/// The reason why a stream that this store has opened to a peer has failed. The stream's task logs it and
/// tries again.
#[derive(Debug, Error)]
pub(crate) enum TransferError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The received data is corrupt.
    #[error("{0}")]
    Corrupt(&'static str),
    /// The peer does not have all the data, or this store cannot accept it yet.
    #[error("{0}")]
    Incomplete(&'static str),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Stopped(#[from] WorkerStopped),
}

impl TransferError {
    /// Returns the status code that the peer has ended the stream with, or the equivalent of a local error.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Stream(StreamError::Failed(status)) => status.code(),
            Self::Malformed(_) => Code::InvalidArgument,
            Self::Corrupt(_) => Code::DataLoss,
            Self::Stream(_) | Self::Incomplete(_) | Self::Storage(_) | Self::Stopped(_) => Code::Unavailable,
        }
    }
}

/// Lets `?` convert the failures of raw streams and of their timeouts.
macro_rules! impl_from_stream_errors {
    ($($error:ty),*) => {$(
        impl From<Status> for $error {
            fn from(status: Status) -> Self {
                StreamError::Failed(status).into()
            }
        }

        impl From<StreamClosed> for $error {
            fn from(_: StreamClosed) -> Self {
                StreamError::Closed.into()
            }
        }

        impl From<Elapsed> for $error {
            fn from(_: Elapsed) -> Self {
                StreamError::Unresponsive.into()
            }
        }
    )*};
}

impl_from_stream_errors!(StoreError, TransferError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marked_errors_claim_that_nothing_was_stored() {
        assert!(!status::is_not_stored(&StoreError::Draining.into()));
        let marked = Status::from(StoreError::Draining.not_stored());
        assert!(status::is_not_stored(&marked));
        assert_eq!(
            (marked.code(), status::reason_of(&marked).as_deref()),
            (Code::Unavailable, Some(reason::DRAINING))
        );
    }

    #[test]
    fn repair_reports_data_loss_only_if_every_replica_responded() {
        for (error, code) in [
            (RepairError::Lost, Code::DataLoss),
            (RepairError::Unreachable, Code::Unavailable),
            (RepairError::Deleted, Code::Unavailable),
            (RepairError::Busy, Code::ResourceExhausted),
        ] {
            assert_eq!(
                Status::from(StoreError::Repair("message 1".to_owned(), error)).code(),
                code,
                "{error}"
            );
        }
    }
}
