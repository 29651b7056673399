//! `make sim SEEDS=200` runs many seeds on all cores. `make sim SEED=7` replays one seed and prints its history. With
//! `RESIZE=1`, every seed resizes its cluster, instead of one in six. With `ARCHIVE=1`, every cluster archives, instead of one
//! in four.

use std::sync::{Arc, Mutex, PoisonError};

use trunkline_simulation::plan::Profile;
use trunkline_simulation::report::{Report, line};
use trunkline_simulation::run::{RunResults, explore};
use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{History, Simulation};
use trunkline_types::MutexExt as _;

use crate::campaign::{Options, catch_panic, print};

const SEEDS: u64 = 50;
/// One seed in this many, starting with seed 1, runs twice, to check that it is deterministic.
const DETERMINISM_CHECK_INTERVAL: u64 = 20;
const FAILURES_SHOWN_MAX: usize = 12;

/// Returns whether every seed has passed, and the seeds have covered enough.
pub(crate) fn run(options: &Options) -> bool {
    let all = options.first_seed..options.first_seed + options.seeds.unwrap_or(SEEDS);
    let seeds = options.replay.map_or_else(|| all.collect(), |seed| vec![seed]);
    let progress = Mutex::new((Report::default(), Vec::new()));
    options.in_parallel(&seeds, |seed: u64| {
        let is_run_twice = options.replay.is_none() && seed % DETERMINISM_CHECK_INTERVAL == 1;
        let panicked =
            |panic| (History::default(), RunResults { failures: vec![panic], ..Default::default() });
        let (history, results) =
            catch_panic(|| run_seed(options, seed, is_run_twice)).unwrap_or_else(panicked);
        let (report, failed) = &mut *progress.locked();
        report.add(seed, &results, if is_run_twice { 2 } else { 1 });
        print(&line(seed, &results, history.hash()));
        if !results.failures.is_empty() {
            failed.push(seed);
            print(&format!("    {}", results.plan));
        }
        results.failures.iter().take(FAILURES_SHOWN_MAX).for_each(|one| print(&format!("    FAILED  {one}")));
    });

    let (report, failed) = progress.into_inner().unwrap_or_else(PoisonError::into_inner);
    print(&report.text());
    if let Some(cpu) = cpu_seconds() {
        let rate = report.simulated().as_secs_f64() / cpu.max(0.01);
        print(&format!("{cpu:.1} s of CPU: {rate:.0} simulated seconds per CPU second"));
    }
    let is_scripted = matches!(options.profile, Profile::Case(_));
    let gaps = if options.replay.is_some() || is_scripted { Vec::new() } else { report.coverage_gaps() };
    gaps.iter().for_each(|gap| print(&format!("insufficient coverage: {gap}")));
    if let Some(first) = failed.first() {
        print(&format!("{} of {} seeds failed: {failed:?}", failed.len(), seeds.len()));
        let variable = match options.profile {
            Profile::Resize => " RESIZE=1",
            Profile::NineVoters => " NINE_VOTERS=1",
            Profile::Archive => " ARCHIVE=1",
            _ => "",
        };
        print(&format!("replay: make sim{variable} SEED={first}"));
    }
    failed.is_empty() && gaps.is_empty()
}

fn run_seed(options: &Options, seed: u64, is_run_twice: bool) -> (History, RunResults) {
    let scenario = |world| explore(world, options.profile, Arc::new(NoHooks));
    if options.replay.is_some() {
        let (history, results) = Simulation::new(seed).with_full_history().run(scenario);
        history.for_each(print);
        print(&results.plan);
        return (history, results);
    }
    let (history, mut results) = Simulation::new(seed).run(scenario);
    if is_run_twice
        && let Some((one, other)) = history.first_difference(&Simulation::new(seed).run(scenario).0)
    {
        results.failures.push(format!("two runs of this seed diverged:\n    {one}\n    {other}"));
    }
    (history, results)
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
