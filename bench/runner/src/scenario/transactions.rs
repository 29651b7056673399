//! Measures Kafka's transactions, on Trunkline and on Kafka. bench/runner/python/transactions.py runs the clients.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use trunkline_launcher::{Cluster, DATACENTERS};

use super::{comparison, kafka, stretched};
use crate::cases::{Peer, Workload};
use crate::metric::Values;
use crate::run::{Run, output};

/// Applies to all topics, so also to the log of the transaction coordinator.
const FSYNC: &str = "log.flush.interval.messages=1\n";

/// Starts Kafka's brokers with fsync, and brings them to their full speed.
pub(super) async fn start_kafka(run: &Run<'_>) -> Result<Cluster> {
    let mut brokers = kafka::start(run, FSYNC).await?;
    let servers = [brokers.address(DATACENTERS[0], "clients")];
    // Two clients run for two periods each.
    let period = Duration::from_secs(run.scaled(comparison::JVM_WARM_UP_SECONDS)) / 4;
    measure(&mut brokers, &servers, period, &[])?;
    Ok(brokers)
}

/// Measures Kafka's `brokers`, or else three new Trunkline servers, without a WAN.
pub(super) async fn local(run: &Run<'_>, brokers: Option<&mut Cluster>) -> Result<Values> {
    if let Some(brokers) = brokers {
        let servers = [brokers.address(DATACENTERS[0], "clients")];
        return measure(brokers, &servers, run.duration, &["--bulk"]);
    }
    let mut cluster = comparison::start_three_servers(run, true).await?;
    let servers = [comparison::gateway_address(&cluster)];
    // The first run only warms up the servers.
    measure(&mut cluster, &servers, run.duration, &["--bulk"])?;
    measure(&mut cluster, &servers, run.duration, &["--bulk"])
}

/// Measures transactions with offsets from each datacenter, over the WAN of `workload`.
pub(super) async fn over_wan(run: &Run<'_>, peer: Option<Peer>, workload: Workload) -> Result<Values> {
    if peer.is_some() {
        let (mut brokers, _proxies) = stretched::start_kafka(run, workload).await?;
        let servers = stretched::bootstrap_addresses(&brokers);
        return measure(&mut brokers, &servers, run.duration, &["--offsets"]);
    }
    let mut cluster = run.start_dev(workload, &[]).await?;
    let servers = DATACENTERS.map(|name| cluster.kafka_address(name));
    measure(&mut cluster, &servers, run.duration, &["--offsets"])
}

fn measure(cluster: &mut Cluster, servers: &[String], period: Duration, flags: &[&str]) -> Result<Values> {
    let environment = output(Command::new("scripts/python-env").arg("api"))?;
    let (_, jars) = kafka::install()?;
    let mut command = Command::new(format!("{environment}/bin/python"));
    command.arg("bench/runner/python/transactions.py").args(servers).args(flags).arg("--jars").arg(jars);
    let printed = output(command.arg(format!("--seconds={}", period.as_secs_f64())));
    cluster.check_running()?;
    Ok(serde_json::from_str(&printed?)?)
}
