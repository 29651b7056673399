//! Tells a store with which other stores it replicates each bucket.
//!
//! A *holder* is any store that has a copy of the bucket. In each datacenter, one holder is the *relay*: it receives the
//! bucket's records over the WAN, and passes them on.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use trunkline_types::{Bucket, BucketRole, LogId, NodeId, Sequence};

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

/// A store that has a bucket, as a replica, a learner or a leaver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The store's node ID.
    pub node: NodeId,
    /// The index of the store's datacenter.
    pub datacenter: u16,
    /// The store's role in the bucket.
    pub role: BucketRole,
}

/// The placement of buckets in one version of the cluster map, from the point of view of one store.
#[derive(Clone, Debug)]
pub struct Topology {
    me: NodeId,
    local_datacenter: u16,
    peers: Vec<PeerStore>,
    holders: Vec<Vec<Holder>>,
}

impl Topology {
    /// Creates the topology as the store `me` sees it. `holders` is indexed by bucket number. Within a datacenter and
    /// a role, the preferred store comes first.
    pub fn new(me: NodeId, local_datacenter: u16, peers: Vec<PeerStore>, holders: Vec<Vec<Holder>>) -> Self {
        Self { me, local_datacenter, peers, holders }
    }

    /// Returns whether each bucket has the same stores, in the same roles, as in `other`.
    pub fn has_same_holders(&self, other: &Self) -> bool {
        self.holders == other.holders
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

    /// Returns all buckets of the cluster.
    pub fn buckets(&self) -> impl Iterator<Item = Bucket> {
        (0..=u16::MAX).take(self.holders.len()).map(Bucket)
    }

    /// Returns the replicas, learners and leavers of `bucket`.
    pub fn holders(&self, bucket: Bucket) -> &[Holder] {
        self.holders.get(usize::from(bucket.0)).map_or(&[], Vec::as_slice)
    }

    /// Returns the replicas of `bucket`. Within a datacenter, the preferred replica comes first.
    pub fn replicas(&self, bucket: Bucket) -> impl Iterator<Item = &Holder> {
        self.holders(bucket).iter().filter(|holder| holder.role == BucketRole::Replica)
    }

    /// Returns the other holders of `bucket` in this store's datacenter, in any role.
    pub fn local_holders(&self, bucket: Bucket) -> impl Iterator<Item = &Holder> {
        let holders = self.holders(bucket).iter();
        holders.filter(|holder| holder.datacenter == self.local_datacenter && holder.node != self.me)
    }

    /// Returns this store's *siblings*: the other replicas of `bucket` in its datacenter.
    pub fn siblings(&self, bucket: Bucket) -> impl Iterator<Item = NodeId> {
        self.local_holders(bucket)
            .filter(|holder| holder.role == BucketRole::Replica)
            .map(|holder| holder.node)
    }

    /// Returns the role of `node` in `bucket`, or `None` if it is not a holder.
    pub fn role(&self, node: NodeId, bucket: Bucket) -> Option<BucketRole> {
        self.holders(bucket).iter().find(|holder| holder.node == node).map(|holder| holder.role)
    }

    /// Returns whether `node` is a replica, a learner or a leaver of `bucket`.
    pub fn is_holder(&self, node: NodeId, bucket: Bucket) -> bool {
        self.role(node, bucket).is_some()
    }

    /// Returns whether `node` is a replica of `bucket`.
    pub fn is_replica(&self, node: NodeId, bucket: Bucket) -> bool {
        self.role(node, bucket) == Some(BucketRole::Replica)
    }

    /// Returns whether this store is the highest-ranked replica of `bucket` in its datacenter, which readers try first.
    pub fn is_first_replica(&self, bucket: Bucket) -> bool {
        self.relay(bucket, self.local_datacenter, &[]) == Some(self.me)
    }

    /// Returns whether `node` is a learner of `bucket`.
    pub fn is_learner(&self, node: NodeId, bucket: Bucket) -> bool {
        self.role(node, bucket) == Some(BucketRole::Learner)
    }

    /// Returns the index of the datacenter for which the copy of `bucket` on `node` counts. Returns `None` unless
    /// `node` is a replica.
    pub fn counted_datacenter(&self, node: NodeId, bucket: Bucket) -> Option<u16> {
        self.replicas(bucket).find(|replica| replica.node == node).map(|replica| replica.datacenter)
    }

    /// Returns whether `follower` may replicate the records of `bucket` from `source`.
    pub(crate) fn is_source_for(&self, source: NodeId, follower: NodeId, bucket: Bucket) -> bool {
        use BucketRole::{Learner, Leaver, Replica};
        matches!(
            (self.role(source, bucket), self.role(follower, bucket)),
            (Some(Replica | Leaver), Some(Replica)) | (Some(Replica | Learner), Some(Learner))
        )
    }

    /// Returns the peers from which this store can copy the data of `bucket`. The replicas come first, and peers of
    /// the same role are ordered by distance. Only another learner copies from a learner.
    pub fn sources(&self, bucket: Bucket) -> Vec<&PeerStore> {
        let mut peers = self.peers_by_distance();
        peers.retain(|peer| match self.role(peer.node, bucket) {
            Some(BucketRole::Replica | BucketRole::Leaver) => true,
            Some(BucketRole::Learner) => self.is_learner(self.me, bucket),
            None => false,
        });
        peers.sort_by_key(|peer| !self.is_replica(peer.node, bucket));
        peers
    }

    /// Returns the addresses of [`Self::sources`].
    pub fn source_addresses(&self, bucket: Bucket) -> Vec<Arc<str>> {
        self.sources(bucket).into_iter().map(|peer| peer.address.clone()).collect()
    }

    /// Returns whether the streams between this store and `node` can continue after the topology has changed from
    /// `before`. They must be reopened if the two stores' shared buckets, their roles in them, or the replicas of
    /// those buckets have changed.
    pub fn keeps_streams(&self, before: &Self, node: NodeId) -> bool {
        let roles = |topology: &Self, bucket| topology.role(self.me, bucket).zip(topology.role(node, bucket));
        let is_unchanged = |bucket| {
            let shared = roles(self, bucket);
            shared == roles(before, bucket)
                && (shared.is_none() || self.replicas(bucket).eq(before.replicas(bucket)))
        };
        self.peer(node) == before.peer(node) && self.buckets().all(is_unchanged)
    }

    /// Returns a bucket's relay in a datacenter: its highest-ranked replica that is not in `unreachable`.
    pub(crate) fn relay(&self, bucket: Bucket, datacenter: u16, unreachable: &[NodeId]) -> Option<NodeId> {
        self.replicas(bucket)
            .find(|replica| replica.datacenter == datacenter && !unreachable.contains(&replica.node))
            .map(|replica| replica.node)
    }

    /// Returns whether `store` is a replica of the bucket, and its datacenter has another one that is not in
    /// `unreachable`.
    pub(crate) fn has_sibling(&self, store: NodeId, bucket: Bucket, unreachable: &BTreeSet<NodeId>) -> bool {
        let datacenter = self.counted_datacenter(store, bucket);
        self.replicas(bucket).any(|other| {
            Some(other.datacenter) == datacenter && other.node != store && !unreachable.contains(&other.node)
        })
    }
}

/// How much of one origin log this store has received and fsynced, and whether the log can still grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogInfo {
    /// The log's cluster-wide ID.
    pub id: LogId,
    /// The end of the records that this store has received, whether or not they are durable.
    pub accepted_end: Sequence,
    /// The end of the records that are durable in this store.
    pub durable_end: Sequence,
    /// The log's final end, once its ordering group has closed it.
    pub closed: Option<Sequence>,
    /// Whether this store knows that the log's writer has stopped appending to it.
    pub ended: bool,
}

/// Read-only access to the local store's origin logs and replica placement, which the replication state machines
/// need for their decisions. `L` is the caller's key for a log.
///
/// The state machines query only logs that the caller has passed to them and has not asked them to forget.
pub trait StoreView<L> {
    /// Returns the current placement of replicas.
    fn topology(&self) -> &Topology;

    /// Returns the logs that take part in replication. That excludes a log once its length is final and all its
    /// records are durable in this store.
    fn open_logs(&self) -> impl Iterator<Item = L>;

    /// Returns the local progress of `log`.
    fn log(&self, log: L) -> LogInfo;

    /// Like [`Self::log`], but without the records that this store keeps from its followers.
    fn served_log(&self, log: L) -> LogInfo;

    /// Returns the sequence after the last record of `log` that `peer` has acknowledged or announced as durable.
    fn acknowledged_by(&self, log: L, peer: NodeId) -> Sequence;

    /// Returns the sequence after the last record of `log` that `peer` reported as durable before its start
    /// (incarnation) number `counter`.
    fn acknowledged_before(&self, log: L, peer: NodeId, counter: u32) -> Sequence;

    /// Returns whether `peer` has reported that it accepts no records of `bucket` now, for example because its disk is
    /// full.
    fn has_paused(&self, peer: NodeId, bucket: Bucket) -> bool;

    /// Returns whether not even the heartbeats of `peer` arrive. That shows long before its streams end.
    fn is_silent(&self, peer: NodeId) -> bool;

    /// Returns the number of batches of `log` from the one with the record `from` on, or `None` if that one is not
    /// cached.
    fn cached_batches(&self, log: L, from: Sequence) -> Option<u64>;
}

/// The in-memory cache of batches, which a store can send to other replicas without reading from disk.
pub trait BatchCache<L> {
    /// The driver's type for a batch of records, which the protocol never splits.
    type Batch;

    /// Returns the batch that contains the record `seq`, if it is in memory.
    fn get(&self, log: L, seq: Sequence) -> Option<Self::Batch>;

    /// Returns the sequences of a batch's records.
    fn sequences(batch: &Self::Batch) -> Range<Sequence>;

    /// Returns the size of a batch's content in bytes.
    fn bytes(batch: &Self::Batch) -> usize;
}
