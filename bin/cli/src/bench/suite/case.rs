//! Runs one case of the suite and computes its outcome.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::{Instant, sleep};
use trunkline_ports::Network;
use trunkline_wire::internal::{NodeStatus, StartNodeRequest, StatusRequest, StopNodeRequest, admin_service};

use super::cases::{Case, FILL, Scenario, Workload};
use super::cluster::{Caches, Cluster, Site};
use super::{large, remove, replay, start};
use crate::admin;
use crate::bench::load::{self, Interrupted, LoadSpec};
use crate::bench::payload::PayloadSizes;
use crate::bench::report::{Report, cores, ms};
use crate::bench::subscribers::Subscribers;
use crate::bench::usage::ClusterUsage;
use crate::context::Context;
use crate::failure::Failure;

/// How long a new cluster settles before its idle usage is measured.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(10);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of copies of each payload on disk.
pub(super) const REPLICAS: f64 = 6.0;

/// The results of one case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Outcome {
    /// The start time, in RFC 3339.
    pub(super) date: String,
    pub(super) commit: String,
    pub(super) cores: usize,
    pub(super) seconds: f64,
    /// The measured values by name, which are compared with the targets.
    pub(super) values: BTreeMap<String, f64>,
    /// The reason why the case failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
    /// The full JSON report of the run.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(super) bench: Value,
}

impl Outcome {
    pub(super) fn failed(case: &Case, context: &Context, failure: &Failure) -> Self {
        Self { error: Some(failure.to_string()), ..Self::new(case.duration, context) }
    }

    pub(super) fn new(duration: Duration, context: &Context) -> Self {
        let seconds = i64::try_from(context.process.wall_clock_ms() / 1_000).unwrap_or_default();
        let date = OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
        Self {
            date: date.format(&Rfc3339).unwrap_or_default(),
            commit: context.commit.to_owned(),
            cores: cores(),
            seconds: duration.as_secs_f64(),
            ..Self::default()
        }
    }

    pub(super) fn record_report(&mut self, report: &Report, sizes: PayloadSizes) -> Result<(), Failure> {
        self.values.extend(values(report, sizes.mean()));
        self.bench = serde_json::to_value(report.line(self.cores)).map_err(std::io::Error::from)?;
        let mut problems = report.problems();
        if report.replicated_rate.is_none() {
            problems.push("not every store reported that it has all messages on disk".to_owned());
        }
        self.error = (!problems.is_empty()).then(|| problems.join("; "));
        Ok(())
    }

    pub(super) fn put(&mut self, name: &str, value: f64) {
        self.values.insert(name.to_owned(), value);
    }
}

/// Runs `case` on a fresh cluster, and deletes its data if the run completes. `trial` overrides the case's
/// duration.
pub(super) async fn run(
    case: &Case,
    site: &Site,
    trial: Option<Duration>,
    context: &mut Context,
    interrupted: &mut Interrupted,
) -> Result<Outcome, Failure> {
    remove(site.data())?;
    let duration = trial.unwrap_or(case.duration);
    let mut outcome = Outcome::new(duration, context);
    let cluster =
        unless_interrupted(interrupted, Cluster::start(site, case.wan, caches(case.scenario))).await??;
    match case.scenario {
        Scenario::Load(shape) => {
            let report = load::run(&load_spec(shape, site, duration), context, interrupted).await?;
            outcome.record_report(&report, shape.sizes)?;
            cluster.stop().await?;
        }
        Scenario::Restart(shape, store) => {
            let load = load_spec(shape, site, duration);
            let network = context.network.clone();
            let restart = stop_during(&network, site, vec![store.to_owned()], duration / 3..duration * 2 / 3);
            let report = load::run_with(&load, context, interrupted, restart).await?;
            outcome.record_report(&report, shape.sizes)?;
            cluster.stop().await?;
        }
        Scenario::Outage(shape, datacenter) => {
            let load = LoadSpec { failover: true, ..load_spec(shape, site, duration) };
            let network = context.network.clone();
            let nodes = nodes(&network, site, datacenter).await?;
            let outage = stop_during(&network, site, nodes, duration / 2..duration);
            let report = load::run_with(&load, context, interrupted, outage).await?;
            outcome.record_report(&report, shape.sizes)?;
            let others = report.visible_by_pair.iter().filter(|pair| pair.to != datacenter);
            if let Some(ms) = others.map(|pair| pair.latency.p99_ms).reduce(f64::max) {
                outcome.put("visible_in_the_others_p99_ms", ms);
            }
            cluster.stop().await?;
        }
        Scenario::Idle => {
            idle(&mut outcome, site, duration, context, interrupted).await?;
            cluster.stop().await?;
        }
        Scenario::Start { bytes } => {
            let fill = LoadSpec {
                acked_max: Some(bytes / FILL.sizes.mean() as u64),
                keep_topics: true,
                ..load_spec(FILL, site, duration)
            };
            start::run(&mut outcome, cluster, &fill, (site, case.wan), context, interrupted).await?;
        }
        Scenario::Replay { bytes, fresh } => {
            let fill = LoadSpec { topics: replay::TOPICS, ..load_spec(FILL, site, replay::FILL_MAX) };
            let fresh = load_spec(fresh, site, duration);
            replay::run(&mut outcome, bytes, fill, &fresh, context, interrupted).await?;
            cluster.stop().await?;
        }
        Scenario::Large(small) => {
            large::run(&mut outcome, &load_spec(small, site, duration), context, interrupted).await?;
            cluster.stop().await?;
        }
    }
    remove(site.data())?;
    Ok(outcome)
}

fn caches(work: Scenario) -> Caches {
    match work {
        Scenario::Replay { .. } => Caches::Small,
        Scenario::Load(shape) | Scenario::Outage(shape, _) => match (shape.subscribers, shape.rate) {
            (Subscribers::Polling { every, .. }, Some(rate)) => {
                let bytes_per_second = rate * shape.sizes.mean() as u64;
                Caches::Planned {
                    // Production caches ten minutes. Here the cache covers 1.5 times the polling interval.
                    recent_bytes: bytes_per_second * every.as_secs() * 3 / 2,
                    // Six stores share one flush thread, and this rate keeps it busy a third of the time.
                    flush_rate_limit: bytes_per_second.max(1 << 20) * 6 * 3,
                }
            }
            _ => Caches::Standard,
        },
        _ => Caches::Standard,
    }
}

pub(super) async fn unless_interrupted<T>(
    interrupted: &mut Interrupted,
    work: impl Future<Output = T>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        () = &mut *interrupted => Err(Failure::Interrupted),
        result = work => Ok(result),
    }
}

pub(super) fn load_spec(shape: Workload, site: &Site, duration: Duration) -> LoadSpec {
    LoadSpec {
        rate: shape.rate,
        sizes: shape.sizes,
        duration,
        level: shape.level,
        topics: shape.topics,
        subscribers: shape.subscribers,
        settle_timeout: SETTLE_TIMEOUT,
        probe_dir: site.data().to_owned(),
        connection: site.connection(),
        failover: false,
        admin: site.admin.clone(),
        acked_max: None,
        keep_topics: false,
    }
}

/// Stops `nodes` at `when.start` and restarts them at `when.end`.
async fn stop_during(
    network: &Network,
    site: &Site,
    nodes: Vec<String>,
    when: Range<Duration>,
) -> Result<(), Failure> {
    sleep(when.start).await;
    for node in nodes.iter().cloned() {
        let request = StopNodeRequest { node };
        admin::call_first(network, &site.admin, admin_service::STOP_NODE, &request).await?;
    }
    sleep(when.end - when.start).await;
    for node in nodes {
        let request = StartNodeRequest { node };
        admin::call_first(network, &site.admin, admin_service::START_NODE, &request).await?;
    }
    Ok(())
}

/// Returns the names of all nodes of a datacenter.
async fn nodes(network: &Network, site: &Site, datacenter: &str) -> Result<Vec<String>, Failure> {
    let response = admin::call_first(network, &site.admin, admin_service::STATUS, &StatusRequest {}).await?;
    let is_in_datacenter =
        |node: &NodeStatus| node.status.as_ref().is_some_and(|status| status.datacenter == datacenter);
    Ok(response.nodes.into_iter().filter(is_in_datacenter).map(|node| node.name).collect())
}

async fn idle(
    outcome: &mut Outcome,
    site: &Site,
    duration: Duration,
    context: &Context,
    interrupted: &mut Interrupted,
) -> Result<(), Failure> {
    unless_interrupted(interrupted, sleep(IDLE_SETTLE_TIME)).await?;
    let (started, before) = (Instant::now(), ClusterUsage::read(&context.network, &site.admin).await);
    unless_interrupted(interrupted, sleep(duration)).await?;
    let used = ClusterUsage::between(before, ClusterUsage::read(&context.network, &site.admin).await);
    let seconds = started.elapsed().as_secs_f64();
    if let Some(cpu) = used.cpu_seconds {
        outcome.put("cpu_percent", cpu / seconds * 100.0);
    }
    if let Some(bytes) = used.resident_bytes {
        outcome.put("resident_mb", bytes / 1e6);
    }
    Ok(())
}

/// Derives the named values from a report, omitting those that are not finite.
#[allow(clippy::cast_precision_loss, reason = "informational value")]
fn values(report: &Report, size: usize) -> impl Iterator<Item = (String, f64)> {
    let pairs = || report.visible_by_pair.iter().filter(|pair| pair.latency.rate > 0.0);
    let usage = &report.env.usage;
    let memory = &report.env.memory;
    let (acked, size) = (report.acked as f64, size as f64);
    let speed = &report.env.disk;
    let disk = speed.bytes_per_second;
    let f = report.append_fsync_p50_ms();
    let values = [
        ("push_p50_ms", Some(report.push.p50_ms)),
        ("push_p99_ms", Some(report.push.p99_ms)),
        ("push_p50_f", f.map(|f| report.push.p50_ms / f)),
        ("push_p99_f", f.map(|f| report.push.p99_ms / f)),
        ("pop_p99_ms", Some(report.pop.p99_ms).filter(|_| report.pop.rate > 0.0)),
        ("visible_p50_min_ms", pairs().map(|pair| pair.latency.p50_ms).reduce(f64::min)),
        ("visible_p99_ms", pairs().map(|pair| pair.latency.p99_ms).reduce(f64::max)),
        ("wan_per_payload", usage.wan_bytes.map(|bytes| bytes / (acked * size))),
        ("raft_per_message", usage.raft_bytes.map(|bytes| bytes / acked)),
        ("positions_per_pop", usage.position_bytes.map(|bytes| bytes / report.popped as f64)),
        ("cpu_us_per_message", usage.cpu_seconds.map(|seconds| seconds * 1e6 / acked)),
        ("replicated_rate", report.replicated_rate),
        ("popped_rate", Some(report.popped_rate)),
        ("failed_percent", Some(report.failure_ratio * 100.0)),
        ("memory_mb_per_min", memory.slope().map(|slope| slope / 1e6)),
        ("memory_peak_mb", memory.by_minute().into_iter().reduce(f64::max).map(|bytes| bytes / 1e6)),
        ("lost", Some(report.lost as f64)),
        ("duplicated", Some(report.duplicated as f64)),
        ("redelivered", Some(report.redelivered as f64)),
        ("processor_busy_percent", report.env.processor.map(|shares| shares.busy)),
        ("processor_withheld_percent", report.env.processor.map(|shares| shares.withheld)),
        ("disk_append_fsync_p50_ms", f),
        ("disk_six_files_p50_ms", speed.concurrent_p50.map(ms)),
        ("disk_six_files_p99_ms", speed.concurrent_p99.map(ms)),
        ("disk_mb_per_s", disk.map(|bytes| bytes / 1e6)),
        (
            "disk_share_percent",
            report.replicated_rate.zip(disk).map(|(rate, disk)| rate * size * REPLICAS / disk * 100.0),
        ),
    ];
    let measured = values.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    measured.filter(|(_, value)| value.is_finite())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::disk::DiskStats;
    use crate::bench::report::tests::report;

    #[test]
    fn incomplete_replication_fails_case() {
        let error = |replicated_rate| {
            let mut outcome = Outcome::default();
            outcome.record_report(&Report { replicated_rate, ..report() }, FILL.sizes).expect("serializable");
            outcome.error
        };
        assert_eq!(error(Some(100.0)), None);
        assert!(error(None).is_some_and(|error| error.contains("every store")));
    }

    #[test]
    fn values_follow_from_the_report() {
        let mut report = report();
        report.env.usage = ClusterUsage {
            wan_bytes: Some(84_000.0),
            raft_bytes: Some(64.0),
            position_bytes: Some(40.0),
            ..ClusterUsage::default()
        };
        report.env.disk = DiskStats {
            append_fsync_p50: Some(Duration::from_micros(250)),
            bytes_per_second: Some(12_000_000.0),
            ..DiskStats::default()
        };
        report.replicated_rate = Some(100.0);
        let values: BTreeMap<_, _> = values(&report, 10_000).collect();
        for (name, expected) in [
            ("push_p50_ms", 1.0),
            ("push_p50_f", 4.0),
            ("visible_p99_ms", 6.0),
            ("wan_per_payload", 2.1),
            ("raft_per_message", 16.0),
            ("positions_per_pop", 10.0),
            ("disk_share_percent", 50.0),
        ] {
            assert!((values[name] - expected).abs() < 1e-9, "{name}: {}", values[name]);
        }
        assert!(!values.contains_key("cpu_us_per_message"), "the cluster does not report CPU time");
        report.acked = 0;
        assert!(!super::values(&report, 10_000).any(|(name, _)| name == "wan_per_payload"));
    }
}
