//! Distribution of cluster maps. As in production, nodes get new maps from the commits of group 0 and by
//! polling the message-id nodes.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::watch;
use trunkline_ports::{CallContext, NodeContext, Router};
use trunkline_runtime::Service;
use trunkline_runtime::map_sync::{MapPoller, serve_poll};
use trunkline_types::ClusterMap;
use trunkline_wire::internal::{GetMapRequest, GetStatusRequest, GetStatusResponse, node_service};

/// The newest cluster map on a node's disk. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct StoredMap {
    on_disk: Arc<Mutex<ClusterMap>>,
}

/// Stores newer maps and publishes them to a running node.
#[derive(Clone, Debug)]
pub(super) struct MapUpdater {
    stored: StoredMap,
    running: watch::Sender<Arc<ClusterMap>>,
}

impl StoredMap {
    pub(super) fn new(map: ClusterMap) -> Self {
        Self { on_disk: Arc::new(Mutex::new(map)) }
    }

    pub(super) fn get(&self) -> ClusterMap {
        self.on_disk.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn updater(&self, running: watch::Sender<Arc<ClusterMap>>) -> MapUpdater {
        MapUpdater { stored: self.clone(), running }
    }
}

impl MapUpdater {
    fn update(&self, map: &ClusterMap) {
        let mut on_disk = self.stored.on_disk.lock().unwrap_or_else(PoisonError::into_inner);
        if map.is_newer_than(on_disk.versions()) {
            *on_disk = map.clone();
            self.running.send_replace(Arc::new(map.clone()));
        }
    }

    /// Applies the maps that group 0 commits. Runs on the voters of that group.
    pub(super) async fn apply_committed(self, mut committed: watch::Receiver<Option<Arc<ClusterMap>>>) {
        loop {
            if let Some(map) = committed.borrow_and_update().clone() {
                self.update(&map);
            }
            if committed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Runs the production poller.
    pub(super) async fn poll(self, ctx: NodeContext, own_address: String, seeds: Vec<String>) {
        let NodeContext { map, network, process, .. } = ctx.clone();
        let datacenter = ctx.identity.datacenter.clone();
        let poller = MapPoller {
            map,
            network,
            process,
            datacenter,
            own_address: Some(own_address),
            seeds,
            caller: None,
        };
        let offer = |map| {
            self.update(&map);
            std::future::ready(Ok::<_, Infallible>(()))
        };
        poller.run(offer).await;
    }
}

/// Returns a router that serves `GetMap` for `service`.
pub(super) fn router(map: watch::Receiver<Arc<ClusterMap>>, service: &Service) -> Router {
    let ready = service.ready.clone();
    Router::new().unary(node_service::GET_MAP, move |context: CallContext, request: GetMapRequest| {
        let (map, ready) = (map.clone(), ready.clone());
        async move { Ok(serve_poll(map, &*ready, request, context.deadline).await) }
    })
}

/// Returns a router that serves `GetStatus` for `service`.
pub(super) fn status(service: &Service) -> Router {
    let (status, ready) = (service.status.clone(), service.ready.clone());
    Router::new().unary(node_service::GET_STATUS, move |_, _: GetStatusRequest| {
        let status = GetStatusResponse { ready: ready(), ..status() };
        async move { Ok(status) }
    })
}
