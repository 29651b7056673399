//! The inputs of the component for large payloads.

use std::num::NonZeroU64;

use tokio::sync::{oneshot, watch};
use trunkline_ordering::store::LogNo;
use trunkline_types::{LogId, Sequence, TopicId};

use crate::disk::keys::PayloadNo;
use crate::disk::payloads::PayloadRef;

/// A message from a task that transfers a large payload.
#[derive(Debug)]
pub(crate) enum PayloadInput {
    /// All chunks of an upload are durable. `chunks` are their checksums.
    UploadDone { upload: PayloadNo, chunks: Vec<u64> },
    /// The stream of an upload has ended.
    UploadClosed { upload: PayloadNo },
    /// The fetch of a record's payload succeeded (`complete`) or gave up.
    PayloadFetched { log: LogNo, seq: Sequence, complete: bool },
    /// Returns the location of a record's payload.
    LocatePayload { log: LogId, seq: Sequence, reply: oneshot::Sender<Option<PayloadLocation>> },
}

/// The topic and sizes that a push server declares at the start of an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UploadHeader {
    pub(crate) topic: TopicId,
    /// The tag of the principal that has caused the upload.
    pub(crate) principal: Option<NonZeroU64>,
    pub(crate) bytes: u64,
    pub(crate) chunk_bytes: u32,
}

/// The location of a record's payload, according to the worker.
#[derive(Debug)]
pub(crate) enum PayloadLocation {
    /// The record is not durable here yet. `durable_chunks` counts the chunks that are.
    InFlight { log: LogNo, payload_ref: PayloadRef, durable_chunks: watch::Receiver<u32> },
    /// The record is durable, so the payload can be looked up on disk.
    OnDisk(LogNo),
}
