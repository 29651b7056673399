//! The basic types that all other crates share. This is the lowest layer: it has only plain values and does
//! no I/O.
//!
//! - [`ids`]: identifiers of nodes, topics, logs, messages, producers and Raft groups.
//! - [`names`]: validated names of topics, consumers and consumer groups.
//! - [`partitions`]: the partitions of a topic, their IDs, and the choice of one for a message.
//! - [`interval_set`]: exact sets of integers, stored as ranges.
//! - [`clock`]: bounds on the true time.
//! - [`receipt`]: the opaque token that a push returns.
//! - [`releases`]: which delayed messages of a topic have been released.
//! - [`compaction`]: the result of a partition's latest compaction.
//! - [`archive`]: the old messages of a partition that have moved to an object store.
//! - [`transactions`]: the numbers of transactions, and the state of their participants.
//! - [`RateLimiter`]: a limit on an amount per second.
//! - [`map`]: the cluster map.
//! - [`features`]: the feature versions of a cluster and of a binary.
//! - [`stored`]: the encoding of Raft entries, results and snapshots.
//! - [`access`]: principals, grants, quotas and revocations.
//! - [`invariants`]: the guarantees that must hold under any failure.
//! - [`limits`]: the size limits, count limits and timeouts that crates share.

pub mod access;
pub mod archive;
mod bucket_role;
pub mod clock;
pub mod compaction;
pub mod features;
pub mod ids;
pub mod interval_set;
pub mod invariants;
pub mod limits;
pub mod map;
mod mutex;
pub mod names;
pub mod partitions;
mod rate_limiter;
mod rate_meter;
pub mod receipt;
pub mod recovery;
pub mod releases;
pub mod stored;
pub mod transactions;

pub use bucket_role::BucketRole;
pub use bytesize::ByteSize;
pub use features::{FeatureState, FeatureVersion, SupportedVersions};
pub use ids::{
    Bucket, ClusterId, FencingToken, Generation, GroupId, GroupKind, Incarnation, Lane, LogId, LogPrefix,
    MessageId, NodeId, Ordinal, ProducerId, ProducerOwner, ProducerSeq, Sequence, TopicId,
};
pub use interval_set::IntervalSet;
pub use map::{
    BucketTable, Change, ChangeError, ClusterMap, Datacenter, DatacenterName, MapHeader, Node, NodeStatus,
    Phase, Placement, PlacementRef, Replaced, Role,
};
pub use mutex::MutexExt;
pub use names::{ConsumerGroupName, ConsumerName, InvalidConsumerGroupName, InvalidName, TopicName};
pub use partitions::{Partition, PartitionCount, PartitionLayout, PartitionedId, Partitioner};
pub use rate_limiter::RateLimiter;
pub use rate_meter::RateMeter;
pub use receipt::Receipt;

/// The topic in whose labels `trunkline backup create` records the last backup. The labels are `number`, `started-ms`
/// (since the Unix epoch), `topics`, `bytes` and, if the alert is on, `age-max-ms`. Each is a decimal integer.
pub const BACKUP_STATUS_TOPIC: &str = "trunkline-backups";

/// Serializes a [`ByteSize`] of the configuration, or an optional one, in the largest unit that is exact, such as
/// `"2304MiB"`. The type's own serialization rounds to one decimal place.
///
/// # Errors
/// Returns the error of `serializer`.
pub fn serialize_size<T, S>(size: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Copy + Into<Option<ByteSize>>,
    S: serde::Serializer,
{
    let Some(ByteSize(bytes)) = (*size).into() else { return serializer.serialize_none() };
    let mut units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)].into_iter();
    let (unit, factor) =
        units.find(|(_, factor)| bytes > 0 && bytes.is_multiple_of(*factor)).unwrap_or(("B", 1));
    serializer.collect_str(&format_args!("{}{unit}", bytes / factor))
}

/// Converts a [`ByteSize`] from the configuration to `usize`, for comparison with the lengths of buffers.
pub trait ByteSizeExt {
    /// Returns the size in bytes, saturating at `usize::MAX`.
    fn as_usize(&self) -> usize;
}

impl ByteSizeExt for ByteSize {
    fn as_usize(&self) -> usize {
        usize::try_from(self.as_u64()).unwrap_or(usize::MAX)
    }
}

/// Returns the XXH3-64 hash of `bytes`. Placement and checksums depend on it, so the algorithm must never
/// change.
pub fn hash64(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// Computes [`hash64`] incrementally.
#[derive(Clone, Default)]
pub struct Checksum(xxhash_rust::xxh3::Xxh3Default);

impl std::fmt::Debug for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Checksum")
    }
}

impl Checksum {
    /// Appends `bytes` to the hashed input.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the hash of the input so far.
    pub fn get(&self) -> u64 {
        self.0.digest()
    }
}

/// Returns the checksum of some stored bytes, such as a chunk of a large payload.
pub fn checksum(body: &[u8]) -> u64 {
    hash64(body)
}
