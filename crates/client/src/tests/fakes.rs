//! A scripted fake of one datacenter's push and pop servers.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use trunkline_ports::{Receiver, Responder, Router};
use trunkline_testkit::{SimulatedNetwork, SimulatedProcess};
use trunkline_types::checksum;
use trunkline_wire::Status;
use trunkline_wire::status::{invalid, to_message};
use trunkline_wire::v1::{
    AckLevel, AckResponse, Delivery, FetchRequest, FetchResponse, GetReceiptResponse, LargePayload,
    ListTopicsResponse, Message, PopResponse, PushResponse, PushResult, PushStreamRequest,
    PushStreamResponse, PushStreamResult, SeekResponse, Subscription, pop_service, push_service,
    topic_service,
};

/// The chunk size of fetched payloads, in bytes.
const CHUNK: u32 = 1_000;

#[derive(Debug, Default)]
struct State {
    /// Errors to return from the next calls, in order. Later calls succeed.
    failures: VecDeque<Status>,
    /// Errors to return as the results of the next messages.
    refusals: VecDeque<Status>,
    taken: Vec<Vec<u8>>,
    /// The producer ID and sequence number of each accepted message.
    names: Vec<(Bytes, u64)>,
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
    fetches: u32,
    /// Whether to corrupt the next chunk.
    spoils: bool,
    /// The traceparent of each ping.
    pings: Vec<Option<String>>,
    /// The traceparent of each push.
    traces: Vec<Option<String>>,
    /// The ID of each seek received.
    seeks: Vec<String>,
}

impl State {
    fn take(&mut self, message: &Message) -> PushResult {
        if let Some(why) = self.refusals.pop_front() {
            return PushResult { error: Some(to_message(&why)), ..PushResult::default() };
        }
        self.taken.push(message.payload.to_vec());
        self.names.push((message.producer_id.clone(), message.producer_sequence));
        stored()
    }
}

fn stored() -> PushResult {
    PushResult { receipt: "r".to_owned(), reached: AckLevel::Local.into(), ..PushResult::default() }
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) datacenter: String,
    pub(super) address: String,
    pub(super) process: SimulatedProcess,
    state: Arc<Mutex<State>>,
}

impl Server {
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
    pub(super) fn also(&self, network: &SimulatedNetwork, router: Router) {
        network.listen(&self.process, &self.address, self.router().merge(router));
    }

    pub(super) fn fails_with(&self, failures: impl IntoIterator<Item = Status>) {
        self.state().failures.extend(failures);
    }

    pub(super) fn ends_streams(&self, after: u64, end: Option<Status>) {
        self.state().stream_end = end.map(|end| (after, end));
    }

    pub(super) fn takes_its_time(&self, pause: Duration) {
        self.state().pause = pause;
    }

    pub(super) fn refuses(&self, messages: impl IntoIterator<Item = Status>) {
        self.state().refusals.extend(messages);
    }

    pub(super) fn taken(&self) -> usize {
        self.state().taken.len()
    }

    pub(super) fn payloads(&self) -> Vec<String> {
        self.state().taken.iter().map(|payload| String::from_utf8_lossy(payload).into_owned()).collect()
    }

    pub(super) fn batches(&self) -> Vec<usize> {
        self.state().batches.clone()
    }

    /// Returns the accepted sequence numbers and the number of distinct producer IDs.
    pub(super) fn sequences(&self) -> (Vec<u64>, usize) {
        let state = self.state();
        let producers: std::collections::BTreeSet<_> = state.names.iter().map(|(id, _)| id.clone()).collect();
        (state.names.iter().map(|(_, sequence)| *sequence).collect(), producers.len())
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

    pub(super) fn gives(&self, payload: &Bytes, chunks: u32) {
        let mut state = self.state();
        (state.payload, state.fetches) = (payload.clone(), chunks);
    }

    pub(super) fn spoils_a_chunk(&self) {
        self.state().spoils = true;
    }

    pub(super) fn last(&self) -> Vec<u8> {
        self.state().taken.last().cloned().unwrap_or_default()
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
                let answer = state.failures.pop_front().map_or(Ok(()), Err).map(|()| PushResponse {
                    results: request.messages.iter().map(|message| state.take(message)).collect(),
                });
                async move { answer }
            })
            .streaming(push_service::PUSH_STREAM, move |_, requests, responses| {
                streams(stream.clone(), requests, responses)
            })
            .streaming(pop_service::FETCH, move |_, requests, responses| {
                fetches(fetch.clone(), requests, responses)
            })
            .unary(pop_service::POP, move |_, request| {
                let mut state = pop.lock().expect("not poisoned");
                state.previous.push(request.previous);
                state.next_token += 1;
                let delivery = Delivery { token: vec![state.next_token].into(), ..Delivery::default() };
                let answer = state.failures.pop_front().map_or(Ok(()), Err);
                async move {
                    answer.map(|()| PopResponse { deliveries: vec![delivery], ..PopResponse::default() })
                }
            })
            .unary(pop_service::ACK, move |_, request| {
                let mut state = ack.lock().expect("not poisoned");
                let answer = state.failures.pop_front().map_or(Ok(()), Err);
                state.acked.extend(request.tokens);
                async move { answer.map(|()| AckResponse {}) }
            })
            .unary(pop_service::SEEK, move |_, request| {
                let mut state = seek.lock().expect("not poisoned");
                state.seeks.push(request.seek_id);
                let answer = state.failures.pop_front().map_or(Ok(()), Err);
                async move { answer.map(|()| SeekResponse { subscription: Some(Subscription::default()) }) }
            })
            .unary(topic_service::LIST_TOPICS, move |_, _| {
                let answer = list.lock().expect("not poisoned").failures.pop_front().map_or(Ok(()), Err);
                async move { answer.map(|()| ListTopicsResponse::default()) }
            })
    }
}

async fn streams(
    state: Arc<Mutex<State>>,
    mut requests: Receiver<PushStreamRequest>,
    responses: Responder<PushStreamResponse>,
) -> Result<(), Status> {
    let refused = state.lock().expect("not poisoned").failures.pop_front();
    if let Some(refused) = refused {
        return Err(refused);
    }
    let pause = state.lock().expect("not poisoned").pause;
    let mut index = 0;
    // The large message being uploaded, the number of missing bytes, and the bytes received so far.
    let mut large: Option<(Message, u64, Vec<u8>)> = None;
    while let Some(request) = requests.next().await? {
        let mut results = Vec::new();
        if let Some(announced) = request.large {
            let refused = state.lock().expect("not poisoned").refusals.pop_front();
            match refused {
                None => {
                    let message = announced.message.expect("a message");
                    large = Some((message, announced.payload_bytes, Vec::new()));
                }
                Some(why) => {
                    let result = PushResult { error: Some(to_message(&why)), ..PushResult::default() };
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
                state.taken.push(std::mem::take(bytes));
                state.names.push((message.producer_id.clone(), message.producer_sequence));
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
            results.push(PushStreamResult { index, result: Some(state.take(&message)) });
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

async fn fetches(
    state: Arc<Mutex<State>>,
    mut requests: Receiver<FetchRequest>,
    responses: Responder<FetchResponse>,
) -> Result<(), Status> {
    let request = requests.next().await?.expect("a fetch request");
    let (payload, chunks) = {
        let state = state.lock().expect("not poisoned");
        (state.payload.clone(), state.fetches)
    };
    let whole = LargePayload { bytes: payload.len() as u64, checksum: checksum(&payload) };
    let head = FetchResponse { payload: Some(whole), chunk_bytes: CHUNK, ..FetchResponse::default() };
    let _ = responses.send(&head).await;
    let wanted = payload.chunks(CHUNK as usize).skip(request.first_chunk as usize);
    for (given, chunk) in (0..).zip(wanted) {
        if given == chunks {
            return Err(Status::unavailable("it fails"));
        }
        let mut data = chunk.to_vec();
        data[0] ^= u8::from(std::mem::take(&mut state.lock().expect("not poisoned").spoils));
        let response =
            FetchResponse { data: data.into(), checksum: checksum(chunk), ..FetchResponse::default() };
        let _ = responses.send(&response).await;
    }
    Ok(())
}
