//! The size and the traffic of each topic, for the topic API and for Prometheus.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::AddAssign;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::registry::Registry;
use rustc_hash::FxHashMap;
use tokio::time::Instant;
use trunkline_api::v1::TopicStats;
use trunkline_cluster::metrics::{MetricWriter, collector};
use trunkline_types::{MutexExt as _, Partition, TopicId};

/// The time over which rates are averaged.
const RATE_WINDOW: Duration = Duration::from_secs(60);
/// Traffic within this time shares one entry of the window.
const RATE_RESOLUTION: Duration = Duration::from_secs(1);

/// A number of messages, and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Volume {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl AddAssign for Volume {
    fn add_assign(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

/// The unexpired messages of a partition, by their place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Retained {
    /// The messages on this store's disk.
    pub(crate) local: Volume,
    pub(crate) archived: Volume,
}

impl Retained {
    fn total(self) -> Volume {
        let mut total = self.local;
        total += self.archived;
        total
    }
}

/// The usage of one partition or hidden topic.
#[derive(Debug, Default)]
struct Usage {
    /// The topic's name. Empty for a hidden topic.
    name: Arc<str>,
    retained: Retained,
    /// The traffic since this entry was added.
    total: Volume,
    /// The latest traffic, oldest first, with the time at which it was counted.
    window: VecDeque<(Instant, Volume)>,
}

impl Usage {
    /// Returns the traffic of the last [`RATE_WINDOW`].
    fn recent(&self, now: Instant) -> Volume {
        let mut sum = Volume::default();
        let entries = self.window.iter().rev().take_while(|(at, _)| now.duration_since(*at) < RATE_WINDOW);
        entries.for_each(|(_, traffic)| sum += *traffic);
        sum
    }
}

/// The part of a topic's usage that outlasts a partition that moves away, because a counter that falls looks like a restart.
#[derive(Debug, Default)]
struct Total {
    /// The traffic of the partitions that have left the table.
    traffic: Volume,
    /// The number of the topic's partitions in the table.
    partitions: usize,
}

#[derive(Debug, Default)]
struct Table {
    by_id: FxHashMap<TopicId, Usage>,
    totals: BTreeMap<Arc<str>, Total>,
}

impl Table {
    fn forget(&mut self, id: TopicId) {
        let Some(Usage { name, total: traffic, .. }) = self.by_id.remove(&id) else { return };
        let total = self.totals.get_mut(&name).expect("each name has a total");
        total.traffic += traffic;
        total.partitions -= 1;
        if total.partitions == 0 {
            self.totals.remove(&name);
        }
    }
}

/// The values of one topic's metrics.
#[derive(Default)]
struct Row {
    name: Arc<str>,
    retained: Volume,
    archived_bytes: u64,
    total: Volume,
    recent_bytes: u64,
    has_first_partition: bool,
}

/// The usage of all topics of this store. The worker records it, and clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicUsage(Arc<Mutex<Table>>);

impl TopicUsage {
    /// Creates an empty table, and exports up to `topics_max` of its topics through `registry`.
    pub(crate) fn register(registry: &mut Registry, topics_max: usize) -> Self {
        let usage = Self::default();
        let exported = usage.clone();
        registry.register_collector(collector(move |out| exported.write_metrics(out, topics_max)));
        usage
    }

    /// Sets a partition's retained volume, and adds the messages that are new since the last call.
    pub(crate) fn record(&self, id: TopicId, name: &str, retained: Retained, traffic: Volume) {
        let (mut guard, now) = (self.0.locked(), Instant::now());
        let table = &mut *guard;
        if table.by_id.get(&id).is_none_or(|usage| *usage.name != *name) {
            table.forget(id);
            let name = Arc::<str>::from(name);
            table.totals.entry(name.clone()).or_default().partitions += 1;
            table.by_id.insert(id, Usage { name, ..Usage::default() });
        }
        let usage = table.by_id.get_mut(&id).expect("it was inserted above");
        usage.retained = retained;
        usage.total += traffic;
        while usage.window.front().is_some_and(|(at, _)| now.duration_since(*at) >= RATE_WINDOW) {
            usage.window.pop_front();
        }
        match usage.window.back_mut() {
            Some((at, latest)) if now.duration_since(*at) < RATE_RESOLUTION => *latest += traffic,
            _ if traffic.messages > 0 => usage.window.push_back((now, traffic)),
            _ => {}
        }
    }

    pub(crate) fn forget(&self, id: TopicId) {
        self.0.locked().forget(id);
    }

    /// Returns `None` if nothing has been recorded for the partition.
    pub(crate) fn stats(&self, id: TopicId) -> Option<TopicStats> {
        let table = self.0.locked();
        let topics = &table.by_id;
        let usage = topics.get(&id)?;
        let recent = usage.recent(Instant::now());
        Some(TopicStats {
            retained_messages: usage.retained.total().messages,
            retained_bytes: usage.retained.total().bytes,
            messages_per_second: recent.messages as f64 / RATE_WINDOW.as_secs_f64(),
            bytes_per_second: recent.bytes as f64 / RATE_WINDOW.as_secs_f64(),
            delayed_messages: 0,
            delayed_bytes: topics.get(&id.delay_log()).map_or(0, |log| log.retained.local.bytes),
        })
    }

    /// Returns the sums over each topic's partitions on this store.
    fn rows(&self) -> Vec<Row> {
        let (table, now) = (self.0.locked(), Instant::now());
        let mut rows = BTreeMap::<&str, Row>::new();
        for (id, usage) in table.by_id.iter().filter(|(_, usage)| !usage.name.is_empty()) {
            let row = rows.entry(&*usage.name).or_insert_with(|| Row {
                name: usage.name.clone(),
                total: table.totals[&usage.name].traffic,
                ..Row::default()
            });
            row.retained += usage.retained.total();
            row.archived_bytes += usage.retained.archived.bytes;
            row.total += usage.total;
            row.recent_bytes += usage.recent(now).bytes;
            row.has_first_partition |= id.partition() == Partition::FIRST;
        }
        rows.into_values().collect()
    }

    /// Writes the metrics of at most `topics_max` topics: half of them are the busiest, and the rest the largest.
    fn write_metrics(&self, out: &mut MetricWriter<'_>, topics_max: usize) -> fmt::Result {
        let mut rows = if out.wants_labeled() { self.rows() } else { Vec::new() };
        let count = rows.len();
        rows.sort_by_key(|row| Reverse((row.recent_bytes, row.retained.bytes)));
        rows[topics_max.div_ceil(2).min(count)..].sort_by_key(|row| Reverse(row.retained.bytes));
        rows.truncate(topics_max);
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        let series =
            |value: fn(&Row) -> u64| rows.iter().map(move |row| ([("topic", &*row.name)], value(row)));

        let help = "Messages of the topic that became readable on this store";
        out.counters("topic_messages", help, series(|row| row.total.messages))?;
        let help = "Bytes of the topic's messages that became readable on this store";
        out.counters("topic_bytes", help, series(|row| row.total.bytes))?;
        let help = "Unexpired messages in the topic's partitions on this store";
        out.gauges("topic_retained_messages", help, series(|row| row.retained.messages))?;
        let help = "Size of the unexpired messages in the topic's partitions on this store";
        out.gauges("topic_retained_bytes", help, series(|row| row.retained.bytes))?;
        let help = "The part of `trunkline_topic_retained_bytes` that is archived, for topics that have archived messages";
        let archiving = rows.iter().filter(|row| row.archived_bytes > 0);
        out.gauges(
            "topic_archived_bytes",
            help,
            archiving.map(|row| ([("topic", &*row.name)], row.archived_bytes)),
        )?;
        let help =
            "1 if this store has the topic's partition 0, and otherwise 0. The sum is the number of copies";
        out.gauges("topic_copies", help, series(|row| u64::from(row.has_first_partition)))?;
        let help =
            "Size of the unexpired messages of all topics on this store's disk, including omitted topics";
        let table = self.0.locked();
        let named = table.by_id.values().filter(|usage| !usage.name.is_empty());
        out.gauge("topics_retained_bytes", help, named.map(|usage| usage.retained.local.bytes).sum::<u64>())?;
        let help = "Topics on this store that have no series because of `message-store.metrics-topics-max`";
        let topics = table.totals.len() - usize::from(table.totals.contains_key(""));
        out.gauge("topics_omitted", help, topics.saturating_sub(topics_max))
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use trunkline_types::{Bucket, PartitionCount, PartitionLayout};

    use super::*;

    fn volume(messages: u64) -> Volume {
        Volume { messages, bytes: 100 * messages }
    }

    fn local(messages: u64) -> Retained {
        Retained { local: volume(messages), ..Retained::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn archived_messages_count_for_their_topic_but_not_for_the_disk() {
        let mut registry = Registry::default();
        let usage = TopicUsage::register(&mut registry, 4);
        usage.record(TopicId(1), "a", Retained { local: volume(1), archived: volume(8) }, volume(0));
        usage.record(TopicId(2), "b", local(2), volume(0));
        let stats = usage.stats(TopicId(1)).unwrap();
        assert_eq!((stats.retained_messages, stats.retained_bytes), (9, 900));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let sizes = text.lines().filter(|line| !line.starts_with('#') && line.contains("ed_bytes"));
        let expected = [
            r#"topic_retained_bytes{topic="a"} 900"#,
            r#"topic_retained_bytes{topic="b"} 200"#,
            r#"topic_archived_bytes{topic="a"} 800"#,
            "topics_retained_bytes 300",
        ];
        assert_eq!(Vec::from_iter(sizes), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn rates_cover_the_last_minute() {
        let (usage, id) = (TopicUsage::default(), TopicId(1));
        for _ in 0..90 {
            tokio::time::advance(Duration::from_secs(1)).await;
            usage.record(id, "t", local(7), volume(2));
            usage.record(id, "t", local(7), volume(1));
        }
        for (idle_seconds, rate) in [(0, 3.0), (30, 1.5), (30, 0.0)] {
            tokio::time::advance(Duration::from_secs(idle_seconds)).await;
            let stats = usage.stats(id).unwrap();
            assert_eq!((stats.messages_per_second, stats.bytes_per_second), (rate, 100.0 * rate));
        }
        assert_eq!(usage.0.locked().by_id[&id].window.len(), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn partitions_share_a_series_whose_counters_never_fall() {
        let (usage, layout) = (TopicUsage::default(), PartitionLayout { buckets: 4, groups: 1 });
        let ids =
            Vec::from_iter(layout.partition_ids(TopicId::new(1, Bucket(0)), PartitionCount::new(2).unwrap()));
        usage.record(ids[0], "t", local(1), volume(10));
        usage.record(ids[1], "t", local(2), volume(20));
        let rows = || {
            let rows = usage.rows().into_iter();
            Vec::from_iter(
                rows.map(|row| (row.retained.messages, row.total.messages, row.has_first_partition)),
            )
        };
        assert_eq!(rows(), [(3, 30, true)]);
        usage.forget(ids[0]);
        assert_eq!(rows(), [(2, 30, false)]);
        usage.forget(ids[1]);
        assert!(usage.0.locked().totals.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn only_busiest_and_largest_topics_have_series() {
        let mut registry = Registry::default();
        let usage = TopicUsage::register(&mut registry, 4);
        for n in 1..=5_000 {
            usage.record(TopicId(n), &format!("t{n}"), local(n), volume(5_001 - n));
        }
        usage.forget(TopicId(5_000));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let series = text.lines().filter_map(|line| line.strip_prefix("topic_retained_bytes{topic="));
        let expected = [r#""t1"} 100"#, r#""t2"} 200"#, r#""t4998"} 499800"#, r#""t4999"} 499900"#];
        assert_eq!(Vec::from_iter(series), expected);
        for line in [
            r#"topic_messages_total{topic="t1"} 5000"#,
            "topics_omitted 4995",
            "topics_retained_bytes 1249750000",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in {text}");
        }
    }
}
