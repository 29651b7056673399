//! The entry point of the capacity planner, which `make plan` runs.

use std::io;
use std::process::ExitCode;

use clap::Parser;

/// Compute the machines that the service needs, with the formula behind every number.
#[derive(Debug, Parser)]
#[command(name = "plan", after_help = trunkline_capacity::EXAMPLES)]
struct Plan {
    #[command(flatten)]
    args: trunkline_capacity::Args,
}

fn main() -> ExitCode {
    match trunkline_capacity::run(&Plan::parse().args, &mut io::stdout().lock()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if failure.code() != 0 {
                eprintln!("plan: {failure}");
            }
            failure.code().into()
        }
    }
}
