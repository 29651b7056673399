//! The states through which a store gains and loses a bucket.

/// Whether a store has the data of one [bucket](crate#logs), a shard of the topics. It changes when a resize moves the
/// bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BucketState {
    /// The store has no data of the bucket.
    #[default]
    Absent,
    /// The store accepts the bucket's messages, but is still copying their IDs from another store, and ignores new IDs.
    Gaining,
    /// The normal state of a replica: the store accepts the bucket's messages, and keeps its index of their IDs
    /// current.
    Indexed,
    /// The cluster map no longer assigns the bucket to the store, but nothing proves that other stores have its records.
    /// The store keeps the data unchanged.
    Stranded,
    /// The store has lost the bucket, and is deleting its rows.
    Deleting,
}
