//! Applies the load generator of tools/compare to clusters of separate processes.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::time::{Instant, sleep};
use toml::{Table, Value};
use trunkline_launcher::host::{CpuTimes, CpuUsage};
use trunkline_launcher::{ALL_ROLES, Cluster, DATACENTERS, REAL_ROUND_TRIPS_MS};

use super::nats;
use crate::cases::{DEPLOYED_LOAD, NeutralLoad, Pace, Peer};
use crate::metric::{IDLE_CORES, Values};
use crate::run::{Run, output};

/// With one store per datacenter, a LOCAL ack needs an fsync on two of three servers, like that of a replicated peer.
const THREE_SERVERS: &str = "replicas-per-datacenter = 1\nvoters-per-datacenter = 1\nbuckets = 16\nordering-groups = 1\nposition-groups = 1";
const DEPLOYED_MAP: &str = "deploy/compose/config/map-full.toml";
/// The machine counts as quiet if it uses less than `QUIET_CORES` during `QUIET_WINDOW`.
const QUIET_CORES: f64 = 0.5;
const QUIET_WINDOW: Duration = Duration::from_millis(300);

/// Applies `loads` in order to three servers of Trunkline, or of `peer` if there is one.
pub(super) async fn three_servers(
    run: &Run<'_>,
    generator: &Path,
    peer: Option<Peer>,
    loads: &[NeutralLoad],
) -> Result<Values> {
    let (broker, mut cluster) = match peer {
        None => (
            "trunkline",
            start(run, &DATACENTERS.map(|name| (name, ALL_ROLES)), THREE_SERVERS, [1; 3]).await?,
        ),
        Some(Peer::Nats) => ("nats", nats::start(run).await?),
    };
    let mut values = Values::new();
    for load in loads {
        values.extend(apply(run, generator, broker, &mut cluster, load).await?);
    }
    Ok(values)
}

/// Measures a process for each node of the shipped map, and a push and pop process per datacenter.
pub(super) async fn deployed(run: &Run<'_>, generator: &Path) -> Result<Values> {
    let mut map: Table = fs::read_to_string(DEPLOYED_MAP)?.parse()?;
    let nodes =
        map.remove("nodes").and_then(|nodes| nodes.as_array().cloned()).context("the map has no nodes")?;
    map.retain(|key, _| !matches!(key, "name" | "datacenters"));
    let servers =
        nodes.iter().map(|node| node.get("name").and_then(Value::as_str).zip(node.get("role")?.as_str()));
    let mut servers: Vec<_> = servers.collect::<Option<_>>().context("a node lacks its name or role")?;
    servers.extend(DATACENTERS.map(|name| (name, "push,pop")));
    let mut cluster = start(run, &servers, &map.to_string(), REAL_ROUND_TRIPS_MS).await?;
    let idle = idle_cores(&pids(&cluster), run.duration).await?;
    let mut values = apply(run, generator, "trunkline", &mut cluster, &DEPLOYED_LOAD).await?;
    values.insert(IDLE_CORES.to_owned(), idle);
    Ok(values)
}

async fn start(
    run: &Run<'_>,
    servers: &[(&str, &str)],
    settings: &str,
    round_trips_ms: [u32; 3],
) -> Result<Cluster> {
    let mut cluster = Cluster::serve(run.binary, &run.options.data, servers)?;
    let names = cluster.names();
    let map = cluster.write_map(&names, settings, round_trips_ms)?;
    cluster.init(&names, &map).await?;
    Ok(cluster)
}

/// Applies one load to a new topic. The names of the returned values begin with that of the load.
async fn apply(
    run: &Run<'_>,
    generator: &Path,
    broker: &str,
    cluster: &mut Cluster,
    load: &NeutralLoad,
) -> Result<Values> {
    wait_until_quiet(run.duration).await?;
    let mut command = Command::new(generator);
    // The name selects the topic's stores and Raft groups, so it is the same for every binary and run.
    command.args([broker, "--topic", &load.to_string().replace(|c: char| !c.is_ascii_alphanumeric(), "-")]);
    command.args(cluster.addresses("push", "clients").iter().map(|address| format!("--server={address}")));
    command.args(pids(cluster).iter().map(|pid| format!("--pid={pid}")));
    command.args([
        format!("--size={}", load.payload_bytes),
        format!("--seconds={}", run.duration.as_secs_f64()),
    ]);
    command.arg(match load.pace {
        Pace::PerSecond(rate) => format!("--rate={rate}"),
        Pace::InFlight(count) => format!("--in-flight={count}"),
    });
    let printed = output(&mut command);
    cluster.check_running()?;
    let all: Values = serde_json::from_str(&printed.with_context(|| load.to_string())?)?;
    let kept = |metric: &&str| {
        Ok((
            format!("{load}: {metric}"),
            *all.get(*metric).with_context(|| format!("{metric:?} was not measured"))?,
        ))
    };
    load.metrics.iter().map(kept).collect()
}

/// Measures the CPU use of servers without clients.
///
/// Elections continue for a while after the start. The measurement therefore follows a period of the same length, and
/// is repeated up to twice while the CPU use is still falling by more than a fifth per period.
async fn idle_cores(servers: &[u32], duration: Duration) -> Result<f64> {
    let mut cores = observe(servers, duration).await?.server_cores;
    for _ in 0..3 {
        let previous = std::mem::replace(&mut cores, observe(servers, duration).await?.server_cores);
        if cores >= 0.8 * previous {
            break;
        }
    }
    Ok(cores)
}

/// Writes dirty pages to disk, and waits up to `timeout` for the machine to become quiet.
async fn wait_until_quiet(timeout: Duration) -> Result<()> {
    output(&mut Command::new("sync"))?;
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline && observe(&[], QUIET_WINDOW).await?.other_cores >= QUIET_CORES {}
    Ok(())
}

async fn observe(servers: &[u32], duration: Duration) -> Result<CpuUsage> {
    let start = CpuTimes::now(servers)?;
    sleep(duration).await;
    Ok(CpuTimes::now(servers)?.since(&start))
}

fn pids(cluster: &Cluster) -> Vec<u32> {
    cluster.pids().into_iter().map(|(_, pid)| pid).collect()
}
