//! The files that stay on the operator's machine: the cluster map, the profile and the script that installs a machine.

use std::fmt::Write as _;

use toml::Value;
use trunkline_cli::{MapFile, NodeEntry, archive_keys};
use trunkline_types::Role;

use crate::cluster::{Cluster, Platform, address};
use crate::files::{Files, GENERATED, MACHINES};

pub(crate) fn generate(cluster: &Cluster, files: &mut Files) {
    files.text("map.toml", map_text(&cluster.map));
    files.text("profile.toml", profile(cluster));
    files.text("certs/.gitignore", "*\n");
    for holder in archive_keys::HOLDERS {
        files.archive_credentials(&format!("certs/{holder}"), cluster);
    }
    if cluster.platform != Platform::Kubernetes {
        files.text(format!("{MACHINES}/.gitignore"), "certs/\n");
    }
    if matches!(cluster.platform, Platform::Systemd | Platform::Compose) {
        let mut addresses = format!("{GENERATED}\n");
        for machine in cluster.datacenters.iter().flat_map(|datacenter| &datacenter.machines) {
            let _ = writeln!(addresses, "{} {}", machine.name, machine.host);
        }
        files.text("machines.txt", addresses);
        files.script("install", include_str!("../scripts/install"));
    }
}

/// Returns the map file, with one node on each line. Its names and addresses have been validated, and need no escapes.
pub(crate) fn map_text(map: &MapFile) -> String {
    let mut text = format!(
        "# The cluster map, for `trunkline cluster init`, `add` and `apply`.\n{GENERATED}\n\n\
         name = \"{}\"\nreplicas-per-datacenter = {}\nvoters-per-datacenter = {}\nbuckets = {}\n",
        map.name, map.replicas_per_datacenter, map.voters_per_datacenter, map.buckets
    );
    for (key, number) in [
        ("ordering-groups", map.ordering_groups),
        ("position-groups", map.position_groups),
        ("store-workers", map.store_workers.map(u16::from)),
    ] {
        if let Some(number) = number {
            let _ = writeln!(text, "{key} = {number}");
        }
    }
    text.push_str("\ndatacenters = [\n");
    for datacenter in &map.datacenters {
        let times: Vec<String> =
            datacenter.round_trip_ms.iter().map(|(other, ms)| format!("{other} = {ms}")).collect();
        let times = if times.is_empty() {
            String::new()
        } else {
            format!(", round-trip-ms = {{ {} }}", times.join(", "))
        };
        let _ = writeln!(text, "    {{ name = \"{}\"{times} }},", datacenter.name);
    }
    text.push_str("]\nnodes = [\n");
    for NodeEntry { name, role, datacenter, address } in &map.nodes {
        let _ = writeln!(
            text,
            "    {{ name = \"{name}\", role = \"{role}\", datacenter = \"{datacenter}\", address = \"{address}\" }},"
        );
    }
    text.push_str("]\n");
    for (name, url) in &map.archive {
        let _ = writeln!(text, "archive.{name} = {}", Value::from(url.as_str()));
    }
    text
}

fn profile(cluster: &Cluster) -> String {
    // Only a process with the message-id role accepts changes. An edge proxy forwards its admin port to one.
    let mut admin = Vec::new();
    for datacenter in &cluster.datacenters {
        let edge = datacenter.machines.first().map_or(&datacenter.client_host, |machine| &machine.host);
        if matches!(cluster.platform, Platform::Compose | Platform::Kubernetes) {
            admin.push(address(edge, datacenter.admin_port(Role::Push)));
        }
        let voters = datacenter.processes().filter(|(_, process)| process.roles.contains(&Role::MessageId));
        admin.extend(voters.map(|(machine, process)| datacenter.admin_address(machine, process)));
    }
    format!(
        "# The addresses and credentials of the administrator. See docs/operations/profiles.md.
{GENERATED}

endpoints = {}
admin = {}
ca = \"certs/ca.pem\"
token-file = \"certs/admin.token\"
cert = \"certs/operator/tls.crt\"
cert-key = \"certs/operator/tls.key\"
",
        Value::from(cluster.endpoints()),
        Value::from(admin),
    )
}
