//! Applies new cluster maps to a running store, and decides when a leaver is drained.
//!
//! **Invariant** (I10): a bucket is deleted only if a newer map no longer lists this store as a holder, and the store
//! was its learner or its drained leaver.

use std::sync::Arc;

use trunkline_types::{BucketRole, ClusterMap};

use super::Worker;
use crate::disk::saved_roles::SavedRoles;
use crate::layout::Layout;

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
                || (state.ordered_end() >= state.accepted_end()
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
        let Some(layout) = Layout::new(map, self.store.me()) else { return };
        let was_drained = self.is_drained();
        let before = self.store.set_layout(layout);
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
    fn save_roles(&mut self) {
        let store = &mut self.store;
        store.batcher.edit_batch(|batch| SavedRoles::put(batch, &store.layout.map, self.drained_in));
    }
}
