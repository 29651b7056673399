//! The state of each bucket's data in a store, which changes when the store gains or loses the bucket.

use trunkline_types::Bucket;

use crate::store::effects::{BucketState, RowWrite};

/// The [`BucketState`] of every [bucket](crate#logs) (shard of topics) in one store: whether the store keeps it, gains
/// it or deletes it.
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

    /// Returns whether this store keeps, gains or deletes `bucket`, a shard of the topics. A bucket that the cluster
    /// does not have is absent.
    pub fn state(&self, bucket: Bucket) -> BucketState {
        self.buckets.get(usize::from(bucket.0)).map_or(BucketState::Absent, |(state, _)| *state)
    }

    /// Returns the Raft index as of which this store has copied the message IDs of `bucket` (a shard of topics) from
    /// another store, or 0 if it has not. The copy can be ahead of the [order events](crate#events) that this store has
    /// received itself.
    pub fn copied_index(&self, bucket: Bucket) -> u64 {
        self.buckets.get(usize::from(bucket.0)).map_or(0, |(_, index)| *index)
    }

    /// Returns all [buckets](crate#logs) (shards of topics) of the cluster in ascending order, each with its state in
    /// this store.
    pub fn iter(&self) -> impl Iterator<Item = (Bucket, BucketState)> + '_ {
        (0..=u16::MAX).map(Bucket).zip(self.buckets.iter().map(|(state, _)| *state))
    }

    /// Returns the [buckets](crate#logs) (shards of topics) that have `state` in this store, in ascending order.
    pub fn in_state(&self, state: BucketState) -> impl Iterator<Item = Bucket> + '_ {
        self.iter().filter(move |(_, found)| *found == state).map(|(bucket, _)| bucket)
    }

    /// Notes that the store is about to save message IDs of `bucket` (a shard of topics) that it has copied from
    /// another store. The copy is as of Raft index `index`. Appends the database row to write, if any, to `rows`.
    pub fn stage_copied_index(&mut self, bucket: Bucket, index: u64, rows: &mut Vec<RowWrite>) {
        if index > self.copied_index(bucket) {
            self.set(bucket, self.state(bucket), index, rows);
        }
    }

    /// Notes that the store has deleted all data of a [bucket](crate#logs) (shard of topics) that a resize has moved
    /// away. Appends the database row to write to `rows`.
    ///
    /// # Panics
    /// Panics unless the bucket is [`BucketState::Deleting`].
    pub fn stage_deleted(&mut self, bucket: Bucket, rows: &mut Vec<RowWrite>) {
        assert_eq!(self.state(bucket), BucketState::Deleting, "only a dropped bucket is deleted");
        self.set(bucket, BucketState::Absent, 0, rows);
    }

    /// Restores, at startup, the saved state of a [bucket](crate#logs) (shard of topics) and its
    /// [`Self::copied_index`].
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
