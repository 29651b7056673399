//! The map file, which lists a cluster's nodes. `trunkline cluster init`, `add` and `apply` read it, and `trunkline dev`
//! generates one in memory.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use trunkline_api::admin_v1::{DesiredCluster, DesiredDatacenter, NodeReference};
use trunkline_types::archive::ArchiveLocation;
use trunkline_types::limits::{ORDERING_GROUPS_DEFAULT, POSITION_GROUPS_DEFAULT};
use trunkline_types::map::InvalidMap;
use trunkline_types::{
    ClusterId, ClusterMap, Datacenter, DatacenterName, FeatureState, FeatureVersion, Node, NodeId, Role,
    hash64,
};

use crate::failure::Failure;

/// The TOML file in which an operator lists a cluster's datacenters and nodes. It is used to build the cluster map.
///
/// The file identifies nodes by address, because each node generates its own ID when it first starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct MapFile {
    /// The cluster's name.
    pub name: String,
    /// Number of replicas of each bucket in each datacenter. Default: 2.
    #[serde(default = "two")]
    pub replicas_per_datacenter: u16,
    /// Number of voters of each Raft group in each datacenter. Default: 1.
    #[serde(default = "one")]
    pub voters_per_datacenter: u16,
    /// Number of buckets that topics are hashed into. Default: 4,096.
    #[serde(default = "buckets")]
    pub buckets: u32,
    /// Number of Raft groups that assign message IDs. Default: 2 for a new cluster; an existing cluster keeps its
    /// number.
    pub ordering_groups: Option<u16>,
    /// Number of Raft groups that store subscription positions. Default: 2 for a new cluster; an existing cluster
    /// keeps its number.
    pub position_groups: Option<u16>,
    /// Number of workers of each store, at most `ordering-groups`. A worker keeps the books of its ordering groups on one core. More
    /// workers let a store use more cores, but make its writes smaller. Default: 1 for a new cluster; an existing cluster keeps its number.
    pub store_workers: Option<u8>,
    /// The datacenters. Each has a `name` and a table `round-trip-ms`, which maps the names of other
    /// datacenters to round-trip times in milliseconds. The time between two datacenters needs to be listed
    /// under only one of them.
    pub datacenters: Vec<Datacenter>,
    /// The stateful nodes of all datacenters.
    pub nodes: Vec<NodeEntry>,
    /// The archive location of each datacenter, by its name: a URL or a directory. Only `trunkline cluster init` uses it, and
    /// `trunkline archive set` changes the locations later. By default, nothing is archived.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub archive: BTreeMap<DatacenterName, String>,
}

/// A node as listed in the map file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct NodeEntry {
    /// The human-readable name, such as `nyc-store-1`.
    pub name: String,
    /// The service that the node runs: `message-store`, `message-id` or `subscription-position`.
    pub role: Role,
    /// The datacenter that the node runs in.
    pub datacenter: DatacenterName,
    /// The `HOST:PORT` of the node's internal listener.
    pub address: String,
}

fn one() -> u16 {
    1
}

fn two() -> u16 {
    2
}

fn buckets() -> u32 {
    MapFile::BUCKETS_DEFAULT
}

impl MapFile {
    /// The number of buckets of a file that has none.
    pub const BUCKETS_DEFAULT: u32 = 4_096;

    /// Reads and validates a TOML map file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or describes an invalid cluster.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let invalid = |why: &dyn std::fmt::Display| Failure::Usage(format!("{}: {why}", path.display()));
        let text = trunkline_text::read_to_string(path).map_err(|error| invalid(&error))?;
        let file: Self = toml::from_str(&text).map_err(|error| invalid(&first_line(&error)))?;
        for (name, url) in &file.archive {
            let problem = |why: &dyn std::fmt::Display| invalid(&format!("archive.{name}: {why}"));
            trunkline_objects::check_archive_location(url).map_err(|error| problem(&error))?;
            if !file.datacenters.iter().any(|datacenter| datacenter.name == *name) {
                return Err(problem(&"the file has no such datacenter"));
            }
        }
        file.validate().map_err(|error| invalid(&error))?;
        Ok(file)
    }

    /// Validates the map with placeholder IDs, so that mistakes are reported before any node is contacted.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn validate(&self) -> Result<(), InvalidMap> {
        let ids: Vec<NodeId> = (1..).map(NodeId).take(self.nodes.len()).collect();
        let features = FeatureState::finalized(FeatureVersion::LATEST);
        ClusterMap { features, ..self.map(&ids) }.validate()
    }

    /// Builds the initial cluster map (version 1) of a new cluster. `ids` holds the ID of each node, in the order
    /// in which the file lists the nodes.
    ///
    /// The cluster ID is a hash of the cluster's name and the node IDs. Repeating the call for the same nodes
    /// therefore produces the same map.
    pub fn map(&self, ids: &[NodeId]) -> ClusterMap {
        let nodes = self.nodes.iter().zip(ids).map(|(node, id)| Node {
            id: *id,
            role: node.role,
            datacenter: node.datacenter.clone(),
            address: node.address.clone(),
            name: node.name.clone(),
            inherited_slot: None,
        });
        let mut map = ClusterMap {
            cluster: ClusterId(0),
            name: self.name.clone(),
            version: 1,
            datacenters: self.datacenters.clone(),
            nodes: nodes.collect(),
            replicas_per_datacenter: self.replicas_per_datacenter,
            voters_per_datacenter: self.voters_per_datacenter,
            buckets: self.buckets,
            ordering_groups: self.ordering_groups.unwrap_or(ORDERING_GROUPS_DEFAULT),
            position_groups: self.position_groups.unwrap_or(POSITION_GROUPS_DEFAULT),
            store_workers: self.store_workers.filter(|workers| *workers != 1),
            archive: self
                .archive
                .iter()
                .map(|(name, url)| (name.clone(), ArchiveLocation::new(url)))
                .collect(),
            ..ClusterMap::default()
        };
        let id_bytes: Vec<u8> = map.nodes.iter().flat_map(|node| node.id.0.to_be_bytes()).collect();
        map.cluster = ClusterId(hash64(&[self.name.as_bytes(), &id_bytes].concat()).max(1));
        map
    }
}

impl From<MapFile> for DesiredCluster {
    fn from(file: MapFile) -> Self {
        let datacenters = file.datacenters.into_iter().map(|datacenter| DesiredDatacenter {
            name: datacenter.name.0,
            round_trip_ms: datacenter.round_trip_ms.into_iter().map(|(other, ms)| (other.0, ms)).collect(),
        });
        let nodes = file.nodes.into_iter().map(|node| NodeReference {
            address: node.address,
            name: node.name,
            role: node.role.as_str().to_owned(),
            datacenter: node.datacenter.0,
            id: 0,
        });
        Self {
            name: file.name,
            datacenters: datacenters.collect(),
            nodes: nodes.collect(),
            replicas_per_datacenter: file.replicas_per_datacenter.into(),
            voters_per_datacenter: file.voters_per_datacenter.into(),
            buckets: file.buckets,
            ordering_groups: file.ordering_groups.map_or(0, u32::from),
            position_groups: file.position_groups.map_or(0, u32::from),
            store_workers: file.store_workers.map_or(0, u32::from),
        }
    }
}

/// Reduces a multi-line TOML error to its position and message.
fn first_line(error: &toml::de::Error) -> String {
    let text = error.to_string();
    let position = text.lines().next().unwrap_or_default();
    if position.contains(error.message()) {
        position.to_owned()
    } else {
        format!("{position}: {}", error.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = r#"
        name = "one"
        replicas-per-datacenter = 1
        datacenters = [{ name = "nyc" }]
        nodes = [
            { name = "a", role = "message-id", datacenter = "nyc", address = "127.0.0.1:1" },
            { name = "b", role = "subscription-position", datacenter = "nyc", address = "127.0.0.1:2" },
            { name = "c", role = "message-store", datacenter = "nyc", address = "127.0.0.1:3" },
        ]"#;

    fn read(text: &str) -> Result<MapFile, Failure> {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let path = folder.path().join("map.toml");
        std::fs::write(&path, text).expect("written");
        MapFile::read(&path)
    }

    #[test]
    fn cluster_id_is_deterministic() {
        let file = read(ONE).expect("valid");
        let ids = [NodeId(1), NodeId(2), NodeId(3)];
        assert_eq!(file.map(&ids), file.map(&ids));
        assert_ne!(file.map(&ids).cluster, file.map(&[NodeId(1), NodeId(2), NodeId(4)]).cluster);
        assert_eq!(file.map(&ids).validate(), Ok(()));
    }

    #[test]
    fn first_map_has_the_locations_of_the_file() {
        let file = read(&format!("{ONE}\narchive.nyc = 's3://a?region=b'")).expect("valid");
        assert_eq!(file.map(&[]).archive, [("nyc".into(), ArchiveLocation::new("s3://a?region=b"))].into());
    }

    #[test]
    fn invalid_file_gives_one_line_error() {
        for (change, expected) in [
            (("name = \"one\"", "names = \"one\""), "unknown field `names`"),
            (("role = \"message-store\"", "role = \"push\""), "push"),
            (
                (
                    "datacenter = \"nyc\", address = \"127.0.0.1:3\"",
                    "datacenter = \"x\", address = \"127.0.0.1:3\"",
                ),
                "\"x\"",
            ),
            (("replicas-per-datacenter = 1", "replicas-per-datacenter = 0"), "replicas-per-datacenter"),
            (("nodes =", "archive.nyc = 's3:/a'\nnodes ="), "archive.nyc: a relative directory"),
            (("nodes =", "archive.sea = 's3://a'\nnodes ="), "archive.sea: the file has no such datacenter"),
        ] {
            let error = read(&ONE.replace(change.0, change.1)).expect_err("refused").to_string();
            assert!(error.contains("map.toml") && error.contains(expected), "{error}");
            assert!(!error.contains('\n'));
        }
    }
}
