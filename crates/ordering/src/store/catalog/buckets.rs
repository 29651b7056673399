//! The state of each bucket's data in a store, which changes when the store gains or loses the bucket.

use trunkline_types::Bucket;

use crate::store::effects::RowWrite;

/// The state of one bucket's records and index in a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BucketState {
    /// The store has no data of the bucket.
    #[default]
    Absent,
    /// The store accepts the bucket's records, but is still copying its index and ignores its order events.
    Gaining,
    /// The store accepts the bucket's records and applies its order events.
    Indexed,
    /// The cluster map no longer assigns the bucket to the store, but nothing proves that other stores have its records.
    /// The store keeps the data unchanged.
    Stranded,
    /// The store has lost the bucket, and is deleting its rows.
    Deleting,
}

/// The state of every bucket in a store.
#[derive(Clone, Debug)]
pub struct BucketCatalog {
    /// The state and the copied index, by bucket number.
    buckets: Vec<(BucketState, u64)>,
}

impl BucketCatalog {
    pub(super) fn new(indexed: Vec<bool>) -> Self {
        let state = |is_indexed| if is_indexed { BucketState::Indexed } else { BucketState::Absent };
        Self { buckets: indexed.into_iter().map(|is_indexed| (state(is_indexed), 0)).collect() }
    }

    /// Returns the state of `bucket`. A bucket that the cluster does not have is absent.
    pub fn state(&self, bucket: Bucket) -> BucketState {
        self.buckets.get(usize::from(bucket.0)).map_or(BucketState::Absent, |(state, _)| *state)
    }

    /// Returns the highest Raft index whose events an index copy has brought into the rows of `bucket`, or 0. It can be
    /// ahead of the group's own event index.
    pub fn copied_index(&self, bucket: Bucket) -> u64 {
        self.buckets.get(usize::from(bucket.0)).map_or(0, |(_, index)| *index)
    }

    /// Returns all buckets of the cluster with their states, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (Bucket, BucketState)> + '_ {
        (0..=u16::MAX).map(Bucket).zip(self.buckets.iter().map(|(state, _)| *state))
    }

    /// Returns the buckets that are in `state`, in ascending order.
    pub fn in_state(&self, state: BucketState) -> impl Iterator<Item = Bucket> + '_ {
        self.iter().filter(move |(_, found)| *found == state).map(|(bucket, _)| bucket)
    }

    /// Notes that rows of an index copy that reflects the events up to `index` are about to be written for `bucket`.
    /// Appends the database row to write, if any, to `rows`.
    pub fn stage_copied_index(&mut self, bucket: Bucket, index: u64, rows: &mut Vec<RowWrite>) {
        if index > self.copied_index(bucket) {
            self.set(bucket, self.state(bucket), index, rows);
        }
    }

    /// Notes that all rows of a dropped bucket have been deleted. Appends the database row to write to `rows`.
    ///
    /// # Panics
    /// Panics if the bucket is not being deleted.
    pub fn stage_deleted(&mut self, bucket: Bucket, rows: &mut Vec<RowWrite>) {
        assert_eq!(self.state(bucket), BucketState::Deleting, "only a dropped bucket is deleted");
        self.set(bucket, BucketState::Absent, 0, rows);
    }

    /// Restores a bucket's state and its [`Self::copied_index`] from disk at startup.
    pub fn recover(&mut self, bucket: Bucket, state: BucketState, copied_index: u64) {
        if let Some(entry) = self.buckets.get_mut(usize::from(bucket.0)) {
            *entry = (state, copied_index);
        }
    }

    pub(super) fn set(
        &mut self,
        bucket: Bucket,
        state: BucketState,
        copied_index: u64,
        rows: &mut Vec<RowWrite>,
    ) {
        self.recover(bucket, state, copied_index);
        rows.push(RowWrite::Bucket { bucket, state, copied_index });
    }
}
