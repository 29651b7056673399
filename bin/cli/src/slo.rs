//! `trunkline slo`: shows the SLOs and error budgets that the running probes have measured.

use std::io::{self, Write};

use trunkline_api::admin_v1::{GetSlosRequest, ProbeStatus, SloReport, SloVerdict, admin_service};
use trunkline_json::to_json;

use crate::admin;
use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, escape, or_dash};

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
    for probe in &response.probes {
        context.out.print_with(|| [to_json(probe)], |out| write_text(probe, out))?;
    }
    let reports = response.probes.iter().filter_map(|probe| probe.report.as_ref());
    match reports.map(SloReport::verdict).max() {
        Some(SloVerdict::Violated) => Err(Failure::AlreadyReported),
        Some(_) => Ok(()),
        None => Err(Failure::Failed(
            "no probe is running; start one as docs/operations/slo.md describes, or measure the SLOs once with `trunkline probe`"
                .to_owned(),
        )),
    }
}

fn write_text(probe: &ProbeStatus, out: &mut dyn Write) -> io::Result<()> {
    let name = escape(&probe.name);
    let Some(report) = &probe.report else { return writeln!(out, "{name}: {}\n", escape(&probe.error)) };
    let verdict = label(report.verdict());
    let [window, burn_window, measured] =
        [report.window_seconds, report.burn_window_seconds, report.measured_seconds].map(output::age);
    writeln!(
        out,
        "{name}: {verdict} in the last {window}. Burn rates cover {burn_window}. The probe has run for {measured}."
    )?;
    let headings =
        ["indicator", "objective", "measured", "good", "bad", "p99", "budget left", "burn rate", "verdict"];
    let mut table = output::table(&headings, &[1, 2, 3, 4, 5, 6, 7]);
    for indicator in &report.indicators {
        table.add_row([
            escape(&indicator.name).into_owned(),
            format!("{:.0}% in {} ms", indicator.objective * 100.0, indicator.target_ms),
            or_dash(indicator.good_fraction.map(percent)),
            indicator.good.to_string(),
            indicator.bad.to_string(),
            or_dash(indicator.p99_ms.map(|ms| format!("{ms:.0} ms"))),
            percent(indicator.budget_left),
            format!("{:.1}", indicator.burn_rate),
            label(indicator.verdict()),
        ]);
    }
    output::write_table(out, &table)?;
    let violated = report.guarantees.iter().filter(|entry| entry.count > 0);
    let counts = Vec::from_iter(violated.map(|entry| format!("{} {}", entry.count, entry.violation)));
    let counts = if counts.is_empty() { "none".to_owned() } else { counts.join(", ").replace('_', " ") };
    writeln!(out, "Correctness violations in {} messages: {}.", report.messages, escape(&counts))?;
    if report.verdict() == SloVerdict::Violated {
        for incident in report.incidents.iter().take(INCIDENTS_SHOWN) {
            writeln!(out, "  {} ago: {}", output::age(incident.age_seconds), escape(&incident.description))?;
        }
    }
    writeln!(out)
}

fn percent(fraction: f64) -> String {
    format!("{:.2}%", fraction * 100.0)
}

fn label(verdict: SloVerdict) -> String {
    let known = if verdict == SloVerdict::Unspecified { SloVerdict::NotMeasured } else { verdict };
    output::words(known.as_str_name(), "SLO_VERDICT_")
}
