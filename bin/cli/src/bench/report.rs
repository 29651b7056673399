//! The results of a run, as a table or as one JSON object.

use std::io::{self, Write};

use serde::{Serialize, Serializer};

use super::usage::ClusterUsage;
use crate::context::Context;
use crate::output;

/// The rate and latency percentiles of one kind of operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Latency {
    /// Operations per second over the push phase.
    pub rate: f64,
    /// The median latency.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    /// The 99.9th percentile.
    pub p999_ms: f64,
}

/// The latency from a push in one datacenter to a read in another.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PairLatency {
    /// The datacenter of the push.
    pub from: String,
    /// The datacenter of the read.
    pub to: String,
    /// The time from the intended send time until the message was read.
    #[serde(flatten)]
    pub latency: Latency,
}

/// The results of one benchmark run: latencies, message counts, failures and resource usage.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The time from the intended send time until the push was acknowledged.
    pub push: Latency,
    /// The duration of pop calls.
    pub pop: Latency,
    /// The time from the intended send time until the message was read.
    pub visible: Latency,
    /// `push` for each datacenter.
    #[serde(serialize_with = "by_name")]
    pub push_by_datacenter: Vec<(String, Latency)>,
    /// `pop` for each datacenter.
    #[serde(serialize_with = "by_name")]
    pub pop_by_datacenter: Vec<(String, Latency)>,
    /// `visible` for each pair of datacenters.
    pub visible_by_pair: Vec<PairLatency>,
    /// Messages that were pushed.
    pub sent: u64,
    /// Messages whose push was acknowledged.
    pub acked: u64,
    /// Messages whose push failed.
    pub failed: u64,
    /// Pop calls that failed.
    pub pops_failed: u64,
    /// Messages that had no push result when the run ended.
    pub unanswered: u64,
    /// The error of the first push that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_failure: Option<String>,
    /// The error of the first pop that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_pop_failure: Option<String>,
    /// Messages that were delivered to subscribers.
    pub popped: u64,
    /// Messages popped per second during the push phase, after the warm-up.
    #[serde(skip)]
    pub popped_rate: f64,
    /// The fraction of failures among all pushes and all timed or failed pops, outside the excluded period.
    #[serde(skip)]
    pub failure_ratio: f64,
    /// Acknowledged messages that a reader or subscriber never received.
    pub lost: u64,
    /// Messages that have more than one ID.
    pub duplicated: u64,
    /// Deliveries of messages that their subscription had already received.
    pub redelivered: u64,
    /// Acknowledged messages per second, measured until every store had all of them on disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicated_rate: Option<f64>,
    /// Inconsistent counts and cleanup failures.
    #[serde(skip)]
    pub inconsistencies: Vec<String>,
    /// The resources that the cluster used during the run.
    #[serde(flatten)]
    pub usage: ClusterUsage,
}

/// A report as the command prints it.
#[derive(Debug, Serialize)]
struct Printed<'a> {
    #[serde(flatten)]
    report: &'a Report,
    cores: usize,
    commit: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<String>,
}

/// Returns the number of cores available to this process.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

impl Report {
    /// Returns a description of each problem that makes the benchmark run a failure: a violated guarantee or an
    /// implausible measurement. The list is empty if the run passed.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.inconsistencies.clone();
        if self.lost > 0 {
            problems.push(format!("{} acknowledged messages were lost", self.lost));
        }
        if self.duplicated > 0 {
            problems.push(format!("{} messages have more than one ID", self.duplicated));
        }
        if self.unanswered > 0 {
            problems.push(format!("{} messages have no result", self.unanswered));
        }
        if self.acked + self.failed + self.unanswered != self.sent {
            problems.push(format!("{} messages were sent, but the number of results differs", self.sent));
        }
        for PairLatency { from, to, latency } in
            self.visible_by_pair.iter().filter(|pair| pair.latency.rate > 0.0)
        {
            let lower_bound = self.usage.distances.visible_min(from, to).as_secs_f64() * 1_000.0;
            if latency.p50_ms < lower_bound {
                let seen = format!("{from} to {to}: visible after {} ms (p50)", latency.p50_ms);
                problems
                    .push(format!("{seen}, but the WAN delays impose a lower bound of {lower_bound:.1} ms"));
            }
        }
        problems
    }

    pub(super) fn print(&self, context: &mut Context) -> io::Result<()> {
        let printed =
            Printed { report: self, cores: cores(), commit: &context.commit, errors: self.problems() };
        context.out.print(&printed, Printed::write_text)
    }

    fn write_table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = output::table(
            &["operation", "from", "to", "per second", "p50 ms", "p99 ms", "p99.9 ms"],
            &[3, 4, 5, 6],
        );
        let mut row = |label: &str, from: &str, to: &str, latency: &Latency| {
            let Latency { rate, p50_ms, p99_ms, p999_ms } = latency;
            let numbers = [
                format!("{rate:.0}"),
                format!("{p50_ms:.2}"),
                format!("{p99_ms:.2}"),
                format!("{p999_ms:.2}"),
            ];
            let labels = [label, from, to].map(str::to_owned);
            table.add_row(labels.into_iter().chain(numbers));
        };
        row("push", "all", "", &self.push);
        self.push_by_datacenter.iter().for_each(|(name, latency)| row("push", name, "", latency));
        row("visible", "all", "all", &self.visible);
        self.visible_by_pair.iter().for_each(|pair| row("visible", &pair.from, &pair.to, &pair.latency));
        row("pop", "", "all", &self.pop);
        self.pop_by_datacenter.iter().for_each(|(name, latency)| row("pop", "", name, latency));
        output::write_table(out, &table)
    }
}

impl Printed<'_> {
    fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self { report, cores, commit, .. } = *self;
        let Report { sent, acked, failed, popped, lost, duplicated, redelivered, usage, .. } = report;
        report.write_table(out)?;
        writeln!(out, "\nsent {sent}  acknowledged {acked}  failed {failed}  popped {popped}")?;
        writeln!(out, "lost {lost}  duplicated {duplicated}  redelivered {redelivered}")?;
        if let Some(why) = &report.first_failure {
            writeln!(out, "first failure: {why}")?;
        }
        if let Some(why) = &report.first_pop_failure {
            writeln!(out, "{} pops failed, the first: {why}", report.pops_failed)?;
        }
        if let Some(rate) = report.replicated_rate {
            writeln!(out, "on disk in every store: {rate:.0} messages/s")?;
        }
        write!(out, "{cores} cores, commit {commit}")?;
        for (label, value) in [
            ("seconds of CPU", usage.cpu_seconds),
            ("bytes over the WAN", usage.wan_bytes),
            ("bytes of Raft", usage.raft_bytes),
        ] {
            if let Some(value) = value {
                write!(out, ", {value:.0} {label}")?;
            }
        }
        writeln!(out)
    }
}

fn by_name<S: Serializer>(latencies: &[(String, Latency)], serializer: S) -> Result<S::Ok, S::Error> {
    let entry =
        |(name, latency): &(String, Latency)| serde_json::json!({"datacenter": name, "latency": latency});
    serializer.collect_seq(latencies.iter().map(entry))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::bench::lower_bound::WanDelays;

    fn latency(ms: f64) -> Latency {
        Latency { rate: 10.0, p50_ms: ms, p99_ms: ms * 2.0, p999_ms: ms * 3.0 }
    }

    fn report() -> Report {
        Report {
            push: latency(1.0),
            pop: latency(2.0),
            visible: latency(3.0),
            push_by_datacenter: vec![("nyc".to_owned(), latency(1.0))],
            visible_by_pair: vec![PairLatency {
                from: "nyc".into(),
                to: "sea".into(),
                latency: latency(3.0),
            }],
            sent: 5,
            acked: 4,
            failed: 1,
            popped: 4,
            usage: ClusterUsage { cpu_seconds: Some(1.5), ..ClusterUsage::default() },
            ..Report::default()
        }
    }

    #[test]
    fn json_has_documented_fields() {
        let printed = Printed { report: &report(), cores: 2, commit: "unknown", errors: Vec::new() };
        let latency =
            |ms: f64| serde_json::json!({"rate": 10.0, "p50Ms": ms, "p99Ms": 2.0 * ms, "p999Ms": 3.0 * ms});
        let expected = serde_json::json!({
            "push": latency(1.0), "pop": latency(2.0), "visible": latency(3.0),
            "pushByDatacenter": [{"datacenter": "nyc", "latency": latency(1.0)}], "popByDatacenter": [],
            "visibleByPair": [{"from": "nyc", "to": "sea", "rate": 10.0, "p50Ms": 3.0, "p99Ms": 6.0, "p999Ms": 9.0}],
            "sent": "5", "acked": "4", "failed": "1", "popsFailed": "0", "unanswered": "0", "popped": "4", "lost": "0",
            "duplicated": "0", "redelivered": "0", "cpuSeconds": 1.5, "cores": "2", "commit": "unknown",
        });
        assert_eq!(trunkline_json::report_to_json(&printed), expected);
    }

    #[test]
    fn implausible_results_are_errors() {
        let ms = Duration::from_millis;
        let far = |delay| {
            let links = [("nyc", "sea"), ("sea", "nyc")];
            WanDelays::new(links.map(|(from, to)| (from.to_owned(), to.to_owned(), delay)))
        };
        let with = |change: fn(&mut Report), delay| {
            let mut report = report();
            report.usage.distances = far(delay);
            change(&mut report);
            report.problems()
        };
        assert_eq!(with(|_| {}, ms(1)), Vec::<String>::new());
        for (change, expected) in [
            ((|_| {}) as fn(&mut Report), "lower bound"),
            (|report| report.lost = 1, "lost"),
            (|report| report.duplicated = 1, "more than one ID"),
            (|report| report.sent = 6, "sent"),
            (|report| report.unanswered = 1, "no result"),
            (|report| report.inconsistencies = vec!["odd".to_owned()], "odd"),
        ] {
            // The bound is three one-way delays, so 1.5 ms per hop exceeds the measured 3 ms.
            let delay = if expected == "lower bound" { Duration::from_micros(1_500) } else { ms(0) };
            let problems = with(change, delay);
            assert!(problems.iter().any(|problem| problem.contains(expected)), "{expected}: {problems:?}");
        }
    }
}
