//! The Prometheus metrics of uploads and locations.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use trunkline_api::admin_v1::{ArchiveReport, LocationReport};

/// The metrics of one worker. `register` has their descriptions. Clones share the values.
#[derive(Clone, Debug, Default)]
pub(super) struct ArchiveMetrics {
    pub(super) committed: Counter,
    pub(super) overtaken: Counter,
    pub(super) failed: Counter,
    pub(super) uploaded_bytes: Counter,
    backlog_bytes: Gauge,
    bytes: Gauge,
    objects: Gauge,
    damaged_objects: Gauge,
    disk_full_seconds: Gauge,
    location_failing: Family<[(&'static str, String); 1], Gauge>,
}

impl ArchiveMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let results = Family::<[(&'static str, &'static str); 1], Counter>::default();
        let [committed, overtaken, failed] = ["committed", "overtaken", "failed"]
            .map(|result| results.get_or_create(&[("result", result)]).clone());
        let metrics = Self { committed, overtaken, failed, ..Self::default() };
        let registry = registry.sub_registry_with_prefix("message_store_archive");
        registry.register(
            "uploads",
            "Uploads of up to 16 objects that this store has begun, by result",
            results,
        );
        let help = "Bytes of the new and rewritten objects that this store has written to all locations, counted once";
        registry.register("uploaded_bytes", help, metrics.uploaded_bytes.clone());
        let gauges = [
            ("backlog_bytes", "Bytes on this store that are due for the archive", &metrics.backlog_bytes),
            (
                "bytes",
                "Size of the unexpired objects of this store's partitions, in one location",
                &metrics.bytes,
            ),
            ("objects", "Unexpired objects of this store's partitions", &metrics.objects),
            (
                "damaged_objects",
                "Objects that this store has found intact in no location",
                &metrics.damaged_objects,
            ),
            (
                "disk_full_seconds",
                "Time until the disk is full, at its growth in the last hour. 0 if it is not growing",
                &metrics.disk_full_seconds,
            ),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }
        let help = "1 while this store's requests to the location of `datacenter` fail";
        registry.register("location_failing", help, metrics.location_failing.clone());
        metrics
    }

    /// Sets the gauges without labels.
    pub(super) fn set_gauges(&self, report: &ArchiveReport) {
        for (gauge, value) in [
            (&self.backlog_bytes, report.backlog_bytes),
            (&self.bytes, report.archived_bytes),
            (&self.objects, report.objects),
            (&self.damaged_objects, report.damaged_objects),
            (&self.disk_full_seconds, report.disk_full_in_seconds),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }

    /// Replaces the series of the locations `before` with those of the locations `now`.
    pub(super) fn set_locations(&self, before: &[LocationReport], now: &[LocationReport]) {
        let label = |location: &LocationReport| [("datacenter", location.datacenter.clone())];
        for removed in before.iter().filter(|old| now.iter().all(|new| new.datacenter != old.datacenter)) {
            self.location_failing.remove(&label(removed));
        }
        for location in now {
            self.location_failing.get_or_create(&label(location)).set((!location.error.is_empty()).into());
        }
    }
}
