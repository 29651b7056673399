//! The benchmark runner behind `make bench`. docs/benchmarks/README.md describes the method. It runs in the root of the
//! repository.
//!
//! - `cases` lists what is measured, and `metric` names the measured values.
//! - `runner` repeats a case with each system in turn, and `scenario` takes one measurement on a new cluster. `run`
//!   holds the parameters of that measurement, and applies the load generator of `trunkline bench`.
//! - `results` is the results file. `pages` generates the published figures from it, with the tables of `table` and the
//!   capacity plan's `constants`.

mod cases;
mod constants;
mod metric;
mod options;
mod pages;
mod results;
mod run;
mod runner;
mod scenario;
mod table;

use std::future::pending;
use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Parser as _;
use mimalloc::MiMalloc;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};
use trunkline_cli::bench::cores;
use trunkline_cli::{Context, Printer};
use trunkline_cluster::OsProcess;
use trunkline_rpc::Network;
use trunkline_transport::GrpcTransport;

use crate::options::Options;
use crate::runner::Runner;
use crate::table::Ratios;

/// After a build, a virtual machine returns the freed memory to its host, and its disk can stall meanwhile.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// The allocator of `trunkline`, so that the load generator performs as it does in `trunkline bench`.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> Result<()> {
    let options = Options::parse();
    if options.render {
        return pages::write(&results::load(Path::new("."))?);
    }
    // The load generator shares the machine with the cluster, and idle threads waste CPU time waking each other.
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(cores().div_ceil(2)).enable_all().build()?.block_on(async {
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let mut hangup = signal(SignalKind::hangup())?;
        // A signal drops the running case, and with it the cluster, which kills its processes.
        tokio::select! {
            biased;
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
            _ = hangup.recv() => bail!("the terminal was closed"),
            result = run_cases(&options) => result,
        }
    })
}

/// Runs the selected cases, and prints and saves each result. A failed case does not stop the others. It keeps its
/// saved result, unless it has only exceeded a limit.
async fn run_cases(options: &Options) -> Result<()> {
    let cases = cases::select(&options.cases)?;
    let (runner, mut context) = (Runner::prepare(options, &cases)?, context());
    let mut saved = results::load(Path::new("."))?;
    if options.save {
        context.note("Waiting a minute for the machine to settle after the build");
        sleep(SETTLE_TIME).await;
    }
    let (mut failed, mut pages_written, start) = (Vec::new(), Ok(()), Instant::now());
    for case in cases {
        context.note(&format!(
            "Minute {}: {}: {}",
            start.elapsed().as_secs() / 60,
            case.name,
            case.description
        ));
        match runner.run(case, &mut context).await {
            Ok(result) => {
                context.out.summarize(&table::of_cases(&[(case, &result)], Ratios::Shown))?;
                let violations = result.violations(case.limits);
                if !violations.is_empty() {
                    context.note(&format!("{} FAILED: {}", case.name, violations.join("; ")));
                    failed.push(case.name);
                }
                if options.save && case.is_published {
                    saved.insert(case.name.to_owned(), result);
                    results::save(&saved)?;
                    // Only the last attempt counts, because a constant may be invalid while it mixes old and new results.
                    pages_written = pages::write(&saved);
                }
            }
            Err(error) => {
                context.note(&format!("{} FAILED: {error:#}", case.name));
                failed.push(case.name);
            }
        }
    }
    ensure!(failed.is_empty(), "these cases failed: {}", failed.join(","));
    pages_written
}

/// Connects the load generator to the real network and the terminal. Must be called inside the Tokio runtime.
fn context() -> Context {
    let process = OsProcess::new(|_| std::process::abort()).process();
    Context {
        network: Network::new(GrpcTransport::new(process.clone())),
        process,
        out: Printer::new(io::stdout(), io::stderr(), false),
        stdin: None,
        stdin_is_terminal: false,
        interactive: io::stderr().is_terminal(),
        commit: String::new(),
        supported: trunkline_types::SupportedVersions::RELEASE,
        interrupted: Box::new(|| Box::pin(pending())),
    }
}
