//! Looks up the topic that a backup call names.

use tokio::time::Instant;
use trunkline_api::{partitions, v1};
use trunkline_cluster::topics::TopicClient;
use trunkline_types::compaction::Compaction;
use trunkline_types::{MessageId, TopicId, TopicName};
use trunkline_wire::internal::OrderFindTopicResponse;

use crate::error::{PopError, invalid};

/// A topic as a voter has reported it, with the partition that the call names.
pub(super) struct FoundTopic {
    pub(super) name: TopicName,
    pub(super) id: TopicId,
    pub(super) topic: v1::Topic,
    /// The topic ID of the partition.
    pub(super) partition_id: TopicId,
    /// The partition's lowest ID that has not expired.
    pub(super) earliest_id: MessageId,
    /// The partition's next ID.
    pub(super) next_id: MessageId,
    /// The partition's latest compaction.
    pub(super) compaction: Option<Compaction>,
}

impl FoundTopic {
    /// Looks up the topic with a linearizable read. An ID of 0 in `reference` matches any topic with the name.
    pub(super) async fn confirmed(
        topics: &TopicClient,
        reference: &v1::TopicReference,
        deadline: Instant,
    ) -> Result<Self, PopError> {
        let name = topic_name(reference)?;
        let found = topics.find_with_partitions(&name, true, deadline).await?;
        Self::new(topics, name, reference, found)
    }

    /// Looks up the topic at the nearest voter, whose state may lag. An error is always confirmed.
    pub(super) async fn nearby(
        topics: &TopicClient,
        reference: &v1::TopicReference,
        deadline: Instant,
    ) -> Result<Self, PopError> {
        let name = topic_name(reference)?;
        let found = topics.find_with_partitions(&name, false, deadline).await?;
        match Self::new(topics, name, reference, found) {
            Ok(topic) => Ok(topic),
            Err(_) => Self::confirmed(topics, reference, deadline).await,
        }
    }

    fn new(
        topics: &TopicClient,
        name: TopicName,
        reference: &v1::TopicReference,
        found: OrderFindTopicResponse,
    ) -> Result<Self, PopError> {
        let Some(topic) = found.topic else { return Err(PopError::NoTopic(name)) };
        if reference.topic_id != 0 && reference.topic_id != topic.topic_id {
            return Err(PopError::TopicRecreated(name, TopicId(reference.topic_id)));
        }
        let partition =
            partitions::named("topic.partition", Some(reference.partition), topic.partition_count())?;
        let range =
            found.partitions.get(partition.index()).ok_or(PopError::MalformedResponse("partitions"))?;
        let (earliest_id, next_id) = (MessageId(range.earliest_id), MessageId(range.next_id));
        let compaction = range.compaction.map(Compaction::try_from).transpose();
        let compaction = compaction.map_err(|_| PopError::MalformedResponse("compaction"))?;
        let id = TopicId(topic.topic_id);
        Ok(Self {
            name,
            id,
            topic,
            partition_id: topics.layout().partition_id(id, partition),
            earliest_id,
            next_id,
            compaction,
        })
    }
}

fn topic_name(reference: &v1::TopicReference) -> Result<TopicName, PopError> {
    TopicName::new(reference.name.as_str()).map_err(|problem| invalid("topic.name", problem.to_string()))
}

/// Returns the `topic` field of a request that must name the topic's ID.
pub(super) fn with_id(reference: Option<&v1::TopicReference>) -> Result<&v1::TopicReference, PopError> {
    reference
        .filter(|reference| reference.topic_id != 0)
        .ok_or_else(|| invalid("topic.topic_id", "must be set to the ID from GetTopicRange or BeginRestore"))
}
