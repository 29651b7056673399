//! Read-only access to the driver's logs and cached batches.

use std::ops::Range;

use trunkline_types::{Bucket, LogId, NodeId, Sequence};

use crate::topology::Topology;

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
    /// Whether the origin is known to append no more records.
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
