//! Copies the large payload of a dead letter, chunk by chunk, to the store that will append its record.

use tokio::time::timeout;
use trunkline_ports::{CallOptions, Class, Peer, Receiver, Sender};
use trunkline_types::TopicId;
use trunkline_types::limits::{CONNECT_TIMEOUT, PAYLOAD_IDLE_MAX, UPLOAD_CHUNKS_AHEAD};
use trunkline_wire::Status;
use trunkline_wire::internal::store_service::UPLOAD;
use trunkline_wire::internal::{ChunkedPayload, MessagePlace, UploadRequest, UploadResponse};

use crate::error;
use crate::fetching::Source;
use crate::nearest::{Candidate, Nearest};

/// A payload upload to a store. The store keeps the payload for its record until this value is dropped.
pub(super) struct Copied {
    pub(super) payload: ChunkedPayload,
    /// The store's ID for this upload.
    pub(super) upload: u64,
    sender: Sender<UploadRequest>,
    receiver: Receiver<UploadResponse>,
    /// The number of chunks that the store has confirmed.
    written: u32,
}

/// Copies the payload of message `from` to store `to`. Reads from the nearest store that can serve it.
pub(super) async fn copy(
    nearest: &Nearest,
    from: MessagePlace,
    to: &Candidate,
    topic: TopicId,
) -> Result<Copied, Status> {
    let mut failed = error::no_answer();
    for store in nearest.stores(TopicId(from.topic_id).bucket()).iter() {
        let peer = Peer::new(store.peer.address.clone(), Class::Payloads);
        let copying = async {
            let source = Source::open(nearest.host(), &peer, from, 0).await?;
            let mut copied = Copied::begin(nearest, to, topic, source.payload.clone()).await?;
            copied.take(source).await.map(|()| copied)
        };
        match copying.await {
            Ok(copied) => return Ok(copied),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

impl Copied {
    /// Opens the upload stream and waits for the upload ID.
    async fn begin(
        nearest: &Nearest,
        to: &Candidate,
        topic: TopicId,
        payload: ChunkedPayload,
    ) -> Result<Self, Status> {
        let (host, peer) = (nearest.host(), Peer::new(to.peer.address.clone(), Class::Payloads));
        let beginning = async {
            let (sender, mut receiver) = host.network.open(&peer, UPLOAD, CallOptions::default()).await?;
            let (hello, topic_id) = (Some(host.envelope()), topic.0);
            let (bytes, chunk_bytes) = (payload.bytes, payload.chunk_bytes);
            let first = UploadRequest { hello, topic_id, bytes, chunk_bytes, ..UploadRequest::default() };
            // Ignore a send error, because the store's response has the more specific status.
            let _ = sender.send(&first).await;
            let upload = receiver.next().await?.ok_or_else(error::no_answer)?.upload;
            Ok(Self { payload, upload, sender, receiver, written: 0 })
        };
        timeout(CONNECT_TIMEOUT, beginning).await.unwrap_or_else(|_| Err(error::no_answer()))
    }

    /// Copies all chunks from `source` and waits until the store has confirmed them.
    async fn take(&mut self, mut source: Source) -> Result<(), Status> {
        let all = self.payload.count();
        for (next, checksum) in (0..all).zip(self.payload.chunks.clone()) {
            let chunk = source.chunk().await?;
            while next - self.written >= UPLOAD_CHUNKS_AHEAD {
                self.hear().await?;
            }
            // The store verifies the checksum.
            let request = UploadRequest { chunk, checksum, ..UploadRequest::default() };
            let sent = timeout(PAYLOAD_IDLE_MAX, self.sender.send(&request)).await;
            if !matches!(sent, Ok(Ok(()))) {
                return Err(error::no_answer());
            }
            source.ask_for(1).await;
        }
        while self.written < all {
            self.hear().await?;
        }
        Ok(())
    }

    /// Waits for the store's next progress response.
    async fn hear(&mut self) -> Result<(), Status> {
        let heard =
            timeout(PAYLOAD_IDLE_MAX, self.receiver.next()).await.map_err(|_| error::no_answer())??;
        self.written = heard.ok_or_else(error::no_answer)?.written;
        Ok(())
    }
}
