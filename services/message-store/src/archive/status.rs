//! The archive's part of the store's status.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use trunkline_api::admin_v1::{ArchiveReport, LocationReport};
use trunkline_types::MutexExt as _;

use crate::archive::metrics::ArchiveMetrics;

/// The sums of one scan over a worker's partitions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ScanTotals {
    pub(super) partitions: u64,
    pub(super) backlog_bytes: u64,
    pub(super) archived_bytes: u64,
    pub(super) objects: u64,
}

/// The latest report of one worker. Each setter also updates the gauges.
pub(crate) struct ArchiveStatus {
    report: Mutex<ArchiveReport>,
    has_totals: AtomicBool,
    metrics: ArchiveMetrics,
}

impl ArchiveStatus {
    pub(super) fn new(metrics: ArchiveMetrics) -> Self {
        Self { report: Mutex::default(), has_totals: AtomicBool::new(false), metrics }
    }

    /// Returns whether a scan has ended. Until then, the report would wrongly state that there are no objects.
    pub(crate) fn has_totals(&self) -> bool {
        self.has_totals.load(Ordering::Acquire)
    }

    pub(crate) fn report(&self) -> ArchiveReport {
        self.report.locked().clone()
    }

    /// Sets [`ArchiveReport::filled_in`] for this worker's buckets. The store reports the lowest value of its workers, so a
    /// worker without buckets must set it too.
    pub(super) fn set_filled_in(&self, map_version: u64) {
        self.update(|report| report.filled_in = map_version);
    }

    /// Sets the number of this worker's objects that are intact in no location.
    pub(super) fn set_damaged_objects(&self, count: u64) {
        self.update(|report| report.damaged_objects = count);
    }

    pub(super) fn set_totals(&self, totals: ScanTotals) {
        self.update(|report| {
            report.backlog_bytes = totals.backlog_bytes;
            report.archived_bytes = totals.archived_bytes;
            report.objects = totals.objects;
        });
        self.has_totals.store(true, Ordering::Release);
    }

    /// Sets the fields that concern the whole store. Only one worker does so.
    pub(super) fn set_health(&self, disk_full_in_seconds: u64, locations: Vec<LocationReport>) {
        self.update(|report| {
            self.metrics.set_locations(&report.locations, &locations);
            report.disk_full_in_seconds = disk_full_in_seconds;
            report.locations = locations;
        });
    }

    fn update(&self, change: impl FnOnce(&mut ArchiveReport)) {
        let mut report = self.report.locked();
        change(&mut report);
        self.metrics.set_gauges(&report);
    }
}

/// Combines the reports of two workers.
pub(crate) fn combine(one: ArchiveReport, other: ArchiveReport) -> ArchiveReport {
    ArchiveReport {
        backlog_bytes: one.backlog_bytes.saturating_add(other.backlog_bytes),
        archived_bytes: one.archived_bytes.saturating_add(other.archived_bytes),
        objects: one.objects + other.objects,
        filled_in: one.filled_in.min(other.filled_in),
        damaged_objects: one.damaged_objects + other.damaged_objects,
        disk_full_in_seconds: one.disk_full_in_seconds.max(other.disk_full_in_seconds),
        locations: [one.locations, other.locations].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_filled_only_if_every_worker_has_found_it_so() {
        let [first, second] = [0, 1].map(|_| ArchiveStatus::new(ArchiveMetrics::default()));
        let totals = ScanTotals { partitions: 1, backlog_bytes: 1, archived_bytes: 10, objects: 100 };
        [&first, &second].into_iter().for_each(|status| status.set_totals(totals));
        first.set_health(60, vec![LocationReport::default()]);
        first.set_filled_in(7);
        second.set_damaged_objects(3);
        let expected = ArchiveReport {
            backlog_bytes: 2,
            archived_bytes: 20,
            objects: 200,
            filled_in: 0,
            damaged_objects: 3,
            disk_full_in_seconds: 60,
            locations: vec![LocationReport::default()],
        };
        assert_eq!(combine(first.report(), second.report()), expected);
        second.set_filled_in(8);
        assert_eq!(combine(first.report(), second.report()).filled_in, 7);
    }
}
