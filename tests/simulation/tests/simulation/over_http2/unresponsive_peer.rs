//! A stream to an unresponsive peer ends even if it is idle, and the client resumes it at its cursor.

use tokio::time::{Instant, sleep, timeout};
use trunkline_api::Code;
use trunkline_api::status::{reason, reason_of};
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::{CallOptions, Peer, Receiver, TrafficClass};
use trunkline_simulation::{Simulation, World};
use trunkline_types::limits::{CONNECT_TIMEOUT, DEFAULT_FAILURE_TIMEOUT, RECONNECT_BACKOFF_MAX};
use trunkline_wire::internal::BootstrapResponse as Answer;

use super::harness::{ADDRESS, CLIENT, Harness, SERVER, SILENT, WorkRequest, millis, numbers};

const FRAME_BYTES: usize = 500;
const FRAME_INTERVAL_MS: u64 = 40;

/// Opens the source stream at frame `from`, retrying until it succeeds.
async fn open(harness: &Harness, from: u64) -> (TaskGuard, Receiver<Answer>) {
    loop {
        let opened =
            timeout(CONNECT_TIMEOUT, harness.source(from, FRAME_BYTES as u64, FRAME_INTERVAL_MS)).await;
        if let Ok(Ok(stream)) = opened {
            return stream;
        }
        sleep(millis(50)).await;
    }
}

/// Reads until `until`, and reopens the stream whenever it fails or times out. Returns the number of the last
/// frame.
async fn read_until(harness: &Harness, mut last: u64, until: Instant, reopened: &mut u32) -> u64 {
    let mut stream = open(harness, last + 1).await;
    while Instant::now() < until {
        match timeout(DEFAULT_FAILURE_TIMEOUT, stream.1.next()).await {
            Ok(Ok(Some(frame))) => {
                last += 1;
                assert_eq!(frame, WorkRequest::response(last, FRAME_BYTES), "each once, in order");
            }
            Ok(Ok(None)) => panic!("the source has no end"),
            ended => {
                if let Ok(Err(status)) = ended {
                    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
                }
                *reopened += 1;
                stream = open(harness, last + 1).await;
            }
        }
    }
    last
}

/// Cuts the link under an idle stream. Returns the milliseconds until the connection's keepalive ends the
/// stream.
async fn time_to_detect_cut(harness: &Harness) -> u128 {
    let peer = Peer::new(ADDRESS, TrafficClass::Records);
    let (sender, mut receiver) =
        harness.network.open(&peer, SILENT, CallOptions::default()).await.expect("no fault is active");
    sender.send(&numbers(&[1])).await.expect("no fault is active");
    receiver.next().await.expect("no fault is active").expect("the first frame");
    let kept = timeout(millis(20_000), receiver.next()).await;
    assert!(kept.is_err(), "an idle stream must stay open: {kept:?}");
    match harness.world.random.below(4) {
        0 => harness.pipes.stall(SERVER, CLIENT),
        1 => {
            harness.pipes.stall(SERVER, CLIENT);
            harness.pipes.stall(CLIENT, SERVER);
        }
        2 => harness.pipes.stall(CLIENT, SERVER),
        _ => harness.pipes.blackhole(CLIENT, SERVER),
    }
    let began = Instant::now();
    let limit = DEFAULT_FAILURE_TIMEOUT + harness.round_trip + millis(10);
    let ended =
        timeout(limit, receiver.next()).await.unwrap_or_else(|_| panic!("open after {limit:?} of silence"));
    let status = ended.expect_err("the stream fails");
    assert_eq!(reason_of(&status).as_deref(), Some(reason::UNREACHABLE), "{status:?}");
    timeout(millis(10), sender.closed()).await.expect("the sender is closed too");
    let took = began.elapsed().as_millis();
    harness.pipes.heal(SERVER, CLIENT);
    harness.pipes.heal(CLIENT, SERVER);
    took
}

async fn cut_streams(world: World) {
    let harness = Harness::new(&world);
    let _server = harness.start_server();
    let took = time_to_detect_cut(&harness).await;
    let (mut last, mut reopened) = (0, 0);
    for _ in 0..4 {
        // Cut the link in the middle of the stream, and leave enough time to recover.
        let duration = millis(100 + world.random.below(6_000));
        let link = *world.random.pick(&[(CLIENT, SERVER), (SERVER, CLIENT)]).expect("two");
        let pipes = harness.pipes.clone();
        let one_way = world.random.one_in(2);
        let forgets = world.random.one_in(4);
        let cutting = harness.client.process().spawn("cuts", async move {
            sleep(millis(1_000)).await;
            if forgets {
                pipes.blackhole(link.0, link.1);
                return;
            }
            pipes.stall(link.0, link.1);
            if !one_way {
                pipes.stall(link.1, link.0);
            }
            sleep(duration).await;
            pipes.heal(link.0, link.1);
            pipes.heal(link.1, link.0);
        });
        let _cutting = cutting.abort_on_drop();
        let recovered = Instant::now()
            + millis(1_000)
            + duration
            + DEFAULT_FAILURE_TIMEOUT
            + CONNECT_TIMEOUT
            + RECONNECT_BACKOFF_MAX;
        let so_far = read_until(&harness, last, recovered + millis(500), &mut reopened).await;
        // Frames flow again. The margin allows for frames that are still in flight.
        let then = read_until(&harness, so_far, Instant::now() + millis(2_000), &mut reopened).await;
        assert!(
            then >= so_far + 2_000 / FRAME_INTERVAL_MS / 2,
            "from {so_far} to {then} in two seconds after a cut"
        );
        last = then;
    }
    harness.summarize(format_args!(
        "silence: noticed after {took} ms, {last} frames, stream opened {reopened} times more"
    ));
}

#[test]
fn cut_stream_ends_and_resumes() {
    Simulation::check_first(5, 40, cut_streams);
}
