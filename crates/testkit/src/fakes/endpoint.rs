//! A scripted fake of one datacenter's push and pop servers.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use trunkline_api::Status;
use trunkline_api::status::{invalid, to_message};
use trunkline_api::v1::{
    AckLevel, AckRequest, AckResponse, FetchRequest, FetchResponse, GetReceiptResponse, LargePayload,
    ListTopicsResponse, Message, PopRequest, PopResponse, PushResponse, PushResult, PushStreamRequest,
    PushStreamResponse, PushStreamResult, ReleaseResponse, SeekResponse, Subscription, pop_service,
    push_service, topic_service,
};
use trunkline_rpc::{Receiver, Responder, Router};
use trunkline_types::MutexExt as _;
use trunkline_types::checksum;

use super::subscription::delivery;
use crate::network::SimulatedNetwork;
use crate::process::SimulatedProcess;

/// The chunk size of fetched payloads, in bytes.
const CHUNK_BYTES: u32 = 1_000;

#[derive(Debug, Default)]
struct State {
    /// Errors to return from the next calls, in order. Later calls succeed.
    failures: VecDeque<Status>,
    /// The results of the next messages, in order. Later messages are accepted.
    results: VecDeque<PushResult>,
    accepted: Vec<Message>,
    /// The number of messages in each stream request.
    batches: Vec<usize>,
    pop_tokens: Vec<Vec<Bytes>>,
    acked: Vec<Bytes>,
    released: Vec<Bytes>,
    /// The ID of the last message that a Pop has returned.
    last_id: u8,
    /// Whether a Pop with ack tokens never completes.
    stalls_acking_pops: bool,
    /// If set, each stream accepts this many messages and then ends with this status.
    stream_end: Option<(u64, Status)>,
    /// The delay before each stream response and before the end of a stream.
    pause: Duration,
    /// The payload that `Fetch` returns. Each stream fails after `chunks_per_fetch` chunks.
    payload: Bytes,
    chunks_per_fetch: u32,
    /// Whether to corrupt the next chunk.
    corrupt_next: bool,
    /// The traceparent of each ping.
    pings: Vec<Option<String>>,
    /// The traceparent of each push.
    traces: Vec<Option<String>>,
    /// The ID of each seek received.
    seeks: Vec<String>,
}

impl State {
    /// Returns the next scripted result, or else a success. Keeps the message unless the result is an error.
    fn accept(&mut self, message: Message) -> PushResult {
        let result = self.results.pop_front().unwrap_or_else(stored);
        if result.error.is_none() {
            self.accepted.push(message);
        }
        result
    }

    /// Returns the next scripted failure of a call.
    fn next_failure(&mut self) -> Result<(), Status> {
        self.failures.pop_front().map_or(Ok(()), Err)
    }
}

fn stored() -> PushResult {
    PushResult { receipt: "r".to_owned(), reached: AckLevel::Local.into(), ..PushResult::default() }
}

/// The public API of one datacenter. It records requests, and succeeds unless a test has scripted a failure.
///
/// A Pop returns up to two messages, which [`delivery`] builds with consecutive IDs.
#[derive(Debug)]
pub struct FakeEndpoint {
    /// The name of the datacenter.
    pub datacenter: String,
    /// The `HOST:PORT` that it listens at.
    pub address: String,
    /// The process that it runs in. Use it to pause or crash the endpoint.
    pub process: SimulatedProcess,
    state: Arc<Mutex<State>>,
}

impl FakeEndpoint {
    /// Starts an endpoint of `datacenter` that listens at `address`.
    pub fn start(network: &SimulatedNetwork, datacenter: &str, address: &str) -> Self {
        let process = network.process(&format!("{datacenter}-server"), &datacenter.into());
        let endpoint = Self {
            datacenter: datacenter.to_owned(),
            address: address.to_owned(),
            process,
            state: Arc::default(),
        };
        endpoint.add_routes(network, Router::new());
        endpoint
    }

    /// Serves the methods of `router` in addition to the built-in ones, or in their place.
    pub fn add_routes(&self, network: &SimulatedNetwork, router: Router) {
        network.listen(&self.process, &self.address, self.router().merge(router));
    }

    /// Makes the next calls fail with these errors, in order. Later calls succeed.
    pub fn fail_calls(&self, failures: impl IntoIterator<Item = Status>) {
        self.state().failures.extend(failures);
    }

    /// Makes each push stream accept `after` messages and then end with `end`. With `None`, streams stay open.
    pub fn end_streams_after(&self, after: u64, end: Option<Status>) {
        self.state().stream_end = end.map(|end| (after, end));
    }

    /// Sets the delay before each response to an Ack or on a push stream, and before the end of such a stream.
    pub fn set_delay(&self, pause: Duration) {
        self.state().pause = pause;
    }

    /// Rejects the next messages with these errors, in order.
    pub fn reject_messages(&self, messages: impl IntoIterator<Item = Status>) {
        let rejected = |error| PushResult { error: Some(to_message(&error)), ..PushResult::default() };
        self.script_results(messages.into_iter().map(rejected));
    }

    /// Sets the results of the next messages, in order.
    pub fn script_results(&self, results: impl IntoIterator<Item = PushResult>) {
        self.state().results.extend(results);
    }

    /// Makes every Pop that has ack tokens hang, without processing them.
    pub fn stall_acking_pops(&self) {
        self.state().stalls_acking_pops = true;
    }

    /// Returns the accepted messages.
    pub fn messages(&self) -> Vec<Message> {
        self.state().accepted.clone()
    }

    /// Returns the tokens of all Release calls.
    pub fn released(&self) -> Vec<Bytes> {
        self.state().released.clone()
    }

    /// Returns the number of accepted messages.
    pub fn accepted(&self) -> usize {
        self.state().accepted.len()
    }

    /// Returns the payloads of the accepted messages as text.
    pub fn payloads(&self) -> Vec<String> {
        self.state()
            .accepted
            .iter()
            .map(|message| String::from_utf8_lossy(&message.payload).into_owned())
            .collect()
    }

    /// Returns the number of messages in each request of a push stream.
    pub fn batches(&self) -> Vec<usize> {
        self.state().batches.clone()
    }

    /// Returns the accepted sequence numbers and the number of distinct producer IDs.
    pub fn sequences(&self) -> (Vec<u64>, usize) {
        let state = self.state();
        let producers: std::collections::BTreeSet<_> =
            state.accepted.iter().map(|message| &message.producer_id).collect();
        (state.accepted.iter().map(|message| message.producer_sequence).collect(), producers.len())
    }

    /// Returns the ack tokens of each Pop.
    pub fn pop_tokens(&self) -> Vec<Vec<Bytes>> {
        self.state().pop_tokens.clone()
    }

    /// Returns the tokens of all Ack calls.
    pub fn acked(&self) -> Vec<Bytes> {
        self.state().acked.clone()
    }

    /// Returns the ID of each Seek.
    pub fn seeks(&self) -> Vec<String> {
        self.state().seeks.clone()
    }

    /// Sets the payload that Fetch returns. Each stream fails after `chunks` chunks.
    pub fn set_payload(&self, payload: &Bytes, chunks: u32) {
        let mut state = self.state();
        (state.payload, state.chunks_per_fetch) = (payload.clone(), chunks);
    }

    /// Corrupts the next chunk that Fetch returns.
    pub fn corrupt_next_chunk(&self) {
        self.state().corrupt_next = true;
    }

    /// Returns the payload of the last accepted message.
    pub fn last_payload(&self) -> Vec<u8> {
        self.state().accepted.last().map(|message| message.payload.to_vec()).unwrap_or_default()
    }

    /// Returns the traceparent of each ping.
    pub fn pings(&self) -> Vec<Option<String>> {
        self.state().pings.clone()
    }

    /// Returns the traceparent of each Push.
    pub fn traces(&self) -> Vec<Option<String>> {
        self.state().traces.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    fn router(&self) -> Router {
        let [push, stream, pop, ack, release, list, ping, seek, fetch] =
            std::array::from_fn(|_| self.state.clone());
        Router::new()
            .unary(push_service::GET_RECEIPT, move |context, request| {
                let is_ping = request.receipt.is_empty();
                if is_ping {
                    ping.locked().pings.push(context.trace);
                }
                async move {
                    if is_ping {
                        return Err(invalid("receipt", "is not a receipt"));
                    }
                    Ok(GetReceiptResponse::default())
                }
            })
            .unary(push_service::PUSH, move |context, request| {
                let mut state = push.locked();
                state.traces.push(context.trace);
                let response = state.next_failure().map(|()| PushResponse {
                    results: request.messages.into_iter().map(|message| state.accept(message)).collect(),
                });
                async move { response }
            })
            .streaming(push_service::PUSH_STREAM, move |_, requests, responses| {
                serve_push_stream(stream.clone(), requests, responses)
            })
            .streaming(pop_service::FETCH, move |_, requests, responses| {
                serve_fetch(fetch.clone(), requests, responses)
            })
            .unary(pop_service::POP, move |_, request| serve_pop(pop.clone(), request))
            .unary(pop_service::ACK, move |_, request| serve_ack(ack.clone(), request))
            .unary(pop_service::RELEASE, move |_, request| {
                release.locked().released.extend(request.tokens);
                async { Ok(ReleaseResponse {}) }
            })
            .unary(pop_service::SEEK, move |_, request| {
                let mut state = seek.locked();
                state.seeks.push(request.seek_id);
                let response = state.next_failure();
                async move {
                    response.map(|()| SeekResponse {
                        subscription: Some(Subscription::default()),
                        delayed_messages: 0,
                    })
                }
            })
            .unary(topic_service::LIST_TOPICS, move |_, _| {
                let response = list.locked().next_failure();
                async move { response.map(|()| ListTopicsResponse::default()) }
            })
    }
}

async fn serve_pop(state: Arc<Mutex<State>>, request: PopRequest) -> Result<PopResponse, Status> {
    if state.locked().stalls_acking_pops && !request.ack_tokens.is_empty() {
        return std::future::pending().await;
    }
    let mut state = state.locked();
    state.pop_tokens.push(request.ack_tokens);
    state.next_failure()?;
    let deliveries = (0..request.max_messages.clamp(1, 2)).map(|_| {
        state.last_id += 1;
        delivery(state.last_id)
    });
    Ok(PopResponse { deliveries: deliveries.collect(), ..PopResponse::default() })
}

async fn serve_ack(state: Arc<Mutex<State>>, request: AckRequest) -> Result<AckResponse, Status> {
    let pause = state.locked().pause;
    tokio::time::sleep(pause).await;
    let mut state = state.locked();
    state.acked.extend(request.tokens);
    state.next_failure().map(|()| AckResponse {})
}

async fn serve_push_stream(
    state: Arc<Mutex<State>>,
    mut requests: Receiver<PushStreamRequest>,
    responses: Responder<PushStreamResponse>,
) -> Result<(), Status> {
    let rejection = state.locked().failures.pop_front();
    if let Some(rejection) = rejection {
        return Err(rejection);
    }
    let pause = state.locked().pause;
    let mut index = 0;
    // The large message being uploaded, the number of missing bytes, and the bytes received so far.
    let mut large: Option<(Message, u64, Vec<u8>)> = None;
    while let Some(request) = requests.next().await? {
        let mut results = Vec::new();
        if let Some(header) = request.large {
            let scripted = state.locked().results.pop_front();
            match scripted {
                None => {
                    let message = header.message.expect("a message");
                    large = Some((message, header.payload_bytes, Vec::new()));
                }
                Some(result) => {
                    results.push(PushStreamResult { index, result: Some(result) });
                    index += 1;
                }
            }
        }
        if let (Some((message, missing, bytes)), Some(chunk)) = (&mut large, request.chunk) {
            assert_eq!(chunk.checksum, Some(checksum(&chunk.data)));
            *missing -= chunk.data.len() as u64;
            bytes.extend_from_slice(&chunk.data);
            if *missing == 0 {
                assert_eq!(chunk.payload_checksum, Some(checksum(bytes)));
                let mut state = state.locked();
                state.accepted.push(Message { payload: std::mem::take(bytes).into(), ..message.clone() });
                if let Some((_, end)) = state.stream_end.clone().filter(|(after, _)| index >= *after) {
                    return Err(end);
                }
                large = None;
                results.push(PushStreamResult { index, result: Some(stored()) });
                index += 1;
            }
        }
        state.locked().batches.push(request.messages.len());
        let mut ended = None;
        for message in request.messages {
            let mut state = state.locked();
            if let Some((_, end)) = state.stream_end.clone().filter(|(after, _)| index >= *after) {
                ended = Some(end);
                break;
            }
            results.push(PushStreamResult { index, result: Some(state.accept(message)) });
            index += 1;
        }
        tokio::time::sleep(pause).await;
        if responses.send(&PushStreamResponse { results, ..Default::default() }).await.is_err() {
            break;
        }
        if let Some(ended) = ended {
            return Err(ended);
        }
    }
    tokio::time::sleep(pause).await;
    Ok(())
}

async fn serve_fetch(
    state: Arc<Mutex<State>>,
    mut requests: Receiver<FetchRequest>,
    responses: Responder<FetchResponse>,
) -> Result<(), Status> {
    let request = requests.next().await?.expect("a fetch request");
    let (payload, chunks) = {
        let state = state.locked();
        (state.payload.clone(), state.chunks_per_fetch)
    };
    let whole = LargePayload { bytes: payload.len() as u64, checksum: checksum(&payload) };
    let head = FetchResponse { payload: Some(whole), chunk_bytes: CHUNK_BYTES, ..FetchResponse::default() };
    let _ = responses.send(&head).await;
    let wanted = payload.chunks(CHUNK_BYTES as usize).skip(request.first_chunk as usize);
    for (given, chunk) in (0..).zip(wanted) {
        if given == chunks {
            return Err(Status::unavailable("it fails"));
        }
        let mut data = chunk.to_vec();
        data[0] ^= u8::from(std::mem::take(&mut state.locked().corrupt_next));
        let response =
            FetchResponse { data: data.into(), checksum: checksum(chunk), ..FetchResponse::default() };
        let _ = responses.send(&response).await;
    }
    Ok(())
}
