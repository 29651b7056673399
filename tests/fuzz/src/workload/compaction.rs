//! The calls on a compacted topic.

use trunkline_api::Status;
use trunkline_api::v1::{self, pop_service, push_service, topic_service};
use trunkline_testkit::{Client, eventually};

use super::{TIMEOUT, seconds};

/// Leaves a topic that has been compacted, with a gap and a tombstone.
pub(super) async fn use_compaction(near: &Client, far: &Client) -> Result<(), Status> {
    let topic = "compacted";
    let options =
        message!(TopicOptions { cleanup_policy: v1::CleanupPolicy::Compact, compaction_lag_max: seconds(1) });
    near.call(topic_service::CREATE_TOPIC, &message!(CreateTopicRequest { topic: topic, options: options }))
        .await?;
    let messages = [
        message!(Message { key: "kept", payload: "value" }),
        message!(Message { key: "deleted", payload: "value" }),
        message!(Message { key: "deleted", null_payload: true }),
    ];
    near.call(push_service::PUSH, &message!(PushRequest { topic: topic, messages: messages })).await?;
    let read = message!(ReadRequest { topic: topic, from: 1_u64, accept_batches: true, accept_gaps: true });
    let compacted =
        async || near.call(pop_service::READ, &read).await.ok().filter(|page| page.compacted_below > 0);
    eventually(TIMEOUT, "a compaction", compacted).await;
    let get = message!(GetKeyRequest { topic: topic, key: "kept", consistent: true });
    far.call(pop_service::GET_KEY, &get).await.map(drop)
}
