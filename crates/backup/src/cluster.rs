//! The calls that backups make to a cluster.

use bytes::Bytes;
use trunkline_api::{Status, v1};
use trunkline_types::FeatureState;
use trunkline_types::access::AccessPolicy;

/// A client of one cluster, with the `admin` permission.
///
/// Every method retries transient errors by itself. An error that it returns ends the operation.
#[expect(async_fn_in_trait, reason = "an operation runs on one task, so its futures need not be `Send`")]
pub trait Cluster {
    /// Returns the ID of the cluster.
    async fn cluster_id(&self) -> Result<u64, Status>;

    /// Returns the feature versions of the cluster.
    async fn features(&self) -> Result<FeatureState, Status>;

    /// Returns all topics, including those whose restore is incomplete. No topic that was created before the call may
    /// be missing.
    async fn list_topics(&self) -> Result<Vec<v1::Topic>, Status>;

    /// Deletes a topic, if it exists.
    async fn delete_topic(&self, name: &str) -> Result<(), Status>;

    /// Returns the current access policy, from a linearizable read.
    async fn policy(&self) -> Result<AccessPolicy, Status>;

    /// Adds the revocations and grants of `policy`, and sets its quotas. Removes nothing.
    async fn add_policy(&self, policy: &AccessPolicy) -> Result<(), Status>;

    /// Returns the whole payload of a large message. Fails with `DATA_LOSS` if no intact copy exists. `waiting` is
    /// as in `FetchRequest`.
    async fn fetch(
        &self,
        topic: &v1::TopicReference,
        message_id: u64,
        waiting: bool,
    ) -> Result<Vec<u8>, Status>;

    /// Calls `BackupService.RestoreLargeMessage` with the chunks of `payload`, and returns its `next_id`.
    async fn restore_large_message(
        &self,
        topic: v1::TopicReference,
        message: v1::SavedMessage,
        gap_position: Option<v1::GapPosition>,
        payload: Bytes,
    ) -> Result<u64, Status>;

    /// Calls `BackupService.ListSavedSubscriptions`.
    async fn list_saved_subscriptions(
        &self,
        request: v1::ListSavedSubscriptionsRequest,
    ) -> Result<v1::ListSavedSubscriptionsResponse, Status>;

    /// Calls `BackupService.ListSavedOffsets`.
    async fn list_saved_offsets(
        &self,
        request: v1::ListSavedOffsetsRequest,
    ) -> Result<v1::ListSavedOffsetsResponse, Status>;

    /// Calls `BackupService.ListSavedProducers`.
    async fn list_saved_producers(
        &self,
        request: v1::ListSavedProducersRequest,
    ) -> Result<v1::ListSavedProducersResponse, Status>;

    /// Calls `BackupService.GetTopicRange`.
    async fn get_topic_range(
        &self,
        request: v1::GetTopicRangeRequest,
    ) -> Result<v1::GetTopicRangeResponse, Status>;

    /// Calls `BackupService.ReadSavedMessages`.
    async fn read_saved_messages(
        &self,
        request: v1::ReadSavedMessagesRequest,
    ) -> Result<v1::ReadSavedMessagesResponse, Status>;

    /// Calls `BackupService.BeginRestore`.
    async fn begin_restore(
        &self,
        request: v1::BeginRestoreRequest,
    ) -> Result<v1::BeginRestoreResponse, Status>;

    /// Calls `BackupService.RestoreSubscription`.
    async fn restore_subscription(
        &self,
        request: v1::RestoreSubscriptionRequest,
    ) -> Result<v1::RestoreSubscriptionResponse, Status>;

    /// Calls `BackupService.RestoreOffsets`.
    async fn restore_offsets(
        &self,
        request: v1::RestoreOffsetsRequest,
    ) -> Result<v1::RestoreOffsetsResponse, Status>;

    /// Calls `BackupService.RestoreProducers`.
    async fn restore_producers(
        &self,
        request: v1::RestoreProducersRequest,
    ) -> Result<v1::RestoreProducersResponse, Status>;

    /// Calls `BackupService.RestoreMessages`.
    async fn restore_messages(
        &self,
        request: v1::RestoreMessagesRequest,
    ) -> Result<v1::RestoreMessagesResponse, Status>;

    /// Calls `BackupService.FinishRestore`.
    async fn finish_restore(
        &self,
        request: v1::FinishRestoreRequest,
    ) -> Result<v1::FinishRestoreResponse, Status>;
}
