//! The files of the platform `kubernetes`: the chart's values for each datacenter, and the script that creates the Secrets.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};
use trunkline_types::Role;

use crate::cluster::Cluster;
use crate::config::{container_roles, require_valid_in_containers};
use crate::files::{Files, GENERATED};

/// The values that `helm-values` cannot set, because the map, the certificates and the broker IDs depend on them.
pub(crate) const RESERVED_VALUES: [&str; 15] = [
    "datacenter",
    "cluster.name",
    "cluster.datacenters",
    "cluster.replicasPerDatacenter",
    "cluster.votersPerDatacenter",
    "cluster.buckets",
    "cluster.orderingGroups",
    "cluster.positionGroups",
    "cluster.storeWorkers",
    "archive.locations",
    "kafka.brokerOrder",
    "network.domain",
    "roles.message-id.replicas",
    "roles.subscription-position.replicas",
    "roles.message-store.replicas",
];
/// The words that YAML 1.1, which Helm reads, does not take as text.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

pub(crate) fn generate(cluster: &Cluster, files: &mut Files) {
    require_valid_in_containers(cluster, files);
    files.script("secrets", include_str!("../../../deploy/kubernetes/secrets"));
    let mut values = shared_values(cluster);
    for datacenter in &cluster.datacenters {
        values["datacenter"] = json!(datacenter.name);
        let mut text = format!(
            "# The Helm values of {}. See docs/operations/kubernetes.md.\n{GENERATED}\n",
            datacenter.name
        );
        if let Value::Object(values) = &values {
            write_yaml(&mut text, values, 0);
        }
        files.text(format!("values/{}.yaml", datacenter.name), text);
    }
}

fn shared_values(cluster: &Cluster) -> Value {
    let map = &cluster.map;
    let datacenters: Vec<Value> = map
        .datacenters
        .iter()
        .map(|dc| json!({ "name": dc.name, "roundTripMs": dc.round_trip_ms }))
        .collect();
    let mut values = json!({
        "cluster": {
            "name": map.name,
            "datacenters": datacenters,
            "replicasPerDatacenter": map.replicas_per_datacenter,
            "votersPerDatacenter": map.voters_per_datacenter,
            "buckets": map.buckets,
            "orderingGroups": map.ordering_groups.unwrap_or(0),
            "positionGroups": map.position_groups.unwrap_or(0),
            "storeWorkers": map.store_workers.unwrap_or(0),
        },
        "config": cluster.settings.all,
        "kafka": { "enabled": cluster.serves_kafka },
        "network": { "domain": cluster.containers.domain },
    });
    // Removed datacenters keep their positions, so that the later brokers keep their IDs and ports.
    if cluster.brokers.len() > cluster.datacenters.len() {
        let names: Vec<&str> = cluster.brokers.iter().map(|(name, ..)| name.as_str()).collect();
        values["kafka"]["brokerOrder"] = json!(names);
    }
    if !map.archive.is_empty() {
        values["archive"] = json!({ "locations": map.archive });
    }
    if cluster.archive_credentials.is_some() {
        values["archive"]["credentialsSecretName"] = json!("archive-credentials");
    }
    for role in Role::ALL {
        let own = &mut values["roles"][role.as_str()];
        *own = json!({});
        if role != Role::Probe {
            own["replicas"] = json!(cluster.containers.count(role));
        }
        for sections in container_roles(role).iter().filter_map(|role| cluster.settings.by_role.get(role)) {
            merge(&mut own["config"], json!(sections));
        }
    }
    merge(&mut values, json!(cluster.containers.helm_values));
    values
}

/// Adds the entries of `source` to `target`, at any depth, as Helm does with several files.
fn merge(target: &mut Value, source: Value) {
    match (target, source) {
        (Value::Object(target), Value::Object(source)) => {
            for (key, value) in source {
                merge(target.entry(key).or_insert(Value::Null), value);
            }
        }
        (target, source) => *target = source,
    }
}

/// Writes mappings and lists as blocks, and everything within a list as JSON, which is valid YAML.
fn write_yaml(text: &mut String, entries: &Map<String, Value>, depth: usize) {
    let indent = "  ".repeat(depth);
    for (key, value) in entries {
        let is_plain = key.starts_with(char::is_alphabetic)
            && key.chars().all(|c| c.is_ascii_alphabetic() || c == '-')
            && !KEYWORDS.contains(&key.to_lowercase().as_str());
        let key = if is_plain { key.clone() } else { json!(key).to_string() };
        match value {
            Value::Object(inner) if !inner.is_empty() => {
                let _ = writeln!(text, "{indent}{key}:");
                write_yaml(text, inner, depth + 1);
            }
            Value::Array(items) if !items.is_empty() => {
                let _ = writeln!(text, "{indent}{key}:");
                for item in items {
                    let _ = writeln!(text, "{indent}  - {item}");
                }
            }
            _ => {
                let _ = writeln!(text, "{indent}{key}: {value}");
            }
        }
    }
}
