//! Fetch: a large payload, chunk by chunk, from the nearest store that has it, and from the next where that one fails.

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

pub(crate) struct Fetching {
    pub(crate) topics: Arc<Topics>,
    pub(crate) nearest: Nearest,
}

/// Why one store's part has ended before the last chunk.
enum End {
    /// The client is gone, or reads no more.
    Caller(Status),
    Store(Status),
}

impl From<Status> for End {
    fn from(status: Status) -> Self {
        Self::Store(status)
    }
}

/// How far one call has come.
struct Progress {
    place: MessagePlace,
    next: u32,
    told: bool,
    outbox: Outbox<v1::FetchResponse>,
}

/// The stream from one store.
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
            // Whoever has given something may give more.
            if progress.next == before {
                return Err(failed);
            }
        }
    }

    /// Every store in turn; what the last word of all of them is.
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
                    tracing::debug!(%topic, address = %peer.address, %status, "a payload does not come from there");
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
                return Err(Status::data_loss("a chunk does not fit its checksum").into());
            }
            let checksum = source.payload.chunks[progress.next as usize];
            progress.outbox.push(v1::FetchResponse { data: chunk, checksum, ..v1::FetchResponse::default() });
            progress.next += 1;
        }
        Ok(())
    }
}

impl Progress {
    /// What the payload is, before its first chunk.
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
        sent.unwrap_or_else(|_| Err(Status::cancelled("the caller reads no more")))
    }
}

impl Source {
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
            // A send that fails says less than what the store answers.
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

    pub(crate) async fn chunk(&mut self) -> Result<bytes::Bytes, Status> {
        loop {
            let response = self.hear().await?;
            if !response.chunk.is_empty() {
                return Ok(response.chunk);
            }
        }
    }

    /// A store that has sent all hears it no more.
    pub(crate) async fn ask_for(&mut self, credit: u32) {
        let _ = self.sender.send(&ReadPayloadRequest { credit, ..ReadPayloadRequest::default() }).await;
    }
}

fn is_not_large(status: &Status) -> bool {
    reason_of(status).as_deref() == Some(reason::NOT_LARGE)
}

fn silent() -> Status {
    Status::unavailable("the store does not give the payload")
}
