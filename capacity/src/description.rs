//! Writes the description of the planned cluster, which `trunkline cluster generate` reads. deploy/cluster.example.toml has
//! the format.

use std::fmt::Write as _;

use clap::ValueEnum;
use toml::Value;

use crate::emit::{self, Service};
use crate::inputs::Inputs;
use crate::trunkline::Fleet;

/// The value of `platform` in a description.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Platform {
    #[default]
    Systemd,
    Manual,
    Compose,
    Kubernetes,
}

/// The text that stands in for the names and addresses that the plan does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placeholders {
    /// Text that `cluster generate` rejects. The names of the datacenters are kept if they are the user's own.
    Rejected { has_own_names: bool },
    /// Valid names, and hosts in the domain `invalid`, which never resolves (RFC 6761).
    Unreachable,
}

/// The description of a planned cluster.
pub(crate) struct Description<'a> {
    pub(crate) inputs: &'a Inputs,
    pub(crate) fleet: &'a Fleet,
    pub(crate) platform: Platform,
    /// Whether one machine runs all services of a datacenter.
    pub(crate) is_compact: bool,
    pub(crate) placeholders: Placeholders,
}

impl Description<'_> {
    pub(crate) fn to_toml(&self) -> String {
        let mut text = self.header() + &self.cluster();
        let names = self.datacenter_names();
        for index in 0..names.len() {
            text += &self.datacenter(&names, index);
        }
        text + &self.resources()
    }

    fn header(&self) -> String {
        let names = match self.placeholders {
            Placeholders::Rejected { has_own_names: false } => ", and DC1 and so on by names in lower case",
            _ => "",
        };
        format!(
            "# The description of a cluster, written by `trunkline plan`. See docs/operations/production.md.\n\
             # Replace each value in angle brackets{names}.\n\
             # Then run `trunkline cluster generate FILE`.\n\n"
        )
    }

    fn cluster(&self) -> String {
        let Self { inputs, fleet, platform, .. } = self;
        let name = if self.placeholders == Placeholders::Unreachable { "trunkline" } else { "<name>" };
        let platform_name = platform.to_possible_value().expect("no platform is skipped");
        let [ordering, position] = fleet.groups;
        let mut text = format!(
            "name = \"{name}\"\nplatform = \"{}\"\n\n\
             # These numbers cannot be changed after the first start.\n\
             buckets = {}\nordering-groups = {ordering}\nposition-groups = {position}\n",
            platform_name.get_name(),
            inputs.trunkline.buckets.value,
        );
        if !self.is_compact {
            let (copies, voters) = (inputs.datacenters.copies.value, inputs.trunkline.voters.value);
            let _ = writeln!(text, "\nreplicas-per-datacenter = {copies}\nvoters-per-datacenter = {voters}");
        }
        let Fleet { frontends, stores, .. } = fleet;
        text + &match platform {
            Platform::Systemd | Platform::Manual => String::new(),
            Platform::Compose => {
                format!("frontends-per-datacenter = {frontends}\nstores-per-datacenter = {stores}\n")
            }
            Platform::Kubernetes => format!("stores-per-datacenter = {stores}\ndomain = \"<domain>\"\n"),
        }
    }

    fn datacenter_names(&self) -> Vec<String> {
        let names = &self.inputs.datacenters.names;
        match self.placeholders {
            Placeholders::Rejected { has_own_names: false } => {
                (1..=names.len()).map(|number| format!("DC{number}")).collect()
            }
            _ => names.clone(),
        }
    }

    fn datacenter(&self, names: &[String], index: usize) -> String {
        let name = &names[index];
        let mut text = format!("\n[[datacenters]]\nname = {}\n", Value::from(name.as_str()));
        let wan = self.inputs.measured_wan();
        let round_trips: Vec<_> = (index + 1..names.len())
            .map(|to| format!("{} = {}", key(&names[to]), (wan.trip(index, to) * 1_000.0).round()))
            .collect();
        if !round_trips.is_empty() {
            let _ =
                writeln!(text, "round-trip-ms = {{ {} }} # as planned; measure them", round_trips.join(", "));
        }
        if self.fleet.archived.is_some() {
            let _ = writeln!(text, "archive = {} # see docs/operations/archive.md", self.location(index));
        }
        if self.platform == Platform::Kubernetes {
            return text;
        }
        if self.platform == Platform::Compose && self.placeholders == Placeholders::Unreachable {
            // Compose needs an IP address. This network is reserved for documentation (RFC 5737).
            return text + &format!("machine = \"192.0.2.{}\"\n", index + 1);
        }
        if self.is_compact || self.platform == Platform::Compose {
            return text + &format!("machine = {}\n", self.address(name));
        }
        let _ = writeln!(
            text,
            "client-address = {} # a load balancer, or a DNS name of all frontends",
            self.address(name)
        );
        for (kind, count) in [("frontend", self.fleet.frontends), ("store", self.fleet.stores)] {
            for number in (1_u32..).take_while(|number| f64::from(*number) <= count) {
                let machine = format!("{name}-{kind}-{number}");
                let _ = writeln!(text, "{kind}s.{} = {}", key(&machine), self.address(&machine));
            }
        }
        text
    }

    fn address(&self, host: &str) -> Value {
        match self.placeholders {
            Placeholders::Rejected { .. } => "<address>".into(),
            Placeholders::Unreachable => format!("{host}.invalid").into(),
        }
    }

    /// Returns the archive location of the datacenter with this index.
    fn location(&self, index: usize) -> Value {
        match self.placeholders {
            Placeholders::Rejected { .. } => emit::LOCATION_PLACEHOLDER.into(),
            Placeholders::Unreachable => {
                format!("s3://archive-{}?endpoint=https://archive.invalid", index + 1).into()
            }
        }
    }

    /// Returns the stores' cache size, and the resources of containers.
    fn resources(&self) -> String {
        let mut text = String::new();
        for Service { name, replicas, cores, memory_gib, volume, cache_gib } in
            emit::services(self.inputs, self.fleet)
        {
            if let Some(cache) = cache_gib {
                let _ = writeln!(text, "\n[role-config.{name}.storage]\nblock-cache = \"{cache}GiB\"");
                if self.platform == Platform::Compose {
                    let _ = writeln!(text, "\n[memory-limits]\n{name} = \"{memory_gib}GiB\"");
                }
            }
            if self.platform == Platform::Kubernetes {
                let _ = writeln!(
                    text,
                    "\n[helm-values.roles.{name}]\ncpu = {cores}\nmemory = \"{memory_gib}Gi\""
                );
                // The replicas of a role with a volume follow from the keys above.
                let _ = match volume {
                    Some((medium, size)) => {
                        writeln!(text, "volume = {{ medium = \"{medium}\", size = \"{size}Gi\" }}")
                    }
                    None => writeln!(text, "replicas = {replicas}"),
                };
            }
        }
        text
    }
}

/// Formats `name` as a key in TOML.
fn key(name: &str) -> String {
    let is_bare =
        !name.is_empty() && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '-');
    if is_bare { name.to_owned() } else { Value::from(name).to_string() }
}
