//! Under every kind of network and server fault, a call ends by its deadline. Calls succeed again soon after
//! the fault.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::status::is_not_stored;
use trunkline_api::{Code, Status};
use trunkline_rpc::process::TaskGuard;
use trunkline_simulation::{Simulation, World};
use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;

use super::harness::{CLIENT, Harness, SERVER, Server, WorkRequest, millis};

/// Maximum time from the end of a fault until calls succeed. It covers detecting the dead connection, plus a
/// retransmission or the backoff of a connection attempt that started too early.
const RECOVERY_TIME: Duration = DEFAULT_FAILURE_TIMEOUT.saturating_add(Duration::from_millis(500));
const CALLERS: u64 = 3;
const ROUNDS: u64 = 6;
/// Tolerance for the timer resolution.
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Stall,
    StallToServer,
    StallToClient,
    ForgottenToServer,
    ForgottenToClient,
    Vanished,
    Killed,
}

const FAULTS: [Fault; 7] = [
    Fault::Stall,
    Fault::StallToServer,
    Fault::StallToClient,
    Fault::ForgottenToServer,
    Fault::ForgottenToClient,
    Fault::Vanished,
    Fault::Killed,
];

/// The outcomes of all calls.
#[derive(Debug, Default)]
struct Outcomes {
    next: u64,
    succeeded: u64,
    timed_out: u64,
    unreachable: u64,
    /// IDs of the calls whose error guarantees that nothing was stored.
    rejected: Vec<u64>,
    /// Failed calls, by start time.
    failed: BTreeMap<Instant, (u64, Status)>,
}

type Shared = Arc<Mutex<Outcomes>>;

fn lock(outcomes: &Shared) -> MutexGuard<'_, Outcomes> {
    outcomes.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn caller(harness: Harness, name: u64, outcomes: Shared) {
    let random = harness.world.random.fork(&format!("caller {name}"));
    loop {
        sleep(millis(20 + random.below(200))).await;
        let id = {
            let mut outcomes = lock(&outcomes);
            outcomes.next += 1;
            outcomes.next
        };
        let bytes = |random: u64| usize::try_from(random).expect("small");
        let task = WorkRequest {
            id,
            work_ms: random.below(40),
            request_bytes: bytes(random.below(10_000)),
            response_bytes: bytes(random.below(10_000)),
        };
        let within = millis(600 + random.below(2_500));
        let began = Instant::now();
        let response = harness.work(task, within).await;
        let took = began.elapsed();
        assert!(took <= within + TIMER_RESOLUTION, "call {id} took {took:?} of {within:?}");
        let mut outcomes = lock(&outcomes);
        match response {
            Ok(response) => {
                assert_eq!(response, WorkRequest::response(id, task.response_bytes));
                outcomes.succeeded += 1;
            }
            Err(status) => {
                match status.code() {
                    Code::DeadlineExceeded => {
                        assert!(
                            took + TIMER_RESOLUTION >= within,
                            "call {id} was late after {took:?} of {within:?}"
                        );
                        outcomes.timed_out += 1;
                    }
                    Code::Unavailable => outcomes.unreachable += 1,
                    _ => panic!("call {id} failed: {status:?}"),
                }
                if is_not_stored(&status) {
                    outcomes.rejected.push(id);
                }
                outcomes.failed.insert(began, (id, status));
            }
        }
    }
}

/// Injects `fault`, repairs it after `duration`, and returns the running server.
async fn inject_fault(harness: &Harness, server: Server, fault: Fault, duration: Duration) -> Server {
    harness.world.log(format_args!("{fault:?} for {} ms", duration.as_millis()));
    let pipes = &harness.pipes;
    match fault {
        Fault::Stall | Fault::StallToServer | Fault::StallToClient => {
            let to_server = [(CLIENT, SERVER)];
            let to_client = [(SERVER, CLIENT)];
            let both = [(CLIENT, SERVER), (SERVER, CLIENT)];
            let links: &[(&str, &str)] = match fault {
                Fault::StallToServer => &to_server,
                Fault::StallToClient => &to_client,
                _ => &both,
            };
            links.iter().for_each(|(from, to)| pipes.stall(from, to));
            sleep(duration).await;
            links.iter().for_each(|(from, to)| pipes.heal(from, to));
            server
        }
        Fault::ForgottenToServer => {
            pipes.blackhole(CLIENT, SERVER);
            server
        }
        Fault::ForgottenToClient => {
            pipes.blackhole(SERVER, CLIENT);
            server
        }
        Fault::Vanished => {
            pipes.power_off(SERVER);
            server.process.crash();
            sleep(duration).await;
            pipes.power_on(SERVER);
            harness.start_server()
        }
        Fault::Killed => {
            server.process.crash();
            sleep(duration).await;
            harness.start_server()
        }
    }
}

async fn calls_under_faults(world: World) {
    let harness = Harness::new(&world);
    let outcomes = Shared::default();
    let mut server = harness.start_server();
    let mut slowest = Duration::ZERO;
    harness.connect(trunkline_rpc::TrafficClass::Calls).await;
    let callers: Vec<TaskGuard> = (0..CALLERS)
        .map(|name| {
            harness
                .client
                .process()
                .spawn("caller", caller(harness.clone(), name, outcomes.clone()))
                .abort_on_drop()
        })
        .collect();
    for round in 0..ROUNDS {
        sleep(millis(1_000)).await;
        let fault = *world.random.pick(&FAULTS).expect("seven");
        let duration = millis(100 + world.random.below(if round % 2 == 0 { 2_000 } else { 9_000 }));
        server = inject_fault(&harness, server, fault, duration).await;
        let recovered_at = Instant::now() + RECOVERY_TIME;
        sleep(RECOVERY_TIME + millis(4_000)).await;
        let outcomes = lock(&outcomes);
        let failed = outcomes.failed.range(recovered_at..).next();
        assert!(failed.is_none(), "a call failed after the recovery period of {fault:?}: {failed:?}");
        let last = outcomes.failed.keys().next_back();
        let after =
            last.map_or(Duration::ZERO, |last| last.saturating_duration_since(recovered_at - RECOVERY_TIME));
        world.log(format_args!("the last call to fail began {} ms after {fault:?}", after.as_millis()));
        slowest = slowest.max(after);
    }
    drop(callers);
    sleep(millis(3_000)).await;
    let outcomes = lock(&outcomes);
    let state = harness.service.state();
    for id in &outcomes.rejected {
        assert!(
            !state.started.contains_key(id),
            "call {id} was reported as not stored, but reached the server"
        );
    }
    assert!(
        state.started.values().all(|times| *times == 1 || state.started[&0] == *times),
        "a call ran twice"
    );
    assert!(outcomes.succeeded > 100, "{} answers", outcomes.succeeded);
    harness.summarize(format_args!(
        "calls: {} answered, {} late, {} unreachable, {} certainly not stored, slowest recovery {} ms",
        outcomes.succeeded,
        outcomes.timed_out,
        outcomes.unreachable,
        outcomes.rejected.len(),
        slowest.as_millis(),
    ));
}

#[test]
fn calls_meet_deadlines_and_recover() {
    Simulation::check_first(5, 60, calls_under_faults);
}
