//! The start of a node: it follows the cluster map, waits for its role, and starts its service.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;
use trunkline_api::admin_v1::NodeReport;
use trunkline_cluster::Shutdown;
use trunkline_cluster::map_sync::MapPoller;
use trunkline_cluster::replaced::retirement;
use trunkline_ports::{Batching, NodeContext, Storage};
use trunkline_rpc::Router;
use trunkline_types::ClusterMap;

use crate::host::{Host, StartError};
use crate::map_cache::MapCache;
use crate::service::{self, Options};
use crate::status::{Getter, MapCommitted, NodeStatus, ServiceStatus};
use crate::{node_service, saved_map, stateless_nodes};

/// The start-up progress of a node.
#[derive(Clone, Debug)]
pub enum Stage {
    /// The node is waiting for a map or is starting its service.
    Starting,
    /// The node is new, and the cluster map does not assign it a role yet.
    Waiting,
    /// The service has started, or the node was retired before that.
    Started,
    /// The service cannot start.
    Failed(Arc<dyn Error + Send + Sync>),
}

/// One incarnation of a node. Its tasks end with the process of its context. Cheap to clone.
#[derive(Clone)]
pub struct Node {
    ctx: NodeContext,
    cache: Arc<MapCache>,
    storage: Option<Arc<dyn Storage>>,
    shutdown: Shutdown,
    status: Arc<NodeStatus>,
    routes: Router,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("ctx", &self.ctx).finish_non_exhaustive()
    }
}

impl Node {
    /// Creates a node without starting a task. `ctx.map` must watch `cache`.
    ///
    /// The node's status includes the `version` of the binary, and the values of its metrics that `stats` returns.
    pub fn new(
        ctx: NodeContext,
        cache: Arc<MapCache>,
        storage: Option<Arc<dyn Storage>>,
        version: String,
        stats: Getter<BTreeMap<String, f64>>,
    ) -> Self {
        assert!(ctx.map.same_channel(&cache.watch()), "the context must have the map of the cache");
        let shutdown = Shutdown::new();
        let status = Arc::new(NodeStatus::new(ctx.clone(), version, shutdown.clone()));
        let routes = node_service::router(ctx.clone(), cache.clone(), storage.clone(), status.clone(), stats);
        Self { ctx, cache, storage, shutdown, status, routes }
    }

    /// Follows the cluster map, and starts the service of the node's role as soon as the map allows it. Call it once.
    ///
    /// Returns the progress. The channel closes when the start has ended, or when the node is stopped before that.
    pub fn start(&self, options: Options, host: Arc<dyn Host>) -> watch::Receiver<Stage> {
        if let Some(seeds) = options.seeds.clone() {
            self.ctx.process.spawn("follow map", self.clone().follow_map(seeds));
        }
        let (node, (stage, progress)) = (self.clone(), watch::channel(Stage::Starting));
        self.ctx.process.spawn("start", async move {
            let outcome = node.start_service(options, host, &stage).await;
            stage.send_replace(outcome.map_or_else(|error| Stage::Failed(error.into()), |()| Stage::Started));
        });
        progress
    }

    /// Returns the node's context.
    pub fn ctx(&self) -> &NodeContext {
        &self.ctx
    }

    /// Returns the handlers of `NodeService`, which work before the service has started.
    pub fn routes(&self) -> Router {
        self.routes.clone()
    }

    /// Returns the signal that drains and stops the service.
    pub fn shutdown(&self) -> &Shutdown {
        &self.shutdown
    }

    /// Returns the node's status, without the values of its metrics.
    pub fn status(&self) -> NodeReport {
        self.status.report()
    }

    /// Returns whether the service has started, is ready, and is not draining.
    pub fn is_ready(&self) -> bool {
        self.status.is_ready()
    }

    /// Returns [`Self::is_ready`] as a check that does not keep the service in memory after the node has ended.
    pub fn weak_readiness(&self) -> Getter<bool> {
        let status = Arc::downgrade(&self.status);
        Arc::new(move || status.upgrade().is_some_and(|status| status.is_ready()))
    }

    /// Keeps the node's cluster map current. Never returns.
    async fn follow_map(self, seeds: Vec<String>) {
        let Self { ctx, cache, .. } = self;
        let poller = MapPoller {
            map: cache.watch(),
            network: ctx.network.clone(),
            process: ctx.process.clone(),
            datacenter: ctx.identity.datacenter.clone(),
            own_address: Some(ctx.identity.address.clone()),
            seeds,
            caller: Some(stateless_nodes::announcement(&ctx.identity)),
            supported: ctx.identity.supported,
        };
        saved_map::use_until_a_voter_responds(&poller, &cache).await;
        poller.run(cache.sink()).await;
    }

    async fn start_service(
        &self,
        options: Options,
        host: Arc<dyn Host>,
        stage: &watch::Sender<Stage>,
    ) -> Result<(), StartError> {
        if !self.wait_for_role(stage).await {
            return Ok(());
        }
        stage.send_replace(Stage::Starting);
        let (map, batching) = (self.ctx.map.clone(), self.ctx.batching.clone());
        self.ctx.process.spawn("round trip", follow_round_trip(map, batching));
        let follows_map = options.seeds.is_some();
        let ports = host.service_ports(self.ctx.clone(), self.storage.clone());
        let started = service::start(ports, options, self.shutdown.clone(), &host).await?;
        if let Some(committed) = started.map_committed.clone().filter(|_| follows_map) {
            self.ctx.process.spawn("committed map", sync_committed_map(self.cache.clone(), committed));
        }
        let status = ServiceStatus {
            report: started.service.status.clone(),
            ready: started.service.ready.clone(),
            map_committed: started.map_committed.clone(),
        };
        // The node must not report that it is ready before its handlers are served.
        host.serve(started)?;
        self.status.set_service(status);
        Ok(())
    }

    /// Waits until the map assigns this node a role. Returns false if the node stops first. Stops the node if it is
    /// retired before it has run.
    async fn wait_for_role(&self, stage: &watch::Sender<Stage>) -> bool {
        let mut map = self.cache.watch();
        let (me, role) = (self.ctx.identity.node, self.ctx.identity.role);
        let Ok(first) = map.wait_for(|map| map.version > 0).await.map(|map| map.clone()) else {
            return false;
        };
        if !first.should_run(me, role) {
            stage.send_replace(Stage::Waiting);
        }
        let is_settled = |map: &Arc<ClusterMap>| map.should_run(me, role) || retirement(map, me).is_some();
        let Ok(settled) = map.wait_for(is_settled).await.map(|map| map.clone()) else { return false };
        let Some(why) = retirement(&settled, me) else { return true };
        self.ctx.process.retire(&why);
        false
    }
}

/// Gives `batching` the shortest round trip between two datacenters of each version of `maps`.
async fn follow_round_trip(mut maps: watch::Receiver<Arc<ClusterMap>>, batching: Batching) {
    loop {
        let map = maps.borrow_and_update().clone();
        let mut round_trips = Vec::new();
        for (index, from) in map.datacenters.iter().enumerate() {
            round_trips
                .extend(map.datacenters[..index].iter().map(|to| map.round_trip(&from.name, &to.name)));
        }
        batching.set_round_trip(round_trips.into_iter().min().unwrap_or_default());
        if maps.changed().await.is_err() {
            return;
        }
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

#[cfg(test)]
mod tests {
    use trunkline_testkit::MapBuilder;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ticks_follow_the_shortest_round_trip_of_the_latest_map() {
        let batching = Batching::default();
        batching.set_dense_from(0);
        for (builder, interval_ms) in [
            (MapBuilder::three_datacenters(), 16),
            (MapBuilder::three_datacenters().round_trip("mci", "sea", 20), 8),
            (MapBuilder::with_datacenters(&["nyc"]), 0),
        ] {
            let (sender, maps) = watch::channel(Arc::new(MapBuilder::three_datacenters().build()));
            let change = async move { drop(sender.send_replace(Arc::new(builder.build()))) };
            tokio::join!(biased; follow_round_trip(maps, batching.clone()), change);
            assert_eq!(batching.interval().as_millis(), interval_ms);
        }
    }
}
