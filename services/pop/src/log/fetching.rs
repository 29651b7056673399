//! The Fetch call. Streams a large payload in chunks from the nearest store that has it, and resumes at the
//! next store after a failure.
//!
//! A download does not count as an open stream, because the Consume streams of a principal could otherwise keep their own
//! messages from being downloaded. A rate quota delays the request for each chunk, so a download that waits holds none.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use trunkline_api::status::{reason, reason_of};
use trunkline_api::{Code, Status, v1};
use trunkline_delivery::token::Token;
use trunkline_rpc::data_access::Amount;
use trunkline_rpc::spans::MESSAGE_ID;
use trunkline_rpc::{CallContext, Peer, Receiver, TrafficClass};
use trunkline_types::access::Permission;
use trunkline_types::limits::{DEADLINE_MAX, THROTTLE_NOTICE_INTERVAL};
use trunkline_types::{ConsumerName, MessageId, Partition, PartitionedId, TopicId, TopicName, checksum};
use trunkline_wire::convert::chunked_payload::length;
use trunkline_wire::convert::is_archive_unreadable;
use trunkline_wire::internal::{ChunkedPayload, MessageAddress};

use crate::calls::egress::{Egress, EgressStream, Grant};
use crate::calls::outbox::Outbox;
use crate::calls::validate;
use crate::error::{PopError, invalid};
use crate::limits::FETCH_CHUNKS_AHEAD;
use crate::shared::Shared;
use crate::stores::payloads::PayloadReader;

/// A download that has waited this long for a rate quota sends an empty response, to show that the server is alive.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Handler of the Fetch call.
pub(crate) struct FetchHandler {
    pub(crate) shared: Arc<Shared>,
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
    egress: EgressStream<'a>,
    location: MessageAddress,
    uncommitted: bool,
    /// The index of the next chunk to queue for the client.
    next_chunk: u32,
    /// Whether the response that describes the payload has been queued.
    header_sent: bool,
    outbox: Outbox<v1::FetchResponse>,
    /// The time at which the transport took the last response.
    sent_at: Instant,
    /// Called every [`THROTTLE_NOTICE_INTERVAL`] while the download waits for a rate quota.
    on_throttled: &'a (dyn Fn() + Sync),
    /// The earliest time of the next such call.
    notice_at: Instant,
}

impl FetchHandler {
    /// Serves a Fetch. If the request names a delivery, calls `on_throttled` with it regularly while the download waits
    /// for a rate quota.
    pub(crate) async fn fetch(
        &self,
        CallContext { deadline, caller, .. }: CallContext,
        mut requests: Receiver<v1::FetchRequest>,
        outbox: Outbox<v1::FetchResponse>,
        on_throttled: &(dyn Fn((TopicName, ConsumerName), Token) + Sync),
    ) -> Result<(), PopError> {
        let request = requests.next().await?.unwrap_or_default();
        caller.trace.set_names(&request.topic, &request.consumer);
        if let Some(span) = caller.trace.span() {
            let partition = request.partition.and_then(Partition::new).unwrap_or_default();
            span.attribute(
                MESSAGE_ID,
                PartitionedId { partition, id: MessageId(request.message_id) }.to_string(),
            );
        }
        let name = validate::topic(&request.topic)?;
        validate::message_id("message_id", request.message_id)?;
        let delivery = delivery_of(&request)?;
        let on_throttled = || {
            if let Some((consumer, token)) = &delivery {
                on_throttled((name.clone(), consumer.clone()), *token);
            }
        };
        let is_backup = request.waiting
            || (self.shared.access.may_back_up(&caller)
                && self.shared.access.check(&caller, Permission::Consume, &name).is_err());
        let grant = if is_backup { Grant::Backup } else { Grant::Consume };
        Egress::new(&self.shared.access, &caller, &name, grant)
            .stream(|egress| self.download(egress, &request, deadline, outbox, &on_throttled))
            .await
    }

    async fn download(
        &self,
        egress: EgressStream<'_>,
        request: &v1::FetchRequest,
        deadline: Instant,
        outbox: Outbox<v1::FetchResponse>,
        on_throttled: &(dyn Fn() + Sync),
    ) -> Result<(), PopError> {
        let (name, until) = (egress.topic(), trunkline_cluster::respond_by(deadline));
        let Some(topic) = self.shared.topics.resolve(name, until).await? else {
            return Err(PopError::NoTopic(name.clone()));
        };
        let topic =
            self.shared.topics.partition_id(name, topic, "partition", request.partition, until).await?;
        let topic = if request.waiting { topic.delay_log() } else { topic };
        let location = MessageAddress { topic_id: topic.0, message_id: request.message_id };
        let mut progress = FetchProgress {
            egress,
            location,
            uncommitted: request.uncommitted,
            next_chunk: request.first_chunk,
            header_sent: false,
            outbox,
            sent_at: Instant::now(),
            on_throttled,
            notice_at: Instant::now(),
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
        for store in self.shared.peers.stores(topic.bucket()).iter() {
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
            (Some(status), ..) if is_archive_unreadable(&status) => status.into(),
            _ => PopError::StoresUnreadable,
        })
    }

    /// Moves each requested chunk into the outbox as soon as it arrives, and requests another when the client has taken
    /// one and the rate quota allows it. Chunks left in the store's stream would be uncounted, and would block the
    /// connection that all fetches share.
    async fn stream_from(&self, peer: &Peer, progress: &mut FetchProgress<'_>) -> Result<(), FetchError> {
        let mut source = PayloadReader::open(
            self.shared.peers.ctx(),
            peer,
            progress.location,
            progress.next_chunk,
            progress.uncommitted,
        )
        .await?;
        progress.send_header(&source.payload).await.map_err(FetchError::Client)?;
        let egress = progress.egress;
        let (count, mut next_request) = (source.payload.count(), progress.next_chunk);
        let mut turn = pin!(egress.wait());
        while progress.next_chunk < count {
            let (in_flight, unsent) = ((next_request - progress.next_chunk) as usize, progress.outbox.len());
            // Once this is true, it stays true until the request. `turn` is thus polled while it is in the queue.
            let has_room = next_request < count && in_flight + unsent < FETCH_CHUNKS_AHEAD as usize;
            let notice_at = progress.notice_at;
            let chunk = tokio::select! {
                biased;
                sent = progress.sent(), if unsent > 0 => {
                    sent.map_err(FetchError::Client)?;
                    continue;
                }
                () = &mut turn, if has_room => {
                    turn.set(egress.wait());
                    egress.prepay_chunk(length(source.payload.bytes, source.payload.chunk_bytes, next_request));
                    next_request += 1;
                    source.request_chunks(1).await;
                    continue;
                }
                chunk = source.chunk(), if in_flight > 0 => chunk?,
                () = sleep_until(notice_at), if has_room => {
                    progress.report_throttling(in_flight + unsent == 0);
                    source.request_chunks(0).await;
                    continue;
                }
            };
            if !source.payload.is_valid_chunk(progress.next_chunk, &chunk) {
                return Err(Status::data_loss("a chunk does not match its checksum").into());
            }
            let checksum = source.payload.chunks[progress.next_chunk as usize];
            let amount = Amount { messages: 0, bytes: chunk.len() as u64 };
            let response = v1::FetchResponse { data: chunk, checksum, ..v1::FetchResponse::default() };
            progress.outbox.push(egress.clear_prepaid(response, [amount]));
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
        self.outbox.push_without_payloads(v1::FetchResponse {
            payload,
            chunk_bytes,
            ..v1::FetchResponse::default()
        });
        self.sent().await
    }

    /// Waits until the transport has taken one response. Cancel safe.
    async fn sent(&mut self) -> Result<(), PopError> {
        timeout(DEADLINE_MAX, self.outbox.sent()).await.unwrap_or(Err(PopError::ClientStalled))?;
        self.sent_at = Instant::now();
        Ok(())
    }

    /// Keeps the delivery and the client from timing out. `is_idle` is whether no chunk is on its way to the client.
    fn report_throttling(&mut self, is_idle: bool) {
        self.notice_at = Instant::now() + THROTTLE_NOTICE_INTERVAL;
        (self.on_throttled)();
        if is_idle && self.sent_at.elapsed() >= SILENCE_MAX {
            self.outbox.push_without_payloads(v1::FetchResponse {
                checksum: checksum(&[]),
                ..v1::FetchResponse::default()
            });
        }
    }
}

/// Validates the consumer name and the token of the delivery that `request` names, if it names one.
fn delivery_of(request: &v1::FetchRequest) -> Result<Option<(ConsumerName, Token)>, PopError> {
    if request.token.is_empty() {
        return Ok(None);
    }
    let token = Token::decode(&request.token).map_err(|problem| invalid("token", problem.to_string()))?;
    Ok(Some((validate::consumer(&request.consumer)?, token)))
}

fn is_not_large(status: &Status) -> bool {
    reason_of(status).as_deref() == Some(reason::NOT_LARGE)
}
