//! Runs a case with each of its systems in turn, so that a drift in the machine's speed affects all alike.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use tokio::time::timeout;
use trunkline_cli::Context;
use trunkline_cli::bench::cores;
use trunkline_launcher::host;

use crate::cases::{Case, Peer, Scenario};
use crate::options::Options;
use crate::results::CaseResult;
use crate::run::{Run, output};
use crate::scenario::{self, Fixtures};

/// The time that a measurement may take in addition to its duration.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(40 * 60);
const BASELINE_RUNS: u32 = 3;

/// A server that is measured.
struct System {
    name: String,
    binary: PathBuf,
    /// `None` for Trunkline.
    peer: Option<Peer>,
}

/// The programs that the selected cases need.
pub(crate) struct Runner<'a> {
    options: &'a Options,
    commit: String,
    /// The measured binary, then the baseline if there is one, then the peers.
    systems: Vec<System>,
    /// The binary of bench/compare. It exists only if a selected case needs it.
    generator: PathBuf,
}

impl<'a> Runner<'a> {
    /// Builds and installs everything that `cases` need, so that no compiler runs between measurements.
    pub(crate) fn prepare(options: &'a Options, cases: &[&Case]) -> Result<Self> {
        let file_system =
            output(Command::new("stat").args(["--file-system", "--format=%T"]).arg(&options.data))?;
        ensure!(
            file_system != "tmpfs",
            "{} is in memory, so fsync is free; pass --data",
            options.data.display()
        );
        let commit = commit_of(&options.binary)?;
        let mut systems =
            vec![System { name: "Trunkline".to_owned(), binary: options.binary.clone(), peer: None }];
        if let Some(baseline) = &options.baseline {
            let is_file = Path::new(baseline).is_file();
            let binary = if is_file {
                baseline.clone()
            } else {
                output(Command::new("scripts/build-commit").arg(baseline))?
            };
            let name = format!("baseline {:.8}", commit_of(binary.as_ref())?);
            systems.push(System { name, binary: binary.into(), peer: None });
        }
        for &peer in cases.iter().flat_map(|case| peers(case)) {
            if systems.iter().all(|system| system.peer != Some(peer)) {
                let (name, binary) = scenario::install(peer)?;
                systems.push(System { name, binary, peer: Some(peer) });
            }
        }
        let target = env::current_dir()?.join("target/compare");
        let needs_generator = |case: &&Case| {
            matches!(
                case.scenario,
                Scenario::Comparison { .. }
                    | Scenario::NeutralCounts { .. }
                    | Scenario::Stretched(_)
                    | Scenario::Deployed
            )
        };
        if options.generator.is_none() && cases.iter().any(needs_generator) {
            let mut cargo = Command::new("cargo");
            cargo.args(["build", "--release", "--locked", "--manifest-path", "bench/compare/Cargo.toml"]);
            output(
                cargo.env("CARGO_TARGET_DIR", &target).env("CARGO_BUILD_BUILD_DIR", target.join("build")),
            )?;
        }
        let generator = options.generator.clone().unwrap_or(target.join("release/trunkline-compare"));
        Ok(Self { options, commit, systems, generator })
    }

    /// Measures `case`. Fails if any of its measurements fails.
    pub(crate) async fn run(&self, case: &Case, context: &mut Context) -> Result<CaseResult> {
        let options = self.options;
        let duration = options.duration.filter(|_| !case.duration.is_zero()).unwrap_or(case.duration);
        let now = UNIX_EPOCH + Duration::from_millis(context.process.wall_clock_ms());
        let mut result = CaseResult {
            commit: self.commit.clone(),
            date: format!("{:.10}", humantime::format_rfc3339(now).to_string()),
            machine: host::cpu_model().unwrap_or("unknown CPU".to_owned()),
            cores: cores(),
            seconds: duration.as_secs(),
            columns: Vec::new(),
        };
        let takes_part = |system: &&System| system.peer.is_none_or(|peer| peers(case).contains(&peer));
        let mut systems: Vec<&System> = self.systems.iter().filter(takes_part).collect();
        let runs = options.runs.unwrap_or(if options.baseline.is_some() { BASELINE_RUNS } else { case.runs });
        let mut fixtures = Fixtures::new(&self.generator);
        for System { name, binary, peer } in &systems {
            let mut run = Run { options, context, binary, duration, is_reversed: false };
            fixtures.prepare(case.scenario, *peer, &mut run).await.with_context(|| name.clone())?;
        }
        for number in 0..runs {
            for System { name, binary, peer } in &systems {
                let mut run = Run { options, context, binary, duration, is_reversed: number % 2 == 1 };
                let measuring = scenario::measure(case.scenario, *peer, &mut fixtures, &mut run);
                let variants = timeout(duration + MEASUREMENT_TIMEOUT, measuring).await.context("timed out");
                for (variant, values) in variants.flatten().with_context(|| name.clone())? {
                    let column = match (variant.is_empty(), systems.len()) {
                        (true, _) => name.clone(),
                        (false, 1) => variant,
                        (false, _) => format!("{name}: {variant}"),
                    };
                    result.record(&column, values);
                }
            }
            systems.reverse();
        }
        Ok(result)
    }
}

fn peers(case: &Case) -> &'static [Peer] {
    match case.scenario {
        Scenario::Comparison { peers, .. } => peers,
        Scenario::Stretched(_)
        | Scenario::Transactions
        | Scenario::StretchedTransactions(_)
        | Scenario::Groups => &[Peer::Kafka],
        _ => &[],
    }
}

/// Returns the commit of a `trunkline` binary, which its `--version` prints in parentheses.
fn commit_of(binary: &Path) -> Result<String> {
    let version = output(Command::new(binary).arg("--version"))?;
    let commit = version.split(['(', ')']).nth(1);
    Ok(commit.with_context(|| format!("{} --version names no commit", binary.display()))?.to_owned())
}
