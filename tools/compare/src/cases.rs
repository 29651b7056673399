//! The cases of the comparison. A case is a list of ratios, each between two measurements.

use std::fmt;

use anyhow::{Result, ensure};

use crate::cluster::{Setup, Shape, Version};
use crate::load::Load;
use crate::results::Metric;

/// The name of the case that is plotted.
pub const SWEEP: &str = "sweep";
/// The rates of the sweep, in messages per second.
pub const SWEEP_RATES: [u64; 7] = [100, 200, 400, 800, 1_600, 3_200, 6_400];
/// Trunkline in the shape that matches a NATS cluster of three servers.
pub const TRUNKLINE_3: Setup = Setup::Trunkline(Version::Current, Shape::Three);

/// The system that the current binary is compared with.
#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub enum Reference {
    /// NATS JetStream with three replicas, which fsyncs every write
    Nats,
    /// An earlier commit of Trunkline
    Baseline,
}

/// The work that a cluster does during one measurement.
///
/// A cluster runs its workloads in the order of this type, so that the light ones come before those that leave
/// compactions behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// No topics and no clients.
    Idle,
    /// Four publishers and three subscribers, with payloads of `size` bytes.
    Publish { load: Load, size: usize, is_sweep_point: bool },
    /// One client pops a backlog.
    Drain,
    /// One client nacks a backlog, which moves to the dead-letter topic.
    DeadLetters,
    /// Four publishers fill an empty cluster with payloads of `size` bytes, as fast as possible.
    Fill { size: usize, in_flight: usize },
}

/// One workload on one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub setup: Setup,
    pub workload: Workload,
}

/// The bound that a ratio should keep.
#[derive(Clone, Copy)]
pub enum Target {
    AtMost(f64),
    AtLeast(f64),
    /// A bound of our own value, instead of the ratio.
    ValueAtMost(f64),
}

/// One ratio: `metric` of `ours`, divided by `metric` of `reference`.
pub struct Row {
    pub title: String,
    pub metric: Metric,
    pub ours: Subject,
    pub reference: Subject,
    pub target: Option<Target>,
}

/// Rows that are selected and saved together.
pub struct Case {
    pub name: &'static str,
    pub rows: Vec<Row>,
}

/// Returns the cases with these `names`, or all cases of `reference` if there are no names.
pub fn select(reference: Reference, names: &[String]) -> Result<Vec<Case>> {
    let mut cases = all(reference);
    let known: Vec<_> = cases.iter().map(|case| case.name).collect();
    for name in names {
        ensure!(known.contains(&name.as_str()), "unknown case {name}; choose from {}", known.join(", "));
    }
    cases.retain(|case| names.is_empty() || names.iter().any(|name| name == case.name));
    Ok(cases)
}

/// Returns all cases that compare with `reference`.
pub fn all(reference: Reference) -> Vec<Case> {
    match reference {
        Reference::Nats => nats_cases(),
        Reference::Baseline => baseline_cases(),
    }
}

/// Returns the workload of the sweep at `rate` messages per second.
pub fn sweep_point(rate: u64) -> Workload {
    Workload::Publish { load: Load::Open { rate }, size: 100, is_sweep_point: true }
}

fn nats_cases() -> Vec<Case> {
    use Metric::*;
    let row = |workload, metric| Row::new(workload, metric, TRUNKLINE_3, Setup::Nats);
    let rows = |workload, metrics: &[Metric]| metrics.iter().map(|&metric| row(workload, metric)).collect();
    let light = fixed_rate(100, 100);
    let light = vec![
        row(light, ReceiveP50).target(Target::AtMost(2.0)),
        row(light, AckP50).target(Target::AtMost(1.0)),
        row(light, ReceiveP99),
        row(light, AckP99),
    ];
    let steady = rows(fixed_rate(5_000, 723), &[ReceiveP50, AckP50, ReceiveP99, AckP99, CpuPerMessage]);
    let small = rows(saturated(100, 4_096), &[AckRate, ReceiveRate]);
    let large = [64, 1_024].map(|in_flight| rows(saturated(5_000, in_flight), &[AckRate, CpuPerMessage]));
    let sweep = SWEEP_RATES.map(|rate| rows(sweep_point(rate), &[AckP50, AckP99, ReceiveP50, ReceiveP99]));
    vec![
        Case { name: "light", rows: light },
        Case { name: "steady", rows: steady },
        Case { name: "saturated-100b", rows: small },
        Case { name: "saturated-5kb", rows: large.into_iter().flatten().collect() },
        Case { name: SWEEP, rows: sweep.into_iter().flatten().collect() },
    ]
}

fn baseline_cases() -> Vec<Case> {
    use Metric::*;
    use Shape::*;
    use Target::*;
    let across = |workload, metric, ours: Shape, theirs: Shape| {
        let current = Setup::Trunkline(Version::Current, ours);
        let row = Row::new(workload, metric, current, Setup::Trunkline(Version::Baseline, theirs));
        let shapes =
            if ours == theirs { format!("`{ours}`") } else { format!("`{ours}` against `{theirs}`") };
        Row { title: format!("{}; {shapes}", row.title), ..row }
    };
    let row = |workload, metric, shape| across(workload, metric, shape, shape);
    let steady = fixed_rate(5_000, 723);
    let cpu = vec![row(steady, CpuPerMessage, Dev).target(AtMost(1.1)), row(steady, AckP99, Dev)];
    let throughput = row(saturated(100, 4_096), ReceiveRate, Three).target(AtLeast(2.0));
    let large = vec![
        row(saturated(5_000, 1_024), AckRate, Three).target(AtLeast(1.5)),
        row(saturated(5_000, 1_024), ReceiveRate, Three),
        row(saturated(5_000, 1_024), CpuPerMessage, Three),
        row(saturated(5_000, 64), AckRate, Three),
    ];
    let written = |size, in_flight, target| {
        let fill = Workload::Fill { size, in_flight };
        vec![
            Row { target, ..row(fill, WrittenPerByte, Three) },
            row(fill, WrittenPerByteUnderLoad, Three),
            row(fill, AckRate, Three),
        ]
    };
    let drain = row(Workload::Drain, ReceiveRate, Dev150ms).target(AtLeast(10.0));
    let dead_letters = row(Workload::DeadLetters, ReceiveRate, Dev150ms).target(AtLeast(10.0));
    let idle = row(Workload::Idle, Cores, Deployed).target(AtMost(0.1));
    let idle_64 = across(Workload::Idle, Cores, Deployed64, Deployed);
    let light = fixed_rate(5_000, 200);
    let deployed_cpu = vec![
        across(light, CpuPerMessage, Deployed, Dev).target(AtMost(2.0)),
        across(light, Cores, Deployed, Dev),
    ];
    vec![
        Case { name: "cpu", rows: cpu },
        Case { name: "throughput", rows: vec![throughput] },
        Case { name: "throughput-5kb", rows: large },
        Case { name: "written-5kb", rows: written(5_000, 1_024, Some(ValueAtMost(1.3))) },
        Case { name: "written-200b", rows: written(200, 4_096, None) },
        Case { name: "drain", rows: vec![drain] },
        Case { name: "dead-letters", rows: vec![dead_letters] },
        Case { name: "idle", rows: vec![idle] },
        Case { name: "idle-64", rows: vec![idle_64] },
        Case { name: "deployed-cpu", rows: deployed_cpu },
    ]
}

fn fixed_rate(size: usize, rate: u64) -> Workload {
    Workload::Publish { load: Load::Open { rate }, size, is_sweep_point: false }
}

fn saturated(size: usize, in_flight: usize) -> Workload {
    Workload::Publish { load: Load::Closed { in_flight }, size, is_sweep_point: false }
}

fn format_size(bytes: usize) -> String {
    if bytes < 1_000 { format!("{bytes} B") } else { format!("{} kB", bytes / 1_000) }
}

impl Case {
    /// Returns the measurements that the rows need, with repetitions.
    pub fn subjects(&self) -> impl Iterator<Item = Subject> {
        self.rows.iter().flat_map(|row| [row.ours, row.reference])
    }
}

impl Row {
    fn new(workload: Workload, metric: Metric, ours: Setup, reference: Setup) -> Self {
        let [ours, reference] = [ours, reference].map(|setup| Subject { setup, workload });
        Self { title: format!("{workload}: {}", metric.title()), metric, ours, reference, target: None }
    }

    fn target(self, target: Target) -> Self {
        Self { target: Some(target), ..self }
    }
}

impl Target {
    pub fn is_met_by(self, value: f64, ratio: f64) -> bool {
        match self {
            Self::AtMost(bound) => ratio <= bound,
            Self::AtLeast(bound) => ratio >= bound,
            Self::ValueAtMost(bound) => value <= bound,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtMost(bound) => write!(f, "≤ {bound}"),
            Self::AtLeast(bound) => write!(f, "≥ {bound}"),
            Self::ValueAtMost(bound) => write!(f, "current ≤ {bound}"),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Idle => write!(f, "idle"),
            Self::Drain => write!(f, "backlog of one subscription"),
            Self::DeadLetters => write!(f, "dead letters"),
            Self::Fill { size, .. } => write!(f, "filling with {}", format_size(size)),
            Self::Publish { load, size, is_sweep_point } => {
                let size = format_size(size);
                match load {
                    Load::Open { rate } if is_sweep_point => write!(f, "{size} at {rate}/s (sweep)"),
                    Load::Open { rate } => write!(f, "{size} at {rate}/s"),
                    Load::Closed { in_flight } => write!(f, "{size}, {in_flight} in flight"),
                }
            }
        }
    }
}

/// The text is also the subject's key in the saved results.
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.setup, self.workload)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn saved_keys_are_unique() {
        let cases: Vec<_> = [Reference::Nats, Reference::Baseline].into_iter().flat_map(all).collect();
        let names: BTreeSet<_> = cases.iter().map(|case| case.name).collect();
        assert_eq!(names.len(), cases.len());
        let subjects: BTreeSet<_> = cases.iter().flat_map(Case::subjects).collect();
        let keys: BTreeSet<_> = subjects.iter().map(Subject::to_string).collect();
        assert_eq!(keys.len(), subjects.len());
    }

    #[test]
    fn select_rejects_unknown_cases() {
        assert_eq!(select(Reference::Baseline, &["drain".into()]).unwrap().len(), 1);
        assert!(select(Reference::Nats, &["drain".into()]).is_err());
    }
}
