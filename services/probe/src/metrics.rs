//! The probe's Prometheus metrics. The rules in deploy/alerts and the dashboards in deploy/dashboards depend
//! on their names.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use trunkline_slo::{Answer, Indicator, Measured, Outcome, Pace, Schedule, Violation};

/// Histogram bounds in seconds. They include the targets: 0.5 for operations and 1 for freshness.
const BUCKETS: [f64; 13] = [0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.7, 1.0, 2.0, 5.0, 30.0];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct At {
    at: String,
    operation: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OperationOutcome {
    at: String,
    operation: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Failure {
    at: String,
    operation: &'static str,
    reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Pair {
    from: String,
    to: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PairOutcome {
    from: String,
    to: String,
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Kind {
    kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LargeOutcome {
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PaceLabel {
    pace: &'static str,
}

/// The probe's metrics. Clones share the same series.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    operations: Family<OperationOutcome, Counter>,
    operation_seconds: Family<At, Histogram>,
    failures: Family<Failure, Counter>,
    messages: Family<PairOutcome, Counter>,
    message_seconds: Family<Pair, Histogram>,
    pushes: Family<Kind, Counter>,
    violations: Family<Kind, Counter>,
    large: Family<LargeOutcome, Counter>,
    overdue: Gauge,
    subscriptions: Family<PaceLabel, Gauge>,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            operations: Family::default(),
            operation_seconds: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            failures: Family::default(),
            messages: Family::default(),
            message_seconds: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            pushes: Family::default(),
            violations: Family::default(),
            large: Family::default(),
            overdue: Gauge::default(),
            subscriptions: Family::default(),
        };
        let registry = registry.sub_registry_with_prefix("probe");
        registry.register("operations", "Operations by datacenter and outcome", metrics.operations.clone());
        registry.register(
            "operation_seconds",
            "Successful operations, from the time at which they were to begin",
            metrics.operation_seconds.clone(),
        );
        registry.register("failures", "Failed operations by reason", metrics.failures.clone());
        registry.register(
            "messages",
            "Messages by where they were pushed and were to be read, and by whether that was in time",
            metrics.messages.clone(),
        );
        registry.register(
            "message_seconds",
            "From the time at which a push was to begin until the message could be read",
            metrics.message_seconds.clone(),
        );
        registry.register("pushes", "Pushes by whether they were stored", metrics.pushes.clone());
        registry.register("violations", "What must never happen, by kind", metrics.violations.clone());
        registry.register(
            "large_messages",
            "Messages of 100 MB by whether they got whole from one datacenter to another",
            metrics.large.clone(),
        );
        registry.register(
            "overdue_messages",
            "Messages that were acknowledged more than a minute ago and have no ID",
            metrics.overdue.clone(),
        );
        registry.register(
            "subscriptions",
            "Subscriptions of all clients by how they got on between the last two looks at them",
            metrics.subscriptions.clone(),
        );
        metrics
    }

    /// Creates the series with a value of 0, so that Prometheus can detect a first event, or the absence of
    /// events. `clients` contains the names of the schedule's clients.
    pub(crate) fn begin(&self, schedule: &Schedule, places: &[String]) {
        let datacenters = &places[..schedule.datacenters];
        let outcomes = [Outcome::Good, Outcome::Late, Outcome::Failed, Outcome::NotMeasured];
        for outcome in outcomes.map(Outcome::as_str) {
            self.large.get_or_create(&LargeOutcome { outcome }).inc_by(0);
            for &place in &schedule.timed {
                for operation in trunkline_slo::Operation::ALL.map(trunkline_slo::Operation::as_str) {
                    let at = places[place].clone();
                    let label = OperationOutcome { at, operation, outcome };
                    self.operations.get_or_create(&label).inc_by(0);
                }
            }
            for (from, to) in datacenters.iter().flat_map(|from| datacenters.iter().map(move |to| (from, to)))
            {
                let label = PairOutcome { from: from.clone(), to: to.clone(), outcome };
                self.messages.get_or_create(&label).inc_by(0);
            }
        }
        for kind in Violation::ALL.map(Violation::as_str) {
            self.violations.get_or_create(&Kind { kind }).inc_by(0);
        }
        Pace::ALL.into_iter().for_each(|pace| self.subscriptions(pace, 0));
        for kind in ["stored", "refused", "unknown"] {
            self.pushes.get_or_create(&Kind { kind }).inc_by(0);
        }
    }

    pub(crate) fn measured(&self, datacenters: &[String], measured: Measured) {
        let Measured { indicator, outcome, took, reason } = measured;
        let (outcome, seconds) = (outcome.as_str(), took.map(|took| took.as_secs_f64()));
        match indicator {
            Indicator::Operation { datacenter, operation } => {
                let (at, operation) = (datacenters[datacenter].clone(), operation.as_str());
                if let Some(seconds) = seconds {
                    let label = At { at: at.clone(), operation };
                    self.operation_seconds.get_or_create(&label).observe(seconds);
                }
                if let Some(reason) = reason {
                    let label = Failure { at: at.clone(), operation, reason };
                    self.failures.get_or_create(&label).inc();
                }
                self.operations.get_or_create(&OperationOutcome { at, operation, outcome }).inc();
            }
            Indicator::Fresh { from, to } => {
                let (from, to) = (datacenters[from].clone(), datacenters[to].clone());
                let pair = Pair { from: from.clone(), to: to.clone() };
                if let Some(seconds) = seconds {
                    self.message_seconds.get_or_create(&pair).observe(seconds);
                }
                self.messages.get_or_create(&PairOutcome { from, to, outcome }).inc();
            }
        }
    }

    pub(crate) fn pushed(&self, answer: &Answer) {
        let kind = match answer {
            Answer::Stored { .. } => "stored",
            Answer::Refused => "refused",
            Answer::Unknown => "unknown",
        };
        self.pushes.get_or_create(&Kind { kind }).inc();
    }

    pub(crate) fn large(&self, outcome: Outcome) {
        self.large.get_or_create(&LargeOutcome { outcome: outcome.as_str() }).inc();
    }

    pub(crate) fn violated(&self, violation: Violation) {
        self.violations.get_or_create(&Kind { kind: violation.as_str() }).inc();
    }

    pub(crate) fn subscriptions(&self, pace: Pace, count: usize) {
        let gauge = self.subscriptions.get_or_create(&PaceLabel { pace: pace.as_str() });
        gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub(crate) fn overdue(&self, messages: usize) {
        self.overdue.set(i64::try_from(messages).unwrap_or(i64::MAX));
    }
}
