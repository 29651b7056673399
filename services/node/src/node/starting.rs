//! The start-up sequence of a node.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::watch;
use trunkline_ports::{Host, Identity, Network, Router, Traces};
use trunkline_runtime::{OsProcess, Shutdown};
use trunkline_storage::RocksStorage;
use trunkline_telemetry::Beginning;
use trunkline_transport::{Bound, Door, GrpcTransport, Listener, Routes};
use trunkline_types::{Boot, ClusterMap, NodeId, Standing};
use trunkline_wire::internal::GetStatusResponse;

use super::services::{Given, MapCommitted, Started};
use super::{Node, Plan, Running, Say, Stage, Surroundings, open};
use crate::follow_map::Follower;
use crate::front::{Parts, Ready};
use crate::known_map::KnownMap;
use crate::node_service;
use crate::refusal::{REFUSED, Refusal};
use crate::traced::traced;

/// How long peer streams have to close after the service has stopped.
pub(super) const STREAMS_END: Duration = Duration::from_millis(500);

pub(super) async fn start(
    plan: Plan,
    surroundings: &Surroundings,
    front: Option<Arc<Parts>>,
) -> Result<Node, Refusal> {
    let bound = Bound::to(&plan.listen).await?;
    let process = os_process(&plan, surroundings);
    let opened = open::open(&plan, surroundings, process.process()).await?;
    let (directory, storage) = opened.unzip();
    let (cluster, round_trips) = (&surroundings.cluster_name, surroundings.round_trips.clone());
    let known = KnownMap::open(&plan.name, directory.clone(), cluster, round_trips)?;
    if let Some(newest) = &surroundings.newest_map {
        known.offer((**newest).clone()).await?;
    }
    if let (Some(directory), map) = (&directory, known.get()) {
        not_replaced(&plan.name, directory.node(), &map)?;
    }
    let known = Arc::new(known);
    let host = host(&plan, surroundings, &process, directory.as_ref(), &known);
    let (shutdown, running) = (Shutdown::new(), Arc::new(Running::default()));

    let own =
        node_service::router(&host, &known, &surroundings.cluster_name, say(&host, &running, &shutdown));
    let routes = Routes::starting(own.clone());
    let healthy = {
        let (running, shutdown) = (running.clone(), shutdown.clone());
        Arc::new(move || running.is_ready(&shutdown))
    };
    let listener = Listener::serve(bound, Door::Internal, routes.clone(), healthy, &process.process());
    let (datacenter, neighbors) = (plan.datacenter.clone(), &surroundings.neighbors);
    let joined = neighbors.join(datacenter, &plan.advertise, routes.clone(), process.process());
    let follower = Follower {
        known: known.clone(),
        network: host.network.clone(),
        process: process.process(),
        datacenter: plan.datacenter.clone(),
        own: Some(plan.advertise.clone()),
        seeds: surroundings.seeds.clone(),
    };
    process.process().spawn("follow map", follower.follow());

    let (told, stage) = watch::channel(Stage::Starting);
    let start = Start {
        host: host.clone(),
        known,
        storage: storage.clone(),
        directory: directory.clone(),
        shutdown: shutdown.clone(),
        surroundings: surroundings.clone(),
        running: running.clone(),
        own,
        routes,
        front,
    };
    process.process().spawn("start", async move {
        let stage = match start.once_there_is_work(&told).await {
            Ok(()) => Stage::Started,
            Err(why) => Stage::Failed(why),
        };
        told.send_replace(stage);
    });
    let dropped = process.kill_on_drop();
    Ok(Node {
        host,
        process,
        _dropped: dropped,
        shutdown,
        listener,
        joined,
        storage,
        directory,
        running,
        stage,
        metrics: surroundings.metrics.clone(),
    })
}

fn os_process(plan: &Plan, surroundings: &Surroundings) -> OsProcess {
    let process = OsProcess::new(fail(plan.name.clone())).refusing(refuse(plan.name.clone()));
    process.with_failure_timeout(surroundings.options.timeouts.failure)
}

/// Fails if the map lists `node` as replaced. A replaced node can never rejoin.
fn not_replaced(name: &str, node: NodeId, map: &ClusterMap) -> Result<(), Refusal> {
    let Standing::Replaced(known) = map.standing(node) else { return Ok(()) };
    let (by, version) = (known.by, map.version);
    let why = format!("node {node} was replaced by {by}, as the cluster map of version {version} says");
    Err(Refusal::new(format!("{name}: {why}: empty its data directory to reuse it as a new node")))
}

/// Returns the handler for fatal errors, such as a failed fsync. It aborts the process.
fn fail(name: String) -> impl Fn(&str) + Send + Sync + 'static {
    move |why| {
        tracing::error!(node = name, why, "the process must not go on");
        std::process::abort();
    }
}

/// Returns the handler for unusable state, such as a rolled-back data directory. It exits instead of
/// aborting, because a core dump would not help.
fn refuse(name: String) -> impl Fn(&str) + Send + Sync + 'static {
    move |why| {
        tracing::error!(node = name, why, "the node is refused");
        // Skip the exit handlers: `std::process::exit` would destroy state that RocksDB's threads still use,
        // and they would abort.
        signal_hook::low_level::exit(REFUSED.into());
    }
}

fn host(
    plan: &Plan,
    surroundings: &Surroundings,
    process: &OsProcess,
    directory: Option<&trunkline_storage::Directory>,
    known: &KnownMap,
) -> Host {
    let process = process.process();
    // Stateless roles generate a new node ID on every start.
    let (node, boot) = match directory {
        Some(directory) => (directory.node(), directory.boot()),
        None => (NodeId(process.random().max(1)), Boot::default()),
    };
    let identity = Identity {
        node,
        boot,
        role: plan.role,
        datacenter: plan.datacenter.clone(),
        address: plan.advertise.clone(),
        name: plan.name.clone(),
    };
    let far = GrpcTransport::new(process.clone(), plan.datacenter.clone(), surroundings.wan.clone());
    let transport = surroundings.neighbors.transport(plan.datacenter.clone(), far);
    let traces =
        if surroundings.traced { trunkline_telemetry::traces(&plan.name) } else { Traces::default() };
    Host {
        identity: Arc::new(identity),
        process,
        network: Network::new(transport),
        traces,
        map: known.watch(),
    }
}

fn say(host: &Host, running: &Arc<Running>, shutdown: &Shutdown) -> Say<GetStatusResponse> {
    let (host, running, shutdown) = (host.clone(), running.clone(), shutdown.clone());
    Arc::new(move || running.status(&host.identity, host.map().version, &shutdown))
}

/// The background task that starts a node's service once the cluster map assigns the node a role.
struct Start {
    host: Host,
    known: Arc<KnownMap>,
    storage: Option<Arc<RocksStorage>>,
    directory: Option<trunkline_storage::Directory>,
    shutdown: Shutdown,
    surroundings: Surroundings,
    running: Arc<Running>,
    /// The NodeService routes, which are served even before the service starts.
    own: Router,
    routes: Routes,
    front: Option<Arc<Parts>>,
}

impl Start {
    /// Waits until the map assigns this node a role. Returns false if the node stops first, and fails if it
    /// was replaced.
    async fn work(&self, told: &watch::Sender<Stage>) -> Result<bool, Refusal> {
        let mut map = self.known.watch();
        let identity = &self.host.identity;
        let (me, role) = (identity.node, identity.role);
        let Ok(first) = map.wait_for(|map| map.version > 0).await.map(|map| map.clone()) else {
            return Ok(false);
        };
        if !first.has_work_for(me, role) {
            told.send_replace(Stage::Waiting);
            tracing::info!(node = identity.name, id = %me, "new node is waiting to be added to the cluster map");
        }
        let is_settled =
            |map: &Arc<ClusterMap>| map.has_work_for(me, role) || not_replaced("", me, map).is_err();
        let settled = map.wait_for(is_settled).await.map(|map| map.clone());
        let Ok(settled) = settled else { return Ok(false) };
        not_replaced(&identity.name, me, &settled).map(|()| true)
    }

    async fn once_there_is_work(self, told: &watch::Sender<Stage>) -> Result<(), Refusal> {
        if !self.work(told).await? {
            return Ok(());
        }
        told.send_replace(Stage::Starting);
        let name = self.host.identity.name.clone();
        let identity = &self.host.identity;
        let labels = [
            ("node".into(), name.clone().into()),
            ("role".into(), identity.role.as_str().into()),
            ("datacenter".into(), identity.datacenter.0.clone().into()),
        ];
        let mut registry = Registry::with_prefix_and_labels("trunkline", labels.into_iter());
        if let Some(storage) = &self.storage {
            storage.register(&mut registry);
        }
        let given = Given {
            host: &self.host,
            storage: self.storage.clone(),
            directory: self.directory.clone(),
            options: &self.surroundings.options,
            shutdown: &self.shutdown,
            registry: &mut registry,
        };
        let started = given.start().await.map_err(|why| why.of_node(&name))?;
        let Started { service, map_committed, board } = started;
        if let Some(board) = board {
            let datacenter = identity.datacenter.clone();
            self.surroundings.metrics.boards.put(name.clone(), datacenter, board);
        }
        self.surroundings.metrics.put(name, registry);
        if let Some(map_committed) = map_committed {
            let _ = self.running.map_committed.set(map_committed.clone());
            let taking = take(self.known.clone(), map_committed);
            self.host.process.spawn("committed map", taking);
        }
        let node = &self.host.identity.name;
        let traced = |router: Router, beginning| match self.surroundings.traced {
            true => traced(router, beginning, node),
            false => router,
        };
        self.routes.replace(self.own.merge(traced(service.internal, Beginning::Nowhere)));
        let _ = self.running.status.set(service.status);
        let _ = self.running.ready.set(service.ready.clone());
        *self.running.drained.lock().unwrap_or_else(PoisonError::into_inner) = Some(service.drained);
        if let Some(front) = self.front {
            let (running, shutdown) = (self.running.clone(), self.shutdown.clone());
            let ready = Ready(Arc::new(move || running.is_ready(&shutdown)));
            front.put(
                self.host.identity.role,
                traced(service.public, Beginning::Here),
                ready,
                &self.host.process,
            );
        }
        Ok(())
    }
}

/// Copies each map that group 0 commits into this node's cache.
async fn take(known: Arc<KnownMap>, mut committed: MapCommitted) {
    loop {
        let map = committed.borrow_and_update().clone();
        if let Some(map) = map
            && let Err(refusal) = known.offer((*map).clone()).await
        {
            tracing::error!(%refusal, "rejected the committed cluster map");
        }
        if committed.changed().await.is_err() {
            return;
        }
    }
}
