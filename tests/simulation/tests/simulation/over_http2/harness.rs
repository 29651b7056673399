//! Test harness: a client host, a server host with a test service, and the pipes between them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::time::{Instant, sleep, timeout};
use trunkline_api::Status;
use trunkline_api::method::{Streaming, Unary};
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::{
    CallContext, CallOptions, Network, Peer, Receiver, Responder, Router, Sender, TrafficClass,
};
use trunkline_simulation::World;
use trunkline_simulation::pipes::{LinkConfig, Pipes};
use trunkline_testkit::SimulatedProcess;
use trunkline_transport::{GrpcTransport, Listener, ListenerKind, Routes};
use trunkline_types::limits::{DEFAULT_FAILURE_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_wire::internal::{BootstrapRequest as Frame, BootstrapResponse as Answer};

/// Sleeps for the requested time, then returns a response of the requested size.
pub(crate) const WORK: Unary<Frame, Answer> = Unary::new("/test.Service/Work");
/// Reads frames without responding, and sleeps for [`ServerState::read_delay`] after each.
pub(crate) const SINK: Streaming<Frame, Answer> = Streaming::new("/test.Service/Sink");
/// Sends consecutively numbered frames. The request gives the first number, the size and the interval.
pub(crate) const SOURCE: Streaming<Frame, Answer> = Streaming::new("/test.Service/Source");
/// Sends one frame, then waits for the client to close the stream.
pub(crate) const SILENT: Streaming<Frame, Answer> = Streaming::new("/test.Service/Silent");

pub(crate) const CLIENT: &str = "client";
pub(crate) const SERVER: &str = "server";
pub(crate) const ADDRESS: &str = "server:7000";

pub(crate) fn millis(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// The parameters of one [`WORK`] call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkRequest {
    pub(crate) id: u64,
    pub(crate) work_ms: u64,
    pub(crate) request_bytes: usize,
    pub(crate) response_bytes: usize,
}

impl WorkRequest {
    pub(crate) fn frame(self) -> Frame {
        let mut bytes = BytesMut::new();
        bytes.put_u64(self.id);
        bytes.put_u64(self.work_ms);
        bytes.put_u64(self.response_bytes as u64);
        bytes.put_bytes(7, self.request_bytes);
        Frame { map: bytes.freeze() }
    }

    /// Returns the expected response to call `id`.
    pub(crate) fn response(id: u64, response_bytes: usize) -> Answer {
        let mut bytes = BytesMut::new();
        bytes.put_u64(id);
        bytes.put_bytes(9, response_bytes);
        Answer { map: bytes.freeze() }
    }
}

/// Encodes `numbers` as a frame.
pub(crate) fn numbers(numbers: &[u64]) -> Frame {
    let mut bytes = BytesMut::new();
    numbers.iter().for_each(|number| bytes.put_u64(*number));
    Frame { map: bytes.freeze() }
}

/// The calls and bytes that the server has observed, and its read delay.
#[derive(Debug, Default)]
pub(crate) struct ServerState {
    /// How often each call ID has started.
    pub(crate) started: BTreeMap<u64, u32>,
    pub(crate) in_flight: BTreeSet<u64>,
    /// The times at which unfinished handlers were dropped, by call ID.
    pub(crate) dropped: BTreeMap<u64, Instant>,
    pub(crate) streams: usize,
    /// Bytes that the stream handlers have read. `sent` counts the bytes that they have sent.
    pub(crate) read: u64,
    pub(crate) sent: u64,
    /// Time that [`SINK`] spends on each frame.
    pub(crate) read_delay: Duration,
}

/// The test service. Its state survives server restarts.
#[derive(Clone, Debug, Default)]
pub(crate) struct TestService(Arc<Mutex<ServerState>>);

/// Records the end of a handler, whether it finishes or is dropped.
struct HandlerGuard {
    service: TestService,
    id: u64,
    done: bool,
}

impl Drop for HandlerGuard {
    fn drop(&mut self) {
        let mut state = self.service.state();
        state.in_flight.remove(&self.id);
        if !self.done {
            state.dropped.insert(self.id, Instant::now());
        }
    }
}

struct OpenStream(TestService);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.state().streams -= 1;
    }
}

impl TestService {
    pub(crate) fn state(&self) -> MutexGuard<'_, ServerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start_handler(&self, id: u64) -> HandlerGuard {
        let mut state = self.state();
        *state.started.entry(id).or_default() += 1;
        state.in_flight.insert(id);
        HandlerGuard { service: self.clone(), id, done: false }
    }

    fn stream(&self) -> OpenStream {
        self.state().streams += 1;
        OpenStream(self.clone())
    }

    async fn work(self, _: CallContext, request: Frame) -> Result<Answer, Status> {
        let mut bytes = request.map;
        let (id, work_ms, response_bytes) = (bytes.get_u64(), bytes.get_u64(), bytes.get_u64());
        let mut guard = self.start_handler(id);
        sleep(millis(work_ms)).await;
        guard.done = true;
        Ok(WorkRequest::response(id, usize::try_from(response_bytes).expect("small")))
    }

    pub(crate) fn router(&self) -> Router {
        let [work, sink, source, silent] = std::array::from_fn(|_| self.clone());
        Router::new()
            .unary(WORK, move |context, request| work.clone().work(context, request))
            .streaming(SINK, move |_, mut requests, _responses: Responder<Answer>| {
                let service = sink.clone();
                async move {
                    let _stream = service.stream();
                    while let Some(frame) = requests.next().await? {
                        let read_delay = service.state().read_delay;
                        sleep(read_delay).await;
                        service.state().read += frame.map.len() as u64;
                    }
                    Ok(())
                }
            })
            .streaming(SOURCE, move |_, mut requests, responses: Responder<Answer>| {
                let service = source.clone();
                async move {
                    let _stream = service.stream();
                    let Some(request) = requests.next().await? else { return Ok(()) };
                    let mut bytes: Bytes = request.map;
                    let (mut number, size, interval_ms) = (bytes.get_u64(), bytes.get_u64(), bytes.get_u64());
                    let size = usize::try_from(size).expect("small");
                    let sending = async {
                        loop {
                            let frame = WorkRequest::response(number, size);
                            responses.send(&frame).await.map_err(|_| Status::cancelled("gone"))?;
                            service.state().sent += frame.map.len() as u64;
                            number += 1;
                            sleep(millis(interval_ms)).await;
                        }
                    };
                    // Like every stream between nodes, this one ends when the peer exceeds the failure
                    // timeout.
                    let receiving = async {
                        while let Ok(received) = timeout(DEFAULT_FAILURE_TIMEOUT, requests.next()).await {
                            if received?.is_none() {
                                return Ok(());
                            }
                        }
                        Err(Status::unavailable("the caller is silent"))
                    };
                    tokio::select! {
                        sent = sending => sent,
                        received = receiving => received,
                    }
                }
            })
            .streaming(SILENT, move |_, mut requests, responses: Responder<Answer>| {
                let service = silent.clone();
                async move {
                    let Some(request) = requests.next().await? else { return Ok(()) };
                    let _stream = service.stream();
                    let mut bytes: Bytes = request.map;
                    let mut guard = service.start_handler(bytes.get_u64());
                    responses.send(&Answer::default()).await.map_err(|_| Status::cancelled("gone"))?;
                    // Wait until the client closes its side.
                    while requests.next().await?.is_some() {}
                    guard.done = true;
                    Ok(())
                }
            })
    }
}

/// One incarnation of the server.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) process: SimulatedProcess,
    pub(crate) listener: Listener,
}

/// The hosts `client` and `server`, connected by simulated pipes.
#[derive(Clone, Debug)]
pub(crate) struct Harness {
    pub(crate) world: World,
    pub(crate) pipes: Pipes,
    pub(crate) service: TestService,
    pub(crate) client: SimulatedProcess,
    pub(crate) network: Network,
    pub(crate) round_trip: Duration,
}

impl Harness {
    /// Creates the hosts. The seed determines the delay and the jitter between them.
    pub(crate) fn new(world: &World) -> Self {
        let pipes = Pipes::new(&world.random);
        let random = world.random.fork("ways");
        let jitter = millis(random.below(10));
        let mut round_trip = Duration::ZERO;
        for (from, to) in [(CLIENT, SERVER), (SERVER, CLIENT)] {
            let link = LinkConfig { delay: millis(random.below(76)), jitter, bytes_per_second: None };
            round_trip += link.delay + jitter;
            pipes.set_link(from, to, link);
        }
        let middlebox = random.one_in(3);
        pipes.set_middlebox(middlebox);
        world.log(format_args!("round trip {} ms, middlebox {middlebox}", round_trip.as_millis()));
        let client = world.network.process(CLIENT, &CLIENT.into());
        let network = Network::new(GrpcTransport::over(client.process(), pipes.dialer(CLIENT)));
        let (world, service) = (world.clone(), TestService::default());
        Self { world, pipes, service, client, network, round_trip }
    }

    pub(crate) fn start_server(&self) -> Server {
        let process = self.world.network.process(SERVER, &SERVER.into());
        let routes = Routes::default();
        routes.replace(self.service.router());
        let accept = self.pipes.listen(ADDRESS);
        let listener =
            Listener::serve(accept, ListenerKind::Internal, routes, Arc::new(|| true), &process.process());
        Server { process, listener }
    }

    pub(crate) async fn work(&self, task: WorkRequest, timeout_after: Duration) -> Result<Answer, Status> {
        self.work_as(TrafficClass::Calls, task, timeout_after).await
    }

    pub(crate) async fn work_as(
        &self,
        class: TrafficClass,
        task: WorkRequest,
        timeout_after: Duration,
    ) -> Result<Answer, Status> {
        let until = CallOptions::until(Instant::now() + timeout_after);
        self.network.call(&Peer::new(ADDRESS, class), WORK, &task.frame(), until).await
    }

    /// Establishes the connection of `class` by making one successful call.
    pub(crate) async fn connect(&self, class: TrafficClass) {
        let task = WorkRequest { id: 0, work_ms: 0, request_bytes: 0, response_bytes: 0 };
        self.work_as(class, task, millis(5_000)).await.expect("no fault is active");
    }

    /// Opens a [`SOURCE`] stream, and sends heartbeats until the returned guard is dropped.
    pub(crate) async fn source(
        &self,
        from: u64,
        frame_bytes: u64,
        interval_ms: u64,
    ) -> Result<(TaskGuard, Receiver<Answer>), Status> {
        let peer = Peer::new(ADDRESS, TrafficClass::Replication);
        let (sender, receiver) = self.network.open(&peer, SOURCE, CallOptions::default()).await?;
        sender
            .send(&numbers(&[from, frame_bytes, interval_ms]))
            .await
            .map_err(|_| Status::unavailable("closed"))?;
        Ok((self.heartbeats(sender), receiver))
    }

    fn heartbeats(&self, sender: Sender<Frame>) -> TaskGuard {
        let beating = async move {
            while sender.send(&Frame::default()).await.is_ok() {
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        self.client.process().spawn("heartbeats", beating).abort_on_drop()
    }

    /// Appends `summary` and a hash of all delivered bytes to the history.
    pub(crate) fn summarize(&self, summary: std::fmt::Arguments<'_>) {
        let (bytes, hash) = self.pipes.delivered();
        let scenario = std::thread::current().name().unwrap_or_default().to_owned();
        eprintln!("{scenario} seed {}: {summary}, {bytes} bytes", self.world.seed);
        self.world.log(summary);
        self.world.log(format_args!("{bytes} bytes were delivered, hash {hash:016x}"));
    }
}
