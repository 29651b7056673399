//! Parses the description of a cluster, applies its defaults, and checks that its parts fit together.

mod archive;
mod format;
mod keys;
mod machines;
mod problem;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use trunkline_cli::{MapFile, NodeEntry};
use trunkline_types::DatacenterName;
use trunkline_types::map::InvalidMap;

use self::format::{DatacenterEntry, Description, Host, Listen};
pub(crate) use self::problem::Problem;
use crate::cluster::{
    BASE_PORT, Cluster, Containers, Datacenter, KAFKA_PORT, OFFSET_MAX, Platform, STATEFUL, Settings,
    address, container_port,
};

/// The numbers with which a cluster survives the loss of a datacenter and of one more machine.
const REPLICAS_FULL: u16 = 2;
const VOTERS_FULL: u16 = 3;
const FRONTEND_CONTAINERS_DEFAULT: u16 = 2;
/// The lowest port that a process can bind without privileges.
const PORT_MIN: u16 = 1024;

pub(crate) fn parse(text: &str) -> Result<Cluster, Problem> {
    if let Some(placeholder) = problem::first_placeholder(text) {
        return Err(placeholder);
    }
    let description: Description = toml::from_str(text).map_err(|error| Problem::of_toml(&error, text))?;
    description.check_values()?;
    description.check_datacenters()?;
    let cluster = description.resolve()?;
    machines::check_conflicts(&cluster, &description.datacenters)?;
    cluster.map.validate().map_err(|error| description.locate(&error))?;
    Ok(cluster)
}

impl Description {
    fn has_containers(&self) -> bool {
        matches!(self.platform, Platform::Compose | Platform::Kubernetes)
    }

    fn active(&self) -> impl Iterator<Item = &DatacenterEntry> {
        self.datacenters.iter().filter(|entry| !entry.removed)
    }

    fn check_datacenters(&self) -> Result<(), Problem> {
        if self.active().next().is_none() {
            return Err(Problem::new("datacenters", "a cluster needs at least one datacenter"));
        }
        if self.platform == Platform::Kubernetes
            && self.domain.as_ref().is_none_or(|Host(name)| name.parse::<IpAddr>().is_ok())
        {
            let key = if self.domain.is_some() { "domain" } else { "platform" };
            return Err(Problem::new(key, "kubernetes needs `domain`, the DNS domain of the nodes"));
        }
        let names: Vec<&str> = self.datacenters.iter().map(|entry| entry.name.as_str()).collect();
        // A repeated name comes first, because it also invalidates the round trips to the datacenter that was meant.
        if let Some(index) = (0..names.len()).find(|&index| names[..index].contains(&names[index])) {
            let message = format!("the datacenter {} is listed twice", names[index]);
            return Err(Problem::new(format!("datacenters.{index}.name"), message));
        }
        for (index, entry) in self.datacenters.iter().enumerate() {
            let (key, name) = (format!("datacenters.{index}"), entry.name.as_str());
            let others: Vec<&str> = names.iter().copied().filter(|other| *other != name).collect();
            if let Some(other) = entry.round_trip_ms.keys().find(|other| !others.contains(&other.as_str())) {
                let message = if others.is_empty() {
                    format!("round-trip-ms names {other:?}, but the file has no datacenter other than {name}")
                } else {
                    format!(
                        "round-trip-ms: {other:?} is not one of the other datacenters ({})",
                        others.join(", ")
                    )
                };
                return Err(Problem::new(format!("{key}.round-trip-ms.{other}"), message));
            }
            let kafka_span = u16::try_from(names.len()).unwrap_or(u16::MAX);
            for (name, port, span) in
                [("base-port", entry.base_port, OFFSET_MAX), ("kafka-port", entry.kafka_port, kafka_span)]
            {
                let max = u16::MAX - span;
                if port.is_some_and(|port| !(PORT_MIN..=max).contains(&port)) {
                    return Err(Problem::new(
                        format!("{key}.{name}"),
                        format!("{name} must be from {PORT_MIN} to {max}"),
                    ));
                }
            }
            entry.check_machines(&key, self.platform)?;
        }
        Ok(())
    }

    /// Returns the value of `key`, which needs that many `machines` in each datacenter. The default is `full` if all have
    /// enough, and otherwise 1.
    fn redundancy(
        &self,
        (key, value, full): (&str, Option<u16>, u16),
        (machines, count): (&str, &dyn Fn(&DatacenterEntry) -> usize),
        warnings: &mut Vec<String>,
    ) -> Result<u16, Problem> {
        let wanted = value.unwrap_or(full);
        let Some(short) = self.active().find(|entry| count(entry) < usize::from(wanted)) else {
            return Ok(wanted);
        };
        let reason = format!("{} has fewer than {wanted} {machines}", short.name);
        if value.is_some() {
            return Err(Problem::new(key, format!("{key} is {wanted}, but {reason}")));
        }
        if self.active().any(|entry| count(entry) >= usize::from(full)) {
            warnings.push(format!("{key} is 1 in all datacenters, because {reason}."));
        }
        Ok(1)
    }

    fn resolve(&self) -> Result<Cluster, Problem> {
        let mut warnings = Vec::new();
        let stores = self.stores_per_datacenter.unwrap_or(REPLICAS_FULL);
        let store_count = |entry: &DatacenterEntry| {
            if self.has_containers() { usize::from(stores) } else { entry.store_count() }
        };
        let frontend_count =
            |entry: &DatacenterEntry| if self.has_containers() { usize::MAX } else { entry.frontend_count() };
        let replicas = ("replicas-per-datacenter", self.replicas_per_datacenter, REPLICAS_FULL);
        let replicas = self.redundancy(replicas, ("stores", &store_count), &mut warnings)?;
        let voters = ("voters-per-datacenter", self.voters_per_datacenter, VOTERS_FULL);
        let voters = self.redundancy(voters, ("frontends", &frontend_count), &mut warnings)?;
        warnings.extend(self.weaknesses());

        let containers = Containers {
            frontends: self.frontends_per_datacenter.unwrap_or(FRONTEND_CONTAINERS_DEFAULT),
            voters,
            stores,
            image: self.image.clone().unwrap_or_else(|| "trunkline".to_owned()),
            edge_image: self.edge_image.clone().unwrap_or_else(|| "trunkline-edge".to_owned()),
            memory_limits: self.memory_limits.clone(),
            domain: self.domain.clone().map(|Host(domain)| domain).unwrap_or_default(),
            helm_values: self.helm_values.clone(),
        };
        let (mut datacenters, mut brokers) = (Vec::new(), Vec::new());
        for entry in &self.datacenters {
            let machines = entry.machines(self.platform, voters);
            let client_host = match (&entry.client_address, machines.first()) {
                (Some(Host(host)), _) => host.clone(),
                (None, Some(machine)) => machine.host.clone(),
                (None, None) => format!("{}-edge.{}", entry.name, containers.domain),
            };
            let (base_port, kafka_port) =
                (entry.base_port.unwrap_or(BASE_PORT), entry.kafka_port.unwrap_or(KAFKA_PORT));
            brokers.push((entry.name.clone(), client_host.clone(), kafka_port));
            if !entry.removed {
                datacenters.push(Datacenter {
                    name: entry.name.clone(),
                    client_host,
                    base_port,
                    kafka_port,
                    machines,
                });
            }
        }
        let mut machines = datacenters.iter().flat_map(|datacenter| &datacenter.machines);
        let has_ipv6 = machines.any(|machine| machine.host.contains(':'));
        let any_address =
            if has_ipv6 { IpAddr::from(Ipv6Addr::UNSPECIFIED) } else { Ipv4Addr::UNSPECIFIED.into() };
        Ok(Cluster {
            platform: self.platform,
            map: MapFile {
                name: self.name.clone(),
                replicas_per_datacenter: replicas,
                voters_per_datacenter: voters,
                buckets: self.buckets.unwrap_or(MapFile::BUCKETS_DEFAULT),
                ordering_groups: self.ordering_groups,
                position_groups: self.position_groups,
                store_workers: self.store_workers,
                datacenters: self.active().map(|entry| self.map_entry(entry)).collect(),
                nodes: datacenters
                    .iter()
                    .flat_map(|datacenter| self.nodes(datacenter, &containers))
                    .collect(),
                archive: self.locations()?,
            },
            archive_credentials: self.archive_credentials.clone(),
            datacenters,
            brokers,
            serves_kafka: self.kafka.unwrap_or(true),
            listen: self.listen.map_or(any_address, |Listen(address)| address),
            containers,
            settings: Settings { all: self.config.clone(), by_role: self.role_config.clone() },
            warnings,
        })
    }

    fn weaknesses(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        match self.active().count() {
            1 => warnings.push("With one datacenter, no message survives its loss.".to_owned()),
            2 => warnings
                .push("With two datacenters, neither may fail, because every quorum needs both.".to_owned()),
            _ => {}
        }
        for entry in
            self.active().filter(|entry| entry.client_address.is_none() && entry.frontend_count() > 1)
        {
            warnings.push(format!(
                "Clients reach only the first frontend of {}, because it has no client-address.",
                entry.name
            ));
        }
        warnings
    }

    fn map_entry(&self, entry: &DatacenterEntry) -> trunkline_types::Datacenter {
        let times =
            entry.round_trip_ms.iter().filter(|(name, _)| self.active().any(|other| other.name == **name));
        trunkline_types::Datacenter {
            name: DatacenterName(entry.name.clone()),
            round_trip_ms: times.map(|(name, ms)| (DatacenterName(name.clone()), ms.0)).collect(),
            lost: false,
            buckets: None,
        }
    }

    fn nodes(&self, datacenter: &Datacenter, containers: &Containers) -> Vec<NodeEntry> {
        let mut nodes = Vec::new();
        for role in STATEFUL {
            let mut add = |name: String, address: String| {
                nodes.push(NodeEntry {
                    name,
                    role,
                    datacenter: DatacenterName(datacenter.name.clone()),
                    address,
                });
            };
            if self.has_containers() {
                for number in 1..=containers.count(role) {
                    let name = datacenter.container(role, number);
                    add(name.clone(), address(&name, container_port(self.platform, role, number)));
                }
            }
            for (machine, process) in
                datacenter.processes().filter(|(_, process)| process.roles.contains(&role))
            {
                add(process.node_name(role), address(&machine.host, datacenter.port(role)));
            }
        }
        nodes
    }

    /// Finds the key that has caused a problem with the cluster map.
    fn locate(&self, error: &InvalidMap) -> Problem {
        let key = match error {
            InvalidMap::OutOfRange(key, ..) => (*key).to_owned(),
            InvalidMap::NoRoundTrip(name, _) => {
                let index = self.datacenters.iter().position(|entry| entry.name == *name).unwrap_or_default();
                format!("datacenters.{index}.round-trip-ms")
            }
            _ => "datacenters".to_owned(),
        };
        Problem::new(key, error.to_string())
    }
}
