//! A placement: the datacenters, the nodes, the numbers of replicas and voters, and the stores of each bucket.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Datacenter, DatacenterName, InvalidMap, Node, Role, check_number};
use crate::ids::{Bucket, NodeId};

/// The replicas of every bucket in one datacenter, as [slots](Node::slot) in rank order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct BucketTable {
    slots: Vec<NodeId>,
    /// The number of replicas of each bucket.
    width: u16,
    /// `width` indexes into `slots` for each bucket. Indexes keep the map small.
    replicas: Vec<u16>,
}

impl BucketTable {
    /// Creates a table from one row per bucket. A row lists the bucket's replicas as indexes into `slots`.
    ///
    /// # Panics
    /// Panics if the rows differ in length, or if a length or an index exceeds 65,535.
    pub fn new(slots: Vec<NodeId>, rows: &[Vec<usize>]) -> Self {
        let width = rows.first().map_or(0, Vec::len);
        assert!(rows.iter().all(|row| row.len() == width), "all buckets have the same number of replicas");
        let narrow =
            |number: usize| u16::try_from(number).expect("a datacenter has fewer than 65,536 stores");
        Self { slots, width: narrow(width), replicas: rows.iter().flatten().copied().map(narrow).collect() }
    }

    /// Returns the slots of the replicas of `bucket` in rank order, or nothing if the bucket is out of range.
    pub fn slots(&self, bucket: Bucket) -> impl Iterator<Item = NodeId> + '_ {
        let width = usize::from(self.width);
        let start = usize::from(bucket.0) * width;
        let row = self.replicas.get(start..start + width).unwrap_or_default();
        row.iter().filter_map(|&index| self.slots.get(usize::from(index)).copied())
    }

    /// Returns `true` if each of `buckets` buckets has `width` different replicas among the slots in `stores`.
    fn is_valid(&self, stores: &[NodeId], width: usize, buckets: u32) -> bool {
        fn is_distinct<T: PartialEq>(items: &[T]) -> bool {
            items.iter().enumerate().all(|(index, item)| !items[..index].contains(item))
        }
        usize::from(self.width) == width
            && self.replicas.len() == width * buckets as usize
            && self.slots.iter().all(|slot| stores.contains(slot))
            && is_distinct(&self.slots)
            && self.replicas.iter().all(|&index| usize::from(index) < self.slots.len())
            && self.replicas.chunks(width).all(is_distinct)
    }
}

/// The part of the cluster map that a change can alter. The fields are those of [`ClusterMap`](super::ClusterMap).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Placement {
    /// The datacenters, each with the stores of its buckets.
    pub datacenters: Vec<Datacenter>,
    /// The stateful nodes.
    pub nodes: Vec<Node>,
    /// The number of stores per datacenter that replicate each bucket.
    pub replicas_per_datacenter: u16,
    /// The number of voters per datacenter in each Raft group.
    pub voters_per_datacenter: u16,
}

impl Placement {
    /// Borrows the placement for lookups.
    pub fn view(&self) -> PlacementRef<'_> {
        PlacementRef {
            datacenters: &self.datacenters,
            nodes: &self.nodes,
            replicas_per_datacenter: self.replicas_per_datacenter,
            voters_per_datacenter: self.voters_per_datacenter,
        }
    }

    /// Removes a datacenter, its nodes and the round-trip times to it.
    pub fn remove_datacenter(&mut self, name: &DatacenterName) {
        self.nodes.retain(|node| node.datacenter != *name);
        self.datacenters.retain(|datacenter| datacenter.name != *name);
        for datacenter in &mut self.datacenters {
            datacenter.round_trip_ms.remove(name);
        }
    }
}

/// A borrowed [`Placement`]. It gives a map's own placement and the other placement of its change the same type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacementRef<'a> {
    /// The datacenters, each with the stores of its buckets.
    pub datacenters: &'a [Datacenter],
    /// The stateful nodes.
    pub nodes: &'a [Node],
    /// The number of stores per datacenter that replicate each bucket.
    pub replicas_per_datacenter: u16,
    /// The number of voters per datacenter in each Raft group.
    pub voters_per_datacenter: u16,
}

impl<'a> PlacementRef<'a> {
    /// Returns an owned copy.
    pub fn to_placement(self) -> Placement {
        Placement {
            datacenters: self.datacenters.to_vec(),
            nodes: self.nodes.to_vec(),
            replicas_per_datacenter: self.replicas_per_datacenter,
            voters_per_datacenter: self.voters_per_datacenter,
        }
    }

    /// Returns the node with this ID.
    pub fn node(self, id: NodeId) -> Option<&'a Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the node that has this [slot](Node::slot).
    pub fn node_in_slot(self, slot: NodeId) -> Option<&'a Node> {
        self.nodes.iter().find(|node| node.slot() == slot)
    }

    /// Returns the nodes that have `role`.
    pub fn nodes_of(self, role: Role) -> impl Iterator<Item = &'a Node> {
        self.nodes.iter().filter(move |node| node.role == role)
    }

    /// Returns the nodes in `datacenter` that have `role`.
    pub fn nodes_in(self, role: Role, datacenter: &DatacenterName) -> impl Iterator<Item = &'a Node> {
        self.nodes_of(role).filter(move |node| node.datacenter == *datacenter)
    }

    /// Returns the datacenter with this name.
    pub fn datacenter(self, name: &DatacenterName) -> Option<&'a Datacenter> {
        self.datacenters.iter().find(|datacenter| datacenter.name == *name)
    }

    /// Returns the configured round-trip time between two datacenters, or `None` if neither lists the other.
    pub fn round_trip(self, a: &DatacenterName, b: &DatacenterName) -> Option<Duration> {
        let (a, b) = (self.datacenter(a)?, self.datacenter(b)?);
        let millis = a.round_trip_ms.get(&b.name).or_else(|| b.round_trip_ms.get(&a.name))?;
        Some(Duration::from_millis(u64::from(*millis)))
    }

    /// Returns the longest round-trip time between two different datacenters.
    pub fn round_trip_worst(self) -> Duration {
        let pairs = self.datacenters.iter().flat_map(|a| self.datacenters.iter().map(move |b| (a, b)));
        let pairs = pairs.filter(|(a, b)| a.name != b.name);
        pairs.filter_map(|(a, b)| self.round_trip(&a.name, &b.name)).max().unwrap_or_default()
    }

    /// Checks that the placement is complete and consistent for a cluster with `buckets` buckets.
    ///
    /// # Errors
    /// Returns an [`InvalidMap`] for the first problem found.
    pub fn validate(self, buckets: u32) -> Result<(), InvalidMap> {
        if self.datacenters.is_empty() {
            return Err(InvalidMap::NoDatacenter);
        }
        for (index, a) in self.datacenters.iter().enumerate() {
            for b in &self.datacenters[index + 1..] {
                if a.name == b.name {
                    return Err(InvalidMap::DuplicateDatacenter(a.name.0.clone()));
                }
                if self.round_trip(&a.name, &b.name).is_none() {
                    return Err(InvalidMap::NoRoundTrip(a.name.0.clone(), b.name.0.clone()));
                }
            }
        }
        let (replicas, voters) = (self.replicas_per_datacenter, self.voters_per_datacenter);
        check_number("replicas-per-datacenter", replicas.into(), replicas > 0, "at least 1")?;
        check_number("voters-per-datacenter", voters.into(), voters > 0, "at least 1")?;
        self.validate_nodes()?;
        for datacenter in self.datacenters {
            for role in Role::ALL.into_iter().filter(|role| role.is_stateful()) {
                if self.nodes_in(role, &datacenter.name).next().is_none() {
                    return Err(InvalidMap::RoleMissing(datacenter.name.0.clone(), role));
                }
            }
            let stores: Vec<_> =
                self.nodes_in(Role::MessageStore, &datacenter.name).map(Node::slot).collect();
            let width = stores.len().min(replicas.into());
            if datacenter.buckets.as_ref().is_some_and(|table| !table.is_valid(&stores, width, buckets)) {
                return Err(InvalidMap::BucketTable(datacenter.name.0.clone()));
            }
        }
        Ok(())
    }

    fn validate_nodes(self) -> Result<(), InvalidMap> {
        for (index, node) in self.nodes.iter().enumerate() {
            if !node.role.is_stateful() {
                return Err(InvalidMap::Stateless(node.name.clone(), node.role));
            }
            if self.datacenter(&node.datacenter).is_none() {
                return Err(InvalidMap::UnknownDatacenter(node.name.clone(), node.datacenter.0.clone()));
            }
            let clash =
                |other: &Node| other.name == node.name || other.id == node.id || other.slot() == node.slot();
            if self.nodes[index + 1..].iter().any(clash) {
                return Err(InvalidMap::DuplicateNode(node.name.clone()));
            }
        }
        Ok(())
    }
}
