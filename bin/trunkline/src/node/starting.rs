//! The start-up sequence of a node.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::watch;
use trunkline_ports::{Identity, Network, NodeContext, Router, Traces};
use trunkline_runtime::map_sync::MapPoller;
use trunkline_runtime::{OsProcess, Shutdown};
use trunkline_storage::RocksStorage;
use trunkline_telemetry::MissingParent;
use trunkline_transport::{BoundSocket, Listener, ListenerKind, Routes};
use trunkline_types::{ClusterMap, Incarnation, NodeId, NodeStatus};
use trunkline_wire::internal::GetStatusResponse;

use super::services::{MapCommitted, ServiceDeps, StartedService};
use super::{Environment, Getter, Node, NodeSpec, ServiceHooks, StartupStage, open};
use crate::client_listener::{ClientRoutes, ReadyCheck};
use crate::map_cache::MapCache;
use crate::node_service;
use crate::startup_error::{STARTUP_ERROR_EXIT_CODE, StartupError};
use crate::traced::traced;

/// How long peer streams have to close after the service has stopped.
pub(super) const STREAM_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn start(
    spec: NodeSpec,
    env: &Environment,
    client_routes: Option<Arc<ClientRoutes>>,
) -> Result<Node, StartupError> {
    let bound = BoundSocket::bind(&spec.listen).await?;
    let process = os_process(&spec, env);
    let opened = open::open(&spec, env, process.process()).await?;
    let (directory, storage) = opened.unzip();
    let (cluster, round_trips) = (&env.cluster_name, env.round_trips.clone());
    let cache = MapCache::open(&spec.name, directory.clone(), cluster, round_trips)?;
    if let Some(newest) = &env.newest_map {
        cache.offer((**newest).clone()).await?;
    }
    if let (Some(directory), map) = (&directory, cache.get()) {
        ensure_not_replaced(&spec.name, directory.node(), &map)?;
    }
    let cache = Arc::new(cache);
    let ctx = node_context(&spec, env, &process, directory.as_ref(), &cache);
    let (shutdown, hooks) = (Shutdown::new(), Arc::new(ServiceHooks::default()));

    let healthy = {
        let (hooks, shutdown) = (hooks.clone(), shutdown.clone());
        Arc::new(move || hooks.is_ready(&shutdown))
    };
    let node_routes = node_service::router(
        &ctx,
        &cache,
        &env.cluster_name,
        status_getter(&ctx, &hooks, &shutdown),
        healthy.clone(),
    );
    let routes = Routes::starting(node_routes.clone());
    let listener =
        Listener::serve(bound, ListenerKind::Internal, routes.clone(), healthy, &process.process());
    let (datacenter, in_process) = (spec.datacenter.clone(), &env.in_process);
    let joined = in_process.join(datacenter, &spec.advertise, routes.clone(), process.process());
    let poller = MapPoller {
        map: cache.watch(),
        network: ctx.network.clone(),
        process: process.process(),
        datacenter: spec.datacenter.clone(),
        own_address: Some(spec.advertise.clone()),
        seeds: env.seeds.clone(),
    };
    process.process().spawn("follow map", poller.run(cache.sink()));

    let (stage_tx, stage) = watch::channel(StartupStage::Starting);
    let start = ServiceStarter {
        ctx: ctx.clone(),
        cache,
        storage: storage.clone(),
        directory: directory.clone(),
        shutdown: shutdown.clone(),
        env: env.clone(),
        hooks: hooks.clone(),
        node_routes,
        routes,
        client_routes,
    };
    process.process().spawn("start", async move {
        let stage = match start.run(&stage_tx).await {
            Ok(()) => StartupStage::Started,
            Err(why) => StartupStage::Failed(why),
        };
        stage_tx.send_replace(stage);
    });
    let kill_on_drop = process.kill_on_drop();
    Ok(Node {
        ctx,
        process,
        _kill_on_drop: kill_on_drop,
        shutdown,
        listener,
        joined,
        storage,
        directory,
        hooks,
        stage,
        metrics: env.metrics.clone(),
    })
}

fn os_process(spec: &NodeSpec, env: &Environment) -> OsProcess {
    let process = OsProcess::new(abort_handler(spec.name.clone()))
        .with_refusal_handler(exit_handler(spec.name.clone()));
    process.with_failure_timeout(env.options.timeouts.failure)
}

/// Fails if the map lists `node` as replaced. A replaced node can never rejoin.
fn ensure_not_replaced(name: &str, node: NodeId, map: &ClusterMap) -> Result<(), StartupError> {
    let NodeStatus::Replaced(replacement) = map.node_status(node) else { return Ok(()) };
    let (by, version) = (replacement.by, map.version);
    let why = format!("node {node} was replaced by {by}, as the cluster map of version {version} says");
    Err(StartupError::new(format!("{name}: {why}: empty its data directory to reuse it as a new node")))
}

/// Returns the handler for fatal errors, such as a failed fsync. It aborts the process.
fn abort_handler(name: String) -> impl Fn(&str) + Send + Sync + 'static {
    move |why| {
        tracing::error!(node = name, why, "the process must not go on");
        std::process::abort();
    }
}

/// Returns the handler for unusable state, such as a rolled-back data directory. It exits instead of
/// aborting, because a core dump would not help.
fn exit_handler(name: String) -> impl Fn(&str) + Send + Sync + 'static {
    move |why| {
        tracing::error!(node = name, why, "the node is refused");
        // Skip the exit handlers: `std::process::exit` would destroy state that RocksDB's threads still use,
        // and they would abort.
        signal_hook::low_level::exit(STARTUP_ERROR_EXIT_CODE.into());
    }
}

fn node_context(
    spec: &NodeSpec,
    env: &Environment,
    process: &OsProcess,
    directory: Option<&trunkline_storage::Directory>,
    cache: &MapCache,
) -> NodeContext {
    let process = process.process();
    // Stateless roles generate a new node ID on every start.
    let (node, boot) = match directory {
        Some(directory) => (directory.node(), directory.incarnation()),
        None => (NodeId(process.random().max(1)), Incarnation::default()),
    };
    let identity = Identity {
        node,
        incarnation: boot,
        role: spec.role,
        datacenter: spec.datacenter.clone(),
        address: spec.advertise.clone(),
        name: spec.name.clone(),
    };
    let remote = env.grpc_transport(&process, &spec.datacenter);
    let transport = env.in_process.transport(spec.datacenter.clone(), remote);
    let traces = if env.traced { trunkline_telemetry::traces(&spec.name) } else { Traces::default() };
    NodeContext {
        identity: Arc::new(identity),
        process,
        network: Network::new(transport),
        traces,
        map: cache.watch(),
    }
}

fn status_getter(
    ctx: &NodeContext,
    hooks: &Arc<ServiceHooks>,
    shutdown: &Shutdown,
) -> Getter<GetStatusResponse> {
    let (ctx, hooks, shutdown) = (ctx.clone(), hooks.clone(), shutdown.clone());
    Arc::new(move || hooks.status(&ctx.identity, ctx.map().version, &shutdown))
}

/// The background task that starts a node's service once the cluster map assigns the node a role.
struct ServiceStarter {
    ctx: NodeContext,
    cache: Arc<MapCache>,
    storage: Option<Arc<RocksStorage>>,
    directory: Option<trunkline_storage::Directory>,
    shutdown: Shutdown,
    env: Environment,
    hooks: Arc<ServiceHooks>,
    /// The NodeService routes, which are served even before the service starts.
    node_routes: Router,
    routes: Routes,
    client_routes: Option<Arc<ClientRoutes>>,
}

impl ServiceStarter {
    /// Waits until the map assigns this node a role. Returns false if the node stops first, and fails if it
    /// was replaced.
    async fn wait_for_role(&self, stage_tx: &watch::Sender<StartupStage>) -> Result<bool, StartupError> {
        let mut map = self.cache.watch();
        let identity = &self.ctx.identity;
        let (me, role) = (identity.node, identity.role);
        let Ok(first) = map.wait_for(|map| map.version > 0).await.map(|map| map.clone()) else {
            return Ok(false);
        };
        if !first.should_run(me, role) {
            stage_tx.send_replace(StartupStage::Waiting);
            tracing::info!(node = identity.name, id = %me, "new node is waiting to be added to the cluster map");
        }
        let is_settled =
            |map: &Arc<ClusterMap>| map.should_run(me, role) || ensure_not_replaced("", me, map).is_err();
        let settled = map.wait_for(is_settled).await.map(|map| map.clone());
        let Ok(settled) = settled else { return Ok(false) };
        ensure_not_replaced(&identity.name, me, &settled).map(|()| true)
    }

    async fn run(self, stage_tx: &watch::Sender<StartupStage>) -> Result<(), StartupError> {
        if !self.wait_for_role(stage_tx).await? {
            return Ok(());
        }
        stage_tx.send_replace(StartupStage::Starting);
        let name = self.ctx.identity.name.clone();
        let identity = &self.ctx.identity;
        let labels = [
            ("node".into(), name.clone().into()),
            ("role".into(), identity.role.as_str().into()),
            ("datacenter".into(), identity.datacenter.0.clone().into()),
        ];
        let mut registry = Registry::with_prefix_and_labels("trunkline", labels.into_iter());
        if let Some(storage) = &self.storage {
            storage.register(&mut registry);
        }
        let deps = ServiceDeps {
            ctx: &self.ctx,
            storage: self.storage.clone(),
            directory: self.directory.clone(),
            options: &self.env.options,
            shutdown: &self.shutdown,
            registry: &mut registry,
        };
        let started = deps.start().await.map_err(|why| why.with_prefix(&name))?;
        let StartedService { service, map_committed, status_page } = started;
        if let Some(status_page) = status_page {
            let datacenter = identity.datacenter.clone();
            self.env.metrics.status_pages.put(name.clone(), datacenter, status_page);
        }
        self.env.metrics.put(name, registry);
        if let Some(map_committed) = map_committed {
            let _ = self.hooks.map_committed.set(map_committed.clone());
            let sync = sync_committed_map(self.cache.clone(), map_committed);
            self.ctx.process.spawn("committed map", sync);
        }
        let node = &self.ctx.identity.name;
        let traced = |router: Router, beginning| match self.env.traced {
            true => traced(router, beginning, node),
            false => router,
        };
        self.routes.replace(self.node_routes.merge(traced(service.internal, MissingParent::Ignore)));
        let _ = self.hooks.status.set(service.status);
        let _ = self.hooks.ready.set(service.ready.clone());
        *self.hooks.drained.lock().unwrap_or_else(PoisonError::into_inner) = Some(service.drained);
        if let Some(client_routes) = self.client_routes {
            let (hooks, shutdown) = (self.hooks.clone(), self.shutdown.clone());
            let ready = ReadyCheck(Arc::new(move || hooks.is_ready(&shutdown)));
            client_routes.register(
                self.ctx.identity.role,
                traced(service.public, MissingParent::StartTrace),
                ready,
                &self.ctx.process,
            );
        }
        Ok(())
    }
}

/// Copies each map that group 0 commits into this node's cache.
async fn sync_committed_map(cache: Arc<MapCache>, mut committed: MapCommitted) {
    loop {
        let map = committed.borrow_and_update().clone();
        if let Some(map) = map
            && let Err(refusal) = cache.offer((*map).clone()).await
        {
            tracing::error!(%refusal, "rejected the committed cluster map");
        }
        if committed.changed().await.is_err() {
            return;
        }
    }
}
