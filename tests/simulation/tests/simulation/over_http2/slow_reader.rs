//! A slow reader applies backpressure to its writer: the bytes in flight fit into the HTTP/2 windows and the
//! stream's queues.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_simulation::pipes::SEND_BUFFER_BYTES;
use trunkline_simulation::{Simulation, World};
use trunkline_types::limits::{STREAM_QUEUE_MAX, STREAM_WINDOW_BYTES};
use trunkline_wire::internal::BootstrapRequest as Frame;

use super::harness::{ADDRESS, CLIENT, Harness, SERVER, SINK, WorkRequest, millis};

/// Bytes that are encoded in one batch. `FRAMES_AROUND` allows for one frame on each side of each queue.
const ENCODED_BYTES: u64 = 64 * 1024;
const FRAMES_AROUND: u64 = 8;

/// Returns the maximum number of bytes in flight in one direction of one stream.
fn bound(frame_bytes: u64) -> u64 {
    let queued = (STREAM_QUEUE_MAX as u64 + FRAMES_AROUND) * frame_bytes;
    u64::from(STREAM_WINDOW_BYTES) + queued + ENCODED_BYTES + SEND_BUFFER_BYTES as u64
}

/// Asserts that calls succeed on a connection whose stream is blocked.
async fn assert_calls_succeed(harness: &Harness, class: TrafficClass, id: u64) {
    for call in 0..5 {
        let task = WorkRequest { id: id + call, work_ms: 5, request_bytes: 1_000, response_bytes: 1_000 };
        let began = Instant::now();
        harness
            .work_as(class, task, millis(5_000))
            .await
            .expect("the stream's window is not the connection's");
        let took = began.elapsed();
        assert!(took <= harness.round_trip * 3 + millis(100), "a call took {took:?} beside a blocked stream");
    }
}

/// Waits until the writer blocks, and asserts that it stays within [`bound`]. Returns the peak number of
/// bytes in flight.
async fn wait_until_blocked(
    label: &str,
    frame_bytes: u64,
    sent: impl Fn() -> u64,
    read: impl Fn() -> u64,
) -> u64 {
    let (mut before, mut quiet) = (u64::MAX, 0);
    let mut peak = 0;
    for _ in 0..600 {
        sleep(millis(100)).await;
        let in_flight = sent().saturating_sub(read());
        peak = peak.max(in_flight);
        assert!(in_flight <= bound(frame_bytes), "{label}: {in_flight} bytes are in flight");
        quiet = if sent() == before { quiet + 1 } else { 0 };
        before = sent();
        if quiet >= 20 {
            return peak;
        }
    }
    panic!("{label} never blocks");
}

/// Writes to a server handler that does not read. Returns the peak number of bytes in flight.
async fn to_a_slow_handler(harness: &Harness, frame_bytes: u64) -> u64 {
    harness.service.state().read_delay = Duration::from_secs(100_000);
    let peer = Peer::new(ADDRESS, TrafficClass::Calls);
    let (sender, _receiver) =
        harness.network.open(&peer, SINK, CallOptions::default()).await.expect("no fault is active");
    let sent = Arc::new(AtomicU64::new(0));
    let counter = sent.clone();
    let frame = Frame { map: vec![1; usize::try_from(frame_bytes).expect("small")].into() };
    let writer = harness.client.process().spawn("writer", async move {
        while sender.send(&frame).await.is_ok() {
            counter.fetch_add(frame.map.len() as u64, Ordering::Relaxed);
        }
    });
    let _writer = writer.abort_on_drop();
    let read = || harness.service.state().read;
    let peak = wait_until_blocked("to the server", frame_bytes, || sent.load(Ordering::Relaxed), read).await;
    assert_calls_succeed(harness, TrafficClass::Calls, 100).await;
    peak
}

/// Blocks the server by not reading, then checks that no frame is missing. Returns the peak number of bytes
/// in flight.
async fn to_a_slow_caller(harness: &Harness, frame_bytes: u64) -> u64 {
    let (_heartbeats, mut receiver) = harness.source(1, frame_bytes, 0).await.expect("no fault is active");
    let sent = || harness.service.state().sent;
    let peak = wait_until_blocked("to the client", frame_bytes + 8, sent, || 0).await;
    assert_calls_succeed(harness, TrafficClass::Replication, 200).await;
    let bytes = usize::try_from(frame_bytes).expect("small");
    let mut number = 0;
    while number * frame_bytes < 2 * peak {
        number += 1;
        let frame = receiver.next().await.expect("the stream lives").expect("it has no end");
        assert_eq!(frame, WorkRequest::response(number, bytes), "frames come in order, and all of them");
    }
    peak
}

async fn slow_reader(world: World) {
    let harness = Harness::new(&world);
    let server = harness.start_server();
    harness.connect(TrafficClass::Calls).await;
    let frame_bytes =
        [1_000, 20_000, 64 * 1024, 1 << 20][usize::try_from(world.random.below(4)).expect("four")];
    let (to_server, to_client) =
        (to_a_slow_handler(&harness, frame_bytes).await, to_a_slow_caller(&harness, frame_bytes).await);
    for peak in [to_server, to_client] {
        assert!(
            peak >= u64::from(STREAM_WINDOW_BYTES) / 2,
            "the window of {peak} bytes does not fill a long pipe"
        );
    }
    assert_eq!(harness.pipes.connections(CLIENT, SERVER), 2, "one for each class, and none was lost");
    harness.summarize(format_args!(
        "slow reader: frames of {frame_bytes}, at most {to_server} and {to_client} bytes in flight"
    ));
    drop(server);
}

#[test]
fn slow_reader_applies_backpressure() {
    Simulation::check_first(5, 16, slow_reader);
}
