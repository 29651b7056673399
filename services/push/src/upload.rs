//! Uploads a large payload to its coordinator in chunks, at most a few chunks ahead of the store's disk.
//!
//! The message is not stored until its record is appended, so every error here is marked "not stored".

use tokio::time::{Instant, timeout, timeout_at};
use trunkline_ports::{CallOptions, Class, Host, Peer, Receiver, Sender};
use trunkline_types::limits::{CONNECT_TIMEOUT, PAYLOAD_IDLE_MAX, UPLOAD_CHUNKS_AHEAD};
use trunkline_types::{Checksum, TopicId, checksum};
use trunkline_wire::Status;
use trunkline_wire::convert::chunked_payload::{count, length};
use trunkline_wire::internal::{ChunkedPayload, UploadRequest, UploadResponse, store_service};
use trunkline_wire::status::{self, invalid, reason};
use trunkline_wire::v1::PayloadChunk;

use crate::error;

/// An open upload stream. Dropping it discards the chunks unless a record refers to them.
#[derive(Debug)]
pub(crate) struct Upload {
    sender: Sender<UploadRequest>,
    receiver: Receiver<UploadResponse>,
    number: u64,
    bytes: u64,
    chunk_bytes: u32,
    /// The checksums of the chunks sent so far.
    chunks: Vec<u64>,
    /// The running checksum of the whole payload.
    whole: Checksum,
    /// The number of chunks that the store has written to disk.
    written: u32,
}

impl Upload {
    /// Opens an upload and waits until the store accepts it.
    ///
    /// If the store has a newer cluster map, this waits for the map and retries on the same store. The store
    /// is still a valid coordinator, and failing over would end the bucket's streams.
    pub(crate) async fn begin(
        host: &Host,
        address: &str,
        topic: TopicId,
        bytes: u64,
        chunk_bytes: u32,
    ) -> Result<Self, Status> {
        let mut map = host.map.clone();
        map.mark_unchanged();
        let begun = Self::ask(host, address, topic, bytes, chunk_bytes).await;
        let is_stale = |why: &Status| status::reason_of(why).as_deref() == Some(reason::STALE);
        if begun.as_ref().is_err_and(is_stale) && timeout(CONNECT_TIMEOUT, map.changed()).await.is_ok() {
            return Self::ask(host, address, topic, bytes, chunk_bytes).await;
        }
        begun
    }

    async fn ask(
        host: &Host,
        address: &str,
        topic: TopicId,
        bytes: u64,
        chunk_bytes: u32,
    ) -> Result<Self, Status> {
        let peer = Peer::new(address, Class::Payloads);
        let beginning = async {
            let opening = host.network.open(&peer, store_service::UPLOAD, CallOptions::default());
            let (sender, mut receiver) = opening.await?;
            let (hello, topic_id) = (Some(host.envelope()), topic.0);
            let first = UploadRequest { hello, topic_id, bytes, chunk_bytes, ..UploadRequest::default() };
            // Ignore a send error, because the store's response has the more precise status.
            let _ = sender.send(&first).await;
            let welcome = receiver.next().await?.ok_or_else(ended)?;
            let (number, chunks, whole) = (welcome.upload, Vec::new(), Checksum::default());
            Ok(Self { sender, receiver, number, bytes, chunk_bytes, chunks, whole, written: 0 })
        };
        let begun = timeout(CONNECT_TIMEOUT, beginning).await.unwrap_or_else(|_| Err(silent()));
        begun.map_err(|why| error::before_storing(&why))
    }

    /// Returns the ID by which the record refers to this upload. It is valid only for the store's current
    /// incarnation.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Returns whether all chunks have been sent.
    pub(crate) fn is_sent(&self) -> bool {
        self.chunks.len() as u64 == u64::from(self.count())
    }

    fn count(&self) -> u32 {
        count(self.bytes, self.chunk_bytes)
    }

    fn sent(&self) -> u32 {
        u32::try_from(self.chunks.len()).unwrap_or(u32::MAX)
    }

    /// Validates the next chunk, and sends it once the store has written enough of the earlier ones.
    pub(crate) async fn send(&mut self, chunk: PayloadChunk) -> Result<(), Status> {
        let at = self.sent();
        let expected = length(self.bytes, self.chunk_bytes, at);
        let found = chunk.data.len() as u64;
        if found != expected {
            return Err(invalid("chunk.data", format!("is {found} bytes long, chunk {at} has {expected}")));
        }
        let sum = checksum(&chunk.data);
        if chunk.checksum.is_some_and(|declared| declared != sum) {
            return Err(invalid("chunk.checksum", "does not fit the data"));
        }
        self.whole.update(&chunk.data);
        self.chunks.push(sum);
        if self.is_sent() && chunk.payload_checksum.is_some_and(|declared| declared != self.whole.get()) {
            return Err(invalid("chunk.payload_checksum", "does not fit the payload"));
        }
        while at - self.written >= UPLOAD_CHUNKS_AHEAD {
            self.hear().await?;
        }
        let (chunk, checksum) = (chunk.data, sum);
        let request = UploadRequest { chunk, checksum, ..UploadRequest::default() };
        let sent = timeout(PAYLOAD_IDLE_MAX, self.sender.send(&request)).await;
        if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(error::before_storing(&self.why().await)) }
    }

    /// Waits until all chunks are durable at the store, and returns the payload's description for the record.
    pub(crate) async fn finish(&mut self) -> Result<ChunkedPayload, Status> {
        while self.written < self.count() {
            self.hear().await?;
        }
        let (bytes, chunk_bytes, checksum) = (self.bytes, self.chunk_bytes, self.whole.get());
        Ok(ChunkedPayload { bytes, chunk_bytes, checksum, chunks: self.chunks.clone() })
    }

    /// Waits for the store's next progress report.
    async fn hear(&mut self) -> Result<(), Status> {
        let heard = timeout(PAYLOAD_IDLE_MAX, self.receiver.next()).await.unwrap_or_else(|_| Err(silent()));
        match heard {
            Ok(Some(response)) => {
                self.written = response.written.clamp(self.written, self.sent());
                Ok(())
            }
            Ok(None) => Err(error::before_storing(&ended())),
            Err(why) => Err(error::before_storing(&why)),
        }
    }

    /// Returns the error with which the store ended the stream.
    async fn why(&mut self) -> Status {
        let until = Instant::now() + CONNECT_TIMEOUT;
        while let Ok(said) = timeout_at(until, self.receiver.next()).await {
            match said {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(why) => return why,
            }
        }
        ended()
    }
}

fn ended() -> Status {
    Status::unavailable("the store has ended the upload")
}

fn silent() -> Status {
    Status::unavailable("the store does not respond to the upload")
}
