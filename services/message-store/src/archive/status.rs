//! The archive's part of the store's status.

use std::sync::Mutex;

use trunkline_api::admin_v1::ArchiveReport;
use trunkline_types::MutexExt as _;

use crate::archive::metrics::ArchiveMetrics;

/// The latest report of one worker. Each setter also updates the gauges.
pub(crate) struct ArchiveStatus {
    report: Mutex<ArchiveReport>,
    metrics: ArchiveMetrics,
}

impl ArchiveStatus {
    pub(super) fn new(metrics: ArchiveMetrics) -> Self {
        Self { report: Mutex::default(), metrics }
    }

    /// Sets [`ArchiveReport::filled_in`] for this worker's buckets. The store reports the lowest value of its workers, so a
    /// worker without buckets must set it too.
    pub(super) fn set_filled_in(&self, map_version: u64) {
        self.report.locked().filled_in = map_version;
    }

    /// Sets the number of this worker's objects that are intact in no location.
    pub(super) fn set_damaged_objects(&self, count: u64) {
        self.report.locked().damaged_objects = count;
    }
}
