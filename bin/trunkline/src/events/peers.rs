//! Finds out which voters and stores a process cannot reach, and logs their loss and return.
//!
//! A healthy cluster makes no calls for this. A failed call or stream only makes its peer a *suspect*, because it can
//! have many causes. The monitor then checks the peer with calls of its own, until the peer responds.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use trunkline_admin::check_identity;
use trunkline_api::{Code, Status};
use trunkline_ports::NodeContext;
use trunkline_rpc::{CallOptions, Peer, RawMessage, RawStream, TrafficClass, Transport};
use trunkline_types::{ClusterMap, DatacenterName, MutexExt as _, Node};
use trunkline_wire::internal::{GetStatusRequest, node_service};

use super::outages::{Change, Check, Outages};
use super::{list, seconds};

/// The pause between two rounds of checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reachability of the voters and stores, as seen by the nodes that a process runs in one datacenter.
#[derive(Debug, Default)]
pub(crate) struct PeerMonitor {
    /// The addresses to check in the next round.
    suspects: Mutex<BTreeSet<Arc<str>>>,
    has_suspects: Notify,
    /// The node that holds the lock makes the checks. If it is stopped, the next one continues.
    outages: tokio::sync::Mutex<Outages>,
    unreachable: Family<[(&'static str, String); 1], Gauge>,
}

impl PeerMonitor {
    /// Wraps `transport`, so that its failures start checks.
    pub(crate) fn observe<T: Transport>(self: Arc<Self>, transport: T) -> impl Transport {
        ObservedTransport { monitor: self, transport }
    }

    /// Adds the gauge `peers_unreachable` to the registry of a node.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Voters and stores in `peer_datacenter` that this node's process cannot reach";
        registry.register("peers_unreachable", help, self.unreachable.clone());
    }

    /// Checks the suspects with the network of the node `ctx`, as long as that node runs.
    pub(super) async fn run(self: Arc<Self>, mut ctx: NodeContext) {
        if ctx.map.wait_for(|map| map.version > 0).await.is_err() {
            return;
        }
        let mut outages = self.outages.lock().await;
        loop {
            self.check_round(&ctx, &mut outages).await;
            sleep(CHECK_INTERVAL).await;
            if outages.is_empty() {
                self.has_suspects.notified().await;
            }
        }
    }

    async fn check_round(&self, ctx: &NodeContext, outages: &mut Outages) {
        let (map, began) = (ctx.map(), Instant::now());
        let suspects = std::mem::take(&mut *self.suspects.locked());
        let peers = expected_peers(&map);
        let (first, others): (Vec<&Node>, Vec<&Node>) = peers
            .iter()
            .copied()
            .partition(|peer| suspects.contains(peer.address.as_str()) || outages.is_failing(peer));
        let mut checks = check_all(ctx, &first).await;
        // A new failure may be part of a larger one, such as a network cut.
        if checks.iter().any(|(peer, result)| result.is_err() && !outages.is_failing(peer)) {
            checks.extend(check_all(ctx, &others).await);
        }
        let own = &ctx.identity.datacenter;
        for change in outages.update(began, own, &peers, checks) {
            log(own, change);
        }
        // This drops the gauges of removed datacenters.
        self.unreachable.clear();
        for datacenter in &map.datacenters {
            let count = peers
                .iter()
                .filter(|peer| peer.datacenter == datacenter.name && outages.is_unreachable(peer))
                .count();
            let labels = [("peer_datacenter", datacenter.name.0.clone())];
            self.unreachable.get_or_create(&labels).set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }

    fn suspect(&self, address: Arc<str>) {
        self.suspects.locked().insert(address);
        self.has_suspects.notify_one();
    }
}

/// Returns the nodes of `map`, except for those in a datacenter that is declared lost.
fn expected_peers(map: &ClusterMap) -> Vec<&Node> {
    let is_lost = |node: &Node| map.datacenter(&node.datacenter).is_some_and(|datacenter| datacenter.lost);
    map.nodes.iter().filter(|node| !is_lost(node)).collect()
}

async fn check_all<'a>(ctx: &NodeContext, peers: &[&'a Node]) -> Vec<Check<'a>> {
    let checks: Vec<_> = peers.iter().map(|peer| check(ctx, peer)).collect();
    peers.iter().copied().zip(join_all(checks).await).collect()
}

/// Fails with the cause if `node` does not respond within the failure timeout.
async fn check(ctx: &NodeContext, node: &Node) -> Result<(), String> {
    let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
    let options = CallOptions::until(Instant::now() + ctx.process.failure_timeout());
    match ctx
        .network
        .call(&peer, node_service::GET_STATUS, &GetStatusRequest { skip_stats: true }, options)
        .await
    {
        Ok(status) => check_identity(&status, node.id, &node.name),
        Err(error) if is_network_failure(&error) => Err(error.message().to_owned()),
        Err(_) => Ok(()),
    }
}

fn is_network_failure(error: &Status) -> bool {
    matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
}

fn log(own: &DatacenterName, change: Change<'_>) {
    match change {
        Change::PeerLost { peer, cause } => {
            tracing::warn!(peer_datacenter = %peer.datacenter, cause, "peer {} is unreachable", peer.name);
        }
        Change::PeerReturned { peer, after } => {
            let duration = seconds(after);
            tracing::info!(peer_datacenter = %peer.datacenter, %duration, "peer {} is reachable again", peer.name);
        }
        Change::DatacenterLost { datacenter, peers, cause } => {
            tracing::warn!(peers = %list(peers), cause, "datacenter {datacenter} is unreachable; it is down or cut off");
        }
        Change::DatacenterReturned { datacenter, after } => {
            tracing::info!(duration = %seconds(after), "datacenter {datacenter} is reachable again");
        }
        Change::CutOff { unreachable, cause } => {
            tracing::warn!(unreachable = %list(unreachable), cause, "datacenter {own} is cut off; this node reaches no other datacenter");
        }
    }
}

/// A transport that reports failed calls, and streams that end without any response, to a [`PeerMonitor`].
struct ObservedTransport<T> {
    monitor: Arc<PeerMonitor>,
    transport: T,
}

/// Makes the peer of a stream a suspect when it is dropped, unless the peer has responded. The owner of a stream times
/// out on a silent peer by dropping the stream, so the transport sees no error.
struct AwaitedResponse {
    monitor: Arc<PeerMonitor>,
    /// `None` once the peer has responded.
    address: Option<Arc<str>>,
}

impl AwaitedResponse {
    fn arrived(&mut self) {
        self.address = None;
    }
}

impl Drop for AwaitedResponse {
    fn drop(&mut self) {
        if let Some(address) = self.address.take() {
            self.monitor.suspect(address);
        }
    }
}

impl<T: Transport> Transport for ObservedTransport<T> {
    fn call(
        &self,
        to: &Peer,
        path: &'static str,
        request: RawMessage,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawMessage, Status>> {
        let (monitor, address) = (self.monitor.clone(), to.address.clone());
        Box::pin(self.transport.call(to, path, request, options).inspect_err(move |error| {
            if is_network_failure(error) {
                monitor.suspect(address);
            }
        }))
    }

    fn open(
        &self,
        to: &Peer,
        path: &'static str,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawStream, Status>> {
        let mut response =
            AwaitedResponse { monitor: self.monitor.clone(), address: Some(to.address.clone()) };
        let opening = self.transport.open(to, path, options);
        Box::pin(async move {
            let RawStream { sender, receiver, is_in_process } = opening.await?;
            let receiver = receiver.inspect_ok(move |_| response.arrived()).boxed();
            Ok(RawStream { sender, receiver, is_in_process })
        })
    }
}
