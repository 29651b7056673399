//! An in-memory store in a cluster of three datacenters with two stores each, and one bucket.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use trunkline_replication::{BatchCache, Holder, LogInfo, PeerStore, StoreView, Topology};
use trunkline_types::{Bucket, BucketRole, Incarnation, Lane, LogId, NodeId, Ordinal, Sequence};

/// The store under test, which is the relay of its datacenter.
pub(crate) const ME: NodeId = NodeId(1);
pub(crate) const SIBLING: NodeId = NodeId(2);
/// The higher-ranked store of the second datacenter.
pub(crate) const RELAY: NodeId = NodeId(3);
/// The lower-ranked store of the second datacenter.
pub(crate) const BACKUP: NodeId = NodeId(4);
/// The higher-ranked store of the third datacenter.
pub(crate) const THIRD: NodeId = NodeId(5);
/// The current incarnation of every store.
pub(crate) const INCARNATION: Incarnation = Incarnation { counter: 2, random: 7 };

pub(crate) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub(crate) fn log_id(origin: NodeId) -> LogId {
    LogId {
        bucket: Bucket(0),
        node: origin,
        incarnation: INCARNATION,
        lane: Lane::SMALL,
        ordinal: Ordinal(1),
    }
}

/// Returns the topology in which all stores are replicas, except those in `roles`.
pub(crate) fn topology(roles: &[(NodeId, BucketRole)]) -> Topology {
    let holder = |n: u16| {
        let node = NodeId(u64::from(n) + 1);
        let role =
            roles.iter().find(|(other, _)| *other == node).map_or(BucketRole::Replica, |(_, role)| *role);
        Holder { node, datacenter: n / 2, role }
    };
    let holders: Vec<Holder> = (0..6).map(holder).collect();
    let peer = |&Holder { node, datacenter, .. }: &Holder| PeerStore {
        node,
        address: "".into(),
        datacenter,
        is_local: datacenter == 0,
        round_trip: ms(70) * u32::from(datacenter),
    };
    Topology::new(ME, 0, holders[1..].iter().map(peer).collect(), vec![holders])
}

/// The sequences and the size of a batch.
pub(crate) type Batch = (Range<Sequence>, usize);

/// Logs are keyed by their origin. All batches are equal.
pub(crate) struct Store {
    topology: Topology,
    pub(crate) logs: BTreeMap<NodeId, LogInfo>,
    /// The durable end that a peer (second) has reported for a log (first), in incarnation 1.
    pub(crate) acks: BTreeMap<(NodeId, NodeId), u64>,
    pub(crate) batch_records: u64,
    pub(crate) batch_bytes: usize,
    /// Records below this sequence are only on disk.
    pub(crate) cached_from: u64,
    /// The peers that have paused the bucket.
    pub(crate) paused: Vec<NodeId>,
    /// The peers whose heartbeats arrive.
    pub(crate) heard: Vec<NodeId>,
}

impl Store {
    /// Creates a store that has the log of `origin` on disk up to `end`.
    pub(crate) fn with_log(origin: NodeId, end: u64) -> Self {
        let mut store = Self {
            topology: topology(&[]),
            logs: BTreeMap::new(),
            acks: BTreeMap::new(),
            batch_records: 1,
            batch_bytes: 100,
            cached_from: 1,
            paused: Vec::new(),
            heard: Vec::new(),
        };
        store.set_end(origin, end);
        store
    }

    /// Gives some stores another role than that of a replica.
    pub(crate) fn with_roles(self, roles: &[(NodeId, BucketRole)]) -> Self {
        Self { topology: topology(roles), ..self }
    }

    pub(crate) fn set_end(&mut self, origin: NodeId, end: u64) {
        let (id, end) = (log_id(origin), Sequence(end));
        self.logs
            .insert(origin, LogInfo { id, accepted_end: end, durable_end: end, closed: None, ended: false });
    }

    /// Returns the batch that contains the record `seq`.
    pub(crate) fn batch(&self, seq: u64) -> Batch {
        let first = seq - (seq - 1) % self.batch_records;
        (Sequence::range(first..first + self.batch_records), self.batch_bytes)
    }

    pub(crate) fn peer(&self, node: NodeId) -> &PeerStore {
        self.topology.peer(node).expect("the node is a peer")
    }
}

impl StoreView<NodeId> for Store {
    fn topology(&self) -> &Topology {
        &self.topology
    }

    fn open_logs(&self) -> impl Iterator<Item = NodeId> {
        self.logs.keys().copied()
    }

    fn served_log(&self, log: NodeId) -> LogInfo {
        self.log(log)
    }

    fn log(&self, log: NodeId) -> LogInfo {
        self.logs[&log]
    }

    fn acknowledged_by(&self, log: NodeId, peer: NodeId) -> Sequence {
        Sequence(self.acks.get(&(log, peer)).copied().unwrap_or(1))
    }

    fn acknowledged_before(&self, log: NodeId, peer: NodeId, counter: u32) -> Sequence {
        if counter > 1 { self.acknowledged_by(log, peer) } else { Sequence::FIRST }
    }

    fn has_paused(&self, peer: NodeId, _: Bucket) -> bool {
        self.paused.contains(&peer)
    }

    fn is_silent(&self, peer: NodeId) -> bool {
        !self.heard.contains(&peer)
    }

    fn cached_batches(&self, log: NodeId, from: Sequence) -> Option<u64> {
        (from.0 >= self.cached_from)
            .then(|| (self.logs[&log].accepted_end - from).div_ceil(self.batch_records))
    }
}

impl BatchCache<NodeId> for Store {
    type Batch = Batch;

    fn get(&self, _: NodeId, seq: Sequence) -> Option<Batch> {
        (seq.0 >= self.cached_from).then(|| self.batch(seq.0))
    }

    fn sequences(batch: &Batch) -> Range<Sequence> {
        batch.0.clone()
    }

    fn bytes(batch: &Batch) -> usize {
        batch.1
    }
}
