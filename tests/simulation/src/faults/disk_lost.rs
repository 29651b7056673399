//! Faults in which a node loses its disk or is restored from an old backup. The node is then replaced in the
//! same way as an operator would replace it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use trunkline_ports::{CallOptions, Peer, TrafficClass};
use trunkline_types::{ClusterMap, Node, NodeId, Role};
use trunkline_wire::Status;
use trunkline_wire::internal::map_service::REPLACE_NODE;
use trunkline_wire::internal::{
    GetMapRequest, ReplaceNodeRequest, ReplaceNodeResponse, StoreStatus, node_service,
};

use super::FaultKind;
use super::inject::Injector;
use crate::cluster::Backup;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time for network faults to heal and nodes to reconnect, so that a restored store can detect its rollback.
const ROLLBACK_DETECTION_TIMEOUT: Duration = Duration::from_secs(40);

impl Injector {
    pub(super) async fn disk_lost(&self) {
        let Some(_permit) = self.try_acquire_disk_loss() else { return };
        let have_quorum = self.plan.topology.can_lose_a_voter();
        let may_lose =
            |node: &Node| node.role == Role::MessageStore || (node.role.is_stateful() && have_quorum);
        let Some(name) = self.any_node(may_lose) else { return };
        let fault = self.record_start(FaultKind::DiskLost, [name.clone()], [], &name);
        self.take_down(&name);
        self.sleep_random(1, 4_000).await;
        self.replace_and_catch_up(&name).await;
        self.record_end(fault);
    }

    /// Restarts a store from a backup that is a few seconds old. The store exits as soon as it learns that it
    /// has lost data that it reported as durable.
    pub(super) async fn directory_restored(&self) {
        let Some(_permit) = self.try_acquire_disk_loss() else { return };
        let Some(name) = self.any_node(|node| node.role == Role::MessageStore) else { return };
        let fault = self.record_start(FaultKind::DirectoryRestored, [name.clone()], [], &name);
        self.busy().insert(name.clone());
        let backup = self.backup(&name);
        self.sleep_random(500, 6_000).await;
        self.take_down(&name);
        self.cluster().restore(&name, backup);
        self.disk_changed(&name);
        self.cluster().start_node(&name);
        let process = self.cluster().process(&name).cloned().expect("the node was just started");
        match timeout(ROLLBACK_DETECTION_TIMEOUT, process.ended()).await {
            Ok(reason) => {
                self.world.log(format_args!("{name} has ended: {reason}"));
                self.cluster().crash(&name);
                self.replace_and_catch_up(&name).await;
            }
            // The store had reported nothing since the backup.
            Err(_) => drop(self.busy().remove(&name)),
        }
        self.record_end(fault);
    }

    /// Copies a node's directory, in half of the cases while the node is stopped. Such a copy lacks a whole
    /// incarnation, so the node later repeats that incarnation's counter.
    pub(super) fn backup(&self, name: &str) -> Backup {
        let (mut cluster, is_stopped) = (self.cluster(), self.random.one_in(2));
        if is_stopped {
            cluster.crash(name);
        }
        let backup = cluster.backup(name);
        if is_stopped {
            cluster.start_node(name);
        }
        backup
    }

    /// Returns a permit to destroy a disk, or `None` if another disk is still being replaced. Losing two
    /// disks at once is not covered by the durability guarantee.
    pub(super) fn try_acquire_disk_loss(&self) -> Option<DiskLossPermit> {
        let is_free = !self.disk_is_lost.swap(true, Ordering::Relaxed);
        is_free.then(|| DiskLossPermit(self.disk_is_lost.clone()))
    }

    /// Replaces a stopped node with a new node that has an empty disk, and waits until it has caught up.
    pub(super) async fn replace_and_catch_up(&self, name: &str) {
        let new = self.replace_node(name).await;
        self.wait_for_catch_up(&new).await;
        self.busy().remove(name);
    }

    /// Replaces a stopped node, and waits only until the cluster map contains the new node.
    pub(super) async fn replace_node(&self, name: &str) -> Node {
        let old = self.cluster().node(name).id;
        let new = self.cluster().lose_disk(name);
        self.disk_changed(name);
        // The node stays marked as busy until it has caught up, because until then only the other replicas
        // have its data.
        self.cluster().start_node(name);
        self.replace(old, &new).await;
        self.rare.replaced(new.role);
        if let Some(store) = self.store_index(&new) {
            self.oracle.disks().mark_replaced(store, self.oracle.now());
        }
        new
    }

    fn disk_changed(&self, name: &str) {
        let (node, disk) = {
            let cluster = self.cluster();
            (cluster.node(name).clone(), cluster.disk(name).clone())
        };
        if let Some(store) = self.store_index(&node) {
            self.oracle.disks().replace(store, disk);
        }
    }

    /// Returns the oracle's (datacenter, store) index of `node`, or `None` if it is not a store.
    fn store_index(&self, node: &Node) -> Option<(usize, usize)> {
        self.oracle.with(|record| {
            let at = record.deployment.names.iter().position(|name| *name == node.datacenter.0)?;
            let number = record.deployment.stores[at].iter().position(|name| *name == node.name)?;
            Some((at, number))
        })
    }

    /// Repeats the `ReplaceNode` request until it is done, then fetches the new cluster map.
    async fn replace(&self, old: NodeId, new: &Node) {
        let mut attempt = 0;
        loop {
            attempt += 1;
            match self.request_replacement(old, new, attempt).await {
                Ok(response) if response.done => break,
                Ok(_) => {}
                Err(status) => self.world.log(format_args!("{} is not replaced yet: {status}", new.name)),
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.world.log(format_args!("{} has replaced the lost node", new.name));
        loop {
            attempt += 1;
            if let Ok(map) = self.fetch_map(attempt).await
                && map.node(new.id).is_some()
            {
                return self.cluster().set_map(map);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn voter(&self, attempt: usize) -> (Peer, trunkline_ports::Network, u64) {
        let cluster = self.cluster();
        let voters: Vec<&Node> = cluster.map().nodes_of(Role::MessageId).collect();
        let peer = Peer::new(voters[attempt % voters.len()].address.as_str(), TrafficClass::Calls);
        (peer, self.world.network.network(cluster.clients()), cluster.map().cluster.0)
    }

    async fn request_replacement(
        &self,
        old: NodeId,
        new: &Node,
        attempt: usize,
    ) -> Result<ReplaceNodeResponse, Status> {
        let (peer, network, cluster) = self.voter(attempt);
        let request = ReplaceNodeRequest {
            cluster,
            old: old.0,
            new: new.id.0,
            role: new.role.to_string(),
            datacenter: new.datacenter.to_string(),
            name: new.name.clone(),
            address: new.address.clone(),
        };
        let options = CallOptions::until(Instant::now() + CALL_TIMEOUT);
        network.call(&peer, REPLACE_NODE, &request, options).await
    }

    async fn fetch_map(&self, attempt: usize) -> Result<ClusterMap, Status> {
        let (peer, network, _) = self.voter(attempt);
        let options = CallOptions::until(Instant::now() + CALL_TIMEOUT);
        let response = network.call(&peer, node_service::GET_MAP, &GetMapRequest::default(), options).await?;
        serde_json::from_slice(&response.map).map_err(|error| Status::internal(error.to_string()))
    }

    /// Waits until a new store has copied its data. A new voter has already caught up when it is promoted.
    pub(super) async fn wait_for_catch_up(&self, new: &Node) {
        if new.role != Role::MessageStore {
            return;
        }
        let is_complete = |store: StoreStatus| {
            store.topics >= self.plan.topics as u64 && store.logs_incomplete + store.indexes_copying == 0
        };
        while !self.cluster().store_status(&new.name).is_some_and(is_complete) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// A guard that prevents further disk losses until it is dropped.
pub(super) struct DiskLossPermit(Arc<AtomicBool>);

impl Drop for DiskLossPermit {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
