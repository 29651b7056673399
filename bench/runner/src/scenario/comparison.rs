//! Applies the load generator of bench/compare to clusters of separate processes.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::time::{Instant, sleep};
use toml::{Table, Value};
use trunkline_launcher::host::{CpuTimes, CpuUsage};
use trunkline_launcher::{ALL_ROLES, Cluster, DATACENTERS, REAL_ROUND_TRIPS_MS};

use crate::cases::{CACHE_WARM_UP, DEPLOYED_LOAD, JVM_WARM_UP, NeutralLoad, ONLY_MESSAGES, Pace, Variant};
use crate::metric::{IDLE_CORES, Values};
use crate::run::{Run, output};

/// With one store per datacenter, a LOCAL ack needs an fsync on two of three servers, like that of a replicated peer.
const THREE_SERVERS: &str = "replicas-per-datacenter = 1\nvoters-per-datacenter = 1\nbuckets = 16\nordering-groups = 1\nposition-groups = 1";
/// The first of the four Kafka ports of each of three servers. Their other ports are lower.
const GATEWAY_PORT_OFFSETS: [u16; 3] = [100, 110, 120];
const DEPLOYED_MAP: &str = "deploy/compose/config/map-full.toml";
/// The machine counts as quiet if it uses less than `QUIET_CORES` during `QUIET_WINDOW`.
const QUIET_CORES: f64 = 0.5;
const QUIET_WINDOW: Duration = Duration::from_millis(300);
/// In its first minute, a Kafka broker carries only a fraction of its later load.
pub(super) const JVM_WARM_UP_SECONDS: u64 = 150;

/// Applies `loads` to three new servers for each variant.
pub(super) async fn trunkline(
    run: &Run<'_>,
    generator: &Path,
    loads: &[NeutralLoad],
    variants: &[Variant],
) -> Result<Vec<(String, Values)>> {
    let mut measured = Vec::new();
    for variant in in_turn(run, variants) {
        let mut cluster = start_three_servers(run, variant.uses_gateway).await?;
        fill_caches(run, generator, variant, &mut cluster).await?;
        measured.push(apply_all(run, generator, variant, &mut cluster, loads).await?);
    }
    Ok(measured)
}

/// Starts one server with all roles in each datacenter.
pub(super) async fn start_three_servers(run: &Run<'_>, has_gateways: bool) -> Result<Cluster> {
    let mut cluster = define_three_servers(run)?;
    if has_gateways {
        add_gateways(&mut cluster);
    }
    start_defined(&mut cluster).await?;
    Ok(cluster)
}

/// Like [`start_three_servers`], but leaves the start to [`start_defined`].
pub(super) fn define_three_servers(run: &Run<'_>) -> Result<Cluster> {
    Cluster::serve(run.binary, &run.options.data, &DATACENTERS.map(|name| (name, ALL_ROLES)))
}

pub(super) async fn start_defined(cluster: &mut Cluster) -> Result<()> {
    start(cluster, THREE_SERVERS, [1; 3]).await
}

/// Returns the bootstrap address of the three servers. It selects a client's home, so there must be only one.
pub(super) fn gateway_address(cluster: &Cluster) -> String {
    cluster.ports().address(GATEWAY_PORT_OFFSETS[0])
}

/// Applies `loads` to the running servers of a peer, for each variant.
pub(super) async fn peer(
    run: &Run<'_>,
    generator: &Path,
    cluster: &mut Cluster,
    loads: &[NeutralLoad],
    variants: &[Variant],
) -> Result<Vec<(String, Values)>> {
    let mut measured = Vec::new();
    for variant in in_turn(run, variants) {
        measured.push(apply_all(run, generator, variant, cluster, loads).await?);
    }
    Ok(measured)
}

/// Brings servers on a JVM to their full speed: with many small requests, and then with a run that does not count.
pub(super) async fn warm_up(
    run: &Run<'_>,
    generator: &Path,
    cluster: &mut Cluster,
    loads: &[NeutralLoad],
    variants: &[Variant],
) -> Result<()> {
    let duration = Duration::from_secs(run.scaled(JVM_WARM_UP_SECONDS));
    apply(generator, &variants[0], cluster, &JVM_WARM_UP, duration).await?;
    peer(run, generator, cluster, loads, variants).await.map(drop)
}

/// Brings new servers without a JVM to their full speed, with a load that does not count.
pub(super) async fn fill_caches(
    run: &Run<'_>,
    generator: &Path,
    variant: &Variant,
    cluster: &mut Cluster,
) -> Result<()> {
    apply(generator, variant, cluster, &CACHE_WARM_UP, 2 * run.duration).await.map(drop)
}

/// Returns `variants` in the order of this run.
fn in_turn<'a>(run: &Run<'_>, variants: &'a [Variant]) -> Vec<&'a Variant> {
    if run.is_reversed { variants.iter().rev().collect() } else { variants.iter().collect() }
}

/// Applies `loads` in order. Returns the name of the variant, and the values of all loads.
async fn apply_all(
    run: &Run<'_>,
    generator: &Path,
    variant: &Variant,
    cluster: &mut Cluster,
    loads: &[NeutralLoad],
) -> Result<(String, Values)> {
    let mut values = Values::new();
    for load in loads {
        values.extend(apply(generator, variant, cluster, load, run.duration).await?);
    }
    Ok((variant.name.to_owned(), values))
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
    let mut cluster = Cluster::serve(run.binary, &run.options.data, &servers)?;
    start(&mut cluster, &map.to_string(), REAL_ROUND_TRIPS_MS).await?;
    let idle = idle_cores(&pids(&cluster), run.duration).await?;
    let mut values = apply(generator, &ONLY_MESSAGES, &mut cluster, &DEPLOYED_LOAD, run.duration).await?;
    values.insert(IDLE_CORES.to_owned(), idle);
    Ok(values)
}

/// Configures a Kafka gateway in the server of each datacenter.
fn add_gateways(cluster: &mut Cluster) {
    let addresses = GATEWAY_PORT_OFFSETS.map(|offset| cluster.ports().address(offset));
    let brokers = [0, 1, 2].map(|id: usize| format!("{}={}", DATACENTERS[id], addresses[id])).join(",");
    for (name, address) in DATACENTERS.into_iter().zip(addresses) {
        cluster
            .command_of(name)
            .env("TRUNKLINE_LISTEN__KAFKA", address)
            .env("TRUNKLINE_KAFKA__BROKERS", &brokers);
    }
}

async fn start(cluster: &mut Cluster, settings: &str, round_trips_ms: [u32; 3]) -> Result<()> {
    let names = cluster.names();
    let map = cluster.write_map(&names, settings, round_trips_ms)?;
    cluster.init(&names, &map).await
}

/// Applies one load to a new topic. The names of the returned values begin with that of the load.
pub(super) async fn apply(
    generator: &Path,
    variant: &Variant,
    cluster: &mut Cluster,
    load: &NeutralLoad,
    duration: Duration,
) -> Result<Values> {
    wait_until_quiet(duration).await?;
    let mut command = Command::new(generator);
    command.args(variant.arguments);
    // The name selects the topic's stores and Raft groups, so it is the same for every binary and run.
    command.args(["--topic", &load.to_string().replace(|c: char| !c.is_ascii_alphanumeric(), "-")]);
    let servers = if variant.uses_gateway {
        vec![gateway_address(cluster)]
    } else {
        cluster.addresses("push", "clients")
    };
    command.args(servers.iter().map(|address| format!("--server={address}")));
    command.args(pids(cluster).iter().map(|pid| format!("--pid={pid}")));
    command.args([format!("--size={}", load.payload_bytes), format!("--seconds={}", duration.as_secs_f64())]);
    command.arg(match load.pace {
        Pace::PerSecond(rate) => format!("--rate={rate}"),
        Pace::InFlight(count) => format!("--in-flight={count}"),
    });
    let printed = output(&mut command);
    cluster.check_running()?;
    let all: Values = serde_json::from_str(&printed.with_context(|| load.to_string())?)?;
    let kept = |metric: &&str| {
        Ok((load.name_of(metric), *all.get(*metric).with_context(|| format!("{metric:?} was not measured"))?))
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
