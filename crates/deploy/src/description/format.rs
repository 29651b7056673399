//! The keys of a description, and the rules for single values. deploy/cluster.example.toml explains each key.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use serde::Deserialize;
use toml::Spanned;
use trunkline_auth::issue::canonical_host;
use trunkline_types::{ByteSize, Role};

use super::Problem;
use crate::cluster::Platform::{self, Compose, Kubernetes, Manual, Systemd};
use crate::cluster::Sections;
use crate::config::{RESERVED_SECTIONS, RESERVED_SETTINGS};
use crate::kubernetes::RESERVED_VALUES;

/// The longest name of a cluster or a machine, which is that of a DNS label.
const NAME_MAX: usize = 63;
/// The longest name of a datacenter, which is the prefix of the names of containers.
const DATACENTER_NAME_MAX: usize = 30;
/// The most containers of one role in a datacenter, so that each can have its own port.
const CONTAINERS_MAX: u16 = 200;
/// The number of servers that the edge proxy of Compose has room for, in each backend.
const BEHIND_EDGE_MAX: u16 = 8;
const FOLLOWS: &str = "cannot be set here, because it follows from the rest of the description";

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Description {
    pub(super) name: String,
    #[serde(default)]
    pub(super) platform: Platform,
    pub(super) buckets: Option<u32>,
    pub(super) ordering_groups: Option<u16>,
    pub(super) position_groups: Option<u16>,
    pub(super) store_workers: Option<u8>,
    pub(super) replicas_per_datacenter: Option<u16>,
    pub(super) voters_per_datacenter: Option<u16>,
    pub(super) kafka: Option<bool>,
    pub(super) listen: Option<Listen>,
    pub(super) frontends_per_datacenter: Option<u16>,
    pub(super) stores_per_datacenter: Option<u16>,
    pub(super) image: Option<String>,
    pub(super) edge_image: Option<String>,
    #[serde(default)]
    pub(super) memory_limits: BTreeMap<Role, ByteSize>,
    pub(super) domain: Option<Host>,
    pub(super) archive: Option<String>,
    pub(super) archive_credentials: Option<PathBuf>,
    pub(super) datacenters: Vec<DatacenterEntry>,
    #[serde(default)]
    pub(super) config: Sections,
    #[serde(default)]
    pub(super) role_config: BTreeMap<Role, Sections>,
    #[serde(default)]
    pub(super) helm_values: toml::Table,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct DatacenterEntry {
    pub(super) name: String,
    #[serde(default)]
    pub(super) round_trip_ms: BTreeMap<String, RoundTrip>,
    pub(super) archive: Option<String>,
    pub(super) client_address: Option<Host>,
    pub(super) machine: Option<Host>,
    /// The spans give the order in the file.
    #[serde(default)]
    pub(super) frontends: BTreeMap<String, Spanned<Host>>,
    #[serde(default)]
    pub(super) stores: BTreeMap<String, Spanned<Host>>,
    pub(super) base_port: Option<u16>,
    pub(super) kafka_port: Option<u16>,
    #[serde(default)]
    pub(super) removed: bool,
}

/// A DNS name in lower case, or an IP address that can be connected to.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Host(pub(super) String);

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let host = canonical_host(&text).map_err(|error| error.to_string())?;
        if host.contains('*') || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            return Err(format!("the host {text:?} must be an address that others can connect to"));
        }
        Ok(Self(host))
    }
}

/// The IP address that processes listen on.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Listen(pub(super) IpAddr);

impl TryFrom<String> for Listen {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse().map(Self).map_err(|_| format!("{text:?} is not an IP address, such as \"127.0.0.1\""))
    }
}

/// A round-trip time in milliseconds. A fraction is rounded up, because timeouts are derived from it.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "toml::Value")]
pub(super) struct RoundTrip(pub(super) u32);

impl TryFrom<toml::Value> for RoundTrip {
    type Error = String;

    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
    fn try_from(value: toml::Value) -> Result<Self, String> {
        let millis = match value {
            toml::Value::Integer(millis) => u32::try_from(millis).ok(),
            toml::Value::Float(millis) if (0.0..=f64::from(u32::MAX)).contains(&millis) => {
                Some(millis.ceil() as u32)
            }
            _ => None,
        };
        millis.map(Self).ok_or_else(|| {
            format!("{value} is not a round-trip time; write the milliseconds without quotes or a unit, such as 7.5")
        })
    }
}

impl Description {
    /// Checks each value by itself.
    pub(super) fn check_values(&self) -> Result<(), Problem> {
        check_name("name", &self.name, NAME_MAX)?;
        self.check_platform_keys()?;
        for (index, entry) in self.datacenters.iter().enumerate() {
            check_name(&format!("datacenters.{index}.name"), &entry.name, DATACENTER_NAME_MAX)?;
            for (table, machines) in [("frontends", &entry.frontends), ("stores", &entry.stores)] {
                for name in machines.keys() {
                    check_name(&format!("datacenters.{index}.{table}.{name}"), name, NAME_MAX)?;
                }
            }
        }
        let behind_edge_max = if self.platform == Compose { BEHIND_EDGE_MAX } else { CONTAINERS_MAX };
        for (key, count, max) in [
            ("frontends-per-datacenter", self.frontends_per_datacenter, behind_edge_max),
            ("stores-per-datacenter", self.stores_per_datacenter, CONTAINERS_MAX),
            ("voters-per-datacenter", self.voters_per_datacenter, behind_edge_max),
        ] {
            if count.is_some_and(|count| !(1..=max).contains(&count)) {
                return Err(Problem::new(key, format!("{key} must be from 1 to {max}")));
            }
        }
        for (key, image) in [("image", &self.image), ("edge-image", &self.edge_image)] {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
            let is_valid =
                |image: &String| image.starts_with(char::is_alphanumeric) && image.chars().all(is_allowed);
            if !image.as_ref().is_none_or(is_valid) {
                return Err(Problem::new(
                    key,
                    format!("{key} must be the name of an image, such as \"trunkline:0.1.0\""),
                ));
            }
        }
        if let Some((role, _)) = self.memory_limits.iter().find(|(_, limit)| **limit < ByteSize::mib(64)) {
            return Err(Problem::new(
                format!("memory-limits.{role}"),
                "a memory limit must be at least \"64MiB\"",
            ));
        }
        let values = toml::Value::Table(self.helm_values.clone());
        let is_set = |path: &&str| path.split('.').try_fold(&values, |value, key| value.get(key)).is_some();
        if let Some(path) = RESERVED_VALUES.into_iter().find(is_set) {
            return Err(Problem::new(format!("helm-values.{path}"), format!("{path} {FOLLOWS}")));
        }
        check_settings("config", &self.config)?;
        self.role_config
            .iter()
            .try_for_each(|(role, sections)| check_settings(&format!("role-config.{role}"), sections))
    }

    /// Rejects the keys that would have no effect on the platform.
    fn check_platform_keys(&self) -> Result<(), Problem> {
        const PROCESSES: &[Platform] = &[Systemd, Manual];
        const MACHINES: &[Platform] = &[Systemd, Manual, Compose];
        const CONTAINERS: &[Platform] = &[Compose, Kubernetes];
        let check = |table: &str, keys: &[(&str, bool, &[Platform])]| {
            let unused =
                keys.iter().find(|(_, is_set, platforms)| *is_set && !platforms.contains(&self.platform));
            let Some((key, _, platforms)) = unused else { return Ok(()) };
            let platforms: Vec<String> =
                platforms.iter().map(|platform| format!("{platform:?}").to_lowercase()).collect();
            Err(Problem::new(
                format!("{table}{key}"),
                format!("{key} needs the platform {}", platforms.join(" or ")),
            ))
        };
        check(
            "",
            &[
                ("listen", self.listen.is_some(), PROCESSES),
                ("frontends-per-datacenter", self.frontends_per_datacenter.is_some(), CONTAINERS),
                ("stores-per-datacenter", self.stores_per_datacenter.is_some(), CONTAINERS),
                ("image", self.image.is_some(), &[Compose]),
                ("edge-image", self.edge_image.is_some(), &[Compose]),
                ("memory-limits", !self.memory_limits.is_empty(), &[Compose]),
                ("domain", self.domain.is_some(), &[Kubernetes]),
                ("helm-values", !self.helm_values.is_empty(), &[Kubernetes]),
            ],
        )?;
        for (index, entry) in self.datacenters.iter().enumerate() {
            check(
                &format!("datacenters.{index}."),
                &[
                    ("frontends", !entry.frontends.is_empty(), PROCESSES),
                    ("stores", !entry.stores.is_empty(), PROCESSES),
                    ("machine", entry.machine.is_some(), MACHINES),
                    ("client-address", entry.client_address.is_some(), MACHINES),
                    ("base-port", entry.base_port.is_some(), MACHINES),
                    ("kafka-port", entry.kafka_port.is_some(), MACHINES),
                ],
            )?;
        }
        Ok(())
    }
}

/// Checks a name that becomes part of paths, certificates and the names of units and containers.
fn check_name(key: &str, name: &str, length_max: usize) -> Result<(), Problem> {
    let is_valid = name.len() <= length_max
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    if is_valid {
        return Ok(());
    }
    Err(Problem::new(
        key,
        format!(
            "the name {name:?} must start with a letter, and have at most {length_max} lower-case letters, digits and inner hyphens"
        ),
    ))
}

/// Checks the names of the settings in `table`. The server checks their values.
fn check_settings(table: &str, sections: &Sections) -> Result<(), Problem> {
    let is_bare =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    for (section, keys) in sections {
        for key in keys.keys() {
            let name = format!("{section}.{key}");
            let message = if !is_bare(section) || !is_bare(key) {
                format!("there is no setting {name:?}")
            } else if RESERVED_SECTIONS.contains(&section.as_str())
                || RESERVED_SETTINGS.contains(&name.as_str())
            {
                format!("{name} {FOLLOWS}")
            } else {
                continue;
            };
            return Err(Problem::new(format!("{table}.{name}"), message));
        }
    }
    Ok(())
}
