//! The files of the platform `compose`. Each machine gets a directory with the layout of deploy/compose.

use std::fmt::Write as _;

use trunkline_types::Role;

use crate::cluster::{BASE_PORT, Cluster, Datacenter, KAFKA_PORT, Platform, address, container_port};
use crate::config::{ConfigFile, container_roles, require_valid_in_containers};
use crate::files::{Files, GENERATED, MACHINES};
use crate::operator::map_text;

/// The files of deploy/compose that are not generated. They are written for three datacenters and the default cluster name.
const SHARED: [(&str, &str); 6] = [
    ("nodes.yml", include_str!("../../../deploy/compose/nodes.yml")),
    ("schemas.yml", include_str!("../../../deploy/compose/schemas.yml")),
    ("config/edge.cfg", include_str!("../../../deploy/compose/config/edge.cfg")),
    ("config/schemas.properties", include_str!("../../../deploy/compose/config/schemas.properties")),
    ("machine", include_str!("../../../deploy/compose/machine")),
    ("open-files", include_str!("../../../deploy/compose/open-files")),
];
/// The number of further stores that are defined, but not started. The other machines know their names in advance, so
/// starting one replaces no container there.
const SPARE_STORES: u16 = 2;
/// The distance between the internal ports of the pop node and the push node in a pop container.
const GATEWAY_PUSH_DISTANCE: u16 = 4;
const SCHEMAS_PORT: usize = 8080;
const SCHEMAS_MANAGEMENT_PORT: usize = 9000;

pub(crate) fn generate(cluster: &Cluster, files: &mut Files) {
    require_valid_in_containers(cluster, files);
    for (index, datacenter) in cluster.datacenters.iter().enumerate() {
        let directory = format!("{MACHINES}/{}", datacenter.name);
        for (name, text) in SHARED {
            let text = text
                .replace("9092-9095", &kafka_ports(cluster, KAFKA_PORT))
                .replace("presetenv CLUSTER trunkline", &format!("presetenv CLUSTER {}", cluster.map.name));
            if text.starts_with("#!") {
                files.script(format!("{directory}/{name}"), text);
            } else {
                files.text(format!("{directory}/{name}"), text);
            }
        }
        // The script `machine` reads the names of the other datacenters' containers from their files.
        for any in &cluster.datacenters {
            files.text(format!("{directory}/{}.yml", any.name), services(cluster, any));
        }
        files.text(format!("{directory}/{}.env", datacenter.name), variables(cluster, datacenter, index));
        files.text(format!("{directory}/machines.env"), machine_addresses(cluster));
        files.text(format!("{directory}/config/map-full.toml"), map_text(&cluster.map));
        for role in Role::ALL {
            files.text(format!("{directory}/config/{role}.toml"), config(cluster, role));
            files.process_credentials(&directory, cluster, &container_roles(role));
        }
        files.credentials(&directory, "operator");
        files.credentials(&directory, "edge");
        files.credential(&directory, "ca.pem");
        files.installer(&directory, include_str!("../scripts/compose.sh"));
    }
}

fn kafka_ports(cluster: &Cluster, first: u16) -> String {
    format!("{first}-{}", cluster.kafka_ports(first).end())
}

/// Returns the role and the port of each internal listener of a container.
fn listeners(role: Role, number: u16) -> Vec<(Role, u16)> {
    let port = container_port(Platform::Compose, role, number);
    let gateway = (role == Role::Pop).then_some((Role::Push, port + GATEWAY_PUSH_DISTANCE));
    [(role, port)].into_iter().chain(gateway).collect()
}

/// Returns the Compose file of a datacenter. The scripts `all` and `machine` depend on its layout.
fn services(cluster: &Cluster, datacenter: &Datacenter) -> String {
    let (mut services, mut volumes) = (String::new(), String::new());
    for role in Role::ALL {
        let count = cluster.containers.count(role);
        let spares = if role == Role::MessageStore { SPARE_STORES } else { 0 };
        for number in 1..=count + spares {
            let name = datacenter.container(role, number);
            let _ = writeln!(services, "  {name}:\n    extends: {{ file: nodes.yml, service: {role} }}");
            if number > 1 {
                let _ =
                    writeln!(services, "    profiles: [{}]", if number <= count { "full" } else { "spare" });
            }
            let _ = writeln!(services, "    environment:{}", environment(&name, role, number));
            if let Some(limit) = cluster.containers.memory_limits.get(&role) {
                let _ = writeln!(services, "    mem_limit: {}m", limit.as_u64() >> 20);
            }
            if role != Role::Probe {
                let _ = writeln!(services, "    volumes: [\"{role}-{number}:/var/lib/trunkline\"]");
                let _ = writeln!(volumes, "  {role}-{number}:");
            }
        }
        services.push('\n');
    }
    let name = &datacenter.name;
    format!(
        "# The nodes of {name}. See docs/operations/compose.md.
# Each node has its own port, so that ./machine can publish all of them on one address.
# Stores with the profile `spare` start only when they are named. See docs/operations/resizing.md.
{GENERATED}

services:
{services}  {name}-cluster-init:
    extends: {{ file: nodes.yml, service: cluster-init }}
    depends_on: [{name}-message-id-1, {name}-subscription-position-1, {name}-message-store-1]

  {name}-edge:
    extends: {{ file: nodes.yml, service: edge }}
    depends_on: [{name}-push-1, {name}-pop-1]

volumes:
{volumes}
networks:
  datacenter: {{ external: true, name: trunkline-{name} }}
  wan: {{ external: true, name: \"${{WAN_NETWORK:-trunkline-wan}}\" }}
"
    )
}

/// Returns the YAML value with the variables of the container `name`.
fn environment(name: &str, role: Role, number: u16) -> String {
    let mut variables = vec![format!("TRUNKLINE_NODE__NAME: {name}")];
    for (role, port) in listeners(role, number) {
        let key = role.as_str().to_uppercase().replace('-', "_");
        // The configuration file has the ports of the first container.
        if number > 1 {
            variables.push(format!("TRUNKLINE_LISTEN__{key}: \"0.0.0.0:{port}\""));
        }
        variables.push(format!("TRUNKLINE_ADVERTISE__{key}: \"{name}:{port}\""));
    }
    match &variables[..] {
        [name, address] => format!(" {{ {name}, {address} }}"),
        _ => format!("\n      {}", variables.join("\n      ")),
    }
}

/// Returns the `.env` file of the datacenter at `index`.
fn variables(cluster: &Cluster, datacenter: &Datacenter, index: usize) -> String {
    let name = &datacenter.name;
    let host = if datacenter.machines[0].host == "127.0.0.1" { "127.0.0.1" } else { "0.0.0.0" };
    let (clients, admin, probe) =
        (datacenter.clients_port(), datacenter.admin_port(Role::Push), datacenter.admin_port(Role::Probe));
    let (kafka, brokers) = (kafka_ports(cluster, datacenter.kafka_port), cluster.kafka_brokers());
    let (image, edge_image) = (&cluster.containers.image, &cluster.containers.edge_image);
    let (schemas, management) = (SCHEMAS_PORT + index, SCHEMAS_MANAGEMENT_PORT + index);
    let bootstrap = bootstrap_servers(cluster, datacenter);
    format!(
        "# Settings for {name}. Shell variables override them.
{GENERATED}
COMPOSE_PROJECT_NAME=trunkline-{name}
# Starts all nodes in {name}.yml, except the spare stores.
COMPOSE_PROFILES=full
DATACENTER={name}
# The client and admin addresses. The certificates must have the name or address that clients use (--host).
CLIENTS={host}:{clients}
ADMIN={host}:{admin}
# The ports for Kafka's clients, and the first one of each datacenter as the clients reach it.
KAFKA={host}:{kafka}
KAFKA_BROKERS={brokers}
# The probe's admin address, which serves its metrics.
PROBE=127.0.0.1:{probe}
# The directory of `trunkline certs init`, or a copy of the subdirectories that this machine needs.
CERTS=./certs
IMAGE={image}
EDGE_IMAGE={edge_image}
# The CPU limit of each process.
CPUS=2
# The profile `schemas`: the registry's two ports, and the Kafka addresses whose home is this datacenter.
SCHEMAS_PORT={schemas}
SCHEMAS_MANAGEMENT_PORT={management}
SCHEMAS_BOOTSTRAP_SERVERS={bootstrap}
"
    )
}

/// Returns the Kafka addresses for the clients in `home`. See docs/operations/kafka.md#ports.
fn bootstrap_servers(cluster: &Cluster, home: &Datacenter) -> String {
    let offset = (1..)
        .zip(&cluster.brokers)
        .find(|(_, (name, ..))| *name == home.name)
        .map_or(0, |(offset, _)| offset);
    let others = cluster.datacenters.iter().filter(|other| other.name != home.name);
    let others = others.map(|other| address(&other.client_host, other.kafka_port + offset));
    [address(&home.client_host, home.kafka_port)].into_iter().chain(others).collect::<Vec<_>>().join(",")
}

fn machine_addresses(cluster: &Cluster) -> String {
    let mut text = format!(
        "# The IP address of each datacenter's machine, and Kafka's brokers. Used by ./machine.\n{GENERATED}\n"
    );
    for datacenter in &cluster.datacenters {
        let _ = writeln!(text, "{}={}", datacenter.name.to_uppercase(), datacenter.machines[0].host);
    }
    let _ = writeln!(text, "KAFKA_BROKERS={}", cluster.kafka_brokers());
    text
}

fn config(cluster: &Cluster, role: Role) -> String {
    let roles = container_roles(role);
    let title = format!(
        "Settings for all {role} containers. Each datacenter's Compose file adds their names and addresses."
    );
    let port = container_port(Platform::Compose, Role::MessageId, 1);
    let seeds =
        cluster.datacenters.iter().map(|dc| address(&dc.container(Role::MessageId, 1), port)).collect();
    let mut file = ConfigFile::new(title, cluster, seeds, &roles, "/etc/trunkline-certs");
    let listen = |port: u16| address("0.0.0.0", port);
    let edges = |port: u16| {
        let edges = cluster.datacenters.iter().map(|dc| format!("{}={}", dc.name, address(&dc.edge(), port)));
        edges.collect::<Vec<_>>().join(",")
    };
    let (clients_port, admin_port) = (BASE_PORT + 1, BASE_PORT + 20);

    if role != Role::Probe {
        file.section("node").set("data-dir", "/var/lib/trunkline");
    }
    if role.serves_clients() {
        file.section("node").because(
            "Holds only a copy of the cluster map, for a start while no message-id node is reachable.",
        );
        file.section("auth")
            .set("trust-forwarded-for", true)
            .because("Clients connect through the edge proxy, which sets this header.");
        file.section("listen").set("clients", listen(clients_port));
    }
    if role == Role::Pop {
        file.section("node")
            .set("health-role", "pop")
            .because("The push node is only for Kafka's clients. Reads continue while it reaches no store.");
        if cluster.serves_kafka {
            file.section("listen").set("kafka", listen(KAFKA_PORT));
        }
    }
    for (role, port) in listeners(role, 1) {
        file.section("listen").set(role.as_str(), listen(port));
    }
    file.section("listen").set("admin", listen(admin_port));
    if role == Role::MessageId {
        file.section("console")
            .set("endpoints", edges(clients_port))
            .because("The edge forwards its admin port to these nodes. Their web console uses the same addresses as clients.");
    }
    if role == Role::Probe {
        file.section("probe")
            .set("endpoints", edges(clients_port))
            .because("The same addresses that clients use.");
        if cluster.serves_kafka {
            file.section("probe").set("kafka-endpoints", edges(KAFKA_PORT));
        }
    }
    file.finish(cluster, &roles)
}
