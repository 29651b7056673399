//! A scripted fake of one datacenter's push and pop servers.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use trunkline_api::Status;
use trunkline_api::status::{invalid, to_message};
use trunkline_api::v1::{
    AckLevel, AckResponse, Delivery, FetchRequest, FetchResponse, GetReceiptResponse, LargePayload,
    ListTopicsResponse, Message, PopResponse, PushResponse, PushResult, PushStreamRequest,
    PushStreamResponse, PushStreamResult, SeekResponse, Subscription, pop_service, push_service,
    topic_service,
};
use trunkline_rpc::{Receiver, Responder, Router};
use trunkline_testkit::{SimulatedNetwork, SimulatedProcess};
use trunkline_types::checksum;

/// The chunk size of fetched payloads, in bytes.
const CHUNK_BYTES: u32 = 1_000;

#[derive(Debug, Default)]
struct State {
    /// Errors to return from the next calls, in order. Later calls succeed.
    failures: VecDeque<Status>,
    /// Errors to return as the results of the next messages.
    rejections: VecDeque<Status>,
    accepted: Vec<Vec<u8>>,
    /// The producer ID and sequence number of each accepted message.
    dedup_keys: Vec<(Bytes, u64)>,
    /// The number of messages in each stream request.
    batches: Vec<usize>,
    previous: Vec<Vec<Bytes>>,
    acked: Vec<Bytes>,
    next_token: u8,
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
    fn accept(&mut self, message: &Message) -> PushResult {
        if let Some(error) = self.rejections.pop_front() {
            return PushResult { error: Some(to_message(&error)), ..PushResult::default() };
        }
        self.accepted.push(message.payload.to_vec());
        self.dedup_keys.push((message.producer_id.clone(), message.producer_sequence));
        stored()
    }
}

fn stored() -> PushResult {
    PushResult { receipt: "r".to_owned(), reached: AckLevel::Local.into(), ..PushResult::default() }
}

#[derive(Debug)]
pub(super) struct FakeServer {
    pub(super) datacenter: String,
    pub(super) address: String,
    pub(super) process: SimulatedProcess,
    state: Arc<Mutex<State>>,
}

impl FakeServer {
    pub(super) fn start(network: &SimulatedNetwork, datacenter: &str) -> Self {
        let process = network.process(&format!("{datacenter}-server"), &datacenter.into());
        let server = Self {
            datacenter: datacenter.to_owned(),
            address: format!("{datacenter}-server:7001"),
            process,
            state: Arc::default(),
        };
        network.listen(&server.process, &server.address, server.router());
        server
    }

    /// Serves the methods of `router` in addition to the built-in ones.
    pub(super) fn add_routes(&self, network: &SimulatedNetwork, router: Router) {
        network.listen(&self.process, &self.address, self.router().merge(router));
    }

    pub(super) fn fail_calls(&self, failures: impl IntoIterator<Item = Status>) {
        self.state().failures.extend(failures);
    }

    pub(super) fn end_streams_after(&self, after: u64, end: Option<Status>) {
        self.state().stream_end = end.map(|end| (after, end));
    }

    pub(super) fn set_delay(&self, pause: Duration) {
        self.state().pause = pause;
    }

    pub(super) fn reject_messages(&self, messages: impl IntoIterator<Item = Status>) {
        self.state().rejections.extend(messages);
    }

    pub(super) fn accepted(&self) -> usize {
        self.state().accepted.len()
    }

    pub(super) fn payloads(&self) -> Vec<String> {
        self.state().accepted.iter().map(|payload| String::from_utf8_lossy(payload).into_owned()).collect()
    }

    pub(super) fn batches(&self) -> Vec<usize> {
        self.state().batches.clone()
    }

    /// Returns the accepted sequence numbers and the number of distinct producer IDs.
    pub(super) fn sequences(&self) -> (Vec<u64>, usize) {
        let state = self.state();
        let producers: std::collections::BTreeSet<_> =
            state.dedup_keys.iter().map(|(id, _)| id.clone()).collect();
        (state.dedup_keys.iter().map(|(_, sequence)| *sequence).collect(), producers.len())
    }

    pub(super) fn previous(&self) -> Vec<Vec<Bytes>> {
        self.state().previous.clone()
    }

    pub(super) fn acked(&self) -> Vec<Bytes> {
        self.state().acked.clone()
    }

    pub(super) fn seeks(&self) -> Vec<String> {
        self.state().seeks.clone()
    }

    pub(super) fn set_payload(&self, payload: &Bytes, chunks: u32) {
        let mut state = self.state();
        (state.payload, state.chunks_per_fetch) = (payload.clone(), chunks);
    }

    pub(super) fn corrupt_next_chunk(&self) {
        self.state().corrupt_next = true;
    }

    pub(super) fn last_payload(&self) -> Vec<u8> {
        self.state().accepted.last().cloned().unwrap_or_default()
    }

    pub(super) fn pings(&self) -> Vec<Option<String>> {
        self.state().pings.clone()
    }

    pub(super) fn traces(&self) -> Vec<Option<String>> {
        self.state().traces.clone()
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    fn router(&self) -> Router {
        let states: [_; 8] = std::array::from_fn(|_| self.state.clone());
        let [push, stream, pop, ack, list, ping, seek, fetch] = states;
        Router::new()
            .unary(push_service::GET_RECEIPT, move |context, request| {
                let is_ping = request.receipt.is_empty();
                if is_ping {
                    ping.lock().expect("not poisoned").pings.push(context.trace);
                }
                async move {
                    if is_ping {
                        return Err(invalid("receipt", "is not a receipt"));
                    }
                    Ok(GetReceiptResponse::default())
                }
            })
            .unary(push_service::PUSH, move |context, request| {
                let mut state = push.lock().expect("not poisoned");
                state.traces.push(context.trace);
                let response = state.failures.pop_front().map_or(Ok(()), Err).map(|()| PushResponse {
                    results: request.messages.iter().map(|message| state.accept(message)).collect(),
                });
                async move { response }
            })
            .streaming(push_service::PUSH_STREAM, move |_, requests, responses| {
                serve_push_stream(stream.clone(), requests, responses)
            })
            .streaming(pop_service::FETCH, move |_, requests, responses| {
                serve_fetch(fetch.clone(), requests, responses)
            })
            .unary(pop_service::POP, move |_, request| {
                let mut state = pop.lock().expect("not poisoned");
                state.previous.push(request.ack_tokens);
                state.next_token += 1;
                let delivery = Delivery { token: vec![state.next_token].into(), ..Delivery::default() };
                let response = state.failures.pop_front().map_or(Ok(()), Err);
                async move {
                    response.map(|()| PopResponse { deliveries: vec![delivery], ..PopResponse::default() })
                }
            })
            .unary(pop_service::ACK, move |_, request| {
                let mut state = ack.lock().expect("not poisoned");
                let response = state.failures.pop_front().map_or(Ok(()), Err);
                state.acked.extend(request.tokens);
                async move { response.map(|()| AckResponse {}) }
            })
            .unary(pop_service::SEEK, move |_, request| {
                let mut state = seek.lock().expect("not poisoned");
                state.seeks.push(request.seek_id);
                let response = state.failures.pop_front().map_or(Ok(()), Err);
                async move { response.map(|()| SeekResponse { subscription: Some(Subscription::default()) }) }
            })
            .unary(topic_service::LIST_TOPICS, move |_, _| {
                let response = list.lock().expect("not poisoned").failures.pop_front().map_or(Ok(()), Err);
                async move { response.map(|()| ListTopicsResponse::default()) }
            })
    }
}

async fn serve_push_stream(
    state: Arc<Mutex<State>>,
    mut requests: Receiver<PushStreamRequest>,
    responses: Responder<PushStreamResponse>,
) -> Result<(), Status> {
    let rejection = state.lock().expect("not poisoned").failures.pop_front();
    if let Some(rejection) = rejection {
        return Err(rejection);
    }
    let pause = state.lock().expect("not poisoned").pause;
    let mut index = 0;
    // The large message being uploaded, the number of missing bytes, and the bytes received so far.
    let mut large: Option<(Message, u64, Vec<u8>)> = None;
    while let Some(request) = requests.next().await? {
        let mut results = Vec::new();
        if let Some(header) = request.large {
            let rejection = state.lock().expect("not poisoned").rejections.pop_front();
            match rejection {
                None => {
                    let message = header.message.expect("a message");
                    large = Some((message, header.payload_bytes, Vec::new()));
                }
                Some(error) => {
                    let result = PushResult { error: Some(to_message(&error)), ..PushResult::default() };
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
                let mut state = state.lock().expect("not poisoned");
                state.accepted.push(std::mem::take(bytes));
                state.dedup_keys.push((message.producer_id.clone(), message.producer_sequence));
                if let Some((_, end)) = state.stream_end.clone().filter(|(after, _)| index >= *after) {
                    return Err(end);
                }
                large = None;
                results.push(PushStreamResult { index, result: Some(stored()) });
                index += 1;
            }
        }
        state.lock().expect("not poisoned").batches.push(request.messages.len());
        let mut ended = None;
        for message in request.messages {
            let mut state = state.lock().expect("not poisoned");
            if let Some((_, end)) = state.stream_end.clone().filter(|(after, _)| index >= *after) {
                ended = Some(end);
                break;
            }
            results.push(PushStreamResult { index, result: Some(state.accept(&message)) });
            index += 1;
        }
        tokio::time::sleep(pause).await;
        if responses.send(&PushStreamResponse { results }).await.is_err() {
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
        let state = state.lock().expect("not poisoned");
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
        data[0] ^= u8::from(std::mem::take(&mut state.lock().expect("not poisoned").corrupt_next));
        let response =
            FetchResponse { data: data.into(), checksum: checksum(chunk), ..FetchResponse::default() };
        let _ = responses.send(&response).await;
    }
    Ok(())
}
