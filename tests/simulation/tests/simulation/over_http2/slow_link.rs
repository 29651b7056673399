//! A saturated low-bandwidth link is not mistaken for a dead one. It carries large frames and concurrent
//! small calls.

use tokio::time::Instant;
use trunkline_rpc::TrafficClass;
use trunkline_simulation::pipes::LinkConfig;
use trunkline_simulation::{Simulation, World};

use super::harness::{CLIENT, Harness, SERVER, WorkRequest, millis};

/// Below this rate, a ping waits behind a full send buffer for longer than the keepalive timeout.
const BYTES_PER_SECOND_MIN: u64 = 250_000;

async fn saturate_link(world: World) {
    let harness = Harness::new(&world);
    let _server = harness.start_server();
    let rate = BYTES_PER_SECOND_MIN + world.random.below(4_000_000);
    for (from, to) in [(CLIENT, SERVER), (SERVER, CLIENT)] {
        let delay = millis(world.random.below(76));
        harness.pipes.set_link(
            from,
            to,
            LinkConfig { delay, jitter: millis(2), bytes_per_second: Some(rate) },
        );
    }
    harness.connect(TrafficClass::Calls).await;
    let frame = 1 + world.random.below(8_000_000);
    let bytes = usize::try_from(frame).expect("small");
    let (request_bytes, response_bytes) = if world.random.one_in(2) { (bytes, 10) } else { (10, bytes) };
    let began = Instant::now();
    let large = WorkRequest { id: 1, work_ms: 0, request_bytes, response_bytes };
    let transfer_time = millis(frame * 1_000 / rate);
    let mut small_calls = 0;
    let response = {
        let mut call =
            std::pin::pin!(harness.work(large, transfer_time + harness.round_trip * 20 + millis(2_000)));
        loop {
            let small =
                WorkRequest { id: 10 + small_calls, work_ms: 0, request_bytes: 100, response_bytes: 100 };
            tokio::select! {
                biased;
                response = call.as_mut() => break response,
                small = harness.work(small, millis(5_000)) => {
                    small.expect("a small call beside a large one");
                    small_calls += 1;
                }
            }
        }
    };
    let took = began.elapsed();
    assert_eq!(response.expect("large, and in time"), WorkRequest::response(1, response_bytes));
    assert!(took >= transfer_time, "faster than the link");
    assert_eq!(harness.pipes.connections(CLIENT, SERVER), 1, "the connection was mistaken for dead");
    harness.summarize(format_args!(
        "slow link: {frame} bytes at {rate}/s in {} ms, {small_calls} calls beside them",
        took.as_millis()
    ));
}

#[test]
fn saturated_link_stays_connected() {
    Simulation::check_first(5, 24, saturate_link);
}
