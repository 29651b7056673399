//! The simulator's command line. `make sim SEEDS=200` runs many seeds on all cores. `make sim SEED=7` replays
//! one seed and prints its history. With `RESIZE=1`, every seed resizes its cluster, instead of one in six.

use std::io::{IsTerminal as _, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use trunkline_simulation::faults::Case;
use trunkline_simulation::plan::Profile;
use trunkline_simulation::report::{Report, line};
use trunkline_simulation::run::{RunResults, explore_with};
use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{History, Simulation};

/// One seed in this many, starting with seed 1, runs twice, to check that it is deterministic.
const DETERMINISM_CHECK_INTERVAL: u64 = 20;

const USAGE: &str = "sim [--resize | --case NAME] [--seeds N] [--first N] [--threads N] | sim [--resize | --case NAME] --seed N";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(campaign) = Campaign::parse(&arguments) else {
        eprintln!("{USAGE}");
        return ExitCode::FAILURE;
    };
    if campaign.run() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

struct Campaign {
    first: u64,
    count: u64,
    threads: usize,
    profile: Profile,
    /// Whether to replay a single seed with its full history.
    replay: bool,
    next: AtomicU64,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    report: Report,
    done: u64,
    failed_seeds: Vec<u64>,
}

impl Campaign {
    fn parse(arguments: &[String]) -> Option<Self> {
        let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let (mut first, mut count, mut threads, mut replay) = (1, 50, threads, false);
        let (flags, arguments): (Vec<&String>, Vec<&String>) =
            arguments.iter().partition(|name| *name == "--resize");
        let mut profile = if flags.is_empty() { Profile::Mixed } else { Profile::Resize };
        for pair in arguments.chunks(2) {
            let [name, value] = pair else { return None };
            if *name == "--case" {
                profile = Profile::Case(Case::ALL.into_iter().find(|case| format!("{case:?}") == **value)?);
                continue;
            }
            let value: u64 = value.parse().ok()?;
            match name.as_str() {
                "--seeds" => count = value,
                "--first" => first = value,
                "--threads" => threads = usize::try_from(value).ok()?.max(1),
                "--seed" => (first, count, replay) = (value, 1, true),
                _ => return None,
            }
        }
        let (next, progress) = (AtomicU64::new(first), Mutex::default());
        Some(Self { first, count, threads, profile, replay, next, progress })
    }

    fn run(&self) -> bool {
        std::thread::scope(|scope| {
            for _ in 0..self.threads.min(usize::try_from(self.count).unwrap_or(usize::MAX)) {
                scope.spawn(|| self.work());
            }
        });
        let progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        println(&progress.report.text());
        if let Some(cpu) = cpu_seconds() {
            let rate = progress.report.simulated().as_secs_f64() / cpu.max(0.01);
            println(&format!("{cpu:.1} s of CPU: {rate:.0} simulated seconds per CPU second"));
        }
        let is_scripted = matches!(self.profile, Profile::Case(_));
        let rare = if self.replay || is_scripted { Vec::new() } else { progress.report.coverage_gaps() };
        rare.iter().for_each(|rare| println(&format!("insufficient coverage: {rare}")));
        if !progress.failed_seeds.is_empty() {
            println(&format!(
                "{} of {} seeds failed: {:?}",
                progress.failed_seeds.len(),
                self.count,
                progress.failed_seeds
            ));
            let resize = if self.profile == Profile::Resize { " RESIZE=1" } else { "" };
            println(&format!("replay: make sim{resize} SEED={}", progress.failed_seeds[0]));
        }
        progress.failed_seeds.is_empty() && rare.is_empty()
    }

    fn work(&self) {
        loop {
            let seed = self.next.fetch_add(1, Ordering::Relaxed);
            if seed >= self.first + self.count {
                return;
            }
            let result = catch_unwind(AssertUnwindSafe(|| self.run_seed(seed)));
            let (history, mut outcomes) = result.unwrap_or_else(|panic| {
                let text = panic.downcast_ref::<String>().map_or("the run panicked", String::as_str);
                let wrong = vec![text.to_owned()];
                (History::default(), RunResults { failures: wrong, ..RunResults::default() })
            });
            outcomes.failures.truncate(12);
            self.report_seed(seed, &history, &outcomes);
        }
    }

    fn run_seed(&self, seed: u64) -> (History, RunResults) {
        let explore = |world| explore_with(world, self.profile, Arc::new(NoHooks));
        if self.replay {
            return Simulation::new(seed).with_full_history().run(explore);
        }
        let (history, mut outcomes) = Simulation::new(seed).run(explore);
        if self.is_run_twice(seed) {
            let (again, _) = Simulation::new(seed).run(explore);
            if let Some((one, other)) = history.first_difference(&again) {
                outcomes.failures.push(format!("two runs of this seed diverged:\n    {one}\n    {other}"));
            }
        }
        (history, outcomes)
    }

    fn is_run_twice(&self, seed: u64) -> bool {
        !self.replay && seed % DETERMINISM_CHECK_INTERVAL == 1
    }

    fn report_seed(&self, seed: u64, history: &History, outcomes: &RunResults) {
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        progress.done += 1;
        let runs = if self.is_run_twice(seed) { 2 } else { 1 };
        progress.report.add(seed, outcomes, runs);
        if self.replay {
            history.for_each(println);
            println(&outcomes.plan);
        }
        clear_bar();
        println(&line(seed, outcomes, history.hash()));
        if !outcomes.failures.is_empty() {
            progress.failed_seeds.push(seed);
            println(&format!("    {}", outcomes.plan));
            outcomes.failures.iter().for_each(|wrong| println(&format!("    FAILED  {wrong}")));
        }
        self.print_progress_bar(progress.done, progress.failed_seeds.len());
    }

    fn print_progress_bar(&self, done: u64, wrong: usize) {
        if std::io::stderr().is_terminal() {
            const WIDTH: u64 = 40;
            let filled = "#".repeat(usize::try_from(done * WIDTH / self.count).unwrap_or(0));
            eprint!("[{filled:<40}] {done}/{} seeds, {wrong} failed", self.count);
        }
    }
}

/// Returns the CPU time that this process has used, or `None` if `/proc` is unavailable.
fn cpu_seconds() -> Option<f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field, a name in parentheses, may have spaces.
    let fields: Vec<&str> = stat.rsplit(')').next()?.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at)?.parse::<f64>().ok();
    Some((ticks(11)? + ticks(12)?) / TICKS_PER_SECOND)
}

fn clear_bar() {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
}

/// Unlike `println!`, this does not panic on a closed pipe.
fn println(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
