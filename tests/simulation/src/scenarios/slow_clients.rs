//! Checks G4: clients that never read hold a bounded number of bytes in a pop server, and do not starve other clients.
//!
//! The byte budgets and call limits of `docs/operations/limits.md` belong to the listener in `crates/transport`, which
//! the simulated network replaces. Clients therefore use real HTTP/2 over [`Pipes`] here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use h2::client::{ResponseFuture, SendRequest};
use tokio::time::{Instant, sleep};
use trunkline_api::v1::{AckLevel, ReadRequest, pop_service};
use trunkline_api::{Message, Status};
use trunkline_ports::{Identity, NodeContext};
use trunkline_rpc::{CallContext, Handler, Network, Process, Reservation, ResponseMeter, Router};
use trunkline_testkit::{Client, MapBuilder};
use trunkline_transport::{ClientLimits, ClientOptions, GrpcTransport, Listener, ListenerKind, Routes};
use trunkline_types::{MutexExt as _, Role};

use super::setup::Setup;
use crate::calls::Subscription;
use crate::cluster::Cluster;
use crate::pipes::{LinkConfig, Pipes};
use crate::plan::between;
use crate::services::{Options, PortHooks};
use crate::simulation::World;

const CLIENTS: &str = "clients";
const POP: &str = "nyc-pop-1:7000";
const TOPIC: &str = "topic";
const CONSUMER: &str = "shared";
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The default HTTP/2 connection window. A client that does not read still receives this much.
const WINDOW_BYTES: usize = 65_535;
const MESSAGE_BYTES: usize = 16 << 10;
const MESSAGES: u64 = 100;
/// The deadline of a healthy client's push and read.
const CALL_MAX: Duration = Duration::from_millis(500);
/// Deliveries to a stalled stream come again after the ack deadline of 30 s.
const DELIVERED_WITHIN: Duration = Duration::from_secs(90);

/// Runs the scenario and returns its violations. Only the `router` method of `hooks` is used.
///
/// # Panics
/// Panics if the cluster fails before the slow clients connect.
pub(super) async fn run(Setup { world, hooks }: Setup) -> Vec<String> {
    let pipes = Pipes::new(&world.random);
    let link = LinkConfig {
        delay: Duration::from_millis(1),
        jitter: Duration::from_millis(2),
        bytes_per_second: None,
    };
    pipes.set_link(CLIENTS, "nyc-pop-1", link);
    pipes.set_link("nyc-pop-1", CLIENTS, link);
    let streams = Streams::default();
    let servers = Servers {
        hooks,
        pipes: pipes.clone(),
        streams: streams.clone(),
        processes: Mutex::default(),
        listeners: Mutex::default(),
    };
    let map = MapBuilder::with_datacenters(&["nyc"]).build();
    let cluster = Cluster::start_with(&world, &map, Arc::new(servers), Options::default()).await;
    let process = cluster.clients().process();
    let network = Network::new(GrpcTransport::over(process.clone(), pipes.dialer(CLIENTS)));
    let client = Client::new(CLIENTS, network, "nyc-push-1:7000", POP);
    client.create_topic(TOPIC).await.expect("there are no faults");
    client.subscribe(TOPIC, CONSUMER).await.expect("there are no faults");
    for _ in 0..MESSAGES {
        push(&client).await.expect("there are no faults");
    }

    let connections = between(&world.random, 1, 3);
    let _calls = open_slow_clients(&world, &pipes, &process, connections).await;
    let mut peak = 0;
    let sample = async {
        loop {
            sleep(Duration::from_millis(50)).await;
            peak = peak.max(streams.sent_bytes());
        }
    };
    let served = tokio::select! {
        biased;
        served = use_normally(&client) => served,
        never = sample => never,
    };
    cluster.assert_alive();
    world.log(format_args!("{connections} stalled connections held up to {peak} bytes"));
    assert!(peak > RESPONSE_BYTES_MAX / 16, "the slow clients held only {peak} bytes, which tests nothing");

    let mut findings = Vec::new();
    if peak > RESPONSE_BYTES_MAX + connections * WINDOW_BYTES {
        findings.push(format!("unread streams held {peak} bytes, and the budget is {RESPONSE_BYTES_MAX}"));
    }
    findings.extend(served.err().map(|error| format!("a healthy client failed: {}", error.message())));
    findings
}

async fn push(client: &Client) -> Result<u64, Status> {
    Ok(client.push(TOPIC, &"x".repeat(MESSAGE_BYTES), AckLevel::Ordered, CALL_MAX).await?.message_id)
}

/// Pushes and reads with short deadlines. Then pops every message of the subscription that stalled streams share.
async fn use_normally(client: &Client) -> Result<(), Status> {
    let mut last = 0;
    for _ in 0..20 {
        sleep(Duration::from_millis(200)).await;
        last = push(client).await?;
        let request = ReadRequest { topic: TOPIC.to_owned(), from: last, ..ReadRequest::default() };
        client.call_with_timeout(CALL_MAX, pop_service::READ, &request).await?;
    }
    let mut missing: BTreeSet<u64> = (1..=last).collect();
    let (until, mut tokens) = (Instant::now() + DELIVERED_WITHIN, Vec::new());
    while !missing.is_empty() {
        if Instant::now() >= until {
            return Err(Status::deadline_exceeded(format!("{} messages were not delivered", missing.len())));
        }
        for delivery in client.pop(TOPIC, CONSUMER, std::mem::take(&mut tokens)).await?.deliveries {
            missing.remove(&delivery.message.unwrap_or_default().message_id);
            tokens.push(delivery.token);
        }
    }
    Ok(())
}

/// A call that stays open until it is dropped, and whose responses are never read.
type UnreadCall = (ResponseFuture, h2::SendStream<Bytes>);

/// Opens one connection with Read calls, and `connections` with Consume streams.
async fn open_slow_clients(
    world: &World,
    pipes: &Pipes,
    process: &Process,
    connections: usize,
) -> Vec<UnreadCall> {
    let connect = async || {
        let socket = pipes.dialer(CLIENTS).dial(POP).await.expect("the server listens");
        let (sender, connection) = h2::client::handshake(socket).await.expect("the server speaks HTTP/2");
        // The server may close the connection to free its memory.
        process.spawn("slow-connection", async move { drop(connection.await) });
        sender
    };
    let (mut calls, mut sender) = (Vec::new(), connect().await);
    let read = ReadRequest { topic: TOPIC.to_owned(), from: 1, max_messages: 16, ..ReadRequest::default() };
    for _ in 0..between(&world.random, 0, 30) {
        calls.extend(call(&mut sender, pop_service::READ.path(), &read, true).await.ok());
    }
    for _ in 0..connections {
        let mut sender = connect().await;
        for stream in 0..between(&world.random, 12, 24) {
            let consumer = if stream == 0 { CONSUMER } else { "" };
            let request = Subscription { topic: TOPIC, consumer }.consume_request(10_000, 1 << 29);
            calls.extend(call(&mut sender, pop_service::CONSUME.path(), &request, false).await.ok());
        }
    }
    calls
}

/// Starts a gRPC call and sends `request`.
async fn call(
    sender: &mut SendRequest<Bytes>,
    path: &str,
    request: &impl Message,
    is_unary: bool,
) -> Result<UnreadCall, h2::Error> {
    std::future::poll_fn(|context| sender.poll_ready(context)).await?;
    let head = http::Request::post(format!("http://{POP}{path}")).header("content-type", "application/grpc");
    let (response, mut body) = sender.send_request(head.body(()).expect("the URI is valid"), false)?;
    let mut frame = vec![0];
    frame.put_u32(u32::try_from(request.encoded_len()).expect("the request is small"));
    frame.extend(request.encode_to_vec());
    body.send_data(frame.into(), is_unary)?;
    Ok((response, body))
}

/// Gives the push and the pop server a real listener for clients.
struct Servers {
    hooks: Arc<dyn PortHooks>,
    pipes: Pipes,
    streams: Streams,
    processes: Mutex<BTreeMap<String, Process>>,
    listeners: Mutex<Vec<Listener>>,
}

impl PortHooks for Servers {
    fn ctx(&self, ctx: NodeContext) -> NodeContext {
        let mut processes = self.processes.locked();
        processes.insert(ctx.identity.name.clone(), ctx.process.clone());
        ctx
    }

    fn router(&self, identity: &Identity, router: Router) -> Router {
        if matches!(identity.role, Role::Push | Role::Pop) {
            let routes = Routes::default();
            routes.replace(self.hooks.router(identity, self.streams.observe(router.clone())));
            let options =
                ClientOptions { response_bytes_max: RESPONSE_BYTES_MAX, ..ClientOptions::default() };
            let (accept, kind) =
                (self.pipes.listen(&identity.address), ListenerKind::Clients(ClientLimits::new(options)));
            let processes = self.processes.locked();
            let listener =
                Listener::serve(accept, kind, routes, Arc::new(|| true), &processes[&identity.name]);
            self.listeners.locked().push(listener);
        }
        router
    }
}

/// Measures what the handlers of open streams have sent, independently of the server's own accounting.
#[derive(Clone, Default)]
struct Streams(Arc<Mutex<Vec<Weak<StreamMeter>>>>);

#[derive(Debug)]
struct StreamMeter {
    sent_bytes: AtomicUsize,
    inner: Option<Arc<dyn ResponseMeter>>,
}

impl Streams {
    fn observe(&self, router: Router) -> Router {
        router.map(|_, handler| {
            let (Handler::Streaming(inner), streams) = (handler.clone(), self.clone()) else {
                return handler;
            };
            Handler::Streaming(Arc::new(move |context, requests, responses| {
                let meter = Arc::new(StreamMeter { sent_bytes: AtomicUsize::new(0), inner: context.meter });
                streams.0.locked().push(Arc::downgrade(&meter));
                inner(CallContext { meter: Some(meter), ..context }, requests, responses)
            }))
        })
    }

    fn sent_bytes(&self) -> usize {
        let streams = self.0.locked();
        streams.iter().filter_map(Weak::upgrade).map(|meter| meter.sent_bytes.load(Ordering::Relaxed)).sum()
    }
}

impl ResponseMeter for StreamMeter {
    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.inner.as_ref()?.reserve(bytes)
    }

    fn headroom(&self) -> usize {
        self.inner.as_ref().map_or(usize::MAX, |inner| inner.headroom())
    }
}
