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
pub enum JoinStage {
    /// Its stores are copying the existing data and do not count toward durability.
    Copying,
    /// Its stores have finished copying, and its voters are joining their groups.
    Voting,
    /// It has been active since this version of the map.
    Since(u64),
}

/// A placeholder node ID for the *fence* that follows the addition of datacenters. No real node has this ID.
///
/// A fence is a Raft entry that makes an ordering group reject assignments that were proposed under an older
/// cluster map. It normally holds the ID of a store that is being replaced. Adding datacenters replaces no store,
/// so its fence holds this ID. That fence is needed because the older map may have required fewer durable copies of
/// a record.
pub const EXPANSION_FENCE: NodeId = NodeId(0);

/// The reason why datacenters cannot be added. The map is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GrowError {
    /// An immutable setting differs. The fields are its key, the cluster's value and the requested value.
    #[error("{0}: is {1} in this cluster and cannot be changed to {2}")]
    Immutable(&'static str, u64, u64),
    /// The named node is being replaced.
    #[error("{0} is being replaced: one change at a time")]
    ReplacementInProgress(String),
    /// The named datacenters are still being added.
    #[error("{0} are being added: one change at a time")]
    Growing(String),
    /// The list of replaced nodes is full.
    #[error("the map has reached its limit of {REPLACED_NODES_MAX} replaced nodes")]
    TooManyReplaced,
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
    pub fn is_active(&self) -> bool {
        !matches!(self.join_stage, Some(JoinStage::Copying | JoinStage::Voting))
    }
}

impl ClusterMap {
    /// Returns all datacenters except those that are still being added to the cluster. In the map's list, the
    /// active datacenters come first.
    pub fn active_datacenters(&self) -> impl Iterator<Item = &Datacenter> + Clone + '_ {
        self.datacenters.iter().filter(|datacenter| datacenter.is_active())
    }

    /// Returns `true` if a datacenter is being added to the cluster and has not finished joining.
    pub fn is_growing(&self) -> bool {
        self.datacenters.iter().any(|datacenter| !datacenter.is_active())
    }

    /// Returns the map version at which the most recently added datacenters finished joining the cluster. Returns
    /// `None` if no datacenter has joined since the cluster was created.
    pub fn grown_since(&self) -> Option<u64> {
        let since = |datacenter: &Datacenter| match datacenter.join_stage {
            Some(JoinStage::Since(version)) => Some(version),
            Some(JoinStage::Copying | JoinStage::Voting) | None => None,
        };
        self.datacenters.iter().filter_map(since).max()
    }

    /// Starts adding datacenters to the cluster. `wanted` is the map that the operator asks for. Returns the next
    /// version of this map, or `None` if nothing would change.
    ///
    /// The datacenters that are new in `wanted` are added with their nodes. They begin in the stage
    /// [`JoinStage::Copying`], in which their stores copy the existing data.
    ///
    /// If `wanted` has no new datacenter, the call only updates the node IDs of datacenters that are still copying.
    /// This lets the operator recreate a node there, which gives it a new ID.
    ///
    /// The nodes of active datacenters are never changed, so an outdated `wanted` cannot undo a node replacement.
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
        if let Some((field, current, other)) = fixed.into_iter().find(|(_, current, other)| current != other)
        {
            return Err(GrowError::Immutable(field, current, other));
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
            return self.with_recreated_nodes(wanted);
        }
        if let Some(replacement) = &self.replacing {
            return Err(GrowError::ReplacementInProgress(replacement.new.name.clone()));
        }
        let growing: Vec<&str> = self
            .datacenters
            .iter()
            .filter(|existing| !existing.is_active())
            .map(|existing| existing.name.0.as_str())
            .collect();
        if !growing.is_empty() {
            return Err(GrowError::Growing(growing.join(", ")));
        }
        let mut next = Self { version: self.version + 1, ..self.clone() };
        for existing in &mut next.datacenters {
            let round_trips = wanted.datacenter(&existing.name).map(|wanted| wanted.round_trip_ms.clone());
            existing.round_trip_ms.extend(round_trips.unwrap_or_default());
        }
        let is_in_new_datacenter =
            |node: &&Node| new.iter().any(|datacenter| datacenter.name == node.datacenter);
        next.nodes.extend(wanted.nodes.iter().filter(is_in_new_datacenter).cloned());
        let copying =
            |datacenter| Datacenter { join_stage: Some(JoinStage::Copying), lost: false, ..datacenter };
        next.datacenters.extend(new.into_iter().map(copying));
        next.validate()?;
        Ok(Some(next))
    }

    /// Returns the next map version if nodes of a copying datacenter have new IDs in `wanted`.
    fn with_recreated_nodes(&self, wanted: &Self) -> Result<Option<Self>, GrowError> {
        let mut next = Self { version: self.version + 1, ..self.clone() };
        let copies = |node: &&mut Node| {
            let datacenter = self.datacenter(&node.datacenter);
            datacenter.is_some_and(|datacenter| datacenter.join_stage == Some(JoinStage::Copying))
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
            return Err(GrowError::TooManyReplaced);
        }
        next.validate()?;
        Ok(Some(next))
    }

    /// Returns the next map version, in which the datacenters that are being added move one [`JoinStage`] ahead:
    /// from copying data to joining the Raft groups, or from there to active. Returns `None` if no datacenter is
    /// being added.
    pub fn advance_growth(&self) -> Option<Self> {
        let version = self.version + 1;
        let copies =
            self.datacenters.iter().any(|datacenter| datacenter.join_stage == Some(JoinStage::Copying));
        let join_stage = if copies { JoinStage::Voting } else { JoinStage::Since(version) };
        self.is_growing().then(|| Self { version, ..self.clone().with_join_stage(join_stage) })
    }

    /// Sets the stage of all joining datacenters.
    pub(super) fn with_join_stage(mut self, join_stage: JoinStage) -> Self {
        let others = self.datacenters.iter_mut().filter(|datacenter| !datacenter.is_active());
        others.for_each(|datacenter| datacenter.join_stage = Some(join_stage));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::three_datacenters;
    use super::*;
    use crate::Role;

    /// Returns a map with only nyc, the first of the three test datacenters.
    fn one_datacenter() -> ClusterMap {
        let mut map = three_datacenters();
        map.datacenters.truncate(1);
        map.datacenters[0].round_trip_ms.clear();
        map.nodes.retain(|node| node.datacenter.0 == "nyc");
        map.version = 5;
        map
    }

    #[test]
    fn datacenters_join_in_three_versions() {
        let one_datacenter = one_datacenter();
        assert_eq!(
            (one_datacenter.validate(), one_datacenter.datacenters_needed(), one_datacenter.grown_since()),
            (Ok(()), 1, None)
        );
        let started = one_datacenter.grow(&three_datacenters()).unwrap().unwrap();
        assert_eq!((started.version, started.validate(), started.is_growing()), (6, Ok(()), true));
        assert_eq!(
            (started.active_datacenters().count(), started.datacenters_needed(), started.nodes.len()),
            (1, 1, 9)
        );
        assert_eq!(started.retired_nodes(Role::MessageStore).count(), 0);
        let voting = started.advance_growth().unwrap();
        assert_eq!((voting.version, voting.validate(), voting.active_datacenters().count()), (7, Ok(()), 1));
        let elected = [&started, &voting].map(|map| map.voting_map().active_datacenters().count());
        assert_eq!((elected, started.target().active_datacenters().count()), ([1, 3], 3));
        let done = voting.advance_growth().unwrap();
        assert_eq!((done.version, done.validate(), done.is_growing()), (8, Ok(()), false));
        assert_eq!(
            (done.datacenters_needed(), done.grown_since(), done.advance_growth()),
            (2, Some(8), None)
        );
        assert_eq!(done.retired_nodes(Role::MessageStore).collect::<Vec<_>>(), [(EXPANSION_FENCE, 8)]);
        assert_eq!(done.retired_nodes(Role::MessageId).count(), 0);
        assert_eq!(done.round_trip(&"nyc".into(), &"sea".into()).as_millis(), 70);
        assert_eq!(
            (started.grow(&three_datacenters()), done.grow(&three_datacenters())),
            (Ok(None), Ok(None)),
            "repeating the command changes nothing"
        );
    }

    #[test]
    fn conflicting_growth_is_rejected() {
        let error_of =
            |map: &ClusterMap, wanted: &ClusterMap| map.grow(wanted).expect_err("refused").to_string();
        let one_datacenter = one_datacenter();
        let other = ClusterMap { buckets: 512, ..three_datacenters() };
        assert_eq!(
            error_of(&one_datacenter, &other),
            "buckets: is 256 in this cluster and cannot be changed to 512"
        );
        let mut empty = three_datacenters();
        empty.nodes.retain(|node| node.name != "mci-message-store");
        assert_eq!(error_of(&one_datacenter, &empty), "nodes: \"mci\" has no message-store");
        let new = Node { id: NodeId(77), ..one_datacenter.nodes[2].clone() };
        let replacing = one_datacenter.replace(one_datacenter.nodes[2].id, new.clone()).unwrap().unwrap();
        assert_eq!(
            error_of(&replacing, &three_datacenters()),
            "nyc-message-store is being replaced: one change at a time"
        );
        let mut two = three_datacenters();
        two.datacenters.truncate(2);
        two.nodes.retain(|node| node.datacenter.0 != "sea");
        let growing = one_datacenter.grow(&two).unwrap().unwrap();
        assert_eq!(error_of(&growing, &three_datacenters()), "mci are being added: one change at a time");
    }

    #[test]
    fn extra_node_in_existing_datacenter_is_rejected() {
        let mut wanted = three_datacenters();
        wanted.nodes.push(Node { id: NodeId(77), name: "extra".to_owned(), ..wanted.nodes[2].clone() });
        for map in [one_datacenter(), three_datacenters()] {
            assert_eq!(map.grow(&wanted), Err(GrowError::UnknownNode("extra".to_owned(), "nyc".to_owned())));
        }
    }

    #[test]
    fn node_is_replaceable_during_growth() {
        let growing = one_datacenter().grow(&three_datacenters()).unwrap().unwrap();
        let lost = growing.nodes.last().expect("the last node is in sea").clone();
        let replacing = growing.replace(lost.id, Node { id: NodeId(77), ..lost }).unwrap().unwrap();
        let target = replacing.target();
        assert!(
            !target.is_growing() && target.node(NodeId(77)).is_some(),
            "the target includes both changes"
        );
        let replaced = replacing.finish_replacement().unwrap();
        assert!(
            replaced.is_growing() && replaced.node(NodeId(77)).is_some(),
            "the replacement finishes independently"
        );
        assert_eq!(replaced.advance_growth().unwrap().validate(), Ok(()));
    }

    #[test]
    fn grow_accepts_recreated_copying_nodes() {
        let started = one_datacenter().grow(&three_datacenters()).unwrap().unwrap();
        let mut wanted = three_datacenters();
        wanted.nodes.iter_mut().skip(3).for_each(|node| node.id = NodeId(node.id.0 + 100));
        let recreated = started.grow(&wanted).unwrap().unwrap();
        assert_eq!((recreated.version, recreated.validate(), recreated.replaced.len()), (7, Ok(()), 6));
        assert_eq!((&recreated.nodes, recreated.grow(&wanted)), (&wanted.nodes, Ok(None)));
        let voting = started.advance_growth().unwrap();
        assert_eq!(voting.grow(&wanted), Ok(None), "voting nodes must be replaced individually");
    }
}
