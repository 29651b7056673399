//! Connections over in-memory sockets, with handlers that only wait.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use prometheus_client::registry::Registry;
use tokio::io::{AsyncReadExt as _, DuplexStream};
use trunkline_kafka_wire::frame::{decode_response, encode_request};
use trunkline_kafka_wire::messages::{
    ApiVersionsRequest, DeleteTopicResult, DeleteTopicsRequest, DeleteTopicsResponse, FetchRequest,
    FetchResponse, MetadataRequest, MetadataResponse, ProducePartition, ProduceRequest, ProduceResponse,
    ProduceResult, TopicMetadata, TopicToDelete,
};
use trunkline_kafka_wire::{ApiKey, Client, ErrorCode, Topic};
use trunkline_rpc::Router;
use trunkline_testkit::SimulatedProcess;
use trunkline_transport::{Accept, Accepted, ClientLimits, ClientOptions, Listener, Protection};

use super::*;
use crate::call::millis;
use crate::error::Operation;

mod security;

const REQUEST_BUDGET_BYTES: usize = 1 << 20;

/// `Produce` takes its `timeout_ms`, and the name of its topic selects an effect. `DeleteTopics` denies the topic `denied`.
/// The `session_id` of a `Fetch` is its throttle time.
#[derive(Default)]
struct Fake {
    finished: Arc<AtomicUsize>,
    must_close: AtomicBool,
    /// `Metadata` uses up the budget for responses.
    unread: Mutex<Option<Reservation>>,
}

impl Fake {
    async fn produce(&self, call: &Call, request: ProduceRequest) -> ProduceResponse {
        sleep(millis(request.timeout_ms)).await;
        let name = request.topics[0].name.clone();
        let mut result = ProduceResult::default();
        match name.as_str() {
            "throttled" => call.throttle(Duration::from_secs(5)),
            "failed" => result.error_code = ErrorCode::NOT_LEADER_OR_FOLLOWER,
            "close" => self.must_close.store(true, Ordering::Relaxed),
            _ => {}
        }
        self.finished.fetch_add(1, Ordering::Relaxed);
        ProduceResponse { topics: vec![Topic::new(name, vec![result])], throttle_time_ms: 0 }
    }

    fn delete(call: &Call, name: String) -> DeleteTopicResult {
        call.context.caller.add_to_record(|| format!("topic={name}"));
        let error_code = match name.as_str() {
            "denied" => call.fail(&status::permission_denied("denied"), Operation::Admin).code,
            _ => ErrorCode::NONE,
        };
        DeleteTopicResult { name: Some(name), error_code, ..Default::default() }
    }
}

impl Handlers for Fake {
    fn handle<'a>(
        &'a self,
        call: &'a Call,
        request: AnyRequest,
    ) -> BoxFuture<'a, Result<AnyResponse, Status>> {
        Box::pin(async move {
            Ok(match request {
                AnyRequest::Produce(request) => AnyResponse::Produce(self.produce(call, request).await),
                AnyRequest::Fetch(request) => {
                    sleep(millis(request.max_wait_ms)).await;
                    call.throttle(millis(request.session_id));
                    AnyResponse::Fetch(FetchResponse::default())
                }
                AnyRequest::DeleteTopics(request) => {
                    let results =
                        request.topics.into_iter().map(|one| Self::delete(call, one.name.unwrap())).collect();
                    AnyResponse::DeleteTopics(DeleteTopicsResponse { throttle_time_ms: 0, results })
                }
                AnyRequest::Metadata(request) => {
                    let bytes = ClientOptions::default().response_bytes_max / 2;
                    *self.unread.lock().unwrap() = call.context.meter.as_ref().unwrap().reserve(bytes);
                    let topic = TopicMetadata { name: Some("t".repeat(1_000)), ..TopicMetadata::default() };
                    let topics = vec![topic; request.topics.unwrap().len()];
                    AnyResponse::Metadata(MetadataResponse { topics, ..MetadataResponse::default() })
                }
                other => panic!("unexpected {other:?}"),
            })
        })
    }

    fn must_close(&self) -> bool {
        self.must_close.load(Ordering::Relaxed)
    }
}

struct Incoming(mpsc::Receiver<DuplexStream>);

impl Accept for Incoming {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async move {
            match self.0.recv().await {
                Some(socket) => Ok((Box::new(socket) as Box<dyn Socket>, None)),
                None => std::future::pending().await,
            }
        })
    }
}

struct Server {
    sockets: mpsc::Sender<DuplexStream>,
    view: watch::Sender<Arc<ClusterView>>,
    /// The number of `Produce` handlers that have finished.
    finished: Arc<AtomicUsize>,
    listener: Listener,
    _process: SimulatedProcess,
}

impl Server {
    fn start(protection: Protection) -> Self {
        let (process, call) = (SimulatedProcess::standalone(1), Call::for_test(Router::new(), 0));
        let (backend, (view, views)) = (call.backend.clone(), watch::channel(call.view.clone()));
        let metrics = Arc::new(Metrics::new(&mut Registry::default(), Vec::new()));
        let (finished, (sockets, incoming)) = (Arc::new(AtomicUsize::new(0)), mpsc::channel(8));
        let counter = finished.clone();
        let options = ClientOptions { request_bytes_max: REQUEST_BUDGET_BYTES, ..ClientOptions::default() };
        let listener = Listener::serve_protocol(
            Incoming(incoming),
            Some(ClientLimits::new(options)),
            protection,
            &process.process(),
            move |connection, socket, closing| {
                let handlers = Box::new(Fake { finished: counter.clone(), ..Fake::default() });
                let service = Service {
                    backend: backend.clone(),
                    view: views.clone(),
                    handlers,
                    metrics: metrics.clone(),
                };
                serve(service, connection, socket, closing)
            },
        );
        Self { sockets, view, finished, listener, _process: process }
    }

    fn open() -> Self {
        Self::start(Protection::default())
    }

    fn socket(&self) -> DuplexStream {
        let (near, far) = tokio::io::duplex(4 << 20);
        self.sockets.try_send(far).unwrap();
        near
    }

    fn client(&self) -> Client<DuplexStream> {
        Client::new(self.socket(), "test")
    }
}

fn produce(topic: &str, timeout_ms: i32, bytes: usize) -> ProduceRequest {
    let partitions = vec![ProducePartition { index: 0, records: vec![0; bytes].into() }];
    let topics = vec![Topic::new(topic, partitions)];
    ProduceRequest { transactional_id: None, acks: 1, timeout_ms, topics }
}

fn delete(topics: &[&str]) -> DeleteTopicsRequest {
    let topics = topics.iter().map(|name| TopicToDelete { name: Some((*name).to_owned()), id: 0 });
    DeleteTopicsRequest { topics: topics.collect(), ..Default::default() }
}

async fn read_frame(socket: &mut (impl tokio::io::AsyncRead + Unpin)) -> Bytes {
    let mut frame = vec![0; socket.read_u32().await.unwrap() as usize];
    socket.read_exact(&mut frame).await.unwrap();
    frame.into()
}

/// Waits until the server closes the connection without a further response, and returns the seconds that this took.
async fn seconds_until_closed<S: Socket>(client: &mut Client<S>) -> u64 {
    let started = Instant::now();
    let error = client.receive::<ProduceRequest>(0).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    started.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn newer_api_versions_request_gets_version_0_and_keeps_the_connection() {
    let server = Server::open();
    let mut socket = server.socket();
    socket.write_all(&encode_request(99, 7, "", &ApiVersionsRequest::default()).concat()).await.unwrap();
    let (id, response) = decode_response::<ApiVersionsRequest>(0, read_frame(&mut socket).await).unwrap();
    assert_eq!((id, response.error_code), (7, ErrorCode::UNSUPPORTED_VERSION));
    assert!(response.api_keys.contains(&ApiKey::ApiVersions.listing()));
    let response = Client::new(socket, "").call(&ApiVersionsRequest::default()).await.unwrap();
    assert_eq!((response.error_code, response.api_keys.len()), (ErrorCode::NONE, ApiKey::ALL.len()));
    assert_eq!((response.api_keys[0].api_key, response.api_keys[0].min_version), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn requests_run_concurrently_and_are_answered_in_order() {
    let (server, started) = (Server::open(), Instant::now());
    let mut client = server.client();
    for timeout_ms in [3_000, 2_000, 1_000] {
        client.send(&produce("a", timeout_ms, 100_000)).await.unwrap();
    }
    for id in 1..=3 {
        client.receive::<ProduceRequest>(id).await.unwrap();
    }
    assert_eq!(started.elapsed().as_secs(), 3);
    assert_eq!(seconds_until_closed(&mut client).await, 597, "ten minutes after the last request");
}

#[tokio::test(start_paused = true)]
async fn administrative_request_runs_alone() {
    let (server, started) = (Server::open(), Instant::now());
    let mut client = server.client();
    client.send(&produce("a", 1_000, 0)).await.unwrap();
    client.send(&delete(&["a"])).await.unwrap();
    client.send(&produce("a", 1_000, 0)).await.unwrap();
    client.receive::<ProduceRequest>(1).await.unwrap();
    client.receive::<DeleteTopicsRequest>(2).await.unwrap();
    client.receive::<ProduceRequest>(3).await.unwrap();
    assert_eq!(started.elapsed().as_secs(), 2);
}

#[tokio::test(start_paused = true)]
async fn write_without_acks_has_no_response_and_its_error_closes_the_connection() {
    let server = Server::open();
    let mut client = server.client();
    client.send(&ProduceRequest { acks: 0, ..produce("a", 0, 0) }).await.unwrap();
    client.call(&produce("a", 0, 0)).await.unwrap();
    client.send(&ProduceRequest { acks: 0, ..produce("failed", 0, 0) }).await.unwrap();
    assert_eq!(seconds_until_closed(&mut client).await, 0);
}

#[tokio::test(start_paused = true)]
async fn write_finishes_after_its_client_has_left() {
    let server = Server::open();
    server.client().send(&ProduceRequest { acks: 0, ..produce("a", 5_000, 0) }).await.unwrap();
    sleep(Duration::from_secs(6)).await;
    assert_eq!(server.finished.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn handler_closes_the_connection_after_the_pending_responses() {
    let server = Server::open();
    let mut client = server.client();
    client.send(&produce("close", 1_000, 0)).await.unwrap();
    client.send(&produce("a", 5_000, 0)).await.unwrap();
    client.receive::<ProduceRequest>(1).await.unwrap();
    client.send(&produce("a", 0, 0)).await.unwrap();
    client.receive::<ProduceRequest>(2).await.unwrap();
    assert_eq!(seconds_until_closed(&mut client).await, 0);
    assert_eq!(server.finished.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn failed_write_closes_the_connection_only_when_the_broker_could_store_the_next() {
    let server = Server::open();
    server.view.send_modify(|view| Arc::make_mut(view).is_leader = false);
    let mut client = server.client();
    client.call(&produce("close", 0, 0)).await.unwrap();
    client.call(&produce("failed", 0, 0)).await.unwrap();
    server.view.send_modify(|view| Arc::make_mut(view).fallback_id = Some(0));
    client.call(&FetchRequest::default()).await.unwrap();
    client.send(&produce("a", 0, 0)).await.unwrap();
    assert_eq!(seconds_until_closed(&mut client).await, 0);
    assert_eq!(server.finished.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn throttle_of_a_fetch_delays_the_next_request() {
    let (server, started) = (Server::open(), Instant::now());
    let mut client = server.client();
    client.call(&produce("throttled", 0, 0)).await.unwrap();
    for seconds in [0, 5] {
        client.call(&FetchRequest { session_id: 5_000, ..FetchRequest::default() }).await.unwrap();
        assert_eq!(started.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn full_response_budget_discards_only_large_listings() {
    for (count, is_answered) in [(1, true), (100, false)] {
        let server = Server::open();
        let request = MetadataRequest { topics: Some(vec![Default::default(); count]), ..Default::default() };
        assert_eq!(server.client().call(&request).await.is_ok(), is_answered);
    }
}

#[tokio::test(start_paused = true)]
async fn former_leader_closes_connections_with_requests_in_flight() {
    let server = Server::open();
    let (mut writing, mut reading, mut idle) = (server.client(), server.client(), server.client());
    let started = Instant::now();
    writing.send(&produce("a", 60_000, 0)).await.unwrap();
    reading.send(&FetchRequest { max_wait_ms: 30_000, ..FetchRequest::default() }).await.unwrap();
    idle.call(&produce("a", 1_000, 0)).await.unwrap();
    server.view.send_modify(|view| Arc::make_mut(view).is_leader = false);
    assert_eq!(seconds_until_closed(&mut reading).await, 1);
    seconds_until_closed(&mut writing).await;
    assert_eq!(started.elapsed().as_secs(), 4, "the write must expire before its client repeats it");
    idle.call(&produce("a", 5_000, 0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn drain_finishes_writes_and_cancels_fetches() {
    let server = Server::open();
    let mut client = server.client();
    client.send(&produce("a", 3_000, 0)).await.unwrap();
    client.send(&FetchRequest { max_wait_ms: 30_000, ..FetchRequest::default() }).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    server.listener.drain(Instant::now()).await;
    client.receive::<ProduceRequest>(1).await.unwrap();
    assert_eq!(seconds_until_closed(&mut client).await, 0);
}

#[tokio::test(start_paused = true)]
async fn invalid_frames_close_the_connection_before_their_body() {
    let server = Server::open();
    for (size, key, version) in
        [(-1, 0, 8), (4, 0, 8), (18 << 20, 0, 8), ((17 << 10) + 9, 36, 1), (99, 0, 2), (99, 52, 0)]
    {
        let mut socket = server.socket();
        let head = [&i32::to_be_bytes(size)[..], &[0, key, 0, version, 0, 0, 0, 1]].concat();
        socket.write_all(&head).await.unwrap();
        assert_eq!(seconds_until_closed(&mut Client::new(socket, "")).await, 0, "{head:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn incomplete_request_reserves_only_what_has_arrived() {
    let server = Server::open();
    let frame = encode_request(8, 1, "", &produce("a", 0, REQUEST_BUDGET_BYTES * 3 / 5)).concat();
    let mut slow = server.socket();
    slow.write_all(&frame[..100]).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    server.client().call(&produce("a", 0, REQUEST_BUDGET_BYTES * 3 / 5)).await.unwrap();
    assert_eq!(seconds_until_closed(&mut Client::new(slow, "")).await, 59);
}

#[tokio::test(start_paused = true)]
async fn request_waits_for_the_budget_for_a_limited_time() {
    let (server, started) = (Server::open(), Instant::now());
    let (mut client, request) = (server.client(), produce("a", 2_000, REQUEST_BUDGET_BYTES / 2));
    client.send(&request).await.unwrap();
    client.send(&request).await.unwrap();
    for id in 1..=2 {
        client.receive::<ProduceRequest>(id).await.unwrap();
    }
    assert_eq!(started.elapsed().as_secs(), 4);
    client.send(&produce("a", 0, 2 * REQUEST_BUDGET_BYTES)).await.unwrap();
    assert_eq!(seconds_until_closed(&mut client).await, 60);
}
