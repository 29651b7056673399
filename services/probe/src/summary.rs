//! The results of a probe run, as a human-readable table or as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use comfy_table::presets::NOTHING;
use comfy_table::{CellAlignment, Table};
use serde::Serialize;
use trunkline_slo::{Incident, Indicator, Line, Operation, Report, Verdict};

use crate::coverage::Covered;
use crate::page::name;

/// The results of a probe run. `Display` formats them as a table.
#[derive(Clone, Debug)]
pub struct Summary {
    pub(crate) report: Report,
    pub(crate) datacenters: Vec<String>,
    pub(crate) covered: Option<[Covered; 3]>,
    /// An error message if topics could not be deleted.
    pub(crate) left: Option<String>,
}

#[derive(Debug, Serialize)]
struct Object<'a> {
    verdict: &'static str,
    seconds: u64,
    indicators: Vec<Row<'a>>,
    violations: BTreeMap<&'static str, u64>,
    stored: u64,
    refused: u64,
    unknown: u64,
    /// Omitted if the cluster map is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    covered: Option<&'a [Covered; 3]>,
    /// The number of 100 MB transfers that arrived intact.
    large_whole: u64,
    large_failed: u64,
    /// The most recent incidents, newest first.
    incidents: Vec<Happened<'a>>,
}

#[derive(Debug, Serialize)]
struct Happened<'a> {
    what: &'a str,
    trace: Option<&'a str>,
}

#[derive(Debug, Serialize)]
struct Row<'a> {
    what: &'static str,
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
}

impl<'a> From<&'a Incident> for Happened<'a> {
    fn from(incident: &'a Incident) -> Self {
        Self { what: &incident.what, trace: incident.trace.as_deref() }
    }
}

impl Summary {
    /// Returns the worst verdict of the run.
    pub fn verdict(&self) -> Verdict {
        self.report.verdict
    }

    /// Returns the results as a JSON object on one line.
    pub fn json(&self) -> String {
        let Report { now, verdict, lines, wrongs, messages, large, incidents, .. } = &self.report;

        let object = Object {
            verdict: verdict.as_str(),
            seconds: now.as_secs(),
            indicators: lines.iter().map(|line| self.row(line)).collect(),
            violations: wrongs.iter().map(|wrong| (wrong.violation.as_str(), wrong.times)).collect(),
            stored: messages.stored,
            refused: messages.refused,
            unknown: messages.unknown,
            covered: self.covered.as_ref(),
            large_whole: large.whole,
            large_failed: large.failed,
            incidents: incidents.iter().map(Happened::from).collect(),
        };
        serde_json::to_string(&object).expect("it has string keys only")
    }

    fn row(&self, line: &Line) -> Row<'_> {
        let (what, at, to) = match line.indicator {
            Indicator::Operation { datacenter, operation } => (operation.as_str(), datacenter, None),
            Indicator::Fresh { from, to } => ("fresh", from, Some(to)),
        };
        Row {
            what,
            at: &self.datacenters[at],
            to: to.map(|to| self.datacenters[to].as_str()),
            verdict: line.verdict.as_str(),
            good: line.count.good,
            bad: line.count.bad,
            not_measured: line.count.missed,
            p50_ms: line.p50.map(ms),
            p99_ms: line.p99.map(ms),
        }
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        let headings = ["what", "within", "good", "bad", "not measured", "p50 ms", "p99 ms", ""];
        table.load_preset(NOTHING).set_header(headings.map(str::to_uppercase));
        for (number, column) in table.column_iter_mut().enumerate() {
            column.set_padding((0, 2));
            if (1..7).contains(&number) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        for line in &self.report.lines {
            let time =
                |took: Option<Duration>| took.map_or_else(String::new, |took| format!("{:.1}", ms(took)));
            table.add_row([
                name(line.indicator, &self.datacenters),
                format!("{} ms", line.indicator.within().as_millis()),
                line.count.good.to_string(),
                line.count.bad.to_string(),
                line.count.missed.to_string(),
                time(line.p50),
                time(line.p99),
                says(line.verdict).to_owned(),
            ]);
        }
        table
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in self.table().lines() {
            writeln!(f, "{}", line.trim_end())?;
        }
        let Report { wrongs, messages, large, incidents, overdue, .. } = &self.report;
        write!(f, "\nOf {} messages", messages.stored)?;
        for (wrong, comma) in wrongs.iter().zip(std::iter::once("").chain(std::iter::repeat(","))) {
            write!(f, "{comma} {} {}", wrong.times, wrong.violation.as_str().replace('_', " "))?;
        }
        writeln!(f, ".")?;
        let (refused, unknown) = (messages.refused, messages.unknown);
        writeln!(f, "{refused} more pushes were refused, {unknown} may have been stored.")?;
        if large.verdict().is_some() {
            let (whole, failed) = (large.whole, large.failed);
            writeln!(
                f,
                "{whole} messages of 100 MB got whole from one datacenter to another, {failed} did not."
            )?;
        }
        if *overdue > 0 {
            writeln!(f, "{overdue} acknowledged messages wait for their ID for more than a minute.")?;
        }
        let is_old = |line: &Line| {
            matches!(line.indicator, Indicator::Operation { operation: Operation::ReadOld, .. })
        };
        if !self.report.lines.iter().any(is_old) {
            writeln!(
                f,
                "No message became old enough to be read from disk: that takes more than ten minutes."
            )?;
        }
        match &self.covered {
            Some([first, second, third]) => {
                writeln!(f, "The messages went through {first}, {second}, {third}.")?;
            }
            None => writeln!(f, "What they went through is not known: no admin listener has answered.")?,
        }
        if !incidents.is_empty() {
            writeln!(f, "\nThe last things that went wrong, the newest first:")?;
        }
        for Incident { what, trace, .. } in incidents {
            write!(f, "  {what}")?;
            match trace {
                Some(trace) => writeln!(f, " (trace {trace})")?,
                None => writeln!(f)?,
            }
        }
        if let Some(left) = &self.left {
            writeln!(f, "\n{left}")?;
        }
        match self.verdict() {
            Verdict::Kept => writeln!(f, "\nEvery promise is kept."),
            Verdict::NotMeasured => writeln!(f, "\nNot everything could be measured."),
            Verdict::Broken => writeln!(f, "\nBroken promises: {}.", self.report.broken()),
        }
    }
}

impl fmt::Display for Covered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} {}", self.covered, self.of, self.what)
    }
}

fn says(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Kept => "kept",
        Verdict::NotMeasured => "not measured",
        Verdict::Broken => "BROKEN",
    }
}

/// Converts a duration to milliseconds, rounded to one decimal place.
fn ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 10_000.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use trunkline_slo::{Done, Event, Judge, Marks, Schedule};

    use super::*;

    fn summary(failed: u32) -> Summary {
        let every = Duration::from_secs(1);
        let schedule = Schedule { every, datacenters: 1, places: 1, timed: vec![0], topics: 1 };
        let datacenters = vec!["nyc".to_owned()];
        let mut judge = Judge::new(&schedule, Marks::new(1), datacenters.clone(), vec!["t".to_owned()]);
        for number in 0..12 {
            let failed = (number < failed).then(|| "UNREACHABLE".to_owned());
            let (operation, since) = (Operation::ListTopics, Duration::ZERO);
            let done = Done { datacenter: 0, operation, since, failed, trace: 2 };
            judge.step(Duration::from_millis(20), Event::Done(done), &mut Vec::new());
        }
        let now = Duration::from_secs(60);
        let report = judge.report(now, now);
        let covered = Covered { what: "stores", covered: 1, of: 2 };
        Summary { report, datacenters, covered: Some([covered; 3]), left: None }
    }

    #[test]
    fn people_get_a_table_and_a_sentence() {
        let text = summary(0).to_string();
        let line = text.lines().find(|line| line.starts_with("list topics at nyc")).expect("a line of it");
        let words: Vec<&str> = line.split_whitespace().skip(4).collect();
        assert_eq!(words, ["500", "ms", "12", "0", "0", "20.1", "20.1", "kept"], "{text}");
        assert!(text.ends_with("\nNot everything could be measured.\n"), "{text}");
        let broken = summary(3).to_string();
        assert!(broken.contains("  list_topics at nyc: UNREACHABLE (trace 0000000000000001"), "{broken}");
        assert!(broken.ends_with("\nBroken promises: 1.\n"), "{broken}");
    }

    #[test]
    fn programs_get_one_object() {
        let json = summary(3).json();
        let row = "{\"what\":\"list_topics\",\"at\":\"nyc\",\"verdict\":\"broken\",\"good\":9,\"bad\":3,\
                   \"not_measured\":0,\"p50_ms\":20.1,\"p99_ms\":20.1}";
        assert!(json.starts_with("{\"verdict\":\"broken\",\"seconds\":60,\"indicators\":["), "{json}");
        assert!(json.contains(row) && json.contains("\"lost\":0") && !json.contains('\n'), "{json}");
    }
}
