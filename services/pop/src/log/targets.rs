//! Resolves the partitions that a request names, with one lookup per topic.

use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_api::{Code, Status, partitions, status};
use trunkline_frontend::topics::TopicResolver;
use trunkline_types::{PartitionCount, TopicId, TopicName};
use trunkline_wire::internal::PartitionRange;

use crate::error::{AccessError, PopError};
use crate::partitions::CONCURRENCY_MAX;

/// Checks the caller's permission on a topic.
type Check<'a> = dyn Fn(&TopicName) -> Result<(), AccessError> + Sync + 'a;

/// Charges the caller for a lookup that this datacenter cannot answer alone.
type Charge<'a> = dyn Fn() + Sync + 'a;

/// A partition that exists.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) name: TopicName,
    pub(super) topic: TopicId,
    /// The topic ID of the partition.
    pub(super) partition: TopicId,
}

/// Resolves each pair of a topic's name and a partition's number. `check` runs before a topic is looked up.
pub(super) async fn resolve(
    topics: &TopicResolver,
    named: &[(&str, u32)],
    check: &Check<'_>,
    charge: &Charge<'_>,
    deadline: Instant,
) -> Vec<Result<Target, Status>> {
    let mut highest = BTreeMap::<&str, u32>::new();
    for &(name, number) in named {
        highest.entry(name).and_modify(|highest| *highest = number.max(*highest)).or_insert(number);
    }
    let (highest, mut found) = (Vec::from_iter(highest), BTreeMap::new());
    for round in highest.chunks(CONCURRENCY_MAX) {
        let mut lookups = Vec::new();
        for &(name, number) in round {
            lookups.push(find(topics, name, number, check, charge, deadline));
        }
        let results = join_all(lookups).await;
        found.extend(round.iter().map(|&(name, _)| name).zip(results));
    }
    let layout = topics.client().layout();
    let target = |&(name, number): &(&str, u32)| -> Result<Target, Status> {
        let (name, topic, count) = found[name].clone()?;
        let partition = layout.partition_id(topic, partitions::named("partition", Some(number), count)?);
        Ok(Target { name, topic, partition })
    };
    named.iter().map(target).collect()
}

/// If the resulting count does not include the partition `highest`, the ordering group has confirmed that.
async fn find(
    topics: &TopicResolver,
    name: &str,
    highest: u32,
    check: &Check<'_>,
    charge: &Charge<'_>,
    deadline: Instant,
) -> Result<(TopicName, TopicId, PartitionCount), Status> {
    let name = TopicName::new(name).map_err(|problem| status::not_found(format!("topic {problem}")))?;
    check(&name).map_err(PopError::from)?;
    let missing = || PopError::NoTopic(name.clone());
    let mut topic = topics.cached(&name).await;
    if topic.is_none() {
        topic = topics.find_unconfirmed(&name, deadline).await;
    }
    if topic.is_none() {
        charge();
        topic = topics.confirm(&name, deadline).await?;
    }
    let topic = topic.ok_or_else(missing)?;
    let count = topics.partition_count(&name, topic, deadline).await?.ok_or_else(missing)?;
    if highest < count.get() {
        return Ok((name, topic, count));
    }
    charge();
    if let Err(error) = topics.partition_id(&name, topic, "partition", Some(highest), deadline).await
        && error.code() != Code::FailedPrecondition
    {
        return Err(error);
    }
    let count = topics.partition_count(&name, topic, deadline).await?.ok_or_else(missing)?;
    Ok((name, topic, count))
}

/// The IDs that the ordering groups have assigned in the partitions of some topics.
pub(super) struct Ranges(BTreeMap<TopicId, Result<Vec<PartitionRange>, Status>>);

impl Ranges {
    /// Looks up the topics of `targets`. The reads are linearizable if `confirmed` is set.
    pub(super) async fn find(
        topics: &TopicResolver,
        targets: Vec<&Target>,
        confirmed: bool,
        deadline: Instant,
    ) -> Self {
        let names = BTreeMap::from_iter(targets.into_iter().map(|target| (target.topic, &target.name)));
        let (names, mut ranges) = (Vec::from_iter(names), BTreeMap::new());
        for round in names.chunks(CONCURRENCY_MAX) {
            let mut lookups = Vec::new();
            for &(topic, _) in round {
                lookups.push(topics.client().partition_ranges(topic, confirmed, deadline));
            }
            let results = join_all(lookups).await;
            for (&(topic, name), found) in round.iter().zip(results) {
                let deleted = || {
                    topics.evict(name);
                    PopError::NoTopic(name.clone()).to_status()
                };
                ranges.insert(topic, found.and_then(|found| found.ok_or_else(deleted)));
            }
        }
        Self(ranges)
    }

    /// Returns the range of one of the targets.
    pub(super) fn of(&self, target: &Target) -> Result<PartitionRange, Status> {
        let ranges = self.0[&target.topic].as_ref().map_err(Status::clone)?;
        let range = ranges.get(target.partition.partition().index()).ok_or(PopError::Stale("partitions"))?;
        Ok(PartitionRange { earliest_id: range.earliest_id.max(1), next_id: range.next_id.max(1), ..*range })
    }
}
