//! Looks up the topic that a backup call names.

use tokio::time::Instant;
use trunkline_api::v1;
use trunkline_cluster::topics::{Reach, TopicClient};
use trunkline_types::{MessageId, TopicId, TopicName};
use trunkline_wire::internal::OrderFindTopicResponse;

use crate::error::{PopError, invalid};

/// A topic as a voter has reported it.
pub(super) struct FoundTopic {
    pub(super) name: TopicName,
    pub(super) id: TopicId,
    pub(super) topic: v1::Topic,
    pub(super) earliest_id: MessageId,
    pub(super) next_id: MessageId,
}

impl FoundTopic {
    /// Looks up the topic with a linearizable read. An ID of 0 in `reference` matches any topic with the name.
    pub(super) async fn confirmed(
        topics: &TopicClient,
        reference: &v1::TopicReference,
        deadline: Instant,
    ) -> Result<Self, PopError> {
        let name = topic_name(reference)?;
        let found = topics.find_confirmed(&name, deadline).await?;
        Self::new(name, reference.topic_id, found)
    }

    /// Looks up the topic at the nearest voter, whose state may lag. An error is always confirmed.
    pub(super) async fn nearby(
        topics: &TopicClient,
        reference: &v1::TopicReference,
        deadline: Instant,
    ) -> Result<Self, PopError> {
        let name = topic_name(reference)?;
        let found = topics.find(&name, Reach::Cluster, deadline).await?;
        match Self::new(name, reference.topic_id, found) {
            Ok(topic) => Ok(topic),
            Err(_) => Self::confirmed(topics, reference, deadline).await,
        }
    }

    fn new(name: TopicName, expected_id: u64, found: OrderFindTopicResponse) -> Result<Self, PopError> {
        let Some(topic) = found.topic else { return Err(PopError::NoTopic(name)) };
        if expected_id != 0 && expected_id != topic.topic_id {
            return Err(PopError::TopicRecreated(name, TopicId(expected_id)));
        }
        let (earliest_id, next_id) = (MessageId(found.earliest_id), MessageId(found.next_id));
        Ok(Self { name, id: TopicId(topic.topic_id), topic, earliest_id, next_id })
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
