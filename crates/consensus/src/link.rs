//! The connection to one peer. It multiplexes the requests and responses of all groups, and batches them into
//! messages.
//!
//! A background task reconnects with backoff whenever the connection fails or times out. The error of a
//! failed request shows whether the peer can have received it.
//!
//! A link without requests is on standby, and notices a silent peer only after many seconds. [`Link::probe`] checks it
//! sooner.

mod connection;
mod request;

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use trunkline_ports::NodeContext;
use trunkline_ports::disk_health::SLOW_AFTER;
use trunkline_rpc::process::TaskGuard;
use trunkline_types::limits::SUSPECT_AFTER;
use trunkline_types::{GroupId, NodeId};
use trunkline_wire::internal::RaftFrame;
use trunkline_wire::internal::raft_frame::Body;

use crate::rollback::RollbackGuard;
use connection::Contact;
use request::Request;
pub(crate) use request::{LinkError, LinkResult, NO_RESPONSE_ID};

/// Maximum number of queued requests. Further requests fail with [`LinkError::NotSent`].
const QUEUE_MAX: usize = 4_096;

/// A handle to the connection to one peer. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Link {
    peer: NodeId,
    requests: mpsc::Sender<Request>,
    is_up: watch::Receiver<bool>,
    contact: watch::Sender<Contact>,
    _task: TaskGuard,
}

impl Link {
    /// Spawns the task that connects to `peer` and keeps reconnecting.
    pub(crate) fn start(ctx: &NodeContext, peer: NodeId, guard: Arc<RollbackGuard>) -> Self {
        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        let (up, is_up) = watch::channel(false);
        let contact = watch::Sender::new(Contact::default());
        let run = connection::run(ctx.clone(), peer, guard, queue, up, contact.clone());
        let task = ctx.process.spawn("raft-link", run);
        Self { peer, requests, is_up, contact, _task: task.abort_on_drop() }
    }

    pub(crate) fn peer(&self) -> NodeId {
        self.peer
    }

    /// Returns whether the connection is established and has not timed out.
    pub(crate) fn is_up(&self) -> bool {
        *self.is_up.borrow()
    }

    /// Returns whether a message has arrived within the last [`SUSPECT_AFTER`].
    pub(crate) fn is_responsive(&self) -> bool {
        self.contact.borrow().received_at.is_some_and(|at| at.elapsed() < SUSPECT_AFTER)
    }

    /// Returns whether the link is down, or has waited in vain for any message for [`SUSPECT_AFTER`]. A peer that is
    /// merely slow to handle requests is not silent, because it responds to keepalives at once.
    pub(crate) fn is_silent(&self) -> bool {
        !self.is_up()
            || self.contact.borrow().awaited_since.is_some_and(|since| since.elapsed() >= SUSPECT_AFTER)
    }

    /// Returns whether the peer has last reported that its disk is slow.
    pub(crate) fn is_disk_slow(&self) -> bool {
        self.contact.borrow().is_disk_slow
    }

    /// Returns how long the peer's log writes take in milliseconds, if it has just reported that.
    pub(crate) fn write_ms(&self) -> Option<u32> {
        let contact = self.contact.borrow();
        contact.received_at.filter(|at| at.elapsed() < SLOW_AFTER * 3 / 4).map(|_| contact.write_ms)
    }

    /// Sends a keepalive now, unless an earlier probe is in flight. The link goes down if the peer does not respond.
    pub(crate) fn probe(&self) {
        self.contact.send_if_modified(|contact| !std::mem::replace(&mut contact.is_probing, true));
    }

    /// Queues a request behind all earlier ones, and returns the receiver of its result.
    ///
    /// The sender of the result is dropped without a value only if the process ends.
    pub(crate) fn submit(&self, group: GroupId, body: Body) -> oneshot::Receiver<LinkResult> {
        let (reply, receiver) = oneshot::channel();
        self.enqueue(group, body, Some(reply), false);
        receiver
    }

    /// Queues a notification: a durability notice, a repeated heartbeat, or an append that only advances the
    /// follower's commit index.
    ///
    /// It gets no response and may be lost, because the next append or heartbeat repeats the commit index. A busy
    /// node holds it back until its next tick, or until it sends another request to this peer, unless it follows a pause
    /// in the group's notifications.
    pub(crate) fn notify(&self, group: GroupId, body: Body) {
        self.enqueue(group, body, None, false);
    }

    /// Like [`Self::notify`], for a commit index that waits for another request at any load, up to 128 ms.
    pub(crate) fn notify_in_background(&self, group: GroupId, body: Body) {
        self.enqueue(group, body, None, true);
    }

    fn enqueue(
        &self,
        group: GroupId,
        body: Body,
        reply: Option<oneshot::Sender<LinkResult>>,
        is_background: bool,
    ) {
        let frame = RaftFrame { id: NO_RESPONSE_ID, group: group.to_u32(), body: Some(body) };
        if let Err(error) = self.requests.try_send(Request { frame, reply, is_background }) {
            error.into_inner().reject();
        }
    }
}
