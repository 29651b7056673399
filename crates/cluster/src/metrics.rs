//! Metrics that are computed on demand, and reading the current values from a registry.
//!
//! A node's Prometheus registry is the only source of its metrics. `/metrics` encodes it, and `trunkline
//! status --json` shows its [`values`].

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeGaugeValue, EncodeLabelSet, EncodeMetric, MetricEncoder, NoLabelSet, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Metric, Registry};

/// The labels that a node adds to all of its metrics: its name, its role and its datacenter.
pub const NODE_LABELS: [&str; 3] = ["node", "role", "datacenter"];
/// The label that a store with several workers adds to the metrics of each.
pub const WORKER_LABEL: &str = "worker";

thread_local! {
    /// False during [`values`]. A registry has no way to pass an argument to its collectors.
    static WANTS_LABELED: Cell<bool> = const { Cell::new(true) };
}

/// Returns a gauge that calls `read` whenever the registry is encoded.
pub fn computed_gauge(read: impl Fn() -> u64 + Send + Sync + 'static) -> impl Metric {
    Computed { kind: MetricType::Gauge, read }
}

/// Returns a counter that calls `read` whenever the registry is encoded.
pub fn computed_counter(read: impl Fn() -> u64 + Send + Sync + 'static) -> impl Metric {
    Computed { kind: MetricType::Counter, read }
}

struct Computed<F> {
    kind: MetricType,
    read: F,
}

impl<F: Fn() -> u64> EncodeMetric for Computed<F> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let value = (self.read)();
        match self.kind {
            MetricType::Counter => encoder.encode_counter::<NoLabelSet, _, u64>(&value, None),
            _ => encoder.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX)),
        }
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}

impl<F> fmt::Debug for Computed<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Computed").field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// Returns a collector that calls `write` whenever the registry is encoded. Use it for metrics whose series come and
/// go, such as those of topics: a series exists only as long as `write` reports it.
pub fn collector(
    write: impl Fn(&mut MetricWriter<'_>) -> fmt::Result + Send + Sync + 'static,
) -> Box<dyn Collector> {
    Box::new(FnCollector(write))
}

struct FnCollector<F>(F);

impl<F: Fn(&mut MetricWriter<'_>) -> fmt::Result + Send + Sync + 'static> Collector for FnCollector<F> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        (self.0)(&mut MetricWriter(encoder))
    }
}

impl<F> fmt::Debug for FnCollector<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FnCollector")
    }
}

/// Writes the metrics of a [`collector`]. Its methods fail only if the output cannot be written.
#[derive(Debug)]
pub struct MetricWriter<'a>(DescriptorEncoder<'a>);

impl MetricWriter<'_> {
    /// Returns whether series with labels are written. If not, a collector need not compute them.
    pub fn wants_labeled(&self) -> bool {
        WANTS_LABELED.get()
    }

    /// Writes a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.0.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
    }

    /// Writes a gauge that has one series for each pair of labels and value.
    pub fn gauges(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl EncodeLabelSet, impl EncodeGaugeValue)>,
    ) -> fmt::Result {
        let mut series = series.into_iter().take(if self.wants_labeled() { usize::MAX } else { 0 });
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        series.try_for_each(|(labels, value)| encoder.encode_family(&labels)?.encode_gauge(&value))
    }

    /// Like [`Self::gauges`], for a counter. The encoder appends `_total` to `name`.
    pub fn counters(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl EncodeLabelSet, u64)>,
    ) -> fmt::Result {
        let mut series = series.into_iter().take(if self.wants_labeled() { usize::MAX } else { 0 });
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        series.try_for_each(|(labels, value)| {
            encoder.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&value, None)
        })
    }
}

/// Returns the current value of each series that has no labels besides [`NODE_LABELS`], keyed by its name
/// without the prefix `trunkline_`. Omits values that are not finite, because JSON cannot represent them.
pub fn values(registry: &Registry) -> BTreeMap<String, f64> {
    // The text format is the only way to enumerate a registry.
    let mut encoded = String::new();
    WANTS_LABELED.set(false);
    text::encode_registry(&mut encoded, registry).expect("writing to a string cannot fail");
    WANTS_LABELED.set(true);
    let mut values = BTreeMap::new();
    // The values of a store's workers are added up.
    for (name, value) in encoded.lines().filter(|line| !line.starts_with('#')).filter_map(parse_sample) {
        *values.entry(name).or_insert(0.0) += value;
    }
    values
}

/// Parses `name value` or `name{label="text",…} value`.
fn parse_sample(line: &str) -> Option<(String, f64)> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    let mut labels = labels.split("\",").filter_map(|pair| pair.split_once('=')).map(|(label, _)| label);
    let value = value.parse::<f64>().ok().filter(|value| value.is_finite())?;
    let name = name.strip_prefix("trunkline_").unwrap_or(name);
    labels
        .all(|label| NODE_LABELS.contains(&label) || label == WORKER_LABEL)
        .then(|| (name.to_owned(), value))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::family::Family;
    use prometheus_client::metrics::gauge::ConstGauge;

    use super::*;

    #[test]
    fn values_omit_labeled_and_non_finite_series() {
        let labels = NODE_LABELS.map(|label| (label.into(), "a, b=c".into()));
        let mut registry = Registry::with_prefix_and_labels("trunkline", labels.into_iter());
        let by_outcome = Family::<[(&str, &str); 1], Counter>::default();
        by_outcome.get_or_create(&[("outcome", "ok")]).inc();
        registry.register("commits", "Commits", by_outcome);
        registry.register_collector(collector(|out| {
            let series = std::iter::from_fn(|| -> Option<([(&str, &str); 1], u64)> { panic!("not needed") });
            out.counters("bytes", "Bytes", series)
        }));
        registry.register("days_left", "Days", ConstGauge::new(2.5));
        registry.register("growth", "Unknown", ConstGauge::new(f64::NAN));
        registry.register("forecast", "Never", ConstGauge::new(f64::INFINITY));
        assert_eq!(values(&registry), [("days_left".to_owned(), 2.5)].into());
    }

    #[test]
    fn computed_metrics_are_current() {
        let (mut registry, source) = (Registry::default(), Arc::new(AtomicU64::new(1)));
        let shared = source.clone();
        let read = move || shared.load(Ordering::Relaxed);
        registry.register("topics", "Topics", computed_gauge(read.clone()));
        registry.register("entries", "Entries", computed_counter(read));
        source.store(7, Ordering::Relaxed);
        assert_eq!(values(&registry), [("entries_total".to_owned(), 7.0), ("topics".to_owned(), 7.0)].into());
    }
}
