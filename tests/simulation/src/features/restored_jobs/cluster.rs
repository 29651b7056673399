//! Connects the code of `trunkline backup` to a simulated cluster.

use std::time::Duration;

use bytes::Bytes;
use trunkline_api::Status;
use trunkline_api::v1::{self, backup_service};
use trunkline_backup::Cluster;
use trunkline_types::access::AccessPolicy;
use trunkline_types::{FeatureState, FeatureVersion};

use crate::features::clients::{CALL_TIMEOUT, Clients, not_readable_yet};

/// The mean time that the listing of subscriptions takes, as in a cluster with many topics. Jobs fail meanwhile.
const LISTING_TIME: Duration = Duration::from_secs(4);

/// The part of a cluster that consists of `topics`. They have no large messages, and there is no access policy.
pub(super) struct SimulatedCluster<'a> {
    pub(super) clients: &'a Clients,
    pub(super) topics: [&'static str; 2],
}

impl Cluster for SimulatedCluster<'_> {
    async fn cluster_id(&self) -> Result<u64, Status> {
        Ok(self.clients.range(self.topics[0]).await?.cluster_id)
    }

    async fn features(&self) -> Result<FeatureState, Status> {
        Ok(FeatureState::finalized(FeatureVersion::LATEST))
    }

    async fn list_topics(&self) -> Result<Vec<v1::Topic>, Status> {
        let mut topics = Vec::new();
        for name in self.topics {
            topics.extend(self.clients.range(name).await?.topic);
        }
        Ok(topics)
    }

    async fn delete_topic(&self, name: &str) -> Result<(), Status> {
        Err(Status::internal(format!("the backup of topic {name} is damaged")))
    }

    async fn policy(&self) -> Result<AccessPolicy, Status> {
        Ok(AccessPolicy::default())
    }

    async fn add_policy(&self, _: &AccessPolicy) -> Result<(), Status> {
        Err(Status::internal("the restore of one topic has changed the access policy"))
    }

    async fn fetch(&self, _: &v1::TopicReference, id: u64, _: bool) -> Result<Vec<u8>, Status> {
        Err(Status::internal(format!("message {id} was saved with a large payload")))
    }

    async fn restore_large_message(
        &self,
        _: v1::TopicReference,
        _: v1::SavedMessage,
        _: Option<v1::GapPosition>,
        _: Bytes,
    ) -> Result<u64, Status> {
        Err(Status::internal("a message was restored with a large payload"))
    }

    async fn list_saved_subscriptions(
        &self,
        request: v1::ListSavedSubscriptionsRequest,
    ) -> Result<v1::ListSavedSubscriptionsResponse, Status> {
        self.clients.pause(LISTING_TIME).await;
        self.clients.call(backup_service::LIST_SAVED_SUBSCRIPTIONS, &request).await
    }

    /// Retries an empty page, because a fault can last longer than a backup waits for a message.
    async fn read_saved_messages(
        &self,
        request: v1::ReadSavedMessagesRequest,
    ) -> Result<v1::ReadSavedMessagesResponse, Status> {
        let page = self.clients.retry(async |client| {
            let page =
                client.call_with_timeout(CALL_TIMEOUT, backup_service::READ_SAVED_MESSAGES, &request).await?;
            if page.messages.is_empty() && !request.waiting { Err(not_readable_yet()) } else { Ok(page) }
        });
        page.await
    }

    async fn list_saved_offsets(
        &self,
        request: v1::ListSavedOffsetsRequest,
    ) -> Result<v1::ListSavedOffsetsResponse, Status> {
        self.clients.call(backup_service::LIST_SAVED_OFFSETS, &request).await
    }

    async fn list_saved_producers(
        &self,
        request: v1::ListSavedProducersRequest,
    ) -> Result<v1::ListSavedProducersResponse, Status> {
        self.clients.call(backup_service::LIST_SAVED_PRODUCERS, &request).await
    }

    async fn get_topic_range(
        &self,
        request: v1::GetTopicRangeRequest,
    ) -> Result<v1::GetTopicRangeResponse, Status> {
        self.clients.call(backup_service::GET_TOPIC_RANGE, &request).await
    }

    async fn begin_restore(
        &self,
        request: v1::BeginRestoreRequest,
    ) -> Result<v1::BeginRestoreResponse, Status> {
        self.clients.call(backup_service::BEGIN_RESTORE, &request).await
    }

    async fn restore_subscription(
        &self,
        request: v1::RestoreSubscriptionRequest,
    ) -> Result<v1::RestoreSubscriptionResponse, Status> {
        self.clients.call(backup_service::RESTORE_SUBSCRIPTION, &request).await
    }

    async fn restore_offsets(
        &self,
        request: v1::RestoreOffsetsRequest,
    ) -> Result<v1::RestoreOffsetsResponse, Status> {
        self.clients.call(backup_service::RESTORE_OFFSETS, &request).await
    }

    async fn restore_producers(
        &self,
        request: v1::RestoreProducersRequest,
    ) -> Result<v1::RestoreProducersResponse, Status> {
        self.clients.call(backup_service::RESTORE_PRODUCERS, &request).await
    }

    async fn restore_messages(
        &self,
        request: v1::RestoreMessagesRequest,
    ) -> Result<v1::RestoreMessagesResponse, Status> {
        self.clients.call(backup_service::RESTORE_MESSAGES, &request).await
    }

    async fn finish_restore(
        &self,
        request: v1::FinishRestoreRequest,
    ) -> Result<v1::FinishRestoreResponse, Status> {
        self.clients.call(backup_service::FINISH_RESTORE, &request).await
    }
}
