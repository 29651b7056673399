//! The redeliveries and dead letters of each subscription that this server dispatches.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use trunkline_runtime::metrics::{MetricWriter, collector};
use trunkline_types::{ConsumerName, TopicName};

type Names = Arc<(TopicName, ConsumerName)>;

/// The counters of all workers, which the metrics read without involving a worker. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeliveryCountTable(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    last_key: u64,
    /// The names, the redeliveries and the dead letters of each worker, in the order in which the workers started.
    by_key: BTreeMap<u64, (Names, Counter, Counter)>,
}

/// The counters of one worker, since it started. Dropping them removes their series.
#[derive(Debug)]
pub(crate) struct DeliveryCounts {
    pub(crate) redeliveries: Counter,
    pub(crate) dead_letters: Counter,
    table: DeliveryCountTable,
    key: u64,
}

impl Drop for DeliveryCounts {
    fn drop(&mut self) {
        self.table.lock().by_key.remove(&self.key);
    }
}

impl DeliveryCountTable {
    /// Creates an empty table, and exports up to `subscriptions_max` of its subscriptions through `registry`.
    pub(crate) fn register(registry: &mut Registry, subscriptions_max: usize) -> Self {
        let table = Self::default();
        let exported = table.clone();
        registry.register_collector(collector(move |out| exported.write_metrics(out, subscriptions_max)));
        table
    }

    /// Returns new counters for the worker of a subscription.
    pub(crate) fn add(&self, topic: &TopicName, consumer: &ConsumerName) -> DeliveryCounts {
        let (redeliveries, dead_letters) = (Counter::default(), Counter::default());
        let names = Arc::new((topic.clone(), consumer.clone()));
        let mut entries = self.lock();
        entries.last_key += 1;
        let key = entries.last_key;
        entries.by_key.insert(key, (names, redeliveries.clone(), dead_letters.clone()));
        DeliveryCounts { redeliveries, dead_letters, table: self.clone(), key }
    }

    /// Writes the counters of the subscriptions with the most dead letters, and then the most redeliveries.
    fn write_metrics(&self, out: &mut MetricWriter<'_>, subscriptions_max: usize) -> fmt::Result {
        let entries = self.lock();
        let counts = entries.by_key.iter().map(|(key, (names, redeliveries, dead_letters))| {
            (*key, names, redeliveries.get(), dead_letters.get())
        });
        let mut counts = Vec::from_iter(counts);
        if counts.len() > subscriptions_max {
            counts.select_nth_unstable_by_key(subscriptions_max, |&(key, _, redeliveries, dead_letters)| {
                (Reverse((dead_letters, redeliveries)), key)
            });
            counts.truncate(subscriptions_max);
        }
        // A worker that is ending can have the same names as its successor, and a series must appear only once.
        counts.sort_unstable_by_key(|(key, ..)| *key);
        let by_names: BTreeMap<Names, [u64; 2]> = counts
            .into_iter()
            .map(|(_, names, redeliveries, dead_letters)| (names.clone(), [redeliveries, dead_letters]))
            .collect();
        drop(entries);

        let series = |index: usize| {
            by_names.iter().map(move |(names, counts)| {
                ([("topic", names.0.as_str()), ("consumer", names.1.as_str())], counts[index])
            })
        };
        let help =
            "Messages of the subscription that this server has redelivered since it became the dispatcher";
        out.counters("subscription_redeliveries", help, series(0))?;
        let help =
            "Messages of the subscription that this server has dead-lettered since it became the dispatcher";
        out.counters("subscription_dead_letters", help, series(1))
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
        let table = DeliveryCountTable::register(&mut registry, 2);
        let topic = TopicName::new("t").unwrap();
        let mut workers: Vec<DeliveryCounts> =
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
