//! Contract tests of the transport port, over TCP and over the in-process transport.

mod in_process;
mod limits;
mod other_protocol;
mod over_tcp;
mod protection;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::status::{self, reason};
use trunkline_api::{Code, Message as _, Status};
use trunkline_cluster::OsProcess;
use trunkline_rpc::{
    Audit, Authentication, CallContext, CallOptions, Declaration, Limits, Needs, Network, Peer, Process,
    Receiver, Responder, Router, Sender, TrafficClass,
};
use trunkline_transport::{
    BoundSocket, ClientLimits, ClientOptions, GrpcTransport, InProcessRegistration, InProcessTransport,
    Listener, ListenerKind, Page, Pages, Routes, Wan, WanDialer,
};
use trunkline_wire::internal::{BootstrapRequest as Frame, BootstrapResponse as Answer};

const ECHO: Unary<Frame, Answer> = Unary::new("/test.Service/Echo");
const FAIL: Unary<Frame, Answer> = Unary::new("/test.Service/Fail");
const HANG: Unary<Frame, Answer> = Unary::new("/test.Service/Hang");
const DEADLINE: Unary<Frame, Answer> = Unary::new("/test.Service/Deadline");
const MISSING: Unary<Frame, Answer> = Unary::new("/test.Service/Missing");
const CHAT: Streaming<Frame, Answer> = Streaming::new("/test.Service/Chat");
const HANG_STREAM: Streaming<Frame, Answer> = Streaming::new("/test.Service/HangStream");
const REFUSE: Streaming<Frame, Answer> = Streaming::new("/test.Service/Refuse");

/// Sends an event when the handler that owns it is dropped.
struct DropSignal(mpsc::Sender<&'static str>);

impl Drop for DropSignal {
    fn drop(&mut self) {
        let _ = self.0.try_send("dropped");
    }
}

fn limited(limits: Limits) -> Declaration<Frame> {
    Declaration::new(limits, Needs::Listener, Audit::Denials)
}

fn frame(bytes: impl Into<Bytes>) -> Frame {
    Frame { map: bytes.into() }
}

fn router(events: mpsc::Sender<&'static str>) -> Router {
    let stream_events = events.clone();
    Router::new()
        .unary(ECHO, |context: CallContext, request: Frame| async move {
            let trace = context.trace.map(Bytes::from);
            Ok(Answer { map: trace.unwrap_or(request.map) })
        })
        .unary(FAIL, |_, _| async { Err(status::not_stored(&status::unavailable(reason::NO_QUORUM, "no"))) })
        .unary(HANG, move |_, _| {
            let dropped = DropSignal(events.clone());
            async move {
                let _dropped = dropped;
                std::future::pending::<Result<Answer, Status>>().await
            }
        })
        .unary(DEADLINE, |context: CallContext, _| async move {
            let left = context.deadline.saturating_duration_since(Instant::now());
            Ok(Answer { map: left.as_millis().to_string().into() })
        })
        .streaming(CHAT, |_, mut requests, responses: Responder<Answer>| async move {
            while let Some(request) = requests.next().await? {
                if request.map.is_empty() {
                    return Err(Status::aborted("enough"));
                }
                let _ = responses.send_owned(Answer { map: request.map }).await;
            }
            responses.send(&Answer { map: "bye".into() }).await.map_err(|_| Status::cancelled("gone"))
        })
        .streaming(HANG_STREAM, move |_, _, responses: Responder<Answer>| {
            let dropped = DropSignal(stream_events.clone());
            async move {
                let _dropped = dropped;
                let _ = responses.send(&Answer::default()).await;
                std::future::pending::<Result<(), Status>>().await
            }
        })
        .streaming(REFUSE, |_, _, _| async { Err(Status::permission_denied("not you")) })
}

/// A test server and a client connected to it.
struct Fixture {
    network: Network,
    listener: Option<Listener>,
    local: InProcessTransport,
    registration: Option<InProcessRegistration>,
    address: String,
    served: OsProcess,
    routes: Routes,
    healthy: Arc<AtomicBool>,
    events: mpsc::Receiver<&'static str>,
}

impl Fixture {
    async fn with(kind: ListenerKind) -> Self {
        Self::with_wan(kind, None).await
    }

    async fn with_wan(kind: ListenerKind, wan: Option<Arc<Wan>>) -> Self {
        let (events_tx, events) = mpsc::channel(16);
        let served = OsProcess::new(|_| ());
        let bound = BoundSocket::bind("127.0.0.1:0").await.expect("a free port");
        let address = bound.address().expect("bound").to_string();
        let routes = Routes::default();
        routes.replace(router(events_tx));
        let healthy = Arc::new(AtomicBool::new(true));
        let is_healthy = healthy.clone();
        let is_healthy = Arc::new(move || is_healthy.load(Ordering::Relaxed));
        let listener = Listener::serve(bound, kind, routes.clone(), is_healthy, &served.process());
        if let Some(wan) = &wan {
            wan.add_address(address.clone(), "sea".into());
        }
        let caller = process();
        let network = Network::new(match wan {
            Some(wan) => {
                GrpcTransport::over(caller.clone(), Arc::new(WanDialer::new(wan, "nyc".into(), caller)))
            }
            None => GrpcTransport::new(caller),
        });
        let listener = Some(listener);
        let (local, registration) = (InProcessTransport::default(), None);
        Self { network, listener, local, registration, address, served, routes, healthy, events }
    }

    /// Creates a fixture in which the server is reachable only in process.
    async fn in_process() -> Self {
        let mut fixture = Self::with(ListenerKind::Internal).await;
        fixture.listener = None;
        fixture.join();
        let fallback = GrpcTransport::new(process());
        fixture.network = Network::new(fixture.local.transport("nyc".into(), fallback));
        fixture
    }

    fn join(&mut self) {
        let process = self.served.process();
        self.registration = Some(self.local.join("nyc".into(), &self.address, self.routes.clone(), process));
    }

    async fn both() -> [Self; 2] {
        [Self::with(ListenerKind::Internal).await, Self::in_process().await]
    }

    fn peer(&self) -> Peer {
        Peer::new(self.address.as_str(), TrafficClass::Calls)
    }

    async fn call(&self, method: Unary<Frame, Answer>, bytes: &'static str) -> Result<Answer, Status> {
        self.network.call(&self.peer(), method, &frame(bytes), call_options()).await
    }
}

fn process() -> Process {
    OsProcess::new(|_| ()).process()
}

fn call_options() -> CallOptions {
    CallOptions::until(Instant::now() + Duration::from_secs(5))
}

async fn next(events: &mut mpsc::Receiver<&'static str>) -> &'static str {
    timeout(Duration::from_secs(5), events.recv()).await.expect("an event").expect("the router lives")
}

/// Checks that `leave` lets an open CHAT stream finish, and returns as soon as it has.
async fn assert_drains_last_stream(
    leave: impl Future<Output = ()>,
    (sender, mut receiver): (Sender<Frame>, Receiver<Answer>),
) {
    let finish = async {
        sender.send(&frame("two")).await.expect("the stream lives");
        assert_eq!(receiver.next().await.expect("open").expect("an echo").map, "two");
        drop(sender);
        while receiver.next().await.expect("open").is_some() {}
    };
    let began = Instant::now();
    tokio::join!(leave, finish);
    assert!(began.elapsed() < Duration::from_secs(4), "gone as soon as the last stream has ended");
}

#[tokio::test]
async fn call_returns_response_or_detailed_error() {
    for fixture in Fixture::both().await {
        assert_eq!(fixture.call(ECHO, "hello").await.expect("an answer").map, "hello");
        let error = fixture.call(FAIL, "").await.expect_err("a refusal");
        assert!(
            status::is_not_stored(&error) && status::reason_of(&error).as_deref() == Some(reason::NO_QUORUM)
        );
        assert_eq!(fixture.call(MISSING, "").await.expect_err("no such method").code(), Code::Unimplemented);
        let traced = CallOptions { trace: Some("00-1-2-01".to_owned()), ..call_options() };
        let response =
            fixture.network.call(&fixture.peer(), ECHO, &frame(""), traced).await.expect("an answer");
        assert_eq!(response.map, "00-1-2-01");
    }
}

#[tokio::test]
async fn deadlines_apply_on_both_sides() {
    for mut fixture in Fixture::both().await {
        // A requested deadline, the default, and the maximum.
        for (requested_seconds, given_ms) in [(Some(2), 2_000_u128), (None, 10_000), (Some(600), 60_000)] {
            let began = Instant::now();
            let deadline = requested_seconds.map(|seconds| began + Duration::from_secs(seconds));
            let options = CallOptions { deadline, ..CallOptions::default() };
            let response = fixture
                .network
                .call(&fixture.peer(), DEADLINE, &frame(""), options)
                .await
                .expect("an answer");
            let left: u128 = std::str::from_utf8(&response.map).expect("digits").parse().expect("digits");
            // Allow for the duration of the call and for rounding.
            let least = given_ms.saturating_sub(began.elapsed().as_millis() + 10);
            assert!((least..=given_ms).contains(&left), "{left} ms of {given_ms}");
        }
        let short = CallOptions::until(Instant::now() + Duration::from_millis(50));
        let error =
            fixture.network.call(&fixture.peer(), HANG, &frame(""), short).await.expect_err("nobody answers");
        assert_eq!(error.code(), Code::DeadlineExceeded);
        assert_eq!(next(&mut fixture.events).await, "dropped");
        let past = CallOptions::until(Instant::now());
        let error =
            fixture.network.call(&fixture.peer(), ECHO, &frame(""), past).await.expect_err("too late");
        assert_eq!(error.code(), Code::DeadlineExceeded);
    }
}

#[tokio::test]
async fn cancelled_call_drops_handler() {
    for mut fixture in Fixture::both().await {
        fixture.call(ECHO, "connect").await.expect("an answer");
        let peer = fixture.peer();
        let empty = Frame::default();
        let caller = fixture.network.call(&peer, HANG, &empty, CallOptions::default());
        assert!(timeout(Duration::from_millis(50), caller).await.is_err());
        assert_eq!(next(&mut fixture.events).await, "dropped");
        let (sender, mut receiver) =
            fixture.network.open(&peer, HANG_STREAM, CallOptions::default()).await.expect("open");
        receiver.next().await.expect("open").expect("a first message");
        drop((sender, receiver));
        assert_eq!(next(&mut fixture.events).await, "dropped");
    }
}

#[tokio::test]
async fn stream_ends_with_handler_status() {
    for fixture in Fixture::both().await {
        let (sender, mut receiver) =
            fixture.network.open(&fixture.peer(), CHAT, call_options()).await.expect("open");
        for round in 0..500_u32 {
            sender.send(&frame(round.to_string())).await.expect("the stream lives");
            assert_eq!(receiver.next().await.expect("open").expect("an echo").map, round.to_string());
        }
        drop(sender);
        assert_eq!(receiver.next().await.expect("open").expect("the last message").map, "bye");
        assert!(receiver.next().await.expect("a clean end").is_none());

        let (sender, mut receiver) =
            fixture.network.open(&fixture.peer(), CHAT, call_options()).await.expect("open");
        sender.send(&frame("")).await.expect("the stream lives");
        assert_eq!(receiver.next().await.expect_err("aborted").code(), Code::Aborted);
        timeout(Duration::from_secs(5), sender.closed()).await.expect("the sender learns it");

        let (_sender, mut receiver) =
            fixture.network.open(&fixture.peer(), REFUSE, call_options()).await.expect("open");
        assert_eq!(receiver.next().await.expect_err("refused").code(), Code::PermissionDenied);
    }
}

#[tokio::test]
async fn small_and_large_responses_keep_their_order() {
    let fixture = Fixture::with(ListenerKind::Clients(ClientLimits::new(ClientOptions::default()))).await;
    let (sender, mut receiver) =
        fixture.network.open(&fixture.peer(), CHAT, call_options()).await.expect("open");
    let sent = [(1, 10), (2, 100_000), (3, 70_000), (4, 10), (5, 100_000)]
        .map(|(byte, size)| frame(vec![byte; size]));
    for request in &sent {
        sender.send(request).await.expect("the stream lives");
    }
    sender.send(&frame("")).await.expect("the stream lives");
    for request in &sent {
        assert_eq!(receiver.next().await.expect("open").expect("an echo").map, request.map);
    }
    assert_eq!(receiver.next().await.expect_err("aborted").code(), Code::Aborted);
}

#[tokio::test]
async fn slow_reader_applies_backpressure() {
    for fixture in Fixture::both().await {
        let (sender, mut receiver) =
            fixture.network.open(&fixture.peer(), CHAT, CallOptions::default()).await.expect("open");
        let megabyte = frame(vec![1; 1 << 20]);
        let mut sent = 0;
        while timeout(Duration::from_millis(300), sender.send(&megabyte)).await.is_ok() {
            sent += 1;
            assert!(sent < 1_000, "nothing bounds the stream");
        }
        for _ in 0..sent {
            receiver.next().await.expect("open").expect("nothing is lost");
        }
    }
}

#[tokio::test]
async fn frame_size_limit_is_enforced() {
    for fixture in Fixture::both().await {
        let large = frame(vec![7; 7 << 20]);
        let response =
            fixture.network.call(&fixture.peer(), ECHO, &large, call_options()).await.expect("an answer");
        assert_eq!(response.map, large.map);
        let larger = frame(vec![7; 9 << 20]);
        fixture.network.call(&fixture.peer(), ECHO, &larger, call_options()).await.expect_err("too large");
    }
}
