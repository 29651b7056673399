//! Adds datacenters to a cluster in three versions of the map.
//!
//! - The first lists the new datacenters. Their stores copy the existing data, and nothing depends on them
//!   yet.
//! - The second follows when the copy is complete, and adds their voters to the Raft groups.
//! - The third makes them active, so that they count toward the durability of ordered messages.
//!
//! The map is the only record of progress, so the procedure can be resumed after an interruption at any
//! point.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{ClusterMap, Datacenter, InvalidMap, Node, Replaced};
use crate::ids::NodeId;
use crate::limits::REPLACED_NODES_MAX;

/// The stage that a datacenter has reached in joining an existing cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Arrival {
    /// Its stores are copying the existing data and do not count toward durability.
    Copying,
    /// Its stores have finished copying, and its voters are joining their groups.
    Voting,
    /// It has been active since this version of the map.
    Since(u64),
}

/// The pseudo node ID under which each ordering group commits a fence when new datacenters become active. No
/// real node has this ID.
///
/// The fence rejects assignments proposed under an older map, which required fewer durable copies.
pub const FEWER_DATACENTERS: NodeId = NodeId(0);

/// The reason why datacenters cannot be added. The map is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GrowError {
    /// An immutable setting differs. The fields are its key, the cluster's value and the requested value.
    #[error("{0}: is {1} in this cluster and cannot be changed to {2}")]
    Fixed(&'static str, u64, u64),
    /// The named node is being replaced.
    #[error("{0} is being replaced: one change at a time")]
    Busy(String),
    /// The named datacenters are still being added.
    #[error("{0} are being added: one change at a time")]
    Growing(String),
    /// The list of replaced nodes is full.
    #[error("the map has reached its limit of {REPLACED_NODES_MAX} replaced nodes")]
    TooMany,
    /// The request adds a node (first field) to an existing datacenter (second field).
    #[error(
        "node {0} is not a member of datacenter {1}, and `cluster add` adds only whole datacenters; remove the node \
         from the file, or use `trunkline nodes replace`"
    )]
    UnknownNode(String, String),
    /// The resulting map would be invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidMap),
}

impl Datacenter {
    /// Returns `true` if the datacenter has finished joining, and so counts toward durability.
    pub fn counts(&self) -> bool {
        !matches!(self.arrival, Some(Arrival::Copying | Arrival::Voting))
    }
}

impl ClusterMap {
    /// Returns the datacenters that have finished joining. In the map, they precede those that are still
    /// joining.
    pub fn counting(&self) -> impl Iterator<Item = &Datacenter> + Clone + '_ {
        self.datacenters.iter().filter(|datacenter| datacenter.counts())
    }

    /// Returns `true` if any datacenter is still joining.
    pub fn is_growing(&self) -> bool {
        self.datacenters.iter().any(|datacenter| !datacenter.counts())
    }

    /// Returns the map version at which the newest datacenters became active, or `None` if no added
    /// datacenter has.
    pub fn grown_since(&self) -> Option<u64> {
        let since = |datacenter: &Datacenter| match datacenter.arrival {
            Some(Arrival::Since(version)) => Some(version),
            Some(Arrival::Copying | Arrival::Voting) | None => None,
        };
        self.datacenters.iter().filter_map(since).max()
    }

    /// Returns the next map version, which adds the new datacenters of `wanted` and their nodes. Returns
    /// `None` if nothing would change.
    ///
    /// Existing datacenters keep their current nodes, because some may have been replaced. The exception is a
    /// datacenter that is still copying: its nodes are updated if they were recreated with new IDs.
    ///
    /// # Errors
    /// Returns a [`GrowError`] if `wanted` conflicts with this map or another change is in progress.
    pub fn grow(&self, wanted: &Self) -> Result<Option<Self>, GrowError> {
        let fixed = [
            (
                "replicas-per-datacenter",
                self.replicas_per_datacenter.into(),
                wanted.replicas_per_datacenter.into(),
            ),
            ("voters-per-datacenter", self.voters_per_datacenter.into(), wanted.voters_per_datacenter.into()),
            ("buckets", u64::from(self.buckets), u64::from(wanted.buckets)),
            ("ordering-groups", self.ordering_groups.into(), wanted.ordering_groups.into()),
            ("position-groups", self.position_groups.into(), wanted.position_groups.into()),
        ];
        if let Some((field, is, other)) = fixed.into_iter().find(|(_, is, other)| is != other) {
            return Err(GrowError::Fixed(field, is, other));
        }
        let members = || self.nodes.iter().chain(self.replacing.as_ref().map(|replacement| &replacement.new));
        let is_unknown = |node: &&Node| {
            self.datacenter(&node.datacenter).is_some()
                && !members().any(|member| member.id == node.id || member.name == node.name)
        };
        if let Some(node) = wanted.nodes.iter().find(is_unknown) {
            return Err(GrowError::UnknownNode(node.name.clone(), node.datacenter.0.clone()));
        }
        let is_new = |datacenter: &&Datacenter| self.datacenter(&datacenter.name).is_none();
        let new: Vec<Datacenter> = wanted.datacenters.iter().filter(is_new).cloned().collect();
        if new.is_empty() {
            return self.begun_anew(wanted);
        }
        if let Some(replacement) = &self.replacing {
            return Err(GrowError::Busy(replacement.new.name.clone()));
        }
        let growing: Vec<&str> = self
            .datacenters
            .iter()
            .filter(|known| !known.counts())
            .map(|known| known.name.0.as_str())
            .collect();
        if !growing.is_empty() {
            return Err(GrowError::Growing(growing.join(", ")));
        }
        let mut next = Self { version: self.version + 1, ..self.clone() };
        for known in &mut next.datacenters {
            let told = wanted.datacenter(&known.name).map(|wanted| wanted.round_trip_ms.clone());
            known.round_trip_ms.extend(told.unwrap_or_default());
        }
        let their = |node: &&Node| new.iter().any(|datacenter| datacenter.name == node.datacenter);
        next.nodes.extend(wanted.nodes.iter().filter(their).cloned());
        let copying = |datacenter| Datacenter { arrival: Some(Arrival::Copying), lost: false, ..datacenter };
        next.datacenters.extend(new.into_iter().map(copying));
        next.validate()?;
        Ok(Some(next))
    }

    /// Returns the next map version if nodes of a copying datacenter have new IDs in `wanted`.
    fn begun_anew(&self, wanted: &Self) -> Result<Option<Self>, GrowError> {
        let mut next = Self { version: self.version + 1, ..self.clone() };
        let copies = |node: &&mut Node| {
            let datacenter = self.datacenter(&node.datacenter);
            datacenter.is_some_and(|datacenter| datacenter.arrival == Some(Arrival::Copying))
        };
        for node in next.nodes.iter_mut().filter(copies) {
            if let Some(new) = wanted.nodes.iter().find(|new| new.name == node.name && new.id != node.id) {
                let Node { id, role, .. } = std::mem::replace(node, new.clone());
                next.replaced.push(Replaced { node: id, role, by: new.id, since: next.version });
            }
        }
        if next.nodes == self.nodes {
            return Ok(None);
        }
        if next.replaced.len() >= REPLACED_NODES_MAX {
            return Err(GrowError::TooMany);
        }
        next.validate()?;
        Ok(Some(next))
    }

    /// Returns the next map version, which moves the joining datacenters to their next stage. Returns `None`
    /// if no datacenter is joining.
    pub fn growth_goes_on(&self) -> Option<Self> {
        let version = self.version + 1;
        let copies = self.datacenters.iter().any(|datacenter| datacenter.arrival == Some(Arrival::Copying));
        let arrival = if copies { Arrival::Voting } else { Arrival::Since(version) };
        self.is_growing().then(|| Self { version, ..self.clone().with_arrival(arrival) })
    }

    /// Sets the stage of all joining datacenters.
    pub(super) fn with_arrival(mut self, arrival: Arrival) -> Self {
        let others = self.datacenters.iter_mut().filter(|datacenter| !datacenter.counts());
        others.for_each(|datacenter| datacenter.arrival = Some(arrival));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::three;
    use super::*;
    use crate::Role;

    /// Returns a map with only nyc, the first of the three test datacenters.
    fn one() -> ClusterMap {
        let mut map = three();
        map.datacenters.truncate(1);
        map.datacenters[0].round_trip_ms.clear();
        map.nodes.retain(|node| node.datacenter.0 == "nyc");
        map.version = 5;
        map
    }

    #[test]
    fn datacenters_come_in_three_versions_and_count_from_the_third_on() {
        let one = one();
        assert_eq!((one.validate(), one.datacenters_needed(), one.grown_since()), (Ok(()), 1, None));
        let begun = one.grow(&three()).unwrap().unwrap();
        assert_eq!((begun.version, begun.validate(), begun.is_growing()), (6, Ok(()), true));
        assert_eq!((begun.counting().count(), begun.datacenters_needed(), begun.nodes.len()), (1, 1, 9));
        assert_eq!(begun.gone(Role::MessageStore).count(), 0);
        let voting = begun.growth_goes_on().unwrap();
        assert_eq!((voting.version, voting.validate(), voting.counting().count()), (7, Ok(()), 1));
        let elected = [&begun, &voting].map(|map| map.electing().counting().count());
        assert_eq!((elected, begun.target().counting().count()), ([1, 3], 3));
        let done = voting.growth_goes_on().unwrap();
        assert_eq!((done.version, done.validate(), done.is_growing()), (8, Ok(()), false));
        assert_eq!(
            (done.datacenters_needed(), done.grown_since(), done.growth_goes_on()),
            (2, Some(8), None)
        );
        assert_eq!(done.gone(Role::MessageStore).collect::<Vec<_>>(), [(FEWER_DATACENTERS, 8)]);
        assert_eq!(done.gone(Role::MessageId).count(), 0);
        assert_eq!(done.round_trip(&"nyc".into(), &"sea".into()).as_millis(), 70);
        assert_eq!((begun.grow(&three()), done.grow(&three())), (Ok(None), Ok(None)), "repeating the command changes nothing");
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        let refused =
            |map: &ClusterMap, wanted: &ClusterMap| map.grow(wanted).expect_err("refused").to_string();
        let one = one();
        let other = ClusterMap { buckets: 512, ..three() };
        assert_eq!(refused(&one, &other), "buckets: is 256 in this cluster and cannot be changed to 512");
        let mut empty = three();
        empty.nodes.retain(|node| node.name != "mci-message-store");
        assert_eq!(refused(&one, &empty), "nodes: \"mci\" has no message-store");
        let new = Node { id: NodeId(77), ..one.nodes[2].clone() };
        let replacing = one.replace(one.nodes[2].id, new.clone()).unwrap().unwrap();
        assert_eq!(
            refused(&replacing, &three()),
            "nyc-message-store is being replaced: one change at a time"
        );
        let mut two = three();
        two.datacenters.truncate(2);
        two.nodes.retain(|node| node.datacenter.0 != "sea");
        let growing = one.grow(&two).unwrap().unwrap();
        assert_eq!(refused(&growing, &three()), "mci are being added: one change at a time");
    }

    #[test]
    fn extra_node_in_existing_datacenter_is_rejected() {
        let mut wanted = three();
        wanted.nodes.push(Node { id: NodeId(77), name: "extra".to_owned(), ..wanted.nodes[2].clone() });
        for map in [one(), three()] {
            assert_eq!(map.grow(&wanted), Err(GrowError::UnknownNode("extra".to_owned(), "nyc".to_owned())));
        }
    }

    #[test]
    fn a_node_that_is_lost_meanwhile_can_be_replaced() {
        let growing = one().grow(&three()).unwrap().unwrap();
        let lost = growing.nodes.last().expect("the last node is in sea").clone();
        let replacing = growing.replace(lost.id, Node { id: NodeId(77), ..lost }).unwrap().unwrap();
        let target = replacing.target();
        assert!(!target.is_growing() && target.node(NodeId(77)).is_some(), "the target includes both changes");
        let replaced = replacing.replacement_done().unwrap();
        assert!(replaced.is_growing() && replaced.node(NodeId(77)).is_some(), "the replacement finishes independently");
        assert_eq!(replaced.growth_goes_on().unwrap().validate(), Ok(()));
    }

    #[test]
    fn nodes_that_are_started_anew_while_they_copy_are_taken_by_the_same_command() {
        let begun = one().grow(&three()).unwrap().unwrap();
        let mut wanted = three();
        wanted.nodes.iter_mut().skip(3).for_each(|node| node.id = NodeId(node.id.0 + 100));
        let anew = begun.grow(&wanted).unwrap().unwrap();
        assert_eq!((anew.version, anew.validate(), anew.replaced.len()), (7, Ok(()), 6));
        assert_eq!((&anew.nodes, anew.grow(&wanted)), (&wanted.nodes, Ok(None)));
        let voting = begun.growth_goes_on().unwrap();
        assert_eq!(voting.grow(&wanted), Ok(None), "voting nodes must be replaced individually");
    }
}
