//! Runs the cases. Each run starts every cluster once, so that the runs of the compared systems are interleaved.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use tokio::time::timeout;

use crate::broker::nats::Nats;
use crate::broker::trunkline::Trunkline;
use crate::cases::{Case, Subject, Workload};
use crate::cluster::{Cluster, Launcher, Setup};
use crate::results::{CaseResult, Conditions, Measurement, Metric, Results};
use crate::{backlog, fill, host, load, report};

/// The time that a measurement may take in addition to its duration.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(240);
/// The length of a sweep point, as a share of the duration.
const SWEEP_SHARE: f64 = 0.6;

/// The number of runs, and the length of one measurement.
#[derive(Clone, Copy)]
pub struct Schedule {
    pub runs: u32,
    pub duration: Duration,
}

/// Measures `cases`. A failed measurement is printed, and the cases that need it are left out of the results.
pub async fn run(cases: &[Case], launcher: &Launcher, schedule: Schedule) -> Result<Results> {
    let mut plan = BTreeMap::<(Option<Workload>, Setup), BTreeSet<Workload>>::new();
    for subject in cases.iter().flat_map(Case::subjects) {
        // A fill gets a cluster of its own, so that it does not count the compactions of other workloads.
        let fill = matches!(subject.workload, Workload::Fill { .. }).then_some(subject.workload);
        plan.entry((fill, subject.setup)).or_default().insert(subject.workload);
    }
    let conditions = Conditions {
        versions: launcher.prepare(plan.keys().map(|&(_, setup)| setup)).await?,
        date: humantime::format_rfc3339(SystemTime::now()).to_string()[.."YYYY-MM-DD".len()].to_owned(),
        cpu_model: host::cpu_model(),
        cores: thread::available_parallelism()?.get(),
        runs: schedule.runs,
        seconds: schedule.duration.as_secs_f64(),
    };

    let (mut measured, start) = (BTreeMap::<Subject, Vec<Measurement>>::new(), Instant::now());
    for run in 1..=schedule.runs {
        for (&(fill, setup), workloads) in &plan {
            let time_factor = if fill.is_some() { fill::TIME_FACTOR } else { 4 };
            eprintln!("Run {run} of {}, after {} s: {setup}", schedule.runs, start.elapsed().as_secs());
            let measure_all = async {
                let mut cluster = launcher.start(setup).await?;
                for &workload in workloads {
                    let (subject, limit) =
                        (Subject { setup, workload }, time_factor * schedule.duration + MEASUREMENT_TIMEOUT);
                    let result = timeout(limit, measure(&cluster, subject, schedule.duration)).await;
                    cluster.check_running()?;
                    let measurement =
                        result.context("timeout").flatten().with_context(|| workload.to_string())?;
                    eprintln!("  {workload}: {}", progress(cases, subject, &measurement));
                    measured.entry(subject).or_default().push(measurement);
                }
                anyhow::Ok(())
            };
            if let Err(error) = measure_all.await {
                eprintln!("  FAILED: {error:#}");
            }
        }
    }

    measured.retain(|_, runs| runs.len() == schedule.runs as usize);
    let result = |case: &Case| {
        let runs = |subject: Subject| Some((subject.to_string(), measured.get(&subject)?.clone()));
        let measurements = case.subjects().map(runs).collect::<Option<_>>()?;
        Some((case.name.to_owned(), CaseResult { conditions: conditions.clone(), measurements }))
    };
    Ok(cases.iter().filter_map(result).collect())
}

async fn measure(cluster: &Cluster, subject: Subject, duration: Duration) -> Result<Measurement> {
    let (servers, pids) = (cluster.endpoints(), cluster.pids());
    let sea = &servers[2];
    if subject.workload != Workload::Idle {
        host::wait_until_quiet(duration).await?;
    }
    match subject.workload {
        Workload::Idle => idle(cluster, duration).await,
        Workload::Drain => backlog::drain(sea, duration).await,
        Workload::DeadLetters => backlog::dead_letters(sea, duration).await,
        Workload::Fill { size, in_flight } => fill::measure(servers, &pids, size, in_flight, duration).await,
        Workload::Publish { load, size, is_sweep_point } => {
            let duration = if is_sweep_point { duration.mul_f64(SWEEP_SHARE) } else { duration };
            // The name selects the topic's stores and Raft groups, so it is the same for every binary and run.
            let name = &subject.workload.to_string().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
            match subject.setup {
                Setup::Nats => {
                    load::measure(Nats::connect(servers, name).await?, load, size, duration, &pids).await
                }
                Setup::Trunkline(..) => {
                    load::measure(Trunkline::connect(servers, name).await?, load, size, duration, &pids).await
                }
            }
        }
    }
}

/// Measures the CPU use of a cluster without clients, and then checks that the cluster works.
///
/// Elections continue for a while after the start. The measurement therefore follows a period of the same length,
/// and is repeated up to twice while the CPU use is still falling by more than a fifth per period.
async fn idle(cluster: &Cluster, duration: Duration) -> Result<Measurement> {
    let pids = cluster.pids();
    let mut usage = host::observe(&pids, duration).await;
    for _ in 0..3 {
        let previous = usage.server_cores;
        usage = host::observe(&pids, duration).await;
        if usage.server_cores >= 0.8 * previous {
            break;
        }
    }
    backlog::check_service(cluster.endpoints()).await?;
    Ok(Measurement::from([(Metric::Cores, usage.server_cores), (Metric::OtherCores, usage.other_cores)]))
}

/// Formats the values of `measurement` that the cases compare, and the CPU use of the rest of the machine.
fn progress(cases: &[Case], subject: Subject, measurement: &Measurement) -> String {
    let rows =
        cases.iter().flat_map(|case| &case.rows).filter(|row| [row.ours, row.reference].contains(&subject));
    let shown: BTreeSet<_> = rows.map(|row| row.metric).chain([Metric::OtherCores]).collect();
    let values = measurement.iter().filter(|(metric, _)| shown.contains(metric));
    let values = values.map(|(metric, &value)| format!("{} = {}", metric.title(), report::number(value)));
    values.collect::<Vec<_>>().join("; ")
}
