//! A listener closes the half-open connections of clients that vanish, at whatever point they do so.

use tokio::time::{Instant, sleep};
use trunkline_rpc::{CallOptions, Network, Peer, TrafficClass};
use trunkline_simulation::{Simulation, World};
use trunkline_transport::GrpcTransport;
use trunkline_types::limits::{LISTENER_KEEPALIVE_INTERVAL, LISTENER_KEEPALIVE_TIMEOUT};

use super::harness::WorkRequest;
use super::harness::{ADDRESS, Harness, SERVER, WORK, millis};

const CALLERS: usize = 12;

/// Starts a call from a new host, which vanishes after `after` milliseconds.
async fn call_and_vanish(harness: &Harness, name: String, after: u64) {
    let process = harness.world.network.process(&name, &"elsewhere".into());
    let network = Network::new(GrpcTransport::over(process.process(), harness.pipes.dialer(&name)));
    let call = async move {
        let task = WorkRequest { id: 1, work_ms: 30_000, request_bytes: 100_000, response_bytes: 10 };
        let peer = Peer::new(ADDRESS, TrafficClass::Calls);
        let until = CallOptions::until(Instant::now() + millis(50_000));
        let _ = network.call(&peer, WORK, &task.frame(), until).await;
    };
    process.process().spawn("call", call);
    sleep(millis(after)).await;
    harness.pipes.power_off(&name);
    process.crash();
}

async fn callers_vanish(world: World) {
    let harness = Harness::new(&world);
    let server = harness.start_server();
    let mut names = Vec::new();
    for number in 0..CALLERS {
        let name = format!("caller-{number}");
        for (from, to) in [(name.as_str(), SERVER), (SERVER, name.as_str())] {
            let delay = millis(world.random.below(10));
            harness.pipes.set_link(
                from,
                to,
                trunkline_simulation::pipes::LinkConfig { delay, ..Default::default() },
            );
        }
        call_and_vanish(&harness, name.clone(), world.random.below(60)).await;
        names.push(name);
    }
    // This client stays alive but never sends a byte.
    let idle_client = harness.pipes.dialer("mute").dial(ADDRESS).await.expect("the server listens");
    let limit = LISTENER_KEEPALIVE_INTERVAL * 2 + LISTENER_KEEPALIVE_TIMEOUT;
    sleep(limit).await;
    assert_eq!(harness.service.state().in_flight.len(), 0, "handlers of callers that are gone");
    let began = Instant::now();
    server.listener.drain(began + millis(5_000)).await;
    let took = began.elapsed();
    assert!(took < millis(5_000), "the listener still has connections of callers that vanished");
    let began = harness.service.state().started.get(&1).copied().unwrap_or_default();
    drop(idle_client);
    harness.summarize(format_args!("half-open: {CALLERS} callers vanished, {began} of them in a call"));
}

#[test]
fn listener_closes_half_open_connections() {
    Simulation::check_first(5, 40, callers_vanish);
}
