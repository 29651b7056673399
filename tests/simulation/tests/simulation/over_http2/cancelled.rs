//! A cancelled call also ends on the server, even if the client vanishes without sending the cancellation.

use tokio::time::{Instant, sleep, timeout};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_simulation::{Simulation, World};
use trunkline_types::limits::{LISTENER_KEEPALIVE_INTERVAL, LISTENER_KEEPALIVE_TIMEOUT};

use super::harness::{ADDRESS, CLIENT, Harness, SERVER, SILENT, WorkRequest, millis, numbers};

/// Longer than any caller waits.
const FOREVER_MS: u64 = 50_000;
const CALLS: u64 = 30;

/// Starts call `id`, as a stream if `streaming` is set, and cancels it after `after` milliseconds.
async fn call_and_cancel(harness: Harness, id: u64, streaming: bool, after: u64) {
    let task = WorkRequest { id, work_ms: FOREVER_MS, request_bytes: 100, response_bytes: 0 };
    if streaming {
        let opened = harness
            .network
            .open(&Peer::new(ADDRESS, TrafficClass::Calls), SILENT, CallOptions::default())
            .await;
        let (sender, mut receiver) = opened.expect("no fault is active");
        sender.send(&numbers(&[id])).await.expect("no fault is active");
        let _ = timeout(millis(after), async { while let Ok(Some(_)) = receiver.next().await {} }).await;
    } else {
        let _ = timeout(millis(after), harness.work(task, millis(60_000))).await;
    }
}

async fn cancel_calls(world: World) {
    let harness = Harness::new(&world);
    let _server = harness.start_server();
    harness.connect(TrafficClass::Calls).await;
    let mut tasks = Vec::new();
    for id in 1..=CALLS {
        let after = world.random.below(400);
        let call = call_and_cancel(harness.clone(), id, id % 2 == 1, after);
        tasks.push(harness.client.process().spawn("gives up", call));
        sleep(millis(world.random.below(50))).await;
    }
    for task in tasks {
        task.join().await;
    }
    sleep(harness.round_trip + millis(20)).await;
    let (began, streams) = {
        let state = harness.service.state();
        assert!(state.in_flight.is_empty(), "still in flight: {:?}", state.in_flight);
        let calls: Vec<&u64> = state.started.keys().filter(|id| **id > 0 && *id % 2 == 0).collect();
        assert!(calls.iter().all(|id| state.dropped.contains_key(id)), "{calls:?} were cancelled, {state:?}");
        (state.started.len(), state.streams)
    };
    assert_eq!(streams, 0);
    assert!(began > 5, "{began} calls reached the server before they were cancelled");
    assert_eq!(
        harness.pipes.connections(CLIENT, SERVER),
        1,
        "cancelling a call must not close the connection"
    );
    harness.connect(TrafficClass::Calls).await;
    let took = power_off_client(&harness).await;
    harness.summarize(format_args!(
        "cancelled: {began} of {CALLS} had begun; a caller without power was noticed in {took} ms"
    ));
}

/// Powers off the client during its calls. Returns the milliseconds until the server has dropped them.
async fn power_off_client(harness: &Harness) -> u128 {
    let mut calls = Vec::new();
    for id in 1_001..1_006 {
        calls.push(
            harness
                .client
                .process()
                .spawn("gives up", call_and_cancel(harness.clone(), id, id % 2 == 0, FOREVER_MS)),
        );
    }
    sleep(millis(harness.world.random.below(200)) + harness.round_trip).await;
    assert_eq!(harness.service.state().in_flight.len(), 5);
    harness.pipes.power_off(CLIENT);
    harness.client.crash();
    let began = Instant::now();
    // The listener pings once per interval, and the last response may have only just arrived.
    let limit = LISTENER_KEEPALIVE_INTERVAL * 2 + LISTENER_KEEPALIVE_TIMEOUT;
    while !harness.service.state().in_flight.is_empty() {
        assert!(began.elapsed() <= limit, "still in flight: {:?}", harness.service.state().in_flight);
        sleep(millis(100)).await;
    }
    drop(calls);
    began.elapsed().as_millis()
}

#[test]
fn cancelled_call_ends_on_server() {
    Simulation::check_first(5, 30, cancel_calls);
}
