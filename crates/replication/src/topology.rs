//! The stores that share buckets with this one, and each bucket's replicas and relays.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use trunkline_types::{Bucket, NodeId};

/// Another store that shares buckets with this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStore {
    /// The peer's node ID.
    pub node: NodeId,
    /// The peer's internal address, as `host:port`.
    pub address: Arc<str>,
    /// The index of the peer's datacenter in the cluster map.
    pub datacenter: u16,
    /// Whether the peer is in this store's datacenter.
    pub is_local: bool,
    /// The configured round-trip time to the peer's datacenter.
    pub round_trip: Duration,
}

/// The placement of replicas in one version of the cluster map, from the point of view of one store.
#[derive(Clone, Debug)]
pub struct Topology {
    me: NodeId,
    local_datacenter: u16,
    peers: Vec<PeerStore>,
    replicas: Vec<Vec<(u16, NodeId)>>,
}

impl Topology {
    /// Creates the topology as the store `me` sees it. `replicas` is indexed by bucket number, and lists each
    /// bucket's replicas as (datacenter index, store) pairs. Within a datacenter, the preferred replica comes
    /// first.
    pub fn new(
        me: NodeId,
        local_datacenter: u16,
        peers: Vec<PeerStore>,
        replicas: Vec<Vec<(u16, NodeId)>>,
    ) -> Self {
        Self { me, local_datacenter, peers, replicas }
    }

    /// Returns this store's node ID.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Returns the index of this store's datacenter in the cluster map.
    pub fn local_datacenter(&self) -> u16 {
        self.local_datacenter
    }

    /// Returns all peers, in the order of the cluster map.
    pub fn peers(&self) -> &[PeerStore] {
        &self.peers
    }

    /// Returns all peers, nearest first.
    pub fn peers_by_distance(&self) -> Vec<&PeerStore> {
        let mut peers: Vec<_> = self.peers.iter().collect();
        peers.sort_by_key(|peer| (!peer.is_local, peer.round_trip, peer.node));
        peers
    }

    /// Returns the peer with this ID, or `None` if `node` shares no bucket with this store.
    pub fn peer(&self, node: NodeId) -> Option<&PeerStore> {
        self.peers.iter().find(|peer| peer.node == node)
    }

    /// Returns whether `node` is this store or a peer in the same datacenter.
    pub fn is_local(&self, node: NodeId) -> bool {
        node == self.me || self.peer(node).is_some_and(|peer| peer.is_local)
    }

    /// Returns the replicas of `bucket` as (datacenter index, store) pairs. Within a datacenter, the preferred
    /// replica comes first.
    pub fn replicas(&self, bucket: Bucket) -> &[(u16, NodeId)] {
        self.replicas.get(usize::from(bucket.0)).map_or(&[], Vec::as_slice)
    }

    /// Returns whether `node` is a replica of `bucket`.
    pub fn is_replica(&self, node: NodeId, bucket: Bucket) -> bool {
        self.replicas(bucket).iter().any(|store| store.1 == node)
    }

    /// Returns the addresses of the other replicas of `bucket`, nearest first.
    pub fn replica_addresses(&self, bucket: Bucket) -> Vec<Arc<str>> {
        let replicas = self.peers_by_distance().into_iter().filter(|peer| self.is_replica(peer.node, bucket));
        replicas.map(|peer| peer.address.clone()).collect()
    }

    /// Returns a bucket's relay in a datacenter: its highest-ranked replica that is not in `unreachable`.
    pub(crate) fn relay(&self, bucket: Bucket, datacenter: u16, unreachable: &[NodeId]) -> Option<NodeId> {
        self.replicas(bucket)
            .iter()
            .find(|(dc, node)| *dc == datacenter && !unreachable.contains(node))
            .map(|store| store.1)
    }

    /// Returns whether the datacenter of `store` has another replica of the bucket that is not in
    /// `unreachable`.
    pub(crate) fn has_sibling(&self, store: NodeId, bucket: Bucket, unreachable: &BTreeSet<NodeId>) -> bool {
        let all = self.replicas(bucket);
        let datacenter = all.iter().find(|(_, node)| *node == store).map(|store| store.0);
        all.iter().any(|(dc, node)| Some(*dc) == datacenter && *node != store && !unreachable.contains(node))
    }
}
