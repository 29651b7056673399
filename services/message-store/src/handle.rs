//! The worker's input queue, and the handle that streams and RPC handlers use to send to it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use trunkline_ordering::store::{IndexRun, LogNo};
use trunkline_ports::Span;
use trunkline_types::limits::APPEND_QUEUE_BYTES_MAX;
use trunkline_types::{Boot, Bucket, LogName, NodeId, TopicId};
use trunkline_wire::Status;
use trunkline_wire::internal::{
    AppendRecord, AppendResponse, FollowRequest, FollowResponse, ReadAsked, ReadRequest, ReadResponse,
    Record, SessionRequests, session_response,
};

use crate::copy_index::{CopiedPart, Snapshot};
use crate::copy_logs::{CopiedRecords, Passed};
use crate::keys::PayloadNo;
use crate::outlet::{Inlet, Outlet, outlet};
use crate::payloads::serve::PayloadAt;
use crate::payloads::upload::Announced;
use crate::times::{TimesAsked, TopicTimes};
use crate::worker::load::Orders;
use crate::worker::read::Turn;

const INPUTS_MAX: usize = 1_024;
/// The maximum number of replicated bytes that may wait to be written.
const FOLLOW_BYTES_MAX: usize = 64 << 20;
/// The maximum number of messages queued from the worker to one stream.
const OUTLET_MAX: usize = 4;

/// A message to the worker. `stream` is the ID of one connection; the worker ignores input from a connection
/// that has been replaced.
#[derive(Debug)]
pub(crate) enum Input {
    /// A push server opened an append stream.
    AppendUp { stream: u64, outlet: Outlet<AppendResponse> },
    /// Appends records. `permit` holds their queue capacity until they are durable.
    Append { stream: u64, records: Vec<AppendRecord>, permit: OwnedSemaphorePermit },
    /// Looks up the messages for a unary read.
    Read { request: ReadRequest, reply: oneshot::Sender<ReadAnswer> },
    /// A pop server opened a `Reads` stream.
    ReadsUp { stream: u64, outlet: Outlet<Vec<ReadReady>> },
    /// New reads, cancellations and flow control from a `Reads` stream.
    Reads { stream: u64, asked: Vec<ReadAsked>, abandoned: Vec<u64>, taken_bytes: u64 },
    /// Returns the in-memory state needed to look up a topic's commit times.
    Times { asked: TimesAsked, reply: oneshot::Sender<Result<Option<TopicTimes>, Status>> },
    /// Returns the state of a log that is in the catalog.
    Locate { log: LogName, reply: oneshot::Sender<Option<Location>> },
    /// Returns the addresses of the replicas to repair a record from, or `None` if the record was dropped.
    Replicas { log: LogName, seq: u64, reply: oneshot::Sender<Option<Vec<Arc<str>>>> },
    /// Writes a repaired record, and replies when it is durable.
    Rewrite { log: LogName, at: (LogNo, u64), record: Record, reply: oneshot::Sender<()> },
    /// Returns the ID and encoded options of a topic.
    FindTopic { name: String, reply: oneshot::Sender<Option<(TopicId, Vec<u8>)>> },
    /// A follower opened a replication stream to this store.
    FollowerUp { node: NodeId, boot: Boot, stream: u64, outlet: Outlet<FollowResponse> },
    /// A message from a follower.
    FollowerFrame { node: NodeId, stream: u64, frame: FollowRequest },
    /// This store opened a replication stream to a source.
    HolderUp { node: NodeId, boot: Boot, stream: u64, outlet: Outlet<FollowRequest> },
    /// A message from a source.
    HolderFrame { node: NodeId, stream: u64, frame: FollowResponse, permit: OwnedSemaphorePermit },
    /// The stream to a source ended or could not be opened.
    HolderDown { node: NodeId },
    /// A session with a voter was opened. `plan` is an index into the layout's session plans.
    SessionUp { plan: usize, stream: u64, outlet: Outlet<SessionRequests> },
    /// A message from a voter.
    SessionFrame { plan: usize, stream: u64, what: session_response::What },
    /// Takes a snapshot for another store that is copying the index.
    CopySnapshot { group: u16, buckets: BTreeSet<Bucket>, reply: oneshot::Sender<Result<Snapshot, Status>> },
    /// One message of an incoming index copy.
    CopyPart { group: u16, stream: u64, part: CopiedPart, permit: OwnedSemaphorePermit },
    /// All buckets of an incoming index copy have arrived.
    CopyEnded { group: u16, facts_index: u64 },
    /// Returns the topic's `declared_lost_below` option.
    DeclaredLostBelow { topic: TopicId, reply: oneshot::Sender<u64> },
    /// Returns the topic's lowest retained ID.
    Earliest { topic: TopicId, reply: oneshot::Sender<Option<u64>> },
    /// Returns the end of the trimmed range that starts at sequence `from`.
    GoneUntil { from: u64, orders: Orders, reply: oneshot::Sender<u64> },
    /// Skips trimmed records, up to `until`, while a closed log is being copied.
    PassOver { log: LogNo, until: u64, orders: Orders, reply: oneshot::Sender<Passed> },
    /// A background task finished reclaiming disk space.
    Reclaimed { bytes: u64 },
    /// Registers an upload and returns its payload number.
    UploadBegin { announced: Announced, reply: oneshot::Sender<Result<PayloadNo, Status>> },
    /// All chunks of an upload are durable. `chunks` are their checksums.
    UploadDone { upload: PayloadNo, chunks: Vec<u64> },
    /// The stream of an upload has ended.
    UploadGone { upload: PayloadNo },
    /// The fetch of a record's payload succeeded (`complete`) or gave up.
    PayloadFetched { log: LogNo, seq: u64, complete: bool },
    /// Returns the location of a record's payload.
    LocatePayload { log: LogName, seq: u64, reply: oneshot::Sender<Option<PayloadAt>> },
    /// Returns the cached index runs of a message, or `None` if it is not readable here.
    LocateMessage { topic: TopicId, id: u64, reply: oneshot::Sender<Option<Vec<IndexRun>>> },
    /// Records of a closed log arrived from another store.
    CopiedRecords { copied: CopiedRecords, permit: OwnedSemaphorePermit },
}

/// The result of looking up a read in the worker's memory.
#[derive(Debug)]
pub(crate) enum ReadAnswer {
    /// The response is complete.
    Ready(ReadResponse),
    /// The records must be read from disk, from the response's `first_id` up to its watermark. `runs` are
    /// their index runs, as far as those are in memory.
    Cold {
        found: ReadResponse,
        runs: Vec<IndexRun>,
    },
}

/// A read of a `Reads` stream, together with its lookup result or the reason for its rejection.
#[derive(Debug)]
pub(crate) struct ReadReady {
    pub(crate) tag: u64,
    pub(crate) request: ReadRequest,
    pub(crate) answer: Result<ReadAnswer, Status>,
    /// The number of bytes that the read counts against the stream's window.
    pub(crate) counted_bytes: u64,
    /// Held until the disk read finishes. `None` if the read does not need the disk.
    pub(crate) turn: Option<Turn>,
    /// The read's tracing span, which ends when this value is dropped.
    pub(crate) span: Option<Span>,
}

/// The local number of a log, and the exclusive ends of its durable records, its sequenced records and, if it
/// is closed, the log itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Location {
    pub(crate) log: LogNo,
    pub(crate) durable: u64,
    pub(crate) ordered: u64,
    pub(crate) closed: Option<u64>,
}

/// Sends input to the worker. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Handle {
    inputs: mpsc::Sender<Input>,
    append_bytes: Arc<Semaphore>,
    follow_bytes: Arc<Semaphore>,
    streams: Arc<AtomicU64>,
    wake: Arc<Notify>,
}

/// The error returned when the worker has stopped because the process is shutting down.
#[derive(Debug)]
pub(crate) struct Gone;

impl From<Gone> for Status {
    fn from(_: Gone) -> Self {
        Self::unavailable("the store is shutting down")
    }
}

impl Handle {
    /// Returns a handle, the worker's input queue, and the notification that wakes the worker.
    pub(crate) fn new() -> (Self, mpsc::Receiver<Input>, Arc<Notify>) {
        let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
        let wake = Arc::new(Notify::new());
        let handle = Self {
            inputs,
            append_bytes: Arc::new(Semaphore::new(APPEND_QUEUE_BYTES_MAX)),
            follow_bytes: Arc::new(Semaphore::new(FOLLOW_BYTES_MAX)),
            streams: Arc::new(AtomicU64::new(1)),
            wake: wake.clone(),
        };
        (handle, receiver, wake)
    }

    /// Returns a new unique stream ID.
    pub(crate) fn stream(&self) -> u64 {
        self.streams.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates a bounded queue from the worker to one stream.
    pub(crate) fn outlet<T>(&self) -> (Outlet<T>, Inlet<T>) {
        outlet(OUTLET_MAX, self.wake.clone())
    }

    pub(crate) async fn tell(&self, input: Input) -> Result<(), Gone> {
        self.inputs.send(input).await.map_err(|_| Gone)
    }

    /// Sends a request to the worker and waits for its reply.
    pub(crate) async fn ask<A>(&self, input: impl FnOnce(oneshot::Sender<A>) -> Input) -> Result<A, Gone> {
        let (reply, answer) = oneshot::channel();
        self.tell(input(reply)).await?;
        answer.await.map_err(|_| Gone)
    }

    /// Reserves `bytes` in the append queue. Returns `None` if the queue is full.
    pub(crate) fn append_room(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.append_bytes.clone().try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Reserves `bytes` for replicated data, waiting until they are available.
    pub(crate) async fn follow_room(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Gone> {
        let bytes = u32::try_from(bytes.min(FOLLOW_BYTES_MAX)).unwrap_or(u32::MAX);
        self.follow_bytes.clone().acquire_many_owned(bytes).await.map_err(|_| Gone)
    }
}
