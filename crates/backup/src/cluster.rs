//! The calls that backups make to a cluster.

use bytes::Bytes;
use trunkline_api::method::Unary;
use trunkline_api::{Message, Status, v1};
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

    /// Calls a unary method of `BackupService`.
    async fn call<Q: Message + 'static, A: Message + Default + 'static>(
        &self,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status>;
}
