//! Takes one measurement on a new cluster, which is deleted afterwards. Only Kafka's brokers serve all runs of a case.

mod comparison;
mod compression;
mod counts;
mod delay_proxy;
mod groups;
mod interference;
mod kafka;
mod load;
mod nats;
mod ordered;
mod overload;
mod plan;
mod restart;
mod stretched;
mod transactions;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use tempfile::TempDir;
use trunkline_launcher::Cluster;

use crate::cases::{KAFKA_VARIANTS, NATS_VARIANTS, Peer, Scenario};
use crate::metric::Values;
use crate::run::{Run, output};

/// The values of each variant that a scenario compares. The only variant of other scenarios has an empty name.
type Variants = Vec<(String, Values)>;

/// The things that all runs of a case share.
pub(crate) struct Fixtures<'a> {
    /// The binary of bench/compare.
    generator: &'a Path,
    /// Kafka's brokers, which are fast only after minutes of load. They are idle while another system is measured.
    kafka: Option<Cluster>,
    /// The lines of the JSON log.
    log: Vec<Bytes>,
}

impl<'a> Fixtures<'a> {
    pub(crate) fn new(generator: &'a Path) -> Self {
        Self { generator, kafka: None, log: Vec::new() }
    }

    /// Adds the fixtures that Trunkline, or `peer` if there is one, needs for `scenario`.
    pub(crate) async fn prepare(
        &mut self,
        scenario: Scenario,
        peer: Option<Peer>,
        run: &mut Run<'_>,
    ) -> Result<()> {
        match (scenario, peer) {
            (Scenario::Comparison { loads, .. }, Some(Peer::Kafka)) => {
                let brokers = self.kafka.insert(kafka::start(run, "").await?);
                comparison::warm_up(run, self.generator, brokers, loads, KAFKA_VARIANTS).await?;
            }
            (Scenario::Transactions, Some(Peer::Kafka)) => {
                self.kafka = Some(transactions::start_kafka(run).await?);
            }
            (Scenario::Groups, Some(Peer::Kafka)) => self.kafka = Some(groups::start_kafka(run).await?),
            (Scenario::Compression { .. }, _) if self.log.is_empty() => {
                self.log = compression::log_lines(run).await?;
            }
            _ => {}
        }
        Ok(())
    }
}

/// Installs `peer` if necessary. Returns its name with its version, and its binary.
pub(crate) fn install(peer: Peer) -> Result<(String, PathBuf)> {
    match peer {
        Peer::Nats => nats::install(),
        Peer::Kafka => kafka::install(),
    }
}

/// Measures Trunkline, or `peer` if there is one.
pub(crate) async fn measure(
    scenario: Scenario,
    peer: Option<Peer>,
    fixtures: &mut Fixtures<'_>,
    run: &mut Run<'_>,
) -> Result<Variants> {
    let generator = fixtures.generator;
    let values = match scenario {
        Scenario::Load(workload) => load::steady(run, workload).await,
        Scenario::Counts(workload) => counts::of_dev(run, workload).await,
        Scenario::NeutralCounts { load, variant, probes } => {
            counts::of_three_servers(run, generator, &load, &variant, probes).await
        }
        Scenario::Outage(workload) => load::outage(run, workload).await,
        Scenario::Large(workload) => interference::large(run, workload).await,
        Scenario::Replay { bytes, fresh } => interference::replay(run, bytes, fresh).await,
        Scenario::Restart { bytes } => restart::measure(run, bytes).await,
        Scenario::Comparison { loads, variants, .. } => {
            return match peer {
                None => comparison::trunkline(run, generator, loads, variants).await,
                Some(Peer::Nats) => {
                    let mut servers = nats::start(run).await?;
                    comparison::fill_caches(run, generator, &NATS_VARIANTS[0], &mut servers).await?;
                    comparison::peer(run, generator, &mut servers, loads, NATS_VARIANTS).await
                }
                Some(Peer::Kafka) => {
                    let brokers = fixtures.kafka.as_mut().context("the brokers are not started")?;
                    comparison::peer(run, generator, brokers, loads, KAFKA_VARIANTS).await
                }
            };
        }
        Scenario::Compression { bytes } => return compression::measure(run, &fixtures.log, bytes).await,
        Scenario::Ordered(workload) => return ordered::measure(run, workload).await,
        Scenario::Stretched(workload) if peer.is_some() => stretched::peer(run, generator, workload).await,
        Scenario::Stretched(workload) => stretched::trunkline(run, generator, workload).await,
        Scenario::Transactions => transactions::local(run, peer.and(fixtures.kafka.as_mut())).await,
        Scenario::StretchedTransactions(workload) => transactions::over_wan(run, peer, workload).await,
        Scenario::Groups => groups::measure(run, peer.and(fixtures.kafka.as_mut())).await,
        Scenario::Deployed => comparison::deployed(run, generator).await,
        Scenario::Security(workload) => return load::security(run, workload).await,
        Scenario::Overload { rates } => return overload::measure(run, rates).await,
        Scenario::Plan => return plan::measure(run).await,
        Scenario::Script(name) => return script(run, name),
    };
    Ok(vec![(String::new(), values?)])
}

/// Runs a script that measures the cluster through a stock gRPC client, and prints its variants as JSON.
fn script(run: &Run<'_>, name: &str) -> Result<Variants> {
    let directory = TempDir::with_prefix_in("trunkline-", &run.options.data)?;
    let mut command = Command::new("tests/e2e/soak/run");
    command.arg(format!("bench/runner/python/{name}.py")).env("TRUNKLINE_BIN", run.binary);
    command.arg(format!("--scale={}", run.options.scale)).arg("--output").arg(directory.path());
    serde_json::from_str(output(&mut command)?.lines().last().unwrap_or_default())
        .context("the script printed no result")
}
