//! Tests of behavior that exists only over sockets: limits, listener kinds, health checks and the emulated
//! WAN.

use http_body_util::BodyExt as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;

fn clients(calls_max: usize) -> Door {
    Door::Clients(ClientLimits::new(ClientOptions { calls_max, ..ClientOptions::default() }))
}

/// Encodes raw gRPC frames from a declared length and a body, which may be shorter than declared.
fn frames(of: &[(u32, &[u8])]) -> Bytes {
    let mut sent = Vec::new();
    for (length, bytes) in of {
        sent.push(0);
        sent.extend_from_slice(&length.to_be_bytes());
        sent.extend_from_slice(bytes);
    }
    sent.into()
}

/// Makes a call on a new connection and returns its final status.
async fn ends_with(address: &str, path: &str, sent: Bytes) -> Status {
    let socket = TcpStream::connect(address).await.expect("it listens");
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket))
            .await
            .expect("it speaks HTTP/2");
    let _connection = process().spawn("connection", async { drop(connection.await) }).abort_on_drop();
    let request = http::Request::post(format!("http://{address}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(http_body_util::Full::new(sent))
        .expect("a request");
    let response = sender.send_request(request).await.expect("an answer");
    let at_once = Status::from_header_map(response.headers());
    let rest = response.into_body().collect().await.expect("to its end");
    at_once.or_else(|| Status::from_header_map(rest.trailers()?)).expect("a status")
}

#[tokio::test]
async fn what_is_too_large_for_any_method_is_refused_naming_the_limit() {
    let world = World::with(clients(10)).await;
    let error = ends_with(&world.address, "/test.Service/Echo", frames(&[(20_000_000, b"...")])).await;
    assert_eq!(error.code(), Code::InvalidArgument);
    assert_eq!(error.message(), "request is too large: one message of a call has at most 8388608 bytes");
    assert!(status::is_not_stored(&error), "no handler has seen it");
    let first = frame("first").encode_to_vec();
    let length = u32::try_from(first.len()).expect("short");
    let sent = frames(&[(length, &first), (20_000_000, b"...")]);
    let error = ends_with(&world.address, "/test.Service/Chat", sent).await;
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(!status::is_not_stored(&error), "the first was taken");
}

#[tokio::test]
async fn a_method_that_is_not_there_yet_is_certainly_not_stored() {
    let world = World::with(Door::Internal).await;
    let starting = Routes::starting(Router::new());
    let bound = Bound::to("127.0.0.1:0").await.expect("a free port");
    let address = bound.address().expect("bound").to_string();
    let _listener =
        Listener::serve(bound, Door::Internal, starting.clone(), Arc::new(|| true), &world.served.process());
    let peer = Peer::new(address, Class::Calls);
    let error = world.network.call(&peer, ECHO, &frame("x"), soon()).await.expect_err("starting");
    assert!(error.code() == Code::Unavailable && status::is_not_stored(&error));
    starting
        .replace(Router::new().unary(ECHO, |_, request: Frame| async { Ok(Answer { map: request.map }) }));
    assert_eq!(world.network.call(&peer, ECHO, &frame("x"), soon()).await.expect("started").map, "x");
    drop(world.routes);
}

#[tokio::test]
async fn an_unreachable_peer_says_so_and_is_found_again() {
    let mut world = World::with(Door::Internal).await;
    world.call(ECHO, "x").await.expect("an answer");
    drop(world.listener.take());
    world.served.kill().await;
    let error = world.call(ECHO, "x").await.expect_err("gone");
    assert_eq!(status::reason_of(&error).as_deref(), Some(reason::UNREACHABLE));

    let (told, _events) = mpsc::channel(1);
    world.served = OsProcess::new(|_| ());
    world.routes.replace(router(told));
    let bound = Bound::to(&world.address).await.expect("the port is free again");
    let process = world.served.process();
    let listener = Listener::serve(bound, Door::Internal, world.routes.clone(), Arc::new(|| true), &process);
    world.listener = Some(listener);
    let found = async {
        while world.call(ECHO, "x").await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(5), found).await.expect("found again");
}

#[tokio::test]
async fn clients_above_the_limit_are_refused_with_a_delay() {
    let world = World::with(clients(1)).await;
    let peer = world.peer();
    let empty = Frame::default();
    let hanging = world.network.call(&peer, HANG, &empty, CallOptions::default());
    let mut hanging = std::pin::pin!(hanging);
    let refused = async {
        loop {
            match world.call(ECHO, "x").await {
                Ok(_) => tokio::task::yield_now().await,
                Err(error) => return error,
            }
        }
    };
    let error = tokio::select! {
        _ = &mut hanging => panic!("nobody answers"),
        error = refused => error,
    };
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert!(status::retry_after(&error).is_some() && status::is_not_stored(&error));
}

#[tokio::test]
async fn draining_lets_calls_finish_and_takes_no_more() {
    let mut world = World::with(Door::Internal).await;
    let (sender, mut receiver) =
        world.network.open(&world.peer(), CHAT, CallOptions::default()).await.expect("open");
    sender.send(&frame("one")).await.expect("the stream lives");
    receiver.next().await.expect("open").expect("an echo");
    let listener = world.listener.take().expect("listening");
    let drained = listener.drain(Instant::now() + Duration::from_secs(5));
    ends_with_the_last_stream(drained, (sender, receiver)).await;
    world.call(ECHO, "x").await.expect_err("nobody listens");
}

async fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("listening");
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("open");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("text");
    answer
}

#[tokio::test]
async fn operators_get_pages_and_grpc_from_one_port() {
    let pages = |path: &str| {
        (path == "/metrics").then(|| Page { status: 200, content_type: "text/plain", body: "one 1\n".into() })
    };
    let world = World::with(Door::Admin(Pages::new(pages))).await;
    assert!(get(&world.address, "/metrics").await.ends_with("one 1\n"));
    assert!(get(&world.address, "/other").await.starts_with("HTTP/1.1 404"));
    assert_eq!(world.call(ECHO, "grpc").await.expect("an answer").map, "grpc");
}

#[tokio::test]
async fn health_says_what_the_node_says() {
    use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
    const CHECK: Unary<HealthCheckRequest, HealthCheckResponse> = Unary::new("/grpc.health.v1.Health/Check");
    let world = World::with(Door::Internal).await;
    let check = async |service: &str| {
        let request = HealthCheckRequest { service: service.to_owned() };
        world.network.call(&world.peer(), CHECK, &request, soon()).await.map(|answer| answer.status)
    };
    assert_eq!((check("").await.ok(), check("test.Service").await.ok()), (Some(1), Some(1)));
    assert_eq!(check("other.Service").await.expect_err("unknown").code(), Code::NotFound);
    world.healthy.store(false, Ordering::Relaxed);
    assert_eq!((check("").await.ok(), check("alive").await.ok()), (Some(2), Some(1)));
}

#[tokio::test]
async fn reflection_is_for_clients_only() {
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};
    for (version, door, known) in
        [("v1", clients(10), true), ("v1alpha", clients(10), true), ("v1", Door::Internal, false)]
    {
        let world = World::with(door).await;
        let path: &'static str =
            format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo").leak();
        let ask: Streaming<ServerReflectionRequest, ServerReflectionResponse> = Streaming::new(path);
        let (sender, mut receiver) = world.network.open(&world.peer(), ask, soon()).await.expect("open");
        let list = Some(MessageRequest::ListServices(String::new()));
        let request = ServerReflectionRequest { message_request: list, ..ServerReflectionRequest::default() };
        sender.send(&request).await.expect("open");
        let answer = receiver.next().await;
        let unknown = answer.as_ref().is_err_and(|error| error.code() == Code::Unimplemented);
        assert_eq!(unknown, !known, "{version} {answer:?}");
    }
}

#[tokio::test]
async fn a_wan_delays_calls_by_its_round_trip_and_a_cut_ends_them() {
    let round_trip = Duration::from_millis(60);
    let wan = Arc::new(Wan::new([("nyc".into(), "sea".into(), round_trip)], None));
    let world = World::behind(Door::Internal, Some(wan.clone())).await;
    world.call(ECHO, "connect").await.expect("an answer");
    let began = Instant::now();
    world.call(ECHO, "x").await.expect("an answer");
    assert!(began.elapsed() >= round_trip, "{:?}", began.elapsed());
    assert!(wan.bytes().iter().all(|way| way.bytes > 0));
    wan.cut(&"sea".into());
    let error = world.network.call(&world.peer(), ECHO, &frame("x"), CallOptions::default()).await;
    assert_eq!(status::reason_of(&error.expect_err("cut")).as_deref(), Some(reason::UNREACHABLE));
    assert!(began.elapsed() < Duration::from_secs(5), "keepalive ends the connection");
    wan.heal(&"sea".into());
    let found = async {
        while world.call(ECHO, "x").await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(5), found).await.expect("found again");
}
