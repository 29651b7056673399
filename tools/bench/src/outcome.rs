//! The measured values of a case, in the form in which they are saved.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use trunkline_cli::Context;
use trunkline_cli::bench::{PayloadSizes, Report, cores, ms};

/// Number of copies of each payload on disk.
pub(crate) const REPLICAS: f64 = 6.0;

/// The outcomes of cases, by case name.
pub(crate) type Outcomes = BTreeMap<String, Outcome>;

/// The results of one case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outcome {
    /// The start time, in RFC 3339.
    pub(crate) date: String,
    /// The commit of the binary that was measured.
    pub(crate) commit: String,
    pub(crate) cores: usize,
    pub(crate) seconds: f64,
    /// The measured values by name, which are compared with the targets.
    pub(crate) values: BTreeMap<String, f64>,
    /// The reason why the case failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

impl Outcome {
    pub(crate) fn new(duration: Duration, context: &Context) -> Self {
        let now = UNIX_EPOCH + Duration::from_millis(context.process.wall_clock_ms());
        Self {
            date: humantime::format_rfc3339_seconds(now).to_string(),
            commit: context.commit.clone(),
            cores: cores(),
            seconds: duration.as_secs_f64(),
            ..Self::default()
        }
    }

    pub(crate) fn record_report(&mut self, report: &Report, sizes: PayloadSizes) {
        self.values.extend(values(report, sizes.mean()).map(|(name, value)| (name, round(value))));
        let mut problems = report.problems();
        if report.replicated_rate.is_none() {
            problems.push("not every store reported that it has all messages on disk".to_owned());
        }
        self.error = (!problems.is_empty()).then(|| problems.join("; "));
    }

    /// Returns the day of the run, such as 2026-12-22.
    pub(crate) fn day(&self) -> &str {
        self.date.split('T').next().unwrap_or_default()
    }

    pub(crate) fn short_commit(&self) -> &str {
        self.commit.get(..12).unwrap_or(&self.commit)
    }

    pub(crate) fn put(&mut self, name: &str, value: f64) {
        self.values.insert(name.to_owned(), round(value));
    }
}

/// Rounds to three decimal places, so that a value is unchanged after it is saved and read again.
pub(crate) fn round(value: f64) -> f64 {
    (value * 1_000.0).round() / 1_000.0
}

/// Derives the named values from a report, omitting those that are not finite.
#[allow(clippy::cast_precision_loss, reason = "informational value")]
fn values(report: &Report, size: usize) -> impl Iterator<Item = (String, f64)> {
    let pairs = || report.visible_by_pair.iter().filter(|pair| pair.latency.rate > 0.0);
    let usage = &report.env.usage;
    let memory = &report.env.memory;
    let (acked, size) = (report.acked as f64, size as f64);
    let speed = &report.env.disk;
    let disk = speed.bytes_per_second;
    let values = [
        ("push_p50_ms", Some(report.push.p50_ms)),
        ("push_p99_ms", Some(report.push.p99_ms)),
        ("pop_p99_ms", Some(report.pop.p99_ms).filter(|_| report.pop.rate > 0.0)),
        ("visible_p50_min_ms", pairs().map(|pair| pair.latency.p50_ms).reduce(f64::min)),
        ("visible_p99_ms", pairs().map(|pair| pair.latency.p99_ms).reduce(f64::max)),
        ("wan_per_payload", usage.wan_bytes.map(|bytes| bytes / (acked * size))),
        ("raft_per_message", usage.raft_bytes.map(|bytes| bytes / acked)),
        ("positions_per_pop", usage.position_bytes.map(|bytes| bytes / report.popped as f64)),
        ("cpu_us_per_message", usage.cpu_seconds.map(|seconds| seconds * 1e6 / acked)),
        ("replicated_rate", report.replicated_rate),
        ("popped_rate", Some(report.popped_rate)),
        ("failed_percent", Some(report.failure_ratio * 100.0)),
        ("memory_mb_per_min", memory.slope().map(|slope| slope / 1e6)),
        ("memory_peak_mb", memory.by_minute().into_iter().reduce(f64::max).map(|bytes| bytes / 1e6)),
        ("resident_bytes", usage.resident_bytes),
        ("sent", Some(report.sent as f64)),
        ("acked", Some(acked)),
        ("failed", Some(report.failed as f64)),
        ("popped", Some(report.popped as f64)),
        ("lost", Some(report.lost as f64)),
        ("duplicated", Some(report.duplicated as f64)),
        ("redelivered", Some(report.redelivered as f64)),
        ("cpu_busy_percent", report.env.cpu.map(|shares| shares.busy)),
        ("cpu_steal_percent", report.env.cpu.map(|shares| shares.steal)),
        ("disk_append_fsync_p50_ms", speed.append_fsync_p50.map(ms)),
        ("disk_six_files_p50_ms", speed.concurrent_p50.map(ms)),
        ("disk_six_files_p99_ms", speed.concurrent_p99.map(ms)),
        ("disk_mb_per_s", disk.map(|bytes| bytes / 1e6)),
        (
            "disk_share_percent",
            report.replicated_rate.zip(disk).map(|(rate, disk)| rate * size * REPLICAS / disk * 100.0),
        ),
    ];
    let measured = values.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    measured.filter(|(_, value)| value.is_finite())
}

#[cfg(test)]
mod tests {
    use trunkline_cli::bench::{ClusterUsage, DiskStats, Latency, PairLatency};

    use super::*;

    fn report() -> Report {
        let latency = |ms| Latency { rate: 10.0, p50_ms: ms, p99_ms: ms * 2.0, p999_ms: ms * 3.0 };
        let pair = PairLatency { from: "nyc".into(), to: "sea".into(), latency: latency(3.0) };
        Report {
            push: latency(1.0),
            visible_by_pair: vec![pair],
            sent: 4,
            acked: 4,
            popped: 4,
            ..Report::default()
        }
    }

    #[test]
    fn incomplete_replication_fails_case() {
        let error = |replicated_rate| {
            let mut outcome = Outcome::default();
            outcome.record_report(&Report { replicated_rate, ..report() }, PayloadSizes::Fixed(5_000));
            outcome.error
        };
        assert_eq!(error(Some(100.0)), None);
        assert!(error(None).is_some_and(|error| error.contains("every store")));
    }

    #[test]
    fn values_follow_from_the_report() {
        let mut report = report();
        report.env.usage = ClusterUsage {
            wan_bytes: Some(84_000.0),
            raft_bytes: Some(64.0),
            position_bytes: Some(40.0),
            ..ClusterUsage::default()
        };
        report.env.disk = DiskStats {
            append_fsync_p50: Some(Duration::from_micros(250)),
            bytes_per_second: Some(12_000_000.0),
            ..DiskStats::default()
        };
        report.replicated_rate = Some(100.0);
        let values: BTreeMap<_, _> = values(&report, 10_000).collect();
        for (name, expected) in [
            ("push_p50_ms", 1.0),
            ("disk_append_fsync_p50_ms", 0.25),
            ("visible_p99_ms", 6.0),
            ("wan_per_payload", 2.1),
            ("raft_per_message", 16.0),
            ("positions_per_pop", 10.0),
            ("disk_share_percent", 50.0),
        ] {
            assert!((values[name] - expected).abs() < 1e-9, "{name}: {}", values[name]);
        }
        assert!(!values.contains_key("cpu_us_per_message"), "the cluster does not report CPU time");
        report.acked = 0;
        assert!(!super::values(&report, 10_000).any(|(name, _)| name == "wan_per_payload"));
    }
}
