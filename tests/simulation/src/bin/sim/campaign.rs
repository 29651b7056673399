//! The options of a campaign, which is a run of many seeds or mutants, and its threads.

use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};

use trunkline_simulation::faults::Case;
use trunkline_simulation::mutants::Mutant;
use trunkline_simulation::plan::Profile;

pub(crate) const USAGE: &str = "\
sim [--resize | --nine-voters | --archive | --case NAME] [--seeds N] [--first N] [--threads N]
sim mutants [--only WORDS] [--table FILE] [--seeds N] [--threads N]
With --seed N, either replays one seed and prints its history.";

#[derive(Default)]
pub(crate) struct Options {
    pub(crate) runs_mutants: bool,
    pub(crate) mutants: Vec<Mutant>,
    /// The file with the results of the mutants.
    pub(crate) table: Option<String>,
    pub(crate) profile: Profile,
    pub(crate) first_seed: u64,
    pub(crate) seeds: Option<u64>,
    /// A single seed to replay with its full history.
    pub(crate) replay: Option<u64>,
    threads: usize,
}

impl Options {
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Option<Self> {
        let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let mut options = Self { mutants: Mutant::ALL.to_vec(), first_seed: 1, threads, ..Self::default() };
        while let Some(name) = arguments.next() {
            match name.as_str() {
                "mutants" => options.runs_mutants = true,
                "--archive" => options.profile = Profile::Archive,
                "--resize" => options.profile = Profile::Resize,
                "--nine-voters" => options.profile = Profile::NineVoters,
                _ => options.set(&name, &arguments.next()?)?,
            }
        }
        (!options.mutants.is_empty()).then_some(options)
    }

    fn set(&mut self, name: &str, value: &str) -> Option<()> {
        let case = Case::ALL.into_iter().find(|case| format!("{case:?}") == value);
        match name {
            "--case" => self.profile = Profile::Case(case?),
            "--first" => self.first_seed = value.parse().ok()?,
            "--only" => self.mutants.retain(|mutant| mutant.name().contains(value)),
            "--seed" => self.replay = Some(value.parse().ok()?),
            "--seeds" => self.seeds = Some(value.parse().ok()?),
            "--table" => self.table = Some(value.to_owned()),
            "--threads" => self.threads = value.parse().ok()?,
            _ => return None,
        }
        Some(())
    }

    /// Calls `work` for each of `items`, on all threads.
    pub(crate) fn in_parallel<T: Copy + Sync>(&self, items: &[T], work: impl Fn(T) + Sync) {
        let next = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..self.threads.max(1) {
                scope.spawn(|| {
                    while let Some(&item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                        work(item);
                    }
                });
            }
        });
    }
}

/// Returns the result of `run`, or the description of its panic.
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        format!("panic: {}", panic.downcast_ref::<String>().map_or("no message", String::as_str))
    })
}

/// Unlike `println!`, this does not panic on a closed pipe.
pub(crate) fn print(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
