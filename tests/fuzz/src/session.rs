//! A simulated cluster with data in it, and the targets that call it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType, skip_field};
use prost::{DecodeError, Message as _};
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio::time::{Instant, sleep, timeout};
use trunkline_admin::AdminState;
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::{Code, Status};
use trunkline_node::{MapCache, Node};
use trunkline_rpc::{CallOptions, Network, Peer, Router, TrafficClass};
use trunkline_test_cluster::cluster::Cluster;
use trunkline_test_cluster::services::Options;
use trunkline_test_cluster::{History, World};
use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedNode, fixture};
use trunkline_transport::Wan;
use trunkline_types::{ClusterMap, GroupId, MutexExt as _, Role, checksum};
use trunkline_wire::internal::{RaftFrames, UploadRequest, raft_frame, raft_service, store_service};

use crate::disk::Disk;
use crate::input::Input;
use crate::samples::{Call, Samples};
use crate::schema::{Method, Tree};
use crate::tap::{Direction, Tap};
use crate::{http_api, workload};

/// The simulated time that a case waits for a call. A slower call continues during the next cases.
const WAIT: Duration = Duration::from_millis(15);
/// The deadline of every call.
pub(crate) const DEADLINE: Duration = Duration::from_millis(500);
/// Simulated time in which periodic work sees the effects of the cases.
const SETTLE: Duration = Duration::from_secs(2);

/// Parts of the reasons for which a node is meant to stop: a peer has shown that it is retired or has lost state.
const DELIBERATE_STOPS: [&str; 3] = ["was replaced by", "was removed", "rolled back"];

/// What was recorded from a healthy cluster.
pub(crate) struct Recording {
    pub(crate) samples: Samples,
    /// One disk of each role that has any.
    pub(crate) disks: Vec<Disk>,
    /// The entries that the ordering group committed, in order.
    pub(crate) ordering_entries: Vec<Vec<u8>>,
    /// The same for the position group.
    pub(crate) position_entries: Vec<Vec<u8>>,
}

pub(crate) static RECORDING: LazyLock<Recording> = LazyLock::new(|| runtime().block_on(record()));

/// Returns a deterministic runtime whose clock advances only when all tasks wait.
pub(crate) fn runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).rng_seed(RngSeed::from_bytes(b"fuzz"));
    builder.build().expect("a runtime without I/O")
}

/// Returns a small map that still has Raft majorities, and in its first datacenter two stores.
pub(crate) fn map() -> ClusterMap {
    let mut map = MapBuilder::with_datacenters(&["nyc", "mci", "sea"]).buckets(2).groups(1, 1).build();
    map.nodes.retain(|node| node.datacenter.0 == "nyc" || !node.name.ends_with("-2"));
    map
}

/// Returns options with which even the short workload produces Raft snapshots.
pub(crate) fn options() -> Options {
    let mut options = Options::default();
    (options.consensus.snapshot_entries, options.consensus.trailing_entries) = (12, 4);
    options
}

async fn record() -> Recording {
    let tap = Tap::default();
    tap.state().recorded = Some(Vec::new());
    let mut session = Session::start(tap.clone()).await;
    let healthy = tap.state().recorded.as_ref().map_or(0, Vec::len);
    let mut disks = Vec::new();
    for role in [Role::MessageStore, Role::MessageId, Role::SubscriptionPosition] {
        let node = fixture::node(role, &"nyc".into(), 1);
        disks.push(Disk::copy(session.cluster.disk(&node.name), node).await);
    }
    let mut calls = tap.state().recorded.clone().unwrap_or_default();

    // Voters that fall behind add samples of snapshot transfers.
    let voters = ["sea-message-id-1", "sea-subscription-position-1"];
    voters.into_iter().for_each(|name| session.cluster.crash(name));
    for round in 0..12 {
        session.canary(&format!("round-{round}")).await;
    }
    session.cluster.start_all().await;
    sleep(SETTLE).await;

    let mut samples = Samples::default();
    let later = tap.state().recorded.clone().unwrap_or_default().split_off(healthy);
    let used: BTreeSet<_> = calls.iter().map(|call| call.path).collect();
    // Later samples replace earlier ones, and those from the healthy cluster fit a new cluster best.
    calls.splice(..0, later.into_iter().filter(|call| !used.contains(call.path)));
    calls.splice(..0, workload::operator_calls(&map()).into_iter().chain(workload::change_calls(&map())));
    calls.iter_mut().filter(|call| call.path == store_service::UPLOAD.path()).for_each(shorten_upload);
    calls.iter().for_each(|call| samples.learn(call));
    samples.servers = tap.state().servers.clone();
    let ordering_entries = entries(&calls, GroupId::ordering(0));
    Recording { samples, disks, ordering_entries, position_entries: entries(&calls, GroupId::position(0)) }
}

/// Makes a recorded upload one of a single byte, because whole chunks are too large to be samples.
fn shorten_upload(call: &mut Call) {
    let first = UploadRequest::decode(&call.requests[0][..]).expect("a push server sent it");
    let chunk = UploadRequest { chunk: "x".into(), checksum: checksum(b"x"), ..UploadRequest::default() };
    let requests = [UploadRequest { bytes: 1, ..first }, chunk];
    call.requests = requests.map(|request| request.encode_to_vec().into()).into();
}

/// Returns the distinct entries of `group` that the recorded calls replicated.
fn entries(calls: &[Call], group: GroupId) -> Vec<Vec<u8>> {
    let exchanges = calls.iter().filter(|call| call.path == raft_service::EXCHANGE.path());
    let messages = exchanges.flat_map(|call| &call.requests).flat_map(|bytes| RaftFrames::decode(&bytes[..]));
    let mut entries = Vec::new();
    for frame in messages.flat_map(|message| message.frames) {
        if let Some(raft_frame::Body::Append(append)) = frame.body
            && GroupId::from_u32(frame.group) == Some(group)
        {
            // The first byte is Raft's own: the kind of the entry. Kind 3, a forwarded entry, then has an ID of 8 bytes.
            let content = |entry: &Bytes| entry[if entry[0] == 3 { 9 } else { 1 }..].to_vec();
            entries.extend(append.runs.iter().flat_map(|run| &run.entries).map(content));
        }
    }
    let mut seen = BTreeSet::new();
    entries.retain(|entry| seen.insert(entry.clone()));
    entries
}

/// Returns the handlers of `NodeService` and of the admin service, for a node that starts no service.
fn operator_routes(node: &SimulatedNode, cluster_name: &str) -> Router {
    let (ctx, map) = (node.ctx.clone(), node.ctx.map());
    let datacenter = ctx.identity.datacenter.clone();
    let links = map.datacenters.iter().map(|other| (datacenter.clone(), other.name.clone(), Duration::ZERO));
    let admin = trunkline_admin::router(AdminState {
        status_rounds: Default::default(),
        network: ctx.network.clone(),
        pauses: ctx.process.pauses(),
        map: ctx.map.clone(),
        nodes: Arc::new([]),
        wan: Some(Arc::new(Wan::new(links, None))),
        datacenter,
        supported: ctx.identity.supported,
        may_change_cluster: true,
        controls: None,
    });
    let cache = Arc::new(MapCache::publishing_to(node.map_sender(), &ctx.identity.name, cluster_name));
    Node::new(ctx, cache, None, String::new(), Arc::new(BTreeMap::new)).routes().merge(admin)
}

/// A running cluster.
pub(crate) struct Session {
    world: World,
    pub(crate) cluster: Cluster,
    tap: Tap,
    /// The nodes that serve NodeService and AdminService: one with the cluster map and one without.
    operators: Vec<SimulatedNode>,
    /// The methods of which a call was neither unimplemented nor rejected as invalid.
    accepted: Arc<Mutex<BTreeSet<&'static str>>>,
}

impl Session {
    pub(crate) async fn start(tap: Tap) -> Self {
        let random = Random::new(1);
        let network = SimulatedNetwork::new(&random);
        let world =
            World { seed: 1, random, network, history: History::default(), log_events: Default::default() };
        let map = map();
        let mut operators = Vec::new();
        for (node, known) in workload::operator_nodes().into_iter().zip([&map, &ClusterMap::default()]) {
            let node = SimulatedNode::start(&world.network, known, &node, 1);
            node.listen(tap.wrap_all(&node.ctx.identity, operator_routes(&node, &map.name)));
            operators.push(node);
        }
        let mut cluster = Cluster::new(&world, &map, Arc::new(tap.clone()), options());
        cluster.start_all().await;
        let clients = cluster.clients_everywhere();
        workload::populate(&clients[0], &clients[1]).await.expect("a healthy cluster accepts valid calls");
        Self { world, cluster, tap, operators, accepted: Arc::default() }
    }

    /// Makes one or two calls of the public API, or of the internal one.
    pub(crate) async fn call(&self, is_public: bool, input: &mut Input<'_>) {
        for _ in 0..=input.below(2) {
            let method = Method::choose(input, |method| method.is_public == is_public);
            self.call_method(method, input).await;
        }
    }

    pub(crate) async fn call_method(&self, method: &'static Method, input: &mut Input<'_>) {
        let map_version = self.tap.state().maps.iter().map(|map| map.borrow().version).max();
        let call = RECORDING.samples.call(method, map_version.unwrap_or(1), input);
        let (clients, accepted) = (self.cluster.clients(), self.accepted.clone());
        let (network, half_close) = (self.world.network.network(clients), input.below(2) == 0);
        let task = clients.process().spawn("case", async move {
            let code = send(&network, method, call, half_close)
                .await
                .map_or_else(|error| error.code(), |()| Code::Ok);
            if ![Code::Unimplemented, Code::InvalidArgument].contains(&code) {
                accepted.locked().insert(&method.path);
            }
        });
        let _ = timeout(WAIT, task.join()).await;
    }

    /// Makes one request of the HTTP API.
    pub(crate) async fn request(&self, input: &mut Input<'_>) {
        let Some(request) = http_api::request(input) else { return };
        let clients = self.cluster.clients();
        let task =
            clients.process().spawn("case", http_api::send(self.world.network.network(clients), request));
        let _ = timeout(WAIT, task.join()).await;
    }

    /// Edits the next request or response of one method between nodes, and makes a public call to cause traffic.
    pub(crate) async fn tamper(&self, input: &mut Input<'_>) {
        let samples = &RECORDING.samples;
        let method = Method::choose(input, |method| !method.is_public && samples.has_calls(method));
        let (direction, name) = match input.below(3) {
            0 => (Direction::Request, method.request),
            _ => (Direction::Response, method.response),
        };
        let choices = input.raw().to_vec();
        let edit = move |message: Bytes| {
            let Some(mut tree) = Tree::decode(name, &message) else { return message };
            let mut input = Input(&choices);
            for _ in 0..=input.below(3) {
                samples.edit(name, &mut tree, &mut input);
            }
            tree.encode().into()
        };
        self.tap.state().edits.insert((&method.path, direction), Box::new(edit));
        let public = Method::choose(input, |method| method.is_public);
        self.call_method(public, &mut Input(&[input.byte()])).await;
    }

    async fn canary(&self, topic: &str) {
        let clients = self.cluster.clients_everywhere();
        workload::canary(&clients[0], &clients[1], topic).await;
    }

    /// Returns whether every node runs.
    ///
    /// # Panics
    /// If a node has stopped, unless `peers_lie` and the node was meant to stop.
    pub(crate) fn is_whole(&self, peers_lie: bool) -> bool {
        let processes = self.cluster.names().filter_map(|name| self.cluster.process(name));
        let mut is_whole = true;
        for process in processes.chain(self.operators.iter().map(|node| &node.process)) {
            let Some(why) = process.exit_reason() else { continue };
            let is_deliberate = peers_lie && DELIBERATE_STOPS.iter().any(|part| why.contains(part));
            assert!(is_deliberate, "{} has stopped: {why}", process.name());
            is_whole = false;
        }
        is_whole
    }

    /// Checks that the cluster survives the delayed effects of the cases, and a restart of all nodes.
    pub(crate) async fn finish(&mut self, peers_lie: bool) {
        sleep(SETTLE).await;
        if !self.is_whole(peers_lie) {
            return;
        }
        if !peers_lie {
            self.canary("before-restart").await;
        }
        let names: Vec<_> = self.cluster.names().map(str::to_owned).collect();
        names.iter().for_each(|name| self.cluster.crash(name));
        names.iter().for_each(|name| self.cluster.start_node(name));
        sleep(SETTLE).await;
        if !peers_lie {
            self.canary("after-restart").await;
        }
        self.is_whole(peers_lie);
    }

    #[cfg(test)]
    pub(crate) fn accepted(&self) -> BTreeSet<&'static str> {
        self.accepted.locked().clone()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.world.network.end();
    }
}

/// Makes `call` and reads its responses until the deadline. `half_close` ends a stream after its last request.
pub(crate) async fn send(
    network: &Network,
    method: &'static Method,
    call: Call,
    half_close: bool,
) -> Result<(), Status> {
    if method.is_public {
        // In production, the listener makes this check.
        call.requests
            .iter()
            .try_for_each(|request| trunkline_api::entries::check(call.path, request).map(drop))?;
    }
    let (peer, options) =
        (Peer::new(call.address, TrafficClass::Calls), CallOptions::until(Instant::now() + DEADLINE));
    let mut requests = call.requests.into_iter().map(Encoded);
    if !method.is_stream {
        let request = requests.next().expect("a call has a request");
        return network.call(&peer, Unary::new(call.path), &request, options).await;
    }
    let (sender, mut receiver) = network.open::<_, ()>(&peer, Streaming::new(call.path), options).await?;
    for request in requests {
        let _ = sender.send(&request).await;
        sleep(Duration::from_millis(1)).await;
    }
    let _open = (!half_close).then_some(sender);
    while receiver.next().await?.is_some() {}
    Ok(())
}

/// A request that is sent as it is, even if it is malformed.
#[derive(Debug)]
struct Encoded(Bytes);

impl prost::Message for Encoded {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        buffer.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, tag, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
