//! Counts the servers' work per message, with the preloaded library in bench/runner/counters.c. Counts vary far less
//! than times, so their cases have limits.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::sleep;
use trunkline_cli::Context;
use trunkline_cli::bench::Subscribers;
use trunkline_launcher::{Cluster, DATACENTERS, DEV, http_get};

use super::{comparison, load};
use crate::cases::{NeutralLoad, Variant, Workload};
use crate::metric::{ALLOCATIONS, COPIED, COPIES, FSYNCS, POLLS, ROWS, Values, values};
use crate::run::{Run, output};

const SOURCE: &str = include_str!("../../counters.c");
/// The longest time until the library has reported an event.
const REPORT_DELAY: Duration = Duration::from_millis(25);
const PUSHED_METRIC: &str = "trunkline_push_messages_total";

/// Applies `workload` to `trunkline dev`.
pub(super) async fn of_dev(run: &mut Run<'_>, workload: Workload) -> Result<Values> {
    let mut cluster = load::define(run, workload, &[])?;
    let counters = Counters::preload(&mut cluster, "rows,polls")?;
    cluster.start_dev().await?;
    let spec = run.spec(&cluster, workload)?;
    let warm_up = match spec.subscribers {
        Subscribers::Polling { every, .. } if every < spec.duration => every,
        _ => Duration::ZERO,
    };
    let mut totals = None;
    let counting = async {
        sleep(warm_up).await;
        let before = counters.read(&cluster).await;
        sleep(spec.duration - warm_up).await;
        totals = Some((before, counters.read(&cluster).await));
        Ok(())
    };
    let report = run.apply_with(&spec, counting).await?;
    ensure!(
        report.failed * 100 <= report.sent,
        "{} of {} pushes failed, and their work would count toward the others; use an idle machine with more cores",
        report.failed,
        report.sent
    );
    let (before, after) = totals.context("the load has ended early")?;
    after?.per_message_since(&before?, workload.sizes.mean() as f64, run.context)
}

/// Applies `load` to three new servers. It includes the creation of the topic, and the generator's own warm-up.
pub(super) async fn of_three_servers(
    run: &mut Run<'_>,
    generator: &Path,
    load: &NeutralLoad,
    variant: &Variant,
    probes: &str,
) -> Result<Values> {
    let mut cluster = comparison::define_three_servers(run)?;
    let counters = Counters::preload(&mut cluster, probes)?;
    comparison::start_defined(&mut cluster).await?;
    let before = counters.read(&cluster).await?;
    comparison::apply(generator, variant, &mut cluster, load, run.duration).await?;
    counters.read(&cluster).await?.per_message_since(&before, load.payload_bytes.into(), run.context)
}

/// The library in the processes of one cluster.
struct Counters {
    /// It is in memory, so that the reports do not slow down the cluster's disk.
    reports: TempDir,
}

/// The sums over all processes since their start.
#[derive(Default)]
struct Totals {
    /// The accepted messages.
    messages: f64,
    /// By their names in the library.
    counts: BTreeMap<String, f64>,
    /// The reason for each count that is missing.
    problems: BTreeMap<String, String>,
}

impl Counters {
    /// Compiles the library, and adds it to the processes of `cluster`, which must not have started.
    fn preload(cluster: &mut Cluster, probes: &str) -> Result<Self> {
        let [source, library] = ["counters.c", "counters.so"].map(|name| cluster.directory().join(name));
        fs::write(&source, SOURCE)?;
        output(Command::new("cc").args(["-O2", "-shared", "-fPIC", "-o"]).args([&library, &source]))?;
        let reports = TempDir::with_prefix_in("trunkline-", "/dev/shm")?;
        for name in cluster.names() {
            let command = cluster.command_of(&name);
            command
                .env("LD_PRELOAD", &library)
                .env("COUNTERS_DIR", reports.path())
                .env("COUNTERS_PROBES", probes);
        }
        Ok(Self { reports })
    }

    async fn read(&self, cluster: &Cluster) -> Result<Totals> {
        sleep(REPORT_DELAY).await;
        let mut totals = Totals::default();
        for (name, pid) in cluster.pids() {
            let report = fs::read_to_string(self.reports.path().join(pid.to_string()))
                .context("the server has not loaded the counters; it must be linked dynamically")?;
            for (count, value) in serde_json::from_str::<BTreeMap<String, Value>>(&report)? {
                match value.as_f64() {
                    Some(number) => *totals.counts.entry(count).or_default() += number,
                    None => drop(totals.problems.insert(count, value.to_string())),
                }
            }
            // Each admin listener of `trunkline dev` has the metrics of all nodes.
            let server = if name == DEV { DATACENTERS[0] } else { name.as_str() };
            let page =
                http_get(&cluster.address(server, "admin"), "/metrics").context("cannot read the metrics")?;
            for line in
                page.lines().filter(|line| line.starts_with(PUSHED_METRIC) && line.contains("outcome=\"ok\""))
            {
                totals.messages += line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?;
            }
        }
        Ok(totals)
    }
}

impl Totals {
    /// Divides the work since `before` by the messages pushed meanwhile, and prints why counts are missing.
    fn per_message_since(&self, before: &Self, payload_bytes: f64, context: &mut Context) -> Result<Values> {
        for (count, reason) in &self.problems {
            context.note(&format!("cannot count {count}: {reason}"));
        }
        let messages = self.messages - before.messages;
        ensure!(messages > 0.0, "{PUSHED_METRIC} has not grown");
        // No message is free, so a count of zero means that the binary has inlined or bypassed the function.
        let per_message = |name: &str| {
            Some((self.counts.get(name)? - before.counts.get(name)?) / messages).filter(|count| *count > 0.0)
        };
        Ok(values([
            (COPIES, per_message("copied").map(|bytes| bytes / payload_bytes)),
            (COPIED, per_message("copied").map(|bytes| bytes / 1e3)),
            (ROWS, per_message("rows")),
            (POLLS, per_message("polls")),
            (FSYNCS, per_message("fsyncs")),
            (ALLOCATIONS, per_message("allocations")),
        ]))
    }
}
