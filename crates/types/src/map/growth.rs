//! A cluster gets further datacenters, in three versions of the map. The first names them: their stores copy what the others
//! have, for as long as that takes, and nothing needs them. By the second, once they have it, their voters join their groups.
//! The third counts them: what is ordered is on their disks as on others'. In between only the map says how far it has come,
//! so whoever goes on with it may have been interrupted anywhere.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{ClusterMap, Datacenter, InvalidMap, Node, Replaced};
use crate::ids::NodeId;
use crate::limits::REPLACED_NODES_MAX;

/// How a datacenter has come to a cluster that was there before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Arrival {
    /// Its stores copy what the others have, and count for nothing.
    Copying,
    /// They have it; its voters join their groups.
    Voting,
    /// It counts since this version of the map.
    Since(u64),
}

/// Who is fenced off in every ordering group when further datacenters begin to count: no node has this id. What was
/// proposed under an older map, when fewer disks were enough, is refused from there on.
pub const FEWER_DATACENTERS: NodeId = NodeId(0);

/// Why datacenters cannot be added. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GrowError {
    #[error("{0}: is {1} in this cluster, for good, and not {2}")]
    Fixed(&'static str, u64, u64),
    #[error("{0} is being replaced: one change at a time")]
    Busy(String),
    #[error("{0} are being added: one change at a time")]
    Growing(String),
    #[error("the map remembers {REPLACED_NODES_MAX} nodes that were replaced, which is all that it can")]
    TooMany,
    #[error(
        "node {0} is not a member of datacenter {1}, and `cluster add` adds only whole datacenters; remove the node \
         from the file, or use `trunkline nodes replace`"
    )]
    UnknownNode(String, String),
    #[error(transparent)]
    Invalid(#[from] InvalidMap),
}

impl Datacenter {
    /// Whether what is ordered must be on its disks as on others'.
    pub fn counts(&self) -> bool {
        !matches!(self.arrival, Some(Arrival::Copying | Arrival::Voting))
    }
}

impl ClusterMap {
    /// The datacenters that count. They come before those that do not yet.
    pub fn counting(&self) -> impl Iterator<Item = &Datacenter> + Clone + '_ {
        self.datacenters.iter().filter(|datacenter| datacenter.counts())
    }

    /// Whether datacenters are there that do not count yet.
    pub fn is_growing(&self) -> bool {
        self.datacenters.iter().any(|datacenter| !datacenter.counts())
    }

    /// The version since which the newest datacenters count; `None` where all were there from the beginning.
    pub fn grown_since(&self) -> Option<u64> {
        let since = |datacenter: &Datacenter| match datacenter.arrival {
            Some(Arrival::Since(version)) => Some(version),
            Some(Arrival::Copying | Arrival::Voting) | None => None,
        };
        self.datacenters.iter().filter_map(since).max()
    }

    /// The next map, which has the datacenters of `wanted` that this one lacks, with their nodes; `None` if it has all.
    /// Nodes of the others are as they are here: some may have been replaced. Of datacenters that still copy, nodes that were
    /// started anew are taken anew.
    ///
    /// # Errors
    /// [`GrowError`].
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

    /// The next map, by which the datacenters that do not count yet are one step further; `None` where all do.
    pub fn growth_goes_on(&self) -> Option<Self> {
        let version = self.version + 1;
        let copies = self.datacenters.iter().any(|datacenter| datacenter.arrival == Some(Arrival::Copying));
        let arrival = if copies { Arrival::Voting } else { Arrival::Since(version) };
        self.is_growing().then(|| Self { version, ..self.clone().with_arrival(arrival) })
    }

    /// Of those that do not count yet.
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

    /// nyc alone, as the map of three names it.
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
        assert_eq!((begun.grow(&three()), done.grow(&three())), (Ok(None), Ok(None)), "a command repeated");
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        let refused =
            |map: &ClusterMap, wanted: &ClusterMap| map.grow(wanted).expect_err("refused").to_string();
        let one = one();
        let other = ClusterMap { buckets: 512, ..three() };
        assert_eq!(refused(&one, &other), "buckets: is 256 in this cluster, for good, and not 512");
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
        let lost = growing.nodes.last().expect("one of sea").clone();
        let replacing = growing.replace(lost.id, Node { id: NodeId(77), ..lost }).unwrap().unwrap();
        let target = replacing.target();
        assert!(!target.is_growing() && target.node(NodeId(77)).is_some(), "what both come to");
        let replaced = replacing.replacement_done().unwrap();
        assert!(replaced.is_growing() && replaced.node(NodeId(77)).is_some(), "one after the other");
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
        assert_eq!(voting.grow(&wanted), Ok(None), "they vote: one is replaced after the other");
    }
}
