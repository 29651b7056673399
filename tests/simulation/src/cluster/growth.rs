//! Adds datacenters to a simulated cluster in the same way as an operator.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_ports::{CallOptions, Peer, TrafficClass};
use trunkline_types::{ClusterMap, Role};
use trunkline_wire::Status;
use trunkline_wire::internal::map_service::ADD_DATACENTERS;
use trunkline_wire::internal::{AddDatacentersRequest, AddDatacentersResponse};

use super::{Cluster, Disk, all_nodes};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Cluster {
    /// Starts the nodes of `wanted` that the cluster does not have yet. They wait until a committed map
    /// includes them.
    pub fn start_new_nodes(&mut self, wanted: &ClusterMap) {
        self.world.network.apply_map(wanted);
        for node in all_nodes(wanted) {
            if !self.nodes.contains_key(&node.name) {
                let name = node.name.clone();
                let disk = Disk::new(&self.world, &name, &ClusterMap::default());
                self.disks.insert(name.clone(), disk);
                self.nodes.insert(name.clone(), node);
                self.start_node(&name);
            }
        }
    }

    /// Repeats the `AddDatacenters` request until the new datacenters of `wanted` are fully active and have
    /// caught up.
    pub async fn add_datacenters(&mut self, wanted: &ClusterMap) {
        loop {
            match self.request_add_datacenters(wanted).await {
                Ok(response) if response.done => break,
                Ok(_) => {}
                Err(status) => {
                    self.world.log(format_args!("the datacenter has not been added yet: {status}"))
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.world.log("all datacenters are active");
        self.map = ClusterMap { cluster: self.map.cluster, ..wanted.clone() };
    }

    async fn request_add_datacenters(&self, wanted: &ClusterMap) -> Result<AddDatacentersResponse, Status> {
        let map = serde_json::to_vec(wanted).expect("a map is plain data");
        let request = AddDatacentersRequest { cluster: self.map.cluster.0, map: map.into() };
        let voter = self.map.nodes_of(Role::MessageId).next().expect("the map has a voter");
        let peer = Peer::new(voter.address.as_str(), TrafficClass::Calls);
        let network = self.world.network.network(&self.clients);
        let options = CallOptions::until(Instant::now() + CALL_TIMEOUT);
        network.call(&peer, ADD_DATACENTERS, &request, options).await
    }
}
