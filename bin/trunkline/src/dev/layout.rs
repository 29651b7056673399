//! The node names, ports, directories and WAN latencies of `trunkline dev`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use trunkline_cli::{MapFile, NodeEntry};
use trunkline_kafka::Brokers;
use trunkline_node::RoundTrips;
use trunkline_transport::Wan;
use trunkline_types::{ClusterMap, Datacenter, DatacenterName, Role};

use crate::environment::NodeSpec;
use crate::startup_error::StartupError;

pub(super) const CLUSTER: &str = "dev";
pub(super) const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];
/// Measured round-trip times between New York, Kansas City and Seattle.
const ROUND_TRIPS_MS: [(&str, &str, u32); 3] = [("nyc", "mci", 33), ("nyc", "sea", 70), ("mci", "sea", 72)];
/// Distance between the base ports of consecutive datacenters.
const PORTS_PER_DATACENTER: u16 = 100;
const CLIENT_PORT_OFFSET: u16 = 1;
const ADMIN_PORT_OFFSET: u16 = 20;
const KAFKA_PORT_OFFSET: u16 = 40;
/// A broker has one more port for each datacenter.
const FURTHER_KAFKA_PORTS: u16 = 3;
/// The distance from the base port to the highest port.
pub(super) const LAST_PORT_OFFSET: u16 = PORTS_PER_DATACENTER * 2 + KAFKA_PORT_OFFSET + FURTHER_KAFKA_PORTS;
pub(super) const USUAL_KAFKA_PORT: u16 = 9092;
/// The role, name suffix and port offset of each node in a datacenter.
const NODES: [(Role, &str, u16); 6] = [
    (Role::Push, "push", 2),
    (Role::Pop, "pop", 3),
    (Role::MessageId, "message-id", 4),
    (Role::SubscriptionPosition, "subscription-position", 5),
    (Role::MessageStore, "store-1", 6),
    (Role::MessageStore, "store-2", 7),
];
/// The second and the third voter of each role, in that order.
const FURTHER_VOTERS: [(Role, &str, u16); 4] = [
    (Role::MessageId, "message-id-2", 9),
    (Role::SubscriptionPosition, "subscription-position-2", 10),
    (Role::MessageId, "message-id-3", 11),
    (Role::SubscriptionPosition, "subscription-position-3", 12),
];
const PROBE: (Role, &str, u16) = (Role::Probe, "probe", 8);

/// The simulated latency between datacenters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WanLatency {
    /// The measured round trips.
    Real,
    /// The same round trip between every pair.
    Uniform(Duration),
}

impl FromStr for WanLatency {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "real" => Ok(Self::Real),
            "none" => Ok(Self::Uniform(Duration::ZERO)),
            other => humantime::parse_duration(other)
                .ok()
                .filter(|round_trip| *round_trip <= Duration::from_secs(2))
                .map(Self::Uniform)
                .ok_or_else(|| {
                    format!("{other:?} is neither real, none, nor a round trip of at most 2s like 150ms")
                }),
        }
    }
}

impl fmt::Display for WanLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Real => f.write_str("real"),
            Self::Uniform(round_trip) if round_trip.is_zero() => f.write_str("none"),
            Self::Uniform(round_trip) => write!(f, "{}", humantime::format_duration(*round_trip)),
        }
    }
}

impl WanLatency {
    fn round_trip_ms(self, measured: u32) -> u32 {
        match self {
            Self::Real => measured,
            Self::Uniform(round_trip) => u32::try_from(round_trip.as_millis()).unwrap_or(u32::MAX),
        }
    }
}

/// Addresses and directories, all from the flags.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) base_port: u16,
    /// Replaces the first datacenter's port for Kafka's clients.
    pub(super) kafka_port: Option<u16>,
    pub(super) data: PathBuf,
    pub(super) latency: WanLatency,
    /// From 1 to 3.
    pub(super) voters_per_datacenter: u16,
    /// The number of workers of each store, and of ordering groups, in a new cluster.
    pub(super) store_workers: u8,
    /// Whether the probes start with the cluster.
    pub(super) has_probes: bool,
    pub(super) has_console: bool,
    /// The setting `console.sso-client-id`.
    pub(super) console_client_id: Option<String>,
    /// The archive locations of a new cluster.
    pub(super) archive: BTreeMap<DatacenterName, String>,
    /// Whether the user has chosen them. Existing data must then have the same.
    pub(super) has_archive_flags: bool,
}

impl Layout {
    /// Returns the settings of the console, without its CA.
    pub(super) fn console(&self) -> trunkline_console::Options {
        trunkline_console::Options {
            enabled: self.has_console,
            endpoints: self.endpoints(),
            sso_client_id: self.console_client_id.clone(),
            ..trunkline_console::Options::default()
        }
    }

    pub(super) fn datacenters(&self) -> impl Iterator<Item = DatacenterName> + use<> {
        DATACENTERS.into_iter().map(DatacenterName::from)
    }

    /// Returns whether the highest port fits in 16 bits.
    pub(super) fn ports_fit(&self) -> bool {
        self.base_port.checked_add(LAST_PORT_OFFSET).is_some()
    }

    fn address(&self, datacenter: &DatacenterName, offset: u16) -> String {
        let index = DATACENTERS.iter().position(|name| *name == datacenter.0).unwrap_or_default();
        let base = self.base_port + PORTS_PER_DATACENTER * u16::try_from(index).unwrap_or_default();
        format!("127.0.0.1:{}", base + offset)
    }

    pub(super) fn clients(&self, datacenter: &DatacenterName) -> String {
        self.address(datacenter, CLIENT_PORT_OFFSET)
    }

    /// Returns the client addresses of all datacenters in the format of `--endpoints`.
    pub(super) fn endpoints(&self) -> String {
        let endpoint = |datacenter: DatacenterName| format!("{datacenter}={}", self.clients(&datacenter));
        self.datacenters().map(endpoint).collect::<Vec<_>>().join(",")
    }

    /// Returns the address with which Kafka's clients in `datacenter` start.
    pub(super) fn kafka(&self, datacenter: &DatacenterName) -> String {
        match self.kafka_port.filter(|_| datacenter.0 == DATACENTERS[0]) {
            Some(port) => format!("127.0.0.1:{port}"),
            None => self.address(datacenter, KAFKA_PORT_OFFSET),
        }
    }

    /// Returns the addresses at which the other datacenters serve Kafka's clients of `home`.
    pub(super) fn kafka_failover(&self, home: &DatacenterName) -> String {
        let brokers: Brokers = self.brokers().parse().expect("the ports fit");
        let id = brokers.position(home).expect("every datacenter is a broker");
        let others = brokers.advertised(id).into_iter().filter(|broker| broker.node_id != i32::from(id));
        others.map(|broker| format!("{}:{}", broker.host, broker.port)).collect::<Vec<_>>().join(",")
    }

    /// Returns the value of the setting `kafka.brokers`.
    pub(super) fn brokers(&self) -> String {
        let broker = |datacenter: DatacenterName| format!("{datacenter}={}", self.kafka(&datacenter));
        self.datacenters().map(broker).collect::<Vec<_>>().join(",")
    }

    pub(super) fn admin(&self, datacenter: &DatacenterName) -> String {
        self.address(datacenter, ADMIN_PORT_OFFSET)
    }

    /// The nodes that start with the cluster, datacenter by datacenter.
    pub(super) fn plans(&self) -> Vec<NodeSpec> {
        self.all_plans().into_iter().filter(|plan| self.has_probes || plan.role != Role::Probe).collect()
    }

    /// Like [`Self::plans`], but always with the probes, which can be started later.
    pub(super) fn all_plans(&self) -> Vec<NodeSpec> {
        let mut plans = Vec::new();
        for datacenter in self.datacenters() {
            let voters = FURTHER_VOTERS.into_iter().take(2 * usize::from(self.voters_per_datacenter - 1));
            plans.extend(
                NODES.into_iter().chain(voters).chain([PROBE]).map(|node| self.plan(&datacenter, node)),
            );
        }
        plans
    }

    fn plan(&self, datacenter: &DatacenterName, (role, name, offset): (Role, &str, u16)) -> NodeSpec {
        let name = format!("{datacenter}-{name}");
        let address = self.address(datacenter, offset);
        let directory = |data: &Path| data.join(&datacenter.0).join(&name);
        NodeSpec {
            role,
            datacenter: datacenter.clone(),
            data: role.is_stateful().then(|| directory(&self.data)),
            // A node that restarts gets the newest map of this process.
            map_folder: None,
            listen: address.clone(),
            advertise: address,
            name,
        }
    }

    /// Checks that `map` has this layout's addresses, because nodes use the map to reach each other.
    ///
    /// # Errors
    /// Fails if the data was created with another base port or number of voters. The message names that value.
    pub(super) fn check(&self, map: &ClusterMap) -> Result<(), StartupError> {
        let data = self.data.display();
        for plan in self.plans() {
            let Some(listed) = map.nodes.iter().find(|node| node.name == plan.name) else { continue };
            if listed.address != plan.advertise {
                let original_port = port(&listed.address) + i64::from(self.base_port) - port(&plan.advertise);
                return Err(StartupError::new(format!(
                    "the data in {data} was created with --base-port {original_port}: use that, or another --data"
                )));
            }
        }
        let differs = |(name, url): (&DatacenterName, &String)| {
            map.datacenter(name).is_some() && map.archive.get(name).is_none_or(|actual| actual.url != *url)
        };
        if self.has_archive_flags && self.archive.iter().any(differs) {
            return Err(StartupError::new(format!(
                "the data in {data} has other archive locations: omit --archive, and use `trunkline archive set`"
            )));
        }
        if self.has_archive_flags && self.archive.is_empty() && !map.archive.is_empty() {
            return Err(StartupError::new(format!(
                "the data in {data} has archive locations: use another --data"
            )));
        }
        let is_listed = |voter: &(Role, &str, u16)| {
            let plan = self.plan(&DATACENTERS[0].into(), *voter);
            map.nodes.iter().any(|node| node.address == plan.advertise)
        };
        let voters = 1 + FURTHER_VOTERS.into_iter().filter(is_listed).count() / 2;
        if !map.nodes.is_empty() && voters != usize::from(self.voters_per_datacenter) {
            return Err(StartupError::new(format!(
                "the data in {data} was created with --voters-per-datacenter {voters}: use that, or another --data"
            )));
        }
        Ok(())
    }

    /// Returns the map file of the development cluster.
    ///
    /// It has few groups and buckets. They exist to spread work over machines; on one machine, more of them
    /// only shrink the batches in proposals and reports, which costs CPU time.
    pub(super) fn map_file(&self) -> MapFile {
        let mut round_trips = self.round_trips();
        let datacenters = self.datacenters().map(|name| Datacenter {
            round_trip_ms: round_trips.remove(&name).unwrap_or_default(),
            name,
            lost: false,
            buckets: None,
        });
        let stateful = self.plans().into_iter().filter(|plan| plan.role.is_stateful());
        MapFile {
            name: CLUSTER.to_owned(),
            replicas_per_datacenter: 2,
            voters_per_datacenter: self.voters_per_datacenter,
            buckets: 16,
            ordering_groups: Some(self.store_workers.into()),
            store_workers: Some(self.store_workers),
            position_groups: Some(1),
            datacenters: datacenters.collect(),
            nodes: stateful
                .map(|plan| NodeEntry {
                    name: plan.name,
                    role: plan.role,
                    datacenter: plan.datacenter,
                    address: plan.advertise,
                })
                .collect(),
            archive: self.archive.clone(),
        }
    }

    pub(super) fn round_trips(&self) -> RoundTrips {
        let mut round_trips = RoundTrips::new();
        for (a, b, measured) in ROUND_TRIPS_MS {
            let to: &mut BTreeMap<_, _> = round_trips.entry(a.into()).or_default();
            to.insert(b.into(), self.latency.round_trip_ms(measured));
        }
        round_trips
    }

    /// Returns the simulated WAN. It exists even with zero latency, so that its links can be cut.
    pub(super) fn wan(&self) -> Wan {
        let pairs = ROUND_TRIPS_MS.map(|(a, b, measured)| {
            let round_trip = Duration::from_millis(self.latency.round_trip_ms(measured).into());
            (a.into(), b.into(), round_trip)
        });
        let wan = Wan::new(pairs, None);
        for plan in self.all_plans() {
            wan.add_address(plan.advertise, plan.datacenter);
        }
        wan
    }

    /// Returns the addresses of the message-id nodes, which receive the cluster map first.
    pub(super) fn seeds(&self) -> Vec<String> {
        let voters = self.plans().into_iter().filter(|plan| plan.role == Role::MessageId);
        voters.map(|plan| plan.advertise).collect()
    }
}

/// Returns whether a broker can listen at `first` and the following ports.
pub(super) fn kafka_ports_are_free(first: u16) -> bool {
    (0..=FURTHER_KAFKA_PORTS)
        .all(|offset| TcpListener::bind(("127.0.0.1", first.saturating_add(offset))).is_ok())
}

fn port(address: &str) -> i64 {
    address.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(latency: &str) -> Layout {
        let latency = latency.parse().expect("a distance");
        Layout {
            base_port: 7100,
            kafka_port: None,
            data: "data".into(),
            latency,
            voters_per_datacenter: 1,
            store_workers: 1,
            has_probes: false,
            has_console: true,
            console_client_id: None,
            archive: BTreeMap::new(),
            has_archive_flags: false,
        }
    }

    #[test]
    fn layout_matches_documentation() {
        let layout = layout("real");
        let plans = layout.plans();
        assert_eq!(plans.len(), 18);
        let store = plans.iter().find(|plan| plan.name == "sea-store-2").expect("planned");
        assert_eq!(
            (store.listen.as_str(), store.data.clone()),
            ("127.0.0.1:7307", Some("data/sea/sea-store-2".into()))
        );
        assert_eq!(layout.clients(&"mci".into()), "127.0.0.1:7201");
        assert_eq!(layout.admin(&"nyc".into()), "127.0.0.1:7120");
        assert_eq!(layout.endpoints(), "nyc=127.0.0.1:7101,mci=127.0.0.1:7201,sea=127.0.0.1:7301");
        let probed = Layout { has_probes: true, ..layout.clone() }.plans();
        assert_eq!((probed.len(), probed[6].listen.as_str()), (21, "127.0.0.1:7108"));
        assert!(layout.ports_fit() && !Layout { base_port: 65_400, ..layout }.ports_fit());
    }

    #[test]
    fn only_nyc_gets_the_usual_kafka_port() {
        let usual = Layout { kafka_port: Some(USUAL_KAFKA_PORT), ..layout("real") };
        assert_eq!(usual.brokers(), "nyc=127.0.0.1:9092,mci=127.0.0.1:7240,sea=127.0.0.1:7340");
        assert_eq!(layout("real").kafka(&"nyc".into()), "127.0.0.1:7140");
        assert_eq!(usual.kafka_failover(&"sea".into()), "127.0.0.1:9095,127.0.0.1:7243");
    }

    #[test]
    fn taken_failover_port_is_detected() {
        let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
        assert!(!kafka_ports_are_free(taken.local_addr().expect("bound").port() - FURTHER_KAFKA_PORTS));
    }

    #[test]
    fn check_reports_original_base_port() {
        let ids: Vec<_> = (1..=12).map(trunkline_types::NodeId).collect();
        let made = layout("none");
        let map = made.map_file().map(&ids);
        assert_eq!(made.check(&map), Ok(()));
        assert_eq!(made.check(&ClusterMap::default()), Ok(()));
        let error = Layout { base_port: 29_000, ..made }.check(&map).expect_err("refused").to_string();
        assert_eq!(error, "the data in data was created with --base-port 7100: use that, or another --data");
    }

    #[test]
    fn check_reports_original_number_of_voters() {
        let (one, ids) = (layout("none"), Vec::from_iter((1..=24).map(trunkline_types::NodeId)));
        let three = Layout { voters_per_datacenter: 3, ..one.clone() };
        for (made, other) in [(&one, &three), (&three, &one)] {
            let map = made.map_file().map(&ids);
            assert_eq!((map.validate(), made.check(&map)), (Ok(()), Ok(())));
            let error = other.check(&map).expect_err("refused").to_string();
            assert!(
                error.contains(&format!("--voters-per-datacenter {}:", made.voters_per_datacenter)),
                "{error}"
            );
        }
    }

    #[test]
    fn only_explicit_locations_must_match_the_data() {
        let ids = Vec::from_iter((1..=12).map(trunkline_types::NodeId));
        let none = Layout { has_archive_flags: true, ..layout("none") };
        let some = Layout {
            archive: none.datacenters().map(|name| (name, "/a".to_owned())).collect(),
            ..none.clone()
        };
        for (made, other) in [(&none, &some), (&some, &none)] {
            let map = made.map_file().map(&ids);
            assert_eq!((made.check(&map), other.check(&ClusterMap::default())), (Ok(()), Ok(())));
            assert!(other.check(&map).expect_err("refused").to_string().contains("archive locations"));
            assert_eq!(Layout { has_archive_flags: false, ..other.clone() }.check(&map), Ok(()));
        }
    }

    #[test]
    fn map_is_valid_for_any_latency() {
        for (latency, worst) in [("real", 72), ("150ms", 150), ("none", 0)] {
            let layout = layout(latency);
            let ids: Vec<_> = (1..=12).map(trunkline_types::NodeId).collect();
            let map = layout.map_file().map(&ids);
            assert_eq!(map.validate(), Ok(()));
            assert_eq!(map.round_trip_worst(), Duration::from_millis(worst));
            assert_eq!(layout.latency.to_string(), latency);
        }
        assert!("far".parse::<WanLatency>().is_err() && "1h".parse::<WanLatency>().is_err());
    }
}
