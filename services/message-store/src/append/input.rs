//! The inputs of the primary.

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use trunkline_wire::internal::{AppendResponse, TaggedBatch};

use crate::disk::keys::PayloadNo;
use crate::error::StoreError;
use crate::large::input::UploadHeader;
use crate::stream_queue::StreamTx;

/// A message from a push server's append or upload stream.
#[derive(Debug)]
pub(crate) enum AppendInput {
    /// A push server opened an append stream.
    Opened { stream: u64, tx: StreamTx<AppendResponse> },
    /// Appends verified batches. `permit` holds their queue capacity until they are durable.
    Append { stream: u64, batches: Vec<TaggedBatch>, permit: OwnedSemaphorePermit },
    /// Registers an upload and returns its payload number.
    BeginUpload { header: UploadHeader, reply: oneshot::Sender<Result<PayloadNo, StoreError>> },
}
