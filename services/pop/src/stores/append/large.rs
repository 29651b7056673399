//! Copies the large payload of a message, chunk by chunk, to the store that will append the record of its copy.

use bytes::Bytes;
use tokio::time::timeout;
use trunkline_cluster::peers::{Candidate, PeerSelector};
use trunkline_ports::{CallOptions, Peer, Receiver, Sender, TrafficClass};
use trunkline_types::TopicId;
use trunkline_types::limits::{CONNECT_TIMEOUT, PAYLOAD_IDLE_MAX, UPLOAD_CHUNKS_AHEAD};
use trunkline_wire::internal::store_service::UPLOAD;
use trunkline_wire::internal::{ChunkedPayload, MessageAddress, UploadRequest, UploadResponse};

use crate::error::PopError;
use crate::reading::fetching::PayloadReader;

/// A payload upload to a store. The store keeps the payload for its record until this value is dropped.
pub(crate) struct PayloadUpload {
    payload: ChunkedPayload,
    /// The store's ID for this upload.
    upload: u64,
    sender: Sender<UploadRequest>,
    receiver: Receiver<UploadResponse>,
    /// The number of chunks that have been sent.
    sent: u32,
    /// The number of chunks that the store has confirmed.
    written: u32,
}

/// Copies the payload of message `from` to store `to`. Reads from the nearest store that can serve it.
pub(super) async fn copy(
    peers: &PeerSelector,
    from: MessageAddress,
    to: &Candidate,
    topic: TopicId,
) -> Result<PayloadUpload, PopError> {
    let mut last_error = PopError::NoReplicaReachable;
    for store in peers.stores(TopicId(from.topic_id).bucket()).iter() {
        let peer = Peer::new(store.peer.address.clone(), TrafficClass::Payloads);
        let copying = async {
            let source = PayloadReader::open(peers.ctx(), &peer, from, 0).await?;
            let mut upload = PayloadUpload::open(peers, to, topic, source.payload.clone()).await?;
            upload.copy_from(source).await.map(|()| upload)
        };
        match copying.await {
            Ok(upload) => return Ok(upload),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

impl PayloadUpload {
    /// Opens the upload stream and waits for the upload ID.
    pub(crate) async fn open(
        peers: &PeerSelector,
        to: &Candidate,
        topic: TopicId,
        payload: ChunkedPayload,
    ) -> Result<Self, PopError> {
        let (host, peer) = (peers.ctx(), Peer::new(to.peer.address.clone(), TrafficClass::Payloads));
        let opening = async {
            let (sender, mut receiver) = host.network.open(&peer, UPLOAD, CallOptions::default()).await?;
            let (hello, topic_id) = (Some(host.envelope()), topic.0);
            let (bytes, chunk_bytes) = (payload.bytes, payload.chunk_bytes);
            let first = UploadRequest { hello, topic_id, bytes, chunk_bytes, ..UploadRequest::default() };
            // Ignore a send error, because the store's response has the more specific status.
            let _ = sender.send(&first).await;
            let upload = receiver.next().await?.ok_or(PopError::NoReplicaReachable)?.upload;
            Ok(Self { payload, upload, sender, receiver, sent: 0, written: 0 })
        };
        timeout(CONNECT_TIMEOUT, opening).await.unwrap_or(Err(PopError::NoReplicaReachable))
    }

    /// Returns the upload ID and the payload's description, which the record needs.
    pub(crate) fn reference(&self) -> (u64, ChunkedPayload) {
        (self.upload, self.payload.clone())
    }

    /// Copies all chunks from `source` and waits until the store has confirmed them.
    async fn copy_from(&mut self, mut source: PayloadReader) -> Result<(), PopError> {
        for _ in 0..self.payload.count() {
            self.send(source.chunk().await?).await?;
            source.request_chunks(1).await;
        }
        self.finish().await
    }

    /// Sends the next chunk. Must be called once for each chunk of the payload.
    pub(crate) async fn send(&mut self, chunk: Bytes) -> Result<(), PopError> {
        while self.sent.saturating_sub(self.written) >= UPLOAD_CHUNKS_AHEAD {
            self.receive_progress().await?;
        }
        // The store verifies the checksum.
        let checksum = self.payload.chunks[self.sent as usize];
        let request = UploadRequest { chunk, checksum, ..UploadRequest::default() };
        let sent = timeout(PAYLOAD_IDLE_MAX, self.sender.send(&request)).await;
        self.sent += 1;
        if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(PopError::NoReplicaReachable) }
    }

    /// Waits until the store has confirmed all chunks.
    pub(crate) async fn finish(&mut self) -> Result<(), PopError> {
        while self.written < self.payload.count() {
            self.receive_progress().await?;
        }
        Ok(())
    }

    /// Waits for the store's next progress response.
    async fn receive_progress(&mut self) -> Result<(), PopError> {
        let response = timeout(PAYLOAD_IDLE_MAX, self.receiver.next())
            .await
            .map_err(|_| PopError::NoReplicaReachable)??;
        self.written = response.ok_or(PopError::NoReplicaReachable)?.written;
        Ok(())
    }
}
