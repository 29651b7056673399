//! A valid cluster with all defaults applied, and the rules for the names and ports of its nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde::Deserialize;
use trunkline_cli::MapFile;
use trunkline_types::{ByteSize, Role};

/// The number to which the offsets of the ports are added, unless a datacenter sets `base-port`.
pub(crate) const BASE_PORT: u16 = 7100;
pub(crate) const KAFKA_PORT: u16 = 9092;
const CLIENTS_OFFSET: u16 = 1;
const ADMIN_OFFSET: u16 = 20;
/// The highest offset of any listener.
pub(crate) const OFFSET_MAX: u16 = 24;
/// The roles of the process that serves clients. The gateway for Kafka's clients needs both.
pub(crate) const PUSH_POP: &[Role] = &[Role::Push, Role::Pop];
/// The roles in the cluster map.
pub(crate) const STATEFUL: [Role; 3] = [Role::MessageId, Role::SubscriptionPosition, Role::MessageStore];

/// The way in which a cluster's processes are started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Platform {
    /// A unit for each process.
    #[default]
    Systemd,
    /// The same processes, under a supervisor that the user sets up.
    Manual,
    /// One machine per datacenter, with a container for each node.
    Compose,
    /// A release of the Helm chart for each datacenter.
    Kubernetes,
}

/// Settings of the configuration file, by section.
pub(crate) type Sections = BTreeMap<String, toml::Table>;

/// The settings that the user adds to the generated ones.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) all: Sections,
    pub(crate) by_role: BTreeMap<Role, Sections>,
}

impl Settings {
    /// Returns the settings of a process with `roles`, in increasing precedence, each with its key in the description.
    pub(crate) fn of(&self, roles: &[Role]) -> Vec<(String, &Sections)> {
        let own =
            roles.iter().filter_map(|role| Some((format!("role-config.{role}"), self.by_role.get(role)?)));
        [("config".to_owned(), &self.all)].into_iter().chain(own).collect()
    }
}

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) platform: Platform,
    pub(crate) map: MapFile,
    /// The file with the credentials of the archive's locations, relative to the description.
    pub(crate) archive_credentials: Option<PathBuf>,
    /// The datacenters that have not been removed.
    pub(crate) datacenters: Vec<Datacenter>,
    /// The name, the host and the first port of each Kafka broker. Removed datacenters keep their entries.
    pub(crate) brokers: Vec<(String, String, u16)>,
    pub(crate) serves_kafka: bool,
    pub(crate) listen: IpAddr,
    pub(crate) containers: Containers,
    pub(crate) settings: Settings,
    pub(crate) warnings: Vec<String>,
}

/// The settings of the platforms that run a container for each node.
#[derive(Debug)]
pub(crate) struct Containers {
    pub(crate) frontends: u16,
    pub(crate) voters: u16,
    pub(crate) stores: u16,
    pub(crate) image: String,
    pub(crate) edge_image: String,
    pub(crate) memory_limits: BTreeMap<Role, ByteSize>,
    pub(crate) domain: String,
    pub(crate) helm_values: toml::Table,
}

#[derive(Debug)]
pub(crate) struct Datacenter {
    pub(crate) name: String,
    /// The DNS name or IP address that clients connect to.
    pub(crate) client_host: String,
    pub(crate) base_port: u16,
    pub(crate) kafka_port: u16,
    /// Empty on Kubernetes.
    pub(crate) machines: Vec<Machine>,
}

#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) host: String,
    /// Empty with Compose.
    pub(crate) processes: Vec<Process>,
}

#[derive(Debug)]
pub(crate) struct Process {
    /// The setting `node.name`, and the name of the configuration file and of the unit's instance.
    pub(crate) name: String,
    pub(crate) roles: Vec<Role>,
}

impl Cluster {
    /// Returns whether a process with `roles` uses archive locations.
    pub(crate) fn archives_in(&self, roles: &[Role]) -> bool {
        roles.contains(&Role::MessageStore) && !self.map.archive.is_empty()
    }

    /// Returns `NAME=HOST:PORT` with the client address of each datacenter.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        let endpoint =
            |dc: &Datacenter| format!("{}={}", dc.name, address(&dc.client_host, dc.clients_port()));
        self.datacenters.iter().map(endpoint).collect()
    }

    /// Returns the value of the setting `kafka.brokers`.
    pub(crate) fn kafka_brokers(&self) -> String {
        let brokers =
            self.brokers.iter().map(|(name, host, port)| format!("{name}={}", address(host, *port)));
        brokers.collect::<Vec<_>>().join(",")
    }

    /// Returns the ports of a Kafka broker: `first`, and one for each broker.
    pub(crate) fn kafka_ports(&self, first: u16) -> RangeInclusive<u16> {
        first..=self.brokers.iter().fold(first, |port, _| port + 1)
    }

    /// Returns the hosts that clients, probes and operators connect to, which the certificates must have.
    pub(crate) fn client_hosts(&self) -> Vec<String> {
        let mut hosts = Vec::new();
        for datacenter in &self.datacenters {
            hosts.push(datacenter.client_host.clone());
            if matches!(self.platform, Platform::Compose | Platform::Kubernetes) {
                hosts.push(datacenter.edge());
            }
            let is_store = |machine: &Machine| matches!(&machine.processes[..], [only] if only.roles == [Role::MessageStore]);
            hosts.extend(
                datacenter
                    .machines
                    .iter()
                    .filter(|machine| !is_store(machine))
                    .map(|machine| machine.host.clone()),
            );
        }
        hosts
    }
}

impl Containers {
    /// Returns the number of containers of `role` in each datacenter.
    pub(crate) fn count(&self, role: Role) -> u16 {
        match role {
            Role::Push | Role::Pop => self.frontends,
            Role::MessageId | Role::SubscriptionPosition => self.voters,
            Role::MessageStore => self.stores,
            Role::Probe => 1,
        }
    }
}

impl Datacenter {
    pub(crate) fn clients_port(&self) -> u16 {
        self.base_port + CLIENTS_OFFSET
    }

    /// Returns the port of the internal listener of `role`.
    pub(crate) fn port(&self, role: Role) -> u16 {
        self.base_port + internal_offset(role)
    }

    /// Returns the admin port of the process whose first role is `role`. They differ, so that processes can share a machine.
    pub(crate) fn admin_port(&self, role: Role) -> u16 {
        let position = match role {
            Role::Push | Role::Pop => 0,
            Role::MessageId => 1,
            Role::SubscriptionPosition => 2,
            Role::MessageStore => 3,
            Role::Probe => 4,
        };
        self.base_port + ADMIN_OFFSET + position
    }

    /// Returns the name of the edge proxy's container or Service.
    pub(crate) fn edge(&self) -> String {
        format!("{}-edge", self.name)
    }

    /// Returns the name of a role's container or pod. Numbers start at 1.
    pub(crate) fn container(&self, role: Role, number: u16) -> String {
        format!("{}-{role}-{number}", self.name)
    }

    pub(crate) fn processes(&self) -> impl Iterator<Item = (&Machine, &Process)> {
        self.machines
            .iter()
            .flat_map(|machine| machine.processes.iter().map(move |process| (machine, process)))
    }

    /// Returns the admin address of a process of this datacenter.
    pub(crate) fn admin_address(&self, machine: &Machine, process: &Process) -> String {
        address(&machine.host, self.admin_port(process.roles[0]))
    }
}

impl Process {
    /// Returns the name that the server gives to the process's node of `role`.
    pub(crate) fn node_name(&self, role: Role) -> String {
        if self.roles.len() == 1 { self.name.clone() } else { format!("{}-{role}", self.name) }
    }
}

/// Returns the subdirectory of `trunkline certs init` whose certificate has `roles`.
pub(crate) fn certificate_holder(roles: &[Role]) -> &'static str {
    match roles {
        [role] => role.as_str(),
        [Role::Push, Role::Pop] => "push-pop",
        _ => "all",
    }
}

fn internal_offset(role: Role) -> u16 {
    match role {
        Role::Push => 2,
        Role::Pop => 3,
        Role::MessageId => 4,
        Role::SubscriptionPosition => 5,
        Role::MessageStore => 6,
        Role::Probe => 8,
    }
}

/// Returns the internal port of a role's container. With Compose, each has its own, so that one machine can publish all of them.
pub(crate) fn container_port(platform: Platform, role: Role, number: u16) -> u16 {
    let step = if platform == Platform::Compose { 100 } else { 0 };
    BASE_PORT + internal_offset(role) + step * (number - 1)
}

/// Returns `HOST:PORT`, with brackets around an IPv6 address.
pub(crate) fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Returns `roles` as an argument of `trunkline serve`.
pub(crate) fn role_list(roles: &[Role]) -> String {
    roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(",")
}
