//! `trunkline bench suite`: the cases behind the table in the README, each run on a fresh `trunkline dev`.
//!
//! - `cases`: the fixed list of cases.
//! - `targets`: the target of each result, and by how much it was missed (no I/O).
//! - `cluster`: starts and stops a `trunkline dev` child process.
//! - `case`: runs one case. `replay`, `large` and `start` implement the cases for replays, large payloads and
//!   restarts.
//! - `table`: renders the results as Markdown and inserts them into a page (no I/O).
//! - `verify`: compares a run with the capacity plan.
//!
//! Outcomes are saved per case, so rerunning some cases keeps the results of the others.

mod case;
mod cases;
mod cluster;
mod large;
mod replay;
mod start;
mod table;
mod targets;
pub(super) mod verify;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::case::Outcome;
use self::cases::{CASES, Case, FULL_LOAD};
use self::cluster::Site;
use self::targets::Row;
use crate::args::duration;
use crate::context::Context;
use crate::failure::Failure;

pub(super) const EXAMPLES: &str = "Examples:
  trunkline bench suite --cases idle,start --duration 5s       # a short trial of two cases
  trunkline bench suite --figures figures.json --readme README.md";

pub(super) const PLANET_EXAMPLES: &str = "Examples:
  trunkline bench planet                                           # takes over half an hour
  trunkline bench planet --cases planet-real --duration 1m         # a trial";

/// The arguments of `trunkline bench suite` and `trunkline bench planet`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Args {
    /// Run only these cases; an unknown name lists the valid ones [default: all]
    #[arg(long, value_name = "CASE,…", value_delimiter = ',')]
    cases: Vec<String>,
    /// For trial runs: override the duration of every case
    #[arg(long, value_name = "TIME", value_parser = duration)]
    duration: Option<Duration>,
    /// For trial runs: override the pushes per second of every case that has a fixed rate
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: Option<u64>,
    #[command(flatten)]
    place: SiteArgs,
    /// Save the outcomes in this file, keeping its outcomes of other cases
    #[arg(long, value_name = "FILE")]
    figures: Option<PathBuf>,
    /// Rewrite the table in this file, between its markers
    #[arg(long, value_name = "FILE")]
    readme: Option<PathBuf>,
}

/// The flags that locate the benchmark clusters, which run one after another.
#[derive(Clone, Debug, clap::Args)]
struct SiteArgs {
    /// Parent of the cluster's data directory `bench-cluster`, which is deleted before and after each case
    #[arg(long, value_name = "DIR", default_value = "data")]
    data: PathBuf,
    /// The cluster's base port
    #[arg(long, value_name = "PORT", default_value_t = 17_100)]
    base_port: u16,
}

impl SiteArgs {
    fn site(&self) -> Result<Site, Failure> {
        Site::new(self.base_port, &self.data)
    }
}

/// The results file: the outcome of each case, and the table rows derived from them.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedResults {
    /// Informational. Recomputed from `cases` on every write.
    #[serde(default, skip_deserializing)]
    figures: Vec<Row>,
    cases: BTreeMap<String, Outcome>,
}

impl SavedResults {
    fn read(file: Option<&Path>) -> Result<Self, Failure> {
        let Some(file) = file.filter(|file| file.exists()) else { return Ok(Self::default()) };
        let text = fs::read_to_string(file).map_err(|error| file_error(file, &error))?;
        serde_json::from_str(&text).map_err(|error| file_error(file, &error))
    }

    fn write(&self, file: &Path) -> Result<(), Failure> {
        let mut text = serde_json::to_string_pretty(self).map_err(|error| file_error(file, &error))?;
        text.push('\n');
        fs::write(file, text).map_err(|error| file_error(file, &error))
    }
}

fn file_error(file: &Path, error: &impl std::fmt::Display) -> Failure {
    Failure::Failed(format!("{}: {error}", file.display()))
}

pub(super) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    run_all(args, CASES, &table::MEASURED, context).await
}

pub(super) async fn planet(args: Args, context: &mut Context) -> Result<(), Failure> {
    run_all(args, FULL_LOAD, &table::FULL_LOAD, context).await
}

/// Runs the selected `cases`. `markers` are the lines of the page between which the table is written.
async fn run_all(
    args: Args,
    cases: &[Case],
    markers: &[&str; 2],
    context: &mut Context,
) -> Result<(), Failure> {
    if let Some(unknown) = args.cases.iter().find(|name| cases.iter().all(|case| case.name != **name)) {
        let names: Vec<_> = cases.iter().map(|case| case.name).collect();
        return Err(Failure::Usage(format!("{unknown:?} is not a case; choose from {}", names.join(", "))));
    }
    let mut saved = SavedResults::read(args.figures.as_deref())?;
    // Drop the outcomes of cases that no longer exist.
    saved.cases.retain(|name, _| cases.iter().any(|case| case.name == *name));
    let site = args.place.site()?;
    let mut interrupted = (context.interrupted)();
    let mut failed_cases = Vec::new();
    let selected =
        cases.iter().filter(|case| args.cases.is_empty() || args.cases.iter().any(|name| name == case.name));
    for case in selected {
        let case = &args.rate.map_or(*case, |rate| case.with_rate(rate));
        context.note(&format!("{}: {}", case.name, case.description));
        let outcome = match case::run(case, &site, args.duration, context, &mut interrupted).await {
            Ok(outcome) => outcome,
            Err(Failure::Interrupted) => return Err(Failure::Interrupted),
            Err(failure) => Outcome::failed(case, context, &failure),
        };
        if let Some(error) = &outcome.error {
            context.note(&format!("{}: {error}", case.name));
            failed_cases.push(case.name);
        }
        saved.cases.insert(case.name.to_owned(), outcome);
        saved.figures = targets::rows(&saved.cases);
        // Save after each case, so that an interrupted suite keeps its results.
        if let Some(file) = &args.figures {
            saved.write(file)?;
        }
        if let Some(file) = &args.readme {
            rewrite(file, markers, &table::table(&saved.cases, &saved.figures))?;
        }
    }
    write!(context.stdout, "{}", table::table(&saved.cases, &saved.figures))?;
    let missed = saved.figures.iter().filter(|row| row.missed_by.is_some()).count();
    context.note(&format!("{missed} of {} results miss their targets", saved.figures.len()));
    if failed_cases.is_empty() {
        Ok(())
    } else {
        Err(Failure::Failed(format!("failed: {}", failed_cases.join(", "))))
    }
}

fn rewrite(page: &Path, markers: &[&str; 2], table: &str) -> Result<(), Failure> {
    let text = fs::read_to_string(page).map_err(|error| file_error(page, &error))?;
    let rewritten = table::replace_between(&text, markers, table)
        .ok_or_else(|| file_error(page, &"it has no markers for the table"))?;
    fs::write(page, rewritten).map_err(|error| file_error(page, &error))
}

/// Removes a directory tree if it exists.
fn remove(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_results_round_trip() {
        let file = std::env::temp_dir().join(format!("trunkline-kept-{}", std::process::id()));
        let outcome = Outcome { values: [("push_p50_ms".to_owned(), 2.0)].into(), ..Outcome::default() };
        let mut saved =
            SavedResults { cases: [("local-real".to_owned(), outcome)].into(), ..SavedResults::default() };
        saved.figures = targets::rows(&saved.cases);
        saved.write(&file).expect("written");
        let again = SavedResults::read(Some(&file)).expect("read");
        assert_eq!(again.cases, saved.cases);
        assert!(again.figures.is_empty(), "they are made from the cases");
        fs::remove_file(&file).expect("removed");
        assert!(SavedResults::read(Some(&file)).expect("nothing is kept yet").cases.is_empty());
    }
}
