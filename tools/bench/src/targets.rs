//! The metrics that the suite reports, and the target of each.

use self::Target::{AtLeast, AtMost, Within};
use crate::outcome::{Outcomes, round};

/// Inclusive bounds that a metric must meet.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Target {
    AtMost(f64),
    AtLeast(f64),
    Within(f64, f64),
    /// The metric is informational.
    None,
}

/// Minimum MB/s of a background load, which is five times the foreground load. Without it, a stalled
/// background load would pass the interference targets.
const BACKGROUND_THROUGHPUT: Target = AtLeast(5.0);

impl Target {
    /// Returns by how much `value` misses the target, or `None` if it meets it.
    fn missed_by(self, value: f64) -> Option<f64> {
        let by = match self {
            Self::AtMost(most) => value - most,
            Self::AtLeast(least) => least - value,
            Self::Within(least, most) => (least - value).max(value - most),
            Self::None => return None,
        };
        // NaN misses every target.
        (by > 0.0 || by.is_nan()).then(|| round(by))
    }

    fn format(self) -> String {
        match self {
            Self::AtMost(most) => format!("≤ {most}"),
            Self::AtLeast(least) => format!("≥ {least}"),
            Self::Within(least, most) => format!("{least}–{most}"),
            Self::None => String::new(),
        }
    }
}

/// One line of the table.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Row {
    pub(crate) case: &'static str,
    pub(crate) metric: &'static str,
    pub(crate) unit: &'static str,
    /// `None` if the case failed or did not measure it.
    pub(crate) value: Option<f64>,
    /// The formatted target. Empty if there is none.
    pub(crate) target: String,
    pub(crate) missed_by: Option<f64>,
}

/// How a metric is computed from the outcomes.
enum Source {
    /// A value of the case itself.
    Own(&'static str),
    /// The absolute difference from the same value of another case: (case, value name).
    Difference(&'static str, &'static str),
    /// The ratio to the same value of another case: (case, value name).
    Ratio(&'static str, &'static str),
}

impl Source {
    fn value(&self, outcomes: &Outcomes, case: &str) -> Option<f64> {
        let of = |case: &str, name: &str| outcomes.get(case)?.values.get(name).copied();
        match self {
            Self::Own(name) => of(case, name),
            Self::Difference(other, name) => Some((of(case, name)? - of(other, name)?).abs()),
            Self::Ratio(other, name) => Some(of(case, name)? / of(other, name)?),
        }
    }

    /// Returns the case that this one is compared with.
    fn other(&self) -> Option<&'static str> {
        match self {
            Self::Own(_) => None,
            Self::Difference(other, _) | Self::Ratio(other, _) => Some(other),
        }
    }
}

struct Metric {
    case: &'static str,
    name: &'static str,
    unit: &'static str,
    source: Source,
    target: Target,
}

const fn own(
    case: &'static str,
    name: &'static str,
    unit: &'static str,
    value: &'static str,
    target: Target,
) -> Metric {
    Metric { case, name, unit, source: Source::Own(value), target }
}

const METRICS: &[Metric] = &[
    own("local-real", "push p50", "ms", "push_p50_ms", AtMost(3.0)),
    own("local-real", "push p99", "ms", "push_p99_ms", AtMost(15.0)),
    own("local-real", "raw disk: append and fsync, p50", "ms", "disk_append_fsync_p50_ms", Target::None),
    own(
        "local-real",
        "raw disk: the same with six files at this rate, p50",
        "ms",
        "disk_six_files_p50_ms",
        Target::None,
    ),
    own(
        "local-real",
        "raw disk: the same with six files at this rate, p99",
        "ms",
        "disk_six_files_p99_ms",
        Target::None,
    ),
    own("local-real", "visible p99, slowest pair", "ms", "visible_p99_ms", AtMost(160.0)),
    own("local-real", "pop p99", "ms", "pop_p99_ms", AtMost(10.0)),
    own("local-real", "WAN bytes per payload byte", "", "wan_per_payload", AtMost(2.1)),
    own("local-real", "CPU time per message", "µs", "cpu_us_per_message", Target::None),
    own("local-real", "machine CPU in use", "%", "cpu_busy_percent", Target::None),
    own("local-real", "machine CPU steal time", "%", "cpu_steal_percent", Target::None),
    own("local-150ms", "push p50", "ms", "push_p50_ms", AtMost(3.0)),
    own("local-150ms", "push p99", "ms", "push_p99_ms", AtMost(15.0)),
    Metric {
        case: "local-150ms",
        name: "push p50, difference from `local-none`",
        unit: "ms",
        source: Source::Difference("local-none", "push_p50_ms"),
        target: AtMost(1.0),
    },
    own("local-150ms", "visible p50, fastest pair", "ms", "visible_p50_min_ms", AtLeast(220.0)),
    own("local-150ms", "visible p99, slowest pair", "ms", "visible_p99_ms", AtMost(420.0)),
    own("local-150ms", "pop p99", "ms", "pop_p99_ms", AtMost(10.0)),
    own("local-none", "push p50", "ms", "push_p50_ms", AtMost(3.0)),
    own("local-none", "push p99", "ms", "push_p99_ms", AtMost(15.0)),
    own("light", "push p50", "ms", "push_p50_ms", Target::None),
    own("light", "push p99", "ms", "push_p99_ms", Target::None),
    own("light", "visible p99, slowest pair", "ms", "visible_p99_ms", Target::None),
    own("light", "pop p99", "ms", "pop_p99_ms", Target::None),
    own("light", "CPU time per message", "µs", "cpu_us_per_message", Target::None),
    own("light-unpopped", "CPU time per message", "µs", "cpu_us_per_message", Target::None),
    own("ordered-150ms", "push p50", "ms", "push_p50_ms", Within(295.0, 380.0)),
    own("ordered-150ms", "push p99", "ms", "push_p99_ms", AtMost(420.0)),
    own("unthrottled", "messages stored on all six replicas", "/s", "replicated_rate", AtLeast(4_000.0)),
    own("unthrottled", "raw disk: write throughput", "MB/s", "disk_mb_per_s", Target::None),
    own(
        "unthrottled",
        "share of that throughput used by the six replicas",
        "%",
        "disk_share_percent",
        Target::None,
    ),
    own("unthrottled", "CPU time per message", "µs", "cpu_us_per_message", Target::None),
    own("unthrottled-popped", "messages popped", "/s", "popped_rate", Target::None),
    own(
        "subscriptions",
        "Raft bytes for positions per message popped",
        "",
        "positions_per_pop",
        Target::None,
    ),
    own("relay", "WAN bytes per payload byte", "", "wan_per_payload", AtMost(2.1)),
    own("raft-one-topic", "Raft bytes per message", "", "raft_per_message", AtMost(4.0)),
    own("raft-5000-topics", "Raft bytes per message", "", "raft_per_message", AtMost(16.0)),
    own("raft-1mib", "Raft bytes per message", "", "raft_per_message", Target::None),
    Metric {
        case: "raft-1mib",
        name: "the same, relative to `raft-1kb`",
        unit: "×",
        source: Source::Ratio("raft-1kb", "raft_per_message"),
        target: AtMost(1.1),
    },
    own("idle", "CPU, as a share of one core", "%", "cpu_percent", AtMost(10.0)),
    own("idle", "memory", "MB", "resident_mb", AtMost(600.0)),
    own("start", "payload in each store", "GB", "filled_gb", AtLeast(2.0)),
    own("start", "time until ready, after a clean stop", "s", "ready_s", AtMost(10.0)),
    own("start", "time until ready, after kill -9", "s", "ready_after_kill_s", AtMost(10.0)),
    own("start", "disk bytes per payload byte, in each store", "", "disk_per_payload", Target::None),
    own("replay", "visible p99, relative to no replays", "×", "visible_p99_slowdown", AtMost(1.5)),
    own("replay", "pop p99, relative to no replays", "×", "pop_p99_slowdown", AtMost(1.5)),
    own("replay", "replay throughput", "MB/s", "replayed_mb_per_s", BACKGROUND_THROUGHPUT),
    own("filter", "messages delivered without a filter", "/s", "unfiltered_rate", Target::None),
    own("filter", "messages scanned with the filter", "/s", "scanned_rate", Target::None),
    own("filter", "scanned, relative to delivered", "×", "scan_speedup", AtLeast(5.0)),
    own("large", "push p99, relative to no large payloads", "×", "push_p99_slowdown", AtMost(2.0)),
    own("large", "visible p99, relative to no large payloads", "×", "visible_p99_slowdown", Target::None),
    own("large", "large payloads stored in all datacenters", "MB/s", "large_mb_per_s", BACKGROUND_THROUGHPUT),
    own("full-real", "push p99", "ms", "push_p99_ms", AtMost(25.0)),
    own("full-real", "pop p99", "ms", "pop_p99_ms", AtMost(20.0)),
    own("full-real", "visible p99, slowest pair", "ms", "visible_p99_ms", AtMost(450.0)),
    own("full-real", "messages popped", "/s", "popped_rate", AtLeast(7_000.0)),
    own("full-real", "redeliveries", "", "redelivered", AtMost(0.0)),
    own("full-real", "peak memory", "MB", "memory_peak_mb", Target::None),
    own("full-real", "memory growth", "MB/min", "memory_mb_per_min", Target::None),
    own("full-real", "CPU time per message", "µs", "cpu_us_per_message", Target::None),
    own("full-real", "machine CPU in use", "%", "cpu_busy_percent", Target::None),
    own("full-real", "machine CPU steal time", "%", "cpu_steal_percent", Target::None),
    own("full-150ms", "push p99", "ms", "push_p99_ms", AtMost(25.0)),
    own("full-150ms", "pop p99", "ms", "pop_p99_ms", AtMost(20.0)),
    own("full-150ms", "visible p99, slowest pair", "ms", "visible_p99_ms", AtMost(450.0)),
    own("full-150ms", "messages popped", "/s", "popped_rate", AtLeast(7_000.0)),
    own("full-150ms", "redeliveries", "", "redelivered", AtMost(0.0)),
    own("full-150ms", "memory growth", "MB/min", "memory_mb_per_min", Target::None),
    own("full-outage", "push p99", "ms", "push_p99_ms", AtMost(500.0)),
    own("full-outage", "pop p99", "ms", "pop_p99_ms", AtMost(500.0)),
    own(
        "full-outage",
        "visible p99 in the other two datacenters",
        "ms",
        "visible_in_the_others_p99_ms",
        AtMost(1_000.0),
    ),
    own("full-outage", "messages popped", "/s", "popped_rate", AtLeast(7_000.0)),
    own("full-outage", "redeliveries", "", "redelivered", Target::None),
    own("full-outage", "failed calls", "%", "failed_percent", AtMost(1.0)),
    own("full-unpopped", "CPU time per message", "µs", "cpu_us_per_message", Target::None),
];

/// Returns the rows of all cases that were run, in list order. A comparison is omitted if its other case was
/// not run.
pub(crate) fn rows(outcomes: &Outcomes) -> Vec<Row> {
    let was_run = |metric: &&Metric| {
        let cases = [Some(metric.case), metric.source.other()];
        cases.into_iter().flatten().all(|case| outcomes.contains_key(case))
    };
    let row = |metric: &Metric| {
        let value = metric.source.value(outcomes, metric.case).map(round);
        Row {
            case: metric.case,
            metric: metric.name,
            unit: metric.unit,
            value,
            target: metric.target.format(),
            missed_by: value.and_then(|value| metric.target.missed_by(value)),
        }
    };
    METRICS.iter().filter(was_run).map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cases::all;
    use crate::outcome::Outcome;

    fn outcomes(cases: &[(&str, &[(&str, f64)])]) -> Outcomes {
        let outcome = |values: &[(&str, f64)]| Outcome {
            values: values.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect(),
            ..Outcome::default()
        };
        cases.iter().map(|(case, values)| ((*case).to_owned(), outcome(values))).collect()
    }

    #[test]
    fn missed_by_is_distance_from_target() {
        for (target, value, missed_by) in [
            (AtMost(3.0), 3.0, None),
            (AtMost(3.0), 3.5, Some(0.5)),
            (AtLeast(4_000.0), 4_000.0, None),
            (AtLeast(4_000.0), 3_900.0, Some(100.0)),
            (Within(295.0, 380.0), 300.0, None),
            (Within(295.0, 380.0), 290.0, Some(5.0)),
            (Within(295.0, 380.0), 390.0, Some(10.0)),
            (Target::None, 1e9, None),
        ] {
            assert_eq!(target.missed_by(value), missed_by, "{target:?} of {value}");
        }
        assert!(AtMost(3.0).missed_by(f64::NAN).is_some());
    }

    #[test]
    fn comparisons_need_both_cases() {
        let metric = "push p50, difference from `local-none`";
        let find = |rows: &[Row]| rows.iter().find(|row| row.metric == metric).cloned();
        let far = ("local-150ms", &[("push_p50_ms", 4.0)][..]);
        assert_eq!(find(&rows(&outcomes(&[far]))), None);
        let row = find(&rows(&outcomes(&[far, ("local-none", &[("push_p50_ms", 5.5)])]))).expect("both");
        assert_eq!((row.value, row.missed_by), (Some(1.5), Some(0.5)));
        let ratio = rows(&outcomes(&[
            ("raft-1mib", &[("raft_per_message", 12.0)]),
            ("raft-1kb", &[("raft_per_message", 10.0)]),
        ]));
        assert_eq!((ratio.len(), ratio[1].value, ratio[1].missed_by), (2, Some(1.2), Some(0.1)));
    }

    #[test]
    fn missing_value_has_no_verdict() {
        let rows = rows(&outcomes(&[("idle", &[("cpu_percent", 12.0)])]));
        assert_eq!(rows.len(), 2);
        assert_eq!((rows[0].value, rows[0].missed_by), (Some(12.0), Some(2.0)));
        assert_eq!((rows[1].value, rows[1].missed_by), (None, None));
    }

    #[test]
    fn metrics_and_cases_match() {
        for metric in METRICS {
            let cases = [Some(metric.case), metric.source.other()];
            for name in cases.into_iter().flatten() {
                assert!(all().any(|case| case.name == name), "{name}");
            }
        }
        for case in all() {
            let is_reported =
                |metric: &Metric| metric.case == case.name || metric.source.other() == Some(case.name);
            assert!(METRICS.iter().any(is_reported), "{}", case.name);
        }
    }
}
