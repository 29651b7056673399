//! The client side of the report forwarding stream to another voter. It sends stores' reports and receives
//! restart requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::mpsc;
use trunkline_cluster::stream::{Dialer, Inbound, Outbound, StreamError};
use trunkline_ports::{Backoff, NodeContext, Peer, TrafficClass};
use trunkline_runtime::Shutdown;
use trunkline_types::limits::{RECONNECT_BACKOFF_MAX, RECONNECT_BACKOFF_MIN, SESSION_BATCH_BYTES_MAX};
use trunkline_types::{GroupId, NodeId};
use trunkline_wire::Message as _;
use trunkline_wire::alias::AliasEncoder;
use trunkline_wire::internal::order_service::FORWARD_REPORTS;
use trunkline_wire::internal::{
    Envelope, ForwardReportsRequest, ForwardReportsResponse, ForwardedReport, ForwardedRestart,
    forwarded_report::Kind,
};

use crate::routing::{OutgoingReport, ReportRouter, RestartRequest, ReturnPath};
use crate::topology::current_and_future_voters;

/// Maintains a link to every voter that shares one of `groups` with this node, in the current cluster map or
/// once the pending map change completes. Runs until shutdown.
pub(crate) async fn maintain_all(
    ctx: NodeContext,
    router: Arc<ReportRouter>,
    groups: Vec<GroupId>,
    shutdown: Shutdown,
) {
    let mut map = ctx.map.clone();
    loop {
        let current = map.borrow_and_update().clone();
        let voters = groups.iter().flat_map(|&group| current_and_future_voters(&current, group));
        let peers = voters.filter(|node| *node != ctx.identity.node).collect();
        router.set_peers(&peers, |peer, queue| {
            let link = Link { ctx: ctx.clone(), router: router.clone(), peer };
            ctx.process.spawn("link", link.maintain(queue, shutdown.clone()));
        });
        tokio::select! {
            biased;
            () = shutdown.stopped() => return,
            changed = map.changed() => if changed.is_err() { return },
        }
    }
}

/// The link to one other voter, which outlives its connections.
struct Link {
    ctx: NodeContext,
    router: Arc<ReportRouter>,
    peer: NodeId,
}

impl Link {
    /// Keeps the link connected until shutdown, or until the sender of `outgoing` is dropped.
    async fn maintain(self, mut outgoing: mpsc::Receiver<OutgoingReport>, shutdown: Shutdown) {
        let mut dialer = Dialer::new(&self.ctx, Backoff::new(RECONNECT_BACKOFF_MIN, RECONNECT_BACKOFF_MAX));
        while !outgoing.is_closed() {
            tokio::select! {
                biased;
                () = shutdown.stopped() => return,
                ended = self.run_connection(&mut dialer, &mut outgoing) => if let Err(error) = ended {
                    tracing::debug!(peer = %self.peer, %error, "the link to a voter is down");
                },
            }
            self.router.link_disconnected(self.peer, &mut outgoing);
            tokio::select! {
                biased;
                () = shutdown.stopped() => return,
                () = dialer.back_off() => {}
            }
        }
        self.router.link_removed(self.peer);
    }

    /// Connects to the peer and runs the stream until it fails. Returns `Ok` if the peer has left the map.
    async fn run_connection(
        &self,
        dialer: &mut Dialer,
        outgoing: &mut mpsc::Receiver<OutgoingReport>,
    ) -> Result<(), StreamError> {
        let Some(address) = self.ctx.map().member(self.peer).map(|node| node.address.clone()) else {
            return Ok(());
        };
        let (to, hello) =
            (Peer::new(address, TrafficClass::Calls), self.request(Some(self.ctx.envelope()), Vec::new()));
        let (outbound, inbound, welcome) = dialer.connect(&to, FORWARD_REPORTS, &hello).await?;
        self.router.link_connected(self.peer, welcome.reachable_groups.into_iter().collect());
        let (aliases, return_paths) = (AliasEncoder::default(), BTreeMap::new());
        ForwardingStream { link: self, outbound, aliases, return_paths }.run(inbound, outgoing).await
    }

    /// Builds a request. Every request carries this node's wall clock, and at least one is sent per heartbeat
    /// interval.
    fn request(&self, hello: Option<Envelope>, frames: Vec<ForwardedReport>) -> ForwardReportsRequest {
        ForwardReportsRequest { hello, reports: frames, clock_ms: self.ctx.process.wall_clock_ms() }
    }
}

/// An established forwarding stream.
struct ForwardingStream<'a> {
    link: &'a Link,
    outbound: Outbound<ForwardReportsRequest>,
    aliases: AliasEncoder,
    /// The return path for restart requests, by (group, store).
    return_paths: BTreeMap<(u16, NodeId), ReturnPath>,
}

impl ForwardingStream<'_> {
    async fn run(
        mut self,
        mut inbound: Inbound<ForwardReportsResponse>,
        outgoing: &mut mpsc::Receiver<OutgoingReport>,
    ) -> Result<(), StreamError> {
        loop {
            let mut frames = Vec::new();
            tokio::select! {
                biased;
                // The heartbeat comes first, because a peer that always has a response ready would starve it.
                () = self.outbound.heartbeat_due() => {}
                response = inbound.next() => {
                    self.on_response(response?);
                    continue;
                }
                first = outgoing.recv() => {
                    let Some(first) = first else { return Ok(()) };
                    // Yield, so that other ready tasks can add their reports to this message.
                    tokio::task::yield_now().await;
                    self.fill_batch(first, outgoing, &mut frames);
                }
            }
            self.outbound.send(&self.link.request(None, frames)).await?;
        }
    }

    /// Moves `first` and further queued reports into `frames`, up to the size limit of a message.
    fn fill_batch(
        &mut self,
        first: OutgoingReport,
        outgoing: &mut mpsc::Receiver<OutgoingReport>,
        frames: &mut Vec<ForwardedReport>,
    ) {
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(OutgoingReport { group, mut report }) = next {
            let key = (group, NodeId(report.frame.store));
            match report.frame.kind {
                Some(Kind::Disconnected(_)) if self.return_paths.get(&key) == Some(&report.path) => {
                    self.return_paths.remove(&key);
                }
                Some(Kind::Report(_)) => drop(self.return_paths.insert(key, report.path)),
                _ => {}
            }
            self.aliases.encode_frame(&mut report.frame);
            bytes += report.frame.encoded_len();
            frames.push(report.frame);
            next = if bytes < SESSION_BATCH_BYTES_MAX { outgoing.try_recv().ok() } else { None };
        }
    }

    fn on_response(&mut self, response: ForwardReportsResponse) {
        self.link
            .router
            .set_reachable_through(self.link.peer, response.reachable_groups.into_iter().collect());
        response.restarts.into_iter().for_each(|restart| self.restart(&restart));
    }

    /// Passes a restart request back towards the affected stores, if the group's reports are still routed
    /// over this stream.
    fn restart(&self, restart: &ForwardedRestart) {
        let Some(GroupId { number: group, .. }) = GroupId::from_u32(restart.group) else { return };
        if !self.link.router.is_routed_through(group, self.link.peer) {
            return;
        }
        let requested_store = NodeId(restart.store);
        let upstream = self.return_paths.range((group, NodeId(0))..=(group, NodeId(u64::MAX)));
        for (&(_, store), path) in
            upstream.filter(|((_, store), _)| requested_store.0 == 0 || *store == requested_store)
        {
            path.restart(RestartRequest { group, store });
        }
    }
}
