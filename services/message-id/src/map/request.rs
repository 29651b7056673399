//! Decodes a request to change the placement, and expresses it in terms of the current map.

use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::admin_v1::{ChangeClusterRequest, DesiredCluster, NodeReference, ReplaceNode};
use trunkline_types::limits::CHANGE_RATE_LIMIT_DEFAULT;
use trunkline_types::{ChangeError, ClusterMap, Datacenter, DatacenterName, Node, NodeId, Placement, Role};

use crate::error::{InvalidField, MapError};

/// The state that a request asks for.
#[derive(Clone, Debug)]
pub(super) enum Goal {
    /// These datacenters, nodes and settings. The planner assigns the buckets, also in the datacenters of `rebalance`.
    Placement { wanted: Placement, rebalance: Vec<DatacenterName> },
    /// The node `new` has the slot of `old`.
    Replace { old: NodeId, new: Node },
    /// This lost datacenter is removed without being drained.
    RemoveLost(DatacenterName),
}

/// A decoded [`ChangeClusterRequest`].
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) goal: Goal,
    /// The map version of the plan that the operator has confirmed.
    pub(super) expected_version: Option<u64>,
    /// In bytes per second and source.
    pub(super) rate_limit: u64,
    pub(super) may_lower_redundancy: bool,
}

impl Request {
    pub(super) fn decode(map: &ClusterMap, request: &ChangeClusterRequest) -> Result<Self, MapError> {
        let operation =
            request.operation.as_ref().ok_or_else(|| InvalidField::new("operation", "must be set"))?;
        Ok(Self {
            goal: goal(map, operation)?,
            expected_version: Some(request.expected_map_version).filter(|version| *version != 0),
            rate_limit: if request.rate_limit == 0 { CHANGE_RATE_LIMIT_DEFAULT } else { request.rate_limit },
            may_lower_redundancy: request.allow_lower_redundancy || request.dry_run,
        })
    }

    /// Returns the nodes that the goal describes, including all that are new to the cluster.
    pub(super) fn nodes(&self) -> &[Node] {
        match &self.goal {
            Goal::Placement { wanted, .. } => &wanted.nodes,
            Goal::Replace { new, .. } => std::slice::from_ref(new),
            Goal::RemoveLost(_) => &[],
        }
    }
}

fn goal(map: &ClusterMap, operation: &Operation) -> Result<Goal, MapError> {
    let (mut wanted, mut rebalance) = (map.target().to_placement(), Vec::new());
    match operation {
        Operation::AddStores(add) => {
            for reference in &add.stores {
                let store = node(reference)?;
                check_is_store(&store)?;
                if wanted.view().node(store.id).is_none() {
                    wanted.nodes.push(store);
                }
            }
        }
        Operation::DrainStores(drain) => {
            for name in &drain.stores {
                let store = find(map, name, None)?;
                map.member(store).map_or(Ok(()), check_is_store)?;
                wanted.nodes.retain(|node| node.id != store);
            }
        }
        Operation::RebalanceStores(request) => {
            let names = wanted.datacenters.iter().map(|datacenter| datacenter.name.clone());
            rebalance =
                names.filter(|name| request.datacenter.is_empty() || name.0 == request.datacenter).collect();
            if rebalance.is_empty() {
                return Err(ChangeError::UnknownDatacenter(request.datacenter.as_str().into()).into());
            }
        }
        Operation::AddDatacenters(desired) => {
            wanted = desired_placement(map, desired)?;
            check_only_adds_datacenters(map, &wanted)?;
        }
        Operation::Apply(desired) => wanted = desired_placement(map, desired)?,
        Operation::RemoveDatacenter(remove) => {
            let name = remove.datacenter.as_str().into();
            // A repeated removal succeeds. A mistyped name must not, because a script would then delete live data.
            if !map.has_had_datacenter(&name) {
                return Err(ChangeError::UnknownDatacenter(name).into());
            }
            if remove.accept_data_loss {
                return Ok(Goal::RemoveLost(name));
            }
            wanted.remove_datacenter(&name);
        }
        Operation::ReplaceNode(ReplaceNode { old, new }) => {
            let new = node(new.as_ref().ok_or_else(|| InvalidField::new("new", "must be set"))?)?;
            return Ok(Goal::Replace { old: find(map, old, Some(new.id))?, new });
        }
    }
    Ok(Goal::Placement { wanted, rebalance })
}

/// Returns the member or retired node with this name or ID.
///
/// A replacement may have the name of its predecessor. A repeated request to replace that name by `successor` therefore
/// refers to the predecessor.
fn find(map: &ClusterMap, name: &str, successor: Option<NodeId>) -> Result<NodeId, MapError> {
    let members = map.members().map(|node| (node.id, &node.name));
    let retired = map.replaced.iter().rev().map(|retired| (retired.node, &retired.name));
    let matching =
        members.chain(retired).filter(|(id, own_name)| *own_name == name || id.to_string() == name);
    let found = matching.map(|(id, _)| id).min_by_key(|id| Some(*id) == successor);
    let found = found.ok_or_else(|| MapError::NotAllowed(format!("{name} is not in the cluster map")))?;
    let predecessor =
        map.replaced.iter().rfind(|retired| retired.by == Some(found) && retired.by == successor);
    Ok(predecessor.map_or(found, |retired| retired.node))
}

fn check_is_store(node: &Node) -> Result<(), MapError> {
    if node.role == Role::MessageStore {
        return Ok(());
    }
    Err(MapError::NotAllowed(format!("{} is a {} node, not a message-store", node.name, node.role)))
}

fn node(reference: &NodeReference) -> Result<Node, InvalidField> {
    let role: Role = reference.role.parse().map_err(|reason: String| InvalidField::new("role", reason))?;
    for (field, text) in [("name", &reference.name), ("address", &reference.address)] {
        if text.is_empty() {
            return Err(InvalidField::new(field, "must not be empty"));
        }
    }
    if reference.id == 0 {
        return Err(InvalidField::new("id", "must not be 0"));
    }
    Ok(Node {
        id: NodeId(reference.id),
        role,
        datacenter: reference.datacenter.as_str().into(),
        address: reference.address.clone(),
        name: reference.name.clone(),
        inherited_slot: None,
    })
}

fn desired_placement(map: &ClusterMap, desired: &DesiredCluster) -> Result<Placement, MapError> {
    if !desired.name.is_empty() && desired.name != map.name {
        return Err(MapError::NotAllowed(format!(
            "name: this cluster is {:?}, not {:?}",
            map.name, desired.name
        )));
    }
    for (field, current, wanted) in [
        ("buckets", map.buckets, desired.buckets),
        ("ordering-groups", map.ordering_groups.into(), desired.ordering_groups),
        ("position-groups", map.position_groups.into(), desired.position_groups),
        ("store-workers", map.store_worker_count().into(), desired.store_workers),
    ] {
        if wanted != 0 && wanted != current {
            return Err(ChangeError::Immutable(field, current.into(), wanted.into()).into());
        }
    }
    let count = |field, value: u32| {
        u16::try_from(value).map_err(|_| InvalidField::new(field, "must be at most 65535"))
    };
    let datacenters = desired.datacenters.iter().map(|datacenter| Datacenter {
        name: datacenter.name.as_str().into(),
        round_trip_ms: datacenter.round_trip_ms.iter().map(|(to, ms)| (to.as_str().into(), *ms)).collect(),
        lost: false,
        buckets: None,
    });
    Ok(Placement {
        datacenters: datacenters.collect(),
        nodes: desired.nodes.iter().map(node).collect::<Result<_, _>>()?,
        replicas_per_datacenter: count("replicas_per_datacenter", desired.replicas_per_datacenter)?,
        voters_per_datacenter: count("voters_per_datacenter", desired.voters_per_datacenter)?,
    })
}

fn check_only_adds_datacenters(map: &ClusterMap, wanted: &Placement) -> Result<(), MapError> {
    let current = map.target();
    let is_added_to_existing =
        |node: &&Node| current.datacenter(&node.datacenter).is_some() && current.node(node.id).is_none();
    let difference =
        if let Some(node) = current.nodes.iter().find(|node| wanted.view().node(node.id).is_none()) {
            format!("lacks {}", node.name)
        } else if let Some(node) = wanted.nodes.iter().find(is_added_to_existing) {
            format!("adds {} to the existing datacenter {}", node.name, node.datacenter)
        } else if wanted.replicas_per_datacenter != current.replicas_per_datacenter {
            "changes replicas-per-datacenter".to_owned()
        } else if wanted.voters_per_datacenter != current.voters_per_datacenter {
            "changes voters-per-datacenter".to_owned()
        } else {
            return Ok(());
        };
    Err(MapError::NotAllowed(format!(
        "the map file {difference}, but this command only adds datacenters; correct the file, or use `trunkline cluster apply`"
    )))
}
