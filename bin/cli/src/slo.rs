//! `trunkline slo`: shows the SLOs and error budgets that the running probes have measured.

use std::io::{self, Write};

use serde::Serialize;
use trunkline_wire::internal::{
    GetSlosRequest, ProbeStatus, SloIndicator, SloReport, SloVerdict, admin_service,
};

use crate::admin;
use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::Failure;
use crate::output;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline slo
  trunkline slo --json | jq 'select(.verdict == \"violated\")'

The verdict \"tolerated\" means that a single bad event has put the measured value below the objective. At a burn rate of 1, the error budget lasts exactly 28 days.

Exit codes: 0 if no SLO is violated, 1 if one is or if no probe responds.";

/// The number of incidents that are printed for a probe that has measured a violation.
const INCIDENTS_SHOWN: usize = 5;

/// The arguments of `trunkline slo`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    connection: AdminConnection,
}

/// One line of the JSON output about a probe.
#[derive(Debug, Serialize)]
struct Line<'a> {
    probe: &'a str,
    #[serde(flatten)]
    part: Part<'a>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Part<'a> {
    /// The first line of a probe that has responded.
    Probe(Summary),
    /// The only line of a probe that has not.
    #[serde(rename = "probe")]
    Failed {
        error: &'a str,
    },
    Indicator(Indicator<'a>),
    Guarantee {
        violation: &'a str,
        count: u64,
        verdict: &'static str,
    },
    Incident {
        age_seconds: u64,
        description: &'a str,
        trace_id: &'a str,
    },
}

#[derive(Debug, Serialize)]
struct Summary {
    verdict: &'static str,
    measured_seconds: u64,
    window_seconds: u64,
    burn_window_seconds: u64,
    messages: u64,
    messages_overdue: u64,
}

#[derive(Debug, Serialize)]
struct Indicator<'a> {
    name: &'a str,
    verdict: &'static str,
    target_ms: u64,
    objective: f64,
    good_fraction: Option<f64>,
    good: u64,
    bad: u64,
    not_measured: u64,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
    budget_left: f64,
    burn_rate: f64,
}

impl<'a> Indicator<'a> {
    fn new(line: &'a SloIndicator) -> Self {
        Self {
            name: &line.name,
            verdict: label(line.verdict()),
            target_ms: line.target_ms,
            objective: line.objective,
            good_fraction: line.good_fraction,
            good: line.good,
            bad: line.bad,
            not_measured: line.not_measured,
            p50_ms: line.p50_ms,
            p99_ms: line.p99_ms,
            budget_left: line.budget_left,
            burn_rate: line.burn_rate,
        }
    }

    fn cells(&self) -> [String; 9] {
        [
            output::escape(self.name).into_owned(),
            format!("{:.0}% in {} ms", self.objective * 100.0, self.target_ms),
            self.good_fraction.map_or_else(|| "-".to_owned(), percent),
            self.good.to_string(),
            self.bad.to_string(),
            self.p99_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.0} ms")),
            percent(self.budget_left),
            format!("{:.1}", self.burn_rate),
            self.verdict.replace('_', " "),
        ]
    }
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let response =
        admin::broadcast(context, &args.connection, admin_service::GET_SLOS, &GetSlosRequest {}).await?;
    for ProbeStatus { name, error, report, .. } in &response.probes {
        let found = report.as_ref().map_or_else(|| vec![Part::Failed { error }], parts);
        let lines: Vec<_> = found.into_iter().map(|part| Line { probe: name, part }).collect();
        context.out.print_all(&lines, write_text)?;
    }
    let reports = response.probes.iter().filter_map(|probe| probe.report.as_ref());
    match reports.map(SloReport::verdict).max() {
        Some(SloVerdict::Violated) => Err(Failure::AlreadyReported),
        Some(_) => Ok(()),
        None => Err(Failure::Failed(
            "no probe is running; start one with `trunkline serve probe`, or in `trunkline dev` with `trunkline start \
             nyc-probe`. `trunkline probe` measures the SLOs once"
                .to_owned(),
        )),
    }
}

fn parts(report: &SloReport) -> Vec<Part<'_>> {
    let summary = Part::Probe(Summary {
        verdict: label(report.verdict()),
        measured_seconds: report.measured_seconds,
        window_seconds: report.window_seconds,
        burn_window_seconds: report.burn_window_seconds,
        messages: report.messages,
        messages_overdue: report.messages_overdue,
    });
    let indicators = report.indicators.iter().map(Indicator::new).map(Part::Indicator);
    let guarantees = report.guarantees.iter().map(|entry| Part::Guarantee {
        violation: &entry.violation,
        count: entry.count,
        verdict: label(entry.verdict()),
    });
    let incidents = report.incidents.iter().map(|incident| Part::Incident {
        age_seconds: incident.age_seconds,
        description: &incident.description,
        trace_id: &incident.trace_id,
    });
    [summary].into_iter().chain(indicators).chain(guarantees).chain(incidents).collect()
}

/// Writes the lines of one probe.
fn write_text(lines: &[Line<'_>], out: &mut dyn Write) -> io::Result<()> {
    let headings =
        ["indicator", "objective", "measured", "good", "bad", "p99", "budget left", "burn rate", "verdict"];
    let mut table = output::table(&headings, &[1, 2, 3, 4, 5, 6, 7]);
    let (mut first, mut violations, mut incidents) = (None, Vec::new(), Vec::new());
    for Line { probe, part } in lines {
        match part {
            Part::Probe(summary) => first = Some((output::escape(probe), summary)),
            Part::Failed { error } => writeln!(out, "{}\n", output::escape(&format!("{probe}: {error}")))?,
            Part::Indicator(indicator) => {
                table.add_row(indicator.cells());
            }
            Part::Guarantee { count: 0, .. } => {}
            Part::Guarantee { violation, count, .. } => violations.push(format!("{count} {violation}")),
            Part::Incident { age_seconds, description, .. } => {
                incidents.push(format!(
                    "  {} ago: {}",
                    output::age(*age_seconds),
                    output::escape(description)
                ));
            }
        }
    }
    let Some((probe, summary)) = first else { return Ok(()) };
    let verdict = summary.verdict.replace('_', " ");
    let [window, burn_window, measured] =
        [summary.window_seconds, summary.burn_window_seconds, summary.measured_seconds].map(output::age);
    writeln!(
        out,
        "{probe}: {verdict} in the last {window}. Burn rates cover {burn_window}. The probe has run for {measured}."
    )?;
    output::write_table(out, &table)?;
    let counts =
        if violations.is_empty() { "none".to_owned() } else { violations.join(", ").replace('_', " ") };
    writeln!(out, "Correctness violations in {} messages: {}.", summary.messages, output::escape(&counts))?;
    if summary.verdict == label(SloVerdict::Violated) {
        incidents.iter().take(INCIDENTS_SHOWN).try_for_each(|incident| writeln!(out, "{incident}"))?;
    }
    writeln!(out)
}

fn percent(fraction: f64) -> String {
    format!("{:.2}%", fraction * 100.0)
}

fn label(verdict: SloVerdict) -> &'static str {
    match verdict {
        SloVerdict::Met => "met",
        SloVerdict::Tolerated => "tolerated",
        SloVerdict::NotMeasured | SloVerdict::Unspecified => "not_measured",
        SloVerdict::Violated => "violated",
    }
}
