//! Cluster maps and simulated nodes for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;
use trunkline_ports::{Batching, Identity, Load, NodeContext, Traces};
use trunkline_rpc::{Authentication, DataAccessLog, Router};
use trunkline_types::access::{AccessPolicy, Grant, Permission, Principal};
use trunkline_types::archive::ArchiveLocation;
use trunkline_types::{
    ClusterId, ClusterMap, Datacenter, DatacenterName, FeatureState, FeatureVersion, Incarnation, Node,
    NodeId, Role, SupportedVersions, hash64,
};

use crate::network::SimulatedNetwork;
use crate::objects::url_of;
use crate::process::SimulatedProcess;

/// Builds a cluster map for tests.
///
/// The default has the datacenters `nyc`, `mci` and `sea` with their measured round-trip times. Each has one
/// message-id node, one subscription-position node and two stores. There are 16 buckets and two groups of
/// each kind.
#[derive(Clone, Debug)]
pub struct MapBuilder {
    map: ClusterMap,
    nodes_per_role: BTreeMap<Role, u16>,
}

impl Default for MapBuilder {
    fn default() -> Self {
        Self::three_datacenters()
    }
}

impl MapBuilder {
    /// Starts with the default datacenters `nyc`, `mci` and `sea`.
    pub fn three_datacenters() -> Self {
        Self::with_datacenters(&["nyc", "mci", "sea"])
            .round_trip("nyc", "mci", 33)
            .round_trip("nyc", "sea", 70)
            .round_trip("mci", "sea", 72)
    }

    /// Starts with the named datacenters and a round-trip time of 1 ms between each pair.
    pub fn with_datacenters(names: &[&str]) -> Self {
        let datacenters = (0..names.len()).map(|i| Datacenter {
            name: names[i].into(),
            round_trip_ms: names[i + 1..].iter().map(|&other| (other.into(), 1)).collect(),
            lost: false,
            buckets: None,
        });
        let map = ClusterMap {
            cluster: ClusterId(0x7e57),
            name: "test".to_owned(),
            version: 1,
            features: FeatureState::finalized(FeatureVersion::LATEST),
            datacenters: datacenters.collect(),
            nodes: Vec::new(),
            replicas_per_datacenter: 2,
            voters_per_datacenter: 1,
            buckets: 16,
            ordering_groups: 2,
            position_groups: 2,
            ..ClusterMap::default()
        };
        let nodes_per_role =
            BTreeMap::from([(Role::MessageId, 1), (Role::SubscriptionPosition, 1), (Role::MessageStore, 2)]);
        Self { map, nodes_per_role }
    }

    /// Sets the round-trip time between datacenters `a` and `b`.
    #[must_use]
    pub fn round_trip(mut self, a: &str, b: &str, millis: u32) -> Self {
        for datacenter in &mut self.map.datacenters {
            if datacenter.name.0 == b {
                datacenter.round_trip_ms.remove(&DatacenterName::from(a));
            } else if datacenter.name.0 == a {
                datacenter.round_trip_ms.insert(b.into(), millis);
            }
        }
        self
    }

    /// Sets the same round-trip time for every pair of datacenters.
    #[must_use]
    pub fn round_trips(mut self, millis: u32) -> Self {
        for trip in
            self.map.datacenters.iter_mut().flat_map(|datacenter| datacenter.round_trip_ms.values_mut())
        {
            *trip = millis;
        }
        self
    }

    /// Sets the number of nodes with `role` in each datacenter.
    #[must_use]
    pub fn nodes(mut self, role: Role, per_datacenter: u16) -> Self {
        self.nodes_per_role.insert(role, per_datacenter);
        self
    }

    /// Sets the number of voters that each group has in each datacenter.
    #[must_use]
    pub fn voters(mut self, per_datacenter: u16) -> Self {
        self.map.voters_per_datacenter = per_datacenter;
        self
    }

    /// Sets the number of buckets.
    #[must_use]
    pub fn buckets(mut self, buckets: u32) -> Self {
        self.map.buckets = buckets;
        self
    }

    /// Sets the numbers of ordering groups and position groups.
    #[must_use]
    pub fn groups(mut self, ordering: u16, position: u16) -> Self {
        (self.map.ordering_groups, self.map.position_groups) = (ordering, position);
        self
    }

    /// Gives each datacenter a location of its own, at [`url_of`] its name.
    #[must_use]
    pub fn archive(mut self) -> Self {
        for datacenter in &self.map.datacenters {
            let location = ArchiveLocation::new(url_of(&datacenter.name.0));
            self.map.archive.insert(datacenter.name.clone(), location);
        }
        self
    }

    /// Creates the nodes and returns the map.
    pub fn build(mut self) -> ClusterMap {
        for datacenter in &self.map.datacenters {
            for (role, count) in &self.nodes_per_role {
                for number in 1..=*count {
                    self.map.nodes.push(node(*role, &datacenter.name, number));
                }
            }
        }
        self.map
    }
}

/// Returns a test node with a name like `nyc-message-store-1`, the address `<name>:7000`, and the hash of its
/// name as ID.
///
/// It also works for push and pop servers, which are not in the cluster map.
pub fn node(role: Role, datacenter: &DatacenterName, number: u16) -> Node {
    let name = format!("{datacenter}-{role}-{number}");
    Node {
        id: NodeId(hash64(name.as_bytes())),
        role,
        datacenter: datacenter.clone(),
        address: format!("{name}:7000"),
        name,
        inherited_slot: None,
    }
}

/// Returns the identity of a client that is not a superuser, for [`SimulatedNetwork::network_as`].
///
/// # Panics
/// Panics if `name` is not a valid principal name.
pub fn principal(name: &str) -> Authentication {
    Authentication::Principal(Arc::new(Principal::new(name.parse().expect("a valid name"), false)))
}

/// Like [`principal`], for a member of one identity group.
///
/// # Panics
/// Panics if a name is invalid.
pub fn member(name: &str, identity_group: &str) -> Authentication {
    let groups = [identity_group.parse().expect("a valid name")].into();
    let principal = Principal::new(name.parse().expect("a valid name"), false);
    Authentication::Principal(Arc::new(principal.with_identity_groups(groups)))
}

/// Returns a policy with these grants, each a grantee, a permission and a topic prefix. `=NAME` stands for an exact name.
///
/// # Panics
/// Panics if a name or a prefix is invalid.
pub fn policy(grants: &[(&str, Permission, &str)]) -> AccessPolicy {
    let mut policy = AccessPolicy::default();
    for &(name, permission, prefix) in grants {
        let (exact, prefix) = (prefix.starts_with('='), prefix.trim_start_matches('='));
        let grant = Grant { permission, prefix: prefix.parse().expect("a valid prefix"), exact };
        policy.grants.entry(name.parse().expect("a valid name")).or_default().insert(grant);
    }
    policy
}

/// One incarnation of a node on a simulated network.
#[derive(Clone, Debug)]
pub struct SimulatedNode {
    /// The context to pass to the node's service.
    pub ctx: NodeContext,
    /// The process that runs the node's tasks. Use it to pause or crash the node.
    pub process: SimulatedProcess,
    network: SimulatedNetwork,
    map: watch::Sender<Arc<ClusterMap>>,
}

impl SimulatedNode {
    /// Starts a node. `starts` is the incarnation counter: 1 for the first start, and higher for each later
    /// one.
    ///
    /// Push and pop servers ignore the counter and get a new random node ID at each start.
    pub fn start(network: &SimulatedNetwork, map: &ClusterMap, node: &Node, starts: u32) -> Self {
        let process = network.process(&node.name, &node.datacenter);
        let (sender, receiver) = watch::channel(Arc::new(map.clone()));
        let handle = process.process();
        let random = handle.random();
        let (id, incarnation) = match node.role.is_stateful() {
            true => (node.id, Incarnation { counter: starts, random }),
            false => (NodeId(random.max(1)), Incarnation::default()),
        };
        let identity = Identity {
            node: id,
            incarnation,
            role: node.role,
            datacenter: node.datacenter.clone(),
            address: node.address.clone(),
            name: node.name.clone(),
            supported: SupportedVersions::RELEASE,
        };
        let ctx = NodeContext {
            identity: Arc::new(identity),
            process: handle,
            network: network.network(&process),
            traces: Traces::default(),
            data_access: DataAccessLog::default(),
            batching: Batching::default(),
            load: Load::default(),
            map: receiver,
        };
        Self { ctx, process, network: network.clone(), map: sender }
    }

    /// Serves `router` at the node's address until the node stops.
    pub fn listen(&self, router: Router) {
        self.listener().listen(router);
    }

    /// Returns a handle that lets one of the node's tasks start listening later.
    pub fn listener(&self) -> Listener {
        let (process, address) = (self.process.clone(), self.ctx.identity.address.clone());
        Listener { network: self.network.clone(), process, address }
    }

    /// Returns the sender of the node's cluster map, for a task that receives map updates.
    pub fn map_sender(&self) -> watch::Sender<Arc<ClusterMap>> {
        self.map.clone()
    }

    /// Replaces the node's cluster map.
    pub fn set_map(&self, map: &ClusterMap) {
        self.map.send_replace(Arc::new(map.clone()));
    }

    /// Replaces the access policy in the node's cluster map, and gives it the next version.
    pub fn set_policy(&self, policy: AccessPolicy) {
        self.map.send_modify(|map| {
            Arc::make_mut(map).policy = AccessPolicy { version: map.policy.version + 1, ..policy };
        });
    }
}

/// A handle for serving requests at a node's address.
#[derive(Debug)]
pub struct Listener {
    network: SimulatedNetwork,
    process: SimulatedProcess,
    address: String,
}

impl Listener {
    /// Serves `router` until the node stops.
    pub fn listen(&self, router: Router) {
        self.network.listen(&self.process, &self.address, router);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn built_maps_are_valid() {
        let map = MapBuilder::three_datacenters().build();
        assert_eq!(map.validate(), Ok(()));
        assert_eq!(map.nodes.len(), 12);
        assert_eq!(map.round_trip_worst(), Duration::from_millis(72));
        let other = MapBuilder::with_datacenters(&["a", "b"])
            .nodes(Role::MessageId, 3)
            .voters(3)
            .round_trip("b", "a", 9)
            .build();
        assert_eq!(other.validate(), Ok(()));
        assert_eq!(other.round_trip_worst(), Duration::from_millis(9));
        let far = MapBuilder::three_datacenters().round_trips(150).build();
        assert_eq!(far.round_trip(&"mci".into(), &"nyc".into()), Duration::from_millis(150));
    }
}
