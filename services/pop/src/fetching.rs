//! The Fetch call. Streams a large payload in chunks from the nearest store that has it, and resumes at the
//! next store after a failure.

use std::sync::Arc;

use tokio::time::{Instant, timeout};
use trunkline_ports::{CallOptions, Class, Host, Peer, Receiver, Responder, Sender};
use trunkline_types::TopicId;
use trunkline_types::limits::{CONNECT_TIMEOUT, DEADLINE_MAX, FETCH_CHUNKS_AHEAD, PAYLOAD_IDLE_MAX};
use trunkline_wire::internal::store_service::READ_PAYLOAD;
use trunkline_wire::internal::{
    ChunkedPayload, MessagePlace, ReadPayloadRequest, ReadPayloadResponse, read_payload_request,
};
use trunkline_wire::status::{not_found, reason, reason_of};
use trunkline_wire::{Code, Status, v1};

use crate::error;
use crate::nearest::Nearest;
use crate::outbox::Outbox;
use crate::topics::Topics;
use crate::validate;

/// Handler of the Fetch call.
pub(crate) struct Fetching {
    pub(crate) topics: Arc<Topics>,
    pub(crate) nearest: Nearest,
}

/// The reason that streaming from one store ended before the last chunk.
enum End {
    /// The client has disconnected or stopped reading.
    Caller(Status),
    /// The store failed. Another store may succeed.
    Store(Status),
}

impl From<Status> for End {
    fn from(status: Status) -> Self {
        Self::Store(status)
    }
}

/// The progress of one Fetch call, across stores.
struct Progress {
    place: MessagePlace,
    /// The index of the next chunk to queue for the client.
    next: u32,
    /// Whether the response that describes the payload has been queued.
    told: bool,
    outbox: Outbox<v1::FetchResponse>,
}

/// A stream of payload chunks from one store.
pub(crate) struct Source {
    sender: Sender<ReadPayloadRequest>,
    receiver: Receiver<ReadPayloadResponse>,
    pub(crate) payload: ChunkedPayload,
}

impl Fetching {
    pub(crate) async fn fetch(
        &self,
        deadline: Instant,
        mut requests: Receiver<v1::FetchRequest>,
        responses: Responder<v1::FetchResponse>,
    ) -> Result<(), Status> {
        let request = requests.next().await?.unwrap_or_default();
        let name = validate::topic(&request.topic)?;
        validate::message_id("message_id", request.message_id)?;
        let known_by = trunkline_runtime::answer_by(deadline);
        let Some(topic) = self.topics.resolve(&name, known_by).await? else {
            return Err(error::no_topic(&name));
        };
        let place = MessagePlace { topic_id: topic.0, message_id: request.message_id };
        let mut progress =
            Progress { place, next: request.first_chunk, told: false, outbox: Outbox::new(responses) };
        loop {
            let before = progress.next;
            let failed = match self.round(topic, &mut progress).await {
                Ok(()) => return Ok(()),
                Err(failed) => failed,
            };
            // Try the stores again as long as each pass makes progress.
            if progress.next == before {
                return Err(failed);
            }
        }
    }

    /// Tries each store once. If all fail, returns an error that summarizes their failures.
    async fn round(&self, topic: TopicId, progress: &mut Progress) -> Result<(), Status> {
        let (mut absent, mut damaged, mut failed) = (None, None, None);
        for store in self.nearest.stores(topic.bucket()).iter() {
            let peer = Peer::new(store.peer.address.clone(), Class::Payloads);
            let outcome = self.from(&peer, progress).await;
            while !progress.outbox.is_empty() && !matches!(outcome, Err(End::Caller(_))) {
                progress.sent().await?;
            }
            match outcome {
                Ok(()) => return Ok(()),
                Err(End::Caller(status)) => return Err(status),
                Err(End::Store(status)) => {
                    tracing::debug!(%topic, address = %peer.address, %status, "failed to read a payload from a store");
                    match status.code() {
                        Code::FailedPrecondition if is_not_large(&status) => return Err(status),
                        Code::NotFound => absent = Some(status),
                        Code::DataLoss => damaged = Some(status),
                        _ => failed = Some(status),
                    }
                }
            }
        }
        let id = progress.place.message_id;
        Err(match (failed, damaged, absent) {
            (None, Some(_), _) => error::damaged(id),
            (None, None, Some(_)) => not_found(format!("there is no message {id}")),
            _ => error::out_of_time("no store could be read"),
        })
    }

    /// Moves each requested chunk into the outbox as soon as it arrives, and requests another when the client has taken
    /// one. Chunks left in the store's stream would be uncounted, and would block the connection that all fetches share.
    async fn from(&self, peer: &Peer, progress: &mut Progress) -> Result<(), End> {
        let mut source = Source::open(self.nearest.host(), peer, progress.place, progress.next).await?;
        progress.tell(&source.payload).await.map_err(End::Caller)?;
        while progress.next < source.payload.count() {
            let is_requested = progress.outbox.len() < FETCH_CHUNKS_AHEAD as usize;
            let chunk = tokio::select! {
                biased;
                sent = progress.sent() => {
                    sent.map_err(End::Caller)?;
                    source.ask_for(1).await;
                    continue;
                }
                chunk = source.chunk(), if is_requested => chunk?,
            };
            if !source.payload.is_sound(progress.next, &chunk) {
                return Err(Status::data_loss("a chunk does not match its checksum").into());
            }
            let checksum = source.payload.chunks[progress.next as usize];
            progress.outbox.push(v1::FetchResponse { data: chunk, checksum, ..v1::FetchResponse::default() });
            progress.next += 1;
        }
        Ok(())
    }
}

impl Progress {
    /// Sends the payload's description, which precedes the first chunk. Does nothing if it was already sent.
    async fn tell(&mut self, payload: &ChunkedPayload) -> Result<(), Status> {
        if std::mem::replace(&mut self.told, true) {
            return Ok(());
        }
        let (chunk_bytes, payload) = (payload.chunk_bytes, Some(payload.public()));
        self.outbox.push(v1::FetchResponse { payload, chunk_bytes, ..v1::FetchResponse::default() });
        self.sent().await
    }

    /// Waits until the transport has taken one response. Cancel safe.
    async fn sent(&mut self) -> Result<(), Status> {
        let sent = timeout(DEADLINE_MAX, self.outbox.sent()).await;
        sent.unwrap_or_else(|_| Err(Status::cancelled("the client has stopped reading")))
    }
}

impl Source {
    /// Opens a stream that starts at `first_chunk`, and waits for the payload's description.
    pub(crate) async fn open(
        host: &Host,
        peer: &Peer,
        place: MessagePlace,
        first_chunk: u32,
    ) -> Result<Self, Status> {
        let opening = async {
            let (sender, receiver) = host.network.open(peer, READ_PAYLOAD, CallOptions::default()).await?;
            let of = Some(read_payload_request::Of::Message(place));
            let (hello, credit) = (Some(host.envelope()), FETCH_CHUNKS_AHEAD);
            let request = ReadPayloadRequest { hello, of, first_chunk, credit };
            let mut source = Self { sender, receiver, payload: ChunkedPayload::default() };
            // Ignore a send error, because the store's response has the more specific status.
            let _ = source.sender.send(&request).await;
            source.payload = source.hear().await?.payload.unwrap_or_default();
            source.payload.check()?;
            Ok(source)
        };
        timeout(CONNECT_TIMEOUT, opening).await.unwrap_or_else(|_| Err(silent()))
    }

    async fn hear(&mut self) -> Result<ReadPayloadResponse, Status> {
        let heard = timeout(PAYLOAD_IDLE_MAX, self.receiver.next()).await.map_err(|_| silent())??;
        heard.ok_or_else(|| Status::unavailable("the store has ended the stream"))
    }

    /// Returns the next chunk. Does not verify its checksum.
    pub(crate) async fn chunk(&mut self) -> Result<bytes::Bytes, Status> {
        loop {
            let response = self.hear().await?;
            if !response.chunk.is_empty() {
                return Ok(response.chunk);
            }
        }
    }

    /// Requests `credit` more chunks. Ignores errors, because a store closes the stream after the last chunk.
    pub(crate) async fn ask_for(&mut self, credit: u32) {
        let _ = self.sender.send(&ReadPayloadRequest { credit, ..ReadPayloadRequest::default() }).await;
    }
}

fn is_not_large(status: &Status) -> bool {
    reason_of(status).as_deref() == Some(reason::NOT_LARGE)
}

fn silent() -> Status {
    Status::unavailable("timed out waiting for the store to send the payload")
}
