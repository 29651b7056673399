//! Checks whether a node can be stopped safely. This needs a view of all datacenters, which a Kubernetes
//! disruption budget lacks.

use std::collections::BTreeSet;

use futures::future::join_all;
use trunkline_placement::{replicas_in, voters};
use trunkline_ports::{CallOptions, Class, Network, Peer};
use trunkline_types::{Bucket, ClusterMap, DatacenterName, GroupId, Node, NodeId};
use trunkline_wire::Status;
use trunkline_wire::internal::{GetMapRequest, GetStatusRequest, IdentifyRequest, node_service};

use crate::follow_map::decode;

/// Stats that are nonzero while a store is still catching up.
const INCOMPLETE: [&str; 2] = ["logs_lacking", "indexes_copying"];

/// Checks the node whose internal listener is at `address`.
///
/// # Errors
/// Fails if the node is unreachable, or if stopping it would leave too few voters or replicas.
pub(super) async fn check(network: &Network, address: &str, options: CallOptions) -> anyhow::Result<()> {
    let peer = Peer::new(address, Class::Calls);
    let said = async {
        let who = network.call(&peer, node_service::IDENTIFY, &IdentifyRequest {}, options.clone()).await?;
        let map =
            network.call(&peer, node_service::GET_MAP, &GetMapRequest::default(), options.clone()).await?;
        Ok::<_, Status>((NodeId(who.node), decode(&map.map)?))
    };
    let (stopped, map) = said.await.map_err(|error| anyhow::anyhow!("{address}: {}", error.message()))?;
    // Without a map there is no cluster yet.
    let Some(map) = map else { return Ok(()) };
    let others = map.nodes.iter().filter(|node| node.id != stopped);
    let able = join_all(others.map(|node| is_able(network, node, options.clone()))).await;
    match missing(&map, stopped, &able.into_iter().flatten().collect()) {
        Some(what) => anyhow::bail!("{what} without {address}"),
        None => Ok(()),
    }
}

/// Returns the node's ID if it is ready and has all its data.
async fn is_able(network: &Network, node: &Node, options: CallOptions) -> Option<NodeId> {
    let peer = Peer::new(node.address.as_str(), Class::Calls);
    let status = network.call(&peer, node_service::GET_STATUS, &GetStatusRequest {}, options).await.ok()?;
    let lacks = INCOMPLETE.iter().any(|figure| status.figures.get(*figure).is_some_and(|count| *count > 0.0));
    (status.node == node.id.0 && status.ready && !lacks).then_some(node.id)
}

/// Describes the first group or bucket of `stopped` that the `healthy` nodes cannot sustain, if there is one.
fn missing(map: &ClusterMap, stopped: NodeId, able: &BTreeSet<NodeId>) -> Option<String> {
    let ordering = (0..map.ordering_groups).map(GroupId::ordering);
    let positions = (0..map.position_groups).map(GroupId::position);
    let mut groups = [GroupId::MAP].into_iter().chain(ordering).chain(positions);
    groups.find_map(|group| missing_voters(map, group, stopped, able)).or_else(|| {
        let datacenter = &map.node(stopped)?.datacenter;
        let mut buckets = (0..map.buckets).filter_map(|bucket| u16::try_from(bucket).ok().map(Bucket));
        buckets.find_map(|bucket| missing_stores(map, bucket, stopped, datacenter, able))
    })
}

fn missing_voters(
    map: &ClusterMap,
    group: GroupId,
    stopped: NodeId,
    able: &BTreeSet<NodeId>,
) -> Option<String> {
    let voters = voters(map, group);
    let left = voters.iter().filter(|node| able.contains(&node.id)).count();
    let is_one = voters.iter().any(|node| node.id == stopped);
    (is_one && left * 2 <= voters.len())
        .then(|| format!("group {group} would have {left} of {} voters, no majority,", voters.len()))
}

fn missing_stores(
    map: &ClusterMap,
    bucket: Bucket,
    stopped: NodeId,
    datacenter: &DatacenterName,
    able: &BTreeSet<NodeId>,
) -> Option<String> {
    let here = replicas_in(map, bucket, datacenter);
    if here.iter().all(|node| node.id != stopped) {
        return None;
    }
    let is_left =
        |name: &DatacenterName| replicas_in(map, bucket, name).iter().any(|node| able.contains(&node.id));
    if here.len() > 1 && !is_left(datacenter) {
        return Some(format!("{datacenter} would have no store for bucket {bucket}"));
    }
    let left = map.counting().filter(|datacenter| is_left(&datacenter.name)).count();
    let all = map.counting().count();
    (left < map.datacenters_needed()).then(|| {
        format!(
            "bucket {bucket} would have stores in {left} of {all} datacenters, too few to order messages,"
        )
    })
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::MapBuilder;
    use trunkline_types::Role;

    use super::*;

    /// Returns the shortfall from stopping nyc's first `role` node while the nodes whose names start with one
    /// of `down` are down.
    fn without(map: &ClusterMap, role: Role, away: &[&str]) -> Option<String> {
        let stopped = map.nodes_of(role).find(|node| node.datacenter.0 == "nyc").expect("each has one").id;
        let is_away = |node: &Node| away.iter().any(|name| node.name.starts_with(name));
        let able = map.nodes.iter().filter(|node| node.id != stopped && !is_away(node)).map(|node| node.id);
        missing(map, stopped, &able.collect())
    }

    #[test]
    fn any_node_can_be_stopped_while_all_others_work() {
        let map = MapBuilder::three_datacenters().build();
        for role in [Role::MessageId, Role::SubscriptionPosition, Role::MessageStore] {
            assert_eq!(without(&map, role, &[]), None, "{role}");
        }
        assert_eq!(missing(&map, NodeId(0), &BTreeSet::new()), None, "push and pop are not in the map");
    }

    #[test]
    fn a_voter_stays_while_its_groups_need_it() {
        let map = MapBuilder::three_datacenters().build();
        for role in [Role::MessageId, Role::SubscriptionPosition] {
            let what = without(&map, role, &["sea"]).expect("two of three are away");
            assert!(what.ends_with("would have 1 of 3 voters, no majority,"), "{what}");
        }
    }

    #[test]
    fn a_store_stays_while_its_datacenter_or_the_order_needs_it() {
        let map = MapBuilder::three_datacenters().build();
        let stores: Vec<&str> = map.nodes_of(Role::MessageStore).map(|node| node.name.as_str()).collect();
        let siblings: Vec<&str> = stores.iter().copied().filter(|name| name.starts_with("nyc")).collect();
        assert_eq!(without(&map, Role::MessageStore, &["sea"]), None, "nyc and mci are left");
        let what = without(&map, Role::MessageStore, &siblings[1..]).expect("its sibling is away");
        assert!(what.starts_with("nyc would have no store for bucket "), "{what}");
        let single = MapBuilder::three_datacenters().nodes(Role::MessageStore, 1).build();
        assert_eq!(without(&single, Role::MessageStore, &[]), None, "mci and sea are left");
        let what = without(&single, Role::MessageStore, &["sea"]).expect("only mci is left");
        assert!(what.contains("would have stores in 1 of 3 datacenters, too few"), "{what}");
    }
}
