//! `trunkline bench verify-plan`: runs the capacity plan's load, scaled to this machine, and compares the
//! measurements with the plan's predictions.
//!
//! The load has the same pattern as `bench planet`. `trunkline_capacity` scales it, predicts and compares;
//! this module runs and measures it.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, interval, sleep, sleep_until, timeout_at};
use trunkline_capacity::{Sample, Seen};
use trunkline_client::Client;
use trunkline_client::api::AckLevel;
use trunkline_ports::Network;
use trunkline_wire::internal::{StatusRequest, StatusResponse, admin_service};

use super::case::{Outcome, load_of, unless};
use super::cases::{POLLED_EVERY, Shape};
use super::cluster::{Caches, Cluster, Site};
use super::{Place, remove, replay, rewrite, table};
use crate::admin;
use crate::args::duration;
use crate::bench::figures::Figures;
use crate::bench::load;
use crate::bench::payload::Sizes;
use crate::bench::report::cores;
use crate::bench::subscribers::Subscribers;
use crate::context::Context;
use crate::failure::Failure;

pub(in crate::bench) const EXAMPLES: &str = "Examples:
  trunkline bench verify-plan                                      # twelve minutes
  trunkline bench verify-plan --duration 5s                        # a trial; too short to measure disk growth
  trunkline bench verify-plan --page docs/capacity.md              # `make verify-plan`";

/// Number of old messages per read.
const OLD_AT_ONCE: u32 = 5;
const DAY_SECONDS: f64 = 86_400.0;

/// The arguments of `trunkline bench verify-plan`.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::bench) struct Args {
    /// How long to push; disks are measured in the second half
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    duration: Duration,
    #[command(flatten)]
    place: Place,
    /// Rewrite the table in this file, between its markers
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
}

/// The cluster's resource usage during the push phase.
#[derive(Debug, Default)]
struct Watched {
    figures: Figures,
    /// Measured disk growth in the second half of the run, in bytes per second.
    growth: Option<f64>,
    /// Disk growth as forecast by the nodes, in bytes per second.
    growth_foreseen: Option<f64>,
}

pub(in crate::bench) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let (sample, site) = (Sample::fitting(cores())?, args.place.site()?);
    context.note(&sample.told());
    let mut interrupted = (context.interrupted)();
    remove(site.data())?;
    let cluster = unless(&mut interrupted, Cluster::start(&site, "real", Caches::Usual)).await??;
    let load = load_of(shape(&sample), &site, args.duration);
    let (client, network) = (context.client(&load.connection)?, context.network.clone());
    let mut watched = Watched::default();
    let watching = async {
        watched = watch(&sample, args.duration, &site, &client, &network).await?;
        Ok::<(), Failure>(())
    };
    let mut outcome = Outcome::begun(args.duration, context);
    let report = load::run_beside(&load, context, &mut interrupted, watching).await?;
    cluster.stop().await?;
    remove(site.data())?;
    outcome.take(&report, load.sizes)?;
    let text = sample.table(&seen(&outcome, &watched));
    write!(context.stdout, "{text}")?;
    if let Some(error) = outcome.error {
        return Err(Failure::Failed(error));
    }
    args.page.map_or(Ok(()), |page| rewrite(&page, &table::VERIFIED, &text))
}

fn shape(sample: &Sample) -> Shape {
    Shape {
        rate: Some(sample.rate.into()),
        sizes: Sizes::Around(sample.message_bytes as usize),
        level: AckLevel::Local,
        topics: sample.topics,
        subscribers: Subscribers::Polling {
            count: sample.subscribers,
            topics_each: sample.topics_each,
            every: POLLED_EVERY,
        },
    }
}

fn seen(outcome: &Outcome, Watched { figures, growth, growth_foreseen }: &Watched) -> Seen {
    let seconds = |name: &str| outcome.values.get(name).map(|ms| ms / 1e3);
    Seen {
        day: outcome.date.split('T').next().unwrap_or_default().to_owned(),
        commit: outcome.commit.chars().take(12).collect(),
        cores: outcome.cores,
        seconds: outcome.seconds,
        cpu_seconds: figures.cpu_seconds,
        wan_bytes: figures.wan_bytes,
        raft_bytes: figures.raft_bytes,
        growth: *growth,
        growth_foreseen: *growth_foreseen,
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
    sample: &Sample,
    duration: Duration,
    site: &Site,
    client: &Client,
    network: &Network,
) -> Result<Watched, Failure> {
    let end = Instant::now() + duration;
    let begun = Figures::read(network, &site.admin).await;
    sleep(duration / 2).await;
    let status = admin::call_first(network, &site.admin, admin_service::STATUS, &StatusRequest {}).await?;
    let (halfway, stored) = (Instant::now(), site.stored_bytes()?);
    if let Ok(ended) = timeout_at(end, read_old(sample, client)).await {
        ended?;
    }
    sleep_until(end).await;
    let grown = site.stored_bytes()?.saturating_sub(stored);
    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    let growth = grown as f64 / halfway.elapsed().as_secs_f64();
    let figures = Figures::between(begun, Figures::read(network, &site.admin).await);
    Ok(Watched { figures, growth: Some(growth), growth_foreseen: foreseen(&status) })
}

/// Returns the nodes' mean forecast of disk growth in bytes per second. All nodes of `trunkline dev` share
/// one disk, and each forecast covers all of it.
#[allow(clippy::cast_precision_loss, reason = "few nodes")]
fn foreseen(status: &StatusResponse) -> Option<f64> {
    let figures = status.nodes.iter().filter_map(|node| node.status.as_ref()).map(|status| &status.figures);
    let said: Vec<f64> =
        figures.filter_map(|figures| figures.get("storage_growth_bytes_per_day").copied()).collect();
    (!said.is_empty()).then(|| said.iter().sum::<f64>() / said.len() as f64 / DAY_SECONDS)
}

/// Repeatedly reads the first messages of some topics, cycling through the datacenters.
async fn read_old(sample: &Sample, client: &Client) -> Result<(), Failure> {
    let Ok(every) = Duration::try_from_secs_f64(f64::from(OLD_AT_ONCE) / sample.old_reads) else {
        return Ok(()); // The plan has no reads of old messages.
    };
    let topics = replay::old(client).await?;
    let readers: Result<Vec<Client>, _> = client.datacenters().iter().map(|name| client.only(name)).collect();
    let readers = readers?;
    let mut ticks = interval(every);
    for (topic, reader) in topics.iter().cycle().zip(readers.iter().cycle()) {
        ticks.tick().await;
        if let Err(why) = reader.read(topic, 1, OLD_AT_ONCE, Duration::ZERO).await {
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
    fn what_stores_foresee_is_told_for_a_second() {
        let node = |figures: &[(&str, f64)]| {
            let figures = figures.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
            let status = Some(GetStatusResponse { figures, ..GetStatusResponse::default() });
            NodeStatus { status, ..NodeStatus::default() }
        };
        let growth = |value| node(&[("storage_growth_bytes_per_day", value), ("storage_free_bytes", 1.0)]);
        let of = |nodes| foreseen(&StatusResponse { nodes, ..StatusResponse::default() });
        assert_eq!(of(vec![growth(86_400.0), node(&[]), growth(3.0 * 86_400.0)]), Some(2.0));
        assert_eq!(of(vec![node(&[("storage_free_bytes", 1.0)])]), None, "they have not run for long enough");
    }
}
