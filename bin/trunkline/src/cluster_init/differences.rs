//! Rejects a map file that differs from the existing cluster in a way that `cluster init` would ignore.

use trunkline_types::{ClusterMap, Datacenter, DatacenterName, Node, Role};

use crate::map_file::MapFile;
use crate::startup_error::StartupError;

const USE_APPLY: &str =
    "use `trunkline cluster apply` to change the cluster, or --if-missing to leave it as it is";

/// Compares the settings, the datacenters and the nodes. A file may predate a `nodes replace`, so it may name replaced
/// nodes.
pub(super) fn check(file: &MapFile, map: &ClusterMap) -> Result<(), StartupError> {
    let counts = [
        ("replicas-per-datacenter", file.replicas_per_datacenter, map.replicas_per_datacenter),
        ("voters-per-datacenter", file.voters_per_datacenter, map.voters_per_datacenter),
    ];
    if let Some((name, listed, actual)) = counts.into_iter().find(|(_, listed, actual)| listed != actual) {
        return Err(StartupError::new(format!(
            "{name} is {actual} in this cluster, not {listed}; {USE_APPLY}"
        )));
    }
    if let Some(new) = file.datacenters.iter().find(|listed| map.datacenter(&listed.name).is_none()) {
        let name = &new.name;
        return Err(StartupError::new(format!(
            "the existing cluster does not include {name}; use `trunkline cluster add`"
        )));
    }
    let settings = [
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
            None => {
                return Err(StartupError::new(format!("the file lacks {name}; {USE_APPLY}")));
            }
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
                 {USE_APPLY}"
            )));
        }
        let is_original =
            |node: &&Node| node.inherited_slot.is_none() && map.target().node(node.id).is_some();
        let is_listed =
            |node: &Node| listed().any(|entry| entry.name == node.name && entry.address == node.address);
        if let Some(member) = members().filter(is_original).find(|member| !is_listed(member)) {
            return Err(changed(member));
        }
    }
    Ok(())
}

fn changed(member: &Node) -> StartupError {
    let Node { name, address, .. } = member;
    StartupError::new(format!(
        "the cluster has {name} at {address}, but the file does not; only `trunkline nodes replace` changes a \
         node's name or address"
    ))
}
