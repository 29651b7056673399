//! The Fetch call. Streams a large payload in chunks from the nearest store that has it, and resumes at the
//! next store after a failure.

use std::sync::Arc;

use tokio::time::{Instant, timeout};
use trunkline_api::status::{reason, reason_of};
use trunkline_api::{Code, Status, v1};
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::topics::TopicResolver;
use trunkline_rpc::{CallContext, Caller, Peer, Receiver, Responder, TrafficClass};
use trunkline_types::limits::{DEADLINE_MAX, FETCH_CHUNKS_AHEAD};
use trunkline_types::{MessageId, TopicId, TopicName};
use trunkline_wire::internal::{ChunkedPayload, MessageAddress};

use crate::calls::access::AccessControl;
use crate::calls::outbox::Outbox;
use crate::calls::validate;
use crate::error::PopError;
use crate::stores::payloads::PayloadReader;

/// Handler of the Fetch call.
pub(crate) struct FetchHandler {
    pub(crate) access: Arc<AccessControl>,
    pub(crate) topics: Arc<TopicResolver>,
    pub(crate) peers: PeerSelector,
}

/// The reason that streaming from one store ended before the last chunk.
enum FetchError {
    /// The client has disconnected or stopped reading.
    Client(PopError),
    /// The store failed. Another store may succeed.
    Store(Status),
}

impl From<Status> for FetchError {
    fn from(status: Status) -> Self {
        Self::Store(status)
    }
}

/// The progress of one Fetch call, across stores.
struct FetchProgress<'a> {
    access: &'a AccessControl,
    caller: &'a Caller,
    location: MessageAddress,
    /// The index of the next chunk to queue for the client.
    next_chunk: u32,
    /// Whether the response that describes the payload has been queued.
    header_sent: bool,
    outbox: Outbox<v1::FetchResponse>,
}

impl FetchHandler {
    pub(crate) async fn fetch(
        &self,
        CallContext { deadline, caller, .. }: CallContext,
        mut requests: Receiver<v1::FetchRequest>,
        responses: Responder<v1::FetchResponse>,
    ) -> Result<(), PopError> {
        let _permit = self.access.open_stream(&caller)?;
        let request = requests.next().await?.unwrap_or_default();
        let name = validate::topic(&request.topic)?;
        validate::message_id("message_id", request.message_id)?;
        if request.waiting {
            self.access.check_admin(&caller)?;
        }
        let download = self.download(&caller, &name, &request, deadline, responses);
        self.access.while_consuming(&caller, &name, download).await
    }

    async fn download(
        &self,
        caller: &Caller,
        name: &TopicName,
        request: &v1::FetchRequest,
        deadline: Instant,
        responses: Responder<v1::FetchResponse>,
    ) -> Result<(), PopError> {
        self.access.check_rate(caller)?;
        let lookup_deadline = trunkline_runtime::respond_by(deadline);
        let Some(topic) = self.topics.resolve(name, lookup_deadline).await? else {
            return Err(PopError::NoTopic(name.clone()));
        };
        let topic = if request.waiting { topic.delay_log() } else { topic };
        let location = MessageAddress { topic_id: topic.0, message_id: request.message_id };
        let mut progress = FetchProgress {
            access: &self.access,
            caller,
            location,
            next_chunk: request.first_chunk,
            header_sent: false,
            outbox: Outbox::new(responses),
        };
        loop {
            let before = progress.next_chunk;
            let failed = match self.try_stores(topic, &mut progress).await {
                Ok(()) => return Ok(()),
                Err(failed) => failed,
            };
            // Try the stores again as long as each pass makes progress.
            if progress.next_chunk == before {
                return Err(failed);
            }
        }
    }

    /// Tries each store once. If all fail, returns an error that summarizes their failures.
    async fn try_stores(&self, topic: TopicId, progress: &mut FetchProgress<'_>) -> Result<(), PopError> {
        let (mut absent, mut corrupt, mut failed) = (None, None, None);
        for store in self.peers.stores(topic.bucket()).iter() {
            let peer = Peer::new(store.peer.address.clone(), TrafficClass::Payloads);
            let outcome = self.stream_from(&peer, progress).await;
            while !progress.outbox.is_empty() && !matches!(outcome, Err(FetchError::Client(_))) {
                progress.sent().await?;
            }
            match outcome {
                Ok(()) => return Ok(()),
                Err(FetchError::Client(error)) => return Err(error),
                Err(FetchError::Store(status)) => {
                    tracing::debug!(%topic, address = %peer.address, %status, "failed to read a payload from a store");
                    match status.code() {
                        Code::FailedPrecondition if is_not_large(&status) => return Err(status.into()),
                        _ if store.is_fallback => {}
                        Code::NotFound => absent = Some(status),
                        Code::DataLoss => corrupt = Some(status),
                        _ => failed = Some(status),
                    }
                }
            }
        }
        let id = MessageId(progress.location.message_id);
        Err(match (failed, corrupt, absent) {
            (None, Some(_), _) => PopError::Corrupt(id),
            (None, None, Some(_)) => PopError::NoMessage(id),
            _ => PopError::StoresUnreadable,
        })
    }

    /// Moves each requested chunk into the outbox as soon as it arrives, and requests another when the client has taken
    /// one. Chunks left in the store's stream would be uncounted, and would block the connection that all fetches share.
    async fn stream_from(&self, peer: &Peer, progress: &mut FetchProgress<'_>) -> Result<(), FetchError> {
        let mut source =
            PayloadReader::open(self.peers.ctx(), peer, progress.location, progress.next_chunk).await?;
        progress.send_header(&source.payload).await.map_err(FetchError::Client)?;
        while progress.next_chunk < source.payload.count() {
            let is_requested = progress.outbox.len() < FETCH_CHUNKS_AHEAD as usize;
            let chunk = tokio::select! {
                biased;
                sent = progress.sent() => {
                    sent.map_err(FetchError::Client)?;
                    source.request_chunks(1).await;
                    continue;
                }
                chunk = source.chunk(), if is_requested => chunk?,
            };
            if !source.payload.is_valid_chunk(progress.next_chunk, &chunk) {
                return Err(Status::data_loss("a chunk does not match its checksum").into());
            }
            let checksum = source.payload.chunks[progress.next_chunk as usize];
            progress.outbox.push(v1::FetchResponse { data: chunk, checksum, ..v1::FetchResponse::default() });
            progress.next_chunk += 1;
        }
        Ok(())
    }
}

impl FetchProgress<'_> {
    /// Sends the payload's description, which precedes the first chunk. Does nothing if it was already sent.
    async fn send_header(&mut self, payload: &ChunkedPayload) -> Result<(), PopError> {
        if std::mem::replace(&mut self.header_sent, true) {
            return Ok(());
        }
        let (chunk_bytes, payload) = (payload.chunk_bytes, Some(payload.to_public()));
        self.outbox.push(v1::FetchResponse { payload, chunk_bytes, ..v1::FetchResponse::default() });
        self.sent().await
    }

    /// Waits until the transport has taken one response. Cancel safe.
    ///
    /// The rate quota delays the response, so the store treats a client that exceeds it like one that reads slowly.
    async fn sent(&mut self) -> Result<(), PopError> {
        if !self.outbox.is_empty() {
            self.access.wait_for_rate(self.caller).await;
        }
        let sent = timeout(DEADLINE_MAX, self.outbox.sent()).await;
        self.access.charge_bytes(self.caller, sent.unwrap_or(Err(PopError::ClientStalled))?);
        Ok(())
    }
}

fn is_not_large(status: &Status) -> bool {
    reason_of(status).as_deref() == Some(reason::NOT_LARGE)
}
