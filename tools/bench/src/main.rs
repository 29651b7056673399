//! The benchmark suite. It starts a fresh `trunkline dev` for each case, puts it under load with the load
//! generator of `trunkline bench`, and compares the results with their targets. See docs/benchmarks.
//!
//! - `cases` and `targets` define the scenarios, and the metrics that are reported for each.
//! - `suite` runs a list of cases, and `runner` runs one. `replay`, `large` and `start` implement the cases
//!   that have several phases.
//! - `cluster` starts and stops the `trunkline dev` child process.
//! - `outcome` holds the measured values of a case, and `page` renders them as Markdown.
//! - `verify_plan` compares a run with the predictions of the capacity planner.
//! - `security` compares the CPU time of a secured cluster with that of a plaintext one.
//! - `environment` connects the load generator to the network, the terminal and signals.

mod cases;
mod cluster;
mod environment;
mod filter;
mod large;
mod outcome;
mod page;
mod replay;
mod runner;
mod security;
mod start;
mod suite;
mod targets;
mod verify_plan;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use mimalloc::MiMalloc;
use trunkline_cli::bench::cores;
use trunkline_cli::{Context, Failure};

use crate::cluster::Site;

/// The allocator of `trunkline`, so that the load generator performs as it does in `trunkline bench`.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

const EXAMPLES: &str = "Examples:
  trunkline-bench suite --cases idle,start --duration 5s      # a short trial of two cases
  trunkline-bench suite --save docs/benchmarks                # make bench
  trunkline-bench full-load --save docs/benchmarks            # make bench-full-load, about 40 minutes
  trunkline-bench security                                    # make bench-security, about 3 minutes
  trunkline-bench verify-plan --page docs/capacity.md         # make verify-plan, about 12 minutes";

/// Run benchmarks against fresh local clusters and compare the results with their targets.
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// The trunkline binary to measure
    #[arg(long, global = true, value_name = "FILE", default_value = "target/dist/trunkline")]
    binary: PathBuf,
    /// Parent of the cluster's data directory `bench-cluster`, which is deleted before and after each case
    #[arg(long, global = true, value_name = "DIR", default_value = "target")]
    data: PathBuf,
    /// The cluster's base port
    #[arg(long, global = true, value_name = "PORT", default_value_t = 17_100)]
    base_port: u16,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the short cases, each of which measures one aspect
    Suite(suite::Args),
    /// Run the full planned load: 5,000 topics, and 10,000 consumers with 5 subscriptions each
    FullLoad(suite::Args),
    /// Run the capacity plan's load, scaled to this machine, and compare the results with the plan
    VerifyPlan(verify_plan::Args),
    /// Compare the CPU time per message of `dev --secure` and `dev`, with 5 kB messages at saturation
    Security(security::Args),
    /// Rewrite the results page from the saved results, for example after changing a target
    Render {
        /// The directory with results.json and README.md
        #[arg(default_value = "docs/benchmarks")]
        directory: PathBuf,
    },
}

impl Cli {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let site = Site::new(self.binary, self.base_port, &self.data)?;
        if !matches!(self.command, Command::Render { .. }) {
            context.commit = site.commit()?;
        }
        match self.command {
            Command::Suite(args) => suite::run(args, cases::SUITE, &site, context).await,
            Command::FullLoad(args) => suite::run(args, cases::FULL_LOAD, &site, context).await,
            Command::VerifyPlan(args) => verify_plan::run(args, &site, context).await,
            Command::Security(args) => security::run(args, &site, context).await,
            Command::Render { directory } => suite::save(&directory, &suite::load(&directory)?),
        }
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    // The load generator shares the machine with the cluster, and idle threads waste CPU time waking each
    // other.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(cores().div_ceil(2)).enable_all().build();
    runtime.expect("cannot create the Tokio runtime").block_on(async {
        let mut context = environment::context();
        let result = cli.run(&mut context).await;
        context.finish(result).into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_parse() {
        for example in EXAMPLES.lines().skip(1) {
            let words = example.split_whitespace().take_while(|word| *word != "#");
            Cli::try_parse_from(words).expect(example);
        }
    }
}
