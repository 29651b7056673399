//! Generates the deployment of one datacenter from the plan. All datacenters are identical except for their
//! names.
//!
//! - `compose` is a file like deploy/compose/nyc.yml with the planned number of nodes. It extends nodes.yml,
//!   which has the settings that do not depend on the plan.
//! - `kubernetes` is a values file for the Helm chart in deploy/kubernetes. The chart derives the cluster map
//!   and the Services from it.

use std::fmt::Write as _;

use clap::ValueEnum;

use crate::inputs::Inputs;
use crate::trunkline::Fleet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Platform {
    /// Values for the Helm chart in deploy/kubernetes: the cluster map, replicas, requests and volumes
    Kubernetes,
    /// A file for deploy/compose that describes the first datacenter
    Compose,
}

struct Service {
    name: &'static str,
    port: u16,
    replicas: f64,
    cores: f64,
    memory_gib: f64,
    /// The storage medium and the size in GiB of the volume, if there is one.
    volume: Option<(&'static str, f64)>,
    /// The value of `storage.block-cache` in GiB, if the default is too small.
    cache_gib: Option<f64>,
}

const GIB: f64 = 1_073_741_824.0;
/// A store's memory without its cache. nodes.yml gives 6 GiB to a store with the default cache of 0.5 GiB.
const STORE_BASE_MEMORY_GIB: f64 = 5.5;
/// The memory of a pop process for Kafka's clients: three budgets for requests and one for responses, of 256 MiB each.
const KAFKA_MEMORY_GIB: f64 = 1.0;
/// The port of the push node that a pop process runs for Kafka's clients.
const GATEWAY_PUSH_PORT: u16 = 7107;
/// A voter's volume holds one day of Raft entries. Snapshots replace older ones.
const LOG_SECONDS: f64 = 86_400.0;
/// The minimum volume size, because write-ahead logs and snapshots need space at any load. A test compares it
/// with deploy/kubernetes.
const LOG_GIB_MIN: f64 = 20.0;

/// Sizes the five services. Their memory matches deploy/compose/nodes.yml, which a test checks. Stores get
/// more for their cache.
fn services(inputs: &Inputs, fleet: &Fleet) -> [Service; 5] {
    let gib = |bytes: f64| (bytes / GIB).ceil();
    // Assume that one service does all the work and that one of its machines is down.
    let cores = |replicas: f64| (fleet.cores / (replicas - 1.0).max(1.0)).ceil();
    let frontend = |name, port, memory_gib, volume| {
        let replicas = fleet.frontends;
        Service { name, port, replicas, cores: cores(replicas), memory_gib, volume, cache_gib: None }
    };
    let log = |bytes_per_second: f64| Some(("ssd", gib(bytes_per_second * LOG_SECONDS).max(LOG_GIB_MIN)));
    let [ordering, positions] = fleet.entries;
    let cache_gib = gib(fleet.cache);
    let store = Service {
        name: "message-store",
        port: 7106,
        replicas: fleet.stores,
        cores: cores(fleet.stores),
        memory_gib: gib(fleet.memory).max((STORE_BASE_MEMORY_GIB + cache_gib).ceil()),
        volume: Some((fleet.medium, gib(fleet.stored / inputs.trunkline.full.value))),
        cache_gib: Some(cache_gib),
    };
    [
        frontend("push", 7102, 1.0, None),
        frontend("pop", 7103, 2.0 + KAFKA_MEMORY_GIB, None),
        frontend("message-id", 7104, 3.0, log(ordering)),
        frontend("subscription-position", 7105, 3.0, log(positions)),
        store,
    ]
}

pub(crate) fn yaml(platform: Platform, inputs: &Inputs, fleet: &Fleet) -> String {
    let services = services(inputs, fleet);
    match platform {
        Platform::Kubernetes => kubernetes(inputs, fleet, &services),
        Platform::Compose => compose(&inputs.datacenters.names[0], &services),
    }
}

fn kubernetes(inputs: &Inputs, fleet: &Fleet, services: &[Service]) -> String {
    let (names, (_, measured_wan)) = (&inputs.datacenters.names, &inputs.wans[0]);
    let (mut datacenters, mut roles) = (String::new(), String::new());
    for (from, name) in names.iter().enumerate() {
        let round_trips: Vec<String> = (from + 1..names.len())
            .map(|to| format!("{:?}: {}", names[to], (measured_wan.trip(from, to) * 1_000.0).round()))
            .collect();
        let _ =
            writeln!(datacenters, "    - {{ name: {name:?}, roundTripMs: {{{}}} }}", round_trips.join(", "));
    }
    for Service { name, replicas, cores, memory_gib, volume, cache_gib, .. } in services {
        let _ = writeln!(
            roles,
            "  {name}:\n    replicas: {replicas}\n    cpu: {cores}\n    memory: {memory_gib}Gi"
        );
        if let Some((medium, size)) = volume {
            let _ = writeln!(roles, "    volume: {{ medium: {medium}, size: {size}Gi }}");
        }
        if let Some(cache) = cache_gib {
            let _ = writeln!(roles, "    config: {{ storage: {{ block-cache: {cache}GiB }} }}");
        }
    }
    let (copies, voters) = (inputs.datacenters.copies.value, inputs.trunkline.voters.value);
    let buckets = inputs.trunkline.buckets.value;
    let [ordering_groups, position_groups] = fleet.groups;
    format!(
        "# Values for the Helm chart in deploy/kubernetes, generated by `plan --emit kubernetes`.
# Pass this file to the release of each datacenter. See docs/operations/kubernetes.md.
cluster:
  datacenters:
{datacenters}  buckets: {buckets}
  replicasPerDatacenter: {copies}
  votersPerDatacenter: {voters}
  orderingGroups: {ordering_groups}
  positionGroups: {position_groups}
roles:
{roles}"
    )
}

/// Returns the YAML value with the variables of a service's Nth process. `listeners` has the key and the first port of each
/// of its roles.
fn environment(node: &str, number: u32, listeners: &[(String, u16)]) -> String {
    let mut variables = vec![format!("TRUNKLINE_NODE__NAME: {node}")];
    for (key, port) in listeners {
        // Each node has its own port, so that deploy/compose/machine can publish it.
        let port = u32::from(*port) + 100 * (number - 1);
        if number > 1 {
            variables.push(format!("TRUNKLINE_LISTEN__{key}: \"0.0.0.0:{port}\""));
        }
        variables.push(format!("TRUNKLINE_ADVERTISE__{key}: \"{node}:{port}\""));
    }
    if let [name, address] = &variables[..] {
        format!(" {{ {name}, {address} }}")
    } else {
        format!("\n      {}", variables.join("\n      "))
    }
}

fn compose(datacenter: &str, services: &[Service]) -> String {
    let (mut nodes, mut volumes) = (String::new(), String::new());
    for Service { name, port, replicas, memory_gib, volume, cache_gib, .. } in services {
        let mut listeners = vec![(name.to_uppercase().replace('-', "_"), *port)];
        if *name == "pop" {
            listeners.push(("PUSH".to_owned(), GATEWAY_PUSH_PORT));
        }
        if let Some((medium, size)) = volume {
            let _ = writeln!(nodes, "  # Each needs {size} GiB on {medium}.");
        }
        for number in (1_u32..).take_while(|number| f64::from(*number) <= *replicas) {
            let node = format!("{datacenter}-{name}-{number}");
            let environment = environment(&node, number, &listeners);
            let _ = writeln!(
                nodes,
                "  {node}:\n    extends: {{ file: nodes.yml, service: {name} }}\n    environment:{environment}"
            );
            if let Some(cache) = cache_gib {
                let _ = writeln!(
                    nodes,
                    "    command: serve {name} --config /etc/trunkline/{name}.toml --set storage.block-cache={cache}GiB\n    \
                     mem_limit: {memory_gib}g"
                );
            }
            // Push and pop nodes keep only the cluster map there.
            let _ = writeln!(nodes, "    volumes: [\"{name}-{number}:/var/lib/trunkline\"]");
            let _ = writeln!(volumes, "  {name}-{number}:");
        }
        nodes.push('\n');
    }
    format!(
        "# The nodes of {datacenter}, generated by `plan --emit compose`. See docs/operations/compose.md.
# Save it in deploy/compose. The other datacenters differ only in their names. List all nodes in config/map-full.toml.

services:
{nodes}  {datacenter}-probe-1:
    extends: {{ file: nodes.yml, service: probe }}
    environment: {{ TRUNKLINE_NODE__NAME: {datacenter}-probe-1, TRUNKLINE_ADVERTISE__PROBE: \"{datacenter}-probe-1:7108\" }}

  {datacenter}-cluster-init:
    extends: {{ file: nodes.yml, service: cluster-init }}
    depends_on: [{datacenter}-message-id-1, {datacenter}-subscription-position-1, {datacenter}-message-store-1]

  {datacenter}-edge:
    extends: {{ file: nodes.yml, service: edge }}
    depends_on: [{datacenter}-push-1, {datacenter}-pop-1]

volumes:
{volumes}
networks:
  datacenter: {{ external: true, name: trunkline-{datacenter} }}
  wan: {{ external: true, name: \"${{WAN_NETWORK:-trunkline-wan}}\" }}
"
    )
}
