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
use trunkline_ports::{Host, Identity};
use trunkline_runtime::{KillOnDrop, OsProcess, Shutdown};
use trunkline_storage::{Directory, RocksStorage, SharedMemory};
use trunkline_transport::{Joined, Listener, Neighbors, Wan};
use trunkline_types::{ClusterMap, DatacenterName, Role};
use trunkline_wire::internal::GetStatusResponse;

use crate::front::{Front, Parts};
use crate::known_map::RoundTrips;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::refusal::Refusal;

/// The settings that are specific to one node.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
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
pub(crate) struct Surroundings {
    pub(crate) cluster_name: String,
    pub(crate) seeds: Vec<String>,
    pub(crate) options: Arc<Options>,
    pub(crate) memory: SharedMemory,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) wan: Option<Arc<Wan>>,
    pub(crate) neighbors: Neighbors,
    pub(crate) round_trips: Option<RoundTrips>,
    /// Whether calls create trace spans.
    pub(crate) traced: bool,
    /// The newest map that other nodes of this process have, used as the starting map.
    pub(crate) newest_map: Option<Arc<ClusterMap>>,
}

/// The start-up progress of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The node is waiting for a map or is starting its service.
    Starting,
    /// The node is new, and the cluster map does not assign it a role yet.
    Waiting,
    Started,
    Failed(Refusal),
}

/// A running node. End it with [`Node::stop`] or [`Node::kill`].
pub(crate) struct Node {
    host: Host,
    process: OsProcess,
    /// Cancels the node's tasks if it is dropped, which happens when another node of the process fails to
    /// start.
    _dropped: KillOnDrop,
    shutdown: Shutdown,
    listener: Listener,
    joined: Joined,
    storage: Option<Arc<RocksStorage>>,
    /// Keeps the data directory locked until the node ends.
    directory: Option<Directory>,
    running: Arc<Running>,
    stage: watch::Receiver<Stage>,
    metrics: Arc<Metrics>,
}

/// A shared callback that returns a current value.
type Say<T> = Arc<dyn Fn() -> T + Send + Sync>;

/// The callbacks and handles that the service provides once it has started.
#[derive(Default)]
struct Running {
    status: OnceLock<Say<GetStatusResponse>>,
    ready: OnceLock<Say<bool>>,
    drained: Mutex<Option<BoxFuture<'static, ()>>>,
    map_committed: OnceLock<services::MapCommitted>,
}

impl Running {
    fn is_ready(&self, shutdown: &Shutdown) -> bool {
        !shutdown.is_draining() && self.ready.get().is_some_and(|ready| ready())
    }

    fn map_committed(&self) -> u64 {
        let known = self.map_committed.get().and_then(|map| map.borrow().clone());
        known.map_or(0, |map| map.version)
    }

    fn status(&self, identity: &Identity, map_version: u64, shutdown: &Shutdown) -> GetStatusResponse {
        let said = self.status.get().map(|status| status()).unwrap_or_default();
        GetStatusResponse {
            name: identity.name.clone(),
            role: identity.role.as_str().to_owned(),
            datacenter: identity.datacenter.0.clone(),
            node: identity.node.0,
            boot_counter: identity.boot.counter,
            map_version,
            map_committed: self.map_committed(),
            ready: self.is_ready(shutdown),
            ..said
        }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("host", &self.host).finish_non_exhaustive()
    }
}

impl Node {
    pub(crate) fn identity(&self) -> &Identity {
        &self.host.identity
    }

    /// Returns the node's current cluster map.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.host.map()
    }

    /// Waits until the service has started, or until the node is waiting to be added to the cluster map.
    ///
    /// # Errors
    /// Fails if the service cannot start or the node was stopped.
    pub(crate) async fn started(&self) -> Result<(), Refusal> {
        let mut stage = self.stage.clone();
        let reached = stage.wait_for(|stage| *stage != Stage::Starting).await;
        match reached.map(|stage| stage.clone()) {
            Ok(Stage::Failed(why)) => Err(why),
            Ok(_) => Ok(()),
            Err(_) => Err(Refusal::new(format!("{} was stopped", self.identity().name))),
        }
    }

    /// Resolves with the error if the service fails to start. Otherwise never resolves.
    pub(crate) async fn failed(&self) -> Refusal {
        let mut stage = self.stage.clone();
        let has_failed = |stage: &Stage| matches!(stage, Stage::Failed(_));
        match stage.wait_for(has_failed).await.map(|stage| stage.clone()) {
            Ok(Stage::Failed(why)) => why,
            Ok(_) | Err(_) => std::future::pending().await,
        }
    }

    /// Returns whether the node is waiting to be added to the cluster map.
    pub(crate) fn is_waiting(&self) -> bool {
        *self.stage.borrow() == Stage::Waiting
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.running.is_ready(&self.shutdown)
    }

    /// Returns a readiness check that can outlive the node.
    pub(crate) fn readiness(&self) -> Say<bool> {
        let (running, shutdown) = (self.running.clone(), self.shutdown.clone());
        Arc::new(move || running.is_ready(&shutdown))
    }

    /// Stops accepting work, and waits until `deadline` for work in flight. Idempotent.
    async fn drain(&self, deadline: Instant) {
        self.shutdown.drain();
        let drained = self.running.drained.lock().unwrap_or_else(PoisonError::into_inner).take();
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
        let Self { listener, joined, process, storage, directory, metrics, host, .. } = self;
        // The only remaining calls are peer streams, which will reconnect to other nodes.
        let streams_end = deadline.min(Instant::now() + starting::STREAMS_END);
        tokio::join!(listener.drain(streams_end), joined.leave(streams_end));
        end(&process, storage, directory, &metrics, &host.identity.name).await;
    }

    /// Stops the node abruptly, like `kill -9`, without draining or notifying peers.
    pub(crate) async fn kill(self) {
        let Self { listener, joined, process, storage, directory, metrics, host, .. } = self;
        drop((listener, joined));
        end(&process, storage, directory, &metrics, &host.identity.name).await;
    }

    /// Opens the listener and the data directory. The service starts in the background as soon as there is a
    /// map.
    ///
    /// # Errors
    /// Fails if, for example, the port is taken or the data directory is in use, corrupt or of another
    /// version.
    pub(crate) async fn start(
        plan: Plan,
        surroundings: &Surroundings,
        front: Option<Arc<Parts>>,
    ) -> Result<Self, Refusal> {
        let data = plan.data.clone();
        let started = starting::start(plan, surroundings, front).await;
        let node = started.map_err(|refusal| refusal.recorded_in(data.as_deref()))?;
        node.directory.iter().for_each(Directory::forget_damage);
        Ok(node)
    }
}

async fn end(
    process: &OsProcess,
    storage: Option<Arc<RocksStorage>>,
    directory: Option<Directory>,
    metrics: &Metrics,
    name: &str,
) {
    process.kill().await;
    metrics.remove(name);
    if let Some(storage) = storage {
        open::in_background(move || storage.close()).await;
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
const CLIENTS_END: Duration = Duration::from_secs(1);

/// Stops the client listeners and the nodes, in reverse dependency order.
pub(crate) async fn stop_all(fronts: Vec<Front>, nodes: Vec<Node>, deadline: Instant) {
    let public = nodes.iter().filter(|node| !node.identity().role.is_stateful());
    join_all(public.map(|node| node.drain(deadline))).await;
    let clients_end = deadline.min(Instant::now() + CLIENTS_END);
    join_all(fronts.into_iter().map(|front| front.close(clients_end))).await;
    let mut left = nodes;
    for roles in STOP_ORDER {
        let (now, later): (Vec<Node>, Vec<Node>) =
            left.into_iter().partition(|node| roles.contains(&node.identity().role));
        left = later;
        join_all(now.into_iter().map(|node| node.stop(deadline))).await;
    }
}
