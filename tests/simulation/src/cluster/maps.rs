//! Distribution of cluster maps. As in production, nodes get new maps from the commits of group 0 and by
//! polling the message-id nodes.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use trunkline_ports::{CallOptions, Class, Host, Peer, Router};
use trunkline_runtime::Service;
use trunkline_types::ClusterMap;
use trunkline_wire::internal::{
    GetMapRequest, GetMapResponse, GetStatusRequest, GetStatusResponse, node_service,
};

const WAIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);

/// The newest cluster map on a node's disk. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct KnownMap {
    on_disk: Arc<Mutex<ClusterMap>>,
}

/// Stores newer maps and publishes them to a running node.
#[derive(Clone, Debug)]
pub(super) struct Learner {
    known: KnownMap,
    running: watch::Sender<Arc<ClusterMap>>,
}

impl KnownMap {
    pub(super) fn new(map: ClusterMap) -> Self {
        Self { on_disk: Arc::new(Mutex::new(map)) }
    }

    pub(super) fn get(&self) -> ClusterMap {
        self.on_disk.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn learner(&self, running: watch::Sender<Arc<ClusterMap>>) -> Learner {
        Learner { known: self.clone(), running }
    }
}

impl Learner {
    fn learn(&self, map: &ClusterMap) {
        let mut on_disk = self.known.on_disk.lock().unwrap_or_else(PoisonError::into_inner);
        if on_disk.version < map.version {
            *on_disk = map.clone();
            self.running.send_replace(Arc::new(map.clone()));
        }
    }

    /// Applies the maps that group 0 commits. Runs on the voters of that group.
    pub(super) async fn take(self, mut committed: watch::Receiver<Option<Arc<ClusterMap>>>) {
        loop {
            if let Some(map) = committed.borrow_and_update().clone() {
                self.learn(&map);
            }
            if committed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Long-polls a message-id node for new maps, and moves to the next node after an error.
    pub(super) async fn follow(self, host: Host, addresses: Vec<String>) {
        let mut turn = usize::try_from(host.identity.node.0 % 1_024).unwrap_or(0);
        loop {
            let address = addresses[turn % addresses.len()].as_str();
            let version_known = host.map().version;
            let request =
                GetMapRequest { version_known, wait_ms: u32::try_from(WAIT.as_millis()).unwrap_or(0) };
            let options = CallOptions::until(Instant::now() + 2 * WAIT);
            let peer = Peer::new(address, Class::Calls);
            match host.network.call(&peer, node_service::GET_MAP, &request, options).await {
                Ok(answer) => serde_json::from_slice(&answer.map).iter().for_each(|map| self.learn(map)),
                Err(_) => turn += 1,
            }
            sleep(PAUSE).await;
        }
    }
}

/// Returns a router that serves `GetMap`.
pub(super) fn router(host: &Host) -> Router {
    let host = host.clone();
    Router::new().unary(node_service::GET_MAP, move |_, request: GetMapRequest| {
        let mut known = host.map.clone();
        async move {
            let wait = Duration::from_millis(request.wait_ms.into());
            let _ = timeout(wait, known.wait_for(|map| map.version > request.version_known)).await;
            let map = known.borrow().clone();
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
