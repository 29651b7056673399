//! Applies one load to `trunkline dev`: as it is, during an outage, or with and without security.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use tempfile::NamedTempFile;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use trunkline_api::admin_v1::{NodeStatus, StartNodeRequest, StatusRequest, StopNodeRequest, admin_service};
use trunkline_cli::bench::{ClusterUsage, LoadSpec, Report, Subscribers};
use trunkline_cli::{Failure, call_admin};
use trunkline_launcher::host::CpuTimes;
use trunkline_launcher::{Cluster, DEV};
use trunkline_rpc::Network;

use crate::cases::Workload;
use crate::metric::*;
use crate::run::Run;

const LOST_DATACENTER: &str = "sea";
/// The time after the loss of a datacenter in which the SLOs do not apply.
const FAILOVER_TIME: Duration = Duration::from_secs(5);
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The raw disk is measured with up to this many appends, for up to this long.
const APPENDS: usize = 100;
const APPEND_TIME_MAX: Duration = Duration::from_secs(2);

pub(super) async fn steady(run: &mut Run<'_>, workload: Workload) -> Result<Values> {
    with_flags(run, workload, &[]).await
}

pub(super) async fn security(run: &mut Run<'_>, workload: Workload) -> Result<Vec<(String, Values)>> {
    let mut kinds = [("secured", &["--secure"][..]), ("plaintext", &[])];
    if run.is_reversed {
        kinds.reverse();
    }
    let mut variants = Vec::new();
    for (name, flags) in kinds {
        variants.push((name.to_owned(), with_flags(run, workload, flags).await?));
    }
    Ok(variants)
}

async fn with_flags(run: &mut Run<'_>, workload: Workload, flags: &[&str]) -> Result<Values> {
    let cluster = start(run, workload, flags).await?;
    let spec = run.spec(&cluster, workload)?;
    Ok(measure(run, cluster, &spec, async { Ok(()) }).await?.1)
}

pub(super) async fn outage(run: &mut Run<'_>, workload: Workload) -> Result<Values> {
    let cluster = start(run, workload, &[]).await?;
    let (lost_at, network) = (run.duration / 2, run.context.network.clone());
    let excluded = lost_at..lost_at + FAILOVER_TIME;
    let spec = LoadSpec { failover: true, excluded, ..run.spec(&cluster, workload)? };
    let status = call_admin(&network, &spec.admin, admin_service::STATUS, &StatusRequest {}).await?;
    let is_lost =
        |node: &NodeStatus| node.status.as_ref().is_some_and(|status| status.datacenter == LOST_DATACENTER);
    let nodes: Vec<String> = status.nodes.into_iter().filter(is_lost).map(|node| node.name).collect();
    let outage = async {
        sleep(lost_at).await;
        for node in nodes.iter().cloned() {
            call_admin(&network, &spec.admin, admin_service::STOP_NODE, &StopNodeRequest { node }).await?;
        }
        sleep(spec.duration / 2).await;
        for node in nodes.iter().cloned() {
            call_admin(&network, &spec.admin, admin_service::START_NODE, &StartNodeRequest { node }).await?;
        }
        Ok(())
    };
    let (report, mut all) = measure(run, cluster, &spec, outage).await?;
    let remaining = report.visible_by_pair.iter().filter(|pair| pair.to != LOST_DATACENTER);
    all.extend(values([(VISIBLE_REMAINING_P99, remaining.map(|pair| pair.latency.p99_ms).reduce(f64::max))]));
    Ok(all)
}

/// Starts the cluster of [`define`].
pub(super) async fn start(run: &Run<'_>, workload: Workload, flags: &[&str]) -> Result<Cluster> {
    let mut cluster = define(run, workload, flags)?;
    cluster.start_dev().await?;
    Ok(cluster)
}

/// Returns a cluster that is not started. With polling subscribers, its caches are sized for the load, as those of a
/// deployment would be.
pub(super) fn define(run: &Run<'_>, workload: Workload, flags: &[&str]) -> Result<Cluster> {
    let mut cluster = run.dev(workload, flags)?;
    if let (Subscribers::Polling { every, .. }, Some(rate)) = (workload.subscribers, workload.rate) {
        let bytes_per_second = run.options.rate.unwrap_or(rate) * workload.sizes.mean() as u64;
        // Production caches ten minutes. Here the cache covers 1.5 times the polling interval.
        let cached_bytes = bytes_per_second * every.as_secs() * 3 / 2;
        // Each store gets all of that. `dev` has only 16 buckets, so one store can serve most of a datacenter's reads.
        cluster.command_of(DEV).arg(format!("--record-cache-bytes={cached_bytes}"));
    }
    Ok(cluster)
}

/// Applies a load, runs `meanwhile` from its first push on, and stops the cluster. Returns the report, and its values
/// together with those of the disk, the memory and the CPU.
pub(super) async fn measure(
    run: &mut Run<'_>,
    mut cluster: Cluster,
    spec: &LoadSpec,
    meanwhile: impl Future<Output = Result<(), Failure>>,
) -> Result<(Report, Values)> {
    let (network, payload_bytes) = (run.context.network.clone(), spec.sizes.mean());
    let mut appends = time_appends(cluster.directory(), payload_bytes)?;
    let mut sampled = Ok(Values::new());
    let sampling = async { sampled = sample(&network, spec).await };
    let report = run.apply_with(spec, async { tokio::join!(meanwhile, sampling).0 }).await?;
    appends.extend(time_appends(cluster.directory(), payload_bytes)?);
    cluster.terminate(DEV).await?;
    let mut all = sampled?;
    all.insert(FSYNC.to_owned(), median_ms(appends));
    all.extend(report_values(&report, payload_bytes));
    Ok((report, all))
}

/// Times appends of random payloads, each with an fsync. No durable push can be faster.
fn time_appends(directory: &Path, payload_bytes: usize) -> Result<Vec<Duration>> {
    let (mut file, mut payload) = (NamedTempFile::new_in(directory)?, vec![0; payload_bytes]);
    File::open("/dev/urandom")?.read_exact(&mut payload)?;
    let (until, mut times) = (Instant::now() + APPEND_TIME_MAX, Vec::new());
    while times.len() < APPENDS && Instant::now() < until {
        let started = Instant::now();
        file.write_all(&payload)?;
        file.as_file().sync_data()?;
        times.push(started.elapsed());
    }
    Ok(times)
}

/// Observes the cluster's memory and the machine's CPU for the duration of the load.
async fn sample(network: &Network, spec: &LoadSpec) -> Result<Values> {
    let (start, mut resident_bytes) = (CpuTimes::now(&[])?, Vec::new());
    let mut ticks = interval(MEMORY_SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let watch_memory = async {
        loop {
            ticks.tick().await;
            resident_bytes.extend(ClusterUsage::read(network, &spec.admin).await.resident_bytes);
        }
    };
    let _: Result<(), _> = timeout(spec.duration, watch_memory).await;
    let cpu = CpuTimes::now(&[])?.since(&start);
    Ok(values([
        (PEAK_MEMORY, resident_bytes.into_iter().reduce(f64::max).map(|bytes| bytes / 1e6)),
        (MACHINE_BUSY, Some(cpu.busy_percent)),
        (MACHINE_STEAL, Some(cpu.steal_percent)),
    ]))
}

/// Derives the named values from the report of a load whose mean payload has `payload_bytes`.
pub(super) fn report_values(report: &Report, payload_bytes: usize) -> Values {
    let pairs = report.visible_by_pair.iter().filter(|pair| pair.latency.rate > 0.0);
    let (usage, acked, popped) = (&report.usage, report.acked as f64, report.popped as f64);
    values([
        (PUSH_P50, Some(report.push.p50_ms)),
        (PUSH_P99, Some(report.push.p99_ms)),
        (POP_P99, Some(report.pop.p99_ms).filter(|_| report.pop.rate > 0.0)),
        (VISIBLE_P99, pairs.map(|pair| pair.latency.p99_ms).reduce(f64::max)),
        (STORED_RATE, report.replicated_rate),
        (POPPED_RATE, Some(report.popped_rate)),
        (POPS_PER_PUSH, Some(popped / acked)),
        (FAILED, Some(report.failure_ratio * 100.0)),
        (REDELIVERED, Some(report.redelivered as f64)),
        (CPU_PER_MESSAGE, usage.cpu_seconds.map(|seconds| seconds * 1e6 / acked)),
        (FINAL_MEMORY, usage.resident_bytes.map(|bytes| bytes / 1e6)),
        (WAN_PER_PAYLOAD, usage.wan_bytes.map(|bytes| bytes / (acked * payload_bytes as f64))),
        (RAFT_PER_MESSAGE, usage.raft_bytes.map(|bytes| bytes / acked)),
        (POSITIONS_PER_POP, usage.position_bytes.map(|bytes| bytes / popped)),
    ])
}

#[cfg(test)]
mod tests {
    use trunkline_cli::bench::{Latency, PairLatency};

    use super::*;

    #[test]
    fn values_follow_from_the_report() {
        let pair = |p99_ms| PairLatency {
            from: "nyc".into(),
            to: "sea".into(),
            latency: Latency { rate: 10.0, p50_ms: 1.0, p99_ms, p999_ms: 9.0 },
        };
        let mut report =
            Report { visible_by_pair: vec![pair(6.0), pair(2.0)], acked: 4, ..Report::default() };
        report.usage.wan_bytes = Some(80_000.0);
        report.usage.raft_bytes = Some(64.0);
        report.usage.position_bytes = Some(40.0);
        let values = report_values(&report, 10_000);
        let found = [VISIBLE_P99, WAN_PER_PAYLOAD, RAFT_PER_MESSAGE, CPU_PER_MESSAGE, POSITIONS_PER_POP];
        assert_eq!(
            found.map(|name| values.get(name).copied()),
            [Some(6.0), Some(2.0), Some(16.0), None, None]
        );
    }
}
