//! `BackupService`: reads topics for a backup, and restores them (docs/internals/adr/0021-a-backup-is-logical.md).
//!
//! Every call needs the admin permission and is idempotent. The calls look topics up at the voters, because the topic
//! resolver hides a topic until its restore is complete. They count toward no quota.
//!
//! - `save` reads subscriptions, producer state and messages.
//! - `restore` writes them to a new topic.
//! - `record` converts between saved messages and records.

mod record;
mod restore;
mod save;

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::topics::{Reach, TopicClient};
use trunkline_ports::services::BackupService;
use trunkline_ports::{CallContext, Receiver, Responder};
use trunkline_types::{MessageId, TopicId, TopicName};
use trunkline_wire::internal::OrderFindTopicResponse;
use trunkline_wire::v1;

use self::restore::Restorer;
use self::save::Saver;
use crate::calls::access::AccessControl;
use crate::calls::validate;
use crate::error::{PopError, invalid};
use crate::worker::context::WorkerContext;

/// Serves the calls of `BackupService`.
pub(crate) struct BackupServer {
    access: Arc<AccessControl>,
    saver: Saver,
    restorer: Restorer,
}

impl BackupServer {
    pub(crate) fn new(access: &Arc<AccessControl>, peers: &PeerSelector, context: &WorkerContext) -> Self {
        let WorkerContext { ctx, topics, positions, stores, .. } = context.clone();
        Self {
            access: access.clone(),
            saver: Saver { ctx, topics: topics.clone(), positions: positions.clone(), stores },
            restorer: Restorer { peers: peers.clone(), topics, positions },
        }
    }

    /// Checks the caller's permission, and returns the time by which the call must respond.
    fn admit(&self, context: &CallContext) -> Result<Instant, PopError> {
        self.access.check_admin(&context.caller)?;
        Ok(validate::deadline(context))
    }
}

/// A topic as a voter has reported it.
struct FoundTopic {
    name: TopicName,
    id: TopicId,
    topic: v1::Topic,
    earliest_id: MessageId,
    next_id: MessageId,
}

impl FoundTopic {
    /// Looks up the topic with a linearizable read. An ID of 0 in `reference` matches any topic with the name.
    async fn confirmed(
        topics: &TopicClient,
        reference: &v1::TopicReference,
        deadline: Instant,
    ) -> Result<Self, PopError> {
        let name = topic_name(reference)?;
        let found = topics.find_confirmed(&name, deadline).await?;
        Self::new(name, reference.topic_id, found)
    }

    /// Looks up the topic at the nearest voter, whose state may lag. An error is always confirmed.
    async fn nearby(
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
fn with_id(reference: Option<&v1::TopicReference>) -> Result<&v1::TopicReference, PopError> {
    reference
        .filter(|reference| reference.topic_id != 0)
        .ok_or_else(|| invalid("topic.topic_id", "must be set to the ID from GetTopicRange or BeginRestore"))
}

impl BackupService for BackupServer {
    type Error = PopError;

    async fn list_saved_subscriptions(
        &self,
        context: CallContext,
        request: v1::ListSavedSubscriptionsRequest,
    ) -> Result<v1::ListSavedSubscriptionsResponse, PopError> {
        self.saver.subscriptions(request, self.admit(&context)?).await
    }

    async fn list_saved_producers(
        &self,
        context: CallContext,
        request: v1::ListSavedProducersRequest,
    ) -> Result<v1::ListSavedProducersResponse, PopError> {
        self.saver.producers(request, self.admit(&context)?).await
    }

    async fn get_topic_range(
        &self,
        context: CallContext,
        request: v1::GetTopicRangeRequest,
    ) -> Result<v1::GetTopicRangeResponse, PopError> {
        self.saver.range(request, self.admit(&context)?).await
    }

    async fn read_saved_messages(
        &self,
        context: CallContext,
        request: v1::ReadSavedMessagesRequest,
    ) -> Result<v1::ReadSavedMessagesResponse, PopError> {
        self.saver.messages(request, self.admit(&context)?).await
    }

    async fn begin_restore(
        &self,
        context: CallContext,
        request: v1::BeginRestoreRequest,
    ) -> Result<v1::BeginRestoreResponse, PopError> {
        self.restorer.begin(request, self.admit(&context)?).await
    }

    async fn restore_subscription(
        &self,
        context: CallContext,
        request: v1::RestoreSubscriptionRequest,
    ) -> Result<v1::RestoreSubscriptionResponse, PopError> {
        self.restorer.subscription(request, self.admit(&context)?).await
    }

    async fn restore_producers(
        &self,
        context: CallContext,
        request: v1::RestoreProducersRequest,
    ) -> Result<v1::RestoreProducersResponse, PopError> {
        self.restorer.producers(request, self.admit(&context)?).await
    }

    async fn restore_messages(
        &self,
        context: CallContext,
        request: v1::RestoreMessagesRequest,
    ) -> Result<v1::RestoreMessagesResponse, PopError> {
        self.restorer.messages(request, self.admit(&context)?).await
    }

    async fn finish_restore(
        &self,
        context: CallContext,
        request: v1::FinishRestoreRequest,
    ) -> Result<v1::FinishRestoreResponse, PopError> {
        self.restorer.finish(request, self.admit(&context)?).await
    }

    async fn restore_large_message(
        &self,
        context: CallContext,
        requests: Receiver<v1::RestoreLargeMessageRequest>,
        responses: Responder<v1::RestoreLargeMessageResponse>,
    ) -> Result<(), PopError> {
        self.admit(&context)?;
        let next_id = self.restorer.large_message(&context, requests).await?.0;
        let sent = responses.send(&v1::RestoreLargeMessageResponse { next_id }).await;
        sent.map_err(|_| PopError::ClientDisconnected)
    }
}
