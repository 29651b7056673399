//! Each traffic class has its own connection, so congestion in one class does not affect the others.

use tokio::time::{Instant, sleep};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_simulation::pipes::LinkConfig;
use trunkline_simulation::{Simulation, World};
use trunkline_wire::internal::BootstrapRequest as Frame;

use super::harness::{ADDRESS, CLIENT, Harness, SERVER, SINK, WorkRequest, millis};

const CLASSES: [TrafficClass; 4] =
    [TrafficClass::Calls, TrafficClass::Consensus, TrafficClass::Replication, TrafficClass::Records];

/// Asserts that calls of every class except `busy` complete in about one round trip.
async fn assert_calls_are_fast(
    harness: &Harness,
    busy: TrafficClass,
    first: u64,
    round_trip: std::time::Duration,
) {
    for call in 0..10 {
        for (number, class) in CLASSES.into_iter().enumerate().filter(|(_, class)| *class != busy) {
            let id = first + call * 10 + number as u64;
            let task = WorkRequest { id, work_ms: 1, request_bytes: 200, response_bytes: 200 };
            let began = Instant::now();
            let response = harness.work_as(class, task, millis(2_000)).await;
            response.unwrap_or_else(|status| panic!("{class:?} beside {busy:?}: {status:?}"));
            let took = began.elapsed();
            assert!(took <= round_trip + millis(30), "{class:?} took {took:?} beside {busy:?}");
        }
        sleep(millis(harness.world.random.below(300))).await;
    }
}

async fn flood_one_class(world: World) {
    let harness = Harness::new(&world);
    let _server = harness.start_server();
    let rate = 1_000_000 + world.random.below(4_000_000);
    let delay = millis(5 + world.random.below(30));
    for (from, to) in [(CLIENT, SERVER), (SERVER, CLIENT)] {
        let jitter = millis(1 + world.random.below(3));
        harness.pipes.set_link(from, to, LinkConfig { delay, jitter, bytes_per_second: Some(rate) });
    }
    let busy = *world.random.pick(&CLASSES).expect("four");
    for class in CLASSES {
        harness.connect(class).await;
    }
    assert_eq!(harness.pipes.connections(CLIENT, SERVER), CLASSES.len(), "a connection for each");

    // Send more than the link can carry, to a reader that is also too slow.
    harness.service.state().read_delay = millis(100);
    let opened = harness.network.open(&Peer::new(ADDRESS, busy), SINK, CallOptions::default()).await;
    let (sender, _receiver) = opened.expect("no fault is active");
    let flood = harness.client.process().spawn("flood", async move {
        let frame = Frame { map: vec![3; 200_000].into() };
        while sender.send(&frame).await.is_ok() {}
    });
    let flood = flood.abort_on_drop();
    sleep(millis(1_000)).await;
    assert_calls_are_fast(&harness, busy, 1_000, delay * 2 + millis(8)).await;
    assert!(harness.service.state().read > 0, "the flood has not even begun");
    assert_eq!(harness.pipes.connections(CLIENT, SERVER), CLASSES.len(), "a connection was lost");
    drop(flood);
    let read = harness.service.state().read;
    harness.summarize(format_args!("classes: {busy:?} was busy with {read} bytes read at {rate}/s"));
}

#[test]
fn busy_class_does_not_delay_others() {
    Simulation::check_first(5, 20, flood_one_class);
}
