//! The GetKey call, and the check whether a topic is compacted.

use std::sync::Arc;

use futures::future::join;
use tokio::time::Instant;
use trunkline_api::convert::timestamp::to_ms;
use trunkline_api::tombstones::AgeLimit;
use trunkline_api::{partitions, v1};
use trunkline_cluster::topics::TopicResolver;
use trunkline_delivery::dispatcher::Payload as _;
use trunkline_rpc::Caller;
use trunkline_types::limits::RECORD_BYTES_MAX;
use trunkline_types::{Partition, PartitionCount, TopicId, TopicName};
use trunkline_wire::internal::{KeyPartition, OrderFindTopicResponse};

use super::reading::ReadHandler;
use crate::error::PopError;
use crate::shared::calls::access::received_amount;
use crate::shared::calls::validate;
use crate::shared::stores::sizes::message_sizes;

/// Fails with [`PopError::Compacted`] if this datacenter knows `name` as a compacted topic. Normally uses the cache.
pub(crate) async fn reject_compacted(
    topics: &Arc<TopicResolver>,
    name: &TopicName,
    caller: &Caller,
    deadline: Instant,
) -> Result<(), PopError> {
    if topics.cached(name).await.is_none()
        && Box::pin(topics.find_unconfirmed(name, deadline)).await.is_none()
    {
        return Ok(());
    }
    match Box::pin(topics.for_push(name, caller, true, deadline)).await {
        Ok(topic) if topic.is_compacted => Err(PopError::Compacted(name.clone())),
        Ok(_) => Ok(()),
        Err(_) => Err(PopError::Stale("topics")),
    }
}

impl ReadHandler {
    /// Validates, authorizes and serves a GetKey. It counts toward the rate quota as one message, even if it finds none.
    pub(crate) async fn get_key(
        &self,

        caller: &Caller,
        request: &v1::GetKeyRequest,
        deadline: Instant,
    ) -> Result<v1::GetKeyResponse, PopError> {
        let name = validate::topic(&request.topic)?;
        validate::at_most("key", request.key.len(), RECORD_BYTES_MAX, "bytes")?;
        let access = &self.shared.access;
        let get = async {
            access.check_rate(caller)?;
            self.current_value(&name, caller, request, deadline).await
        };
        let message = access.while_consuming(caller, &name, get).await?;
        let bytes: u64 = message.iter().flat_map(message_sizes).sum();
        access.charge(caller, [bytes.max(request.key.len() as u64)]);
        access.record_read(caller, &name, message.iter().map(received_amount));
        Ok(v1::GetKeyResponse { message })
    }

    /// Asks the stores and a voter at the same time, and the stores again if they were behind that voter.
    async fn current_value(
        &self,
        name: &TopicName,
        caller: &Caller,
        request: &v1::GetKeyRequest,
        deadline: Instant,
    ) -> Result<Option<v1::ReceivedMessage>, PopError> {
        let client = self.shared.topics.client();
        if !request.consistent && client.is_cut_off(name) {
            return Err(PopError::CutOff);
        }
        let mut topic = self.find_topic(name, 0, deadline).await?;
        if request.partition.is_some() {
            self.shared.topics.partition_id(name, topic, "partition", request.partition, deadline).await?;
        }
        let cached = Box::pin(self.shared.topics.for_push(name, caller, true, deadline)).await.ok();
        let guessed = match cached.filter(|cached| cached.is_compacted) {
            Some(cached) => self.searched(cached.id, cached.partitions, request.partition, |_| 0)?,
            None => Vec::new(),
        };
        let first = self.shared.stores.find_key(&request.key, &guessed, deadline);
        let (first, found) =
            join(first, client.find_with_partitions(name, request.consistent, deadline)).await;

        let OrderFindTopicResponse { topic: found, partitions: ranges, commit_time_ms, .. } = found?;
        if found.as_ref().is_none_or(|found| found.topic_id != topic.0) {
            self.shared.topics.evict(name);
        }
        let found = found.ok_or_else(|| PopError::NoTopic(name.clone()))?;
        if found.is_restoring() {
            return Err(trunkline_api::status::topic_restoring(name.as_str()).into());
        }
        if !found.options.as_ref().is_some_and(v1::TopicOptions::is_compacted) {
            return Err(PopError::NotCompacted(name.clone()));
        }
        topic = TopicId(found.topic_id);
        let count = u32::try_from(ranges.len()).ok().and_then(PartitionCount::new);
        let count = count.ok_or(PopError::MalformedResponse("partitions"))?;
        let wanted =
            self.searched(topic, count, request.partition, |partition| ranges[partition.index()].next_id)?;
        let lookup = match first {
            Ok(first) if first.covers(&wanted) => first,
            Ok(_) | Err(_) => self.shared.stores.find_key(&request.key, &wanted, deadline).await?,
        };

        let now_ms = client.earliest_commit_time(topic).unwrap_or(commit_time_ms);
        let live = lookup
            .into_newest()
            .filter(|newest| newest.expire_time_ms().is_none_or(|end_ms| now_ms < end_ms));
        let limit = AgeLimit::new(&found.options.unwrap_or_default());
        Ok(live.map(|live| live.received()).filter(|one| {
            let push_ms = one.push_time.as_ref().and_then(to_ms).unwrap_or(now_ms);
            one.message.as_ref().is_some_and(|message| !message.null_payload)
                && now_ms < limit.end_ms(one.partition, one.message_id, push_ms)
        }))
    }

    /// Returns the partition `number` of `topic`, or all `count`. The search must reflect the IDs below `next_id`.
    fn searched(
        &self,
        topic: TopicId,
        count: PartitionCount,
        number: Option<u32>,
        next_id: impl Fn(Partition) -> u64,
    ) -> Result<Vec<KeyPartition>, PopError> {
        let layout = self.shared.topics.client().layout();
        let wanted = |partition: Partition| KeyPartition {
            topic_id: layout.partition_id(topic, partition).0,
            at_least: next_id(partition),
        };
        if number.is_some() {
            return Ok(vec![wanted(partitions::named("partition", number, count)?)]);
        }
        Ok(count.partitions().map(wanted).collect())
    }
}
