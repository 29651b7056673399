//! The worker's input queue, and the handle that streams and RPC handlers use to send to it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use trunkline_ordering::store::{IndexRun, LogNo};
use trunkline_ports::Span;
use trunkline_types::limits::APPEND_QUEUE_BYTES_MAX;
use trunkline_types::{Bucket, Incarnation, LogId, NodeId, TopicId};
use trunkline_wire::Status;
use trunkline_wire::internal::{
    AppendRecord, AppendResponse, ReadRequest, ReadResponse, Record, ReplicateRequest, ReplicateResponse,
    SessionRequests, TaggedRead, session_response,
};

use crate::copy_index::{CopiedPart, IndexSnapshot};
use crate::copy_logs::{CopiedRecords, SkipResult};
use crate::keys::PayloadNo;
use crate::payloads::serve::PayloadLocation;
use crate::payloads::upload::UploadHeader;
use crate::stream_queue::{StreamRx, StreamTx, channel};
use crate::times::{TimesQuery, TopicTimes};
use crate::worker::load::OrderedRuns;
use crate::worker::read::DiskReadPermit;

const INPUTS_MAX: usize = 1_024;
/// The maximum number of replicated bytes that may wait to be written.
const REPLICATION_BYTES_MAX: usize = 64 << 20;
/// The maximum number of messages queued from the worker to one stream.
const STREAM_QUEUE_MAX: usize = 4;

/// A message to the worker. `stream` is the ID of one connection; the worker ignores input from a connection
/// that has been replaced.
#[derive(Debug)]
pub(crate) enum Input {
    /// A push server opened an append stream.
    AppendOpened { stream: u64, tx: StreamTx<AppendResponse> },
    /// Appends records. `permit` holds their queue capacity until they are durable.
    Append { stream: u64, records: Vec<AppendRecord>, permit: OwnedSemaphorePermit },
    /// Looks up the messages for a unary read.
    Read { request: ReadRequest, reply: oneshot::Sender<ReadLookup> },
    /// A pop server opened a `Reads` stream.
    ReadsOpened { stream: u64, tx: StreamTx<Vec<PreparedRead>> },
    /// New reads, cancellations and flow control from a `Reads` stream.
    Reads { stream: u64, reads: Vec<TaggedRead>, cancelled: Vec<u64>, received_bytes: u64 },
    /// Returns the in-memory state needed to look up a topic's commit times.
    Times { query: TimesQuery, reply: oneshot::Sender<Result<Option<TopicTimes>, Status>> },
    /// Returns the state of a log that is in the catalog.
    Locate { log: LogId, reply: oneshot::Sender<Option<LogLocation>> },
    /// Returns the addresses of the replicas to repair a record from, or `None` if the record was dropped.
    Replicas { log: LogId, seq: u64, reply: oneshot::Sender<Option<Vec<Arc<str>>>> },
    /// Writes a repaired record, and replies when it is durable.
    Rewrite { log: LogId, at: (LogNo, u64), record: Record, reply: oneshot::Sender<()> },
    /// Returns the ID and encoded options of a topic.
    FindTopic { name: String, reply: oneshot::Sender<Option<(TopicId, Vec<u8>)>> },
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
    /// A session with a voter was opened. `plan` is an index into the layout's session plans.
    SessionOpened { plan: usize, stream: u64, tx: StreamTx<SessionRequests> },
    /// A message from a voter.
    SessionFrame { plan: usize, stream: u64, response: session_response::Kind },
    /// Takes a snapshot for another store that is copying the index.
    CopySnapshot {
        group: u16,
        buckets: BTreeSet<Bucket>,
        reply: oneshot::Sender<Result<IndexSnapshot, Status>>,
    },
    /// One message of an incoming index copy.
    CopyPart { group: u16, stream: u64, part: CopiedPart, permit: OwnedSemaphorePermit },
    /// All buckets of an incoming index copy have arrived.
    CopyEnded { group: u16, event_index: u64 },
    /// Returns the topic's `declared_lost_below` option.
    DeclaredLostBelow { topic: TopicId, reply: oneshot::Sender<u64> },
    /// Returns the topic's lowest retained ID.
    Earliest { topic: TopicId, reply: oneshot::Sender<Option<u64>> },
    /// Returns the end of the trimmed range that starts at sequence `from`.
    TrimmedUntil { from: u64, orders: OrderedRuns, reply: oneshot::Sender<u64> },
    /// Skips trimmed records, up to `until`, while a closed log is being copied.
    SkipTrimmed { log: LogNo, until: u64, orders: OrderedRuns, reply: oneshot::Sender<SkipResult> },
    /// A background task finished reclaiming disk space.
    Reclaimed { bytes: u64 },
    /// Registers an upload and returns its payload number.
    UploadBegin { header: UploadHeader, reply: oneshot::Sender<Result<PayloadNo, Status>> },
    /// All chunks of an upload are durable. `chunks` are their checksums.
    UploadDone { upload: PayloadNo, chunks: Vec<u64> },
    /// The stream of an upload has ended.
    UploadClosed { upload: PayloadNo },
    /// The fetch of a record's payload succeeded (`complete`) or gave up.
    PayloadFetched { log: LogNo, seq: u64, complete: bool },
    /// Returns the location of a record's payload.
    LocatePayload { log: LogId, seq: u64, reply: oneshot::Sender<Option<PayloadLocation>> },
    /// Returns the cached index runs of a message, or `None` if it is not readable here.
    LocateMessage { topic: TopicId, id: u64, reply: oneshot::Sender<Option<Vec<IndexRun>>> },
    /// Records of a closed log arrived from another store.
    CopiedRecords { copied: CopiedRecords, permit: OwnedSemaphorePermit },
}

/// The result of looking up a read in the worker's memory.
#[derive(Debug)]
pub(crate) enum ReadLookup {
    /// The response is complete.
    Ready(ReadResponse),
    /// The records must be read from disk, from the response's `first_id` up to its watermark. `runs` are
    /// their index runs, as far as those are in memory.
    Cold { response: ReadResponse, runs: Vec<IndexRun> },
}

/// A read of a `Reads` stream, together with its lookup result or the reason for its rejection.
#[derive(Debug)]
pub(crate) struct PreparedRead {
    pub(crate) tag: u64,
    pub(crate) request: ReadRequest,
    pub(crate) lookup: Result<ReadLookup, Status>,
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
    pub(crate) durable: u64,
    pub(crate) ordered: u64,
    pub(crate) closed: Option<u64>,
}

/// Sends input to the worker. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct WorkerHandle {
    inputs: mpsc::Sender<Input>,
    append_bytes: Arc<Semaphore>,
    replication_bytes: Arc<Semaphore>,
    next_stream: Arc<AtomicU64>,
    wake: Arc<Notify>,
}

/// The error returned when the worker has stopped because the process is shutting down.
#[derive(Debug)]
pub(crate) struct WorkerStopped;

impl From<WorkerStopped> for Status {
    fn from(_: WorkerStopped) -> Self {
        Self::unavailable("the store is shutting down")
    }
}

impl WorkerHandle {
    /// Returns a handle, the worker's input queue, and the notification that wakes the worker.
    pub(crate) fn new() -> (Self, mpsc::Receiver<Input>, Arc<Notify>) {
        let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
        let wake = Arc::new(Notify::new());
        let handle = Self {
            inputs,
            append_bytes: Arc::new(Semaphore::new(APPEND_QUEUE_BYTES_MAX)),
            replication_bytes: Arc::new(Semaphore::new(REPLICATION_BYTES_MAX)),
            next_stream: Arc::new(AtomicU64::new(1)),
            wake: wake.clone(),
        };
        (handle, receiver, wake)
    }

    /// Returns a new unique stream ID.
    pub(crate) fn next_stream_id(&self) -> u64 {
        self.next_stream.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates a bounded queue from the worker to one stream.
    pub(crate) fn stream_queue<T>(&self) -> (StreamTx<T>, StreamRx<T>) {
        channel(STREAM_QUEUE_MAX, self.wake.clone())
    }

    pub(crate) async fn send(&self, input: Input) -> Result<(), WorkerStopped> {
        self.inputs.send(input).await.map_err(|_| WorkerStopped)
    }

    /// Sends a request to the worker and waits for its reply.
    pub(crate) async fn request<A>(
        &self,
        input: impl FnOnce(oneshot::Sender<A>) -> Input,
    ) -> Result<A, WorkerStopped> {
        let (reply, response) = oneshot::channel();
        self.send(input(reply)).await?;
        response.await.map_err(|_| WorkerStopped)
    }

    /// Reserves `bytes` in the append queue. Returns `None` if the queue is full.
    pub(crate) fn try_reserve_append(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.append_bytes.clone().try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Reserves `bytes` for replicated data, waiting until they are available.
    pub(crate) async fn reserve_replication(
        &self,
        bytes: usize,
    ) -> Result<OwnedSemaphorePermit, WorkerStopped> {
        let bytes = u32::try_from(bytes.min(REPLICATION_BYTES_MAX)).unwrap_or(u32::MAX);
        self.replication_bytes.clone().acquire_many_owned(bytes).await.map_err(|_| WorkerStopped)
    }
}
