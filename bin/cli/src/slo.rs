//! `trunkline slo`: shows the SLOs and error budgets that the running probes have measured.

use serde_json::json;
use trunkline_wire::internal::{GetSlosRequest, ProbeStatus, SloReport, SloVerdict, admin_service};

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

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let response =
        admin::broadcast(context, &args.connection, admin_service::GET_SLOS, &GetSlosRequest {}).await?;
    for ProbeStatus { name, error, report, .. } in &response.probes {
        match (report, args.connection.json) {
            (Some(report), true) => print_json(context, name, report)?,
            (Some(report), false) => print(context, name, report)?,
            (None, true) => {
                output::json(context, &json!({ "kind": "probe", "probe": name, "error": error }))?
            }
            (None, false) => writeln!(context.stdout, "{}\n", output::escape(&format!("{name}: {error}")))?,
        }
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

fn print(context: &mut Context, probe: &str, report: &SloReport) -> Result<(), Failure> {
    let (probe, verdict) = (output::escape(probe), label(report.verdict()).replace('_', " "));
    let [window, burn_window, measured] =
        [report.window_seconds, report.burn_window_seconds, report.measured_seconds].map(output::age);
    writeln!(
        context.stdout,
        "{probe}: {verdict} in the last {window}. Burn rates cover {burn_window}. The probe has run for {measured}."
    )?;
    let headings =
        ["indicator", "objective", "measured", "good", "bad", "p99", "budget left", "burn rate", "verdict"];
    let mut table = output::table(&headings, &[1, 2, 3, 4, 5, 6, 7]);
    for line in &report.indicators {
        table.add_row([
            output::escape(&line.name).into_owned(),
            format!("{:.0}% in {} ms", line.objective * 100.0, line.target_ms),
            line.good_fraction.map_or_else(|| "-".to_owned(), percent),
            line.good.to_string(),
            line.bad.to_string(),
            line.p99_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.0} ms")),
            percent(line.budget_left),
            format!("{:.1}", line.burn_rate),
            label(line.verdict()).replace('_', " "),
        ]);
    }
    output::print(context, &table)?;
    let violated = report.guarantees.iter().filter(|guarantee| guarantee.count > 0);
    let counts: Vec<String> = violated.map(|entry| format!("{} {}", entry.count, entry.violation)).collect();
    let counts = if counts.is_empty() { "none".to_owned() } else { counts.join(", ").replace('_', " ") };
    writeln!(
        context.stdout,
        "Correctness violations in {} messages: {}.",
        report.messages,
        output::escape(&counts)
    )?;
    if report.verdict() == SloVerdict::Violated {
        for incident in report.incidents.iter().take(INCIDENTS_SHOWN) {
            let age = output::age(incident.age_seconds);
            writeln!(context.stdout, "  {age} ago: {}", output::escape(&incident.description))?;
        }
    }
    Ok(writeln!(context.stdout)?)
}

fn print_json(context: &mut Context, probe: &str, report: &SloReport) -> Result<(), Failure> {
    let summary = json!({
        "kind": "probe", "probe": probe, "verdict": label(report.verdict()),
        "measured_seconds": report.measured_seconds, "window_seconds": report.window_seconds,
        "burn_window_seconds": report.burn_window_seconds,
        "messages": report.messages, "messages_overdue": report.messages_overdue,
    });
    let indicators = report.indicators.iter().map(|line| {
        json!({
            "kind": "indicator", "probe": probe, "name": line.name, "verdict": label(line.verdict()),
            "target_ms": line.target_ms, "objective": line.objective, "good_fraction": line.good_fraction,
            "good": line.good, "bad": line.bad, "not_measured": line.not_measured,
            "p50_ms": line.p50_ms, "p99_ms": line.p99_ms, "budget_left": line.budget_left, "burn_rate": line.burn_rate,
        })
    });
    let guarantees = report.guarantees.iter().map(|entry| {
        json!({
            "kind": "guarantee", "probe": probe, "violation": entry.violation, "count": entry.count,
            "verdict": label(entry.verdict()),
        })
    });
    let incidents = report.incidents.iter().map(|incident| {
        json!({
            "kind": "incident", "probe": probe, "age_seconds": incident.age_seconds,
            "description": incident.description, "trace_id": incident.trace_id,
        })
    });
    for line in [summary].into_iter().chain(indicators).chain(guarantees).chain(incidents) {
        output::json(context, &line)?;
    }
    Ok(())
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
