//! Limits of the listener for clients, and what stock gRPC clients and proxies rely on.

#![cfg(test)]

use std::convert::Infallible;
use std::io::Write as _;

use futures::future::{BoxFuture, join_all};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame as BodyFrame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prometheus_client::registry::Registry;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::sleep;
use trunkline_api::v1::{self, pop_service, push_service};
use trunkline_rpc::{Backpressure, CallClass, Task};
use trunkline_transport::{Accept, Socket};

use super::*;

const MIB: usize = 1 << 20;
const READ: &str = pop_service::READ.path();
const POP: &str = pop_service::POP.path();
const CONSUME: &str = pop_service::CONSUME.path();
const PUSH: &str = push_service::PUSH.path();
const PUSH_STREAM: &str = push_service::PUSH_STREAM.path();

type BodySender = futures::channel::mpsc::Sender<Result<BodyFrame<Bytes>, Infallible>>;
type RequestBody = StreamBody<futures::channel::mpsc::Receiver<Result<BodyFrame<Bytes>, Infallible>>>;

struct Pipes(mpsc::Receiver<DuplexStream>, Option<usize>);

impl Accept for Pipes {
    fn accept(&mut self) -> BoxFuture<'_, std::io::Result<trunkline_transport::Accepted>> {
        Box::pin(async {
            let Some(pipe) = self.0.recv().await else { return std::future::pending().await };
            Ok((Box::new(pipe) as Box<dyn Socket>, None))
        })
    }

    fn connections_max(&self) -> Option<usize> {
        self.1
    }
}

/// A listener on in-memory pipes, so that tests can run on paused time.
struct Server {
    pipes: mpsc::Sender<DuplexStream>,
    metrics: Registry,
    _listener: Listener,
}

struct Client {
    requests: SendRequest<RequestBody>,
    connection: Task,
}

impl Server {
    fn new(options: ClientOptions) -> Self {
        Self::with_connections_max(options, None)
    }

    /// Read returns 1 MiB, Pop never returns, Push returns at once, and Consume sends 1 MiB responses forever.
    /// PushStream reads one request every 10 seconds.
    fn with_connections_max(options: ClientOptions, connections_max: Option<usize>) -> Self {
        let large = || Answer { map: vec![0; MIB].into() };
        let method = Unary::<Frame, Answer>::new;
        let consume = move |_, _: Receiver<Frame>, responses: Responder<Answer>| async move {
            while responses.send(&large()).await.is_ok() {}
            Ok(())
        };
        let push_stream = |_, mut requests: Receiver<Frame>, _: Responder<Answer>| async move {
            while requests.next().await?.is_some() {
                sleep(Duration::from_secs(10)).await;
            }
            Ok(())
        };
        let class = |class| limited(Limits::new(class, Backpressure::None));
        let read = limited(Limits::new(CallClass::Poll, Backpressure::Discard));
        let routes = Routes::default();
        routes.replace(
            router(mpsc::channel(1).0)
                .declare_unary(method(READ), read, move |_, _| async move {
                    sleep(Duration::from_millis(1)).await;
                    Ok(large())
                })
                .declare_unary(method(POP), limited(Limits::POLL), |_, _| std::future::pending())
                .declare_unary(method(PUSH), class(CallClass::Push), |_, _| async { Ok(Answer::default()) })
                .unary(FAIL, |_, _| async { Err(status::invalid("topic", "x".repeat(MIB))) })
                .declare_streaming(Streaming::new(PUSH_STREAM), class(CallClass::PushStream), push_stream)
                .declare_streaming(Streaming::new(CONSUME), limited(Limits::POLL), consume),
        );
        let (limits, mut metrics) = (ClientLimits::new(options), Registry::default());
        limits.register(&mut metrics);
        let (pipes, accepted) = mpsc::channel(1);
        let accept = Pipes(accepted, connections_max);
        let _listener =
            Listener::serve(accept, ListenerKind::Clients(limits), routes, Arc::new(|| true), &process());
        Self { pipes, metrics, _listener }
    }

    async fn pipe(&self) -> DuplexStream {
        let (near, far) = duplex(MIB);
        self.pipes.send(far).await.unwrap();
        near
    }

    async fn connect(&self) -> Client {
        let mut builder = Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(1_024);
        let (requests, connection) = builder.handshake(TokioIo::new(self.pipe().await)).await.unwrap();
        Client { requests, connection: process().spawn("connection", async { drop(connection.await) }) }
    }

    /// Returns a metric's value once all tasks are idle.
    async fn metric(&self, name: &str) -> usize {
        settle().await;
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.metrics).unwrap();
        text.lines().find_map(|line| line.strip_prefix(name)).expect(name).trim().parse().unwrap()
    }
}

/// Paused time advances only when all tasks are idle.
async fn settle() {
    sleep(Duration::from_millis(10)).await;
}

impl Client {
    /// Starts a call and sends `body`. The request ends when the returned sender is dropped.
    fn open(
        &mut self,
        path: &str,
        body: Vec<u8>,
    ) -> (BodySender, BoxFuture<'static, http::Response<Incoming>>) {
        let (mut sender, frames) = futures::channel::mpsc::channel(1);
        sender.try_send(Ok(BodyFrame::data(body.into()))).unwrap();
        let request = http::Request::post(format!("http://server{path}")).header("grpc-encoding", "gzip");
        let response = self.requests.send_request(request.body(StreamBody::new(frames)).unwrap());
        (sender, Box::pin(async { response.await.expect("a response") }))
    }

    /// Makes a call and returns the first response message.
    async fn call(&mut self, path: &str, body: Vec<u8>) -> Result<Bytes, Status> {
        let (_, response) = self.open(path, body);
        outcome(response.await).await
    }
}

async fn outcome(response: http::Response<Incoming>) -> Result<Bytes, Status> {
    if let Some(error) = Status::from_header_map(response.headers()) {
        return Err(error);
    }
    let body = response.into_body().collect().await.expect("a complete body");
    let status = Status::from_header_map(body.trailers().expect("trailers")).expect("a status");
    if status.code() == Code::Ok {
        Ok(body.to_bytes().get(5..).map(Bytes::copy_from_slice).unwrap_or_default())
    } else {
        Err(status)
    }
}

fn prefixed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
}

fn empty() -> Vec<u8> {
    prefixed(0, &[])
}

/// A request message of exactly `bytes` bytes, which must be between 17 KiB and 2 MiB.
fn frame_of(bytes: usize) -> Vec<u8> {
    prefixed(0, &frame(vec![0; bytes - 4]).encode_to_vec())
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(message).unwrap();
    prefixed(1, &encoder.finish().unwrap())
}

#[track_caller]
fn assert_overloaded(outcome: Result<Bytes, Status>, setting: &str) {
    let error = outcome.map(drop).expect_err(setting);
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert!(error.message().contains(setting) && status::retry_after(&error).is_some(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn polls_do_not_block_other_calls() {
    let server = Server::new(ClientOptions { calls_max: 1, polls_max: 3, ..Default::default() });
    let mut client = server.connect().await;
    let (_, _poll) = client.open(POP, empty());
    let stream = client.open(CONSUME, empty()).1.await;
    settle().await;
    assert_overloaded(client.call(POP, empty()).await, "clients.polls-max");
    assert_eq!(server.metric("client_polls").await, 2, "one connection gets three quarters of the slots");
    client.call(PUSH, empty()).await.unwrap();
    client.call(ECHO.path(), empty()).await.unwrap();
    drop(stream);
    settle().await;
    client.call(READ, empty()).await.expect("the stream's slot is free again");
}

#[tokio::test(start_paused = true)]
async fn client_that_retries_at_once_is_held_back() {
    let server = Server::new(ClientOptions { polls_max: 1, ..Default::default() });
    let mut client = server.connect().await;
    let (_, _poll) = client.open(POP, empty());
    settle().await;
    let started = Instant::now();
    for _ in 0..400 {
        assert_overloaded(client.call(POP, empty()).await, "clients.polls-max");
    }
    assert!(started.elapsed() > Duration::from_millis(1_900), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn drain_ends_the_hold_of_a_rejection() {
    let server = Server::new(ClientOptions { polls_max: 1, ..Default::default() });
    let mut client = server.connect().await;
    let (_, _poll) = client.open(POP, empty());
    settle().await;
    // The rejections beyond 200 are held for 10 ms more each.
    let responses: Vec<_> = (0..215).map(|_| client.open(POP, empty()).1).collect();
    settle().await;
    let started = Instant::now();
    let rejected = async {
        for response in responses {
            assert_overloaded(outcome(response.await).await, "clients.polls-max");
        }
        started.elapsed()
    };
    let (elapsed, ()) = tokio::join!(rejected, server._listener.drain(started + Duration::from_secs(1)));
    assert!(elapsed < Duration::from_millis(50), "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn incomplete_requests_are_counted() {
    let server = Server::new(ClientOptions { request_bytes_max: 16 * MIB, ..Default::default() });
    let (mut stalled, mut other) = (server.connect().await, server.connect().await);
    let request = frame_of(MIB);
    let calls: Vec<_> = (0..12).map(|_| stalled.open(PUSH, request[..request.len() - 1].to_vec())).collect();
    assert_eq!(server.metric("client_request_bytes").await, 12 * MIB);
    assert_overloaded(stalled.call(PUSH, request.clone()).await, "clients.request-bytes-max");
    other.call(PUSH, request).await.expect("another connection has room");
    stalled.call(ECHO.path(), frame_of(MIB)).await.expect("other methods have a budget of their own");
    for (_sender, response) in calls {
        assert_eq!(outcome(response.await).await.unwrap_err().code(), Code::DeadlineExceeded);
    }
    assert_eq!(server.metric("client_request_bytes").await, 0);
}

#[tokio::test(start_paused = true)]
async fn announced_size_reserves_nothing() {
    let server = Server::new(ClientOptions::default());
    let (mut client, request) = (server.connect().await, frame_of(MIB));
    let (mut sender, response) = client.open(ECHO.path(), request[..105].to_vec());
    assert_eq!(server.metric("client_request_bytes").await, 100);
    sender.try_send(Ok(BodyFrame::data(Bytes::copy_from_slice(&request[105..110])))).unwrap();
    assert_eq!(server.metric("client_request_bytes").await, 200);
    sender.try_send(Ok(BodyFrame::data(Bytes::copy_from_slice(&request[110..])))).unwrap();
    drop(sender);
    assert_eq!(outcome(response.await).await.unwrap(), request[5..]);
}

#[tokio::test(start_paused = true)]
async fn request_gets_its_final_buffer_early() {
    let server = Server::new(ClientOptions::default());
    let mut client = server.connect().await;
    let _call = client.open(ECHO.path(), frame_of(MIB)[..MIB / 4].to_vec());
    assert_eq!(server.metric("client_request_bytes").await, MIB);
}

#[tokio::test(start_paused = true)]
async fn receive_windows_are_counted() {
    let server = Server::new(ClientOptions { request_bytes_max: 16 * MIB, ..Default::default() });
    let (mut client, mut other) = (server.connect().await, server.connect().await);
    let mut streams = Vec::new();
    for _ in 0..8 {
        streams.push(client.open(PUSH_STREAM, frame_of(MIB / 8).repeat(20)).1);
        settle().await;
    }
    // Each stalled stream holds a window of 2 MiB and its queue. Five fit in the connection's 12 MiB.
    assert_eq!(server.metric("client_unread_bytes").await / MIB, 11);
    client.call(PUSH, empty()).await.expect("other methods are not affected");
    other.call(PUSH_STREAM, empty().repeat(3)).await.expect("another connection has room");
    let mut outcomes = join_all(join_all(streams).await.into_iter().map(outcome)).await;
    outcomes.drain(5..).for_each(|outcome| assert_overloaded(outcome, "clients.request-bytes-max"));
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(server.metric("client_unread_bytes").await, 0);
}

#[tokio::test(start_paused = true)]
async fn requests_count_at_their_decoded_size() {
    let server = Server::new(ClientOptions::default());
    let mut client = server.connect().await;
    let messages = vec![v1::Message::default(); 1_000];
    let request = v1::PushStreamRequest { messages, ..Default::default() }.encode_to_vec();
    let _stream = client.open(PUSH_STREAM, prefixed(0, &request));
    assert_eq!(server.metric("client_request_bytes").await, 2_000 + 576_000);
}

#[tokio::test(start_paused = true)]
async fn unread_errors_are_counted() {
    let server = Server::new(ClientOptions { response_bytes_max: MIB, ..Default::default() });
    let (mut pipe, far) = duplex(1_024);
    server.pipes.send(far).await.unwrap();
    pipe.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let mut calls = 0_u32;
    // A HEADERS frame that ends its stream, with HPACK for POST, http and the unknown path "/".
    let call = |id: u32| [&[0, 0, 3, 1, 5][..], &id.to_be_bytes(), &[0x83, 0x86, 0x84]].concat();
    while pipe.write_all(&call(2 * calls + 1)).await.is_ok() {
        calls += 1;
        assert!(calls < 10_000, "the server keeps queueing errors");
    }
    assert_eq!(server.metric("client_evictions_total").await, 1);
    assert_eq!(server.metric("client_response_bytes").await, 0);
}

#[tokio::test(start_paused = true)]
async fn internal_listener_limits_incomplete_requests() {
    let (pipes, accepted) = mpsc::channel(1);
    let routes = Routes::starting(router(mpsc::channel(1).0));
    let _listener =
        Listener::serve(Pipes(accepted, None), ListenerKind::Internal, routes, Arc::new(|| true), &process());
    let server = Server { pipes, metrics: Registry::default(), _listener };
    let (mut stalled, mut other) = (server.connect().await, server.connect().await);
    // Each announces 8 MiB, which adds up to three quarters of the budget.
    let _calls: Vec<_> = (0..24).map(|_| stalled.open(ECHO.path(), vec![0, 0, 0x80, 0, 0])).collect();
    settle().await;
    assert_overloaded(stalled.call(ECHO.path(), frame_of(MIB)).await, "incomplete");
    other.call(ECHO.path(), frame_of(MIB)).await.expect("another connection has room");
}

#[tokio::test(start_paused = true)]
async fn http1_connection_may_be_idle_for_longer_than_a_request_may_take() {
    let (pipes, accepted) = mpsc::channel(1);
    let kind = ListenerKind::Admin(Pages::new(|_: &str, _: &Authentication| None));
    let _listener =
        Listener::serve(Pipes(accepted, None), kind, Routes::default(), Arc::new(|| true), &process());
    let server = Server { pipes, metrics: Registry::default(), _listener };
    let (mut pipe, mut response) = (server.pipe().await, [0; 4_096]);
    for _ in 0..2 {
        pipe.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        sleep(Duration::from_secs(3_600)).await;
        let count = pipe.read(&mut response).await.unwrap();
        assert!(response[..count].starts_with(b"HTTP/1.1 404"));
    }
    pipe.write_all(b"GET /health HTTP/1.1\r\n").await.unwrap();
    let closed = timeout(Duration::from_secs(31), pipe.read_to_end(&mut Vec::new())).await;
    assert!(closed.is_ok(), "an incomplete request keeps the connection open");
}

#[tokio::test(start_paused = true)]
async fn entry_flood_is_not_decoded() {
    let server = Server::new(ClientOptions::default());
    let error = server.connect().await.call(PUSH, gzip(&[0x12, 0].repeat(200_000))).await.unwrap_err();
    assert!(error.message().starts_with("messages has too many entries"), "{error}");
    assert!(status::is_not_stored(&error));
}

#[tokio::test(start_paused = true)]
async fn unread_reads_are_rejected() {
    let server = Server::new(ClientOptions { response_bytes_max: 16 * MIB, ..Default::default() });
    let (mut slow, mut other) = (server.connect().await, server.connect().await);
    let responses = join_all((0..50).map(|_| slow.open(READ, empty()).1)).await;
    // An eighth response would use up the connection's half of the budget.
    assert_eq!(server.metric("client_response_bytes").await / MIB, 7);
    assert_overloaded(slow.call(READ, empty()).await, "clients.response-bytes-max");
    slow.call(PUSH, empty()).await.expect("pushes are still accepted");
    other.call(READ, empty()).await.expect("another connection has room");
    let outcomes = join_all(responses.into_iter().map(outcome)).await;
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 7);
    assert_eq!(server.metric("client_response_bytes").await, 0);
}

#[tokio::test(start_paused = true)]
async fn largest_slow_reader_is_evicted() {
    let server = Server::new(ClientOptions { response_bytes_max: 16 * MIB, ..Default::default() });
    let (mut slow, mut other) = (server.connect().await, server.connect().await);
    let (_, unread) = other.open(READ, empty());
    let unread = unread.await;
    let _streams: Vec<_> = (0..20).map(|_| slow.open(CONSUME, empty())).collect();
    assert_eq!(server.metric("client_evictions_total").await, 1);
    assert!(slow.connection.is_finished());
    outcome(unread).await.expect("the other connection is kept");
    assert_eq!(server.metric("client_response_bytes").await, 0);
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_evicted() {
    let server = Server::with_connections_max(ClientOptions::default(), Some(64));
    let mut busy = server.connect().await;
    let (_, _poll) = busy.open(POP, empty());
    settle().await;
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(server.connect().await);
    }
    settle().await;
    // Other tests of this process may hold some of the 64.
    let open = idle.iter().filter(|client| !client.connection.is_finished()).count();
    assert!(open <= 47, "{open} idle connections are open");
    idle[99].call(PUSH, empty()).await.expect("the newest connection is served");
    busy.call(PUSH, empty()).await.expect("a connection with a call is kept");
}

#[tokio::test(start_paused = true)]
async fn gzip_is_accepted_up_to_the_size_limit() {
    let server = Server::new(ClientOptions::default());
    let mut client = server.connect().await;
    let message = frame("hello").encode_to_vec();
    assert_eq!(client.call(ECHO.path(), gzip(&message)).await.unwrap(), message);
    assert!(client.call(CHAT.path(), gzip(&message)).await.unwrap().starts_with(&message));
    assert_eq!(client.call("/grpc.health.v1.Health/Check", gzip(&[])).await.unwrap(), [8, 1][..]);
    let bomb = client.call(ECHO.path(), gzip(&vec![0; 9 * MIB])).await.unwrap_err();
    assert_eq!(bomb.message(), "request is too large: at most 8388608 bytes are allowed");
    let garbage = client.call(ECHO.path(), prefixed(1, b"garbage")).await.unwrap_err();
    assert!(garbage.message().starts_with("request is not valid gzip"), "{garbage}");
}

#[tokio::test(start_paused = true)]
async fn large_errors_fit_in_metadata() {
    let server = Server::new(ClientOptions::default());
    let mut client = server.connect().await;
    let (_, response) = client.open(FAIL.path(), empty());
    let response = response.await;
    let bytes: usize = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    assert!(bytes < 8_000, "{bytes}");
    assert!(status::is_not_stored(&outcome(response).await.unwrap_err()));
}

/// A reset right after the trailers makes HAProxy lose the status.
#[tokio::test(start_paused = true)]
async fn reset_follows_the_status_after_a_delay() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    for path in [REFUSE.path(), MISSING.path()] {
        let server = Server::new(ClientOptions::default());
        let mut pipe = server.pipe().await;
        // HPACK for POST, http and the path. The request is not ended.
        let length = u8::try_from(path.len()).unwrap();
        let block = [&[0x83, 0x86, 0x04, length][..], path.as_bytes()].concat();
        let (settings, headers) = ([0, 0, 0, 4, 0, 0, 0, 0, 0], [0, 0, length + 4, HEADERS, 4, 0, 0, 0, 1]);
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        pipe.write_all(&[&preface[..], &settings, &headers, &block].concat()).await.unwrap();
        let (mut head, mut ended) = ([0; 9], None);
        while head[3] != RST_STREAM {
            pipe.read_exact(&mut head).await.unwrap();
            pipe.read_exact(&mut vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))]).await.unwrap();
            if head[3] == HEADERS && head[4] & 1 == 1 {
                ended = Some(Instant::now());
            }
        }
        assert_eq!(ended.expect("a status").elapsed().as_secs(), 5, "{path}");
    }
}
