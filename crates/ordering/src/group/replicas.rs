//! The replicas of a group's buckets, and the quorum rules that combine their progress. The `placement` crate
//! decides which stores are replicas.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use trunkline_types::{Bucket, NodeId, PartitionLayout};

use super::entry::Cutover;

/// A store that keeps a copy of a [bucket](crate#logs) (a shard of the topics), and the store's datacenter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The store's node ID.
    pub store: NodeId,
    /// The index of the store's datacenter in the cluster map.
    pub datacenter: usize,
}

/// The stores that keep each [bucket](crate#logs) (shard of topics) of one Raft group, according to one version of the
/// cluster map. The leader uses it to decide when a message is in two datacenters, or in all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replicas {
    /// The number of datacenters that count toward durability.
    datacenters: usize,
    buckets: BTreeMap<Bucket, Vec<Replica>>,
    /// Datacenters that were declared lost. Trims do not wait for them.
    lost: BTreeSet<usize>,
    /// The learners or leavers of each moving bucket. Their copies do not count toward durability.
    other_holders: BTreeMap<Bucket, Vec<NodeId>>,
    /// The replicas, learners and leavers of all buckets.
    holders: BTreeSet<NodeId>,
    /// The buckets in which a store that is not a replica may have unordered records.
    switching: BTreeSet<Bucket>,
    /// The cutover that the map requires.
    cutover: Cutover,
    /// Whether each datacenter has a location for archived messages.
    has_locations: bool,
}

/// A value that grows as a store makes progress: a sequence, a message ID or a Raft index. Its default is 0.
pub(super) trait Progress: Copy + Default + Ord {}

impl<T: Copy + Default + Ord> Progress for T {}

impl Replicas {
    /// Creates the table from the cluster's number of datacenters, and the stores that keep each [bucket](crate#logs)
    /// (shard of topics).
    pub fn new(datacenters: usize, buckets: BTreeMap<Bucket, Vec<Replica>>) -> Self {
        let holders = buckets.values().flatten().map(|replica| replica.store).collect();
        Self { datacenters, buckets, holders, ..Self::default() }
    }

    /// Marks the datacenters with these indexes as declared lost by an operator. Expired messages are then removed
    /// without waiting for those datacenters to have them.
    #[must_use]
    pub fn with_lost_datacenters(self, lost: BTreeSet<usize>) -> Self {
        Self { lost, ..self }
    }

    /// Adds the stores that have a [bucket](crate#logs) (shard of topics) during a resize without being its replicas:
    /// *learners*, which are copying it, and *leavers*, which are handing it over.
    ///
    /// Their copies never count toward durability. The leader nevertheless records their reports, so that ordering does
    /// not pause when a learner becomes a replica. It also keeps the [order events](crate#events) that they still need.
    #[must_use]
    pub fn with_other_holders(mut self, other_holders: BTreeMap<Bucket, Vec<NodeId>>) -> Self {
        self.holders.extend(other_holders.values().flatten());
        Self { other_holders, ..self }
    }

    /// Marks the [buckets](crate#logs) (shards of topics) in which a resize is replacing old replicas with new ones.
    ///
    /// A store with an older or newer cluster map may then have messages without IDs that the leader does not know of.
    /// In these buckets, the leader therefore neither makes a log's length final nor drops a producer's deduplication
    /// state.
    #[must_use]
    pub fn with_switching_buckets(self, switching: BTreeSet<Bucket>) -> Self {
        Self { switching, ..self }
    }

    /// Sets the [`Cutover`] that the cluster map requires: the Raft entry after which the group rejects proposals that
    /// were made under older maps. The leader proposes it unless the group has applied it.
    #[must_use]
    pub fn with_cutover(self, cutover: Cutover) -> Self {
        Self { cutover, ..self }
    }

    /// Sets whether each datacenter has a location for archived messages, and the feature version allows their use.
    #[must_use]
    pub fn with_locations(self, has_locations: bool) -> Self {
        Self { has_locations, ..self }
    }

    /// Returns whether the cluster archives messages.
    pub(super) fn has_locations(&self) -> bool {
        self.has_locations
    }

    /// Returns whether an upload goes to the locations of two datacenters. If there is only one datacenter, one is enough.
    pub(super) fn has_enough_locations(&self) -> bool {
        let surviving = self.datacenters.saturating_sub(self.lost.len());
        self.has_locations && surviving >= self.datacenters.min(2)
    }

    /// Returns the cutover that the map requires. Its version is 0 if there is none.
    pub(super) fn cutover(&self) -> &Cutover {
        &self.cutover
    }

    /// Returns the replicas of `bucket`, or an empty slice if it belongs to another group.
    fn for_bucket(&self, bucket: Bucket) -> &[Replica] {
        self.buckets.get(&bucket).map_or(&[], Vec::as_slice)
    }

    /// Returns `true` if `store` is a replica, learner or leaver of any of the group's buckets.
    pub(super) fn is_holder(&self, store: NodeId) -> bool {
        self.holders.contains(&store)
    }

    /// Returns `true` if `confirms` accepts every store that may have an unordered record of `bucket`. Returns `false`
    /// while the bucket's replicas are being switched, because those stores are not known then.
    ///
    /// **Invariant** (I4, I6): no log is closed and no producer is forgotten without this confirmation.
    pub(super) fn all_confirm(&self, bucket: Bucket, confirms: impl Fn(NodeId) -> bool) -> bool {
        let replicas = self.for_bucket(bucket);
        !replicas.is_empty()
            && !self.switching.contains(&bucket)
            && replicas.iter().all(|replica| confirms(replica.store))
    }

    /// Returns the highest `end` among the replicas, learners and leavers of `bucket`, or `None` unless each has one.
    pub(super) fn highest_of_all<T: Progress>(
        &self,
        bucket: Bucket,
        end: impl Fn(NodeId) -> Option<T>,
    ) -> Option<T> {
        let replicas = self.for_bucket(bucket).iter().map(|replica| replica.store);
        let others = self.other_holders.get(&bucket).into_iter().flatten().copied();
        let ends: Option<Vec<T>> = replicas.chain(others).map(end).collect();
        ends?.into_iter().max()
    }

    /// Returns `true` if `store` is a replica of `bucket`.
    pub(super) fn is_replica(&self, store: NodeId, bucket: Bucket) -> bool {
        self.for_bucket(bucket).iter().any(|replica| replica.store == store)
    }

    /// Returns the learners and leavers of `bucket`, and its replicas in the datacenters that are not lost.
    pub(super) fn surviving_holders(&self, bucket: Bucket) -> impl Iterator<Item = NodeId> + '_ {
        let replicas =
            self.for_bucket(bucket).iter().filter(|replica| !self.lost.contains(&replica.datacenter));
        let others = self.other_holders.get(&bucket).into_iter().flatten().copied();
        replicas.map(|replica| replica.store).chain(others)
    }

    /// Returns the group's buckets in ascending order.
    pub(super) fn buckets(&self) -> impl Iterator<Item = Bucket> + '_ {
        self.buckets.keys().copied()
    }

    /// Returns the highest value that replicas of `bucket` have reached in two datacenters and on two stores.
    /// If there is only one datacenter or one replica, one is enough.
    ///
    /// `reached` returns a store's progress. `None` means that the store has not reported, and counts as 0.
    ///
    /// **Invariant** (I2): nothing is ordered beyond this value.
    pub(super) fn reached_by_two<T: Progress>(
        &self,
        bucket: Bucket,
        reached: impl Fn(NodeId) -> Option<T>,
    ) -> T {
        let mut per_datacenter = vec![T::default(); self.datacenters];
        let mut stores = (T::default(), T::default());
        let replicas = self.for_bucket(bucket);
        for replica in replicas {
            let upto = reached(replica.store).unwrap_or_default();
            stores = highest_two(stores, upto);
            if let Some(best) = per_datacenter.get_mut(replica.datacenter) {
                *best = upto.max(*best);
            }
        }
        let datacenters = per_datacenter
            .iter()
            .fold((T::default(), T::default()), |highest, &upto| highest_two(highest, upto));
        let by_datacenters = if self.datacenters >= 2 { datacenters.1 } else { datacenters.0 };
        let by_stores = if replicas.len() >= 2 { stores.1 } else { stores.0 };
        by_datacenters.min(by_stores)
    }

    /// Returns the highest value that at least one replica of `bucket` has reached in every datacenter that
    /// is not lost. Returns 0 if one of those datacenters has not reported.
    ///
    /// **Invariant** (I10): nothing is trimmed beyond this value.
    pub(super) fn reached_by_every_datacenter<T: Progress>(
        &self,
        bucket: Bucket,
        reached: impl Fn(NodeId) -> Option<T>,
    ) -> T {
        let mut per_datacenter = vec![T::default(); self.datacenters];
        for replica in self.for_bucket(bucket) {
            if let Some(best) = per_datacenter.get_mut(replica.datacenter) {
                *best = reached(replica.store).unwrap_or_default().max(*best);
            }
        }
        let counts = per_datacenter.into_iter().enumerate().filter(|(at, _)| !self.lost.contains(at));
        counts.map(|(_, best)| best).min().unwrap_or_default()
    }

    /// Returns the highest value that all replicas, learners and leavers of `bucket` have reached. Returns 0 if one
    /// has not reported.
    pub(super) fn reached_by_all<T: Progress>(
        &self,
        bucket: Bucket,
        reached: impl Fn(NodeId) -> Option<T>,
    ) -> T {
        let replicas = self.for_bucket(bucket).iter().map(|replica| replica.store);
        let others = self.other_holders.get(&bucket).into_iter().flatten().copied();
        replicas.chain(others).map(|store| reached(store).unwrap_or_default()).min().unwrap_or_default()
    }
}

fn highest_two<T: Progress>((first, second): (T, T), value: T) -> (T, T) {
    if value > first { (value, first) } else { (first, second.max(value)) }
}

/// The share of the topics for which one Raft group assigns message IDs.
///
/// Topics are hashed into [buckets](crate#logs), and bucket `b` belongs to group `b % groups`. The layout is fixed when
/// the cluster is initialized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GroupLayout {
    /// This group's number.
    #[n(0)]
    pub group: u16,
    /// The number of ordering groups in the cluster.
    #[n(1)]
    pub groups: u16,
    /// The number of buckets in the cluster.
    #[n(2)]
    pub buckets: u32,
}

impl GroupLayout {
    /// Returns the rule that places the partitions of topics. All partitions of a topic belong to one group.
    pub fn partitions(&self) -> PartitionLayout {
        PartitionLayout { buckets: self.buckets, groups: self.groups }
    }

    /// Returns `true` if this Raft group assigns the message IDs of the topics in `bucket`.
    pub fn owns(&self, bucket: Bucket) -> bool {
        bucket.0 % self.groups == self.group && u32::from(bucket.0) < self.buckets
    }

    /// Returns the [buckets](crate#logs) (shards of topics) for which this Raft group assigns message IDs, in ascending
    /// order.
    pub fn own_buckets(&self) -> impl Iterator<Item = Bucket> + '_ {
        let last = u16::try_from(self.buckets - 1).unwrap_or(u16::MAX);
        (self.group..=last).step_by(usize::from(self.groups)).map(Bucket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `reached_by_two` for the given progress of each datacenter's stores.
    fn reached(datacenters: &[&[Option<u64>]]) -> u64 {
        let mut replicas = Vec::new();
        let mut reported = BTreeMap::new();
        for (datacenter, stores) in datacenters.iter().enumerate() {
            for &upto in *stores {
                let store = NodeId(replicas.len() as u64 + 1);
                replicas.push(Replica { store, datacenter });
                reported.insert(store, upto);
            }
        }
        let replicas = Replicas::new(datacenters.len(), BTreeMap::from([(Bucket(1), replicas)]));
        assert_eq!(
            replicas.reached_by_two(Bucket(2), |_| Some(9)),
            0,
            "a bucket without replicas has no progress"
        );
        replicas.reached_by_two(Bucket(1), |store| reported[&store])
    }

    #[test]
    fn other_holders_add_no_durability() {
        let replica = |store| Replica { store: NodeId(store), datacenter: 0 };
        let replicas = Replicas::new(1, BTreeMap::from([(Bucket(1), vec![replica(1), replica(2)])]))
            .with_other_holders(BTreeMap::from([(Bucket(1), vec![NodeId(3)])]));
        let ahead = |store| Some(if store == NodeId(2) { 4 } else { 9 });
        assert_eq!(replicas.reached_by_two(Bucket(1), ahead), 4);
        let behind = |store| Some(if store == NodeId(3) { 4 } else { 9 });
        assert_eq!(replicas.reached_by_two(Bucket(1), behind), 9);
        assert_eq!(replicas.reached_by_all(Bucket(1), behind), 4, "it still needs the order events");
        assert_eq!((replicas.is_holder(NodeId(3)), replicas.is_holder(NodeId(4))), (true, false));
    }

    #[test]
    fn progress_requires_two_datacenters() {
        type Reach = &'static [&'static [Option<u64>]];
        let cases: [(&str, Reach, u64); 8] = [
            ("both of one datacenter", &[&[Some(9), Some(9)], &[None, None], &[None, None]], 0),
            ("one of each of two", &[&[Some(9), None], &[Some(7), None], &[None, None]], 7),
            ("the better one of each", &[&[Some(3), Some(9)], &[Some(7), Some(8)], &[None, None]], 8),
            ("the second best datacenter", &[&[Some(9)], &[Some(5)], &[Some(7)]], 7),
            ("no store has reported", &[&[None], &[None], &[None]], 0),
            ("a cluster of one datacenter: two stores", &[&[Some(9), Some(6), None]], 6),
            ("a cluster of one store", &[&[Some(9)]], 9),
            ("one store in each of two", &[&[Some(9)], &[None]], 0),
        ];
        for (name, datacenters, expected) in cases {
            assert_eq!(reached(datacenters), expected, "{name}");
        }
    }

    #[test]
    fn lost_datacenters_are_skipped() {
        let replica = |store| Replica { store: NodeId(store), datacenter: usize::from(store > 2) };
        let replicas = Replicas::new(2, BTreeMap::from([(Bucket(1), [1, 2, 3, 4].map(replica).to_vec())]));
        let reached = |lost: &[usize], reported: [Option<u64>; 4]| {
            let replicas = replicas.clone().with_lost_datacenters(lost.iter().copied().collect());
            let at = |store: NodeId| usize::try_from(store.0 - 1).unwrap();
            replicas.reached_by_every_datacenter(Bucket(1), |store| reported[at(store)])
        };
        let (none, all) = (None, [Some(3), Some(9), Some(5), Some(4)]);
        for (name, lost, reported, expected) in [
            ("the better store of each", &[][..], all, 5),
            ("one store of each", &[], [none, Some(9), none, Some(4)], 4),
            ("a datacenter has not reported", &[], [Some(9), Some(9), none, none], 0),
            ("it is declared lost", &[1], [Some(8), Some(9), none, none], 9),
            ("it is lost but reports", &[1], all, 9),
            ("all are lost", &[0, 1], all, 0),
        ] {
            assert_eq!(reached(lost, reported), expected, "{name}");
        }
        assert_eq!(
            replicas.reached_by_every_datacenter(Bucket(2), |_| Some(9)),
            0,
            "the bucket has no replicas"
        );
    }
}
