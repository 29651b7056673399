//! Distribution of cluster maps. As in production, nodes get new maps from the commits of group 0 and by
//! polling the message-id nodes.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use trunkline_ports::{CallOptions, NodeContext, Peer, Router, TrafficClass};
use trunkline_runtime::Service;
use trunkline_types::ClusterMap;
use trunkline_wire::internal::{
    GetMapRequest, GetMapResponse, GetStatusRequest, GetStatusResponse, node_service,
};

const LONG_POLL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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
        if on_disk.version < map.version {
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

    /// Long-polls a message-id node for new maps, and moves to the next node after an error.
    pub(super) async fn poll_voters(self, ctx: NodeContext, addresses: Vec<String>) {
        let mut turn = usize::try_from(ctx.identity.node.0 % 1_024).unwrap_or(0);
        loop {
            let address = addresses[turn % addresses.len()].as_str();
            let known_version = ctx.map().version;
            let request =
                GetMapRequest { known_version, wait_ms: u32::try_from(LONG_POLL.as_millis()).unwrap_or(0) };
            let options = CallOptions::until(Instant::now() + 2 * LONG_POLL);
            let peer = Peer::new(address, TrafficClass::Calls);
            match ctx.network.call(&peer, node_service::GET_MAP, &request, options).await {
                Ok(response) => serde_json::from_slice(&response.map).iter().for_each(|map| self.update(map)),
                Err(_) => turn += 1,
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns a router that serves `GetMap`.
pub(super) fn router(ctx: &NodeContext) -> Router {
    let ctx = ctx.clone();
    Router::new().unary(node_service::GET_MAP, move |_, request: GetMapRequest| {
        let mut maps = ctx.map.clone();
        async move {
            let wait = Duration::from_millis(request.wait_ms.into());
            let _ = timeout(wait, maps.wait_for(|map| map.version > request.known_version)).await;
            let map = maps.borrow().clone();
            let map = serde_json::to_vec(map.as_ref()).expect("a map is plain data");
            Ok(GetMapResponse { map: map.into() })
        }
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
