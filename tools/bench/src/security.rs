//! Measures the CPU cost of TLS, authentication and authorization.
//!
//! Plaintext and secured runs alternate, so that a change in the machine's speed affects both alike.

use std::time::Duration;

use trunkline_cli::bench::{Interrupted, LoadSpec, Subscribers, run_load};
use trunkline_cli::{Context, Failure, duration};

use crate::cases::SATURATED;
use crate::cluster::{Caches, Cluster, Site};
use crate::environment::unless_interrupted;

/// The highest acceptable CPU time per message of a secured cluster, relative to a plaintext one.
const RATIO_MAX: f64 = 1.3;

/// The arguments of `trunkline-bench security`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// How long each run pushes
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = duration)]
    duration: Duration,
    /// Number of runs of each kind
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Number of subscribers in each datacenter
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=100))]
    subscribers: u32,
}

/// Prints each run, and the ratio of the medians. Fails if the ratio exceeds its target.
pub(crate) async fn run(args: Args, site: &Site, context: &mut Context) -> Result<(), Failure> {
    let mut interrupted = (context.interrupted)();
    let mut kinds = [("plaintext", site.clone(), Vec::new()), ("secured", site.secured(), Vec::new())];
    for round in 0..args.rounds as usize {
        // Each kind goes first in every other round.
        for index in [round % 2, 1 - round % 2] {
            let (name, site, samples) = &mut kinds[index];
            let (cpu_us, rate) = measure(&args, site, context, &mut interrupted).await?;
            writeln!(context.stdout, "{name:9} {cpu_us:6.0} µs of CPU per message at {rate:6.0} messages/s")?;
            samples.push(cpu_us);
        }
    }
    let [plaintext, secured] = kinds.map(|(_, _, samples)| median(samples));
    let ratio = secured / plaintext;
    writeln!(
        context.stdout,
        "medians: plaintext {plaintext:.0} µs, secured {secured:.0} µs, ratio {ratio:.2}"
    )?;
    if ratio <= RATIO_MAX { Ok(()) } else { Err(Failure::Failed(format!("the ratio exceeds {RATIO_MAX}"))) }
}

/// Saturates a fresh cluster. Returns its CPU time per message in microseconds, and the messages per second.
async fn measure(
    args: &Args,
    site: &Site,
    context: &mut Context,
    interrupted: &mut Interrupted,
) -> Result<(f64, f64), Failure> {
    let _data = site.empty_data()?;
    let cluster = unless_interrupted(interrupted, Cluster::start(site, "real", Caches::Standard)).await??;
    let subscribers = Subscribers::Eager(args.subscribers);
    let load = LoadSpec { subscribers, ..site.load_spec(SATURATED, args.duration) };
    let report = run_load(&load, context, interrupted).await?;
    cluster.stop().await?;
    let problems = report.problems();
    if !problems.is_empty() {
        return Err(Failure::Failed(problems.join("; ")));
    }
    let seconds = report.env.usage.cpu_seconds.filter(|_| report.acked > 0);
    let seconds = seconds
        .ok_or_else(|| Failure::Failed("the cluster reported no CPU time or no messages".to_owned()))?;
    Ok((seconds * 1e6 / report.acked as f64, report.push.rate))
}

/// `samples` must not be empty.
fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[(samples.len() - 1) / 2].midpoint(samples[samples.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_ignores_outliers() {
        assert_eq!([vec![9.0, 1.0, 2.0], vec![1.0, 90.0, 2.0, 4.0]].map(median), [2.0, 3.0]);
    }
}
