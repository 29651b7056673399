//! The simulator's command line, behind `make sim` and `make mutants`.

mod campaign;
mod mutants;
mod seeds;

use std::process::ExitCode;

use crate::campaign::{Options, USAGE};

fn main() -> ExitCode {
    let Some(options) = Options::parse(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::FAILURE;
    };
    let has_passed = if options.runs_mutants { mutants::run(&options) } else { seeds::run(&options) };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
