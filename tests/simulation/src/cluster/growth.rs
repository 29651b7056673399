//! Adds datacenters to a simulated cluster in the same way as an operator.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_ports::{CallOptions, Class, Peer};
use trunkline_types::{ClusterMap, Role};
use trunkline_wire::Status;
use trunkline_wire::internal::map_service::ADD_DATACENTERS;
use trunkline_wire::internal::{AddDatacentersRequest, AddDatacentersResponse};

use super::{Cluster, Disk, all_nodes};

const ANSWER_MAX: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_millis(500);

impl Cluster {
    /// Starts the nodes of `wanted` that the cluster does not have yet. They wait until a committed map
    /// includes them.
    pub fn begin_others(&mut self, wanted: &ClusterMap) {
        self.world.network.follow(wanted);
        for node in all_nodes(wanted) {
            if !self.nodes.contains_key(&node.name) {
                let name = node.name.clone();
                let disk = Disk::new(&self.world, &name, &ClusterMap::default());
                self.disks.insert(name.clone(), disk);
                self.nodes.insert(name.clone(), node);
                self.begin(&name);
            }
        }
    }

    /// Repeats the `AddDatacenters` request until the new datacenters of `wanted` are fully active and have
    /// caught up.
    pub async fn add_datacenters(&mut self, wanted: &ClusterMap) {
        loop {
            match self.ask_to_add(wanted).await {
                Ok(answer) if answer.done => break,
                Ok(_) => {}
                Err(status) => self.world.tell(format_args!("no datacenter is added yet: {status}")),
            }
            sleep(AGAIN).await;
        }
        self.world.tell("all datacenters count");
        self.map = ClusterMap { cluster: self.map.cluster, ..wanted.clone() };
    }

    async fn ask_to_add(&self, wanted: &ClusterMap) -> Result<AddDatacentersResponse, Status> {
        let map = serde_json::to_vec(wanted).expect("a map is plain data");
        let request = AddDatacentersRequest { cluster: self.map.cluster.0, map: map.into() };
        let voter = self.map.nodes_of(Role::MessageId).next().expect("there is one");
        let peer = Peer::new(voter.address.as_str(), Class::Calls);
        let network = self.world.network.network(&self.clients);
        let options = CallOptions::until(Instant::now() + ANSWER_MAX);
        network.call(&peer, ADD_DATACENTERS, &request, options).await
    }
}
