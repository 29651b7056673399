//! The `start` case: measures the disk usage and restart time of filled stores.

use std::time::Duration;

use tokio::time::{interval, timeout};
use trunkline_cli::bench::{Interrupted, LoadSpec, PayloadSizes, run_load};
use trunkline_cli::{Context, Failure, call_admin};
use trunkline_types::Role;
use trunkline_wire::internal::{StatusRequest, admin_service};

use crate::cluster::{Caches, Cluster, Site};
use crate::environment::unless_interrupted;
use crate::outcome::{Outcome, REPLICAS};

/// How long the stores may take to report the size of their index after a start.
const INDEX_REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Fills the running cluster, then times a restart after a clean stop and after a kill. Each of the six
/// stores holds all the data. Then measures the index on a new cluster.
pub(crate) async fn run(
    outcome: &mut Outcome,
    cluster: Cluster,
    fill: &LoadSpec,
    (site, wan): (&Site, &str),
    context: &mut Context,
    interrupted: &mut Interrupted,
) -> Result<(), Failure> {
    let report = run_load(fill, context, interrupted).await?;
    outcome.record_report(&report, fill.sizes);
    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    let filled = report.acked as f64 * fill.sizes.mean() as f64;
    outcome.put("filled_gb", filled / 1e9);
    if let Some(written) = cluster.written_bytes().filter(|_| filled > 0.0) {
        outcome.put("written_per_payload", written / (filled * REPLICAS));
    }
    cluster.stop().await?;
    let cluster = unless_interrupted(interrupted, Cluster::start(site, wan, Caches::Standard)).await??;
    outcome.put("ready_s", cluster.ready_after.as_secs_f64());
    cluster.kill()?;
    let cluster = unless_interrupted(interrupted, Cluster::start(site, wan, Caches::Standard)).await??;
    outcome.put("ready_after_kill_s", cluster.ready_after.as_secs_f64());
    cluster.stop().await?;
    // Measure only now, because restarting the stores has flushed their index into table files.
    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    let stored = site.stored_bytes()? as f64;
    if filled > 0.0 {
        outcome.put("disk_per_payload", stored / (filled * REPLICAS));
    }
    measure_index(outcome, fill, (site, wan), context, interrupted).await
}

/// Measures the index of an empty cluster after pushes to the planned number of topics. Consecutive messages then have
/// different topics, so each needs its own index rows.
async fn measure_index(
    outcome: &mut Outcome,
    fill: &LoadSpec,
    (site, wan): (&Site, &str),
    context: &mut Context,
    interrupted: &mut Interrupted,
) -> Result<(), Failure> {
    let _data = site.empty_data()?;
    let sizes = PayloadSizes::Fixed(100);
    let load = LoadSpec { rate: Some(1_500), sizes, topics: 5_000, acked_max: Some(200_000), ..fill.clone() };
    let cluster = unless_interrupted(interrupted, Cluster::start(site, wan, Caches::Standard)).await??;
    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    let copies = run_load(&load, context, interrupted).await?.acked as f64 * REPLICAS;
    // A clean stop flushes all rows to table files.
    cluster.stop().await?;
    let cluster = unless_interrupted(interrupted, Cluster::start(site, wan, Caches::Standard)).await??;
    let reported = timeout(INDEX_REPORT_TIMEOUT, index_sizes(site, context));
    let [tables, filters] = unless_interrupted(interrupted, reported)
        .await?
        .map_err(|_| Failure::Failed("not every store reports the size of its index".to_owned()))??;
    if copies > 0.0 {
        outcome.put("index_per_message", tables / copies);
        outcome.put("filters_per_message", filters / copies);
    }
    cluster.stop().await
}

/// Returns the bytes of all stores' table files, and of their filters and block indexes, once every store reports them.
async fn index_sizes(site: &Site, context: &Context) -> Result<[f64; 2], Failure> {
    let mut ticks = interval(Duration::from_millis(200));
    loop {
        ticks.tick().await;
        let response =
            call_admin(&context.network, &site.admin, admin_service::STATUS, &StatusRequest {}).await?;
        let statuses = response.nodes.iter().filter_map(|node| node.status.as_ref());
        let stores = statuses.filter(|status| status.role == Role::MessageStore.as_str());
        let sum = |name: &str| -> Option<f64> {
            stores.clone().map(|store| store.stats.get(name).copied().filter(|bytes| *bytes > 0.0)).sum()
        };
        if let (Some(tables), Some(filters)) = (sum("storage_index_bytes"), sum("storage_index_memory_bytes"))
        {
            return Ok([tables, filters]);
        }
    }
}
