//! Runs one case of the suite and computes its outcome.

use std::ops::Range;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_cli::bench::{ClusterUsage, Interrupted, LoadSpec, Subscribers, run_load, run_load_with};
use trunkline_cli::{Context, Failure, call_admin};
use trunkline_ports::Network;
use trunkline_wire::internal::{NodeStatus, StartNodeRequest, StatusRequest, StopNodeRequest, admin_service};

use crate::cases::{Case, FILL, Scenario};
use crate::cluster::{Caches, Cluster, Site};
use crate::environment::unless_interrupted;
use crate::outcome::Outcome;
use crate::{filter, large, replay, start};

/// How long a new cluster settles before its idle usage is measured.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(10);

/// Runs `case` on a fresh cluster, and deletes its data however the run ends. `trial` overrides the case's
/// duration.
pub(crate) async fn run(
    case: &Case,
    site: &Site,
    trial: Option<Duration>,
    context: &mut Context,
    interrupted: &mut Interrupted,
) -> Result<Outcome, Failure> {
    let _data = site.empty_data()?;
    let duration = trial.unwrap_or(case.duration);
    let mut outcome = Outcome::new(duration, context);
    let cluster =
        unless_interrupted(interrupted, Cluster::start(site, case.wan, caches(case.scenario))).await??;
    match case.scenario {
        Scenario::Load(workload) => {
            let report = run_load(&site.load_spec(workload, duration), context, interrupted).await?;
            outcome.record_report(&report, workload.sizes);
            cluster.stop().await?;
        }
        Scenario::Restart(workload, store) => {
            let load = site.load_spec(workload, duration);
            let network = context.network.clone();
            let restart = stop_during(&network, site, vec![store.to_owned()], duration / 3..duration * 2 / 3);
            let report = run_load_with(&load, context, interrupted, restart).await?;
            outcome.record_report(&report, workload.sizes);
            cluster.stop().await?;
        }
        Scenario::Outage(workload, datacenter) => {
            let load = LoadSpec { failover: true, ..site.load_spec(workload, duration) };
            let network = context.network.clone();
            let nodes = nodes(&network, site, datacenter).await?;
            let outage = stop_during(&network, site, nodes, duration / 2..duration);
            let report = run_load_with(&load, context, interrupted, outage).await?;
            outcome.record_report(&report, workload.sizes);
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
                ..site.load_spec(FILL, duration)
            };
            start::run(&mut outcome, cluster, &fill, (site, case.wan), context, interrupted).await?;
        }
        Scenario::Replay { bytes, fresh } => {
            let fill = LoadSpec { topics: replay::TOPICS, ..site.load_spec(FILL, replay::FILL_MAX) };
            let fresh = site.load_spec(fresh, duration);
            replay::run(&mut outcome, bytes, fill, &fresh, context, interrupted).await?;
            cluster.stop().await?;
        }
        Scenario::Filter { messages } => {
            let client = context.client(&site.load_spec(FILL, duration).connection)?;
            unless_interrupted(interrupted, filter::run(&mut outcome, &client, messages)).await??;
            cluster.stop().await?;
        }
        Scenario::Large(small) => {
            large::run(&mut outcome, &site.load_spec(small, duration), context, interrupted).await?;
            cluster.stop().await?;
        }
    }
    Ok(outcome)
}

fn caches(work: Scenario) -> Caches {
    match work {
        Scenario::Replay { .. } => Caches::Small,
        Scenario::Load(workload) | Scenario::Outage(workload, _) => {
            match (workload.subscribers, workload.rate) {
                (Subscribers::Polling { every, .. }, Some(rate)) => {
                    let bytes_per_second = rate * workload.sizes.mean() as u64;
                    Caches::Planned {
                        // Production caches ten minutes. Here the cache covers 1.5 times the polling interval.
                        recent_bytes: bytes_per_second * every.as_secs() * 3 / 2,
                        // Six stores share one flush thread, and this rate keeps it busy a third of the time.
                        flush_rate_limit: bytes_per_second.max(1 << 20) * 6 * 3,
                    }
                }
                _ => Caches::Standard,
            }
        }
        _ => Caches::Standard,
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
        call_admin(network, &site.admin, admin_service::STOP_NODE, &request).await?;
    }
    sleep(when.end - when.start).await;
    for node in nodes {
        let request = StartNodeRequest { node };
        call_admin(network, &site.admin, admin_service::START_NODE, &request).await?;
    }
    Ok(())
}

/// Returns the names of all nodes of a datacenter.
async fn nodes(network: &Network, site: &Site, datacenter: &str) -> Result<Vec<String>, Failure> {
    let response = call_admin(network, &site.admin, admin_service::STATUS, &StatusRequest {}).await?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cases, environment};

    #[tokio::test]
    async fn failed_case_removes_its_data() {
        let directory = tempfile::tempdir().unwrap();
        let site = Site::new("false".into(), 17_100, directory.path()).unwrap();
        let mut never: Interrupted = Box::pin(std::future::pending());
        let result = run(&cases::SUITE[0], &site, None, &mut environment::context(), &mut never).await;
        assert!(result.unwrap_err().to_string().contains("exited early"));
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }
}
