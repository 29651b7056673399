//! The results of a probe run, as a human-readable table or as JSON.

use std::fmt;
use std::time::Duration;

use comfy_table::presets::NOTHING;
use comfy_table::{CellAlignment, Table};
use serde::{Serialize, Serializer};
use trunkline_slo::{Incident, Indicator, IndicatorReport, Operation, Report, Verdict};

use crate::coverage::Coverage;
use crate::report::indicator_name;

/// The results of a probe run. `Display` formats them as a table, and `Serialize` as one object with the same facts.
#[derive(Clone, Debug)]
pub struct Summary {
    pub(crate) report: Report,
    pub(crate) datacenters: Vec<String>,
    pub(crate) covered: Option<[Coverage; 3]>,
    /// An error message if topics could not be deleted.
    pub(crate) cleanup_error: Option<String>,
}

#[derive(Debug, Serialize)]
struct JsonSummary<'a> {
    verdict: &'static str,
    seconds: u64,
    indicators: Vec<JsonIndicator<'a>>,
    #[serde(serialize_with = "as_object")]
    violations: Vec<(&'static str, u64)>,
    /// The number of SLOs and guarantees that are violated.
    violated: usize,
    stored: u64,
    rejected: u64,
    unknown: u64,
    /// The number of acknowledged messages that have had no ID for more than a minute.
    overdue: usize,
    /// Omitted if the cluster map is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    covered: Option<&'a [Coverage; 3]>,
    /// The number of 100 MB transfers that arrived intact.
    large_succeeded: u64,
    large_failed: u64,
    /// The most recent incidents, newest first.
    incidents: Vec<JsonIncident<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cleanup_error: Option<&'a str>,
}

fn as_object<S: Serializer>(counts: &[(&'static str, u64)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(counts.iter().copied())
}

#[derive(Debug, Serialize)]
struct JsonIncident<'a> {
    description: &'a str,
    trace: Option<&'a str>,
}

#[derive(Debug, Serialize)]
struct JsonIndicator<'a> {
    indicator: &'static str,
    /// The datacenter in which the operation was called or the message was pushed.
    at: &'a str,
    /// The datacenter in which the message was read.
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<&'a str>,
    verdict: &'static str,
    good: u64,
    bad: u64,
    not_measured: u64,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
    name: String,
    target_ms: u128,
    /// Whether a single bad event has put the measured value below the objective.
    tolerated: bool,
}

impl<'a> From<&'a Incident> for JsonIncident<'a> {
    fn from(incident: &'a Incident) -> Self {
        Self { description: &incident.description, trace: incident.trace.as_deref() }
    }
}

impl Summary {
    /// Returns the overall result of the probe run: the worst verdict among all SLOs and guarantees.
    pub fn verdict(&self) -> Verdict {
        self.report.verdict
    }

    /// Returns the facts from which both the text and the JSON are made.
    fn facts(&self) -> JsonSummary<'_> {
        let Report {
            now,
            verdict,
            indicators: lines,
            violations,
            pushes: messages,
            large,
            incidents,
            overdue,
            ..
        } = &self.report;
        JsonSummary {
            verdict: verdict.as_str(),
            seconds: now.as_secs(),
            indicators: lines.iter().map(|line| self.row(line)).collect(),
            violations: violations.iter().map(|entry| (entry.violation.as_str(), entry.count)).collect(),
            violated: self.report.violated_count(),
            stored: messages.stored,
            rejected: messages.rejected,
            unknown: messages.unknown,
            overdue: *overdue,
            covered: self.covered.as_ref(),
            large_succeeded: large.succeeded,
            large_failed: large.failed,
            incidents: incidents.iter().map(JsonIncident::from).collect(),
            cleanup_error: self.cleanup_error.as_deref(),
        }
    }

    fn row(&self, line: &IndicatorReport) -> JsonIndicator<'_> {
        let (indicator, at, to) = match line.indicator {
            Indicator::Operation { datacenter, operation } => (operation.as_str(), datacenter, None),
            Indicator::Freshness { from, to } => ("freshness", from, Some(to)),
        };
        JsonIndicator {
            indicator,
            at: &self.datacenters[at],
            to: to.map(|to| self.datacenters[to].as_str()),
            verdict: line.verdict.as_str(),
            good: line.count.good,
            bad: line.count.bad,
            not_measured: line.count.missed,
            p50_ms: line.p50.map(ms),
            p99_ms: line.p99.map(ms),
            name: indicator_name(line.indicator, &self.datacenters),
            target_ms: line.indicator.target().as_millis(),
            tolerated: line.count.is_tolerated(),
        }
    }
}

impl Serialize for Summary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.facts().serialize(serializer)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.facts())
    }
}

impl JsonSummary<'_> {
    fn table(&self) -> Table {
        let mut table = Table::new();
        let headings = ["indicator", "target", "good", "bad", "not measured", "p50 ms", "p99 ms", ""];
        table.load_preset(NOTHING).set_header(headings.map(str::to_uppercase));
        for (number, column) in table.column_iter_mut().enumerate() {
            column.set_padding((0, 2));
            if (1..7).contains(&number) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        for line in &self.indicators {
            let time = |latency: Option<f64>| latency.map_or_else(String::new, |ms| format!("{ms:.1}"));
            let verdict = match line.verdict {
                _ if line.tolerated => "tolerated".to_owned(),
                verdict if verdict == Verdict::Violated.as_str() => verdict.to_uppercase(),
                verdict => verdict.replace('_', " "),
            };
            table.add_row([
                line.name.clone(),
                format!("{} ms", line.target_ms),
                line.good.to_string(),
                line.bad.to_string(),
                line.not_measured.to_string(),
                time(line.p50_ms),
                time(line.p99_ms),
                verdict,
            ]);
        }
        table
    }
}

impl fmt::Display for JsonSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in self.table().lines() {
            writeln!(f, "{}", line.trim_end())?;
        }
        let Self { violations, stored, rejected, unknown, overdue, incidents, .. } = self;
        write!(f, "\nCorrectness violations in {stored} messages:")?;
        for ((name, count), comma) in violations.iter().zip(std::iter::once("").chain(std::iter::repeat(",")))
        {
            write!(f, "{comma} {count} {}", name.replace('_', " "))?;
        }
        writeln!(f, ".")?;
        writeln!(f, "Failed pushes: {rejected} rejected, {unknown} with an unknown outcome.")?;
        let (succeeded, failed) = (self.large_succeeded, self.large_failed);
        if succeeded + failed > 0 {
            writeln!(f, "Transfers of 100 MB between datacenters: {succeeded} succeeded, {failed} failed.")?;
        }
        if *overdue > 0 {
            writeln!(f, "{overdue} acknowledged messages have had no ID for more than a minute.")?;
        }
        if self.indicators.iter().all(|line| line.indicator != Operation::ReadOld.as_str()) {
            writeln!(
                f,
                "Reads of old messages were not measured, because that needs a run of more than ten minutes."
            )?;
        }
        match self.covered {
            Some([first, second, third]) => {
                writeln!(f, "Coverage: {first}, {second}, {third}.")?;
            }
            None => writeln!(f, "Coverage is unknown, because no admin address responded.")?,
        }
        if !incidents.is_empty() {
            writeln!(f, "\nRecent incidents, newest first:")?;
        }
        for JsonIncident { description, trace } in incidents {
            write!(f, "  {description}")?;
            match trace {
                Some(trace) => writeln!(f, " (trace {trace})")?,
                None => writeln!(f)?,
            }
        }
        if let Some(cleanup_error) = &self.cleanup_error {
            writeln!(f, "\n{cleanup_error}")?;
        }
        match self.verdict {
            verdict if verdict == Verdict::Met.as_str() => writeln!(f, "\nAll SLOs are met."),
            verdict if verdict == Verdict::Violated.as_str() => {
                writeln!(f, "\nViolated SLOs: {}.", self.violated)
            }
            _ => writeln!(f, "\nSome SLOs could not be measured."),
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} {}", self.covered, self.total, self.component)
    }
}

/// Converts a duration to milliseconds, rounded to one decimal place.
fn ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 10_000.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use trunkline_slo::{CallResult, Event, PayloadCodec, Schedule, SloEvaluator};

    use super::*;

    fn summary(failed: u32) -> Summary {
        let every = Duration::from_secs(1);
        let schedule =
            Schedule { interval: every, datacenters: 1, clients: 1, timed_clients: vec![0], topics: 1 };
        let datacenters = vec!["nyc".to_owned()];
        let mut evaluator =
            SloEvaluator::new(&schedule, PayloadCodec::new(1), datacenters.clone(), vec!["t".to_owned()]);
        for number in 0..12 {
            let failed = (number < failed).then(|| "UNREACHABLE".to_owned());
            let (operation, since) = (Operation::ListTopics, Duration::ZERO);
            let done = CallResult { datacenter: 0, operation, started_at: since, error: failed, trace: 2 };
            evaluator.step(Duration::from_millis(20), Event::CallFinished(done), &mut Vec::new());
        }
        let now = Duration::from_secs(60);
        let report = evaluator.report(now, now);
        let covered = Coverage { component: "stores", covered: 1, total: 2 };
        Summary { report, datacenters, covered: Some([covered; 3]), cleanup_error: None }
    }

    #[test]
    fn text_has_table_and_verdict() {
        let text = summary(0).to_string();
        let line =
            text.lines().find(|line| line.starts_with("list topics at nyc")).expect("the table has this row");
        let words: Vec<&str> = line.split_whitespace().skip(4).collect();
        assert_eq!(words, ["500", "ms", "12", "0", "0", "20.0", "20.0", "met"], "{text}");
        assert!(text.ends_with("\nSome SLOs could not be measured.\n"), "{text}");
        let broken = summary(3).to_string();
        assert!(broken.contains("  list_topics at nyc: UNREACHABLE (trace 0000000000000001"), "{broken}");
        assert!(broken.ends_with("\nViolated SLOs: 1.\n"), "{broken}");
    }

    #[test]
    fn json_is_one_object() {
        let json = serde_json::to_string(&summary(3)).expect("it has string keys only");
        let row = "{\"indicator\":\"list_topics\",\"at\":\"nyc\",\"verdict\":\"violated\",\"good\":9,\"bad\":3,\
                   \"not_measured\":0,\"p50_ms\":20.0,\"p99_ms\":20.0,\"name\":\"list topics at nyc\",\
                   \"target_ms\":500,\"tolerated\":false}";
        assert!(json.starts_with("{\"verdict\":\"violated\",\"seconds\":60,\"indicators\":["), "{json}");
        assert!(json.contains(row) && json.contains("\"lost\":0") && !json.contains('\n'), "{json}");
    }
}
