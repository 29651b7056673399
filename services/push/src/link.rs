//! The connection to one store: a single Append stream that all pushes share and that is reopened when it
//! breaks.
//!
//! Records are sent in the order in which their batches were queued. Batches that are already queued share a
//! frame, but there is no linger. Responses are matched to callers by tag. When the stream breaks, the
//! outcome of records already put into a frame is unknown, and all other records are rejected as "not
//! stored".

mod pending;
mod session;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use trunkline_ports::process::TaskGuard;
use trunkline_ports::{NodeContext, Peer, Span, TrafficClass};
use trunkline_types::{Incarnation, Node, NodeId, ProducerSeq, TopicId};
use trunkline_wire::internal::Barrier;
use trunkline_wire::v1::AckLevel;

use crate::admission::Permit;
use crate::error;
use crate::progress::{AppendOutcome, AppendStreamId};
use session::LinkTask;

/// Maximum number of batches queued for a link's task. Admission control bounds their bytes.
const BATCHES_QUEUED_MAX: usize = 1_024;

/// A record to be appended.
#[derive(Debug)]
pub(crate) struct OutgoingRecord {
    /// A number chosen by the caller, which is returned in each [`AppendUpdate`].
    pub(crate) index: u64,
    pub(crate) topic: TopicId,
    pub(crate) checksum: u64,
    pub(crate) body: Bytes,
    pub(crate) producer_seq: Option<ProducerSeq>,
    /// The ID of the upload that carried the payload, or 0 if the payload is inline.
    pub(crate) upload: u64,
}

/// An outcome of the record with the caller's `index`.
#[derive(Debug)]
pub(crate) struct AppendUpdate {
    pub(crate) index: u64,
    pub(crate) outcome: AppendOutcome,
}

/// Records that one caller appends together, in order.
#[derive(Debug)]
pub(crate) struct AppendBatch {
    pub(crate) records: Vec<OutgoingRecord>,
    /// Set instead of `records`. The caller receives `Ordered` with index 0 once the records covered by the
    /// barrier are ordered.
    pub(crate) barrier: Option<Barrier>,
    pub(crate) level: AckLevel,
    /// The time after which the caller no longer waits for outcomes.
    pub(crate) deadline: Instant,
    /// Must have capacity for every outcome of every record in flight, because the link never waits to send
    /// one.
    pub(crate) reply: mpsc::Sender<AppendUpdate>,
    /// Held until the last record of the batch has completed.
    pub(crate) permit: Arc<Permit>,
    /// The stream that must carry the batch. If it has been replaced, the batch is rejected as "not stored".
    pub(crate) writer: AppendStreamId,
    /// The batch's span, if the trace is sampled.
    pub(crate) span: Option<Span>,
}

impl AppendBatch {
    /// Rejects every record of the batch as not sent.
    fn reject(self) {
        for index in self.records.iter().map(|record| record.index).chain(self.barrier.iter().map(|_| 0)) {
            let outcome = AppendOutcome::Rejected(error::not_sent());
            let _ = self.reply.try_send(AppendUpdate { index, outcome });
        }
    }
}

/// The state of the connection to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// The first connection attempt has not finished.
    Connecting,
    /// The stream is open. Holds the store's incarnation and the stream's number within this link.
    Open(Incarnation, u64),
    /// The stream is open, but the store is shutting down and rejects new records.
    Draining,
    /// The store is unreachable, and the link is reconnecting.
    Down,
}

/// A handle to the task that owns a store's Append stream. Dropping it aborts the task.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) node: NodeId,
    pub(crate) address: String,
    batches: mpsc::Sender<AppendBatch>,
    state: watch::Receiver<LinkState>,
    _task: TaskGuard,
}

impl Link {
    pub(crate) fn start(host: &NodeContext, store: &Node) -> Self {
        let (batches, queue) = mpsc::channel(BATCHES_QUEUED_MAX);
        let (state_tx, state) = watch::channel(LinkState::Connecting);
        let peer = Peer::new(store.address.as_str(), TrafficClass::Records);
        let session = LinkTask::new(host.clone(), peer, store.id, queue, state_tx);
        let task = host.process.spawn("append", session.run());
        Self { node: store.id, address: store.address.clone(), batches, state, _task: task.abort_on_drop() }
    }

    pub(crate) fn state(&self) -> LinkState {
        *self.state.borrow()
    }

    /// Returns a receiver of the link's state.
    pub(crate) fn watch(&self) -> watch::Receiver<LinkState> {
        self.state.clone()
    }

    /// Returns the identity of the open stream, or `None` if the store is unreachable or draining.
    pub(crate) fn writer(&self) -> Option<AppendStreamId> {
        match self.state() {
            LinkState::Open(incarnation, stream) => {
                Some(AppendStreamId { node: self.node, incarnation, stream })
            }
            LinkState::Connecting | LinkState::Draining | LinkState::Down => None,
        }
    }

    /// Queues a batch. Every record gets an outcome through `reply`, unless the deadline passes first.
    pub(crate) async fn append(&self, batch: AppendBatch) {
        if let Err(unsent) = self.batches.send(batch).await {
            unsent.0.reject();
        }
    }
}
