//! Resolves the topics of offsets. No lookup creates a topic. Only a linearizable read proves that a topic or a partition
//! is absent, and a lookup that fails makes the call fail.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use trunkline_api::status;
use trunkline_api::v1::{CommittedOffset, GroupError};
use trunkline_cluster::topics::TopicResolver;
use trunkline_rpc::Caller;
use trunkline_types::{PartitionCount, TopicId, TopicName};

use crate::error::PopError;
use crate::shared::Shared;
use crate::shared::partitions::{CONCURRENCY_MAX, try_all};

/// An offset, and the ID of its topic.
pub(super) type TopicOffset = (TopicId, CommittedOffset);

/// Returns the topic ID of each of `offsets`, or the reason why `caller` cannot change it.
pub(super) async fn resolve(
    Shared { topics, access, .. }: &Shared,
    caller: &Caller,
    offsets: &[CommittedOffset],
    deadline: Instant,
) -> Result<Vec<Result<TopicId, GroupError>>, PopError> {
    let mut highest = BTreeMap::<&str, u32>::new();
    for offset in offsets {
        let partition = highest.entry(offset.topic.as_str()).or_default();
        *partition = offset.partition.max(*partition);
    }
    highest.retain(|name, _| access.allows_offsets(caller, name));
    let mut lookups = Vec::new();
    for (&name, &partition) in &highest {
        lookups.push(find(topics, name, partition, deadline));
    }
    let found = try_all(lookups).await?;
    let found: BTreeMap<&str, _> = highest.into_keys().zip(found).collect();
    let resolved = offsets.iter().map(|offset| match found.get(offset.topic.as_str()) {
        None => Err(GroupError::TopicAuthorizationFailed),
        Some(&Some((id, count))) if offset.partition < count.get() => Ok(id),
        Some(_) => Err(GroupError::UnknownTopicOrPartition),
    });
    Ok(resolved.collect())
}

/// Checks the `resolved` topic IDs of `offsets` with linearizable reads, so that [`resolve`] no longer returns a deleted one.
/// It makes only one round of reads, to limit the delay. For further topics, that gives the change feed time to catch up.
pub(super) async fn confirm(
    topics: &TopicResolver,
    resolved: &[Result<TopicId, GroupError>],
    offsets: &[CommittedOffset],
    deadline: Instant,
) -> Result<(), PopError> {
    let (mut seen, mut checks) = (BTreeSet::new(), Vec::new());
    for (result, offset) in resolved.iter().zip(offsets) {
        if let Ok(id) = *result
            && seen.insert(id)
            && let Ok(name) = TopicName::new(offset.topic.as_str())
        {
            checks.push(async move {
                if topics.confirm(&name, deadline).await? != Some(id) {
                    topics.mark_deleted(&name, id);
                }
                Ok::<(), PopError>(())
            });
        }
    }
    checks.truncate(CONCURRENCY_MAX);
    try_all(checks).await.map(drop)
}

/// Looks up a topic. The read is linearizable unless this server is current and knows `partition`.
async fn find(
    topics: &TopicResolver,
    name: &str,
    partition: u32,
    deadline: Instant,
) -> Result<Option<(TopicId, PartitionCount)>, PopError> {
    let Ok(name) = TopicName::new(name) else { return Ok(None) };
    let Some(id) = topics.resolve(&name, deadline).await? else { return Ok(None) };
    if let Some(count) = topics.partition_count(&name, id, deadline).await?
        && partition < count.get()
        && topics.client().is_current(&name)
    {
        return Ok(Some((id, count)));
    }
    match topics.client().find_confirmed(&name, deadline).await?.topic {
        Some(topic) if topic.is_restoring() => Err(status::topic_restoring(name.as_str()).into()),
        found => Ok(found.map(|topic| (TopicId(topic.topic_id), topic.partition_count()))),
    }
}

/// Fails if one of the topics is being restored, because its offsets may still be missing.
pub(super) async fn reject_restoring(
    topics: &TopicResolver,
    names: &BTreeSet<String>,
    deadline: Instant,
) -> Result<(), PopError> {
    let names = Vec::from_iter(names.iter().filter_map(|name| TopicName::new(name.as_str()).ok()));
    for round in names.chunks(CONCURRENCY_MAX) {
        let mut lookups = Vec::new();
        for name in round {
            lookups.push(topics.resolve(name, deadline));
        }
        try_all(lookups).await?;
    }
    Ok(())
}

/// Removes the offsets of deleted topics, which a position group keeps for a while.
pub(super) async fn remove_deleted(
    topics: &TopicResolver,
    offsets: &mut Vec<TopicOffset>,
    deadline: Instant,
) -> Result<(), PopError> {
    let mut stored = BTreeMap::<String, BTreeSet<TopicId>>::new();
    for (id, offset) in offsets.iter() {
        stored.entry(offset.topic.clone()).or_default().insert(*id);
    }
    let mut lookups = Vec::new();
    for (name, ids) in stored {
        lookups.push(current_id(topics, name, ids, deadline));
    }
    let current: BTreeSet<TopicId> = try_all(lookups).await?.into_iter().flatten().collect();
    offsets.retain(|(id, _)| current.contains(id));
    Ok(())
}

/// Returns the ID of the topic `name`. The read is linearizable unless this server is current and knows the only one of the `stored` IDs.
async fn current_id(
    topics: &TopicResolver,
    name: String,
    stored: BTreeSet<TopicId>,
    deadline: Instant,
) -> Result<Option<TopicId>, PopError> {
    let name = TopicName::new(name).map_err(|_| PopError::MalformedResponse("topic"))?;
    match topics.resolve(&name, deadline).await? {
        Some(id) if stored != BTreeSet::from([id]) || !topics.client().is_current(&name) => {
            Ok(topics.confirm(&name, deadline).await?)
        }
        found => Ok(found),
    }
}
