//! The versions through which the map moves from one placement to another (ADR 20).
//!
//! ```text
//! stable -> Copy -> Vote -(switch)-> Drain -> Verify -> stable
//!             |       |
//!             +-------+-> Cancel -> stable
//! ```
//!
//! Every transition is a pure function that returns the next version of the map. The reconciler checks the conditions
//! for a transition, and commits the result. An *immediate edit* retires nodes in a single version, in any phase.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{ClusterMap, Datacenter, DatacenterName, InvalidMap, Node, Placement, PlacementRef, Role};
use crate::features::{FeatureState, FeatureVersion};
use crate::ids::NodeId;
use crate::limits::{
    CHANGE_MAP_BYTES_MAX, CHANGE_RATE_LIMIT_DEFAULT, DISK_FILL_PERCENT_MAX, REPLACED_NODES_MAX,
};
use crate::recovery::{RecoveryNumber, SKIPPED_VERSIONS};

/// The step that a [`Change`] has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// Stores copy the buckets that they gain.
    Copy,
    /// Raft groups move to the target's voters. The next version is the switch.
    Vote,
    /// The new replicas serve clients, and fetch the last records of the stores that lose buckets.
    Drain,
    /// The new replicas confirm that they have every record.
    Verify,
    /// The change was cancelled, and Raft groups return to the map's own voters.
    Cancel,
}

impl Phase {
    /// Returns the phase's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::Vote => "vote",
            Self::Drain => "drain",
            Self::Verify => "verify",
            Self::Cancel => "cancel",
        }
    }

    /// Returns `true` after the switch, when the map's own placement is the target.
    pub fn is_switched(self) -> bool {
        matches!(self, Self::Drain | Self::Verify)
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A change of placement that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Change {
    /// The map version that started the change.
    pub id: u64,
    /// The step that the change has reached.
    pub phase: Phase,
    /// The target placement before the switch, and the previous placement after it.
    pub other: Placement,
    /// The bytes that the plan expected to copy.
    pub bytes: u64,
    /// The limit on the old records that each store sends for this change, in bytes per second. It is not 0.
    pub rate_limit: u64,
    /// The map version of the switch, once it is committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switched_in: Option<u64>,
}

/// An entry in the cluster map's permanent list of retired nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Replaced {
    /// The retired node.
    pub node: NodeId,
    /// The retired node's role.
    pub role: Role,
    /// The name that the retired node had. A member may have the same name.
    pub name: String,
    /// The datacenter in which the retired node ran.
    pub datacenter: DatacenterName,
    /// The node that replaced it, or `None` if it was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<NodeId>,
    /// The map version that retired the node.
    pub since: u64,
}

impl Replaced {
    /// Returns "replaced by ID" or "removed", for use in messages.
    pub fn cause(&self) -> String {
        self.by.map_or_else(|| "removed".to_owned(), |by| format!("replaced by {by}"))
    }

    /// Returns the recovery that has retired the node, if one has.
    pub fn recovery(&self) -> Option<RecoveryNumber> {
        let number = RecoveryNumber::of(self.since);
        (number > RecoveryNumber::NONE && number.first_version() == self.since).then_some(number)
    }
}

/// A node's membership status according to the cluster map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeStatus<'a> {
    /// The map does not list the node, so it waits to be added.
    Unknown,
    /// Only the other placement lists the node, and the change has not switched.
    Joining,
    /// The map's own placement lists the node.
    Member,
    /// Only the other placement lists the node, and the change has switched.
    Leaving,
    /// The node has been replaced or removed, and must stop.
    Replaced(&'a Replaced),
}

/// The reason why a request to change the placement is rejected. The map is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChangeError {
    /// The change with this ID is running.
    #[error("change {0} is still running; wait for it, or run `trunkline cluster change cancel`")]
    ChangeRunning(u64),
    /// The request needs a running change.
    #[error("no change is running")]
    NoChange,
    /// The change with this ID can no longer be cancelled.
    #[error(
        "change {0} has switched to its target and cannot be cancelled; wait for it, then request the reverse"
    )]
    AlreadySwitched(u64),
    /// The rate limit is 0.
    #[error("rate-limit: must be at least 1 byte per second")]
    ZeroRate,
    /// An immutable setting differs. The fields are its key, the cluster's value and the requested value.
    #[error("{0}: is {1} in this cluster and cannot be changed to {2}")]
    Immutable(&'static str, u64, u64),
    /// This datacenter is declared lost.
    #[error("datacenter {0} is declared lost; restore it, or remove it with `--accept-data-loss`, first")]
    DatacenterLost(DatacenterName),
    /// This datacenter cannot be removed as lost.
    #[error(
        "datacenter {0} is not declared lost; remove it without `--accept-data-loss`, or declare it lost first"
    )]
    DatacenterNotLost(DatacenterName),
    /// The map does not list this datacenter.
    #[error("the cluster has no datacenter {0}; `trunkline status` lists the datacenters")]
    UnknownDatacenter(DatacenterName),
    /// The request keeps none of the datacenters of a placement.
    #[error("datacenters: at least one of the current datacenters must remain")]
    NoDatacenterKept,
    /// This datacenter would have no store.
    #[error(
        "{0} would have no store; add a store first, or remove the datacenter with `trunkline cluster remove`"
    )]
    LastStore(DatacenterName),
    /// A datacenter would have too few nodes of a role.
    #[error(
        "{datacenter} would have {nodes} {role} nodes, but {setting} is {needed}; add nodes first, lower the setting with \
         `trunkline cluster apply`, or remove the datacenter"
    )]
    TooFewNodes {
        /// The datacenter.
        datacenter: DatacenterName,
        /// The role of which nodes are missing.
        role: Role,
        /// The number of nodes that the datacenter would have.
        nodes: usize,
        /// The key of the setting that requires more.
        setting: &'static str,
        /// The setting's value.
        needed: u16,
    },
    /// The named node stays, but would gain or lose a Raft group.
    #[error(
        "{0} would gain or lose a Raft group, which a running node cannot do; give each datacenter exactly \
         voters-per-datacenter nodes of its role, or use `trunkline nodes replace`"
    )]
    VoterReassigned(String),
    /// The disk of a store (first field) would reach this fill in percent (second field).
    #[error(
        "{0} would be {1} % full during the change, and the limit is {DISK_FILL_PERCENT_MAX} %; add more stores, \
         enlarge its disk or shorten the retention"
    )]
    DiskTooFull(String, u64),
    /// The planner does not know the capacity of the named store.
    #[error(
        "{0} has not reported the size of its disk; start it, or replace it with `trunkline nodes replace`"
    )]
    UnknownCapacity(String),
    /// The node is not in the map.
    #[error("{0} is not a node of the map")]
    UnknownNode(NodeId),
    /// The request gives the named member another role, datacenter, name or address.
    #[error("the role, datacenter, name and address of {0} cannot be changed; use `trunkline nodes replace`")]
    NodeChanged(String),
    /// The old node (first field) has already been replaced by a different node (second field).
    #[error("{0} was replaced by {1} already")]
    ReplacedByAnother(NodeId, NodeId),
    /// The new node is already a member.
    #[error("node {0} is in the map already: start the new node with an emptied data directory")]
    NotNew(NodeId),
    /// The new node is retired.
    #[error("node {0} was replaced or removed: start the new node with an emptied data directory")]
    NewIsReplaced(NodeId),
    /// The new node's role or datacenter is wrong. The fields are the attribute, the new node's value and the
    /// old node's value.
    #[error("its {0} is {1}, not {2}")]
    Mismatch(&'static str, String, String),
    /// Another node already has the new node's name.
    #[error("another node has the name {0:?}; restart the new node with a unique `node.name`")]
    NameTaken(String),
    /// The archive location of this datacenter cannot change again yet.
    #[error(
        "the archive location of {0} is still being filled, and no other has all objects; wait until `trunkline status` shows a \
         complete location, or return to the previous URL"
    )]
    LocationFilling(DatacenterName),
    /// The list of retired nodes would overflow.
    #[error("the map has reached its limit of {REPLACED_NODES_MAX} replaced or removed nodes")]
    TooManyReplaced,
    /// The map would have this size in bytes.
    #[error("the map would have {0} bytes during the change, and the limit is {CHANGE_MAP_BYTES_MAX}")]
    MapTooLarge(usize),
    /// The resulting map would be invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidMap),
}

/// Lookups across both placements.
impl ClusterMap {
    /// Returns the phase of the change in progress, or `None` if the cluster is stable.
    pub fn phase(&self) -> Option<Phase> {
        self.change.as_ref().map(|change| change.phase)
    }

    /// Returns [`Change::other`], or `None` if the cluster is stable.
    pub fn other(&self) -> Option<PlacementRef<'_>> {
        self.change.as_ref().map(|change| change.other.view())
    }

    /// Returns the placement that the cluster will have when the change in progress has ended.
    pub fn target(&self) -> PlacementRef<'_> {
        match &self.change {
            Some(Change { phase: Phase::Copy | Phase::Vote, other, .. }) => other.view(),
            _ => self.placement(),
        }
    }

    /// Returns the placement (the set of nodes) from which the Raft groups must take their voting members.
    ///
    /// That is the map's own placement, except in [`Phase::Vote`] of a resize. In that phase, the groups move to the
    /// target's nodes while the old stores still serve clients.
    pub fn voter_placement(&self) -> PlacementRef<'_> {
        match &self.change {
            Some(Change { phase: Phase::Vote, other, .. }) => other.view(),
            _ => self.placement(),
        }
    }

    /// Returns a copy of this map that has `placement` as its own, no change and no policy.
    #[must_use]
    pub fn with_placement(&self, placement: PlacementRef<'_>) -> Self {
        let mut map = Self { change: None, ..self.without_policy() };
        map.swap_placement(&mut placement.to_placement());
        map
    }

    /// Returns the node with this ID, from either placement.
    pub fn member(&self, id: NodeId) -> Option<&Node> {
        self.node(id).or_else(|| self.other()?.node(id))
    }

    /// Returns the nodes of the map's own placement, followed by those that only the other placement lists.
    pub fn members(&self) -> impl Iterator<Item = &Node> + '_ {
        let others = self.change.iter().flat_map(|change| &change.other.nodes);
        self.nodes.iter().chain(others.filter(|node| self.node(node.id).is_none()))
    }

    /// Returns the nodes of both placements that have `role`.
    pub fn members_of(&self, role: Role) -> impl Iterator<Item = &Node> + '_ {
        self.members().filter(move |node| node.role == role)
    }

    /// Returns the datacenter with this name, from either placement.
    pub fn any_datacenter(&self, name: &DatacenterName) -> Option<&Datacenter> {
        self.datacenter(name).or_else(|| self.other()?.datacenter(name))
    }

    /// Returns `true` if a datacenter with this name is in either placement, or has been removed.
    pub fn has_had_datacenter(&self, name: &DatacenterName) -> bool {
        self.any_datacenter(name).is_some() || self.replaced.iter().any(|retired| retired.datacenter == *name)
    }

    /// Returns the datacenters of the map's own placement, followed by those that only the other placement lists.
    pub fn all_datacenters(&self) -> impl Iterator<Item = &Datacenter> + '_ {
        let others = self.change.iter().flat_map(|change| &change.other.datacenters);
        self.datacenters.iter().chain(others.filter(|datacenter| self.datacenter(&datacenter.name).is_none()))
    }

    /// Returns the membership status of the node with this ID.
    pub fn node_status(&self, id: NodeId) -> NodeStatus<'_> {
        if let Some(replaced) = self.replaced.iter().find(|replaced| replaced.node == id) {
            NodeStatus::Replaced(replaced)
        } else if self.node(id).is_some() {
            NodeStatus::Member
        } else if self.member(id).is_none() {
            NodeStatus::Unknown
        } else if self.phase().is_some_and(Phase::is_switched) {
            NodeStatus::Leaving
        } else {
            NodeStatus::Joining
        }
    }

    /// Returns `true` if `node` should run its service under this map. No node runs before the cluster is
    /// initialized. After that, a stateless node always runs, and a stateful node runs while either placement lists it.
    pub fn should_run(&self, node: NodeId, role: Role) -> bool {
        self.version > 0 && (!role.is_stateful() || self.member(node).is_some())
    }

    /// Returns the cluster's latest recovery.
    pub fn recovery(&self) -> RecoveryNumber {
        RecoveryNumber::of(self.version)
    }

    /// Returns `true` if the node is a member and was in the cluster's first map.
    pub fn is_founder(&self, id: NodeId) -> bool {
        self.member(id).is_some() && !self.added.contains(&id)
    }

    /// Returns the retired nodes with `role`, each with the map version that retired it.
    pub fn retired_nodes(&self, role: Role) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        let replaced = self.replaced.iter().filter(move |replaced| replaced.role == role);
        replaced.map(|replaced| (replaced.node, replaced.since))
    }
}

/// Transitions and immediate edits.
impl ClusterMap {
    /// Returns the next version, which starts a change to `target` in [`Phase::Copy`]. `bytes` is the planned size of
    /// the copy, and `rate_limit` is in bytes per second.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if another change is running, or if `target` conflicts with this map or its limits.
    pub fn start(&self, target: Placement, bytes: u64, rate_limit: u64) -> Result<Self, ChangeError> {
        if let Some(change) = &self.change {
            return Err(ChangeError::ChangeRunning(change.id));
        }
        if rate_limit == 0 {
            return Err(ChangeError::ZeroRate);
        }
        if target.datacenters.iter().all(|datacenter| self.datacenter(&datacenter.name).is_none()) {
            return Err(ChangeError::NoDatacenterKept);
        }
        let mut next = self.next_with_cutover();
        for node in &target.nodes {
            match (self.node_status(node.id), self.node(node.id)) {
                (NodeStatus::Replaced(_), _) => return Err(ChangeError::NewIsReplaced(node.id)),
                (_, Some(member)) if member != node => {
                    return Err(ChangeError::NodeChanged(member.name.clone()));
                }
                (_, Some(_)) => {}
                (_, None) => next.added.push(node.id),
            }
        }
        let (id, phase) = (next.version, Phase::Copy);
        next.change = Some(Change { id, phase, other: target, bytes, rate_limit, switched_in: None });
        next.refill_locations_of_target();
        let size = serde_json::to_vec(&next.without_policy()).map_or(usize::MAX, |json| json.len());
        if size > CHANGE_MAP_BYTES_MAX {
            return Err(ChangeError::MapTooLarge(size));
        }
        next.checked()
    }

    /// Returns the next version of the change in progress, or `None` if the cluster is stable. The caller has checked
    /// that the current phase is complete.
    pub fn advance(&self) -> Option<Self> {
        let mut next = self.next_with_cutover();
        let mut change = next.change.take()?;
        change.phase = match change.phase {
            Phase::Copy => Phase::Vote,
            Phase::Vote => {
                next.swap_placement(&mut change.other);
                change.switched_in = Some(next.version);
                Phase::Drain
            }
            Phase::Drain => Phase::Verify,
            Phase::Verify | Phase::Cancel => {
                for node in change.other.nodes.iter().filter(|node| self.node(node.id).is_none()) {
                    let successor = self.placement().node_in_slot(node.slot());
                    next.retire(node, successor.filter(|_| change.phase == Phase::Verify).map(|new| new.id));
                }
                next.drop_removed_locations(self);
                return Some(next);
            }
        };
        next.change = Some(change);
        Some(next)
    }

    /// Computes the map in which a resize *switches* clients from the old stores to the new ones. A store uses it when
    /// a peer reports that the switch was committed as map version `version`, before that map has arrived.
    ///
    /// Returns `None` unless this map is the last one before that switch.
    pub fn after_switch(&self, version: u64) -> Option<Self> {
        if self.phase() == Some(Phase::Vote) && self.version + 1 == version { self.advance() } else { None }
    }

    /// Returns the next version, which cancels the change in progress, or `None` if it is already being cancelled.
    ///
    /// # Errors
    /// Returns [`ChangeError::NoChange`] or [`ChangeError::AlreadySwitched`].
    pub fn cancel(&self) -> Result<Option<Self>, ChangeError> {
        let mut next = self.next_with_cutover();
        let change = next.change.as_mut().ok_or(ChangeError::NoChange)?;
        match change.phase {
            Phase::Copy | Phase::Vote => change.phase = Phase::Cancel,
            Phase::Drain | Phase::Verify => return Err(ChangeError::AlreadySwitched(change.id)),
            Phase::Cancel => return Ok(None),
        }
        next.last_cancelled = change.id;
        Ok(Some(next))
    }

    /// Returns the next version, in which the change has this rate limit, or `None` if it already has.
    ///
    /// # Errors
    /// Returns [`ChangeError::NoChange`] or [`ChangeError::ZeroRate`].
    pub fn set_rate(&self, bytes_per_second: u64) -> Result<Option<Self>, ChangeError> {
        if bytes_per_second == 0 {
            return Err(ChangeError::ZeroRate);
        }
        let mut next = Self { version: self.version + 1, ..self.clone() };
        let change = next.change.as_mut().ok_or(ChangeError::NoChange)?;
        let previous = std::mem::replace(&mut change.rate_limit, bytes_per_second);
        Ok((previous != bytes_per_second).then_some(next))
    }

    /// Returns the next version, in which a datacenter is declared lost or no longer lost in both placements. Returns
    /// `None` if nothing would change.
    ///
    /// # Errors
    /// Returns [`ChangeError::UnknownDatacenter`].
    pub fn set_lost(&self, name: &DatacenterName, lost: bool) -> Result<Option<Self>, ChangeError> {
        let known = self.any_datacenter(name).ok_or_else(|| ChangeError::UnknownDatacenter(name.clone()))?;
        let mut next = Self { version: self.version + 1, ..self.clone() };
        next.edit_placements(|placement| {
            let datacenters = placement.datacenters.iter_mut();
            datacenters.filter(|datacenter| datacenter.name == *name).for_each(|found| found.lost = lost);
        });
        if !lost {
            next.refill_location(name);
        }
        Ok((known.lost != lost).then_some(next))
    }

    /// Returns the next version, in which `new` replaces `old` and inherits its slot. Returns `None` if that
    /// replacement is running or has finished.
    ///
    /// Replacing a voter of a stable cluster starts a change, so that the old voter votes until the new one has caught
    /// up. Any other replacement is an immediate edit. If the running change already replaces `old` by a different
    /// node, `new` takes the place of that node.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if `new` cannot replace `old`.
    pub fn replace(&self, old: NodeId, new: Node) -> Result<Option<Self>, ChangeError> {
        if let NodeStatus::Replaced(Replaced { by: Some(by), .. }) = self.node_status(old) {
            return if *by == new.id { Ok(None) } else { Err(ChangeError::ReplacedByAnother(old, *by)) };
        }
        let mut old = self.member(old).ok_or(ChangeError::UnknownNode(old))?;
        if let Some(successor) = self.target().node_in_slot(old.slot()).filter(|node| node.id != old.id) {
            if successor.id == new.id {
                return Ok(None);
            }
            match self.phase() {
                Some(Phase::Copy | Phase::Vote) => old = successor,
                Some(Phase::Drain | Phase::Verify) => {
                    return Err(ChangeError::ReplacedByAnother(old.id, successor.id));
                }
                Some(Phase::Cancel) | None => {}
            }
        }
        self.check_replacement(old, &new)?;
        let new = Node { inherited_slot: Some(old.slot()), ..new };
        let substitute = |placement: &mut Placement| {
            placement
                .nodes
                .iter_mut()
                .filter(|node| node.id == old.id)
                .for_each(|node| node.clone_from(&new));
        };
        if self.change.is_none() && old.role != Role::MessageStore {
            let mut target = self.placement().to_placement();
            substitute(&mut target);
            return self.start(target, 0, CHANGE_RATE_LIMIT_DEFAULT).map(Some);
        }
        let mut next = self.next_with_cutover();
        next.edit_placements(substitute);
        next.retire(old, Some(new.id));
        next.added.push(new.id);
        next.checked().map(Some)
    }

    /// Returns the next version, an immediate edit that removes a lost datacenter from both placements and retires its
    /// nodes. Returns `None` if the map does not list the datacenter.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if the datacenter is not declared lost, or if a placement has no other one.
    pub fn remove_lost(&self, name: &DatacenterName) -> Result<Option<Self>, ChangeError> {
        let Some(datacenter) = self.any_datacenter(name) else { return Ok(None) };
        if !datacenter.lost {
            return Err(ChangeError::DatacenterNotLost(name.clone()));
        }
        let mut next = self.next_with_cutover();
        next.edit_placements(|placement| placement.remove_datacenter(name));
        if next.datacenters.is_empty() || next.other().is_some_and(|other| other.datacenters.is_empty()) {
            return Err(ChangeError::NoDatacenterKept);
        }
        self.members().filter(|node| node.datacenter == *name).for_each(|node| next.retire(node, None));
        next.drop_removed_locations(self);
        next.checked().map(Some)
    }

    /// Returns the map of the next recovery: an immediate edit that removes all datacenters but `survivors`. Its versions
    /// exceed those that the lost majority may have committed. It activates the feature version that a recovery needs.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if a survivor is unknown, or if a placement has none of them.
    pub fn recover(&self, survivors: &[DatacenterName]) -> Result<Self, ChangeError> {
        if let Some(unknown) = survivors.iter().find(|name| self.any_datacenter(name).is_none()) {
            return Err(ChangeError::UnknownDatacenter(unknown.clone()));
        }
        let number = self.recovery().next();
        if number > RecoveryNumber::MAX {
            return Err(InvalidMap::OutOfRange("recovery", number.0.into(), "at most 100").into());
        }
        let version = number.first_version();
        let features = FeatureState {
            active: self.features.active.max(FeatureVersion::SECOND),
            required: self.features.required.max(FeatureVersion::SECOND),
        };
        let mut next = Self { version, cutover: version, features, ..self.clone() };
        next.policy.version += SKIPPED_VERSIONS;
        for lost in self.all_datacenters().filter(|datacenter| !survivors.contains(&datacenter.name)) {
            next.edit_placements(|placement| placement.remove_datacenter(&lost.name));
        }
        next.edit_placements(|placement| {
            placement.datacenters.iter_mut().for_each(|datacenter| datacenter.lost = false);
        });
        if next.datacenters.is_empty() || next.other().is_some_and(|other| other.datacenters.is_empty()) {
            return Err(ChangeError::NoDatacenterKept);
        }
        let lost_nodes = self.members().filter(|node| !survivors.contains(&node.datacenter));
        lost_nodes.for_each(|node| next.retire(node, None));
        for returning in self.all_datacenters().filter(|own| own.lost && survivors.contains(&own.name)) {
            next.refill_location(&returning.name);
        }
        next.drop_removed_locations(self);
        next.checked()
    }

    fn check_replacement(&self, old: &Node, new: &Node) -> Result<(), ChangeError> {
        match self.node_status(new.id) {
            NodeStatus::Unknown => {}
            NodeStatus::Replaced(_) => return Err(ChangeError::NewIsReplaced(new.id)),
            NodeStatus::Joining | NodeStatus::Member | NodeStatus::Leaving => {
                return Err(ChangeError::NotNew(new.id));
            }
        }
        let pairs = [
            ("role", new.role.to_string(), old.role.to_string()),
            ("datacenter", new.datacenter.to_string(), old.datacenter.to_string()),
        ];
        if let Some((attribute, has, wanted)) = pairs.into_iter().find(|(_, has, wanted)| has != wanted) {
            return Err(ChangeError::Mismatch(attribute, has, wanted));
        }
        if new.name != old.name
            && self.members().any(|node| node.name == new.name && node.slot() != old.slot())
        {
            return Err(ChangeError::NameTaken(new.name.clone()));
        }
        Ok(())
    }

    /// Returns a copy with the next version, and with a cutover for that version.
    pub(super) fn next_with_cutover(&self) -> Self {
        Self { version: self.version + 1, cutover: self.version + 1, ..self.clone() }
    }

    fn swap_placement(&mut self, placement: &mut Placement) {
        std::mem::swap(&mut self.datacenters, &mut placement.datacenters);
        std::mem::swap(&mut self.nodes, &mut placement.nodes);
        std::mem::swap(&mut self.replicas_per_datacenter, &mut placement.replicas_per_datacenter);
        std::mem::swap(&mut self.voters_per_datacenter, &mut placement.voters_per_datacenter);
    }

    fn edit_placements(&mut self, edit: impl Fn(&mut Placement)) {
        let mut own = Placement::default();
        self.swap_placement(&mut own);
        edit(&mut own);
        self.swap_placement(&mut own);
        if let Some(change) = &mut self.change {
            edit(&mut change.other);
        }
    }

    fn retire(&mut self, node: &Node, by: Option<NodeId>) {
        self.added.retain(|id| *id != node.id);
        let Node { id, role, name, datacenter, .. } = node.clone();
        self.replaced.push(Replaced { node: id, role, name, datacenter, by, since: self.version });
    }

    /// Returns this map if it is valid, and if its change can retire its nodes whether it finishes or is cancelled.
    fn checked(self) -> Result<Self, ChangeError> {
        self.validate()?;
        let smaller = self.other().map_or(self.nodes.len(), |other| other.nodes.len().min(self.nodes.len()));
        if self.replaced.len() + (self.members().count() - smaller) > REPLACED_NODES_MAX {
            return Err(ChangeError::TooManyReplaced);
        }
        Ok(self)
    }

    pub(super) fn validate_change(&self) -> Result<(), InvalidMap> {
        if let Some(node) = self.replaced.iter().find_map(|replaced| self.member(replaced.node)) {
            return Err(InvalidMap::Replaced(node.name.clone()));
        }
        let Some(change) = &self.change else { return Ok(()) };
        change.other.view().validate(self.buckets)?;
        let is_switch_valid = match change.switched_in {
            Some(version) => change.phase.is_switched() && change.id < version && version <= self.cutover,
            None => !change.phase.is_switched(),
        };
        let is_same = |node: &Node| self.node(node.id).is_none_or(|own| own == node);
        let rules = [
            ((1..=self.cutover).contains(&change.id), "id must be between 1 and the cutover"),
            (is_switch_valid, "switched-in does not match the phase"),
            (change.rate_limit > 0, "rate-limit must be at least 1"),
            (change.other.nodes.iter().all(is_same), "a node differs between the two placements"),
        ];
        rules
            .into_iter()
            .try_for_each(|(holds, rule)| if holds { Ok(()) } else { Err(InvalidMap::Change(rule)) })
    }
}

#[cfg(test)]
pub(super) mod tests;
