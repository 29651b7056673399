//! Decides whether the disk has space for more messages. Every path that writes records or chunks asks here first.
//!
//! The reserve is left to the writes that freeing space depends on: the index, deletions, repairs and cleaning.

use std::sync::Arc;

use tokio::sync::watch;
use trunkline_ports::{FreeSpace, Storage};
use trunkline_types::{ClusterMap, Phase};

/// The space of a store's disk that messages may use. Cheap to clone.
///
/// The parameter `pending_bytes` is the size of the writes that the caller has accepted, and that are not on disk yet.
#[derive(Clone)]
pub(crate) struct MessageSpace {
    storage: Arc<dyn Storage>,
    map: watch::Receiver<Arc<ClusterMap>>,
}

impl MessageSpace {
    pub(crate) fn new(storage: Arc<dyn Storage>, map: watch::Receiver<Arc<ClusterMap>>) -> Self {
        Self { storage, map }
    }

    /// Returns whether the store may accept a new message: a push, an upload or the release of a delayed message.
    pub(crate) fn allows_new(&self, pending_bytes: u64) -> bool {
        let FreeSpace { bytes, reserve } = self.storage.free_space();
        bytes > reserve.saturating_add(pending_bytes)
    }

    /// Returns whether the store may accept a copy of a message from another store.
    ///
    /// The last phase of a change waits for the replicas to be complete, and only its end frees the space of the moved
    /// buckets. In that phase, copies may therefore use half of the reserve.
    pub(crate) fn allows_copies(&self, pending_bytes: u64) -> bool {
        let FreeSpace { bytes, reserve } = self.storage.free_space();
        let is_above = |floor: u64| bytes > floor.saturating_add(pending_bytes);
        is_above(reserve) || (is_above(reserve / 2) && self.map.borrow().phase() == Some(Phase::Verify))
    }
}
