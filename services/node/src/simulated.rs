//! NodeService and AdminService on the ports of a [`NodeContext`], without a listener or a data directory.

use std::sync::Arc;
use std::time::Duration;

use trunkline_ports::{Host, Router};
use trunkline_transport::Wan;

use crate::admin::{self, Subject};
use crate::known_map::KnownMap;
use crate::node_service;
use crate::refusal::Refusal;

/// Returns the handlers of both services for a node of the cluster `cluster_name`.
///
/// NodeService starts with the context's map, or without a map if its version is 0. `StopNode` and
/// `StartNode` are rejected, as they are outside `trunkline dev`.
///
/// # Errors
/// Fails if the context's map is invalid or has another cluster name.
pub async fn router(host: &Host, cluster_name: &str) -> Result<Router, Refusal> {
    let map = host.map();
    let known = Arc::new(KnownMap::open(&host.identity.name, None, cluster_name, None)?);
    if map.version > 0 {
        known.offer((*map).clone()).await?;
    }
    let datacenter = host.identity.datacenter.clone();
    let links = map.datacenters.iter().map(|other| (datacenter.clone(), other.name.clone(), Duration::ZERO));
    let subject = Subject {
        network: host.network.clone(),
        map: host.map.clone(),
        nodes: Arc::new([]),
        metrics: Arc::default(),
        wan: Some(Arc::new(Wan::new(links, None))),
        datacenter,
        healthy: Arc::new(|| true),
        controls: None,
    };
    let own = node_service::router(host, &known, cluster_name, Arc::new(Default::default));
    Ok(own.merge(admin::router(subject)))
}
