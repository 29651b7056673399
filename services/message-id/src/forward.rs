//! The server side of report forwarding: receives stores' reports from other voters, for groups that this
//! voter leads or whose leader it reaches directly.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{Receiver, Responder};
use trunkline_types::limits::{HEARTBEAT_INTERVAL, STREAM_QUEUE_MAX};
use trunkline_types::{Incarnation, NodeId, Role};
use trunkline_wire::Status;
use trunkline_wire::alias::AliasDecoder;
use trunkline_wire::internal::{
    ForwardReportsRequest, ForwardReportsResponse, ForwardedReport, ForwardedRestart, StoreDisconnected,
    forwarded_report::Kind,
};
use trunkline_wire::status::{self, reason};

use crate::route::{Route, Routes, reachable_groups};
use crate::voter::Voter;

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

/// Serves the forwarding stream of one voter.
pub(crate) async fn serve(
    voter: Arc<Voter>,
    mut requests: Receiver<ForwardReportsRequest>,
    responses: Responder<ForwardReportsResponse>,
) -> Result<(), Status> {
    let first =
        timeout_at(Instant::now() + failure_timeout(), requests.next()).await.map_err(|_| timed_out())??;
    let ForwardReportsRequest { hello, clock_ms, .. } = first.unwrap_or_default();
    voter.ctx.check_envelope(hello.as_ref())?;
    let peer = NodeId(hello.unwrap_or_default().node);
    voter.check_role(peer, Role::MessageId)?;
    voter.clocks.record(peer, clock_ms);
    let hello = ForwardReportsResponse {
        hello: Some(voter.ctx.envelope()),
        restarts: Vec::new(),
        reachable_groups: reachable_groups(&voter),
    };
    responses.send(&hello).await.map_err(|_| timed_out())?;
    let (path, restarts) = voter.new_path();
    let upstream = UpstreamStores { voter: voter.clone(), path, stores: BTreeMap::new() };
    let routes = voter.routes.borrow().clone();
    InboundStream { voter, peer, upstream, restarts, responses, routes }.run(requests).await
}

/// The state of an incoming forwarding stream.
struct InboundStream {
    voter: Arc<Voter>,
    peer: NodeId,
    upstream: UpstreamStores,
    restarts: mpsc::Receiver<RestartRequest>,
    responses: Responder<ForwardReportsResponse>,
    routes: Routes,
}

impl InboundStream {
    async fn run(mut self, mut requests: Receiver<ForwardReportsRequest>) -> Result<(), Status> {
        let mut changes = self.voter.routes.subscribe();
        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut idle_deadline = Instant::now() + failure_timeout();
        let shutdown = self.voter.shutdown.clone();
        let mut aliases = AliasDecoder::default();
        loop {
            let mut restarts = Vec::new();
            tokio::select! {
                biased;
                () = shutdown.stopped() => return Err(status::unavailable(reason::DRAINING, "the voter is shutting down")),
                _ = changes.changed() => {
                    restarts = self.routes_changed(&changes.borrow_and_update().clone());
                }
                Some(restart) = self.restarts.recv() => restarts.push(encode_restart(restart)),
                _ = heartbeat.tick() => {}
                // This branch comes last, except for the timeout, because it may always be ready.
                request = requests.next() => {
                    let Some(request) = request? else { return Ok(()) };
                    idle_deadline = Instant::now() + failure_timeout();
                    self.voter.clocks.record(self.peer, request.clock_ms);
                    for mut frame in request.reports {
                        aliases.decode_frame(&mut frame)?;
                        self.upstream.forward(frame);
                    }
                    continue;
                }
                () = tokio::time::sleep_until(idle_deadline) => return Err(timed_out()),
            }
            let response = ForwardReportsResponse {
                hello: None,
                restarts,
                reachable_groups: reachable_groups(&self.voter),
            };
            let sent = timeout_at(Instant::now() + failure_timeout(), self.responses.send(&response)).await;
            sent.map_err(|_| timed_out())?.map_err(|_| timed_out())?;
        }
    }

    /// Stores the new routes, and returns a restart request for each group whose route has changed, because
    /// reports sent over the old route may be lost.
    fn routes_changed(&mut self, current: &Routes) -> Vec<ForwardedRestart> {
        let before = std::mem::replace(&mut self.routes, current.clone());
        let is_new = |(group, route): &(&u16, &Route)| {
            requires_restart(before.get(group).copied().unwrap_or_default(), **route)
                && self.upstream.has_group(**group)
        };
        current
            .iter()
            .filter(is_new)
            .map(|(&group, _)| encode_restart(RestartRequest { group, store: NodeId(0) }))
            .collect()
    }
}

fn encode_restart(RestartRequest { group, store }: RestartRequest) -> ForwardedRestart {
    ForwardedRestart { group: trunkline_types::GroupId::ordering(group).to_u32(), store: store.0 }
}

fn timed_out() -> Status {
    status::unavailable(reason::UNREACHABLE, "the report forwarding stream timed out")
}

/// The stores whose reports arrive over one stream. Dropping it notifies the leaders that these report
/// sessions have ended.
struct UpstreamStores {
    voter: Arc<Voter>,
    path: ReturnPath,
    /// The latest report session of each (group, store).
    stores: BTreeMap<(u16, NodeId), ReportSession>,
}

#[derive(Clone, Copy)]
struct ReportSession {
    incarnation: Incarnation,
    session: u64,
    hops: u32,
}

impl UpstreamStores {
    fn has_group(&self, group: u16) -> bool {
        self.stores.range((group, NodeId(0))..=(group, NodeId(u64::MAX))).next().is_some()
    }

    fn forward(&mut self, frame: ForwardedReport) {
        let Some(member) = group_of(&frame).and_then(|group| self.voter.member_packed(group).ok()).cloned()
        else {
            return;
        };
        let key = (member.number, NodeId(frame.store));
        match frame.kind.as_ref() {
            Some(Kind::Report(report)) => {
                let incarnation = frame.incarnation.map(Incarnation::from).unwrap_or_default();
                self.stores
                    .insert(key, ReportSession { incarnation, session: report.session, hops: frame.hops });
            }
            Some(Kind::Disconnected(_)) => drop(self.stores.remove(&key)),
            Some(Kind::Progress(_) | Kind::Digest(_)) | None => {}
        }
        self.voter.forward(&member, RoutedReport { path: self.path.clone(), frame });
    }
}

impl Drop for UpstreamStores {
    fn drop(&mut self) {
        for ((group, store), session) in std::mem::take(&mut self.stores) {
            let Some(member) = self.voter.members.get(&group) else { continue };
            let frame = session_ended_frame(
                member.id().to_u32(),
                store,
                session.incarnation,
                session.session,
                session.hops,
            );
            self.voter.forward(member, RoutedReport { path: self.path.clone(), frame });
        }
    }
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

/// Returns whether the route has changed to a usable one, so that reports must be sent again from the start.
pub(crate) fn requires_restart(before: Route, current: Route) -> bool {
    before != current && current.next.is_some()
}
