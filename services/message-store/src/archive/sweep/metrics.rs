//! The metrics of deletion, repair and erasure.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The metrics of one worker. Clones share the values.
#[derive(Clone, Debug, Default)]
pub(super) struct SweepMetrics {
    pub(super) passes: Counter,
    pub(super) deleted: Counter,
    pub(super) repaired: Counter,
    pub(super) repaired_bytes: Counter,
    pub(super) verified: Counter,
    pub(super) rewritten: Counter,
    pub(super) abandoned: Counter,
    pub(super) unknown: Gauge,
    pub(super) pending_age: Gauge,
    pub(super) trimmed_age: Gauge,
}

impl SweepMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let registry = registry.sub_registry_with_prefix("message_store_sweep");
        for (name, help, counter) in [
            ("passes", "Passes over the archive location that have finished all buckets", &metrics.passes),
            ("deleted_objects", "Objects that this store has deleted from its location", &metrics.deleted),
            (
                "repaired_objects",
                "Missing or damaged objects that this store has copied to its location",
                &metrics.repaired,
            ),
            (
                "repaired_bytes",
                "Bytes of the objects that this store has copied to its location",
                &metrics.repaired_bytes,
            ),
            ("verified_blocks", "Blocks of objects that this store has read as a sample", &metrics.verified),
            (
                "rewritten_objects",
                "Objects that this store has rewritten to erase trimmed messages",
                &metrics.rewritten,
            ),
            (
                "abandoned_uploads",
                "Uncommitted uploads that this store has declared abandoned",
                &metrics.abandoned,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        for (name, help, gauge) in [
            (
                "unknown_objects",
                "Objects of topics that this store does not know, which it never deletes",
                &metrics.unknown,
            ),
            (
                "pending_age_seconds",
                "Time for which a bucket has waited for a successful sweep, or 0",
                &metrics.pending_age,
            ),
            (
                "trimmed_age_seconds",
                "Time for which an object in use has had trimmed messages, or 0",
                &metrics.trimmed_age,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        metrics
    }
}

pub(super) fn set_seconds(gauge: &Gauge, time: Duration) {
    gauge.set(i64::try_from(time.as_secs()).unwrap_or(i64::MAX));
}
