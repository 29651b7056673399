//! One running node: its identity, data directory and internal listener, and the service that starts once it
//! has a cluster map.

mod open;
mod services;
mod starting;

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use trunkline_ports::{Identity, NodeContext, Process};
use trunkline_runtime::{KillOnDrop, OsProcess, Shutdown};
use trunkline_storage::{Directory, RocksStorage, SharedMemory};
use trunkline_transport::{
    GrpcTransport, InProcessRegistration, InProcessTransport, Listener, Wan, WanDialer,
};
use trunkline_types::{ClusterMap, DatacenterName, Role};
use trunkline_wire::internal::GetStatusResponse;

use crate::client_listener::{ClientListener, ClientRoutes};
use crate::map_cache::RoundTrips;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::startup_error::StartupError;

/// The settings that are specific to one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeSpec {
    pub(crate) role: Role,
    pub(crate) datacenter: DatacenterName,
    /// The human-readable name, such as `nyc-store-1`.
    pub(crate) name: String,
    /// The address that the internal listener binds to.
    pub(crate) listen: String,
    /// The address at which other nodes reach the internal listener.
    pub(crate) advertise: String,
    /// The data directory. `None` for stateless roles.
    pub(crate) data: Option<std::path::PathBuf>,
}

/// The settings and resources that all nodes of a process share.
#[derive(Clone, Debug)]
pub(crate) struct Environment {
    pub(crate) cluster_name: String,
    pub(crate) seeds: Vec<String>,
    pub(crate) options: Arc<Options>,
    pub(crate) memory: SharedMemory,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) wan: Option<Arc<Wan>>,
    pub(crate) in_process: InProcessTransport,
    pub(crate) round_trips: Option<RoundTrips>,
    /// Whether calls create trace spans.
    pub(crate) traced: bool,
    /// The newest map that other nodes of this process have, used as the starting map.
    pub(crate) newest_map: Option<Arc<ClusterMap>>,
}

impl Environment {
    /// Returns a gRPC transport for a caller in `datacenter`. It passes through the emulated WAN, if there is one.
    pub(crate) fn grpc_transport(&self, process: &Process, datacenter: &DatacenterName) -> GrpcTransport {
        let Some(wan) = self.wan.clone() else { return GrpcTransport::new(process.clone()) };
        GrpcTransport::over(
            process.clone(),
            Arc::new(WanDialer::new(wan, datacenter.clone(), process.clone())),
        )
    }
}

/// The start-up progress of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartupStage {
    /// The node is waiting for a map or is starting its service.
    Starting,
    /// The node is new, and the cluster map does not assign it a role yet.
    Waiting,
    Started,
    Failed(StartupError),
}

/// A running node. End it with [`Node::stop`] or [`Node::kill`].
pub(crate) struct Node {
    ctx: NodeContext,
    process: OsProcess,
    /// Cancels the node's tasks if it is dropped, which happens when another node of the process fails to
    /// start.
    _kill_on_drop: KillOnDrop,
    shutdown: Shutdown,
    listener: Listener,
    joined: InProcessRegistration,
    storage: Option<Arc<RocksStorage>>,
    /// Keeps the data directory locked until the node ends.
    directory: Option<Directory>,
    hooks: Arc<ServiceHooks>,
    stage: watch::Receiver<StartupStage>,
    metrics: Arc<Metrics>,
}

/// A shared callback that returns a current value.
type Getter<T> = Arc<dyn Fn() -> T + Send + Sync>;

/// The callbacks and handles that the service provides once it has started.
#[derive(Default)]
struct ServiceHooks {
    status: OnceLock<Getter<GetStatusResponse>>,
    ready: OnceLock<Getter<bool>>,
    drained: Mutex<Option<BoxFuture<'static, ()>>>,
    map_committed: OnceLock<services::MapCommitted>,
}

impl ServiceHooks {
    fn is_ready(&self, shutdown: &Shutdown) -> bool {
        !shutdown.is_draining() && self.ready.get().is_some_and(|ready| ready())
    }

    fn map_committed(&self) -> u64 {
        let committed = self.map_committed.get().and_then(|map| map.borrow().clone());
        committed.map_or(0, |map| map.version)
    }

    fn status(&self, identity: &Identity, map_version: u64, shutdown: &Shutdown) -> GetStatusResponse {
        let service_status = self.status.get().map(|status| status()).unwrap_or_default();
        GetStatusResponse {
            name: identity.name.clone(),
            role: identity.role.as_str().to_owned(),
            datacenter: identity.datacenter.0.clone(),
            node: identity.node.0,
            incarnation_counter: identity.incarnation.counter,
            map_version,
            map_committed: self.map_committed(),
            ready: self.is_ready(shutdown),
            ..service_status
        }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("host", &self.ctx).finish_non_exhaustive()
    }
}

impl Node {
    pub(crate) fn identity(&self) -> &Identity {
        &self.ctx.identity
    }

    /// Returns the node's current cluster map.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.ctx.map()
    }

    /// Waits until the service has started, or until the node is waiting to be added to the cluster map.
    ///
    /// # Errors
    /// Fails if the service cannot start or the node was stopped.
    pub(crate) async fn started(&self) -> Result<(), StartupError> {
        let mut stage = self.stage.clone();
        let reached = stage.wait_for(|stage| *stage != StartupStage::Starting).await;
        match reached.map(|stage| stage.clone()) {
            Ok(StartupStage::Failed(why)) => Err(why),
            Ok(_) => Ok(()),
            Err(_) => Err(StartupError::new(format!("{} was stopped", self.identity().name))),
        }
    }

    /// Resolves with the error if the service fails to start. Otherwise never resolves.
    pub(crate) async fn failed(&self) -> StartupError {
        let mut stage = self.stage.clone();
        let has_failed = |stage: &StartupStage| matches!(stage, StartupStage::Failed(_));
        match stage.wait_for(has_failed).await.map(|stage| stage.clone()) {
            Ok(StartupStage::Failed(why)) => why,
            Ok(_) | Err(_) => std::future::pending().await,
        }
    }

    /// Returns whether the node is waiting to be added to the cluster map.
    pub(crate) fn is_waiting(&self) -> bool {
        *self.stage.borrow() == StartupStage::Waiting
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.hooks.is_ready(&self.shutdown)
    }

    /// Returns a readiness check that can outlive the node.
    pub(crate) fn readiness(&self) -> Getter<bool> {
        let (hooks, shutdown) = (self.hooks.clone(), self.shutdown.clone());
        Arc::new(move || hooks.is_ready(&shutdown))
    }

    /// Stops accepting work, and waits until `deadline` for work in flight. Idempotent.
    async fn drain(&self, deadline: Instant) {
        self.shutdown.drain();
        let drained = self.hooks.drained.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(drained) = drained
            && timeout_at(deadline, drained).await.is_err()
        {
            tracing::info!(node = self.identity().name, "drain timed out with work in flight");
        }
    }

    /// Drains until `deadline`, then stops the node.
    pub(crate) async fn stop(self, deadline: Instant) {
        self.drain(deadline).await;
        self.shutdown.stop();
        let Self { listener, joined, process, storage, directory, metrics, ctx, .. } = self;
        // The only remaining calls are peer streams, which will reconnect to other nodes.
        let streams_deadline = deadline.min(Instant::now() + starting::STREAM_CLOSE_TIMEOUT);
        tokio::join!(listener.drain(streams_deadline), joined.leave(streams_deadline));
        tear_down(&process, storage, directory, &metrics, &ctx.identity.name).await;
    }

    /// Stops the node abruptly, like `kill -9`, without draining or notifying peers.
    pub(crate) async fn kill(self) {
        let Self { listener, joined, process, storage, directory, metrics, ctx, .. } = self;
        drop((listener, joined));
        tear_down(&process, storage, directory, &metrics, &ctx.identity.name).await;
    }

    /// Opens the listener and the data directory. The service starts in the background as soon as there is a
    /// map.
    ///
    /// # Errors
    /// Fails if, for example, the port is taken or the data directory is in use, corrupt or of another
    /// version.
    pub(crate) async fn start(
        spec: NodeSpec,
        env: &Environment,
        client_routes: Option<Arc<ClientRoutes>>,
    ) -> Result<Self, StartupError> {
        let data = spec.data.clone();
        let started = starting::start(spec, env, client_routes).await;
        let node = started.map_err(|refusal| refusal.recorded_in(data.as_deref()))?;
        node.directory.iter().for_each(Directory::forget_damage);
        Ok(node)
    }
}

async fn tear_down(
    process: &OsProcess,
    storage: Option<Arc<RocksStorage>>,
    directory: Option<Directory>,
    metrics: &Metrics,
    name: &str,
) {
    process.kill().await;
    metrics.remove(name);
    if let Some(storage) = storage {
        open::run_blocking(move || storage.close()).await;
    }
    drop(directory);
}

/// Client-facing roles stop first, followed by the services that they depend on.
const STOP_ORDER: [&[Role]; 4] = [
    &[Role::Probe, Role::Push, Role::Pop],
    &[Role::MessageStore],
    &[Role::SubscriptionPosition],
    &[Role::MessageId],
];
/// How long clients have to disconnect after their calls have completed.
const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Stops the client listeners and the nodes, in reverse dependency order.
pub(crate) async fn stop_all(listeners: Vec<ClientListener>, nodes: Vec<Node>, deadline: Instant) {
    let public = nodes.iter().filter(|node| !node.identity().role.is_stateful());
    join_all(public.map(|node| node.drain(deadline))).await;
    let clients_deadline = deadline.min(Instant::now() + CLIENT_CLOSE_TIMEOUT);
    join_all(listeners.into_iter().map(|listener| listener.close(clients_deadline))).await;
    let mut remaining = nodes;
    for roles in STOP_ORDER {
        let (now, later): (Vec<Node>, Vec<Node>) =
            remaining.into_iter().partition(|node| roles.contains(&node.identity().role));
        remaining = later;
        join_all(now.into_iter().map(|node| node.stop(deadline))).await;
    }
}
