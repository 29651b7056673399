//! The input of a script.

use std::sync::Arc;

use trunkline_testkit::{Client, MapBuilder};
use trunkline_types::ClusterMap;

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
