//! The `plan` command: reads the input files, computes the plan, and prints or writes it.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::ValueEnum;

use crate::emit::{self, Platform};
use crate::error::PlanError;
use crate::inputs::{self, Inputs};
use crate::measured::{self, Measured};
use crate::plan::Plan;
use crate::report;

/// The usage examples that `--help` shows.
pub const EXAMPLES: &str = "Examples:
  plan                                       # the reference solution and Trunkline, side by side
  plan --model reference                     # line by line, with formulas
  plan --what-if retention=365d,size=20kB    # a key of the inputs, or a unique suffix of one
  plan --inputs my.toml --output plan        # writes plan/plan.md, plan.json and charts
  plan --emit kubernetes                     # values for the Helm chart

capacity/inputs.toml has the default inputs; docs/capacity.md explains how to read the plan.";

/// The planner's command-line arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Show only this model, with the formula of each line
    #[arg(long, value_enum)]
    model: Option<Model>,
    /// The workload and hardware to plan for [default: the values of Google's SRE Classroom exercise]
    #[arg(long, value_name = "FILE")]
    inputs: Option<PathBuf>,
    /// The measured performance of the service [default: the measurements built into this program]
    #[arg(long, value_name = "FILE")]
    measured: Option<PathBuf>,
    /// Override individual input values
    #[arg(long, value_name = "KEY=VALUE,…", value_delimiter = ',')]
    what_if: Vec<String>,
    /// Also write the full plan to this directory, as Markdown, JSON and SVG
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Print the deployment of one datacenter instead of the plan
    #[arg(long, value_enum, conflicts_with = "model")]
    emit: Option<Platform>,
    /// Number of years of failures to simulate
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    years: u32,
    /// Random seed of the failure simulation
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Model {
    /// Google's reference solution to the exercise
    Reference,
    /// Trunkline's design
    Trunkline,
}

/// Runs the command and prints its output to `out`.
///
/// # Errors
/// See [`PlanError`].
pub fn run(args: &Args, out: &mut dyn Write) -> Result<(), PlanError> {
    let (file, text) = read_or_default(args.inputs.as_deref(), inputs::DEFAULT)?;
    let inputs = Inputs::read(&file, &text, &args.what_if)?;
    let (file, text) = read_or_default(args.measured.as_deref(), measured::DEFAULT)?;
    let measured = Measured::read(&file, &text)?;
    let plan = Plan::new(&inputs, &measured, args.years, args.seed);
    if let Some(directory) = &args.output {
        write_all(directory, &plan)?;
    }
    let text = match (args.emit, args.model) {
        (Some(platform), _) => emit::yaml(platform, &inputs, &plan.fleet),
        (None, Some(Model::Reference)) => report::terminal::formulas(&plan.reference),
        (None, Some(Model::Trunkline)) => {
            format!("{}\n{}", report::terminal::formulas(&plan.trunkline), report::terminal::year(&plan))
        }
        (None, None) => report::terminal::both(&plan),
    };
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

/// Returns the name and contents of `file`, or `default` if no file is given.
fn read_or_default(file: Option<&Path>, default: (&str, &str)) -> Result<(String, String), PlanError> {
    let Some(file) = file else { return Ok((default.0.to_owned(), default.1.to_owned())) };
    let name = file.display().to_string();
    match trunkline_text::read_to_string(file) {
        Ok(text) => Ok((name, text)),
        Err(error) => Err(PlanError::Input(format!("{name}: {error}, expected a file that can be read"))),
    }
}

fn write_all(directory: &Path, plan: &Plan) -> Result<(), PlanError> {
    let failed =
        |error: &dyn std::fmt::Display| PlanError::Failed(format!("{}: {error}", directory.display()));
    fs::create_dir_all(directory).map_err(|error| failed(&error))?;
    let json = serde_json::to_string_pretty(plan).map_err(|error| failed(&error))?;
    let [machines, price] = report::charts::draw(plan).map_err(|error| failed(&error))?;
    for (name, text) in [
        ("plan.md", report::markdown::render(plan)),
        ("plan.json", format!("{json}\n")),
        (report::charts::MACHINES, machines),
        (report::charts::PRICE, price),
    ] {
        write(&directory.join(name), &text)?;
    }
    Ok(())
}

fn write(file: &Path, text: &str) -> Result<(), PlanError> {
    fs::write(file, text).map_err(|error| PlanError::Failed(format!("{}: {error}", file.display())))
}
