//! The inputs of the replication component, and its replies.

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use trunkline_ordering::store::LogNo;
use trunkline_types::{Incarnation, LogId, NodeId, Sequence};
use trunkline_wire::internal::{ReplicateRequest, ReplicateResponse};

use crate::disk::rows::OrderedRuns;
use crate::stream_queue::StreamTx;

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
