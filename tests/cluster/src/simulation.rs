//! Runs a scenario with one seed on a runtime with a paused clock, and records its history.

use std::env;
use std::future::Future;
use std::sync::mpsc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use tokio::runtime::{Builder, RngSeed};
use tokio::time::Instant;
use trunkline_testkit::{Random, SimulatedNetwork, process};

use crate::history::History;
use crate::log_capture::{LogEvents, install};

/// A scenario fails after this much simulated time.
const SIMULATED_MAX: Duration = Duration::from_secs(1_200);
const PANIC_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A scenario is considered hung after this many real seconds without simulated progress. The limit is
/// generous because the machine may be overloaded.
const REAL_SECONDS_MAX: u32 = 300;

/// The simulated environment that a scenario runs in. Cheap to clone.
#[derive(Clone, Debug)]
pub struct World {
    /// The seed of this run.
    pub seed: u64,
    /// The random number generator for the scenario's own choices.
    pub random: Random,
    /// The simulated network.
    pub network: SimulatedNetwork,
    /// The log of this run.
    pub history: History,
    /// The tracing events captured from the services.
    pub log_events: LogEvents,
}

impl World {
    /// Creates the environment of a run. Must be called on its runtime.
    pub fn new(seed: u64, history: History) -> Self {
        let network = SimulatedNetwork::new(&Random::new(seed));
        Self { seed, random: scenario_random(seed), network, history, log_events: LogEvents::default() }
    }

    /// Appends a line to the history with the current simulated time.
    pub fn log(&self, line: impl std::fmt::Display) {
        self.history.push(self.network.elapsed(), line);
    }
}

/// The settings for running a scenario with one seed.
#[derive(Clone, Copy, Debug)]
pub struct Simulation {
    seed: u64,
    quiet: bool,
    full_history: bool,
}

impl Simulation {
    /// Creates a simulation that prints the end of its history and a replay command if it fails.
    pub fn new(seed: u64) -> Self {
        Self { seed, quiet: false, full_history: false }
    }

    /// Prints nothing on failure. Use it for runs that are expected to fail.
    #[must_use]
    pub fn quietly(self) -> Self {
        Self { quiet: true, ..self }
    }

    /// Prints the full history on failure instead of only its end.
    #[must_use]
    pub fn with_full_history(self) -> Self {
        Self { full_history: true, ..self }
    }

    /// Runs `scenario` to completion on this thread, and returns its history and output. The history's last
    /// line contains a hash of all delivered messages.
    ///
    /// # Panics
    /// Panics if the scenario or any of its tasks panics, or if it takes more than 20 minutes of simulated
    /// time.
    pub fn run<F: Future>(self, scenario: impl FnOnce(World) -> F) -> (History, F::Output) {
        let history = History::default();
        process::take_panics();
        let _replay = (!self.quiet).then(|| PrintsReplay { simulation: self, history: history.clone() });
        let watchdog = Watchdog::start(self.seed);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&self.seed.to_le_bytes()))
            .build()
            .expect("a runtime without I/O always builds");
        let output = runtime.block_on(async {
            let world = World::new(self.seed, history.clone());
            let _capture = install(Instant::now(), &history, &world.log_events);
            let output = tokio::select! {
                biased;
                output = scenario(world.clone()) => output,
                reason = wait_for_failure(&watchdog) => panic!("{reason}"),
            };
            let panicked = process::take_panics();
            assert!(panicked.is_empty(), "{}", panicked.join("; "));
            let (messages, hash) = (world.network.deliveries(), world.network.fingerprint());
            world.log(format_args!("{messages} messages were delivered, hash {hash:016x}"));
            world.network.end();
            output
        });
        (history, output)
    }

    /// Runs `scenario` once, with seed 1. With `TRUNKLINE_ALL_SEEDS=1`, runs each seed from 1 to `count` twice, and
    /// compares the histories. `TRUNKLINE_SEEDS` does the same for another number of seeds, and `TRUNKLINE_SEED` for one.
    ///
    /// # Panics
    /// Panics if a run panics or if two runs with the same seed differ.
    pub fn check<F: Future<Output = ()>>(count: u64, scenario: impl Fn(World) -> F + Sync) {
        check_seeds(None, count, &|world| Box::pin(scenario(world)));
    }

    /// Like [`Self::check`], but runs the seeds from 1 to `first` by default, and seed 1 twice.
    ///
    /// # Panics
    /// Panics if a run panics or if two runs with the same seed differ.
    pub fn check_first<F: Future<Output = ()>>(first: u64, count: u64, scenario: impl Fn(World) -> F + Sync) {
        check_seeds(Some(first), count, &|world| Box::pin(scenario(world)));
    }
}

/// Implements [`Simulation::check`] and [`Simulation::check_first`]. It is not generic, so that the runtime is not compiled
/// again for every test.
fn check_seeds<'a>(
    first: Option<u64>,
    count: u64,
    scenario: &(dyn Fn(World) -> LocalBoxFuture<'a, ()> + Sync),
) {
    match (requested_seeds(count), first) {
        (Some(seeds), _) => assert_all_deterministic(&seeds, &scenario),
        (None, None) => drop(Simulation::new(1).run(scenario)),
        (None, Some(first)) => {
            assert_deterministic(1, scenario);
            (2..=first).for_each(|seed| drop(Simulation::new(seed).run(scenario)));
        }
    }
}

/// Returns [`World::random`] of `seed`.
pub fn scenario_random(seed: u64) -> Random {
    Random::new(seed).fork("scenario")
}

/// Waits until a task panics or the simulated time limit is reached, and returns the reason.
async fn wait_for_failure(watchdog: &Watchdog) -> String {
    let started_at = Instant::now();
    while started_at.elapsed() < SIMULATED_MAX {
        tokio::time::sleep(PANIC_POLL_INTERVAL).await;
        watchdog.report_progress();
        let panicked = process::take_panics();
        if !panicked.is_empty() {
            return panicked.join("; ");
        }
    }
    format!("still running after {} s of simulated time", SIMULATED_MAX.as_secs())
}

fn assert_deterministic<F: Future<Output = ()>>(seed: u64, scenario: impl Fn(World) -> F) {
    let (first, ()) = Simulation::new(seed).run(&scenario);
    let (second, ()) = Simulation::new(seed).run(&scenario);
    if let Some((one, other)) = first.first_difference(&second) {
        panic!("seed {seed} has two histories:\n{one}\n{other}");
    }
}

/// Distributes `seeds` over all cores.
fn assert_all_deterministic<F: Future<Output = ()>>(seeds: &[u64], scenario: &(impl Fn(World) -> F + Sync)) {
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get).min(seeds.len());
    std::thread::scope(|scope| {
        for first in 0..threads {
            let own = seeds.iter().skip(first).step_by(threads);
            scope.spawn(move || own.for_each(|seed| assert_deterministic(*seed, scenario)));
        }
    });
}

/// Returns the seeds that the environment selects for a test with `count` seeds, if it selects any.
fn requested_seeds(count: u64) -> Option<Vec<u64>> {
    let number = |name: &str| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let all = number("TRUNKLINE_ALL_SEEDS").filter(|all| *all > 0).map(|_| count);
    match number("TRUNKLINE_SEED") {
        Some(seed) => Some(vec![seed]),
        None => Some((1..=number("TRUNKLINE_SEEDS").or(all)?.max(1)).collect()),
    }
}

/// Prints the history and the replay command when dropped during a panic.
struct PrintsReplay {
    simulation: Simulation,
    history: History,
}

impl Drop for PrintsReplay {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        if self.simulation.full_history {
            self.history.for_each(|line| eprintln!("{line}"));
            return;
        }
        let (seed, program) = (self.simulation.seed, env::args().next().unwrap_or_default());
        eprintln!("{}", self.history.tail());
        if program.ends_with("/sim") {
            let resize = if env::args().any(|name| name == "--resize") { " RESIZE=1" } else { "" };
            eprintln!("replay: make sim{resize} SEED={seed}");
        } else {
            eprintln!("replay: TRUNKLINE_SEED={seed} cargo test -p trunkline-simulation NAME_OF_THE_TEST");
        }
    }
}

/// Aborts the process if a scenario spins without simulated time advancing. A simulated timer cannot detect
/// that.
struct Watchdog {
    /// Signals progress to the watchdog thread, which exits when this is dropped.
    heartbeat: mpsc::Sender<()>,
}

impl Watchdog {
    #[allow(clippy::disallowed_methods, reason = "the watchdog measures real time, outside the simulation")]
    fn start(seed: u64) -> Self {
        let (heartbeat, watched) = mpsc::channel();
        std::thread::spawn(move || {
            let mut seconds = 0;
            while seconds < REAL_SECONDS_MAX {
                match watched.recv_timeout(Duration::from_secs(1)) {
                    Ok(()) => seconds = 0,
                    Err(mpsc::RecvTimeoutError::Timeout) => seconds += 1,
                    Err(mpsc::RecvTimeoutError::Disconnected) => return,
                }
            }
            eprintln!("seed {seed} hangs: no simulated time has passed in {REAL_SECONDS_MAX} s");
            std::process::abort();
        });
        Self { heartbeat }
    }

    fn report_progress(&self) {
        // The thread exits only after this sender is dropped.
        let _ = self.heartbeat.send(());
    }
}
