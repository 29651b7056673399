//! Runs a list of cases and saves their outcomes.
//!
//! Outcomes are saved per case, so rerunning some cases keeps the results of the others.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use trunkline_cli::{Context, Failure, duration};

use crate::cases::{self, Case};
use crate::cluster::Site;
use crate::outcome::{Outcome, Outcomes};
use crate::page::{self, file_error};
use crate::runner;

const RESULTS_FILE: &str = "results.json";
const PAGE_FILE: &str = "README.md";
/// The tables of the page: the make target that measures each, and its cases.
const TABLES: [(&str, &[Case]); 2] = [("bench", cases::SUITE), ("bench-full-load", cases::FULL_LOAD)];

/// The arguments of `trunkline-bench suite` and `trunkline-bench full-load`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only these cases; an unknown name lists the valid ones [default: all]
    #[arg(long, value_name = "CASE,…", value_delimiter = ',')]
    cases: Vec<String>,
    /// For trial runs: override the duration of every case
    #[arg(long, value_name = "TIME", value_parser = duration)]
    duration: Option<Duration>,
    /// For trial runs: override the pushes per second of every case that has a fixed rate
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: Option<u64>,
    /// Update results.json and the tables of README.md in this directory
    #[arg(long, value_name = "DIR", conflicts_with_all = ["duration", "rate"])]
    save: Option<PathBuf>,
}

/// Runs those of `cases` that `args` selects, and prints the results. A missed target is not an error, but a
/// failed case is.
pub(crate) async fn run(
    args: Args,
    cases: &[Case],
    site: &Site,
    context: &mut Context,
) -> Result<(), Failure> {
    if let Some(unknown) = args.cases.iter().find(|name| cases.iter().all(|case| case.name != **name)) {
        let names: Vec<_> = cases.iter().map(|case| case.name).collect();
        return Err(Failure::Usage(format!("{unknown:?} is not a case; choose from {}", names.join(", "))));
    }
    let mut outcomes = args.save.as_deref().map(load).transpose()?.unwrap_or_default();
    let mut interrupted = (context.interrupted)();
    let mut failed_cases = Vec::new();
    let selected =
        cases.iter().filter(|case| args.cases.is_empty() || args.cases.iter().any(|name| name == case.name));
    for case in selected {
        let case = &args.rate.map_or(*case, |rate| case.with_rate(rate));
        context.note(&format!("{}: {}", case.name, case.description));
        let outcome = match runner::run(case, site, args.duration, context, &mut interrupted).await {
            Ok(outcome) => outcome,
            Err(Failure::Interrupted) => return Err(Failure::Interrupted),
            Err(failure) => {
                Outcome { error: Some(failure.to_string()), ..Outcome::new(case.duration, context) }
            }
        };
        if let Some(error) = &outcome.error {
            context.note(&format!("{}: {error}", case.name));
            failed_cases.push(case.name);
        }
        outcomes.insert(case.name.to_owned(), outcome);
        // Save after each case, so that an interrupted suite keeps its results.
        if let Some(directory) = &args.save {
            save(directory, &outcomes)?;
        }
    }
    write!(context.stdout, "{}", page::render(cases, &outcomes))?;
    if failed_cases.is_empty() {
        Ok(())
    } else {
        Err(Failure::Failed(format!("failed: {}", failed_cases.join(", "))))
    }
}

/// Reads the saved outcomes, except those of cases that no longer exist.
pub(crate) fn load(directory: &Path) -> Result<Outcomes, Failure> {
    let file = directory.join(RESULTS_FILE);
    let text = fs::read_to_string(&file).map_err(|error| file_error(&file, &error))?;
    let mut outcomes: Outcomes = serde_json::from_str(&text).map_err(|error| file_error(&file, &error))?;
    outcomes.retain(|name, _| cases::all().any(|case| case.name == name));
    Ok(outcomes)
}

/// Writes the outcomes, and the page's tables.
pub(crate) fn save(directory: &Path, outcomes: &Outcomes) -> Result<(), Failure> {
    let file = directory.join(RESULTS_FILE);
    let text = serde_json::to_string_pretty(outcomes).map_err(|error| file_error(&file, &error))?;
    fs::write(&file, text + "\n").map_err(|error| file_error(&file, &error))?;
    for (target, cases) in TABLES {
        page::rewrite(&directory.join(PAGE_FILE), target, &page::render(cases, outcomes))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_page_matches_saved_results() {
        let (published, copy) = (Path::new("../../docs/benchmarks"), tempfile::tempdir().unwrap());
        let page = |directory: &Path| fs::read_to_string(directory.join(PAGE_FILE)).unwrap();
        let outcomes = load(published).unwrap();
        fs::write(copy.path().join(PAGE_FILE), page(published)).unwrap();
        save(copy.path(), &outcomes).unwrap();
        assert!(page(copy.path()) == page(published), "run `cargo run -p trunkline-bench -- render`");
        assert!(load(copy.path()).unwrap().keys().eq(outcomes.keys()));
    }
}
