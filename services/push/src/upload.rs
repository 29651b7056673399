//! Uploads a large payload to its coordinator in chunks, at most a few chunks ahead of the store's disk.
//!
//! The message is not stored until its record is appended, so every error here is marked "not stored".

use tokio::time::{Instant, timeout, timeout_at};
use trunkline_ports::{CallOptions, NodeContext, Peer, Receiver, Sender, TrafficClass};
use trunkline_types::limits::{CONNECT_TIMEOUT, PAYLOAD_IDLE_MAX, UPLOAD_CHUNKS_AHEAD};
use trunkline_types::{Checksum, TopicId, checksum};
use trunkline_wire::Status;
use trunkline_wire::convert::chunked_payload::{count, length};
use trunkline_wire::internal::{ChunkedPayload, UploadRequest, UploadResponse, store_service};
use trunkline_wire::status::invalid;
use trunkline_wire::v1::PayloadChunk;

use crate::error::PushError;

/// An open upload stream. Dropping it discards the chunks unless a record refers to them.
#[derive(Debug)]
pub(crate) struct Upload {
    sender: Sender<UploadRequest>,
    receiver: Receiver<UploadResponse>,
    id: u64,
    bytes: u64,
    chunk_bytes: u32,
    /// The checksums of the chunks sent so far.
    chunk_checksums: Vec<u64>,
    /// The running checksum of the whole payload.
    payload_checksum: Checksum,
    /// The number of chunks that the store has written to disk.
    written: u32,
}

impl Upload {
    /// Opens an upload and waits until the store accepts it.
    pub(crate) async fn begin(
        ctx: &NodeContext,
        address: &str,
        topic: TopicId,
        bytes: u64,
        chunk_bytes: u32,
    ) -> Result<Self, PushError> {
        let peer = Peer::new(address, TrafficClass::Payloads);
        let handshake = async {
            let opening = ctx.network.open(&peer, store_service::UPLOAD, CallOptions::default());
            let (sender, mut receiver) = opening.await?;
            let (hello, topic_id) = (Some(ctx.envelope()), topic.0);
            let first = UploadRequest { hello, topic_id, bytes, chunk_bytes, ..UploadRequest::default() };
            // Ignore a send error, because the store's response has the more precise status.
            let _ = sender.send(&first).await;
            let response = receiver.next().await?.ok_or_else(upload_ended)?;
            let (id, chunk_checksums, payload_checksum) = (response.upload, Vec::new(), Checksum::default());
            Ok(Self {
                sender,
                receiver,
                id,
                bytes,
                chunk_bytes,
                chunk_checksums,
                payload_checksum,
                written: 0,
            })
        };
        let opened = timeout(CONNECT_TIMEOUT, handshake).await.unwrap_or_else(|_| Err(timed_out()));
        opened.map_err(PushError::Rejected)
    }

    /// Returns the ID by which the record refers to this upload. It is valid only for the store's current
    /// incarnation.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Returns whether all chunks have been sent.
    pub(crate) fn is_sent(&self) -> bool {
        self.chunk_checksums.len() as u64 == u64::from(self.chunk_count())
    }

    fn chunk_count(&self) -> u32 {
        count(self.bytes, self.chunk_bytes)
    }

    fn sent(&self) -> u32 {
        u32::try_from(self.chunk_checksums.len()).unwrap_or(u32::MAX)
    }

    /// Validates the next chunk, and sends it once the store has written enough of the earlier ones.
    pub(crate) async fn send(&mut self, chunk: PayloadChunk) -> Result<(), PushError> {
        let index = self.sent();
        let expected = length(self.bytes, self.chunk_bytes, index);
        let found = chunk.data.len() as u64;
        if found != expected {
            return Err(PushError::Invalid(invalid(
                "chunk.data",
                format!("is {found} bytes long, chunk {index} has {expected}"),
            )));
        }
        let sum = checksum(&chunk.data);
        if chunk.checksum.is_some_and(|declared| declared != sum) {
            return Err(PushError::Invalid(invalid("chunk.checksum", "does not fit the data")));
        }
        self.payload_checksum.update(&chunk.data);
        self.chunk_checksums.push(sum);
        if self.is_sent()
            && chunk.payload_checksum.is_some_and(|declared| declared != self.payload_checksum.get())
        {
            return Err(PushError::Invalid(invalid("chunk.payload_checksum", "does not fit the payload")));
        }
        while index - self.written >= UPLOAD_CHUNKS_AHEAD {
            self.await_progress().await?;
        }
        let (chunk, checksum) = (chunk.data, sum);
        let request = UploadRequest { chunk, checksum, ..UploadRequest::default() };
        let sent = timeout(PAYLOAD_IDLE_MAX, self.sender.send(&request)).await;
        if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(PushError::Rejected(self.final_status().await)) }
    }

    /// Waits until all chunks are durable at the store, and returns the payload's description for the record.
    pub(crate) async fn finish(&mut self) -> Result<ChunkedPayload, PushError> {
        while self.written < self.chunk_count() {
            self.await_progress().await?;
        }
        let (bytes, chunk_bytes, checksum) = (self.bytes, self.chunk_bytes, self.payload_checksum.get());
        Ok(ChunkedPayload { bytes, chunk_bytes, checksum, chunks: self.chunk_checksums.clone() })
    }

    /// Waits for the store's next progress report.
    async fn await_progress(&mut self) -> Result<(), PushError> {
        let received =
            timeout(PAYLOAD_IDLE_MAX, self.receiver.next()).await.unwrap_or_else(|_| Err(timed_out()));
        match received {
            Ok(Some(response)) => {
                self.written = response.written.clamp(self.written, self.sent());
                Ok(())
            }
            Ok(None) => Err(PushError::Rejected(upload_ended())),
            Err(cause) => Err(PushError::Rejected(cause)),
        }
    }

    /// Returns the error with which the store ended the stream.
    async fn final_status(&mut self) -> Status {
        let until = Instant::now() + CONNECT_TIMEOUT;
        while let Ok(received) = timeout_at(until, self.receiver.next()).await {
            match received {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(cause) => return cause,
            }
        }
        upload_ended()
    }
}

fn upload_ended() -> Status {
    Status::unavailable("the store has ended the upload")
}

fn timed_out() -> Status {
    Status::unavailable("the store does not respond to the upload")
}
