//! Generates the deployment of one datacenter from the plan. All datacenters are identical except for their
//! names.
//!
//! - `compose` is a file like deploy/compose/nyc.yml with the planned number of nodes. It extends nodes.yml,
//!   which has the settings that do not depend on the plan.
//! - `kubernetes` is a component for deploy/kubernetes that patches the replicas, requests, volumes and store
//!   cache in base/.

use std::fmt::Write as _;

use clap::ValueEnum;

use crate::inputs::Inputs;
use crate::trunkline::Fleet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Platform {
    /// A kustomize component for deploy/kubernetes: replicas, requests and volumes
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

/// The only service that runs as a Deployment, because its nodes need no stable names.
const DEPLOYMENT_SERVICE: &str = "push";
const GIB: f64 = 1_073_741_824.0;
/// A store's memory without its cache. nodes.yml gives 6 GiB to a store with the default cache of 0.5 GiB.
const STORE_BASE_MEMORY_GIB: f64 = 5.5;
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
        frontend("pop", 7103, 2.0, None),
        frontend("message-id", 7104, 3.0, log(ordering)),
        frontend("subscription-position", 7105, 3.0, log(positions)),
        store,
    ]
}

pub(crate) fn yaml(platform: Platform, inputs: &Inputs, fleet: &Fleet) -> String {
    let services = services(inputs, fleet);
    match platform {
        Platform::Kubernetes => kubernetes(&services),
        Platform::Compose => compose(&inputs.datacenters.names[0], &services),
    }
}

fn kubernetes(services: &[Service]) -> String {
    let mut yaml = String::from(
        "# What each datacenter runs, written by `trunkline plan --emit kubernetes`: docs/capacity.md, \"For deploy/\".
# It belongs into deploy/kubernetes/planned/kustomization.yaml, and `- ../planned` under `components` of nyc, mci and sea.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
",
    );
    for Service { name, replicas, cores, memory_gib, volume, cache_gib, .. } in services {
        let kind = if *name == DEPLOYMENT_SERVICE { "Deployment" } else { "StatefulSet" };
        let _ = write!(yaml, "  - target: {{ kind: {kind}, name: {name} }}\n    patch: |\n");
        let mut patch = |op: &str, path: &str, value: &str| {
            let _ = writeln!(yaml, "      - {{ op: {op}, path: /spec/{path}, value: {value} }}");
        };
        let container = |key: &str| format!("template/spec/containers/0/{key}");
        patch("replace", "replicas", &replicas.to_string());
        patch("replace", &container("resources/requests/cpu"), &format!("\"{cores}\""));
        for kind in ["requests", "limits"] {
            patch("replace", &container(&format!("resources/{kind}/memory")), &format!("{memory_gib}Gi"));
        }
        if let Some((medium, size)) = volume {
            let claim = "volumeClaimTemplates/0/spec";
            if *medium == "hdd" {
                patch("replace", &format!("{claim}/storageClassName"), "trunkline-hdd");
            }
            patch("replace", &format!("{claim}/resources/requests/storage"), &format!("{size}Gi"));
        }
        if let Some(cache) = cache_gib {
            for argument in ["--set", &format!("storage.block-cache={cache}GiB")] {
                patch("add", &container("args/-"), argument);
            }
        }
    }
    yaml
}

fn compose(datacenter: &str, services: &[Service]) -> String {
    let (mut nodes, mut volumes) = (String::new(), String::new());
    for Service { name, port, replicas, memory_gib, volume, cache_gib, .. } in services {
        let advertise = format!("TRUNKLINE_ADVERTISE__{}", name.to_uppercase().replace('-', "_"));
        if let Some((medium, size)) = volume {
            let _ = writeln!(nodes, "  # Each needs {size} GiB on {medium}.");
        }
        for number in (1_u32..).take_while(|number| f64::from(*number) <= *replicas) {
            let node = format!("{datacenter}-{name}-{number}");
            let _ = writeln!(
                nodes,
                "  {node}:\n    extends: {{ file: nodes.yml, service: {name} }}\n    \
                 environment: {{ TRUNKLINE_NODE__NAME: {node}, {advertise}: \"{node}:{port}\" }}"
            );
            if let Some(cache) = cache_gib {
                let _ = writeln!(
                    nodes,
                    "    command: serve {name} --config /etc/trunkline/{name}.toml --set storage.block-cache={cache}GiB\n    \
                     mem_limit: {memory_gib}g"
                );
            }
            if volume.is_some() {
                let _ = writeln!(nodes, "    volumes: [\"{name}-{number}:/var/lib/trunkline\"]");
                let _ = writeln!(volumes, "  {name}-{number}:");
            }
        }
        nodes.push('\n');
    }
    format!(
        "# The nodes of {datacenter}, written by `trunkline plan --emit compose`: docs/operations/compose.md.
# It belongs into deploy/compose. The other datacenters have the same, with their names. Put all nodes into config/map-full.toml.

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
