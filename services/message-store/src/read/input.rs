//! The inputs of the read component, and its replies.

use std::collections::BTreeSet;

use tokio::sync::oneshot;
use trunkline_ordering::store::{IndexRun, LogNo};
use trunkline_ports::Span;
use trunkline_types::compaction::Compaction;
use trunkline_types::{Bucket, LogId, MessageId, ProducerSeq, Sequence, TopicId};
use trunkline_wire::internal::{
    MeasureStorageResponse, ReadRequest, ReadResponse, StoreFindTopicRequest, StoreFindTopicResponse,
    TaggedRead, TopicDescription, TopicQuery,
};

use crate::disk::timestamps::TimestampBlock;
use crate::error::StoreError;
use crate::read::compacted::{CompactedPartition, PartitionView};
use crate::read::disk_permits::DiskReadPermit;
use crate::stream_queue::StreamTx;

/// A read or a lookup from an RPC handler.
#[derive(Debug)]
pub(crate) enum ReadInput {
    /// Looks up the messages for a unary read.
    Read { request: ReadRequest, reply: oneshot::Sender<Result<ReadLookup, StoreError>> },
    /// A pop server opened a `Reads` stream.
    Opened { stream: u64, tx: StreamTx<Vec<PreparedRead>> },
    /// New reads, cancellations and flow control from a `Reads` stream.
    Reads { stream: u64, reads: Vec<TaggedRead>, cancelled: Vec<u64>, received_bytes: u64 },
    /// Returns the in-memory state needed to look up a topic's commit times.
    Times { query: TimesQuery, reply: oneshot::Sender<Result<Option<TopicTimes>, StoreError>> },
    /// Saves a block that a lookup by timestamp has read.
    SaveTimestamps { topic: TopicId, block: TimestampBlock },
    /// Returns the state of a log that is in the catalog.
    Locate { log: LogId, reply: oneshot::Sender<Option<LogLocation>> },
    /// Returns whether a log is durable up to and including the record `seq`.
    IsDurable { log: LogNo, seq: Sequence, reply: oneshot::Sender<bool> },
    /// Looks up a topic by name or ID.
    FindTopic { request: Box<StoreFindTopicRequest>, reply: oneshot::Sender<Option<StoreFindTopicResponse>> },
    /// Returns the topic's `declared_lost_below` option.
    DeclaredLostBelow { topic: TopicId, reply: oneshot::Sender<MessageId> },
    /// Returns the state of a partition, or `None` if it is unknown or deleted, or this store is not a replica.
    Partition { topic: TopicId, reply: oneshot::Sender<Option<PartitionView>> },
    /// Lists the compacted partitions of which this store is a replica, except those that are being restored.
    CompactedPartitions { reply: oneshot::Sender<Vec<CompactedPartition>> },
    /// Returns the lowest ID in the topic's own log.
    Earliest { topic: TopicId, reply: oneshot::Sender<Option<MessageId>> },
    /// Returns the number of consecutive deduplication keys, from this one on, whose messages are known to have had an ID.
    /// Replies only after the index rows of those messages are durable.
    CountSequenced { topic: TopicId, key: ProducerSeq, reply: oneshot::Sender<u64> },
    /// Replies when all earlier writes are durable.
    Flush { reply: oneshot::Sender<()> },
    /// Returns the cached index runs of a message, or `None` if it is not readable here.
    LocateMessage {
        topic: TopicId,
        id: MessageId,
        reply: oneshot::Sender<Result<Option<Vec<IndexRun>>, StoreError>>,
    },
}

/// Asks for the stored bytes of a partition that has a retention size, from the ID `from` on. If that ID precedes the
/// partition's own log, the result includes an estimate for the whole compacted part. Otherwise it is never too high.
#[derive(Debug)]
pub(crate) struct SizeInput {
    pub(crate) topic: TopicId,
    pub(crate) from: MessageId,
    pub(crate) reply: oneshot::Sender<u64>,
}

/// Lets the size limit remove a partition's messages below an ID, because they hide no value in another partition.
#[derive(Debug)]
pub(crate) struct ExpiryInput {
    pub(crate) topic: TopicId,
    pub(crate) below: MessageId,
    pub(crate) reply: oneshot::Sender<()>,
}

/// A request to measure the topics of some buckets for the storage quotas.
#[derive(Debug)]
pub(crate) struct MeasureInput {
    pub(crate) buckets: BTreeSet<Bucket>,
    pub(crate) reply: oneshot::Sender<Result<MeasureStorageResponse, StoreError>>,
}

/// A request to describe topics.
#[derive(Debug)]
pub(crate) struct DescribeInput {
    pub(crate) queries: Vec<TopicQuery>,
    pub(crate) with_unordered: bool,
    /// Receives one description per query. If commit times must be read from disk, it also receives a channel that
    /// resolves when their rows are durable.
    pub(crate) reply: oneshot::Sender<(Vec<DescribedTopic>, Option<oneshot::Receiver<()>>)>,
}

/// The worker's result for one query of a [`DescribeInput`].
#[derive(Debug)]
pub(crate) struct DescribedTopic {
    pub(crate) description: TopicDescription,
    /// The last restored ID, or 0 if the topic was not restored or the query needs no commit time.
    pub(crate) last_restored: MessageId,
    pub(crate) compaction: Option<Compaction>,
}

/// The result of looking up a read in the worker's memory.
#[derive(Debug)]
pub(crate) enum ReadLookup {
    /// The response is complete.
    Ready(ReadResponse),
    /// The records must be read from disk, from the response's `first_id` up to its watermark. `runs` are
    /// their index runs, as far as those are in memory.
    Cold { response: ReadResponse, runs: Vec<IndexRun> },
    /// The messages from the response's `first_id` on must be read from the compacted log.
    Compacted { response: ReadResponse, compaction: Compaction },
}

impl ReadLookup {
    /// Returns a value that differs between two lookups of one read if a compaction has moved its messages in between.
    pub(crate) fn source(&self) -> (u64, Option<Compaction>) {
        match self {
            Self::Ready(response) | Self::Cold { response, .. } => (response.compacted_below, None),
            Self::Compacted { compaction, .. } => (compaction.below.0, Some(*compaction)),
        }
    }
}

/// A read of a `Reads` stream, together with its lookup result or the reason for its rejection.
#[derive(Debug)]
pub(crate) struct PreparedRead {
    pub(crate) tag: u64,
    pub(crate) request: ReadRequest,
    pub(crate) lookup: Result<ReadLookup, StoreError>,
    /// The number of bytes that the read counts against the stream's window.
    pub(crate) counted_bytes: u64,
    /// Held until the disk read finishes. `None` if the read does not need the disk.
    pub(crate) disk_permit: Option<DiskReadPermit>,
    /// The read's tracing span, which ends when this value is dropped.
    pub(crate) span: Option<Span>,
}

/// The local number of a log, and the exclusive ends of its durable records, its sequenced records and, if it
/// is closed, the log itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogLocation {
    pub(crate) log: LogNo,
    pub(crate) durable: Sequence,
    pub(crate) ordered: Sequence,
    pub(crate) closed: Option<Sequence>,
}

/// A request for the in-memory state that a time lookup needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimesQuery {
    pub(crate) topic: TopicId,
    /// The ID whose commit time is requested, or 0.
    pub(crate) id: MessageId,
    /// The lookup needs all rows, including those that are not durable yet.
    pub(crate) all_rows: bool,
}

/// The worker's state of a topic, for a time lookup.
#[derive(Debug)]
pub(crate) struct TopicTimes {
    pub(crate) deleted: bool,
    /// The lowest ID in the topic's own log.
    pub(crate) earliest: MessageId,
    pub(crate) compaction: Option<Compaction>,
    /// The next ID, according to the order events applied so far.
    pub(crate) next: MessageId,
    /// The last restored ID, or 0 if the topic was not restored.
    pub(crate) last_restored: MessageId,
    /// The commit time of the requested ID, if it is recent enough to be in memory.
    pub(crate) commit_time_ms: Option<u64>,
    /// Resolves when the rows of all IDs below `next` are on disk.
    pub(crate) on_disk: Option<oneshot::Receiver<()>>,
}
