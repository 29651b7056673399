//! The input of a script, and the steps that scripts share.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_rpc::{CallOptions, Network, Peer, TrafficClass};
use trunkline_testkit::{Client, MapBuilder, eventually};
use trunkline_types::access::PolicyChange;
use trunkline_types::{ClusterMap, Role};
use trunkline_wire::internal::ChangePolicyRequest;
use trunkline_wire::internal::map_service::CHANGE_POLICY;

use crate::cluster::Cluster;
use crate::plan::index;
use crate::services::{Options, PortHooks};
use crate::simulation::World;

/// The world of one run, and the hooks of its mutant.
pub(super) struct Setup {
    pub(super) world: World,
    pub(super) hooks: Arc<dyn PortHooks>,
}

impl Setup {
    /// Starts a cluster with the default options. Returns it with a client in each datacenter, starting at a random one.
    pub(super) async fn start(&self, map: &ClusterMap) -> (Cluster, Vec<Client>) {
        self.start_with(map, Options::default()).await
    }

    pub(super) async fn start_with(&self, map: &ClusterMap, options: Options) -> (Cluster, Vec<Client>) {
        let cluster = Cluster::start_with(&self.world, map, self.hooks.clone(), options).await;
        let mut clients = cluster.clients_everywhere();
        clients.rotate_left(index(&self.world.random, map.datacenters.len()));
        (cluster, clients)
    }
}

/// Returns three datacenters with one Raft group of each kind.
pub(super) fn small_map() -> MapBuilder {
    MapBuilder::three_datacenters().groups(1, 1)
}

/// Commits a change of the access policy.
pub(super) async fn commit(network: &Network, map: &ClusterMap, change: &PolicyChange) {
    let json = serde_json::to_vec(change).expect("a change always serializes");
    let request = ChangePolicyRequest { cluster: map.cluster.0, change: json.into(), ..Default::default() };
    let voter = map.members_of(Role::MessageId).next().expect("a cluster has voters");
    let voter = Peer::new(voter.address.as_str(), TrafficClass::Calls);
    let call = async || {
        let options = CallOptions::until(Instant::now() + Duration::from_secs(5));
        network.call(&voter, CHANGE_POLICY, &request, options).await.ok()
    };
    eventually(Duration::from_secs(60), "a change of the policy", call).await;
}
