//! Replaces a node in two versions of the map.
//!
//! The first version announces the replacement. From then on the old node no longer counts, a new voter joins
//! its groups, and the ordering groups fence an old store. The second version follows when that is done, and
//! gives the new node the old one's slot.
//!
//! The map is the only record of progress, so the procedure can be resumed after an interruption at any
//! point.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{ClusterMap, EXPANSION_FENCE, InvalidMap, JoinStage, Node, Role};
use crate::ids::NodeId;
use crate::limits::REPLACED_NODES_MAX;

/// A node replacement that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Replacement {
    /// The node that is being replaced.
    pub old: NodeId,
    /// The new node, which inherits the old node's slot.
    pub new: Node,
    /// The map version that first announced the replacement of the old node.
    pub since: u64,
}

/// An entry in the cluster map's permanent list of nodes that have been replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Replaced {
    /// The replaced node.
    pub node: NodeId,
    /// The replaced node's role.
    pub role: Role,
    /// The node that replaced it.
    pub by: NodeId,
    /// The map version that first announced the replacement.
    pub since: u64,
}

/// A node's membership status according to the cluster map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeStatus<'a> {
    /// The map does not list the node, so it waits to be added.
    Unknown,
    /// The node is the new node of the replacement in progress.
    Joining,
    /// The node is a full member.
    Member,
    /// The node has been replaced and must stop.
    Replaced(&'a Replaced),
}

/// The reason why a node cannot be replaced. The map is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReplaceError {
    /// The old node is not in the map.
    #[error("{0} is not a node of the map")]
    UnknownNode(NodeId),
    /// The old node (first field) has already been replaced by a different node (second field).
    #[error("{0} was replaced by {1} already")]
    ReplacedByAnother(NodeId, NodeId),
    /// The new node is already a member.
    #[error("node {0} is in the map already: start the new node with an emptied data directory")]
    NotNew(NodeId),
    /// The new node was itself replaced earlier.
    #[error("node {0} was replaced itself: start the new node with an emptied data directory")]
    NewIsReplaced(NodeId),
    /// The new node's role or datacenter is wrong. The fields are the attribute, the new node's value and the
    /// old node's value.
    #[error("its {0} is {1}, not {2}")]
    Mismatch(&'static str, String, String),
    /// Another node already has the new node's name.
    #[error("the map has another node of the name {0:?}")]
    NameTaken(String),
    /// The named node is being replaced, and only one replacement may be in progress.
    #[error("{0} is being replaced: one at a time")]
    ReplacementInProgress(String),
    /// The list of replaced nodes is full.
    #[error("the map has reached its limit of {REPLACED_NODES_MAX} replaced nodes")]
    TooManyReplaced,
}

impl ClusterMap {
    /// Returns the node with this ID, if it is a full member or the new node of the replacement in progress.
    pub fn member(&self, id: NodeId) -> Option<&Node> {
        self.node(id).or_else(|| self.joining().filter(|node| node.id == id))
    }

    /// Returns the node that is currently replacing another one, or `None` if no replacement is in progress.
    pub fn joining(&self) -> Option<&Node> {
        self.replacing.as_ref().map(|replacement| &replacement.new)
    }

    /// Returns the membership status of the node with this ID.
    pub fn node_status(&self, id: NodeId) -> NodeStatus<'_> {
        if let Some(replaced) = self.replaced.iter().find(|replaced| replaced.node == id) {
            NodeStatus::Replaced(replaced)
        } else if self.node(id).is_some() {
            NodeStatus::Member
        } else if self.member(id).is_some() {
            NodeStatus::Joining
        } else {
            NodeStatus::Unknown
        }
    }

    /// Returns `true` if `node` should run its service under this map. No node runs before the cluster is
    /// initialized. After that:
    ///
    /// - A stateless node always runs.
    /// - A stateful node runs while it is a member of the map.
    /// - A node that replaces a voter also runs during the replacement, so that it can join its Raft groups. A node
    ///   that replaces a store waits until the replacement has finished.
    pub fn should_run(&self, node: NodeId, role: Role) -> bool {
        let is_active = match self.node_status(node) {
            NodeStatus::Member => true,
            NodeStatus::Joining => role != Role::MessageStore,
            NodeStatus::Unknown | NodeStatus::Replaced(_) => false,
        };
        self.version > 0 && (is_active || !role.is_stateful())
    }

    /// Returns the nodes with `role` that have been replaced or are being replaced. Each item is a node's ID and
    /// the map version that announced its replacement. For each store in the result, ordering groups reject
    /// assignments that were proposed under a map older than that version.
    ///
    /// Adding a datacenter must invalidate older assignments too. If datacenters have been added, the result for
    /// the message store role therefore has an extra item: the placeholder ID [`EXPANSION_FENCE`], and the map
    /// version at which the latest datacenter finished joining.
    pub fn retired_nodes(&self, role: Role) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        let replacing = self.replacing.iter().filter(move |replacement| replacement.new.role == role);
        let replaced = self.replaced.iter().filter(move |replaced| replaced.role == role);
        let replaced = replaced.map(|replaced| (replaced.node, replaced.since));
        let grown = self.grown_since().filter(|_| role == Role::MessageStore);
        let grown = grown.map(|since| (EXPANSION_FENCE, since));
        replacing.map(|replacement| (replacement.old, replacement.since)).chain(replaced).chain(grown)
    }

    /// Returns the map as it will be once any node replacement and any addition of datacenters in progress have
    /// finished. The result keeps this map's version number, and has no policy.
    pub fn target(&self) -> Self {
        self.with_new_node().with_join_stage(JoinStage::Since(self.version + 1))
    }

    /// Returns a copy of this map, without its policy, from which to compute the voters of the Raft groups.
    ///
    /// When a node is replaced or a datacenter is added, the new voters must join their groups before that change
    /// finishes. The copy therefore already lists them as full members. This applies to a replacement node at once,
    /// and to the nodes of added datacenters once their stores have copied the existing data.
    pub fn voting_map(&self) -> Self {
        let is_copied =
            self.datacenters.iter().all(|datacenter| datacenter.join_stage != Some(JoinStage::Copying));
        if is_copied { self.target() } else { self.with_new_node() }
    }

    fn with_new_node(&self) -> Self {
        let mut target = self.without_policy();
        let Some(Replacement { old, new, since }) = self.replacing.clone() else { return target };
        target.replacing = None;
        target.replaced.push(Replaced { node: old, role: new.role, by: new.id, since });
        target.nodes.iter_mut().filter(|node| node.id == old).for_each(|node| *node = new.clone());
        target
    }

    /// Starts a node replacement. Returns the next map version, which announces that `new` replaces `old`, or
    /// `None` if that replacement is already announced or finished.
    ///
    /// Until the replacement has finished, another call may choose a different `new` node.
    ///
    /// # Errors
    /// Returns a [`ReplaceError`] if `new` cannot replace `old` or another replacement is in progress.
    pub fn replace(&self, old: NodeId, new: Node) -> Result<Option<Self>, ReplaceError> {
        if let NodeStatus::Replaced(replaced) = self.node_status(old) {
            let done = replaced.by == new.id;
            return if done { Ok(None) } else { Err(ReplaceError::ReplacedByAnother(old, replaced.by)) };
        }
        let old_node = self.node(old).ok_or(ReplaceError::UnknownNode(old))?;
        let before = self.replacing.as_ref();
        if let Some(other) = before.filter(|before| before.old != old) {
            let name = self.node(other.old).map_or_else(|| other.old.to_string(), |node| node.name.clone());
            return Err(ReplaceError::ReplacementInProgress(name));
        }
        self.check_replacement(old_node, &new)?;
        let new = Node { inherited_slot: Some(old_node.slot()), ..new };
        if before.is_some_and(|before| before.new == new) {
            return Ok(None);
        }
        let mut next = Self { version: self.version + 1, ..self.clone() };
        let since = before.map_or(next.version, |before| before.since);
        if let Some(abandoned) = before.filter(|before| before.new.id != new.id) {
            let Node { id, role, .. } = abandoned.new;
            next.replaced.push(Replaced { node: id, role, by: new.id, since: next.version });
        }
        if next.replaced.len() >= REPLACED_NODES_MAX {
            return Err(ReplaceError::TooManyReplaced);
        }
        next.replacing = Some(Replacement { old, new, since });
        Ok(Some(next))
    }

    /// Checks that `new` is a valid replacement for `old`.
    fn check_replacement(&self, old: &Node, new: &Node) -> Result<(), ReplaceError> {
        match self.node_status(new.id) {
            NodeStatus::Unknown | NodeStatus::Joining => {}
            NodeStatus::Member => return Err(ReplaceError::NotNew(new.id)),
            NodeStatus::Replaced(_) => return Err(ReplaceError::NewIsReplaced(new.id)),
        }
        let pairs = [
            ("role", new.role.to_string(), old.role.to_string()),
            ("datacenter", new.datacenter.to_string(), old.datacenter.to_string()),
        ];
        if let Some((attribute, has, wanted)) = pairs.into_iter().find(|(_, has, wanted)| has != wanted) {
            return Err(ReplaceError::Mismatch(attribute, has, wanted));
        }
        if self.nodes.iter().any(|other| other.name == new.name && other.id != old.id) {
            return Err(ReplaceError::NameTaken(new.name.clone()));
        }
        Ok(())
    }

    /// Completes the node replacement in progress. Returns the next map version, in which the new node takes over
    /// the old node's buckets and groups. Returns `None` if no replacement is in progress.
    pub fn finish_replacement(&self) -> Option<Self> {
        self.replacing.is_some().then(|| Self {
            version: self.version + 1,
            policy: self.policy.clone(),
            ..self.with_new_node()
        })
    }

    pub(super) fn validate_replacements(&self) -> Result<(), InvalidMap> {
        let name_of = |id: NodeId| self.member(id).map_or_else(|| id.to_string(), |node| node.name.clone());
        if let Some(replaced) = self.replaced.iter().find(|replaced| self.member(replaced.node).is_some()) {
            return Err(InvalidMap::Replaced(name_of(replaced.node)));
        }
        let Some(Replacement { old, new, since }) = &self.replacing else { return Ok(()) };
        let can_replace =
            |old: &Node| self.check_replacement(old, new).is_ok() && new.inherited_slot == Some(old.slot());
        let is_valid = self.node(*old).is_some_and(can_replace) && (1..=self.version).contains(since);
        if is_valid { Ok(()) } else { Err(InvalidMap::Replacement(name_of(new.id))) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::three_datacenters;
    use super::*;

    fn new(id: u64) -> Node {
        let old = three_datacenters().nodes[2].clone();
        Node { id: NodeId(id), address: "127.0.0.1:9000".to_owned(), ..old }
    }

    const OLD: NodeId = NodeId(3);

    fn started() -> ClusterMap {
        three_datacenters().replace(OLD, new(77)).unwrap().unwrap()
    }

    #[test]
    fn replacement_takes_two_versions() {
        let started = started();
        assert_eq!((started.version, started.validate()), (2, Ok(())));
        assert_eq!(
            (started.node_status(OLD), started.node_status(NodeId(77))),
            (NodeStatus::Member, NodeStatus::Joining)
        );
        assert_eq!(started.retired_nodes(Role::MessageStore).collect::<Vec<_>>(), [(OLD, 2)]);
        assert_eq!(started.retired_nodes(Role::MessageId).count(), 0);
        assert_eq!((started.node(NodeId(77)), started.member(NodeId(77))), (None, started.joining()));
        let done = started.finish_replacement().unwrap();
        assert_eq!((done.version, done.validate()), (3, Ok(())));
        assert_eq!(done, ClusterMap { version: 3, ..started.target() });
        assert_eq!(done.node(NodeId(77)).map(Node::slot), Some(OLD));
        assert_eq!(done.node_status(NodeId(77)), NodeStatus::Member);
        assert!(matches!(done.node_status(OLD), NodeStatus::Replaced(old) if old.by == NodeId(77)));
        assert_eq!(done.retired_nodes(Role::MessageStore).collect::<Vec<_>>(), [(OLD, 2)]);
        assert_eq!(done.finish_replacement(), None);
        let again = Node { name: "other".to_owned(), ..new(78) };
        let again = done.replace(NodeId(77), again).unwrap().unwrap().finish_replacement().unwrap();
        assert_eq!(
            again.node(NodeId(78)).map(Node::slot),
            Some(OLD),
            "the slot survives repeated replacement"
        );
        assert_eq!(again.validate(), Ok(()));
    }

    #[test]
    fn replace_is_idempotent() {
        let started = started();
        assert_eq!(started.replace(OLD, new(77)), Ok(None));
        let done = started.finish_replacement().unwrap();
        assert_eq!(done.replace(OLD, new(77)), Ok(None));
    }

    #[test]
    fn new_node_can_change_until_finished() {
        let other = started().replace(OLD, new(78)).unwrap().unwrap();
        assert_eq!((other.version, other.validate()), (3, Ok(())));
        assert!(
            matches!(other.node_status(NodeId(77)), NodeStatus::Replaced(abandoned) if abandoned.by == NodeId(78))
        );
        let retired_nodes: Vec<_> = other.retired_nodes(Role::MessageStore).collect();
        assert_eq!(retired_nodes, [(OLD, 2), (NodeId(77), 3)], "the old node keeps its fence version");
        let moved = Node { address: "127.0.0.1:9001".to_owned(), ..new(78) };
        let moved = other.replace(OLD, moved).unwrap().unwrap();
        assert_eq!((moved.version, moved.node_status(NodeId(78))), (4, NodeStatus::Joining));
    }

    #[test]
    fn invalid_replacement_is_rejected() {
        let error_of = |map: &ClusterMap, old, new| map.replace(old, new).expect_err("refused").to_string();
        let (map, done) = (three_datacenters(), started().finish_replacement().unwrap());
        let cases = [
            (error_of(&map, NodeId(99), new(77)), "0000000000000063 is not a node of the map"),
            (
                error_of(&map, OLD, new(13)),
                "node 000000000000000d is in the map already: start the new node with an emptied data directory",
            ),
            (
                error_of(&done, NodeId(13), Node { datacenter: "mci".into(), ..new(3) }),
                "node 0000000000000003 was replaced itself: start the new node with an emptied data directory",
            ),
            (error_of(&done, OLD, new(78)), "0000000000000003 was replaced by 000000000000004d already"),
            (
                error_of(&map, OLD, Node { role: Role::MessageId, ..new(77) }),
                "its role is message-id, not message-store",
            ),
            (
                error_of(&map, OLD, Node { datacenter: "sea".into(), ..new(77) }),
                "its datacenter is sea, not nyc",
            ),
            (
                error_of(&map, OLD, Node { name: "mci-message-store".to_owned(), ..new(77) }),
                "the map has another node of the name \"mci-message-store\"",
            ),
            (
                error_of(&started(), NodeId(13), Node { datacenter: "mci".into(), ..new(78) }),
                "nyc-message-store is being replaced: one at a time",
            ),
        ];
        for (message, expected) in cases {
            assert_eq!(message, expected);
        }
    }

    #[test]
    fn replaced_node_cannot_rejoin() {
        let mut back = started().finish_replacement().unwrap();
        (back.nodes[0].inherited_slot, back.nodes[0].id) = (Some(back.nodes[0].id), OLD);
        assert_eq!(back.validate(), Err(InvalidMap::Replaced("nyc-message-id".to_owned())));
        let mut misplaced = started();
        misplaced.replacing.as_mut().unwrap().new.inherited_slot = None;
        assert_eq!(misplaced.validate(), Err(InvalidMap::Replacement("nyc-message-store".to_owned())));
    }
}
