//! The division of buckets among ordering groups.

use serde::{Deserialize, Serialize};
use trunkline_types::{Bucket, PartitionLayout};

/// The share of the topics for which one Raft group assigns message IDs.
///
/// Topics are hashed into [buckets](crate#logs), and bucket `b` belongs to group `b % groups`. The layout is fixed when
/// the cluster is initialized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupLayout {
    /// This group's number.
    pub group: u16,
    /// The number of ordering groups in the cluster.
    pub groups: u16,
    /// The number of buckets in the cluster.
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
