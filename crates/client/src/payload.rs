//! Sources of large payloads, and the code that sends them in chunks.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use trunkline_api::v1::{PayloadChunk, PushStreamRequest};
use trunkline_rpc::{Sender, StreamClosed};
use trunkline_types::{Checksum, MutexExt as _, checksum};

/// A random-access source of a large payload, such as a file. It must support repeated reads, because a
/// failed push is sent again. It may change once the push has its result, because the client
/// [keeps](crate::Options::resend_bytes_max) the chunks that it has read.
pub trait PayloadSource: Send + Sync + 'static {
    /// Returns the size of the payload in bytes.
    fn bytes(&self) -> u64;

    /// Reads `length` bytes starting at byte offset `offset`. A short read fails the push.
    fn read(&self, offset: u64, length: usize) -> BoxFuture<'static, io::Result<Bytes>>;
}

impl PayloadSource for Bytes {
    fn bytes(&self) -> u64 {
        self.len() as u64
    }

    fn read(&self, offset: u64, length: usize) -> BoxFuture<'static, io::Result<Bytes>> {
        let offset = usize::try_from(offset).unwrap_or(usize::MAX).min(self.len());
        let bytes = self.slice(offset..offset.saturating_add(length).min(self.len()));
        Box::pin(async move { Ok(bytes) })
    }
}

/// The chunks of a payload that has been sent. It can only be read in the same chunks.
struct SentChunks(Vec<Bytes>);

impl PayloadSource for SentChunks {
    fn bytes(&self) -> u64 {
        self.0.iter().map(|chunk| chunk.len() as u64).sum()
    }

    fn read(&self, offset: u64, _: usize) -> BoxFuture<'static, io::Result<Bytes>> {
        let index = self.0.first().and_then(|first| usize::try_from(offset / first.len() as u64).ok());
        let chunk = index.and_then(|index| self.0.get(index)).cloned().unwrap_or_default();
        Box::pin(async move { Ok(chunk) })
    }
}

/// A cloneable handle to a [`PayloadSource`].
#[derive(Clone)]
pub(crate) struct SharedPayload {
    source: Arc<dyn PayloadSource>,
    /// The chunks of the last upload, if they are recorded.
    sent: Option<Arc<Mutex<Vec<Bytes>>>>,
}

impl fmt::Debug for SharedPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SharedPayload").field(&self.bytes()).finish()
    }
}

/// The reason why a payload was not sent completely.
#[derive(Debug)]
pub(crate) enum SendError {
    Closed,
    /// Reading the source failed. The server stores nothing of the payload.
    Read(io::Error),
}

impl From<StreamClosed> for SendError {
    fn from(_: StreamClosed) -> Self {
        Self::Closed
    }
}

impl SharedPayload {
    pub(crate) fn new(source: impl PayloadSource) -> Self {
        Self { source: Arc::new(source), sent: None }
    }

    /// Returns a handle that records the chunks that it sends, for [`Self::into_sent`].
    pub(crate) fn recording(self) -> Self {
        Self { sent: Some(Arc::default()), ..self }
    }

    /// Returns the payload as it was sent, which later changes of its source do not affect.
    pub(crate) fn into_sent(self) -> Self {
        match &self.sent {
            Some(sent) => Self::new(SentChunks(std::mem::take(&mut *sent.locked()))),
            None => self,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.source.bytes()
    }

    /// Sends the whole payload in chunks. The last chunk also carries the checksum of the whole payload.
    pub(crate) async fn send(
        &self,
        sender: &Sender<PushStreamRequest>,
        chunk_bytes: u32,
    ) -> Result<(), SendError> {
        let (mut offset, mut running_checksum) = (0, Checksum::default());
        if let Some(sent) = &self.sent {
            sent.locked().clear();
        }
        while offset < self.bytes() {
            let length = (self.bytes() - offset).min(chunk_bytes.into());
            let data = self.source.read(offset, usize::try_from(length).unwrap_or(usize::MAX)).await;
            let data = data.map_err(SendError::Read)?;
            if data.len() as u64 != length {
                return Err(SendError::Read(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Some(sent) = &self.sent {
                sent.locked().push(data.clone());
            }
            running_checksum.update(&data);
            offset += length;
            let payload_checksum = (offset == self.bytes()).then(|| running_checksum.get());
            let chunk = PayloadChunk { checksum: Some(checksum(&data)), data, payload_checksum };
            sender.send(&PushStreamRequest { chunk: Some(chunk), ..PushStreamRequest::default() }).await?;
            sender.flushed().await?;
        }
        Ok(())
    }
}
