//! The `start` case: measures the disk usage and restart time of filled stores.

use trunkline_cli::bench::{Interrupted, LoadSpec, run_load};
use trunkline_cli::{Context, Failure};

use crate::cluster::{Caches, Cluster, Site};
use crate::environment::unless_interrupted;
use crate::outcome::{Outcome, REPLICAS};

/// Fills the running cluster, then times a restart after a clean stop and after a kill. Each of the six
/// stores holds all the data.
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
    cluster.stop().await?;
    let cluster = unless_interrupted(interrupted, Cluster::start(site, wan, Caches::Standard)).await??;
    outcome.put("ready_s", cluster.ready_after.as_secs_f64());
    cluster.kill()?;
    let cluster = unless_interrupted(interrupted, Cluster::start(site, wan, Caches::Standard)).await??;
    outcome.put("ready_after_kill_s", cluster.ready_after.as_secs_f64());
    cluster.stop().await?;
    // Measure only now, because reopening the stores has flushed their write-ahead logs into table and blob
    // files.
    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    let stored = site.stored_bytes()? as f64;
    if filled > 0.0 {
        outcome.put("disk_per_payload", stored / (filled * REPLICAS));
    }
    Ok(())
}
