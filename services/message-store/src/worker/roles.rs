//! Applies new cluster maps to a running store, and decides when a leaver is drained.
//! Gains and drops buckets when the layout changes, which concerns every component, and answers the reconciler's poll.
//!
//! **Invariant** (I10): a bucket is deleted only if a newer map no longer lists this store as a holder, and the store
//! was its learner or its drained leaver.

use std::collections::BTreeSet;
use std::sync::Arc;

use trunkline_ordering::store::{BucketState, LogNo};
use trunkline_types::{Bucket, BucketRole, ClusterMap, Sequence};
use trunkline_wire::internal::PollStoreResponse;

use super::Worker;
use crate::disk::recover::SavedRoles;
use crate::layout::Layout;
use crate::mailbox::input::ChangeInput;

impl Worker {
    /// Starts the components with the roles that the store has saved, and then applies the node's map if it is newer.
    pub(super) fn resume_roles(&mut self) {
        self.save_roles();
        self.apply_buckets(|_| false);
        self.replication.dial(self.store.topology());
        self.on_map();
    }

    /// Applies the node's current map.
    pub(super) fn on_map(&mut self) {
        let map = self.ctx.map();
        self.store.catalog.producers_mut().apply_policy(&map.policy);
        self.store.uncounted.set_enabled(map.policy.limits_storage());
        self.adopt(map);
    }

    /// Applies the switch that a peer has reported, if this store has the map that precedes it.
    pub(super) fn on_switch_reported(&mut self, version: u64) {
        if let Some(map) = self.store.layout.map.after_switch(version) {
            tracing::debug!(version, "a peer has reported the switch");
            self.adopt(Arc::new(map));
        }
    }

    /// Returns whether this store is drained, and adds that state to the next write if it is new. A store that leaves
    /// no bucket is drained.
    ///
    /// In the buckets that it leaves, every record of a drained store is ordered or discarded, and no push waits for
    /// one. That remains so, because a leaver neither appends nor fetches records.
    pub(super) fn is_drained(&mut self) -> bool {
        let (layout, catalog) = (&self.store.layout, &self.store.catalog);
        let is_left = |bucket| layout.role(bucket) == Some(BucketRole::Leaver);
        let change = layout.map.change.as_ref().map_or(0, |change| change.id);
        if self.drained_in == change || !layout.topology.buckets().any(is_left) {
            return true;
        }
        let is_drained = catalog.logs().in_memory().all(|log| {
            let state = catalog.log(log);
            !is_left(state.log_id.bucket)
                || (state.ordered_end() >= state.shared_end()
                    && !self.primary.waits_below(log, state.accepted_end()))
        });
        if is_drained {
            tracing::info!(
                change,
                "this store is drained: the records of the buckets that it leaves are ordered"
            );
            self.drained_in = change;
            self.save_roles();
        }
        is_drained
    }

    /// Takes the roles of `map`, unless the store has those of the same or a newer version.
    fn adopt(&mut self, map: Arc<ClusterMap>) {
        if map.version <= self.store.layout.map.version {
            return;
        }
        // A map without this node means that it is retired and about to stop.
        let Some(layout) = Layout::new(map, self.store.me(), self.store.layout.worker) else { return };
        let was_drained = self.is_drained();
        let before = self.store.set_layout(layout);
        self.witnesses.on_layout_changed(&mut self.store, &before.topology, self.ctx.identity.incarnation);
        self.save_roles();
        self.primary.on_layout_changed(&self.store, &before);
        self.payloads.on_layout_changed(&mut self.store);
        self.readers.on_layout_changed(&self.store);
        self.apply_buckets(|bucket| match before.role(bucket) {
            Some(BucketRole::Learner) => true,
            Some(BucketRole::Leaver) => was_drained,
            Some(BucketRole::Replica) | None => false,
        });
        self.replication.on_topology_changed(&mut self.store, &before.topology);
        self.route_effects();
    }

    /// Adds the roles to the next write. Writes complete in order, so the roles are durable before any record that the
    /// store accepts under them.
    pub(super) fn save_roles(&mut self) {
        let roles = SavedRoles {
            map: self.store.layout.map.without_policy(),
            drained_in: self.drained_in,
            has_same_witnesses: self.witnesses.are_unchanged(),
        };
        self.store.batcher.edit_batch(|batch| roles.put(batch));
    }
}

impl Worker {
    /// Makes the catalog hold the buckets of the current layout, and updates the sessions and copies.
    ///
    /// **Invariant** (I10): a bucket that the layout no longer assigns is deleted only if `may_delete` returns `true` for
    /// it. Otherwise it is stranded.
    pub(super) fn apply_buckets(&mut self, may_delete: impl Fn(Bucket) -> bool) {
        // The pending effects may refer to logs that are about to be dropped.
        self.route_effects();
        self.route_catalog_effects();
        // A scheduler must stop before the rows of its bucket are deleted.
        self.schedulers.update(&mut self.store);
        let store = &mut self.store;
        let (mut rows, mut dropped, mut reduced_groups) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
        for (bucket, state) in Vec::from_iter(store.catalog.buckets().iter()) {
            let (is_assigned, is_held) = (store.layout.role(bucket).is_some(), store.catalog.holds(bucket));
            if is_assigned == is_held && state != BucketState::Stranded || state == BucketState::Deleting {
                continue;
            }
            if is_assigned {
                store.catalog.gain_bucket(bucket, &mut rows);
                continue;
            }
            reduced_groups.insert(store.catalog.groups().group_of(bucket));
            if may_delete(bucket) {
                dropped.insert(bucket);
            } else if is_held {
                tracing::error!(
                    bucket = bucket.0,
                    "this store keeps a bucket that the map no longer assigns to it, because it was never drained"
                );
                store.catalog.strand_bucket(bucket, &mut rows);
            }
        }
        store.batcher.add_rows(&store.catalog, rows);
        if !dropped.is_empty() {
            self.drop_buckets(&dropped);
        }
        let (store, mut rows) = (&mut self.store, Vec::new());
        for group in reduced_groups {
            if store.catalog.held_in(group).next().is_none() {
                store.catalog.leave_group(group, &mut rows);
            }
        }
        store.batcher.add_rows(&store.catalog, rows);
        self.sequencer.set_layout(store);
        self.catch_up.set_layout(store);
        self.change.on_layout(store);
        self.deleter.start(store);
        self.route_effects();
    }

    /// Removes the buckets from all components, and marks them as dropped in the next write.
    fn drop_buckets(&mut self, buckets: &BTreeSet<Bucket>) {
        let store = &mut self.store;
        let is_dropped = |log: &LogNo| buckets.contains(&store.catalog.log(*log).log_id.bucket);
        for log in Vec::from_iter(store.catalog.logs().in_memory().filter(is_dropped)) {
            self.primary.on_log_closed(store, log);
            self.replication.forget(store, log);
            self.payloads.on_truncated(store, log, Sequence::FIRST);
            self.payloads.forget(log);
            store.forget_records(log);
        }
        let mut rows = Vec::new();
        for topic in store.catalog.drop_buckets(buckets, &mut rows) {
            self.sizes.forget(topic);
        }
        store.batcher.add_rows(&store.catalog, rows);
        store.received.reset(buckets);
        self.catch_up.on_buckets_dropped();
    }

    pub(super) fn on_change_input(&mut self, input: ChangeInput) {
        match input {
            ChangeInput::Poll { with_buckets, reply } => {
                let (drained, mut buckets) = (self.is_drained(), self.sizes.by_bucket(&self.store));
                let response = self.change.poll(&self.store, &buckets);
                let index_rows = self.metrics.index_rows_copied.get();
                let progress = self.change.progress(&self.store, &self.payloads, index_rows, &response);
                let records_per_second = self.catch_up_log.records_per_second();
                let response = PollStoreResponse { drained, progress, records_per_second, ..response };
                buckets.retain(|_, size| with_buckets && size.bytes > 0);
                let applied = self.sequencer.applied(&self.store).filter(|_| with_buckets).collect();
                let response =
                    PollStoreResponse { buckets: buckets.into_values().collect(), applied, ..response };
                self.change.reply_when_durable(&mut self.store, response, reply);
            }
            ChangeInput::Deleted(buckets) => {
                self.deleter.on_deleted(&mut self.store, &buckets);
                // More buckets may have been dropped in the meantime, or the layout may assign these again.
                self.apply_buckets(|_| false);
            }
        }
    }

    /// Pauses all copies to this store when only the reserve of its disk is free, and resumes them when more is.
    pub(super) fn check_space(&mut self) {
        let is_full = !self.store.space.allows_copies(self.store.batcher.pending_bytes());
        if std::mem::replace(&mut self.store.is_full, is_full) != is_full {
            tracing::debug!(is_full, "the free space has crossed the reserve");
            self.replication.update_paused(&self.store);
            self.catch_up.set_layout(&mut self.store);
            self.route_effects();
        }
    }

    /// Pauses or resumes the copy to a learner, according to the fill of the disk. Called once a second.
    pub(super) fn check_disk_fill(&mut self) {
        let is_paused = self.change.must_pause(&self.store, || self.sizes.by_bucket(&self.store));
        if std::mem::replace(&mut self.store.is_copy_paused, is_paused) == is_paused {
            return;
        }
        self.catch_up.cancel_log_copies();
        if is_paused {
            tracing::warn!("pausing the copy of new buckets, because the disk is nearly full");
        } else {
            tracing::info!("resuming the copy of new buckets");
        }
    }
}
