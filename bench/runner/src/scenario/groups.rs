//! Measures Kafka's share groups and its consumer protocol, on Trunkline and on Kafka. bench/runner/Groups.java is the client.

use anyhow::Result;
use trunkline_launcher::{Cluster, DATACENTERS};

use super::{comparison, kafka};
use crate::metric::Values;
use crate::run::{Run, output};

/// The records that the share group accepts in one measurement.
const RECORDS: u64 = 2_000_000;

/// Starts Kafka's brokers, and brings them to their full speed.
pub(super) async fn start_kafka(run: &Run<'_>) -> Result<Cluster> {
    let mut brokers = kafka::start(run, "").await?;
    run_client(run, &brokers.address(DATACENTERS[0], "clients"), &mut brokers)?;
    Ok(brokers)
}

/// Measures Kafka's `brokers`, or else three new Trunkline servers after a run that does not count, without a WAN.
pub(super) async fn measure(run: &Run<'_>, brokers: Option<&mut Cluster>) -> Result<Values> {
    if let Some(brokers) = brokers {
        let address = brokers.address(DATACENTERS[0], "clients");
        return run_client(run, &address, brokers);
    }
    let mut servers = comparison::start_three_servers(run, true).await?;
    let address = comparison::gateway_address(&servers);
    run_client(run, &address, &mut servers)?;
    run_client(run, &address, &mut servers)
}

fn run_client(run: &Run<'_>, address: &str, cluster: &mut Cluster) -> Result<Values> {
    let mut java = kafka::java(&kafka::install()?.1);
    java.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "bench/runner/Groups.java", address]);
    let printed = output(java.arg(run.scaled(RECORDS).to_string()));
    cluster.check_running()?;
    Ok(serde_json::from_str(&printed?)?)
}
