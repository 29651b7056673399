//! `trunkline-bench verify-plan`: runs the capacity plan's load, scaled to this machine, and compares the
//! measurements with the plan's predictions.
//!
//! The load has the same pattern as `full-load`. `trunkline_capacity` scales it, predicts and compares;
//! this module runs and measures it.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, interval, sleep, sleep_until, timeout_at};
use trunkline_capacity::{SampleLoad, SampleResults};
use trunkline_cli::bench::{ClusterUsage, PayloadSizes, Subscribers, cores, run_load_with};
use trunkline_cli::{Context, Failure, call_admin, duration};
use trunkline_client::Client;
use trunkline_client::api::AckLevel;
use trunkline_ports::Network;
use trunkline_wire::internal::{StatusRequest, StatusResponse, admin_service};

use crate::cases::{POLLED_EVERY, Workload};
use crate::cluster::{Caches, Cluster, Site};
use crate::environment::unless_interrupted;
use crate::outcome::Outcome;
use crate::{page, replay};

/// Number of old messages per read.
const OLD_READ_BATCH: u32 = 5;

/// The arguments of `trunkline-bench verify-plan`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// How long to push; disks are measured in the second half
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    duration: Duration,
    /// Rewrite the table in this file, between its markers
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
}

/// The cluster's resource usage during the push phase.
#[derive(Debug, Default)]
struct Measurements {
    usage: ClusterUsage,
    /// Measured disk growth in the second half of the run, in bytes per second.
    growth: Option<f64>,
    /// Disk growth as forecast by the nodes, in bytes per second.
    growth_forecast: Option<f64>,
}

pub(crate) async fn run(args: Args, site: &Site, context: &mut Context) -> Result<(), Failure> {
    let sample = SampleLoad::for_cores(cores()).map_err(|error| Failure::Failed(error.to_string()))?;
    context.note(&sample.describe());
    let mut interrupted = (context.interrupted)();
    let _data = site.empty_data()?;
    let cluster =
        unless_interrupted(&mut interrupted, Cluster::start(site, "real", Caches::Standard)).await??;
    let load = site.load_spec(workload(&sample), args.duration);
    let (client, network) = (context.client(&load.connection)?, context.network.clone());
    let mut measurements = Measurements::default();
    let watching = async {
        measurements = watch(&sample, args.duration, site, &client, &network).await?;
        Ok::<(), Failure>(())
    };
    let mut outcome = Outcome::new(args.duration, context);
    let report = run_load_with(&load, context, &mut interrupted, watching).await?;
    cluster.stop().await?;
    outcome.record_report(&report, load.sizes);
    let text = sample.table(&sample_results(&outcome, &measurements));
    write!(context.stdout, "{text}")?;
    if let Some(error) = outcome.error {
        return Err(Failure::Failed(error));
    }
    args.page.map_or(Ok(()), |file| page::rewrite(&file, "verify-plan", &text))
}

fn workload(sample: &SampleLoad) -> Workload {
    Workload {
        rate: Some(sample.rate.into()),
        sizes: PayloadSizes::Uniform(sample.message_bytes as usize),
        level: AckLevel::Local,
        topics: sample.topics,
        subscribers: Subscribers::Polling {
            count: sample.subscribers,
            topics_each: sample.topics_each,
            every: POLLED_EVERY,
        },
    }
}

fn sample_results(
    outcome: &Outcome,
    Measurements { usage, growth, growth_forecast }: &Measurements,
) -> SampleResults {
    let seconds = |name: &str| outcome.values.get(name).map(|ms| ms / 1e3);
    SampleResults {
        day: outcome.day().to_owned(),
        commit: outcome.short_commit().to_owned(),
        cores: outcome.cores,
        seconds: outcome.seconds,
        cpu_seconds: usage.cpu_seconds,
        wan_bytes: usage.wan_bytes,
        raft_bytes: usage.raft_bytes,
        growth: *growth,
        growth_forecast: *growth_forecast,
        push_time: seconds("push_p99_ms"),
        pop_time: seconds("pop_p99_ms"),
        visible_time: seconds("visible_p99_ms"),
    }
}

/// Measures the cluster during the push phase.
///
/// Disk growth is measured, and old messages are read, only in the second half. By then the write-ahead logs
/// have reached their full size and the first messages have left the caches.
async fn watch(
    sample: &SampleLoad,
    duration: Duration,
    site: &Site,
    client: &Client,
    network: &Network,
) -> Result<Measurements, Failure> {
    let end = Instant::now() + duration;
    let before = ClusterUsage::read(network, &site.admin).await;
    sleep(duration / 2).await;
    let status = call_admin(network, &site.admin, admin_service::STATUS, &StatusRequest {}).await?;
    let (halfway, stored) = (Instant::now(), site.stored_bytes()?);
    if let Ok(ended) = timeout_at(end, read_old(sample, client)).await {
        ended?;
    }
    sleep_until(end).await;
    let grown = site.stored_bytes()?.saturating_sub(stored);
    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    let growth = grown as f64 / halfway.elapsed().as_secs_f64();
    let usage = ClusterUsage::between(before, ClusterUsage::read(network, &site.admin).await);
    Ok(Measurements { usage, growth: Some(growth), growth_forecast: forecast_growth(&status) })
}

/// Returns the nodes' mean forecast of disk growth in bytes per second. All nodes of `trunkline dev` share
/// one disk, and each forecast covers all of it.
#[allow(clippy::cast_precision_loss, reason = "few nodes")]
fn forecast_growth(status: &StatusResponse) -> Option<f64> {
    let stats = status.nodes.iter().filter_map(|node| node.status.as_ref()).map(|status| &status.stats);
    let values: Vec<f64> =
        stats.filter_map(|stats| stats.get("storage_growth_bytes_per_second").copied()).collect();
    (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
}

/// Repeatedly reads the first messages of some topics, cycling through the datacenters.
async fn read_old(sample: &SampleLoad, client: &Client) -> Result<(), Failure> {
    let Ok(every) = Duration::try_from_secs_f64(f64::from(OLD_READ_BATCH) / sample.old_reads) else {
        return Ok(()); // The plan has no reads of old messages.
    };
    let topics = replay::existing_topics(client).await?;
    let readers: Result<Vec<Client>, _> = client.datacenters().iter().map(|name| client.only(name)).collect();
    let readers = readers?;
    let mut ticks = interval(every);
    for (topic, reader) in topics.iter().cycle().zip(readers.iter().cycle()) {
        ticks.tick().await;
        if let Err(why) = reader.read(topic, 1, OLD_READ_BATCH, Duration::ZERO).await {
            tracing::debug!(%why, "cannot read old messages");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use trunkline_wire::internal::{GetStatusResponse, NodeStatus};

    use super::*;

    #[test]
    fn forecast_is_mean_per_second() {
        let node = |stats: &[(&str, f64)]| {
            let stats = stats.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
            let status = Some(GetStatusResponse { stats, ..GetStatusResponse::default() });
            NodeStatus { status, ..NodeStatus::default() }
        };
        let growth = |value| node(&[("storage_growth_bytes_per_second", value), ("storage_free_bytes", 1.0)]);
        let of = |nodes| forecast_growth(&StatusResponse { nodes, ..StatusResponse::default() });
        assert_eq!(of(vec![growth(1.0), node(&[]), growth(3.0)]), Some(2.0));
        assert_eq!(of(vec![node(&[("storage_free_bytes", 1.0)])]), None, "they have not run for long enough");
    }
}
