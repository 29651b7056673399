//! The client side of the report forwarding stream to another voter. It sends stores' reports and receives
//! restart requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, Peer, Receiver, Sender, TrafficClass};
use trunkline_runtime::Backoff;
use trunkline_types::limits::{
    FORWARD_QUEUE_MAX, HEARTBEAT_INTERVAL, RECONNECT_BACKOFF_MAX, RECONNECT_BACKOFF_MIN,
    SESSION_BATCH_BYTES_MAX,
};
use trunkline_types::{ClusterMap, GroupId, NodeId};
use trunkline_wire::Message as _;
use trunkline_wire::alias::AliasEncoder;
use trunkline_wire::internal::order_service::FORWARD_REPORTS;
use trunkline_wire::internal::{
    Envelope, ForwardReportsRequest, ForwardReportsResponse, ForwardedReport, ForwardedRestart,
    forwarded_report::Kind,
};

use crate::forward::{RestartRequest, ReturnPath, RoutedReport};
use crate::route::NextHop;
use crate::voter::Voter;

/// A stream that has lasted this long resets the reconnection backoff.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// A report that is queued for a forwarding stream, with the number of its ordering group.
#[derive(Debug)]
pub(crate) struct OutgoingReport {
    pub(crate) group: u16,
    pub(crate) report: RoutedReport,
}

/// The state of the forwarding stream to one voter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkState {
    pub(crate) is_up: bool,
    /// Number of connections so far. A change means that reports may have been lost.
    pub(crate) epoch: u64,
    /// The groups (packed IDs) that the peer leads or whose leader it reaches directly.
    pub(crate) reachable_groups: BTreeSet<u32>,
}

/// The state of each forwarding stream, by peer.
pub(crate) type LinkStates = BTreeMap<NodeId, LinkState>;

/// Maintains a stream to every voter that shares a group with this node, in the current cluster map or once
/// the pending map change completes.
pub(crate) async fn maintain_all(voter: Arc<Voter>) {
    let mut map = voter.ctx.map.clone();
    loop {
        let desired = peers(&voter, &map.borrow_and_update().clone());
        voter.outgoing.send_modify(|outgoing| {
            outgoing.retain(|peer, _| desired.contains(peer));
            for peer in desired {
                outgoing.entry(peer).or_insert_with(|| {
                    let (sender, queue) = mpsc::channel(FORWARD_QUEUE_MAX);
                    voter.ctx.process.spawn("relay", maintain(voter.clone(), peer, queue));
                    sender
                });
            }
        });
        tokio::select! {
            biased;
            () = voter.shutdown.stopped() => return,
            changed = map.changed() => if changed.is_err() { return },
        }
    }
}

fn peers(voter: &Voter, map: &ClusterMap) -> BTreeSet<NodeId> {
    let groups = || voter.members.values().map(|member| member.id());
    let voters = |map: &ClusterMap| -> Vec<NodeId> {
        groups().flat_map(|group| trunkline_placement::voters(map, group)).map(|node| node.id).collect()
    };
    let all = voters(map).into_iter().chain(voters(&map.target()));
    all.filter(|node| *node != voter.ctx.identity.node).collect()
}

/// Keeps the stream to `peer` connected until shutdown, or until the sender of `outgoing` is dropped.
async fn maintain(voter: Arc<Voter>, peer: NodeId, mut outgoing: mpsc::Receiver<OutgoingReport>) {
    let mut backoff = Backoff::new(RECONNECT_BACKOFF_MIN, RECONNECT_BACKOFF_MAX);
    while !outgoing.is_closed() {
        let started_at = Instant::now();
        tokio::select! {
            biased;
            () = voter.shutdown.stopped() => return,
            () = run_connection(&voter, peer, &mut outgoing) => {}
        }
        voter.links.send_if_modified(|links| {
            let link = links.entry(peer).or_default();
            let was_up = std::mem::replace(&mut link.is_up, false);
            link.reachable_groups.clear();
            was_up
        });
        while outgoing.try_recv().is_ok() {
            voter.metrics.reports_dropped.inc();
        }
        if started_at.elapsed() > STABLE_AFTER {
            backoff.reset();
        }
        tokio::select! {
            biased;
            () = voter.shutdown.stopped() => return,
            () = backoff.wait(&voter.ctx.process) => {}
        }
    }
    voter.links.send_modify(|links| drop(links.remove(&peer)));
}

/// Connects to `peer` and runs the stream until it fails.
async fn run_connection(voter: &Arc<Voter>, peer: NodeId, outgoing: &mut mpsc::Receiver<OutgoingReport>) {
    let Some(address) = voter.ctx.map().member(peer).map(|node| node.address.clone()) else { return };
    let deadline = Instant::now() + failure_timeout();
    let to = Peer::new(address, TrafficClass::Calls);
    let opening = voter.ctx.network.open(&to, FORWARD_REPORTS, CallOptions::default());
    let Ok(Ok((sender, mut receiver))) = timeout_at(deadline, opening).await else { return };
    let hello = request(voter, Some(voter.ctx.envelope()), Vec::new());
    let welcomed = async {
        sender.send(&hello).await.ok()?;
        receiver.next().await.ok()?
    };
    let Ok(Some(welcome)) = timeout_at(deadline, welcomed).await else { return };
    voter.links.send_modify(|links| {
        let link = links.entry(peer).or_default();
        link.is_up = true;
        link.epoch += 1;
        link.reachable_groups = welcome.reachable_groups.iter().copied().collect();
    });
    let (aliases, return_paths) = (AliasEncoder::default(), BTreeMap::new());
    ForwardingStream { voter, peer, sender, aliases, return_paths }.run(receiver, outgoing).await;
}

/// Builds a request. Every request carries this node's wall clock, and at least one is sent per heartbeat
/// interval.
fn request(voter: &Voter, hello: Option<Envelope>, frames: Vec<ForwardedReport>) -> ForwardReportsRequest {
    ForwardReportsRequest { hello, reports: frames, clock_ms: voter.ctx.process.wall_clock_ms() }
}

/// An established forwarding stream.
struct ForwardingStream<'a> {
    voter: &'a Arc<Voter>,
    peer: NodeId,
    sender: Sender<ForwardReportsRequest>,
    aliases: AliasEncoder,
    /// The return path for restart requests, by (group, store).
    return_paths: BTreeMap<(u16, NodeId), ReturnPath>,
}

impl ForwardingStream<'_> {
    async fn run(
        mut self,
        mut receiver: Receiver<ForwardReportsResponse>,
        outgoing: &mut mpsc::Receiver<OutgoingReport>,
    ) {
        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut idle_deadline = Instant::now() + failure_timeout();
        loop {
            let mut frames = Vec::new();
            tokio::select! {
                biased;
                // The heartbeat comes first, because the other branches may always be ready and would starve
                // it.
                _ = heartbeat.tick() => {}
                response = receiver.next() => {
                    let Ok(Some(response)) = response else { return };
                    idle_deadline = Instant::now() + failure_timeout();
                    self.on_response(response);
                    continue;
                }
                first = outgoing.recv() => {
                    let Some(first) = first else { return };
                    // Yield, so that other ready tasks can add their reports to this message.
                    tokio::task::yield_now().await;
                    self.fill_batch(first, outgoing, &mut frames);
                }
                () = tokio::time::sleep_until(idle_deadline) => return,
            }
            let request = request(self.voter, None, frames);
            let sent = timeout_at(Instant::now() + failure_timeout(), self.sender.send(&request)).await;
            if !matches!(sent, Ok(Ok(()))) {
                return;
            }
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
        let reachable_groups: BTreeSet<u32> = response.reachable_groups.into_iter().collect();
        self.voter.links.send_if_modified(|links| {
            let link = links.entry(self.peer).or_default();
            let changed = link.reachable_groups != reachable_groups;
            link.reachable_groups = reachable_groups;
            changed
        });
        response.restarts.into_iter().for_each(|restart| self.restart(&restart));
    }

    /// Passes a restart request back towards the affected stores, if the group's reports are still routed
    /// over this stream.
    fn restart(&self, restart: &ForwardedRestart) {
        let Some(GroupId { number: group, .. }) = GroupId::from_u32(restart.group) else { return };
        let routes = self.voter.routes.borrow();
        if routes.get(&group).is_none_or(|route| route.next != Some(NextHop::Link(self.peer))) {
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
