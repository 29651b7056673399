//! The messages that streams, RPC handlers and background tasks send to the worker's components, and their replies.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use trunkline_api::v1::TopicOptions;
use trunkline_ordering::group::{OrderedRun, Predecessor};
use trunkline_ordering::store::{ArchiveIndex, CopiedTopic, Discarded, Hold, IndexRun, LogNo, SizeTracker};
use trunkline_ports::{Batch, Span};
use trunkline_types::archive::ArchivedObject;
use trunkline_types::compaction::Compaction;
use trunkline_types::{
    Bucket, Incarnation, IntervalSet, LogId, LogPrefix, MessageId, NodeId, ProducerId, ProducerSeq, Sequence,
    TopicId,
};
use trunkline_wire::internal::{
    self, AppendResponse, IncarnationsEnded, ListLogEndsRequest, ListLogEndsResponse, MeasureStorageResponse,
    PollStoreResponse, ReadRequest, ReadResponse, ReplicateRequest, ReplicateResponse, SessionRequests,
    StoreFindTopicRequest, StoreFindTopicResponse, TaggedBatch, TaggedRead, TopicDescription, TopicQuery,
    session_response,
};

use crate::disk::index_cursors::LocalIndex;
use crate::disk::keys::PayloadNo;
use crate::disk::log_batch::LogBatch;
use crate::disk::payloads::PayloadRef;
use crate::disk::rows::OrderedRuns;
use crate::disk::timestamps::TimestampBlock;
use crate::error::StoreError;
use crate::mailbox::disk_permits::DiskReadPermit;
use crate::mailbox::stream_queue::StreamTx;

/// The verified batches of one message on an append stream.
#[derive(Debug)]
pub(crate) struct AppendFrame {
    pub(crate) stream: u64,
    pub(crate) batches: Vec<TaggedBatch>,
    /// Holds their queue capacity until they are durable.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// A message for the primary role.
#[derive(Debug)]
pub(crate) enum AppendInput {
    /// A push server opened an append stream.
    Opened { stream: u64, tx: StreamTx<AppendResponse> },
    /// Appends batches.
    Append(AppendFrame),
    /// The push server of `stream` is still waiting for its results.
    Heartbeat { stream: u64 },
    /// A survey has ended with these responses of other stores.
    Surveyed(Vec<(NodeId, Option<Vec<LogPrefix>>)>),
    /// Answers the survey of another store.
    ListLogEnds { request: ListLogEndsRequest, reply: oneshot::Sender<ListLogEndsResponse> },
    /// Registers an upload and returns its payload number.
    BeginUpload { header: UploadHeader, reply: oneshot::Sender<Result<PayloadNo, StoreError>> },
}

/// A message from a task that transfers a large payload.
#[derive(Debug)]
pub(crate) enum PayloadInput {
    /// All chunks of an upload are durable. `chunks` are their checksums.
    UploadDone { upload: PayloadNo, chunks: Vec<u64> },
    /// The stream of an upload has ended.
    UploadClosed { upload: PayloadNo },
    /// The fetch of a record's payload succeeded (`complete`) or gave up.
    PayloadFetched { log: LogNo, seq: Sequence, complete: bool },
    /// Returns the location of a record's payload.
    LocatePayload { log: LogId, seq: Sequence, reply: oneshot::Sender<Option<PayloadLocation>> },
}

/// The topic and sizes that a push server declares at the start of an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UploadHeader {
    pub(crate) topic: TopicId,
    /// The tag of the principal that has caused the upload.
    pub(crate) principal: Option<NonZeroU64>,
    pub(crate) bytes: u64,
    pub(crate) chunk_bytes: u32,
}

/// The location of a record's payload, according to the worker.
#[derive(Debug)]
pub(crate) enum PayloadLocation {
    /// The record is not durable here yet. `durable_chunks` counts the chunks that are.
    InFlight { log: LogNo, payload_ref: PayloadRef, durable_chunks: watch::Receiver<u32> },
    /// The record is durable, so the payload can be looked up on disk.
    OnDisk(LogNo),
}

/// A message from a replication stream, or from a task that copies closed logs or serves a payload.
#[derive(Debug)]
pub(crate) enum ReplicationInput {
    /// A follower opened a replication stream to this store.
    FollowerConnected { node: NodeId, incarnation: Incarnation, stream: u64, tx: StreamTx<ReplicateResponse> },
    /// A message from a follower.
    FollowerFrame { node: NodeId, stream: u64, frame: ReplicateRequest },
    /// This store opened a replication stream to a source.
    SourceConnected { node: NodeId, incarnation: Incarnation, stream: u64, tx: StreamTx<ReplicateRequest> },
    /// A message from a source.
    SourceFrame { node: NodeId, stream: u64, frame: ReplicateResponse, permit: OwnedSemaphorePermit },
    /// The stream to a source ended or could not be opened.
    SourceDisconnected { node: NodeId },
    /// Skips trimmed records, up to `until`, while a closed log is being copied.
    SkipTrimmed { log: LogNo, until: Sequence, orders: OrderedRuns, reply: oneshot::Sender<SkipResult> },
    /// Returns whether a record is one of the old records of the learner `node`, to which the rate limit applies.
    IsOld { node: NodeId, log: LogId, seq: Sequence, reply: oneshot::Sender<bool> },
}

/// The state of a log after an attempt to skip trimmed records.
#[derive(Debug)]
pub(crate) struct SkipResult {
    /// The next sequence that the log accepts. It can be lower than the records received, if too many records
    /// were waiting for payloads.
    pub(crate) accepted: Sequence,
    /// Earlier records are waiting for their payloads. No records can be skipped until those arrive.
    pub(crate) awaits_payloads: bool,
}

/// A message from the task that maintains a session with a voter.
#[derive(Debug)]
pub(crate) enum SequencingInput {
    /// A session with a voter was opened. `plan` is an index into the layout's session plans. The sequencer sets
    /// `reopen` before it closes a session that has not failed, so that the task reconnects to the same voter at once.
    SessionOpened { plan: usize, stream: u64, tx: StreamTx<SessionRequests>, reopen: Arc<AtomicBool> },
    /// A message from a voter.
    SessionFrame { plan: usize, stream: u64, response: session_response::Kind },
}

/// A read or a lookup from an RPC handler.
#[derive(Debug)]
pub(crate) enum ReadInput {
    /// Looks up the messages for a unary read.
    Read { request: ReadRequest, reply: oneshot::Sender<Result<ReadLookup, StoreError>> },
    /// A pop server opened a `Reads` stream.
    Opened { stream: u64, tx: StreamTx<Vec<PreparedRead>> },
    /// New reads, cancellations and flow control from a `Reads` stream.
    Reads { stream: u64, reads: Vec<TaggedRead>, cancelled: Vec<u64>, received_bytes: u64 },
    /// A read of archived messages for a `Reads` stream has ended.
    Fetched { stream: u64, tag: u64, result: Box<Result<FoundMessages, StoreError>> },
    /// An upload has overtaken a disk read of a `Reads` stream. The read starts again, and its `counted_bytes` no longer count.
    Overtaken { stream: u64, read: Box<TaggedRead>, counted_bytes: u64 },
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
    /// Returns the IDs that may be archived. During an index copy, they can be more than those that are.
    MaybeArchived { topic: TopicId, reply: oneshot::Sender<Range<MessageId>> },
    /// Returns the number of consecutive deduplication keys, from this one on, whose messages are known to have had an ID.
    /// Replies only after the index rows of those messages are durable.
    CountSequenced { topic: TopicId, key: ProducerSeq, reply: oneshot::Sender<u64> },
    /// Replies when all earlier writes are durable.
    Flush { reply: oneshot::Sender<()> },
    /// Replies when the earlier writes of aborted ranges are durable.
    FlushAborts { reply: oneshot::Sender<()> },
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

/// A request from the tasks that archive messages.
#[derive(Debug)]
pub(crate) enum ArchiveInput {
    /// Lists the next partitions from the ID `from` on.
    List { from: TopicId, filter: PartitionFilter, reply: oneshot::Sender<LocalPartitions> },
    /// Returns `None` if this store cannot serve the partition now.
    Get { topic: TopicId, reply: oneshot::Sender<Option<LocalPartition>> },
}

/// Selects the partitions that a page describes. The worker only counts the others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionFilter {
    /// Omits a partition that has no objects, and fewer local bytes than this.
    pub(crate) bytes_min: u64,
    /// Whether to include the partitions that have a long local retention and no local size limit.
    pub(crate) with_long_retention: bool,
}

/// One page of the partitions of which this store is a replica. It omits hidden logs and deleted topics.
#[derive(Debug, Default)]
pub(crate) struct LocalPartitions {
    /// The partitions that pass the filter.
    pub(crate) partitions: Vec<LocalPartition>,
    /// The number of all partitions of the page.
    pub(crate) count: u64,
    /// The number of their objects, and the total size of those in bytes.
    pub(crate) objects: u64,
    pub(crate) object_bytes: u64,
    /// The ID at which the next page starts, or `None` if this is the last one.
    pub(crate) next: Option<TopicId>,
    /// The bytes of all messages that the worker has received. The number falls when the worker loses a bucket.
    pub(crate) received_bytes: u64,
}

/// A partition's local messages at this store, and a summary of its archived ones.
#[derive(Clone, Debug)]
pub(crate) struct LocalPartition {
    pub(crate) topic: TopicId,
    /// The IDs of its own log that are readable, and that no open transaction holds back.
    pub(crate) ids: Range<MessageId>,
    pub(crate) sizes: SizeTracker,
    pub(crate) options: Arc<TopicOptions>,
    pub(crate) has_compacted_part: bool,
    /// The ID after the last aborted one, or 0.
    pub(crate) aborted_below: MessageId,
    pub(crate) next_serial: u64,
    pub(crate) first_object: Option<ArchivedObject>,
    pub(crate) last_object: Option<ArchivedObject>,
}

impl LocalPartition {
    /// Returns the ID after the last object, or 0 if there is none.
    pub(crate) fn archived_below(&self) -> MessageId {
        self.last_object.map_or(MessageId(0), |last| last.end)
    }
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
    /// Set if the query's backlog starts with archived messages. `description` then leaves those out.
    pub(crate) archive: Option<Arc<ArchiveIndex>>,
}

/// The result of looking up a read in the worker's memory.
#[derive(Debug)]
pub(crate) enum ReadLookup {
    /// The response is complete.
    Ready(ReadResponse),
    /// The records must be read from disk, from the response's `first_id` up to its watermark. `runs` are
    /// their index runs, as far as those are in memory.
    Cold { response: ReadResponse, runs: Vec<IndexRun> },
    /// Some IDs from the response's `first_id` on may be aborted, which only the disk shows.
    MaybeAborted(ReadResponse),
    /// The messages from the response's `first_id` on must be read from the compacted log.
    Compacted { response: ReadResponse, compaction: Compaction },
    /// The messages from the response's `first_id` on must be read from the first of `objects`. The others follow it. There are none
    /// if this store lacks rows.
    Archived { response: ReadResponse, objects: Vec<ArchivedObject> },
}

/// A block of the cache of archived messages. Its memory counts toward that cache until it is dropped.
pub(crate) type HeldBlock = Arc<dyn std::fmt::Debug + Send + Sync>;

/// The result of a read.
#[derive(Debug)]
pub(crate) struct FoundMessages {
    pub(crate) response: ReadResponse,
    /// The blocks whose memory the batches share.
    pub(crate) blocks: Vec<HeldBlock>,
}

impl From<ReadResponse> for FoundMessages {
    fn from(response: ReadResponse) -> Self {
        Self { response, blocks: Vec::new() }
    }
}

impl ReadLookup {
    /// Returns the topic's state without any message.
    pub(crate) fn into_bounds(self) -> ReadResponse {
        let (Self::Ready(response)
        | Self::Cold { response, .. }
        | Self::MaybeAborted(response)
        | Self::Compacted { response, .. }
        | Self::Archived { response, .. }) = self;
        ReadResponse { batches: Vec::new(), ..response }
    }

    /// Returns a value that differs between two lookups of one read if a compaction, an upload or a replacement has moved its
    /// messages in between, or if their object has expired.
    pub(crate) fn source(&self) -> (u64, Option<Compaction>, Option<ArchivedObject>) {
        match self {
            Self::Ready(response) | Self::Cold { response, .. } | Self::MaybeAborted(response) => {
                (response.compacted_below, None, None)
            }
            Self::Compacted { compaction, .. } => (compaction.below.0, Some(*compaction), None),
            Self::Archived { objects, .. } => (0, None, Some(objects.first().copied().unwrap_or_default())),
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
    /// See [`FoundMessages::blocks`].
    pub(crate) blocks: Vec<HeldBlock>,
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
    pub(crate) archive: Option<Arc<ArchiveIndex>>,
    /// The next ID, according to the order events applied so far.
    pub(crate) next: MessageId,
    /// The last restored ID, or 0 if the topic was not restored.
    pub(crate) last_restored: MessageId,
    /// The ID after the last hold, or 0.
    pub(crate) held_below: MessageId,
    /// The commit time of the requested ID, if it is recent enough to be in memory.
    pub(crate) commit_time_ms: Option<u64>,
    /// Resolves when the rows of all IDs below `next` are on disk.
    pub(crate) on_disk: Option<oneshot::Receiver<()>>,
}

/// The state of a partition at this store.
#[derive(Clone, Debug)]
pub(crate) struct PartitionView {
    /// The first ID that has not expired.
    pub(crate) earliest: MessageId,
    /// The first ID that is not readable, or that an open transaction holds back.
    pub(crate) readable_end: MessageId,
    /// While a transaction is open: the ID after the last record that it holds back here.
    pub(crate) held_end: Option<MessageId>,
    /// The ID after the last aborted one, or 0.
    pub(crate) aborted_below: MessageId,
    pub(crate) compaction: Option<Compaction>,
    pub(crate) archive: Option<Arc<ArchiveIndex>>,
    pub(crate) options: Arc<TopicOptions>,
}

/// A partition, its [`PartitionView::readable_end`], its latest compaction, and a number that changes with its options.
pub(crate) type CompactedPartition = (TopicId, MessageId, Option<Compaction>, u64);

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
    CopyPart { group: u16, stream: u64, part: Box<IndexPart>, permit: OwnedSemaphorePermit },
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
    pub(crate) log: LogId,
    pub(crate) from: Sequence,
    pub(crate) batches: Vec<LogBatch>,
}

/// The catalog's state for a set of buckets at one point in time.
#[derive(Debug)]
pub(crate) struct IndexSnapshot {
    pub(crate) event_index: u64,
    pub(crate) logs: Vec<internal::CopiedLog>,
    /// The numbers of the logs that were in memory, including those that the ordering group does not know.
    pub(crate) in_memory: BTreeSet<LogNo>,
    pub(crate) topics: Vec<internal::CopiedTopic>,
    pub(crate) producers: Vec<internal::CopiedProducer>,
    /// The archives of the topics that are not deleted.
    pub(crate) archives: Vec<(TopicId, Arc<ArchiveIndex>)>,
    pub(crate) incarnations_ended: Vec<IncarnationsEnded>,
    pub(crate) everywhere: u64,
    /// Logs with this number or a higher one were opened after the snapshot.
    pub(crate) next_log: LogNo,
    /// Prevents trimmed rows from being merged while the snapshot exists. It changes when the store drops a bucket.
    pub(crate) guard: watch::Receiver<()>,
}

/// One validated message of an index copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexPart {
    /// The event index that the whole stream reflects.
    pub(crate) event_index: u64,
    /// Whether the stream starts at this store's cursors. Otherwise, it replaces the rows of its logs and topics.
    pub(crate) is_incremental: bool,
    /// Events up to this index are durable in every datacenter. Set only in the first message.
    pub(crate) everywhere: u64,
    pub(crate) incarnations_ended: Vec<(NodeId, u32)>,
    pub(crate) topics: Vec<CopiedTopic>,
    pub(crate) logs: Vec<SourceLog>,
    pub(crate) ordered: Vec<SourceRuns>,
    pub(crate) producers: Vec<((TopicId, ProducerId), IntervalSet)>,
    pub(crate) sequences: Vec<SourceSequences>,
    /// Tuples of topic, first ID and commit time in milliseconds.
    pub(crate) times: Vec<(TopicId, MessageId, u64)>,
    pub(crate) aborted: Vec<(TopicId, Range<MessageId>)>,
    pub(crate) holds: Vec<(TopicId, Hold)>,
    pub(crate) objects: Vec<(TopicId, Vec<ArchivedObject>)>,
    /// The number of records whose order the rest of the stream contains, as far as its logs have been listed.
    pub(crate) records_left: u64,
    /// True for the last message of a complete copy.
    pub(crate) done: bool,
}

/// A log as the source describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SourceLog {
    /// The number that refers to this log within the stream.
    pub(crate) stream_number: u32,
    pub(crate) name: LogId,
    pub(crate) predecessor: Option<Predecessor>,
    /// The ordering group's number for the log, or `None` if the log is closed.
    pub(crate) number: Option<u32>,
    /// The exclusive end of the sequenced records.
    pub(crate) ordered: Sequence,
    /// The end of a closed log, if a recovery has lost its ordered records from there on.
    pub(crate) cut_at: Option<Sequence>,
}

/// Consecutive ordered runs of one log, starting at sequence `from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SourceRuns {
    pub(crate) stream_number: u32,
    pub(crate) from: Sequence,
    pub(crate) runs: Vec<OrderedRun>,
    /// Maps the first sequence of each discarded run to the index of the event that discarded it.
    pub(crate) discarded_runs: BTreeMap<Sequence, u64>,
}

/// A range of producer sequence numbers that maps to consecutive message IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SourceSequences {
    pub(crate) topic: TopicId,
    pub(crate) first: ProducerSeq,
    pub(crate) first_id: MessageId,
    pub(crate) count: u64,
}

/// The ordered run from which the worker decides whether a record has expired.
#[derive(Debug)]
pub(crate) struct RunOnDisk {
    pub(crate) first: Sequence,
    pub(crate) run: OrderedRun,
    pub(crate) discarded: Option<Discarded>,
    /// If the record is discarded, the last message before it in its batch.
    pub(crate) tail_of: Option<(TopicId, MessageId)>,
}

/// A request from a task that repairs a batch or a chunk.
#[derive(Debug)]
pub(crate) enum RepairInput {
    /// A record of this log, for which a follower may be waiting, is readable again.
    Repaired(LogNo),
    /// Returns the addresses of the replicas to repair a record from, or `None` if the record was dropped or has expired.
    Replicas {
        log: LogId,
        seq: Sequence,
        order: Option<Box<RunOnDisk>>,
        reply: oneshot::Sender<Option<Vec<Arc<str>>>>,
    },
    /// Writes a repaired batch, and replies when it is durable. `order` belongs to its last record.
    Rewrite {
        log: LogId,
        log_no: LogNo,
        order: Option<Box<RunOnDisk>>,
        batch: LogBatch,
        reply: oneshot::Sender<()>,
    },
}

/// A poll of the reconciler, or a message from the task that deletes dropped buckets.
#[derive(Debug)]
pub(crate) enum ChangeInput {
    /// Returns the store's conditions and progress, and the size of each bucket if `with_buckets` is set.
    Poll { with_buckets: bool, reply: oneshot::Sender<PollStoreResponse> },
    /// All rows of these dropped buckets have been deleted.
    Deleted(BTreeSet<Bucket>),
}

/// Changes to the index of the delay log `log`. They pass through the worker, so that they cannot follow the deletion of
/// that index.
#[derive(Debug)]
pub(crate) struct IndexWrite {
    pub(crate) log: TopicId,
    /// The number of the scheduler.
    pub(crate) scheduler: u64,
    pub(crate) rows: Batch,
    /// Notified when the rows, and all earlier writes, are durable.
    pub(crate) written: Option<oneshot::Sender<()>>,
}
