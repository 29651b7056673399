//! Appends numbered copies of stored messages through this store's own primary, for `delay` and `compaction`.
//!
//! The ordering group gives an ID only to the copy with the next number, so any replica may write the copies. Large messages
//! have their own origin log, so they keep their place only if the caller has nothing else in flight.

use std::ops::Range;

use futures::StreamExt as _;
use thiserror::Error;
use tokio::time::{Instant, timeout_at};
use trunkline_api::v1::AckLevel;
use trunkline_api::{Status, status};
use trunkline_placement::replicas;
use trunkline_ports::{NodeContext, StorageError};
use trunkline_types::{MessageId, NodeId, TopicId};
use trunkline_wire::convert::StoredMessage;
use trunkline_wire::internal::{
    AppendResponse, AppendResult, MessageAddress, RecordProperties, RestoredRecord, StoredBatch, TaggedBatch,
    append_result,
};

use crate::error::{RepairError, StoreError, WorkerStopped};
use crate::mailbox::input::{AppendFrame, AppendInput};
use crate::mailbox::stream_queue::StreamRx;
use crate::rpc_context::RpcContext;
use crate::write::large::upload::{UploadGuard, copy_local};

/// The reason why a step of a release or of a compaction has failed. Its task tries again.
#[derive(Debug, Error)]
pub(crate) enum CopyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Stopped(#[from] WorkerStopped),
    /// A call to a voter has failed, or the primary has rejected a batch.
    #[error(transparent)]
    Rejected(#[from] Status),
    #[error("the leader of the ordering group is not known")]
    NoLeader,
    #[error("a copied message got no position")]
    NotOrdered,
    #[error("the ordering group has refused the compaction")]
    Refused,
    #[error("the partition has expired or was compacted during the copy")]
    Outdated,
}

/// A batch of copies that waits for its IDs.
pub(crate) struct Appended {
    /// The number of the first copy.
    pub(crate) first: u64,
    pub(crate) count: usize,
    responses: StreamRx<AppendResponse>,
    /// The rest of the last response.
    results: std::vec::IntoIter<AppendResult>,
}

impl Appended {
    /// Returns the offsets of the next copies that the ordering group has sequenced, and whether they got IDs. Returns
    /// `None` at `deadline`, because responses without results can keep arriving after the primary has dropped the push.
    pub(crate) async fn next_sequenced(
        &mut self,
        deadline: Instant,
    ) -> Result<Option<(Range<usize>, bool)>, CopyError> {
        loop {
            for result in self.results.by_ref() {
                let has_ids = match result.kind {
                    Some(append_result::Kind::Rejected(error)) => {
                        return Err(status::from_message(&error).into());
                    }
                    Some(append_result::Kind::Ordered(ordered)) => ordered.message_id > 0,
                    Some(append_result::Kind::Conflict(_)) => false,
                    _ => continue,
                };
                let offset = usize::try_from(result.tag - self.first).expect("a batch is small");
                return Ok(Some((offset..offset + result.count as usize, has_ids)));
            }
            let Ok(Some(response)) = timeout_at(deadline, self.responses.next()).await else {
                return Ok(None);
            };
            self.results = response.results.into_iter();
        }
    }
}

/// Queues `batch` at the level `ORDERED`. `tag` is the number of its first copy, and `upload` that of its large payload, or 0.
pub(crate) async fn append(
    rpc: &RpcContext,
    tag: u64,
    batch: StoredBatch,
    upload: u64,
) -> Result<Appended, StoreError> {
    if !rpc.space.allows_new(0) {
        return Err(StoreError::DiskFull);
    }
    let permit = rpc
        .handle
        .try_reserve_append(batch.records.len())
        .ok_or(StoreError::Overloaded("the store's append queue is full"))?;
    let (level, count) = (AckLevel::Ordered.into(), batch.count as usize);
    let batches = vec![TaggedBatch { tag, batch: Some(batch), level, upload, ..TaggedBatch::default() }];
    let ((tx, responses), stream) = (rpc.handle.stream_queue(), rpc.handle.next_stream_id());
    rpc.handle.send(AppendInput::Opened { stream, tx }).await?;
    rpc.handle.send(AppendInput::Append(AppendFrame { stream, batches, permit })).await?;
    Ok(Appended { first: tag, count, responses, results: Vec::new().into_iter() })
}

/// Copies the large payload of message `id` of `from` into an upload for `to`. Returns `None` if the message is declared lost.
pub(crate) async fn copy_payload(
    rpc: &RpcContext,
    from: TopicId,
    id: MessageId,
    to: TopicId,
) -> Result<Option<UploadGuard>, StoreError> {
    match copy_local(rpc, MessageAddress { topic_id: from.0, message_id: id.0 }, to).await {
        Err(StoreError::Repair(_, RepairError::Lost)) if rpc.repairer.is_declared_lost(from, id).await => {
            Ok(None)
        }
        copied => copied.map(Some),
    }
}

/// Returns the replacement of a message that is declared lost. Readers receive it as an expired range.
pub(crate) fn placeholder(commit_time_ms: u64, due_ms: u64) -> StoredMessage {
    let restored = Some(RestoredRecord { commit_time_ms, lost: true, ..RestoredRecord::default() });
    let properties = RecordProperties { due_ms, restored, ..RecordProperties::default() };
    StoredMessage { properties, ..StoredMessage::default() }
}

/// Returns this store's place among the replicas of `topic` by their distance from `leader`, starting at 0, and the number
/// of replicas. The nearest one is the first to write copies.
pub(crate) fn rank(ctx: &NodeContext, topic: TopicId, leader: Option<NodeId>) -> (usize, usize) {
    let map = ctx.map();
    let mut stores = replicas(&map, topic.bucket());
    if let Some(leader) = leader.and_then(|leader| map.member(leader)) {
        let to = &leader.datacenter;
        stores.sort_by_key(|store| (store.datacenter != *to, map.round_trip(&store.datacenter, to)));
    }
    (stores.iter().position(|store| store.id == ctx.identity.node).unwrap_or(stores.len()), stores.len())
}
