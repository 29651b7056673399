//! The lags of consumer groups in one scan, and their metrics.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use trunkline_api::v1;
use trunkline_runtime::metrics::MetricWriter;
use trunkline_types::TopicId;
use trunkline_types::limits::NAME_BYTES_MAX;

use super::snapshot::SubscriptionLag;
use crate::subscriptions::backlog::offset_lag;

/// The lag of one consumer group in all partitions of one topic.
#[derive(Debug, Default)]
pub(crate) struct ConsumerGroupLag {
    pub(super) consumer_group: Arc<str>,
    pub(crate) topic_id: TopicId,
    pub(crate) topic: String,
    /// Whether any of the offsets is active. See `StoredOffset.active`.
    pub(super) is_active: bool,
    /// The next three fields are as in [`SubscriptionLag`].
    pub(super) messages: u64,
    pub(super) age: Option<Duration>,
    pub(super) is_current: bool,
}

impl ConsumerGroupLag {
    /// The consumer group comes last, so that no part of its name can be mistaken for one of the other labels.
    fn labels(&self) -> [(&'static str, String); 3] {
        let name = self.consumer_group.to_string();
        [("topic", self.topic.clone()), ("active", self.is_active.to_string()), ("consumer_group", name)]
    }
}

/// The lags of all consumer groups at about one time.
#[derive(Debug)]
pub(crate) struct ConsumerGroupLags {
    /// Sorted by consumer group.
    lags: Vec<ConsumerGroupLag>,
    /// Whether every position group could be scanned.
    has_all: bool,
}

impl ConsumerGroupLags {
    pub(super) fn new(mut lags: Vec<ConsumerGroupLag>, has_all: bool) -> Self {
        lags.sort_by(|a, b| a.consumer_group.cmp(&b.consumer_group));
        Self { lags, has_all }
    }

    pub(super) fn count(&self) -> usize {
        self.lags.len()
    }

    /// Returns whether every lag was measured.
    pub(super) fn is_complete(&self) -> bool {
        self.has_all && self.lags.iter().all(|lag| lag.is_current && lag.age.is_some())
    }

    /// Returns the lag of a consumer group in the topics that `is_wanted` selects.
    pub(crate) fn total(&self, name: &str, is_wanted: impl Fn(&ConsumerGroupLag) -> bool) -> v1::OffsetLag {
        let first = self.lags.partition_point(|lag| &*lag.consumer_group < name);
        let own = self.lags[first..].iter().take_while(|lag| &*lag.consumer_group == name);
        let (mut messages, mut age, mut is_known) = (0_u64, Some(Duration::ZERO), self.has_all);
        for lag in own.filter(|&lag| is_wanted(lag)) {
            messages = messages.saturating_add(lag.messages);
            age = age.zip(lag.age).map(|(a, b)| a.max(b));
            is_known &= lag.is_current;
        }
        if is_known { offset_lag(messages, age) } else { v1::OffsetLag::default() }
    }

    /// Returns the total lag of the active offsets in each topic, as that of a subscription without a name. Returns `None`
    /// if a position group could not be scanned.
    pub(super) fn by_topic(&self) -> Option<Vec<SubscriptionLag>> {
        let mut totals = BTreeMap::new();
        for lag in self.lags.iter().filter(|lag| lag.is_active) {
            let total = totals.entry(lag.topic_id).or_insert_with(|| SubscriptionLag {
                topic: lag.topic.clone(),
                is_current: true,
                ..SubscriptionLag::default()
            });
            total.messages = total.messages.saturating_add(lag.messages);
            total.is_current &= lag.is_current;
        }
        self.has_all.then(|| totals.into_values().collect())
    }

    /// Writes at most `series_max` series per gauge: the active ones first, and the most lagging of them first. Leaves out
    /// every value that may be outdated.
    pub(super) fn write_metrics(&self, out: &mut MetricWriter<'_>, series_max: usize) -> fmt::Result {
        let (mut exported, mut omitted): (Vec<&ConsumerGroupLag>, Vec<&ConsumerGroupLag>) = self
            .lags
            .iter()
            .filter(|lag| lag.is_current)
            .partition(|lag| lag.consumer_group.len() <= NAME_BYTES_MAX);
        exported.sort_by_key(|lag| Reverse((lag.is_active, lag.age, lag.messages)));
        omitted.extend(exported.split_off(series_max.min(exported.len())));

        let help = "Retained messages of the topic after the consumer group's committed offsets";
        let series = exported.iter().map(|lag| (lag.labels(), lag.messages));
        out.gauges("consumer_group_lag_messages", help, series)?;
        let help =
            "Age of the oldest message after the consumer group's committed offsets, or 0 if there is none";
        let series = exported.iter().filter_map(|lag| Some((lag.labels(), lag.age?.as_secs_f64())));
        out.gauges("consumer_group_lag_seconds", help, series)?;
        let help = "Greatest lag in seconds among the active consumer groups that have no lag series";
        let greatest = omitted.iter().filter(|lag| lag.is_active).filter_map(|lag| lag.age).max();
        out.gauge("consumer_groups_omitted_lag_max_seconds", help, greatest.unwrap_or_default().as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;
    use trunkline_runtime::metrics::collector;

    use super::*;

    /// Returns a lag of `seconds`, and of as many messages.
    fn lag(name: &str, is_active: bool, seconds: u64) -> ConsumerGroupLag {
        ConsumerGroupLag {
            consumer_group: name.into(),
            topic_id: TopicId(1),
            topic: "t".to_owned(),
            is_active,
            messages: seconds,
            age: Some(Duration::from_secs(seconds)),
            is_current: true,
        }
    }

    #[test]
    fn series_are_escaped_and_limited() {
        let lags = vec![
            lag("a\"\\\n", true, 3),
            lag("b", true, 2),
            lag("idle", false, 90),
            lag(&"x".repeat(256), true, 7),
        ];
        let (lags, mut registry) = (ConsumerGroupLags::new(lags, true), Registry::default());
        assert_eq!(lags.by_topic().unwrap()[0].messages, 12);
        registry.register_collector(collector(move |out| lags.write_metrics(out, 1)));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))),
            [
                r#"consumer_group_lag_messages{topic="t",active="true",consumer_group="a\"\\\n"} 3"#,
                r#"consumer_group_lag_seconds{topic="t",active="true",consumer_group="a\"\\\n"} 3.0"#,
                "consumer_groups_omitted_lag_max_seconds 7.0",
            ]
        );
    }

    #[test]
    fn uncertain_total_is_absent() {
        for (is_current, has_all, messages) in
            [(true, true, Some(5)), (false, true, None), (true, false, None)]
        {
            let second = ConsumerGroupLag { is_current, ..lag("g", false, 3) };
            let lags = ConsumerGroupLags::new(vec![lag("g", true, 2), lag("f", true, 9), second], has_all);
            assert_eq!(lags.total("g", |_| true).messages, messages);
            assert_eq!(lags.is_complete(), messages.is_some());
        }
    }
}
