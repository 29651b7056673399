//! Appends batches that the store itself has made, through its own primary.

use trunkline_api::v1::AckLevel;
use trunkline_wire::internal::{AppendResponse, StoredBatch, TaggedBatch};

use crate::append::input::AppendInput;
use crate::error::StoreError;
use crate::rpc_context::RpcContext;
use crate::stream_queue::StreamRx;

/// Queues `batch` at the level `ORDERED`, and returns its results. `tag` and `upload` are as in [`TaggedBatch`].
pub(crate) async fn append(
    rpc: &RpcContext,
    tag: u64,
    batch: StoredBatch,
    upload: u64,
) -> Result<StreamRx<AppendResponse>, StoreError> {
    if !rpc.space.allows_new(0) {
        return Err(StoreError::DiskFull);
    }
    let permit = rpc
        .handle
        .try_reserve_append(batch.records.len())
        .ok_or(StoreError::Overloaded("the store's append queue is full"))?;
    let level = AckLevel::Ordered.into();
    let batches = vec![TaggedBatch { tag, batch: Some(batch), level, upload, ..TaggedBatch::default() }];
    let ((tx, results), stream) = (rpc.handle.stream_queue(), rpc.handle.next_stream_id());
    rpc.handle.send(AppendInput::Opened { stream, tx }).await?;
    rpc.handle.send(AppendInput::Append { stream, batches, permit }).await?;
    Ok(results)
}
