//! A draining server finishes its calls in flight, and rejects all others with a definite "not stored" error.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::{Instant, sleep};
use trunkline_api::Code;
use trunkline_api::status::is_not_stored;
use trunkline_rpc::TrafficClass;
use trunkline_simulation::{Simulation, World};

use super::harness::{Harness, WorkRequest, millis};

const CALLERS: u64 = 5;
const DRAINS: u64 = 4;

#[derive(Debug, Default)]
struct Outcomes {
    succeeded: Vec<u64>,
    rejected: Vec<u64>,
    next: u64,
}

async fn caller(harness: Harness, name: u64, outcomes: Arc<Mutex<Outcomes>>) {
    let random = harness.world.random.fork(&format!("caller {name}"));
    let lock = || outcomes.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        sleep(millis(random.below(60))).await;
        let id = {
            let mut outcomes = lock();
            outcomes.next += 1;
            outcomes.next
        };
        let task = WorkRequest { id, work_ms: random.below(400), request_bytes: 500, response_bytes: 500 };
        match harness.work(task, millis(5_000)).await {
            Ok(_) => lock().succeeded.push(id),
            Err(status) => {
                assert_eq!(status.code(), Code::Unavailable, "{status:?}");
                assert!(
                    is_not_stored(&status),
                    "a drain over a lossless link left an unknown outcome: call {id}, seen {}: {status:?}",
                    harness.service.state().started.contains_key(&id)
                );
                lock().rejected.push(id);
            }
        }
    }
}

async fn drains(world: World) {
    let harness = Harness::new(&world);
    let outcomes = Arc::new(Mutex::new(Outcomes::default()));
    let mut server = harness.start_server();
    harness.connect(TrafficClass::Calls).await;
    let callers: Vec<_> = (0..CALLERS)
        .map(|name| {
            harness
                .client
                .process()
                .spawn("caller", caller(harness.clone(), name, outcomes.clone()))
                .abort_on_drop()
        })
        .collect();
    let mut slowest = millis(0);
    for _ in 0..DRAINS {
        sleep(millis(500 + world.random.below(1_000))).await;
        let began = Instant::now();
        let process = server.process;
        server.listener.drain(began + millis(10_000)).await;
        let took = began.elapsed();
        world.log(format_args!("drained in {} ms", took.as_millis()));
        let limit = millis(400) + harness.round_trip * 4 + millis(100);
        assert!(took <= limit, "drained in {took:?}, though no call takes more than 400 ms");
        slowest = slowest.max(took);
        process.crash();
        sleep(millis(world.random.below(3_000))).await;
        server = harness.start_server();
    }
    sleep(millis(3_000)).await;
    drop(callers);
    let outcomes = outcomes.lock().unwrap_or_else(PoisonError::into_inner);
    let state = harness.service.state();
    for id in &outcomes.rejected {
        assert!(
            !state.started.contains_key(id),
            "call {id} was reported as not stored, but reached the server"
        );
    }
    assert!(outcomes.succeeded.len() > 50, "{} answers", outcomes.succeeded.len());
    harness.summarize(format_args!(
        "drained: {} answered, {} refused, slowest drain {} ms",
        outcomes.succeeded.len(),
        outcomes.rejected.len(),
        slowest.as_millis()
    ));
}

#[test]
fn drain_leaves_no_unknown_outcomes() {
    Simulation::check_first(5, 40, drains);
}
