//! The cluster map: a versioned document, committed in group 0, that lists the datacenters and the stateful
//! nodes.
//!
//! - [`placement`]: the datacenters, the nodes and the stores of each bucket.
//! - [`change`]: the versions through which the map moves from one placement to another.
//! - [`locations`]: the places where the datacenters keep archived messages.

pub mod change;
pub mod locations;
pub mod placement;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::access::{AccessPolicy, InvalidPolicy};
use crate::archive::ArchiveLocation;
use crate::features::{FeatureState, FeatureVersion};
use crate::ids::{Bucket, ClusterId, GroupId, NodeId};
use crate::limits::{BUCKETS_MAX, PEER_NUMBER_MAX};

pub use change::{Change, ChangeError, NodeStatus, Phase, Replaced};
pub use locations::{InvalidLocations, check_location_url};
pub use placement::{BucketTable, Placement, PlacementRef};

/// A datacenter's name, for example `nyc`.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
#[serde(transparent)]
#[cbor(transparent)]
pub struct DatacenterName(#[n(0)] pub String);

impl fmt::Display for DatacenterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for DatacenterName {
    fn from(name: &str) -> Self {
        Self(name.to_owned())
    }
}

/// The service that a node runs. A node has one role, and a process may run several nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Accepts messages and topic calls from clients.
    Push,
    /// Delivers subscriptions and serves reads to clients.
    Pop,
    /// Runs the Raft groups that assign message IDs and hold the cluster map.
    MessageId,
    /// Runs the Raft groups that store the acknowledgements of subscriptions.
    SubscriptionPosition,
    /// Stores, replicates and indexes records.
    MessageStore,
    /// Monitors the SLOs through the public API.
    Probe,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 6] =
        [Self::Push, Self::Pop, Self::MessageId, Self::SubscriptionPosition, Self::MessageStore, Self::Probe];

    /// Returns the role's name as used in configuration and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Push => "push",
            Self::Pop => "pop",
            Self::MessageId => "message-id",
            Self::SubscriptionPosition => "subscription-position",
            Self::MessageStore => "message-store",
            Self::Probe => "probe",
        }
    }

    /// Returns `true` if the role has a data directory and thus a permanent node ID. Other nodes get a new ID
    /// at each start and are not listed in the map.
    pub fn is_stateful(self) -> bool {
        matches!(self, Self::MessageId | Self::SubscriptionPosition | Self::MessageStore)
    }

    /// Returns `true` if the role serves the public API.
    pub fn serves_clients(self) -> bool {
        matches!(self, Self::Push | Self::Pop)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|role| role.as_str() == text).ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|role| role.as_str()).collect();
            format!("{text:?} is not a role; roles are {}", names.join(", "))
        })
    }
}

/// A datacenter's entry in the cluster map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Datacenter {
    /// The datacenter's name, unique in the map.
    pub name: DatacenterName,
    /// Round-trip times to other datacenters, in milliseconds. Each pair needs an entry on only one side.
    #[serde(default)]
    pub round_trip_ms: BTreeMap<DatacenterName, u32>,
    /// Whether an operator has declared the datacenter lost. Trims do not wait for a lost datacenter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// The stores of each bucket. If `None`, as in a new cluster, rendezvous hashing assigns the buckets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buckets: Option<BucketTable>,
}

/// A stateful node's entry in the cluster map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Node {
    /// The node's permanent ID.
    pub id: NodeId,
    /// The service that the node runs.
    pub role: Role,
    /// The datacenter in which the node runs.
    pub datacenter: DatacenterName,
    /// `HOST:PORT` of its internal listener; the host may be a DNS name, resolved again at each connection.
    pub address: String,
    /// A human-readable name, unique in the map, such as `nyc-store-1`.
    pub name: String,
    /// The placement slot inherited from a replaced node, which is the ID of the slot's first owner. `None`
    /// if the node did not replace another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited_slot: Option<NodeId>,
}

impl Node {
    /// Returns the node's *slot*: the ID to which buckets and Raft groups are assigned.
    ///
    /// This is normally the node's own ID. A node that replaces another inherits its slot, and so gets exactly the
    /// old node's buckets and groups.
    pub fn slot(&self) -> NodeId {
        self.inherited_slot.unwrap_or(self.id)
    }
}

/// The cluster's datacenters, stateful nodes and placement parameters.
///
/// The fields describe the placement that counts for durability and routing. During a change, [`Change::other`] holds a
/// second placement. [`Self::node`], [`Self::nodes_of`] and [`Self::datacenter`] ignore it, whereas [`Self::member`],
/// [`Self::members_of`] and [`Self::any_datacenter`] search both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ClusterMap {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The cluster's human-readable name. A node that is configured with another name does not join.
    pub name: String,
    /// Increases with each change, except those of [`Self::policy`]. 0 means that the cluster has not been initialized.
    pub version: u64,
    /// The feature versions that the cluster uses and requires.
    #[serde(default, skip_serializing_if = "FeatureState::is_first")]
    pub features: FeatureState,
    /// The datacenters that count for durability.
    pub datacenters: Vec<Datacenter>,
    /// The stateful nodes, except those that only [`Change::other`] lists.
    pub nodes: Vec<Node>,
    /// The number of stores per datacenter that replicate each bucket.
    pub replicas_per_datacenter: u16,
    /// The number of voters per datacenter in each Raft group.
    pub voters_per_datacenter: u16,
    /// The number of buckets. It is a power of two, fixed by `cluster init`.
    pub buckets: u32,
    /// The number of Raft groups that order messages.
    pub ordering_groups: u16,
    /// The number of Raft groups that store subscription positions.
    pub position_groups: u16,
    /// The number of workers of each store, if it is more than 1. It is fixed by `cluster init`, and needs feature version 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_workers: Option<u8>,
    /// The location of each datacenter's archived messages. If there is none, the cluster archives nothing. It needs feature
    /// version 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub archive: BTreeMap<DatacenterName, ArchiveLocation>,
    /// The change of placement in progress. There is at most one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<Change>,
    /// The version of the latest start, transition or immediate edit, or 0 if there was none. Every ordering group
    /// commits a cutover for it, after which entries that were proposed under an older map have no effect. Stored maps
    /// name it `fence`.
    #[serde(rename = "fence", default, skip_serializing_if = "is_zero")]
    pub cutover: u64,
    /// The ID of the latest change that was cancelled, or 0. It shows how a change ended once the change is gone.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last_cancelled: u64,
    /// The members that were not in the cluster's first map. They never initialize a Raft group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<NodeId>,
    /// The *retired* nodes: all that have been replaced or removed. They can never rejoin.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Replaced>,
    /// The grants and quotas. A change increases the policy's own version and not [`Self::version`], so it does not
    /// interrupt the streams between nodes.
    #[serde(default, skip_serializing_if = "AccessPolicy::is_initial")]
    pub policy: AccessPolicy,
}

/// The fields of a [`ClusterMap`] that every release can read, also in a map with fields that it does not know. Their
/// encoding must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct MapHeader {
    /// See [`ClusterMap::cluster`].
    pub cluster: ClusterId,
    /// See [`ClusterMap::version`].
    pub version: u64,
    /// See [`ClusterMap::features`].
    #[serde(default)]
    pub features: FeatureState,
}

impl MapHeader {
    /// Returns the header of the map in `json`, or `None` if that is not a map.
    pub fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }
}

/// The reason why a cluster map is invalid. Each error message starts with the name of the offending setting in the
/// cluster's configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidMap {
    /// The map has no datacenter.
    #[error("datacenters: at least one is needed")]
    NoDatacenter,
    /// Two datacenters have this name.
    #[error("datacenters: {0:?} is named twice")]
    DuplicateDatacenter(String),
    /// The round-trip time between these two datacenters is missing.
    #[error("datacenters: no round-trip-ms between {0:?} and {1:?}")]
    NoRoundTrip(String, String),
    /// This node has the same name, ID or slot as another.
    #[error("nodes: {0:?} is named twice")]
    DuplicateNode(String),
    /// The node (first field) is in a datacenter (second field) that the map does not list.
    #[error("nodes: {0:?} is in {1:?}, which is not a datacenter of this map")]
    UnknownDatacenter(String, String),
    /// The node has a stateless role.
    #[error("nodes: {0:?} has role {1}, which is stateless and must not be listed in the map")]
    Stateless(String, Role),
    /// The datacenter has no node with this stateful role.
    #[error("nodes: {0:?} has no {1}")]
    RoleMissing(String, Role),
    /// The node is listed as both a member and retired.
    #[error("nodes: {0:?} was replaced or removed")]
    Replaced(String),
    /// The bucket table of this datacenter does not match its stores, the number of buckets or the number of replicas.
    #[error("datacenters: the buckets of {0:?} do not match its stores")]
    BucketTable(String),
    /// The change in progress is inconsistent with the rest of the map, for this reason.
    #[error("change: {0}")]
    Change(&'static str),
    /// A numeric setting is out of range. The fields are its key, its value and the rule that it violates.
    #[error("{0}: {1} is not {2}")]
    OutOfRange(&'static str, u64, &'static str),
    /// The archive locations are invalid.
    #[error("archive: {0}")]
    Locations(#[from] InvalidLocations),
    /// The access policy is invalid.
    #[error("policy: {0}")]
    Policy(#[from] InvalidPolicy),
}

impl ClusterMap {
    /// Returns the version of the map and that of its policy. Group 0 commits the changes of both in one log, so of
    /// two maps of one cluster, the later has the greater pair.
    pub fn versions(&self) -> (u64, u64) {
        (self.version, self.policy.version)
    }

    /// Returns whether this map is newer than one with these [`versions`](Self::versions): neither of its versions
    /// is lower, and one is higher.
    pub fn is_newer_than(&self, (version, policy_version): (u64, u64)) -> bool {
        self.version >= version
            && self.policy.version >= policy_version
            && self.versions() != (version, policy_version)
    }

    /// Returns a copy of this map with an empty policy. It is cheap even if the policy is large.
    #[must_use]
    pub fn without_policy(&self) -> Self {
        Self {
            name: self.name.clone(),
            datacenters: self.datacenters.clone(),
            nodes: self.nodes.clone(),
            archive: self.archive.clone(),
            change: self.change.clone(),
            added: self.added.clone(),
            replaced: self.replaced.clone(),
            policy: AccessPolicy::default(),
            ..*self
        }
    }

    /// Checks that the map is complete and consistent.
    ///
    /// # Errors
    /// Returns an [`InvalidMap`] for the first problem found.
    pub fn validate(&self) -> Result<(), InvalidMap> {
        check_number("version", self.version, self.version <= PEER_NUMBER_MAX, "at most 2^48")?;
        let buckets_valid = self.buckets.is_power_of_two() && self.buckets <= BUCKETS_MAX;
        check_number("buckets", self.buckets.into(), buckets_valid, "a power of two of at most 65536")?;
        check_number("ordering-groups", self.ordering_groups.into(), self.ordering_groups > 0, "at least 1")?;
        check_number("position-groups", self.position_groups.into(), self.position_groups > 0, "at least 1")?;
        if let Some(workers) = self.store_workers {
            let is_valid = workers > 0 && u16::from(workers) <= self.ordering_groups;
            check_number("store-workers", workers.into(), is_valid, "from 1 to ordering-groups")?;
            let is_supported = self.features.allows_version_2();
            check_number(
                "store-workers",
                workers.into(),
                is_supported,
                "1 unless all nodes support feature version 2",
            )?;
        }
        check_number("fence", self.cutover, self.cutover <= self.version, "at most the version")?;
        let FeatureState { active, required } = self.features;
        let active_valid = (FeatureVersion::FIRST..=required).contains(&active);
        check_number("features.active", active.0.into(), active_valid, "from 1 to the required version")?;
        self.policy.validate()?;
        self.placement().validate(self.buckets)?;
        self.validate_change()?;
        self.validate_locations()
    }

    /// Returns the placement that counts for durability and routing.
    pub fn placement(&self) -> PlacementRef<'_> {
        PlacementRef {
            datacenters: &self.datacenters,
            nodes: &self.nodes,
            replicas_per_datacenter: self.replicas_per_datacenter,
            voters_per_datacenter: self.voters_per_datacenter,
        }
    }

    /// Returns the node with this ID. Returns `None` for an unknown node, and for one that is joining or leaving.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the nodes that have `role`.
    pub fn nodes_of(&self, role: Role) -> impl Iterator<Item = &Node> + '_ {
        self.nodes.iter().filter(move |node| node.role == role)
    }

    /// Returns the datacenter with this name.
    pub fn datacenter(&self, name: &DatacenterName) -> Option<&Datacenter> {
        self.datacenters.iter().find(|datacenter| datacenter.name == *name)
    }

    /// Returns the round-trip time between two datacenters of either placement. It is zero if they are the same or if
    /// either is unknown.
    pub fn round_trip(&self, a: &DatacenterName, b: &DatacenterName) -> Duration {
        if a == b {
            return Duration::ZERO;
        }
        let configured = self.placement().round_trip(a, b).or_else(|| self.other()?.round_trip(a, b));
        configured.unwrap_or_else(|| {
            // A change that adds one datacenter and removes another has no round-trip time between the two.
            let are_known = self.any_datacenter(a).is_some() && self.any_datacenter(b).is_some();
            if are_known { self.round_trip_worst() } else { Duration::ZERO }
        })
    }

    /// Returns the longest round-trip time between any two datacenters of either placement. All Raft timeouts are
    /// derived from it.
    pub fn round_trip_worst(&self) -> Duration {
        let other = self.other().map(PlacementRef::round_trip_worst).unwrap_or_default();
        self.placement().round_trip_worst().max(other)
    }

    /// Returns all Raft groups: group 0, the ordering groups and the position groups.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        let ordering = (0..self.ordering_groups).map(GroupId::ordering);
        let position = (0..self.position_groups).map(GroupId::position);
        std::iter::once(GroupId::MAP).chain(ordering).chain(position)
    }

    /// Returns the group that orders the messages of `bucket`.
    pub fn ordering_group(&self, bucket: Bucket) -> GroupId {
        GroupId::ordering(bucket.0 % self.ordering_groups)
    }

    /// Returns the number of workers of each store.
    pub fn store_worker_count(&self) -> u8 {
        self.store_workers.unwrap_or(1)
    }

    /// Returns the worker that has `bucket` in each store. It has all buckets of that ordering group.
    #[allow(clippy::cast_possible_truncation, reason = "below the number of workers, a u8")]
    pub fn store_worker(&self, bucket: Bucket) -> u8 {
        self.store_workers
            .map_or(0, |workers| (self.ordering_group(bucket).number % u16::from(workers)) as u8)
    }

    /// Returns the rule that places the partitions of topics.
    pub fn partition_layout(&self) -> crate::PartitionLayout {
        crate::PartitionLayout { buckets: self.buckets, groups: self.ordering_groups }
    }

    /// Returns the group that stores the position of the subscription (`topic`, `consumer`).
    ///
    /// The group of a global consumer name does not depend on the topic, so one group can keep that name unique.
    #[allow(clippy::cast_possible_truncation, reason = "below position_groups, a u16")]
    pub fn position_group(&self, topic: crate::TopicId, consumer: &str) -> GroupId {
        let is_global = consumer.starts_with(crate::ConsumerName::GLOBAL_MARKER);
        let topic = if is_global { crate::TopicId::ANY } else { topic };
        let mut key = topic.0.to_be_bytes().to_vec();
        key.extend_from_slice(consumer.as_bytes());
        GroupId::position((crate::hash64(&key) % u64::from(self.position_groups)) as u16)
    }

    /// Returns the position group that stores the members and offsets of a consumer group.
    pub fn position_group_of(&self, name: &crate::ConsumerGroupName) -> GroupId {
        self.position_group_by_name(name.as_str())
    }

    /// Returns the position group that decides the transactions of a transactional ID.
    pub fn transaction_coordinator(&self, transactional_id: &str) -> GroupId {
        self.position_group_by_name(transactional_id)
    }

    #[allow(clippy::cast_possible_truncation, reason = "below position_groups, a u16")]
    fn position_group_by_name(&self, name: &str) -> GroupId {
        GroupId::position((crate::hash64(name.as_bytes()) % u64::from(self.position_groups)) as u16)
    }

    /// Returns the number of datacenters in which a record must be durable before it gets an ID. This is two, or
    /// one if the cluster has only one datacenter. Datacenters that are still joining do not count.
    pub fn datacenters_needed(&self) -> usize {
        self.datacenters.len().min(2)
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn check_number(
    field: &'static str,
    value: u64,
    is_valid: bool,
    rule: &'static str,
) -> Result<(), InvalidMap> {
    if is_valid { Ok(()) } else { Err(InvalidMap::OutOfRange(field, value, rule)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a valid map with three datacenters.
    pub(crate) fn three_datacenters() -> ClusterMap {
        let datacenter = |name: &str, trips: &[(&str, u32)]| Datacenter {
            name: name.into(),
            round_trip_ms: trips.iter().map(|&(to, ms)| (to.into(), ms)).collect(),
            lost: false,
            buckets: None,
        };
        let mut nodes = Vec::new();
        for (i, name) in ["nyc", "mci", "sea"].into_iter().enumerate() {
            for (j, role) in
                [Role::MessageId, Role::SubscriptionPosition, Role::MessageStore].into_iter().enumerate()
            {
                nodes.push(Node {
                    id: NodeId((i * 10 + j + 1) as u64),
                    role,
                    datacenter: name.into(),
                    address: format!("127.0.0.1:{}", 7000 + i * 10 + j),
                    name: format!("{name}-{role}"),
                    inherited_slot: None,
                });
            }
        }
        ClusterMap {
            cluster: ClusterId(1),
            name: "test".into(),
            version: 1,
            datacenters: vec![
                datacenter("nyc", &[("mci", 33), ("sea", 70)]),
                datacenter("mci", &[("sea", 72)]),
                datacenter("sea", &[]),
            ],
            nodes,
            replicas_per_datacenter: 2,
            voters_per_datacenter: 1,
            buckets: 256,
            ordering_groups: 4,
            position_groups: 4,
            ..ClusterMap::default()
        }
    }

    #[test]
    fn store_workers_divide_the_ordering_groups() {
        let features = FeatureState::finalized(FeatureVersion::SECOND);
        let with = |workers| ClusterMap { store_workers: Some(workers), features, ..three_datacenters() };
        assert_eq!([0, 1, 2, 3, 4, 5].map(|bucket| with(3).store_worker(Bucket(bucket))), [0, 1, 2, 0, 0, 1]);
        assert_eq!([0, 2, 4, 5].map(|workers| with(workers).validate().is_ok()), [false, true, true, false]);
        assert!(ClusterMap { features: FeatureState::default(), ..with(2) }.validate().is_err());
    }

    #[test]
    fn round_trips_are_symmetric() {
        let map = three_datacenters();
        assert_eq!(map.validate(), Ok(()));
        assert_eq!(map.round_trip(&"sea".into(), &"mci".into()), Duration::from_millis(72));
        assert_eq!(map.round_trip(&"sea".into(), &"sea".into()), Duration::ZERO);
        assert_eq!(map.round_trip_worst(), Duration::from_millis(72));
    }

    #[test]
    fn newer_map_has_no_lower_version() {
        let mut map = ClusterMap { version: 5, ..three_datacenters() };
        map.policy.version = 3;
        for (other, is_newer) in
            [((4, 3), true), ((5, 2), true), ((5, 3), false), ((4, 4), false), ((6, 2), false)]
        {
            assert_eq!(map.is_newer_than(other), is_newer, "{other:?}");
        }
    }

    #[test]
    fn validation_errors_name_the_key() {
        let broken = |change: fn(&mut ClusterMap)| {
            let mut map = three_datacenters();
            change(&mut map);
            map.validate().expect_err("broken").to_string()
        };
        assert_eq!(broken(|m| m.version = u64::MAX), "version: 18446744073709551615 is not at most 2^48");
        assert_eq!(broken(|m| m.buckets = 100), "buckets: 100 is not a power of two of at most 65536");
        assert_eq!(
            broken(|m| m.datacenters[0].round_trip_ms.clear()),
            "datacenters: no round-trip-ms between \"nyc\" and \"mci\""
        );
        assert_eq!(broken(|m| m.nodes[1].id = m.nodes[0].id), "nodes: \"nyc-message-id\" is named twice");
        assert_eq!(broken(|m| drop(m.nodes.remove(0))), "nodes: \"nyc\" has no message-id");
        assert_eq!(
            broken(|m| m.features.active = FeatureVersion(2)),
            "features.active: 2 is not from 1 to the required version"
        );
    }

    #[test]
    fn header_is_readable_in_a_map_with_unknown_fields() {
        let json = br#"{"cluster": "000000000000002a", "version": 7, "features": {"active": 8, "required": 9}, "new": 1}"#;
        let features = FeatureState { active: FeatureVersion(8), required: FeatureVersion(9) };
        assert_eq!(MapHeader::parse(json), Some(MapHeader { cluster: ClusterId(42), version: 7, features }));
        for features in [FeatureState::default(), features] {
            let json = serde_json::to_vec(&ClusterMap { features, ..three_datacenters() }).unwrap();
            assert_eq!(
                MapHeader::parse(&json),
                Some(MapHeader { cluster: ClusterId(1), version: 1, features })
            );
        }
    }

    #[test]
    fn node_id_text_round_trips() {
        let map = three_datacenters();
        let node = &map.nodes[0];
        assert_eq!(NodeId::try_from(String::from(node.id)), Ok(node.id));
    }
}
