//! The client side of the report forwarding stream to another voter. It sends stores' reports and receives
//! restart requests.
//!
//! While every group has a direct route, the streams to voters that lead none of them are on standby.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use trunkline_api::Message as _;
use trunkline_cluster::Shutdown;
use trunkline_cluster::stream::{Dialer, Inbound, Outbound, StreamError, standby_timeout};
use trunkline_placement::all_voters;
use trunkline_ports::NodeContext;
use trunkline_rpc::process::{align_timer, failure_timeout};
use trunkline_rpc::{Backoff, Peer, TrafficClass};
use trunkline_types::limits::{
    HEARTBEAT_INTERVAL, RECONNECT_BACKOFF_MAX, RECONNECT_BACKOFF_MIN, SESSION_BATCH_BYTES_MAX,
    STANDBY_INTERVAL,
};
use trunkline_types::{GroupId, NodeId};
use trunkline_wire::alias::AliasEncoder;
use trunkline_wire::internal::forwarded_report::Kind;
use trunkline_wire::internal::order_service::FORWARD_REPORTS;
use trunkline_wire::internal::{
    ForwardReportsRequest, ForwardReportsResponse, ForwardedReport, ForwardedRestart,
};

use crate::groups::clocks::{ClockExchange, Clocks};
use crate::routing::{OutgoingReport, ReportRouter, RestartRequest, ReturnPath};
use crate::voter::Voter;

/// A stream on standby sends this node's wall clock early if it has jumped by more than this many milliseconds.
const CLOCK_JUMP_MS: u128 = 100;

/// Maintains a link to every voter that shares an ordering group with this node, in either placement of the
/// cluster map. Runs until shutdown.
pub(crate) async fn maintain_all(voter: Voter) {
    let Voter { ctx, members, router, shutdown, .. } = &voter;
    let mut map = ctx.map.clone();
    loop {
        let current = map.borrow_and_update().clone();
        let mut peers = BTreeSet::new();
        for member in members.iter() {
            peers.extend(all_voters(&current, member.id()).iter().map(|node| node.id));
        }
        peers.remove(&ctx.identity.node);
        router.set_peers(&peers, |peer, queue| {
            let link = Link { ctx: ctx.clone(), router: router.clone(), clocks: voter.clocks.clone(), peer };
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
    clocks: Arc<Clocks>,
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
        let to = Peer::new(address, TrafficClass::Consensus);
        let mut exchange = ClockExchange::new(&self.clocks);
        let (now, clock) = (Instant::now(), exchange.reading());
        let hello = ForwardReportsRequest {
            hello: Some(self.ctx.envelope()),
            clock: Some(clock),
            ..ForwardReportsRequest::default()
        };
        let (outbound, inbound, welcome) = dialer.connect(&to, FORWARD_REPORTS, &hello).await?;
        // While a node is being replaced, its successor responds at the same address.
        let responder = NodeId(welcome.hello.unwrap_or_default().node);
        exchange.record(responder, welcome.clock);
        self.router.link_connected(self.peer, welcome.reachable_groups.into_iter().collect());
        let stream = ForwardingStream {
            link: self,
            outbound,
            aliases: AliasEncoder::default(),
            return_paths: BTreeMap::new(),
            active_since: Some(now),
            responder,
            exchange,
            sent_clock: (now, clock.wall_ms),
        };
        stream.run(inbound, outgoing).await
    }
}

/// An established forwarding stream.
struct ForwardingStream<'a> {
    link: &'a Link,
    outbound: Outbound<ForwardReportsRequest>,
    aliases: AliasEncoder,
    /// The return path for restart requests, by (group, store).
    return_paths: BTreeMap<(u16, NodeId), ReturnPath>,
    /// When the stream was opened or its last standby ended. `None` on standby.
    active_since: Option<Instant>,
    /// The node whose clock the responses carry.
    responder: NodeId,
    exchange: ClockExchange<'a>,
    /// When the last request was sent, and the wall clock that it carried.
    sent_clock: (Instant, u64),
}

impl ForwardingStream<'_> {
    async fn run(
        mut self,
        mut inbound: Inbound<ForwardReportsResponse>,
        outgoing: &mut mpsc::Receiver<OutgoingReport>,
    ) -> Result<(), StreamError> {
        let mut routes = self.link.router.routes();
        routes.mark_changed();
        loop {
            let mut frames = Vec::new();
            let active_since = self.active_since;
            let deadline = move |since: Instant| match active_since {
                Some(active_since) => since.max(active_since) + failure_timeout(),
                None => since + standby_timeout(),
            };
            tokio::select! {
                biased;
                Ok(()) = routes.changed() => if !self.update_standby() { continue },
                // The heartbeat comes early, because a peer that always has a response ready would starve it.
                () = self.outbound.heartbeat_due(), if active_since.is_some() => {}
                () = self.standby_heartbeat_due(), if active_since.is_none() => {}
                response = inbound.next_until(deadline) => {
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
            let (clock, standby) = (self.exchange.reading(), self.active_since.is_none());
            self.sent_clock = (Instant::now(), clock.wall_ms);
            self.outbound
                .send_owned(ForwardReportsRequest {
                    hello: None,
                    reports: frames,
                    clock: Some(clock),
                    standby,
                })
                .await?;
        }
    }

    /// Starts or ends the standby if the routes require it. Returns whether it did.
    fn update_standby(&mut self) -> bool {
        let is_needed = self.link.router.needs_link(self.link.peer);
        if is_needed == self.active_since.is_some() {
            return false;
        }
        self.active_since = is_needed.then(Instant::now);
        // A peer can fail unnoticed during a standby, so it must respond again before it becomes an intermediary.
        self.link.router.set_reachable_through(self.link.peer, BTreeSet::new());
        true
    }

    /// Resolves when nothing has been sent for [`STANDBY_INTERVAL`], or the wall clock has jumped.
    async fn standby_heartbeat_due(&self) {
        let (sent_at, sent_ms) = self.sent_clock;
        loop {
            let expected_ms = u128::from(sent_ms) + sent_at.elapsed().as_millis();
            let jump_ms = expected_ms.abs_diff(self.link.ctx.process.wall_clock_ms().into());
            if jump_ms > CLOCK_JUMP_MS || sent_at.elapsed() >= STANDBY_INTERVAL {
                return;
            }
            sleep_until(align_timer(Instant::now() + HEARTBEAT_INTERVAL)).await;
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
        self.exchange.record(self.responder, response.clock);
        if self.active_since.is_some() {
            self.link
                .router
                .set_reachable_through(self.link.peer, response.reachable_groups.into_iter().collect());
        }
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
