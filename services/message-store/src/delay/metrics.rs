//! The Prometheus metrics of delayed delivery.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The upper bounds of the lateness histogram, in seconds.
const LATENESS_BUCKETS: [f64; 9] = [0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0, 600.0];

pub(super) struct DelayMetrics {
    waiting: Gauge,
    overdue_seconds: Gauge,
    released: Counter,
    lateness: Histogram,
}

impl DelayMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let (waiting, overdue_seconds, released) = Default::default();
        let metrics = Self { waiting, overdue_seconds, released, lateness: Histogram::new(LATENESS_BUCKETS) };
        let registry = registry.sub_registry_with_prefix("message_store");
        let help = "Delayed messages on this store that are waiting for their IDs";
        registry.register("delayed_waiting_messages", help, metrics.waiting.clone());
        let help =
            "Longest time for which a delayed message on this store has been due without getting its ID";
        registry.register("delayed_overdue_seconds", help, metrics.overdue_seconds.clone());
        let help = "Delayed messages that got their IDs through this store";
        registry.register("delayed_released", help, metrics.released.clone());
        let help = "Time from the due time of a delayed message until it got its ID through this store";
        registry.register("delayed_lateness_seconds", help, metrics.lateness.clone());
        metrics
    }

    pub(super) fn set_backlog(&self, waiting: u64, overdue_ms: u64) {
        self.waiting.set(i64::try_from(waiting).unwrap_or(i64::MAX));
        self.overdue_seconds.set(i64::try_from(overdue_ms / 1_000).unwrap_or(i64::MAX));
    }

    pub(super) fn record_released(&self, late_ms: u64) {
        self.released.inc();
        self.lateness.observe(Duration::from_millis(late_ms).as_secs_f64());
    }
}
