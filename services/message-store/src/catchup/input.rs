//! The inputs of the catch-up component, and its replies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use trunkline_ordering::group::{OrderedRun, Predecessor};
use trunkline_ordering::store::{CopiedTopic, LogNo};
use trunkline_types::{
    Bucket, IntervalSet, LogId, MessageId, NodeId, ProducerId, ProducerSeq, Sequence, TopicId,
};
use trunkline_wire::internal::{self, IncarnationsEnded};

use crate::catchup::cursors::LocalIndex;
use crate::disk::rows::OrderedRuns;
use crate::error::StoreError;
use crate::log_batch::LogBatch;

/// A message from a task that sends or receives a copy.
#[derive(Debug)]
pub(crate) enum CatchUpInput {
    /// Takes a snapshot for another store that is copying the index.
    CopySnapshot {
        group: u16,
        buckets: BTreeSet<Bucket>,
        reply: oneshot::Sender<Result<IndexSnapshot, StoreError>>,
    },
    /// Starts a stream of an incoming index copy. The reply has the cursors of as many of `buckets` as fit in one
    /// request.
    CopyStream { group: u16, stream: u64, buckets: BTreeSet<Bucket>, reply: oneshot::Sender<LocalIndex> },
    /// One message of an incoming index copy.
    CopyPart { group: u16, stream: u64, part: IndexPart, permit: OwnedSemaphorePermit },
    /// All buckets of an incoming index copy have arrived, the last ones on `stream`. `sources` are the addresses of the
    /// stores that have provided them.
    CopyEnded { group: u16, stream: u64, event_index: u64, sources: BTreeSet<Arc<str>> },
    /// Returns the end of the trimmed range that starts at sequence `from`.
    TrimmedUntil { from: Sequence, orders: OrderedRuns, reply: oneshot::Sender<Sequence> },
    /// Records of a closed log arrived from another store.
    CopiedRecords { copied: CopiedRecords, permit: OwnedSemaphorePermit },
}

/// Validated consecutive batches of a closed log, starting at sequence `from`.
#[derive(Debug)]
pub(crate) struct CopiedRecords {
    pub(super) log: LogId,
    pub(super) from: Sequence,
    pub(super) batches: Vec<LogBatch>,
}

/// The catalog's state for a set of buckets at one point in time.
#[derive(Debug)]
pub(crate) struct IndexSnapshot {
    pub(super) event_index: u64,
    pub(super) logs: Vec<internal::CopiedLog>,
    /// The numbers of the logs that were in memory, including those that the ordering group does not know.
    pub(super) in_memory: BTreeSet<LogNo>,
    pub(super) topics: Vec<internal::CopiedTopic>,
    pub(super) producers: Vec<internal::CopiedProducer>,
    pub(super) incarnations_ended: Vec<IncarnationsEnded>,
    pub(super) everywhere: u64,
    /// Logs with this number or a higher one were opened after the snapshot.
    pub(super) next_log: LogNo,
    /// Prevents trimmed rows from being merged while the snapshot exists. It changes when the store drops a bucket.
    pub(super) guard: watch::Receiver<()>,
}

/// One validated message of an index copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexPart {
    /// The event index that the whole stream reflects.
    pub(super) event_index: u64,
    /// Whether the stream starts at this store's cursors. Otherwise, it replaces the rows of its logs and topics.
    pub(super) is_incremental: bool,
    /// Events up to this index are durable in every datacenter. Set only in the first message.
    pub(super) everywhere: u64,
    pub(super) incarnations_ended: Vec<(NodeId, u32)>,
    pub(super) topics: Vec<CopiedTopic>,
    pub(super) logs: Vec<SourceLog>,
    pub(super) ordered: Vec<SourceRuns>,
    pub(super) producers: Vec<((TopicId, ProducerId), IntervalSet)>,
    pub(super) sequences: Vec<SourceSequences>,
    /// Tuples of topic, first ID and commit time in milliseconds.
    pub(super) times: Vec<(TopicId, MessageId, u64)>,
    /// The number of records whose order the rest of the stream contains, as far as its logs have been listed.
    pub(super) records_left: u64,
    /// True for the last message of a complete copy.
    pub(super) done: bool,
}

/// A log as the source describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SourceLog {
    /// The number that refers to this log within the stream.
    pub(super) stream_number: u32,
    pub(super) name: LogId,
    pub(super) predecessor: Option<Predecessor>,
    /// The ordering group's number for the log, or `None` if the log is closed.
    pub(super) number: Option<u32>,
    /// The exclusive end of the sequenced records.
    pub(super) ordered: Sequence,
}

/// Consecutive ordered runs of one log, starting at sequence `from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SourceRuns {
    pub(super) stream_number: u32,
    pub(super) from: Sequence,
    pub(super) runs: Vec<OrderedRun>,
    /// Maps the first sequence of each discarded run to the index of the event that discarded it.
    pub(super) discarded_runs: BTreeMap<Sequence, u64>,
}

/// A range of producer sequence numbers that maps to consecutive message IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SourceSequences {
    pub(super) topic: TopicId,
    pub(super) first: ProducerSeq,
    pub(super) first_id: MessageId,
    pub(super) count: u64,
}
