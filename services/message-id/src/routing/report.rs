//! A store's message on its way to the leader, and the path on which restart requests travel back.

use tokio::sync::mpsc;
use trunkline_types::limits::STREAM_QUEUE_MAX;
use trunkline_types::{Incarnation, NodeId};
use trunkline_wire::internal::forwarded_report::Kind;
use trunkline_wire::internal::{ForwardedReport, StoreDisconnected};

/// Asks a store to start a new report session for a group. Store ID 0 addresses all stores on a return path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RestartRequest {
    pub(crate) group: u16,
    pub(crate) store: NodeId,
}

/// The channel back to the stream on which a store's report arrived. It carries restart requests.
#[derive(Clone, Debug)]
pub(crate) struct ReturnPath {
    id: u64,
    restarts: mpsc::Sender<RestartRequest>,
}

impl ReturnPath {
    pub(crate) fn new(id: u64) -> (Self, mpsc::Receiver<RestartRequest>) {
        let (restarts, receiver) = mpsc::channel(STREAM_QUEUE_MAX);
        (Self { id, restarts }, receiver)
    }

    /// Sends a restart request. It is dropped if the queue is full, because the next digest triggers it
    /// again.
    pub(crate) fn restart(&self, restart: RestartRequest) {
        let _ = self.restarts.try_send(restart);
    }
}

impl PartialEq for ReturnPath {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

/// A store's message on its way to the leader, with its return path.
#[derive(Clone, Debug)]
pub(crate) struct RoutedReport {
    pub(crate) path: ReturnPath,
    pub(crate) frame: ForwardedReport,
}

/// Returns the packed ID of the group that `frame` belongs to.
pub(crate) fn group_of(frame: &ForwardedReport) -> Option<u32> {
    Some(match frame.kind.as_ref()? {
        Kind::Report(report) => report.group,
        Kind::Progress(progress) => progress.group,
        Kind::Digest(digest) => digest.group,
        Kind::Disconnected(ended) => ended.group,
    })
}

/// Builds the frame that notifies the leader that a store's report session has ended.
pub(crate) fn session_ended_frame(
    group: u32,
    store: NodeId,
    incarnation: Incarnation,
    session: u64,
    hops: u32,
) -> ForwardedReport {
    let kind = Kind::Disconnected(StoreDisconnected { group, session });
    ForwardedReport {
        store: store.0,
        incarnation: Some(incarnation.into()),
        kind: Some(kind),
        hops,
        alias: 0,
    }
}
