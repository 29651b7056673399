//! Takes one measurement on a new cluster, which is deleted afterwards.

mod comparison;
mod filter;
mod interference;
mod load;
mod nats;
mod plan;
mod restart;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use tempfile::TempDir;

use crate::cases::{Peer, Scenario};
use crate::metric::Values;
use crate::run::{Run, output};

/// The values of each variant that a scenario compares. The only variant of other scenarios has an empty name.
type Variants = Vec<(String, Values)>;

/// Installs `peer` if necessary. Returns its name with its version, and its binary.
pub(crate) fn install(peer: Peer) -> Result<(String, PathBuf)> {
    match peer {
        Peer::Nats => nats::install(),
    }
}

/// Measures Trunkline, or `peer` if there is one. `generator` is the binary of tools/compare.
pub(crate) async fn measure(
    scenario: Scenario,
    peer: Option<Peer>,
    generator: &Path,
    run: &mut Run<'_>,
) -> Result<Variants> {
    let values = match scenario {
        Scenario::Load(workload) => load::steady(run, workload).await,
        Scenario::Outage(workload) => load::outage(run, workload).await,
        Scenario::Large(workload) => interference::large(run, workload).await,
        Scenario::Replay { bytes, fresh } => interference::replay(run, bytes, fresh).await,
        Scenario::Filter { messages } => filter::measure(run, messages).await,
        Scenario::Restart { bytes } => restart::measure(run, bytes).await,
        Scenario::Comparison(loads, _) => comparison::three_servers(run, generator, peer, loads).await,
        Scenario::Deployed => comparison::deployed(run, generator).await,
        Scenario::Security(workload) => return load::security(run, workload).await,
        Scenario::Plan => return plan::measure(run).await,
        Scenario::Script(name) => return script(run, name),
    };
    Ok(vec![(String::new(), values?)])
}

/// Runs a script that measures the cluster through a stock gRPC client, and prints its variants as JSON.
fn script(run: &Run<'_>, name: &str) -> Result<Variants> {
    let directory = TempDir::with_prefix_in("trunkline-", &run.options.data)?;
    let mut command = Command::new("tests/soak/run");
    command.arg(format!("tools/bench/python/{name}.py")).env("TRUNKLINE_BIN", run.binary);
    command.arg(format!("--scale={}", run.options.scale)).arg("--output").arg(directory.path());
    serde_json::from_str(output(&mut command)?.lines().last().unwrap_or_default())
        .context("the script printed no result")
}
