//! The redeliveries, dead letters and skipped messages of each subscription that this server dispatches.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_runtime::metrics::{MetricWriter, collector};
use trunkline_types::{ConsumerName, TopicName};

type Names = Arc<(TopicName, ConsumerName)>;

/// The counters of all workers, which the metrics read without involving a worker. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SubscriptionMetrics(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    last_key: u64,
    /// The names and the counters of each worker, in the order in which the workers started.
    by_key: BTreeMap<u64, (Names, [Counter; SERIES.len()])>,
}

/// The name of each counter's metric, and the messages that it counts. Earlier ones take priority in selecting the
/// subscriptions to export.
const SERIES: [(&str, &str); 4] = [
    ("subscription_dead_letters", "dead-lettered"),
    ("subscription_ttl_expired", "skipped or dead-lettered because of their TTL"),
    ("subscription_redeliveries", "redelivered"),
    ("subscription_filtered", "skipped because of the filter"),
];

/// The counters of one worker, since it started. Dropping them removes their series.
#[derive(Debug)]
pub(crate) struct WorkerCounters {
    pub(crate) redeliveries: Counter,
    pub(crate) dead_letters: Counter,
    pub(crate) filtered: Counter,
    pub(crate) ttl_expired: Counter,
    pub(crate) started_at: Instant,
    table: SubscriptionMetrics,
    key: u64,
}

impl Drop for WorkerCounters {
    fn drop(&mut self) {
        self.table.lock().by_key.remove(&self.key);
    }
}

impl SubscriptionMetrics {
    /// Creates an empty table, and exports up to `subscriptions_max` of its subscriptions through `registry`.
    pub(crate) fn register(registry: &mut Registry, subscriptions_max: usize) -> Self {
        let table = Self::default();
        let exported = table.clone();
        registry.register_collector(collector(move |out| exported.write_metrics(out, subscriptions_max)));
        table
    }

    /// Returns new counters for the worker of a subscription.
    pub(crate) fn add(&self, topic: &TopicName, consumer: &ConsumerName) -> WorkerCounters {
        let counters: [Counter; SERIES.len()] = Default::default();
        let names = Arc::new((topic.clone(), consumer.clone()));
        let mut entries = self.lock();
        entries.last_key += 1;
        let key = entries.last_key;
        entries.by_key.insert(key, (names, counters.clone()));
        let [dead_letters, ttl_expired, redeliveries, filtered] = counters;
        WorkerCounters {
            redeliveries,
            dead_letters,
            filtered,
            ttl_expired,
            started_at: Instant::now(),
            table: self.clone(),
            key,
        }
    }

    /// Writes the counters of the subscriptions with the highest counts, compared in the order of [`SERIES`].
    fn write_metrics(&self, out: &mut MetricWriter<'_>, subscriptions_max: usize) -> fmt::Result {
        if !out.wants_labeled() {
            return Ok(());
        }
        let entries = self.lock();
        let counts = entries
            .by_key
            .iter()
            .map(|(key, (names, counters))| (*key, names, counters.each_ref().map(Counter::get)));
        let mut counts = Vec::from_iter(counts);
        if counts.len() > subscriptions_max {
            counts.select_nth_unstable_by_key(subscriptions_max, |&(key, _, counts)| (Reverse(counts), key));
            counts.truncate(subscriptions_max);
        }
        // A worker that is ending can have the same names as its successor, and a series must appear only once.
        counts.sort_unstable_by_key(|(key, ..)| *key);
        let by_names: BTreeMap<Names, _> =
            counts.into_iter().map(|(_, names, counts)| (names.clone(), counts)).collect();
        drop(entries);

        for (index, (name, action)) in SERIES.into_iter().enumerate() {
            let help = format!(
                "Messages of the subscription that this server has {action} since it became the dispatcher"
            );
            let series = by_names.iter().map(|(names, counts)| {
                ([("topic", names.0.as_str()), ("consumer", names.1.as_str())], counts[index])
            });
            out.counters(name, &help, series)?;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn only_subscriptions_with_most_failures_have_series() {
        let mut registry = Registry::default();
        let table = SubscriptionMetrics::register(&mut registry, 2);
        let topic = TopicName::new("t").unwrap();
        let mut workers: Vec<WorkerCounters> =
            (0..50_000).map(|n| table.add(&topic, &ConsumerName::new(format!("c{n}")).unwrap())).collect();
        workers[7].redeliveries.inc_by(5);
        workers[40_000].redeliveries.inc_by(9);
        workers[49_999].dead_letters.inc();
        let redeliveries = || {
            let mut text = String::new();
            encode(&mut text, &registry).unwrap();
            let prefix = r#"subscription_redeliveries_total{topic="t",consumer="#;
            Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix(prefix).map(str::to_owned)))
        };
        assert_eq!(redeliveries(), [r#""c40000"} 9"#, r#""c49999"} 0"#]);
        workers.pop();
        assert_eq!(redeliveries(), [r#""c40000"} 9"#, r#""c7"} 5"#]);
    }
}
