//! The row in which a store saves its roles, so that a restart never returns it to those of an older cluster map.
//!
//! The row contains the whole map, because the node's own map can be older: the store may have learned of the switch
//! from a peer.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use trunkline_ports::{Batch, Storage};
use trunkline_types::ClusterMap;

use crate::disk::keys;
use crate::error::StartError;

/// The map whose roles the store applies, and how far it has come in leaving buckets.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedRoles {
    /// The map, without its access policy.
    pub(crate) map: ClusterMap,
    /// The ID of the latest change in which the store was drained, or 0.
    pub(crate) drained_in: u64,
}

impl SavedRoles {
    /// Adds the row to `batch`.
    pub(crate) fn put(batch: &mut Batch, map: &ClusterMap, drained_in: u64) {
        let row = Self { map: map.without_policy(), drained_in };
        batch.put(keys::META, keys::roles_key(), serde_json::to_vec(&row).expect("a map is valid JSON"));
    }

    /// Returns the map with which the store must recover its state, and `drained_in`. A new store uses `node_map`.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the row is unreadable.
    pub(crate) async fn load(
        storage: &dyn Storage,
        node_map: Arc<ClusterMap>,
    ) -> Result<(Arc<ClusterMap>, u64), StartError> {
        let Some(value) = storage.get(keys::META, keys::roles_key()).await? else { return Ok((node_map, 0)) };
        let saved: Self = serde_json::from_slice(&value).map_err(|_| StartError::Corrupt("meta"))?;
        let map = if saved.map.version == node_map.version { node_map } else { Arc::new(saved.map) };
        Ok((map, saved.drained_in))
    }
}
