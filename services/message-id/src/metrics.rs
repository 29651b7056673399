//! The Prometheus metrics of the service.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Metrics summed over all groups of this node. Clones share the values.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    /// Assignments proposed as leader.
    pub(crate) assignments: Counter,
    /// Encoded bytes of the entries proposed as leader, each counted once.
    ///
    /// Excludes topic creations and deletions, and Raft's overhead (one byte per entry, and under 100 bytes
    /// per append and follower).
    pub(crate) entry_bytes: Counter,
    /// Records that were sequenced by the entries applied on this voter.
    pub(crate) records_ordered: Counter,
    /// Proposals that failed or whose outcome is unknown.
    pub(crate) proposals_failed: Counter,
    /// Reports dropped because a queue was full or no leader could be reached.
    pub(crate) reports_dropped: Counter,
    /// Groups led here whose clocks have jumped, until the jump is undone or accepted.
    pub(crate) commit_clock_stalled: Gauge,
    /// This node's wall clock minus the one that the voters agree on, in whole seconds.
    pub(crate) clock_offset_seconds: Gauge,
    /// Number of (store, closed log) pairs for which the store lacks records, in the groups led here.
    pub(crate) incomplete_logs: Gauge,
}

/// One group's contribution to a gauge that sums over all groups.
#[derive(Debug)]
pub(crate) struct GaugeContribution {
    gauge: Gauge,
    value: i64,
}

impl GaugeContribution {
    pub(crate) fn new(gauge: &Gauge) -> Self {
        Self { gauge: gauge.clone(), value: 0 }
    }

    /// Replaces this contribution, and adjusts the gauge by the difference.
    pub(crate) fn set(&mut self, value: i64) {
        self.gauge.inc_by(value - self.value);
        self.value = value;
    }
}

impl Metrics {
    /// Creates the metrics and adds them to `registry`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for (name, help, counter) in metrics.counters() {
            registry.register(name, help, counter);
        }
        for (name, help, gauge) in metrics.gauges() {
            registry.register(name, help, gauge);
        }
        metrics
    }

    /// Returns the current values by metric name, for `trunkline status`.
    #[allow(clippy::cast_precision_loss, reason = "the values are only informational")]
    pub(crate) fn values(&self) -> impl Iterator<Item = (String, f64)> {
        let counters = self.counters().map(|(name, _, counter)| (name.to_owned(), counter.get() as f64));
        counters
            .into_iter()
            .chain(self.gauges().map(|(name, _, gauge)| (name.to_owned(), gauge.get() as f64)))
    }

    fn counters(&self) -> [(&'static str, &'static str, Counter); 5] {
        [
            ("message_id_assignments", "Assignments proposed as leader", self.assignments.clone()),
            ("message_id_entry_bytes", "Bytes of entries proposed as leader", self.entry_bytes.clone()),
            (
                "message_id_records_ordered",
                "Records sequenced by applied entries",
                self.records_ordered.clone(),
            ),
            (
                "message_id_proposals_failed",
                "Proposals that failed or whose outcome is unknown",
                self.proposals_failed.clone(),
            ),
            (
                "message_id_reports_dropped",
                "Reports that could not be forwarded",
                self.reports_dropped.clone(),
            ),
        ]
    }

    fn gauges(&self) -> [(&'static str, &'static str, Gauge); 3] {
        [
            (
                "message_id_clock_offset_seconds",
                "This node's wall clock minus the one that the voters agree on",
                self.clock_offset_seconds.clone(),
            ),
            (
                "message_id_commit_clock_stalled",
                "Groups led here with a clock jump that is not accepted yet",
                self.commit_clock_stalled.clone(),
            ),
            (
                "message_id_logs_incomplete",
                "Closed logs that are incomplete on a store, counted per store",
                self.incomplete_logs.clone(),
            ),
        ]
    }
}
