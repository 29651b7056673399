//! The metric of the pressure on a node's resources.

use prometheus_client::registry::Registry;
use trunkline_cluster::metrics::collector;
use trunkline_ports::{Load, Resource};

/// Adds the pressure on each resource of a node to its metrics.
pub(crate) fn register_pressure(load: &Load, registry: &mut Registry) {
    let load = load.clone();
    registry.register_collector(collector(move |out| {
        let ratios = Resource::ALL.map(|resource| ([("resource", resource.as_str())], load.average(resource) / 100.0));
        let help = "How long work has recently waited for a resource, relative to the limit at which pushes are throttled";
        out.gauges("pressure_ratio", help, ratios)
    }));
}
