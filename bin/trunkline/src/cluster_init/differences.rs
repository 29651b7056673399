//! Rejects a map file that differs from the existing cluster in a way that `cluster init` and `cluster add` would ignore.

use trunkline_types::{ClusterMap, Datacenter, DatacenterName, JoinStage, Node, Role};

use crate::map_file::MapFile;
use crate::startup_error::StartupError;

/// Compares the settings, and the datacenters that the cluster has already. A file may predate a `cluster add` or a
/// `nodes replace`, so it may lack added datacenters and name replaced nodes.
pub(super) fn check(file: &MapFile, map: &ClusterMap) -> Result<(), StartupError> {
    let settings = [
        ("replicas-per-datacenter", file.replicas_per_datacenter.into(), map.replicas_per_datacenter.into()),
        ("voters-per-datacenter", file.voters_per_datacenter.into(), map.voters_per_datacenter.into()),
        ("buckets", file.buckets, map.buckets),
        (
            "ordering-groups",
            file.ordering_groups.unwrap_or(map.ordering_groups).into(),
            map.ordering_groups.into(),
        ),
        (
            "position-groups",
            file.position_groups.unwrap_or(map.position_groups).into(),
            map.position_groups.into(),
        ),
    ];
    if let Some((name, listed, actual)) = settings.into_iter().find(|(_, listed, actual)| listed != actual) {
        return Err(StartupError::new(format!(
            "{name} is {actual} in this cluster and cannot change to {listed}"
        )));
    }
    for datacenter in &map.datacenters {
        let name = &datacenter.name;
        match file.datacenters.iter().find(|listed| listed.name == *name) {
            Some(listed) => check_round_trips(listed, map).and_then(|()| check_nodes(file, map, name))?,
            None if datacenter.join_stage.is_some() => {}
            None => {
                return Err(StartupError::new(format!(
                    "the file lacks {name}; datacenters cannot be removed"
                )));
            }
        }
    }
    Ok(())
}

/// Checks that the nodes that responded at the file's addresses are the members that the cluster has at those addresses.
pub(super) fn check_identities(wanted: &ClusterMap, map: &ClusterMap) -> Result<(), StartupError> {
    for node in wanted.nodes.iter().filter(|node| map.datacenter(&node.datacenter).is_some()) {
        match map.member(node.id) {
            Some(member) if member.address != node.address => return Err(changed(member)),
            None if !is_copying(map, &node.datacenter) => {
                let Node { name, address, .. } = node;
                return Err(StartupError::new(format!(
                    "{name} ({address}) is not a member of the cluster; use `trunkline nodes replace`"
                )));
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_round_trips(listed: &Datacenter, map: &ClusterMap) -> Result<(), StartupError> {
    let name = &listed.name;
    for (other, &ms) in listed.round_trip_ms.iter().filter(|(other, _)| map.datacenter(other).is_some()) {
        let stored = map.datacenter(name).and_then(|existing| existing.round_trip_ms.get(other));
        let actual = stored.map_or_else(|| map.round_trip(name, other).as_millis(), |&ms| ms.into());
        if actual != ms.into() {
            return Err(StartupError::new(format!(
                "round-trip-ms between {name} and {other} is {actual} in this cluster and cannot change to {ms}"
            )));
        }
    }
    Ok(())
}

fn check_nodes(file: &MapFile, map: &ClusterMap, datacenter: &DatacenterName) -> Result<(), StartupError> {
    for role in [Role::MessageId, Role::SubscriptionPosition, Role::MessageStore] {
        let listed = || file.nodes.iter().filter(|node| node.role == role && node.datacenter == *datacenter);
        let members = || map.nodes_of(role).filter(|node| node.datacenter == *datacenter);
        let (count, actual) = (listed().count(), members().count());
        if count != actual {
            let unknown = listed().find(|entry| members().all(|member| member.address != entry.address));
            let unknown =
                unknown.map_or_else(String::new, |entry| format!(" ({} is not a member)", entry.name));
            return Err(StartupError::new(format!(
                "the file lists {count} {role} nodes in {datacenter}, but the existing cluster has {actual}{unknown}; \
                 nodes cannot be added to or removed from a datacenter"
            )));
        }
        let is_original = |node: &&Node| {
            let is_leaving = map.replacing.as_ref().is_some_and(|replacement| replacement.old == node.id);
            node.inherited_slot.is_none() && !is_leaving && !is_copying(map, datacenter)
        };
        let is_listed =
            |node: &Node| listed().any(|entry| entry.name == node.name && entry.address == node.address);
        if let Some(member) = members().filter(is_original).find(|member| !is_listed(member)) {
            return Err(changed(member));
        }
    }
    Ok(())
}

/// While a new datacenter copies, `cluster add` accepts new nodes in place of its lost ones.
fn is_copying(map: &ClusterMap, datacenter: &DatacenterName) -> bool {
    map.datacenter(datacenter).is_some_and(|existing| existing.join_stage == Some(JoinStage::Copying))
}

fn changed(member: &Node) -> StartupError {
    let Node { name, address, .. } = member;
    StartupError::new(format!(
        "the cluster has {name} at {address}, but the file does not; only `trunkline nodes replace` changes a \
         node's name or address"
    ))
}
