//! The store's part of the conditions and the progress that the reconciler polls during a change of the placement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot;
use trunkline_ordering::store::{Backlog, BucketState};
use trunkline_placement::BucketRole;
use trunkline_ports::{DiskFill, Storage};
use trunkline_types::limits::DISK_FILL_PERCENT_MAX;
use trunkline_types::{Bucket, Lane};
use trunkline_wire::internal::{BucketSize, PollStoreResponse};

use crate::state::StoreState;
use crate::write::large::LargePayloads;

/// The map version, `complete` and `drained` of a response.
type Conditions = (u64, bool, bool);

/// Evaluates whether the store is complete, and how much it has copied.
pub(crate) struct ChangeProgress {
    storage: Arc<dyn Storage>,
    /// The records that the store lacked when it was first polled after the current cutover.
    backlog: Option<Backlog>,
    /// The fewest records that the store has lacked at a poll since it had the backlog.
    records_missing_min: u64,
    /// The ID of the running change.
    change: Option<u64>,
    /// The buckets of which the store has been a learner in that change.
    gained: BTreeSet<Bucket>,
    /// The conditions of the latest response, and whether the state that they describe is durable.
    reported: Option<(Conditions, Arc<AtomicBool>)>,
}

impl ChangeProgress {
    pub(crate) fn new(storage: Arc<dyn Storage>) -> Self {
        Self {
            storage,
            backlog: None,
            records_missing_min: u64::MAX,
            change: None,
            gained: BTreeSet::new(),
            reported: None,
        }
    }

    /// Starts to evaluate the conditions of a new layout.
    pub(crate) fn on_layout(&mut self, store: &StoreState) {
        (self.backlog, self.records_missing_min) = (None, u64::MAX);
        let change = store.layout.map.change.as_ref().map(|change| change.id);
        if std::mem::replace(&mut self.change, change) != change {
            self.gained.clear();
        }
        self.gained.extend(learned(store));
    }

    /// Returns the response to a poll, without `drained`, `progress` and `buckets`. `sizes` has the measured size of each
    /// bucket.
    pub(crate) fn poll(
        &mut self,
        store: &StoreState,
        sizes: &BTreeMap<Bucket, BucketSize>,
    ) -> PollStoreResponse {
        let (catalog, map) = (&store.catalog, &store.layout.map);
        let is_needed = |bucket| store.layout.role(bucket).is_some_and(|role| role != BucketRole::Leaver);
        if self.backlog.is_none() {
            self.backlog = Backlog::at_cutover(catalog, map.cutover, is_needed);
        }
        // Without a change, the store may be a replacement that copies all its buckets.
        let is_copied =
            |bucket: &Bucket| self.change.is_none() && is_needed(*bucket) || self.gained.contains(bucket);
        let copied = catalog.buckets().iter().map(|(bucket, _)| bucket).filter(is_copied);
        let disk = self.storage.disk_fill().unwrap_or_default();
        PollStoreResponse {
            node: store.me().0,
            map_version: map.version,
            complete: self.backlog.as_ref().is_some_and(|backlog| backlog.is_durable(catalog)),
            records_missing: catalog.logs().missing_record_count(|log| is_needed(log.bucket)),
            large_records_missing: catalog.logs().missing_record_count(|log| {
                log.lane == Lane::LARGE && store.layout.role(log.bucket) == Some(BucketRole::Learner)
            }),
            deleting: catalog.buckets().in_state(BucketState::Deleting).next().is_some(),
            copied_bytes: stored_bytes(store, sizes, copied),
            copy_paused: store.is_copy_paused,
            disk_full: store.is_full,
            capacity_bytes: disk.capacity_bytes,
            used_bytes: disk.used_bytes,
            ..PollStoreResponse::default()
        }
    }

    /// Returns a number that changes whenever the store gets closer to being complete and caught up. New messages do not
    /// change it, because a store that is stuck in one log still receives them. `index_rows` counts the copied rows of
    /// the index, and `response` is the result of [`Self::poll`].
    pub(crate) fn progress(
        &mut self,
        store: &StoreState,
        payloads: &LargePayloads,
        index_rows: u64,
        response: &PollStoreResponse,
    ) -> u64 {
        let Some(backlog) = &self.backlog else { return index_rows };
        if response.complete {
            self.records_missing_min = self.records_missing_min.min(response.records_missing);
        }
        let chunks = payloads.durable_chunks(|log, seq| backlog.covers(log, seq));
        (index_rows + chunks)
            .wrapping_sub(backlog.remaining(&store.catalog))
            .wrapping_sub(self.records_missing_min)
    }

    /// Sends `response` once the state that its conditions describe is durable. Repeating them costs no write.
    pub(crate) fn reply_when_durable(
        &mut self,
        store: &mut StoreState,
        response: PollStoreResponse,
        reply: oneshot::Sender<PollStoreResponse>,
    ) {
        let conditions = (response.map_version, response.complete, response.drained);
        let same = self.reported.as_ref().filter(|(reported, _)| *reported == conditions);
        if same.is_some_and(|(_, is_durable)| is_durable.load(Ordering::Relaxed)) {
            return drop(reply.send(response));
        }
        // A slow disk must be able to confirm the conditions although each poll times out.
        let is_durable = same.map_or_else(Arc::default, |(_, is_durable)| is_durable.clone());
        self.reported = Some((conditions, is_durable.clone()));
        store.batcher.run_when_durable(move || {
            is_durable.store(true, Ordering::Relaxed);
            let _ = reply.send(response);
        });
    }

    /// Returns whether the store must stop copying the buckets of which it is a learner, to leave room for pushes.
    pub(crate) fn must_pause(
        &self,
        store: &StoreState,
        sizes: impl FnOnce() -> BTreeMap<Bucket, BucketSize>,
    ) -> bool {
        let disk = self.storage.disk_fill().filter(|_| !self.gained.is_empty());
        disk.is_some_and(|disk| is_too_full(disk, stored_bytes(store, &sizes(), learned(store))))
    }
}

/// Combines the responses of two workers to a poll. A condition holds only if both report it for the same map.
pub(crate) fn combine_polls(mut all: PollStoreResponse, other: PollStoreResponse) -> PollStoreResponse {
    let has_same_map = all.map_version == other.map_version;
    all.map_version = all.map_version.min(other.map_version);
    all.complete &= other.complete && has_same_map;
    all.drained &= other.drained && has_same_map;
    all.deleting |= other.deleting;
    all.copy_paused |= other.copy_paused;
    all.disk_full |= other.disk_full;
    all.records_missing += other.records_missing;
    all.large_records_missing += other.large_records_missing;
    all.copied_bytes += other.copied_bytes;
    all.records_per_second += other.records_per_second;
    all.progress = all.progress.wrapping_add(other.progress);
    all.buckets.extend(other.buckets);
    all.buckets.sort_by_key(|size| size.bucket);
    all.applied.extend(other.applied);
    all
}

/// Returns the buckets of which the store is a learner.
fn learned(store: &StoreState) -> impl Iterator<Item = Bucket> + '_ {
    let buckets = store.catalog.buckets().iter().map(|(bucket, _)| bucket);
    buckets.filter(|bucket| store.layout.role(*bucket) == Some(BucketRole::Learner))
}

/// Estimates the bytes that the store has in `buckets`. The measured sizes cover only readable messages, and the
/// received bytes only the time since the store started.
fn stored_bytes(
    store: &StoreState,
    sizes: &BTreeMap<Bucket, BucketSize>,
    buckets: impl Iterator<Item = Bucket>,
) -> u64 {
    buckets
        .map(|bucket| store.received.get(bucket).max(sizes.get(&bucket).map_or(0, |size| size.bytes)))
        .sum()
}

/// A copy of less than 1 % of the disk continues, because other data has filled the disk and pausing would not help.
fn is_too_full(disk: DiskFill, copied_bytes: u64) -> bool {
    let percent = disk.capacity_bytes / 100;
    disk.used_bytes > percent * DISK_FILL_PERCENT_MAX && copied_bytes > percent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_need_every_worker_on_the_same_map() {
        let poll = |map_version, holds| PollStoreResponse {
            map_version,
            complete: holds,
            drained: holds,
            ..Default::default()
        };
        for (other, expected) in [
            (poll(5, true), poll(5, true)),
            (poll(5, false), poll(5, false)),
            (poll(6, true), poll(5, false)),
        ] {
            assert_eq!(combine_polls(poll(5, true), other), expected);
        }
    }

    #[test]
    fn only_a_noticeable_copy_pauses_on_a_full_disk() {
        for (used_bytes, copied_bytes, expected) in
            [(900, 500, false), (901, 500, true), (990, 10, false), (990, 11, true)]
        {
            let disk = DiskFill { used_bytes, capacity_bytes: 1_000 };
            assert_eq!(is_too_full(disk, copied_bytes), expected, "{used_bytes} used, {copied_bytes} copied");
        }
    }
}
