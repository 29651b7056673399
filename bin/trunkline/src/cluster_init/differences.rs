//! Rejects a map file that differs from the existing cluster in a way that `cluster init` would ignore.

use trunkline_types::{ClusterMap, Datacenter, DatacenterName, Node, Role};

use crate::map_file::MapFile;

const USE_APPLY: &str =
    "use `trunkline cluster apply` to change the cluster, or --if-missing to leave it as it is";

/// Compares the settings, the datacenters and the nodes. A file may predate a `nodes replace`, so it may name replaced
/// nodes.
pub(super) fn check_differences(file: &MapFile, map: &ClusterMap) -> Result<(), String> {
    let counts = [
        ("replicas-per-datacenter", file.replicas_per_datacenter, map.replicas_per_datacenter),
        ("voters-per-datacenter", file.voters_per_datacenter, map.voters_per_datacenter),
    ];
    if let Some((name, listed, actual)) = counts.into_iter().find(|(_, listed, actual)| listed != actual) {
        return Err(format!("{name} is {actual} in this cluster, not {listed}; {USE_APPLY}"));
    }
    if let Some(new) = file.datacenters.iter().find(|listed| map.datacenter(&listed.name).is_none()) {
        let name = &new.name;
        return Err(format!("the existing cluster does not include {name}; use `trunkline cluster add`"));
    }
    let groups = [
        ("ordering-groups", file.ordering_groups, map.ordering_groups),
        ("position-groups", file.position_groups, map.position_groups),
    ];
    let groups = groups.map(|(name, listed, actual)| (name, listed.unwrap_or(actual).into(), actual.into()));
    let mut settings = [("buckets", file.buckets, map.buckets)].into_iter().chain(groups);
    if let Some((name, listed, actual)) = settings.find(|(_, listed, actual)| listed != actual) {
        return Err(format!("{name} is {actual} in this cluster and cannot change to {listed}"));
    }
    for datacenter in &map.datacenters {
        let name = &datacenter.name;
        let listed = file.datacenters.iter().find(|listed| listed.name == *name);
        check_round_trips(listed.ok_or_else(|| format!("the file lacks {name}; {USE_APPLY}"))?, map)?;
        check_nodes(file, map, name)?;
    }
    Ok(())
}

fn check_round_trips(listed: &Datacenter, map: &ClusterMap) -> Result<(), String> {
    let name = &listed.name;
    for (other, &ms) in listed.round_trip_ms.iter().filter(|(other, _)| map.datacenter(other).is_some()) {
        let stored = map.datacenter(name).and_then(|existing| existing.round_trip_ms.get(other));
        let actual = stored.map_or_else(|| map.round_trip(name, other).as_millis(), |&ms| ms.into());
        if actual != ms.into() {
            return Err(format!(
                "round-trip-ms between {name} and {other} is {actual} in this cluster and cannot change to {ms}"
            ));
        }
    }
    Ok(())
}

fn check_nodes(file: &MapFile, map: &ClusterMap, datacenter: &DatacenterName) -> Result<(), String> {
    for role in [Role::MessageId, Role::SubscriptionPosition, Role::MessageStore] {
        let listed = || file.nodes.iter().filter(|node| node.role == role && node.datacenter == *datacenter);
        let members = || map.nodes_of(role).filter(|node| node.datacenter == *datacenter);
        let (count, actual) = (listed().count(), members().count());
        if count != actual {
            let unknown = listed().find(|entry| members().all(|member| member.address != entry.address));
            let unknown =
                unknown.map_or_else(String::new, |entry| format!(" ({} is not a member)", entry.name));
            return Err(format!(
                "the file lists {count} {role} nodes in {datacenter}, but the existing cluster has {actual}{unknown}; \
                 {USE_APPLY}"
            ));
        }
        let is_original =
            |node: &&Node| node.inherited_slot.is_none() && map.target().node(node.id).is_some();
        let is_listed =
            |node: &Node| listed().any(|entry| entry.name == node.name && entry.address == node.address);
        if let Some(Node { name, address, .. }) = members().filter(is_original).find(|one| !is_listed(one)) {
            return Err(format!(
                "the cluster has {name} at {address}, but the file does not; only `trunkline nodes replace` changes a \
                 node's name or address"
            ));
        }
    }
    Ok(())
}
