//! Tests of the simulated network through typed methods and routers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::status::{is_not_stored, reason, reason_of};
use trunkline_api::{Code, Status};
use trunkline_rpc::{CallOptions, Peer, Responder, Router, Sender, TrafficClass};
use trunkline_types::Role;

use super::{Side, SimulatedNetwork};
use crate::fixture::{MapBuilder, SimulatedNode, node};
use crate::random::Random;

const ECHO: Unary<String, String> = Unary::new("/test.Test/Echo");
const NEVER: Unary<String, String> = Unary::new("/test.Test/Never");
const DOUBLE: Streaming<u64, u64> = Streaming::new("/test.Test/Double");

struct Fixture {
    network: SimulatedNetwork,
    nyc: SimulatedNode,
    sea: SimulatedNode,
    peer: Peer,
    running: Arc<AtomicU32>,
}

/// Counts running handlers.
struct Running(Arc<AtomicU32>);

impl Running {
    fn new(counter: &Arc<AtomicU32>) -> Self {
        counter.fetch_add(1, Ordering::Relaxed);
        Self(counter.clone())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn router(running: &Arc<AtomicU32>) -> Router {
    let (never, double) = (running.clone(), running.clone());
    Router::new()
        .unary(ECHO, |_, text: String| async move { Ok(text + "!") })
        .unary(NEVER, move |_, _| {
            let running = Running::new(&never);
            async move {
                std::future::pending::<()>().await;
                drop(running);
                Ok(String::new())
            }
        })
        .streaming(DOUBLE, move |_, mut requests, responses: Responder<u64>| {
            let running = Running::new(&double);
            async move {
                while let Some(number) = requests.next().await? {
                    if responses.send(&(number * 2)).await.is_err() {
                        break;
                    }
                }
                drop(running);
                Err(Status::out_of_range("no more"))
            }
        })
}

/// Creates a client in nyc and a server in sea, with a one-way latency of 35 ms.
fn setup() -> Fixture {
    let map = MapBuilder::three_datacenters().build();
    let network = SimulatedNetwork::new(&Random::new(1));
    network.apply_map(&map);
    let start = |datacenter: &str| {
        SimulatedNode::start(&network, &map, &node(Role::MessageStore, &datacenter.into(), 1), 1)
    };
    let (nyc, sea) = (start("nyc"), start("sea"));
    let running = Arc::new(AtomicU32::new(0));
    sea.listen(router(&running));
    let peer = Peer::new(sea.ctx.identity.address.clone(), TrafficClass::Calls);
    Fixture { network, nyc, sea, peer, running }
}

impl Fixture {
    async fn echo(&self, within_ms: u64) -> Result<String, Status> {
        let options = CallOptions::until(Instant::now() + Duration::from_millis(within_ms));
        self.nyc.ctx.network.call(&self.peer, ECHO, &"hello".to_owned(), options).await
    }
}

#[tokio::test(start_paused = true)]
async fn call_takes_one_round_trip() {
    let fixture = setup();
    let start = Instant::now();
    assert_eq!(fixture.echo(1_000).await.unwrap(), "hello!");
    assert_eq!(start.elapsed(), Duration::from_millis(70));
}

#[tokio::test(start_paused = true)]
async fn streams_share_the_wan_fairly() {
    const COUNT: Streaming<String, u64> = Streaming::new("/test.Test/Count");
    let (fixture, start) = (setup(), Instant::now());
    fixture.network.limit_wan(1_000_000);
    fixture.sea.listen(Router::new().streaming(
        COUNT,
        |_, mut requests, responses: Responder<u64>| async move {
            let text: String = requests.next().await?.unwrap_or_default();
            responses.send(&(text.len() as u64)).await.map_err(|_| Status::cancelled("closed"))
        },
    ));
    let tenths_of_a_second = async |bytes: usize| {
        let opened = fixture.nyc.ctx.network.open(&fixture.peer, COUNT, CallOptions::default());
        let (sender, mut receiver) = opened.await.unwrap();
        sender.send(&"x".repeat(bytes)).await.unwrap();
        assert_eq!(receiver.next().await.unwrap(), Some(bytes as u64));
        start.elapsed().as_millis() / 100
    };
    // Two round trips take 140 ms.
    assert_eq!(tokio::join!(tenths_of_a_second(1_000_000), tenths_of_a_second(100_000)), (12, 3));
    assert_eq!(fixture.network.wan_bytes() / 1_000, 1_100);
}

#[tokio::test(start_paused = true)]
async fn slow_link_delays_until_healed() {
    let fixture = setup();
    let (nyc, sea) = (Side::datacenter("nyc"), Side::datacenter("sea"));
    fixture.network.slow_one_way(&nyc, &sea, Duration::from_millis(200));
    for expected in [270, 70] {
        let start = Instant::now();
        assert_eq!(fixture.echo(1_000).await.unwrap(), "hello!");
        assert_eq!(start.elapsed(), Duration::from_millis(expected));
        fixture.network.heal(&nyc, &sea);
    }
}

#[tokio::test(start_paused = true)]
async fn healed_cut_preserves_order() {
    let fixture = setup();
    let (sender, mut receiver) =
        fixture.nyc.ctx.network.open(&fixture.peer, DOUBLE, CallOptions::default()).await.unwrap();
    let (nyc, sea) = (Side::datacenter("nyc"), Side::datacenter("sea"));
    fixture.network.cut_one_way(&nyc, &sea);
    for number in 0..100 {
        sender.send(&number).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // The last 35 frames are still in flight and would arrive after the heal.
    fixture.network.heal(&nyc, &sea);
    for number in 0..100 {
        assert_eq!(receiver.next().await.unwrap(), Some(number * 2));
    }
}

#[tokio::test(start_paused = true)]
async fn lost_message_gives_unknown_outcome() {
    let fixture = setup();
    fixture.network.lose_one_way(&Side::datacenter("sea"), &Side::Others, 2);
    let mut lost = 0;
    for _ in 0..40 {
        match fixture.echo(1_000).await {
            Ok(echo) => assert_eq!(echo, "hello!"),
            Err(status) => {
                assert!(
                    reason_of(&status).as_deref() == Some(reason::UNREACHABLE) && !is_not_stored(&status)
                );
                lost += 1;
            }
        }
    }
    assert!((10..30).contains(&lost), "{lost} of 40");
    fixture.network.heal_all();
    for _ in 0..20 {
        assert!(fixture.echo(1_000).await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn deadline_ends_both_sides() {
    let fixture = setup();
    let start = Instant::now();
    let options = CallOptions::until(start + Duration::from_millis(500));
    let request = String::new();
    let call = fixture.nyc.ctx.network.call(&fixture.peer, NEVER, &request, options);
    assert_eq!(call.await.unwrap_err().code(), Code::DeadlineExceeded);
    assert_eq!(start.elapsed(), Duration::from_millis(500));
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(fixture.running.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn dropped_call_aborts_handler() {
    let fixture = setup();
    {
        let request = String::new();
        let call = fixture.nyc.ctx.network.call(&fixture.peer, NEVER, &request, CallOptions::default());
        let result = tokio::time::timeout(Duration::from_millis(50), call).await;
        assert!(result.is_err());
        assert_eq!(fixture.running.load(Ordering::Relaxed), 1);
    }
    tokio::time::sleep(Duration::from_millis(36)).await;
    assert_eq!(fixture.running.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn dead_process_refuses_connections() {
    let fixture = setup();
    fixture.sea.process.crash();
    let start = Instant::now();
    let refused = fixture.echo(1_000).await.unwrap_err();
    assert_eq!(
        (refused.code(), reason_of(&refused).as_deref()),
        (Code::Unavailable, Some(reason::UNREACHABLE))
    );
    assert_eq!(start.elapsed(), Duration::from_millis(70));
    let map = MapBuilder::three_datacenters().build();
    let again = SimulatedNode::start(&fixture.network, &map, &node(Role::MessageStore, &"sea".into(), 1), 2);
    again.listen(router(&fixture.running));
    assert_eq!(fixture.echo(1_000).await.unwrap(), "hello!");
}

#[tokio::test(start_paused = true)]
async fn unknown_method_is_unimplemented() {
    let fixture = setup();
    fixture.network.listen(&fixture.sea.process, &fixture.peer.address, Router::new());
    assert_eq!(fixture.echo(1_000).await.unwrap_err().code(), Code::Unimplemented);
}

#[tokio::test(start_paused = true)]
async fn brief_cut_only_delays() {
    let fixture = setup();
    fixture.network.cut(&Side::datacenter("sea"), &Side::Others);
    let heal = async {
        tokio::time::sleep(Duration::from_millis(700)).await;
        fixture.network.heal_all();
    };
    let start = Instant::now();
    let (response, ()) = tokio::join!(fixture.echo(3_000), heal);
    assert_eq!(response.unwrap(), "hello!");
    assert_eq!(start.elapsed(), Duration::from_millis(770));
}

#[tokio::test(start_paused = true)]
async fn long_cut_resets_calls_and_streams() {
    let fixture = setup();
    let (sender, mut receiver) = open(&fixture).await;
    fixture.network.cut_one_way(&Side::datacenter("sea"), &Side::datacenter("nyc"));
    let start = Instant::now();
    let lost = fixture.echo(9_000).await.unwrap_err();
    assert_eq!((lost.code(), start.elapsed()), (Code::Unavailable, Duration::from_secs(2)));
    assert_eq!(receiver.next().await.unwrap_err().code(), Code::Unavailable);
    sender.closed().await;
    assert_eq!(fixture.running.load(Ordering::Relaxed), 0, "reset on the other side too");
    let late = fixture.echo(9_000).await.unwrap_err();
    assert_eq!((late.code(), start.elapsed()), (Code::Unavailable, Duration::from_secs(4)));
    fixture.network.heal(&Side::datacenter("nyc"), &Side::datacenter("sea"));
    assert_eq!(fixture.echo(1_000).await.unwrap(), "hello!");
}

async fn open(fixture: &Fixture) -> (Sender<u64>, trunkline_rpc::Receiver<u64>) {
    fixture.nyc.ctx.network.open(&fixture.peer, DOUBLE, CallOptions::default()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn stream_keeps_order_and_final_status() {
    let fixture = setup();
    fixture.network.set_jitter(Duration::from_millis(20));
    let (sender, mut receiver) = open(&fixture).await;
    let send = async move {
        for number in 0..5_000_u64 {
            sender.send(&number).await.unwrap();
        }
    };
    let receive = async {
        for number in 0..5_000_u64 {
            assert_eq!(receiver.next().await.unwrap(), Some(number * 2));
        }
        assert_eq!(receiver.next().await.unwrap_err().code(), Code::OutOfRange);
        assert_eq!(receiver.next().await.unwrap(), None);
    };
    tokio::join!(send, receive);
    assert_eq!(fixture.running.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn paused_peer_applies_backpressure() {
    let fixture = setup();
    let (sender, receiver) = open(&fixture).await;
    fixture.sea.process.pause();
    let mut sent = 0_u64;
    while let Ok(done) = tokio::time::timeout(Duration::from_secs(1), sender.send(&sent)).await {
        done.unwrap();
        sent += 1;
    }
    assert!((1_024..1_200).contains(&sent), "{sent} frames were taken");
    drop(receiver);
}

#[tokio::test(start_paused = true)]
async fn crash_resets_streams() {
    let fixture = setup();
    let (sender, mut receiver) = open(&fixture).await;
    sender.send(&1).await.unwrap();
    assert_eq!(receiver.next().await.unwrap(), Some(2));
    fixture.sea.process.crash();
    assert_eq!(receiver.next().await.unwrap_err().code(), Code::Unavailable);
    sender.closed().await;

    let map = MapBuilder::three_datacenters().build();
    let again = SimulatedNode::start(&fixture.network, &map, &node(Role::MessageStore, &"sea".into(), 1), 2);
    again.listen(router(&fixture.running));
    let (_sender, _receiver) = open(&fixture).await;
    assert_eq!(fixture.running.load(Ordering::Relaxed), 1);
    fixture.nyc.process.crash();
    tokio::time::sleep(Duration::from_millis(40)).await;
    assert_eq!(fixture.running.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn dropping_both_halves_resets_the_stream() {
    let fixture = setup();
    let (sender, receiver) = open(&fixture).await;
    assert_eq!(fixture.running.load(Ordering::Relaxed), 1);
    drop(receiver);
    drop(sender);
    tokio::time::sleep(Duration::from_millis(40)).await;
    assert_eq!(fixture.running.load(Ordering::Relaxed), 0);
    assert_eq!(fixture.network.fabric.with(|state| state.exchanges.len()), 0, "nothing is left behind");
}

#[tokio::test(start_paused = true)]
async fn same_seed_gives_same_history() {
    let run = || async {
        let fixture = setup();
        fixture.network.set_jitter(Duration::from_millis(30));
        let calls = (0..50).map(|_| fixture.echo(2_000));
        futures::future::join_all(calls).await;
        (fixture.network.fingerprint(), fixture.network.deliveries(), fixture.network.elapsed())
    };
    let first = run().await;
    assert_eq!(first, run().await);
    assert_eq!(first.1, 100);
}
