//! Measures Trunkline next to NATS JetStream, and next to an earlier commit, and prints the ratios.
//!
//! docs/benchmarks/comparison.md describes the method.
//!
//! - [`cases`] defines what is compared, and the targets.
//! - [`runner`] starts each [`cluster`] and applies the workloads of [`load`], [`backlog`] and [`fill`] through a
//!   [`broker`].
//! - [`results`] holds the measurements, and [`report`] and [`plot`] present them.

mod backlog;
mod broker;
mod cases;
mod cluster;
mod fill;
mod host;
mod load;
mod plot;
mod report;
mod results;
mod runner;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use crate::cases::Reference;
use crate::cluster::Launcher;
use crate::runner::Schedule;

const EXAMPLES: &str = "\
Examples, from the root of the repository:
  trunkline-compare nats --save docs/benchmarks                   # make compare
  trunkline-compare nats --cases light --runs 1 --duration 2s     # a trial
  trunkline-compare baseline --baseline-binary OLD --cases drain  # a trial against an earlier binary";

/// Measures Trunkline next to NATS JetStream, or next to an earlier commit.
#[derive(Parser)]
#[command(after_help = EXAMPLES)]
struct Arguments {
    /// The system to compare with
    reference: Reference,
    /// The cases to run, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    cases: Vec<String>,
    /// The number of interleaved runs
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// The length of one measurement; a point of the sweep takes 60% of it
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Update the results, the plots and comparison.md in this directory
    #[arg(long, value_name = "DIRECTORY")]
    save: Option<PathBuf>,
    /// Print the saved results, and with --save write the page and the plots again; measure nothing
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "cases")]
    show: Option<PathBuf>,
    #[command(flatten)]
    launcher: Launcher,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    // A signal drops the future, and with it the running cluster, which stops its processes.
    tokio::select! {
        result = compare(&arguments) => result,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
        _ = hangup.recv() => bail!("the terminal was closed"),
    }
}

async fn compare(arguments: &Arguments) -> Result<()> {
    let cases = cases::select(arguments.reference, &arguments.cases)?;
    let results = match &arguments.show {
        Some(directory) => results::load(directory)?,
        None => {
            let schedule = Schedule { runs: arguments.runs, duration: arguments.duration };
            runner::run(&cases, &arguments.launcher, schedule).await?
        }
    };
    println!("\n{}", report::tables(&cases, &results));
    let failed: Vec<_> =
        cases.iter().map(|case| case.name).filter(|&name| !results.contains_key(name)).collect();
    if let Some(directory) = &arguments.save {
        let mut saved = results::load(directory)?;
        saved.extend(results);
        results::save(directory, &saved)?;
        report::update_page(directory, &saved)?;
    }
    ensure!(failed.is_empty(), "these cases have no result: {}", failed.join(", "));
    Ok(())
}
