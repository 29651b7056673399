//! Adapts the storage's reclaiming of disk space to archiving.
//!
//! Partitions are archived at different times, so every file of payloads dies gradually. Waiting for that saves most copies.

use std::sync::Arc;

use trunkline_ports::Storage;
use trunkline_types::ClusterMap;

use crate::options::ArchiveOptions;

/// The usual reclaiming resumes this many points below `disk-fill-percent`, so that garbage alone never makes messages eligible.
const MARGIN_PERCENT: u8 = 10;

/// Relaxes the reclaiming while the cluster has locations.
pub(crate) struct ReclaimMode {
    storage: Arc<dyn Storage>,
    below_percent: u8,
}

impl ReclaimMode {
    pub(crate) fn new(storage: Arc<dyn Storage>, options: &ArchiveOptions) -> Self {
        Self { storage, below_percent: options.disk_fill_percent.saturating_sub(MARGIN_PERCENT) }
    }

    /// Applies the mode that `map` requires.
    pub(crate) fn update(&self, map: &ClusterMap) {
        self.storage.relax_reclaiming(if map.archive.is_empty() { 0 } else { self.below_percent });
    }
}
