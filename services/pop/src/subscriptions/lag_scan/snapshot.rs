//! The result of one scan, and its metrics.

use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::time::Instant;
use trunkline_api::v1::StallReason;
use trunkline_runtime::metrics::MetricWriter;
use trunkline_types::{PartitionedId, TopicId};

use super::offsets::ConsumerGroupLags;

/// The lag of one subscription.
#[derive(Debug, Default)]
pub(crate) struct SubscriptionLag {
    pub(crate) topic_id: TopicId,
    pub(crate) topic: String,
    pub(crate) consumer: String,
    /// The address of the last dispatcher, which may have released the subscription since. `None` if there was none.
    pub(crate) dispatcher_address: Option<String>,
    /// For a subscription with a webhook, the reason that replaces `NoConsumer`.
    pub(crate) webhook_stall: Option<StallReason>,
    /// The number of readable messages in all partitions that have no committed acknowledgement.
    pub(crate) messages: u64,
    /// An ID that the partition with the oldest such message has at least reached.
    pub(crate) watermark: PartitionedId,
    /// The age of the oldest unacknowledged message, or zero if there is none. `None` if it could not be determined.
    pub(crate) age: Option<Duration>,
    /// False if the position may be outdated, or if no store of a partition responded.
    pub(crate) is_current: bool,
}

impl SubscriptionLag {
    fn labels(&self) -> [(&str, &str); 2] {
        [("topic", &self.topic), ("consumer", &self.consumer)]
    }
}

/// The lags of all subscriptions and consumer groups at about one time.
#[derive(Debug)]
pub(crate) struct LagSnapshot {
    started_at: Instant,
    lags: Vec<SubscriptionLag>,
    has_all_groups: bool,
    offsets: ConsumerGroupLags,
    stalls: OnceCell<Vec<StallReason>>,
}

impl LagSnapshot {
    pub(super) fn new(
        started_at: Instant,
        mut lags: Vec<SubscriptionLag>,
        has_all_groups: bool,
        offsets: ConsumerGroupLags,
    ) -> Self {
        let rank = |lag: &SubscriptionLag| Reverse((lag.age.unwrap_or_default(), lag.messages));
        lags.sort_unstable_by(|a, b| (rank(a), &a.topic, &a.consumer).cmp(&(rank(b), &b.topic, &b.consumer)));
        Self { started_at, lags, has_all_groups, offsets, stalls: OnceCell::new() }
    }

    pub(super) fn started_at(&self) -> Instant {
        self.started_at
    }

    /// Returns whether every position group could be listed.
    pub(super) fn has_all_groups(&self) -> bool {
        self.has_all_groups
    }

    /// Returns the subscriptions, with the greatest age first. Ties are ordered by backlog and then by name.
    pub(crate) fn lags(&self) -> &[SubscriptionLag] {
        &self.lags
    }

    pub(crate) fn offsets(&self) -> &ConsumerGroupLags {
        &self.offsets
    }

    /// Returns the cache for the stall reason of each of [`Self::lags`], which the first listing by severity fills.
    pub(crate) fn stalls(&self) -> &OnceCell<Vec<StallReason>> {
        &self.stalls
    }

    /// Writes series for the `subscriptions_max` most lagging subscriptions, and totals that cover the others too.
    /// Leaves out every value that may be outdated, so that the maximum over all pop servers is correct.
    pub(super) fn write_metrics(&self, out: &mut MetricWriter<'_>, subscriptions_max: usize) -> fmt::Result {
        let current: Vec<&SubscriptionLag> = self.lags.iter().filter(|lag| lag.is_current).collect();
        let (exported, omitted) = current.split_at(subscriptions_max.min(current.len()));
        let messages = || current.iter().map(|lag| lag.messages);
        let greatest_age = |lags: &[&SubscriptionLag]| {
            lags.first().and_then(|lag| lag.age).unwrap_or_default().as_secs_f64()
        };

        let help = "Readable messages for which the subscription has committed no acknowledgement";
        let series = exported.iter().map(|lag| (lag.labels(), lag.messages));
        out.gauges("subscription_lag_messages", help, series)?;
        let help = "Age of the subscription's oldest unacknowledged message, or 0 if there is none";
        let series = exported.iter().filter_map(|lag| Some((lag.labels(), lag.age?.as_secs_f64())));
        out.gauges("subscription_lag_seconds", help, series)?;

        let help = "Sum of the lags of all subscriptions, including omitted ones";
        out.gauge("subscriptions_lag_messages", help, messages().sum::<u64>())?;
        let help = "Greatest lag in messages among all subscriptions, including omitted ones";
        out.gauge("subscriptions_lag_max_messages", help, messages().max().unwrap_or(0))?;
        let help = "Greatest lag in seconds among all subscriptions, including omitted ones";
        out.gauge("subscriptions_lag_max_seconds", help, greatest_age(&current))?;
        let help = "Subscriptions that have no lag series because of `pop.metrics-subscriptions-max`";
        out.gauge("subscriptions_omitted", help, omitted.len())?;
        let help = "Greatest lag in seconds among the omitted subscriptions";
        out.gauge("subscriptions_omitted_lag_max_seconds", help, greatest_age(omitted))?;
        let help = "1 if this server's last scan measured the lag of every subscription and consumer group, and otherwise 0";
        let is_complete = self.has_all_groups
            && self.offsets.is_complete()
            && self.lags.iter().all(|lag| lag.is_current && lag.age.is_some());
        out.gauge("subscriptions_lag_complete", help, u32::from(is_complete))
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;
    use trunkline_runtime::metrics::collector;

    use super::*;

    /// Returns a subscription that is `seconds` behind. The older its backlog is, the fewer messages it has.
    fn lag(seconds: u64) -> SubscriptionLag {
        SubscriptionLag {
            topic: format!("t{}", seconds % 5_000),
            consumer: format!("c{seconds}"),
            messages: 50_001 - seconds,
            age: Some(Duration::from_secs(seconds)),
            is_current: true,
            ..SubscriptionLag::default()
        }
    }

    fn samples(lags: Vec<SubscriptionLag>, subscriptions_max: usize) -> Vec<String> {
        let offsets = ConsumerGroupLags::new(Vec::new(), true);
        let (snapshot, mut registry) =
            (LagSnapshot::new(Instant::now(), lags, true, offsets), Registry::default());
        registry.register_collector(collector(move |out| snapshot.write_metrics(out, subscriptions_max)));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn totals_cover_subscriptions_without_series() {
        let samples = samples((1..=50_000).map(lag).collect(), 500);
        assert_eq!(samples.len(), 2 * 500 + 6);
        for expected in [
            r#"subscription_lag_seconds{topic="t0",consumer="c50000"} 50000.0"#,
            r#"subscription_lag_messages{topic="t4501",consumer="c49501"} 500"#,
            "subscriptions_lag_messages 1250025000",
            "subscriptions_lag_max_messages 50000",
            "subscriptions_lag_max_seconds 50000.0",
            "subscriptions_omitted 49500",
            "subscriptions_omitted_lag_max_seconds 49500.0",
            "subscriptions_lag_complete 1",
        ] {
            assert!(samples.iter().any(|sample| sample == expected), "{expected}");
        }
    }

    #[test]
    fn limit_of_zero_names_no_subscription() {
        let samples = samples(vec![lag(7)], 0);
        assert!(samples.iter().all(|sample| !sample.contains("topic")), "{samples:?}");
        assert!(samples.contains(&"subscriptions_omitted_lag_max_seconds 7.0".to_owned()), "{samples:?}");
    }

    #[test]
    fn uncertain_values_are_left_out() {
        for (uncertain, series) in [
            (SubscriptionLag { is_current: false, ..lag(9) }, 0),
            (SubscriptionLag { age: None, ..lag(9) }, 1),
        ] {
            let samples = samples(vec![lag(7), uncertain], 10);
            assert_eq!(samples.iter().filter(|sample| sample.contains("c9")).count(), series);
            for expected in ["subscriptions_lag_max_seconds 7.0", "subscriptions_lag_complete 0"] {
                assert!(samples.contains(&expected.to_owned()), "{samples:?}");
            }
        }
    }
}
