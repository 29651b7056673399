//! Reads the large payload of a message from a store in chunks, and copies it to another store.

use tokio::time::{Instant, timeout};
use trunkline_api::{Code, Status};
use trunkline_cluster::peers::{Candidate, PeerSelector};
use trunkline_delivery::token::PrincipalTag;
use trunkline_frontend::append::Upload;
use trunkline_ports::NodeContext;
use trunkline_rpc::{CallOptions, Peer, Receiver, Sender, TrafficClass};
use trunkline_types::TopicId;
use trunkline_types::limits::{CONNECT_TIMEOUT, PAYLOAD_IDLE_MAX};
use trunkline_wire::convert::is_archive_unreadable;
use trunkline_wire::internal::store_service::READ_PAYLOAD;
use trunkline_wire::internal::{
    ChunkedPayload, MessageAddress, ReadPayloadRequest, ReadPayloadResponse, read_payload_request,
};

use super::{PREFETCH_TIMEOUT, repeat_while_loading};
use crate::error::PopError;
use crate::limits::FETCH_CHUNKS_AHEAD;

/// A stream of payload chunks from one store.
pub(crate) struct PayloadReader {
    sender: Sender<ReadPayloadRequest>,
    receiver: Receiver<ReadPayloadResponse>,
    pub(crate) payload: ChunkedPayload,
}

impl PayloadReader {
    /// Opens a stream that starts at `first_chunk`, and waits for the payload's description. The store sends
    /// only the chunks that are [requested](Self::request_chunks).
    pub(crate) async fn open(
        ctx: &NodeContext,
        peer: &Peer,
        location: MessageAddress,
        first_chunk: u32,
        uncommitted: bool,
    ) -> Result<Self, Status> {
        let open = || Self::open_once(ctx, peer, location, first_chunk, uncommitted);
        repeat_while_loading(Instant::now() + PREFETCH_TIMEOUT, open).await
    }

    async fn open_once(
        ctx: &NodeContext,
        peer: &Peer,
        location: MessageAddress,
        first_chunk: u32,
        uncommitted: bool,
    ) -> Result<Self, Status> {
        let opening = async {
            let (sender, receiver) = ctx.network.open(peer, READ_PAYLOAD, CallOptions::default()).await?;
            let of = Some(read_payload_request::Target::Message(location));
            let request = ReadPayloadRequest {
                hello: Some(ctx.envelope()),
                target: of,
                first_chunk,
                credit: 0,
                uncommitted,
            };
            let mut source = Self { sender, receiver, payload: ChunkedPayload::default() };
            // Ignore a send error, because the store's response has the more specific status.
            let _ = source.sender.send(&request).await;
            source.payload = source.receive().await?.payload.unwrap_or_default();
            source.payload.check()?;
            Ok(source)
        };
        timeout(CONNECT_TIMEOUT, opening).await.unwrap_or_else(|_| Err(store_timed_out()))
    }

    async fn receive(&mut self) -> Result<ReadPayloadResponse, Status> {
        let response =
            timeout(PAYLOAD_IDLE_MAX, self.receiver.next()).await.map_err(|_| store_timed_out())??;
        response.ok_or_else(|| Status::unavailable("the store has ended the stream"))
    }

    /// Returns the next chunk. Does not verify its checksum.
    pub(crate) async fn chunk(&mut self) -> Result<bytes::Bytes, Status> {
        loop {
            let response = self.receive().await?;
            if !response.chunk.is_empty() {
                return Ok(response.chunk);
            }
        }
    }

    /// Requests `credit` more chunks. With 0, only keeps the stream open. Ignores errors, because a store closes the
    /// stream after the last chunk.
    pub(crate) async fn request_chunks(&mut self, credit: u32) {
        let _ = self.sender.send(&ReadPayloadRequest { credit, ..ReadPayloadRequest::default() }).await;
    }
}

/// Reads a large payload, one chunk at a time and only on request. Continues at another store after a failure.
pub(crate) struct Download {
    peers: PeerSelector,
    location: MessageAddress,
    /// The stream that has returned the previous chunk.
    source: Option<PayloadReader>,
    next_chunk: u32,
}

impl Download {
    pub(crate) fn new(peers: PeerSelector, location: MessageAddress) -> Self {
        Self { peers, location, source: None, next_chunk: 0 }
    }

    /// Returns the next verified chunk, or `None` after the last one.
    pub(crate) async fn next(&mut self) -> Result<Option<bytes::Bytes>, PopError> {
        let mut errors = Vec::new();
        if let Some(source) = self.source.take() {
            if self.next_chunk == source.payload.count() {
                return Ok(None);
            }
            match self.read(source).await {
                Ok(chunk) => return Ok(Some(chunk)),
                Err(error) => errors.push(error),
            }
        }
        let stores = self.peers.stores(TopicId(self.location.topic_id).bucket());
        for store in stores.iter() {
            let peer = Peer::new(store.peer.address.clone(), TrafficClass::Payloads);
            let opened =
                PayloadReader::open(self.peers.ctx(), &peer, self.location, self.next_chunk, false).await;
            let read = match opened {
                Ok(source) => self.read(source).await,
                Err(error) => Err(error),
            };
            match read {
                Ok(chunk) => return Ok(Some(chunk)),
                Err(error) => errors.push(error),
            }
        }
        Err(download_error(errors))
    }

    async fn read(&mut self, mut source: PayloadReader) -> Result<bytes::Bytes, Status> {
        source.request_chunks(1).await;
        let chunk = source.chunk().await?;
        if !source.payload.is_valid_chunk(self.next_chunk, &chunk) {
            return Err(Status::data_loss(format!("chunk {} does not match its checksum", self.next_chunk)));
        }
        (self.source, self.next_chunk) = (Some(source), self.next_chunk + 1);
        Ok(chunk)
    }
}

/// Returns the first of the stores' `errors` that concerns the payload, and not the store.
fn download_error(errors: Vec<Status>) -> PopError {
    let cause =
        errors.into_iter().find(|error| is_archive_unreadable(error) || error.code() == Code::DataLoss);
    cause.map_or(PopError::StoresUnreadable, PopError::Rpc)
}

/// Copies the payload of message `from` to store `to`. Reads from the nearest store that can serve it.
pub(super) async fn copy(
    peers: &PeerSelector,
    from: MessageAddress,
    to: &Candidate,
    topic: TopicId,
    principal: Option<PrincipalTag>,
) -> Result<(Upload, ChunkedPayload), PopError> {
    let mut last_error = PopError::NoReplicaReachable;
    for store in peers.stores(TopicId(from.topic_id).bucket()).iter() {
        let peer = Peer::new(store.peer.address.clone(), TrafficClass::Payloads);
        let copying = async {
            let mut source = PayloadReader::open(peers.ctx(), &peer, from, 0, false).await?;
            source.request_chunks(FETCH_CHUNKS_AHEAD).await;
            let payload = source.payload.clone();
            let mut upload = Upload::open(
                peers.ctx(),
                &to.peer.address,
                topic,
                principal,
                payload.bytes,
                payload.chunk_bytes,
            )
            .await?;
            for &checksum in &payload.chunks {
                upload.send(source.chunk().await?, checksum).await?;
                source.request_chunks(1).await;
            }
            upload.finish().await.map(|()| (upload, payload))
        };
        match copying.await {
            Ok(copied) => return Ok(copied),
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error)
}

fn store_timed_out() -> Status {
    Status::unavailable("timed out waiting for the store to send the payload")
}

#[cfg(test)]
mod tests {
    use trunkline_wire::convert::archive_unreadable;

    use super::*;

    #[test]
    fn error_of_the_archive_outranks_those_of_unreachable_stores() {
        let errors = vec![store_timed_out(), archive_unreadable("403"), store_timed_out()];
        assert_eq!(download_error(errors).to_status().message(), "403");
        assert!(matches!(download_error(vec![store_timed_out()]), PopError::StoresUnreadable));
    }
}
