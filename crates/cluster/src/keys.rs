//! Finds the partitions of a compacted topic in which keys have values. A key can be in several, because producers hash
//! differently, and because partitions are added.

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::{reason, unavailable};
use trunkline_types::{Partition, PartitionCount, TopicId};
use trunkline_wire::internal::{
    FindKeyRequest, FoundKey, KeyPartition, OrderFindTopicRequest, order_service, store_service,
};

use crate::peers::PeerSelector;

/// The maximum number of keys in one call to a store.
pub const KEYS_PER_CALL_MAX: usize = 256;
/// The maximum number of concurrent calls of one search.
const CALLS_MAX: usize = 16;

/// A search in all partitions of one topic.
#[derive(Debug)]
pub struct ValueSearch<'a> {
    peers: &'a PeerSelector,
    partitions: Vec<KeyPartition>,
}

impl<'a> ValueSearch<'a> {
    /// Returns a search that reflects the messages that the nearest stores have.
    pub fn local(peers: &'a PeerSelector, topic: TopicId, count: PartitionCount) -> Self {
        Self::new(peers, topic, count.partitions().map(|_| 0))
    }

    /// Returns a search that reflects every message that has an ID now. `partition` is any partition of the topic.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the topic's ordering group has no quorum, or if the topic is being restored.
    pub async fn confirmed(
        peers: &'a PeerSelector,
        partition: TopicId,
        deadline: Instant,
    ) -> Result<Self, Status> {
        let topic = peers.ctx().map().partition_layout().topic_of(partition);
        let group = peers.ctx().map().ordering_group(topic.bucket());
        let request = OrderFindTopicRequest {
            envelope: Some(peers.ctx().envelope()),
            topic_id: topic.0,
            confirmed: true,
            with_partitions: true,
            ..OrderFindTopicRequest::default()
        };
        let found = peers.call_voters(group, order_service::FIND_TOPIC, &request, deadline).await?;
        if found.topic.is_some_and(|topic| topic.is_restoring()) {
            return Err(unavailable(reason::STALE, "the topic is being restored; retry later"));
        }
        Ok(Self::new(peers, topic, found.partitions.iter().map(|range| range.next_id)))
    }

    fn new(peers: &'a PeerSelector, topic: TopicId, next_ids: impl Iterator<Item = u64>) -> Self {
        let layout = peers.ctx().map().partition_layout();
        let written = PartitionCount::MAX.partitions().zip(next_ids).filter(|(_, next_id)| *next_id != 1);
        let wanted = |(partition, at_least)| KeyPartition {
            topic_id: layout.partition_id(topic, partition).0,
            at_least,
        };
        Self { peers, partitions: written.map(wanted).collect() }
    }

    /// Returns the index of each of `keys` with each partition in which its newest message is a value, in ascending order.
    /// A message whose TTL has ended by `commit_time_ms` is no value.
    ///
    /// # Errors
    /// `UNAVAILABLE` if no replica could search one of the partitions.
    pub async fn find(
        &self,
        keys: &[Bytes],
        commit_time_ms: u64,
        deadline: Instant,
    ) -> Result<Vec<(usize, Partition)>, Status> {
        let mut found = Vec::new();
        for (number, keys) in keys.chunks(KEYS_PER_CALL_MAX).enumerate() {
            let mut calls = stream::iter(0..self.partitions.len())
                .map(|index| self.find_in(self.partitions[index], keys, commit_time_ms, deadline))
                .buffer_unordered(CALLS_MAX);
            while let Some(result) = calls.next().await {
                let (partition, indexes) = result?;
                let indexes =
                    indexes.into_iter().map(|index| index as usize).filter(|index| *index < keys.len());
                found.extend(indexes.map(|index| (number * KEYS_PER_CALL_MAX + index, partition)));
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    async fn find_in(
        &self,
        wanted: KeyPartition,
        keys: &[Bytes],
        commit_time_ms: u64,
        deadline: Instant,
    ) -> Result<(Partition, Vec<u32>), Status> {
        let request = FindKeyRequest { keys: keys.to_vec(), commit_time_ms, ..FindKeyRequest::default() };
        let found = self.call(wanted, request, deadline).await?;
        Ok((TopicId(wanted.topic_id).partition(), found.with_values))
    }

    /// Returns the push time of the newest message of `key` in `partition`, in Unix milliseconds.
    ///
    /// # Errors
    /// As for [`Self::find`].
    pub async fn push_time_ms(
        &self,
        key: &Bytes,
        partition: Partition,
        deadline: Instant,
    ) -> Result<Option<u64>, Status> {
        let Some(wanted) = self.wanted(partition) else { return Ok(None) };
        let request = FindKeyRequest { key: key.clone(), ..FindKeyRequest::default() };
        let read = self.call(wanted, request, deadline).await?.read.unwrap_or_default();
        let Some(batch) = read.batches.first() else { return Ok(None) };
        Ok(batch.messages()?.first().map(|message| message.properties.push_time_ms))
    }

    /// Returns the first ID of `partition` below `trim_below` whose message hides an older value in another partition.
    ///
    /// # Errors
    /// As for [`Self::find`].
    pub async fn first_hiding(
        &self,
        partition: Partition,
        trim_below: u64,
        deadline: Instant,
    ) -> Result<Option<u64>, Status> {
        let Some(wanted) = self.wanted(partition) else { return Ok(None) };
        let request = FindKeyRequest { trim_below, ..FindKeyRequest::default() };
        Ok(Some(self.call(wanted, request, deadline).await?.message_id).filter(|id| *id > 0))
    }

    fn wanted(&self, partition: Partition) -> Option<KeyPartition> {
        self.partitions.iter().copied().find(|wanted| TopicId(wanted.topic_id).partition() == partition)
    }

    /// Sends `request` to the replicas of one partition in turn. [`PeerSelector::call`] limits the repetitions of slow calls.
    async fn call(
        &self,
        wanted: KeyPartition,
        request: FindKeyRequest,
        deadline: Instant,
    ) -> Result<FoundKey, Status> {
        let (ctx, topic) = (self.peers.ctx(), TopicId(wanted.topic_id));
        let request = FindKeyRequest { envelope: Some(ctx.envelope()), partitions: vec![wanted], ..request };
        let stores = self.peers.stores(topic.bucket());
        // The check of a trim reads messages, which can take long. A replica that is called alone has the whole deadline.
        let per_call = if request.trim_below > 0 { 1 } else { usize::MAX };
        for stores in stores.chunks(per_call) {
            if Instant::now() < deadline
                && let Ok(mut response) =
                    self.peers.call(stores, store_service::FIND_KEY, &request, deadline).await
                && let Some(found) = response.results.pop()
            {
                return Ok(found);
            }
        }
        let problem = format!(
            "no replica has searched the keys of partition {} in time; retry",
            topic.partition().get()
        );
        Err(unavailable(reason::UNREACHABLE, problem))
    }
}
