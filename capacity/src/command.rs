//! `trunkline plan`: reads the inputs, computes the plan, and returns or writes it.

use std::fs;
use std::path::{Path, PathBuf};

use clap::ValueEnum;

use crate::description::{Description, Placeholders, Platform};
use crate::document::Document;
use crate::emit;
use crate::error::PlanError;
use crate::flags::LoadFlags;
use crate::inputs::{self, Inputs};
use crate::measured::{self, Measured};
use crate::plan::Plan;
use crate::report::summary::Summary;
use crate::report::{self, terminal};
use crate::trunkline::{Fleet, Layout};

const YEARS_DEFAULT: u32 = 1_000;
const SEED_DEFAULT: u64 = 1;
/// The most machines of one datacenter that a file lists.
const MACHINES_LISTED_MAX: f64 = 1_000.0;

const NOTES: &str = "A quantity without a flag keeps its value from the inputs. The result starts with the load that it assumes.

Examples:
  trunkline plan --rate 200/s --message-size 1kB --retention 30d --topics 200
  trunkline plan --datacenters fra,ams,lon --emit cluster >cluster.toml
  trunkline plan --archive --what-if outage=7d
  trunkline plan --what-if hdd.disk=16TB,peak=3 --details
  trunkline plan --emit inputs >my.toml
  trunkline plan --inputs my.toml --output plan";

/// Calculate the machines, buckets and Raft groups that a load needs
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = NOTES)]
pub struct Args {
    /// Print a file instead of the result
    #[arg(long, value_enum, value_name = "KIND", conflicts_with_all = ["model", "details"])]
    emit: Option<FileKind>,
    /// The platform of `--emit cluster` [default: systemd]
    #[arg(long, value_enum, requires = "emit")]
    platform: Option<Platform>,
    /// Use one machine per datacenter. Fails if the load does not fit
    #[arg(long, conflicts_with_all = ["model", "details", "years", "seed", "output"])]
    compact: bool,
    /// Keep old messages in an object store, with one location per datacenter
    #[arg(long)]
    archive: bool,
    /// Also show all intermediate results, larger loads and simulated failures
    #[arg(long, conflicts_with = "model")]
    details: bool,
    /// Show only this model, with the formula of each line
    #[arg(long, value_enum)]
    model: Option<Model>,
    /// The workload and hardware to plan for [default: the values of Google's SRE Classroom exercise]
    #[arg(long, value_name = "FILE")]
    inputs: Option<PathBuf>,
    /// The measured performance of the service [default: the measurements built into this program]
    #[arg(long, value_name = "FILE")]
    measured: Option<PathBuf>,
    /// Override individual inputs, after the flags of the load. A key can be shortened to a unique suffix
    #[arg(long, value_name = "KEY=VALUE,…", value_delimiter = ',')]
    what_if: Vec<String>,
    /// Also write the full plan to this directory, as Markdown, JSON and SVG
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// The number of years of failures to simulate. Implies --details [default: 1000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    years: Option<u32>,
    /// The random seed of the simulation. Implies --details [default: 1]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    #[command(flatten)]
    load: LoadFlags,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Model {
    /// Google's reference solution to the exercise
    Reference,
    /// Trunkline's design
    Trunkline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FileKind {
    /// The description for `trunkline cluster generate`, with placeholders for names and addresses
    Cluster,
    /// The map for `trunkline cluster init`, with placeholders for addresses
    Map,
    /// Values for the Helm chart: the cluster map, replicas, requests and volumes
    Kubernetes,
    /// The Compose file of the first datacenter
    Compose,
    /// The built-in inputs, to edit for --inputs
    Inputs,
}

/// The result of the command.
#[derive(Clone, Debug)]
pub struct Output {
    /// The main results.
    pub summary: Summary,
    /// The report, or the file of `--emit`.
    pub text: String,
    /// Whether `text` is a file.
    pub is_file: bool,
    /// The exceeded limits, if `text` does not state them.
    pub warnings: Vec<String>,
}

/// Runs the command.
///
/// `generate` receives the description of a cluster and a path, and returns the file that `trunkline cluster generate`
/// would write there.
///
/// # Errors
/// See [`PlanError`].
pub fn run(
    args: &Args,
    generate: impl Fn(&str, &str) -> Result<String, String>,
) -> Result<Output, PlanError> {
    args.check()?;
    let (file, text) = read_or_default(args.inputs.as_deref(), inputs::DEFAULT)?;
    let mut document = Document::parse(&file, &text)?;
    args.load.apply(&mut document)?;
    let inputs = Inputs::from_document(document, &args.what_if)?;
    let (file, text) = read_or_default(args.measured.as_deref(), measured::DEFAULT)?;
    let measured = Measured::read(&file, &text)?;

    let has_details = args.details || args.years.is_some() || args.seed.is_some();
    let needs_simulation = has_details || args.model == Some(Model::Trunkline) || args.output.is_some();
    let years = if needs_simulation { args.years.unwrap_or(YEARS_DEFAULT) } else { 0 };
    let layout = if args.archive { Layout::Archive } else { Layout::Disks };
    let plan = Plan::new(&inputs, &measured, layout, years, args.seed.unwrap_or(SEED_DEFAULT));
    let overload = overload_of_one_machine(&plan.fleet);
    if let Some(overload) = overload.as_ref().filter(|_| args.compact) {
        return Err(PlanError::Input(format!("--compact: {overload}")));
    }
    let summary = Summary::new(&inputs, &plan, args.compact);
    let text = match (args.emit, args.model) {
        (Some(kind), _) => args.file(kind, &inputs, &plan.fleet, generate)?,
        (None, Some(Model::Reference)) => terminal::formulas(&plan.reference),
        (None, Some(Model::Trunkline)) => {
            format!("{}\n{}", terminal::formulas(plan.selected()), terminal::year(&plan))
        }
        (None, None) if args.compact => {
            format!("{summary}\nAdd `--emit cluster` to describe this cluster.\n")
        }
        (None, None) if has_details => format!("{summary}\n{}", terminal::comparison(&plan)),
        (None, None) => format!(
            "{summary}\nAdd --details for the calculation, or `--emit cluster` to describe this cluster.\n"
        ),
    };
    if let Some(directory) = &args.output {
        write_all(directory, &plan)?;
    }
    let is_file = args.emit.is_some();
    let mut warnings = if is_file { summary.problems.clone() } else { Vec::new() };
    let is_for_compose = args.emit == Some(FileKind::Compose) || args.platform == Some(Platform::Compose);
    if let Some(overload) = overload.filter(|_| is_for_compose) {
        warnings.push(format!(
            "Compose runs a datacenter on one machine, but {overload}. Use the platform systemd or kubernetes."
        ));
    }
    Ok(Output { summary, text, is_file, warnings })
}

/// Returns the reason why one machine cannot run a datacenter, if there is one.
fn overload_of_one_machine(fleet: &Fleet) -> Option<String> {
    let machines = fleet.stores + fleet.frontends;
    (!fleet.fits_one_machine).then(|| {
        format!("the load does not fit on one machine per datacenter; the plan has {machines} in each")
    })
}

impl Args {
    /// Rejects the flags that would have no effect.
    fn check(&self) -> Result<(), PlanError> {
        let is_for_machines = matches!(self.emit, None | Some(FileKind::Cluster | FileKind::Map))
            && matches!(self.platform, None | Some(Platform::Systemd | Platform::Manual));
        let changes_inputs = self.archive
            || self.inputs.is_some()
            || !self.what_if.is_empty()
            || self.load != LoadFlags::default();
        let problem = if self.platform.is_some() && self.emit != Some(FileKind::Cluster) {
            "--platform needs `--emit cluster`"
        } else if self.compact && !is_for_machines {
            "with --emit, --compact needs `map`, or `cluster` for the platform systemd or manual"
        } else if self.emit == Some(FileKind::Inputs) && changes_inputs {
            "`--emit inputs` prints the built-in inputs, and takes no flag that changes them"
        } else {
            return Ok(());
        };
        Err(PlanError::Input(problem.to_owned()))
    }

    /// Returns the file of `--emit`.
    fn file(
        &self,
        kind: FileKind,
        inputs: &Inputs,
        fleet: &Fleet,
        generate: impl Fn(&str, &str) -> Result<String, String>,
    ) -> Result<String, PlanError> {
        let describe = |platform, placeholders| {
            let machines = fleet.stores + fleet.frontends;
            if machines > MACHINES_LISTED_MAX {
                return Err(PlanError::Input(format!(
                    "--emit: a datacenter needs {machines} machines, and a file lists at most {MACHINES_LISTED_MAX}"
                )));
            }
            Ok(Description { inputs, fleet, platform, is_compact: self.compact, placeholders }.to_toml())
        };
        let generated = |platform, path: &str, header: &str| -> Result<String, PlanError> {
            let text = generate(&describe(platform, Placeholders::Unreachable)?, path)
                .map_err(|why| PlanError::Input(format!("--emit: the planned cluster is invalid: {why}")))?;
            // The file's own header says that `cluster generate` overwrites it.
            let body: String = text.split_inclusive('\n').skip_while(|line| line.starts_with('#')).collect();
            Ok(format!("{header}{body}"))
        };
        match kind {
            FileKind::Cluster => {
                let has_own_names = self.load.has_own_names(self.inputs.is_some());
                describe(self.platform.unwrap_or_default(), Placeholders::Rejected { has_own_names })
            }
            FileKind::Map => {
                let header = "# The cluster map, written by `trunkline plan`. Replace the hosts that end with `.invalid`.\n";
                generated(Platform::Manual, "map.toml", header)
            }
            FileKind::Compose => {
                let name = &inputs.datacenters.names[0];
                let header = format!(
                    "# The nodes of {name}, written by `trunkline plan`. Save it in deploy/compose, list all nodes in config/map-full.toml,\n\
                     # and set storage.block-cache = \"{}GiB\" in config/message-store.toml. `--emit cluster --platform compose` does all that.\n",
                    emit::cache_gib(fleet)
                );
                generated(Platform::Compose, &format!("machines/{name}/{name}.yml"), &header)
            }
            FileKind::Kubernetes => Ok(emit::helm_values(inputs, fleet)),
            FileKind::Inputs => Ok(inputs::DEFAULT.1.to_owned()),
        }
    }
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
