//! Measures the lags of many positions with a few batched calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_types::{GroupId, MessageId, TopicId};
use trunkline_wire::internal::TopicQuery;

use super::STEP_TIMEOUT;
use crate::shared::Shared;
use crate::subscriptions::backlog::{PartitionLag, age, subtract_compacted};

/// The positions of `subject` in partitions of one topic, and after a measurement their lags.
pub(crate) struct Measured<T> {
    pub(crate) subject: T,
    pub(crate) partitions: Vec<PartitionLag>,
    /// False if the positions may be outdated, or if no store of a partition responded.
    pub(crate) is_current: bool,
}

/// Asks the stores and the ordering groups for backlogs and their ages.
pub(crate) struct LagMeter {
    shared: Arc<Shared>,
    /// The commit times of the oldest messages in the backlogs of the last measurement, in Unix milliseconds.
    commit_times: BTreeMap<(TopicId, MessageId), u64>,
}

impl LagMeter {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, commit_times: BTreeMap::new() }
    }

    /// Sets the backlogs and their ages, and removes the entries of deleted topics. Takes three steps, and
    /// one more if a backlog is compacted.
    pub(crate) async fn measure<T>(&mut self, entries: &mut Vec<Measured<T>>, deadline: Instant) {
        self.find_backlogs(entries, deadline).await;
        let lags = Vec::from_iter(entries.iter_mut().flat_map(|one| &mut one.partitions));
        subtract_compacted(self.shared.topics.client(), lags, step_deadline(deadline)).await;
        self.find_ages(entries, deadline).await;
    }

    /// Sets the backlogs of each entry, and removes those of deleted topics.
    async fn find_backlogs<T>(&self, entries: &mut Vec<Measured<T>>, deadline: Instant) {
        let client = self.shared.topics.client();
        let ids: BTreeSet<TopicId> =
            entries.iter().flat_map(|one| &one.partitions).map(|lag| lag.id).collect();
        let queries = Vec::from_iter(ids.iter().map(|id| TopicQuery { topic_id: id.0, message_id: 0 }));
        let described = client.describe(&queries, step_deadline(deadline)).await;
        let mut described: BTreeMap<_, _> = ids.into_iter().zip(described).collect();
        described.retain(|id, found| {
            !found.is_some_and(|found| found.topic_deleted) && !client.is_known_deleted(*id)
        });
        entries.retain_mut(|Measured { partitions, is_current, .. }| {
            for partition in partitions {
                match described.get(&partition.id) {
                    Some(Some(found)) if !found.restoring => partition.set_bounds((*found).into()),
                    Some(_) => *is_current = false,
                    None => return false,
                }
            }
            true
        });
    }

    /// Sets the age of each backlog, where it can be determined.
    async fn find_ages<T>(&mut self, entries: &mut [Measured<T>], deadline: Instant) {
        let (client, map) = (self.shared.topics.client(), self.shared.ctx.map());
        let mut missing: BTreeSet<(TopicId, MessageId)> =
            entries.iter().flat_map(|one| &one.partitions).filter_map(PartitionLag::oldest).collect();
        // Every topic of an ordering group has the same clock, so one topic per group is enough to read it.
        let clocks: BTreeMap<GroupId, TopicId> =
            missing.iter().map(|(topic, _)| (map.ordering_group(topic.bucket()), *topic)).collect();
        self.commit_times.retain(|message, _| missing.remove(message));

        let queries = Vec::from_iter(
            missing.iter().map(|(topic, id)| TopicQuery { topic_id: topic.0, message_id: id.0 }),
        );
        let described = client.describe(&queries, step_deadline(deadline)).await;
        let times = described.into_iter().map(|found| found.map_or(0, |found| found.commit_time_ms));
        self.commit_times.extend(missing.into_iter().zip(times).filter(|(_, ms)| *ms > 0));

        let until = step_deadline(deadline);
        let now = join_all(clocks.values().map(|topic| client.commit_time(*topic, until))).await;
        let now: BTreeMap<GroupId, Option<u64>> = clocks.into_keys().zip(now).collect();
        for lag in entries.iter_mut().flat_map(|one| &mut one.partitions) {
            if let Some(message) = lag.oldest() {
                lag.age =
                    age(self.commit_times.get(&message).copied(), now[&map.ordering_group(lag.id.bucket())]);
            }
        }
    }
}

fn step_deadline(deadline: Instant) -> Instant {
    deadline.min(Instant::now() + STEP_TIMEOUT)
}
