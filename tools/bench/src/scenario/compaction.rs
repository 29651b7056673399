//! Compacts one partition with three replicas, and measures the cost and the result. A program of tools/compare takes the
//! measurements that need librdkafka.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};
use trunkline_client::Client;
use trunkline_launcher::{Cluster, DATACENTERS, host};

use super::{comparison, kafka};
use crate::cases::FILL;
use crate::metric::{Values, values};
use crate::run::{Run, output};

const TOPIC: &str = "bench-compaction";
/// The size of a key and its value.
const RECORD_BYTES: u64 = 110;
/// The extensions of the files with the messages and indexes of each system.
const TRUNKLINE_FILES: &[&str] = &["sst", "seg"];
const KAFKA_FILES: &[&str] = &["log", "index", "timeindex"];
/// Reclaiming has ended when the disk usage has not fallen for this long.
const RECLAIM_PAUSE: Duration = Duration::from_secs(45);
const GETS: u64 = 2_000;

pub(super) async fn trunkline(run: &Run<'_>, generator: &Path, keys: u64) -> Result<Values> {
    let keys = run.scaled(keys);
    let (mut cluster, gateway) = comparison::start_with_gateways(run).await?;
    let mut measured = compact(generator, &cluster, &gateway, keys, TRUNKLINE_FILES).await?;
    let client = run.context.client(&run.spec(&cluster, FILL)?.connection)?.only(DATACENTERS[0])?;
    measured.extend(read(&client, keys).await?);
    cluster.check_running()?;
    Ok(measured)
}

pub(super) async fn peer(run: &Run<'_>, generator: &Path, keys: u64) -> Result<Values> {
    let cluster = kafka::start(run).await?;
    compact(generator, &cluster, &cluster.address(DATACENTERS[0], "clients"), run.scaled(keys), KAFKA_FILES)
        .await
}

/// Fills and compacts the topic through the Kafka listener `server`.
async fn compact(
    generator: &Path,
    cluster: &Cluster,
    server: &str,
    keys: u64,
    files: &[&str],
) -> Result<Values> {
    let mut command = Command::new(generator.with_file_name("compaction"));
    command.args(["--server", server, "--topic", TOPIC]).arg(format!("--keys={keys}"));
    command.args(cluster.pids().iter().map(|(_, pid)| format!("--pid={pid}")));
    let mut measured: Values = serde_json::from_str(&output(&mut command)?)?;

    let usage =
        || DATACENTERS.map(|name| host::file_bytes(&cluster.data(name), files)).into_iter().sum::<u64>();
    let mut previous = u64::MAX;
    while usage() < previous {
        previous = usage();
        sleep(RECLAIM_PAUSE).await;
    }
    let live_bytes = DATACENTERS.len() as u64 * keys * RECORD_BYTES;
    measured.extend(values([(
        "disk usage per byte of live keys and values",
        previous as f64 / live_bytes as f64,
    )]));
    Ok(measured)
}

/// Loads a table view, and compares gets with reads by ID.
async fn read(client: &Client, keys: u64) -> Result<Values> {
    let started = Instant::now();
    let table = client.table(TOPIC).await?;
    table.caught_up().await?;
    let table_rate = keys as f64 / started.elapsed().as_secs_f64();
    ensure!(table.len() as u64 > keys, "the table view has only {} of {keys} keys", table.len());
    drop(table);

    let (mut gets, mut reads) = (Vec::new(), Vec::new());
    // Each read is far from the get before it, so that neither finds the other's batch in a cache.
    let last_id =
        client.get_key(TOPIC, format!("{:010}", keys - 1)).await?.context("a key is missing")?.message_id;
    for key in (0..GETS).map(|number| number * 7_368_787 % keys) {
        let started = Instant::now();
        client.get_key(TOPIC, format!("{key:010}")).await?.context("a key is missing")?;
        gets.push(started.elapsed());
        let (id, started) = (last_id + 1 - keys + (key + keys / 2) % keys, Instant::now());
        ensure!(client.read(TOPIC, id, 1, Duration::ZERO).await?.messages.len() == 1, "ID {id} is missing");
        reads.push(started.elapsed());
    }
    Ok(values([
        ("keys loaded by a table view per second", table_rate),
        ("get of a key p50, ms", median_ms(gets)),
        ("read by ID p50, ms", median_ms(reads)),
    ]))
}

fn median_ms(mut latencies: Vec<Duration>) -> f64 {
    latencies.sort_unstable();
    latencies[latencies.len() / 2].as_secs_f64() * 1e3
}
