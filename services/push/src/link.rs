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
use trunkline_ports::{Class, Host, Peer, Span};
use trunkline_types::{Boot, Node, NodeId, Produced, TopicId};
use trunkline_wire::internal::Barrier;
use trunkline_wire::v1::AckLevel;

use crate::admission::Room;
use crate::error;
use crate::progress::{Outcome, Writer};
use session::Session;

/// Maximum number of batches queued for a link's task. Admission control bounds their bytes.
const BATCHES_QUEUED_MAX: usize = 1_024;

/// A record to be appended.
#[derive(Debug)]
pub(crate) struct Outgoing {
    /// A number chosen by the caller, which is returned in each [`AppendUpdate`].
    pub(crate) index: u64,
    pub(crate) topic: TopicId,
    pub(crate) checksum: u64,
    pub(crate) body: Bytes,
    pub(crate) produced: Option<Produced>,
    /// The ID of the upload that carried the payload, or 0 if the payload is inline.
    pub(crate) upload: u64,
}

/// An outcome of the record with the caller's `index`.
#[derive(Debug)]
pub(crate) struct Told {
    pub(crate) index: u64,
    pub(crate) outcome: Outcome,
}

/// Records that one caller appends together, in order.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) records: Vec<Outgoing>,
    /// Set instead of `records`. The caller receives `Ordered` with index 0 once the records covered by the
    /// barrier are ordered.
    pub(crate) barrier: Option<Barrier>,
    pub(crate) level: AckLevel,
    /// The time after which the caller no longer waits for outcomes.
    pub(crate) until: Instant,
    /// Must have capacity for every outcome of every record in flight, because the link never waits to send
    /// one.
    pub(crate) reply: mpsc::Sender<Told>,
    /// Held until the last record of the batch has completed.
    pub(crate) room: Arc<Room>,
    /// The stream that must carry the batch. If it has been replaced, the batch is rejected as "not stored".
    pub(crate) writer: Writer,
    /// The batch's span, if the trace is sampled.
    pub(crate) span: Option<Span>,
}

impl Batch {
    /// Rejects every record of the batch as not sent.
    fn refuse(&self) {
        for index in self.records.iter().map(|record| record.index).chain(self.barrier.iter().map(|_| 0)) {
            let outcome = Outcome::Refused(error::not_handed_over());
            let _ = self.reply.try_send(Told { index, outcome });
        }
    }
}

/// The state of the connection to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// The first connection attempt has not finished.
    Untried,
    /// The stream is open. Holds the store's incarnation and the stream's number within this link.
    Open(Boot, u64),
    /// The stream is open, but the store is shutting down and rejects new records.
    Refusing,
    /// The store is unreachable, and the link is reconnecting.
    Down,
}

/// A handle to the task that owns a store's Append stream. Dropping it aborts the task.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) node: NodeId,
    pub(crate) address: String,
    batches: mpsc::Sender<Batch>,
    state: watch::Receiver<LinkState>,
    _task: TaskGuard,
}

impl Link {
    pub(crate) fn start(host: &Host, store: &Node) -> Self {
        let (batches, queue) = mpsc::channel(BATCHES_QUEUED_MAX);
        let (told, state) = watch::channel(LinkState::Untried);
        let peer = Peer::new(store.address.as_str(), Class::Records);
        let session = Session::new(host.clone(), peer, store.id, queue, told);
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
    pub(crate) fn writer(&self) -> Option<Writer> {
        match self.state() {
            LinkState::Open(boot, stream) => Some(Writer { node: self.node, boot, stream }),
            LinkState::Untried | LinkState::Refusing | LinkState::Down => None,
        }
    }

    /// Queues a batch. Every record gets an outcome through `reply`, unless the deadline passes first.
    pub(crate) async fn append(&self, batch: Batch) {
        if let Err(refused) = self.batches.send(batch).await {
            refused.0.refuse();
        }
    }
}
