//! The handler of PushStream, which appends messages in order and returns each result as soon as it is final.
//!
//! A reader and a writer run in one task. The reader takes requests while there is capacity and sends their
//! records to the coordinator. The writer waits for outcomes and responds. If the coordinator of a bucket in
//! use changes, because it was lost or rejected a record, the stream ends with `ORDER_NOT_KEPT` instead of
//! moving silently. Large payloads arrive in chunks ([`large`]).

mod large;
mod reader;
mod writer;

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trunkline_ports::{Receiver, Responder, Span};
use trunkline_types::{NodeId, TopicId, TopicName};
use trunkline_wire::Status;
use trunkline_wire::v1::{PushResult, PushStreamRequest, PushStreamResponse};

use crate::handle::Server;
use crate::progress::MessageProgress;
use crate::push::OUTCOMES_MAX;
use crate::upload::Upload;
use reader::Reader;
use writer::Writer;

/// Maximum number of events queued from the reader to the writer.
const READER_EVENTS_MAX: usize = 1_024;
/// Maximum bytes in flight on one stream.
const STREAM_BYTES_MAX: usize = 16 << 20;

/// An event from the reader to the writer. It is sent before the link can report an outcome for the same
/// message.
#[derive(Debug)]
enum ReaderEvent {
    /// A message is about to be sent to its coordinator.
    Started {
        index: u64,
        topic: (TopicName, TopicId),
        /// The coordinator.
        node: NodeId,
        progress: MessageProgress,
        since: Instant,
        deadline: Instant,
        permit: WindowPermit,
        /// The span of the message's batch, which ends with the batch's last message.
        span: Option<Span>,
        /// The upload of a large payload. The store keeps the chunks while it is open, so it is held until
        /// the message completes.
        upload: Option<Box<Upload>>,
    },
    /// A message was rejected without being sent to a store.
    Rejected { index: u64, result: PushResult },
    /// The reader has stopped. The stream ends with this status once all messages in flight have completed.
    Ended(Result<(), Status>),
}

/// The capacity that one message occupies in its stream's window.
#[derive(Clone, Debug)]
struct WindowPermit {
    _message: Arc<OwnedSemaphorePermit>,
    _bytes: Arc<OwnedSemaphorePermit>,
}

/// Limits the messages and bytes in flight on one stream.
#[derive(Clone, Debug)]
struct StreamWindow {
    messages: Arc<Semaphore>,
    messages_max: usize,
    bytes: Arc<Semaphore>,
}

impl StreamWindow {
    fn new(messages_max: usize) -> Self {
        Self {
            messages: Arc::new(Semaphore::new(messages_max)),
            messages_max,
            bytes: Arc::new(Semaphore::new(STREAM_BYTES_MAX)),
        }
    }

    /// Waits until the window has capacity for one more message of `bytes` bytes.
    async fn acquire(&self, bytes: usize) -> WindowPermit {
        let bytes = u32::try_from(bytes.min(STREAM_BYTES_MAX)).unwrap_or(u32::MAX);
        let message = self.messages.clone().acquire_owned().await.expect("never closed");
        let bytes = self.bytes.clone().acquire_many_owned(bytes).await.expect("never closed");
        WindowPermit { _message: Arc::new(message), _bytes: Arc::new(bytes) }
    }

    /// Returns whether no message is in flight, apart from `held` permits whose messages have not been sent
    /// yet.
    fn is_idle(&self, held: usize) -> bool {
        self.messages.available_permits() + held >= self.messages_max
    }
}

impl Server {
    /// Serves a stream until the client has closed its side and every message has a result, or until order
    /// can no longer be guaranteed.
    pub(crate) async fn push_stream(
        &self,
        deadline: Instant,
        requests: Receiver<PushStreamRequest>,
        responses: Responder<PushStreamResponse>,
    ) -> Result<(), Status> {
        let _call = self.admission.enter()?;
        let _open = self.metrics.track_stream();
        let window = StreamWindow::new(self.options.stream_messages_max);
        let (events_tx, events_rx) = mpsc::channel(READER_EVENTS_MAX);
        // Twice the outcomes that can be in flight, to leave capacity for those that arrive after their
        // deadline.
        let (reply, updates) = mpsc::channel(self.options.stream_messages_max * OUTCOMES_MAX * 2);
        let broken = CancellationToken::new();
        let reader = Reader::new(self, deadline, window, events_tx, reply, broken.clone());
        let writer = Writer::new(self, events_rx, updates, broken);
        let mut reading = std::pin::pin!(reader.run(requests));
        let mut writing = std::pin::pin!(writer.run(responses));
        tokio::select! {
            biased;
            ended = &mut writing => return ended,
            () = &mut reading => {}
        }
        writing.await
    }
}
