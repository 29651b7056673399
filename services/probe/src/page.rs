//! The probe's status page, which is plain HTML that refreshes itself.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::time::Duration;

use trunkline_slo::{Indicator, IndicatorReport, LargeTransferCounts, Operation, Report, Verdict};

use crate::coverage::Coverage;
use crate::recorder::Recorder;

/// The window for the verdicts on the page. Error budgets cover 28 days, or the time since the probe started.
pub(crate) const WINDOW: Duration = Duration::from_secs(300);

const HEAD: &str = "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
<meta http-equiv=\"refresh\" content=\"5\"><meta name=\"viewport\" content=\"width=device-width\"><title>Trunkline</title>\
<style>\
body{font:15px/1.5 system-ui,sans-serif;margin:2em auto;max-width:70em;padding:0 1em;color:#222;background:#fff}\
h1{font-size:1.4em;padding:.5em .7em;border-radius:.3em}h2{font-size:1.1em;margin:1.8em 0 .4em}\
table{border-collapse:collapse}th,td{padding:.25em .8em;text-align:right;border-bottom:1px solid #ddd}\
th:first-child,td:first-child{text-align:left}th{font-weight:600}\
.met{background:#d9f2dc}.violated{background:#f9c9c4}.not_measured{background:#e8e8e8}\
li{margin:.2em 0}small{color:#666}\
</style></head><body>";

/// The data that the page shows for a running probe.
#[derive(Clone, Debug)]
pub(crate) struct PageData {
    pub(crate) recorder: Recorder,
    pub(crate) covered: Option<[Coverage; 3]>,
}

/// Renders the page for the probe called `name`. `data` is `None` until the probe has started measuring.
pub(crate) fn html(name: &str, data: Option<&PageData>) -> String {
    let mut page = HEAD.to_owned();
    let name = Escaped(name);
    // Writing to a `String` cannot fail.
    let _ = match data {
        None => write!(page, "<h1 class=\"not_measured\">{name} has not started measuring</h1>"),
        Some(data) => {
            let report = data.recorder.report(WINDOW);
            body(&mut page, &name, &report, data.recorder.datacenters(), data.covered.as_ref())
        }
    };
    page.push_str("</body></html>\n");
    page
}

fn body(
    page: &mut String,
    name: &Escaped<'_>,
    report: &Report,
    datacenters: &[String],
    covered: Option<&[Coverage; 3]>,
) -> fmt::Result {
    let headline = match report.verdict {
        Verdict::Met => "all SLOs are met",
        Verdict::NotMeasured => "some SLOs could not be measured",
        Verdict::Violated => "an SLO is violated",
    };
    write!(page, "<h1 class=\"{}\">{name}: {headline}</h1>", report.verdict.as_str())?;
    write!(
        page,
        "<p>The probe has run for {}. Colors show the last five minutes: <span class=\"met\">met</span>, \
         <span class=\"violated\">violated</span> or <span class=\"not_measured\">too few measurements</span>. \
         Latencies cover up to an hour, and one slow event does not violate an SLO.</p>",
        format_duration(report.now)
    )?;
    freshness_table(page, report, datacenters)?;
    operations_table(page, report, datacenters)?;
    violations_table(page, report)?;
    budgets_table(page, report, datacenters)?;
    if let Some(covered) = covered {
        write!(page, "<p><small>Coverage:")?;
        for (Coverage { component, covered, total }, comma) in covered.iter().zip(["", ",", ","]) {
            write!(page, "{comma} {covered} of {total} {component}")?;
        }
        write!(page, ".</small></p>")?;
    }
    if !report.incidents.is_empty() {
        write!(page, "<h2>Recent incidents</h2><ul>")?;
        for incident in &report.incidents {
            let since = format_duration(report.now.saturating_sub(incident.at));
            write!(page, "<li>{} <small>{since} ago", Escaped(&incident.description))?;
            if let Some(trace) = &incident.trace {
                write!(page, ", trace {trace}")?;
            }
            write!(page, "</small></li>")?;
        }
        write!(page, "</ul>")?;
    }
    write!(page, "<p><small><a href=\"/metrics\">/metrics</a></small></p>")
}

fn freshness_table(page: &mut String, report: &Report, datacenters: &[String]) -> fmt::Result {
    let from = |line: &IndicatorReport| match line.indicator {
        Indicator::Freshness { from, .. } => Some(from),
        Indicator::Operation { .. } => None,
    };
    let all: BTreeSet<usize> = report.indicators.iter().filter_map(from).collect();
    write!(page, "<h2>Time until a message is readable, p99 (objective: 1 s)</h2>")?;
    write!(page, "<table><tr><th>pushed in ↓, read in →</th>")?;
    all.iter().try_for_each(|&to| write!(page, "<th>{}</th>", Escaped(&datacenters[to])))?;
    for &from in &all {
        write!(page, "</tr><tr><td>{}</td>", Escaped(&datacenters[from]))?;
        all.iter().try_for_each(|&to| cell(page, report, Indicator::Freshness { from, to }))?;
    }
    write!(page, "</tr></table>")
}

fn operations_table(page: &mut String, report: &Report, datacenters: &[String]) -> fmt::Result {
    let timed = |line: &IndicatorReport| match line.indicator {
        Indicator::Operation { datacenter, operation } => Some((datacenter, operation)),
        Indicator::Freshness { .. } => None,
    };
    let timed = report.indicators.iter().filter_map(timed);
    let (places, operations): (BTreeSet<usize>, BTreeSet<Operation>) = timed.unzip();
    write!(page, "<h2>Latency of operations, p99 (objective: 500 ms)</h2>")?;
    write!(page, "<table><tr><th>operation</th>")?;
    places.iter().try_for_each(|&place| write!(page, "<th>{}</th>", Escaped(&datacenters[place])))?;
    for operation in operations {
        write!(page, "</tr><tr><td>{}</td>", operation.as_str().replace('_', " "))?;
        let indicator = |datacenter| Indicator::Operation { datacenter, operation };
        places.iter().try_for_each(|&place| cell(page, report, indicator(place)))?;
    }
    write!(page, "</tr></table>")
}

fn violations_table(page: &mut String, report: &Report) -> fmt::Result {
    let messages = report.pushes;
    write!(page, "<h2>Correctness violations in {} messages</h2><table><tr><th></th>", messages.stored)?;
    for entry in &report.violations {
        write!(page, "<th>{}</th>", entry.violation.as_str().replace('_', " "))?;
    }
    write!(page, "</tr><tr><td>count</td>")?;
    for entry in &report.violations {
        write!(page, "<td class=\"{}\">{}</td>", entry.verdict.as_str(), entry.count)?;
    }
    write!(page, "</tr></table><p><small>Failed pushes: {} rejected, ", messages.rejected)?;
    write!(page, "{} with an unknown outcome. ", messages.unknown)?;
    write!(
        page,
        "{} acknowledged messages have had no ID for more than a minute.</small></p>",
        report.overdue
    )?;
    if let Some(verdict) = report.large.verdict() {
        let LargeTransferCounts { succeeded, failed, .. } = report.large;
        write!(page, "<p>Transfers of 100 MB between datacenters: ")?;
        write!(
            page,
            "<span class=\"{}\">{succeeded} succeeded, {failed} failed</span>.</p>",
            verdict.as_str()
        )?;
    }
    Ok(())
}

/// Writes the table of error budgets. Indicators with a full budget share one row.
fn budgets_table(page: &mut String, report: &Report, datacenters: &[String]) -> fmt::Result {
    write!(page, "<h2>Error budgets (28 days)</h2><table>")?;
    write!(page, "<tr><th></th><th>remaining</th><th>burn rate, last hour</th></tr>")?;
    let mut spent: Vec<&IndicatorReport> =
        report.indicators.iter().filter(|line| line.budget_left < 1.0).collect();
    spent.sort_by(|a, b| a.budget_left.total_cmp(&b.budget_left));
    for line in &spent {
        let name = indicator_name(line.indicator, datacenters);
        write!(page, "<tr><td>{}</td><td>{:.2} %</td>", Escaped(&name), line.budget_left * 100.0)?;
        match line.alert {
            Some(alert) => write!(
                page,
                "<td class=\"violated\">{:.1} × (alert on the {} window)</td></tr>",
                line.burn_rate,
                format_duration(alert.long)
            )?,
            None => write!(page, "<td>{:.1} ×</td></tr>", line.burn_rate)?,
        }
    }
    let unspent = report.indicators.len() - spent.len();
    let others = if spent.is_empty() { "all" } else { "all others" };
    write!(page, "<tr><td>{others} ({unspent})</td><td>100 %</td><td></td></tr></table>")
}

/// Returns the display name of an indicator.
pub(crate) fn indicator_name(indicator: Indicator, datacenters: &[String]) -> String {
    match indicator {
        Indicator::Operation { datacenter, operation } => {
            format!("{} at {}", operation.as_str().replace('_', " "), datacenters[datacenter])
        }
        Indicator::Freshness { from, to } => {
            format!("from {} to {}", datacenters[from], datacenters[to])
        }
    }
}

fn line(report: &Report, indicator: Indicator) -> Option<&IndicatorReport> {
    report.indicators.iter().find(|line| line.indicator == indicator)
}

fn cell(page: &mut String, report: &Report, indicator: Indicator) -> fmt::Result {
    let Some(line) = line(report, indicator) else { return write!(page, "<td></td>") };
    let latency = line.p99.map_or_else(|| "–".to_owned(), |latency| format!("{} ms", latency.as_millis()));
    write!(page, "<td class=\"{}\">{latency}", line.verdict.as_str())?;
    match line.count.bad {
        0 => write!(page, "</td>"),
        bad => write!(page, " <small>{bad} bad</small></td>"),
    }
}

/// Formats a duration in the largest unit of which it has at least two.
fn format_duration(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Displays untrusted text with HTML escaping.
struct Escaped<'a>(&'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|letter| match letter {
            '&' => f.write_str("&amp;"),
            '<' => f.write_str("&lt;"),
            '>' => f.write_str("&gt;"),
            '"' => f.write_str("&quot;"),
            other => f.write_char(other),
        })
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;
    use tokio::time::Instant;
    use trunkline_slo::{CallResult, Event, LargeTransfer, PayloadCodec, Schedule};

    use super::*;
    use crate::metrics::Metrics;

    #[tokio::test(start_paused = true)]
    async fn page_shows_failures_and_escapes_html() {
        let every = Duration::from_secs(1);
        let schedule =
            Schedule { interval: every, datacenters: 2, clients: 2, timed_clients: vec![0], topics: 1 };
        let datacenters = vec!["nyc".to_owned(), "<sea>".to_owned()];
        let metrics = Metrics::new(&mut Registry::default());
        let topics = vec!["t".to_owned()];
        let recorder =
            Recorder::new(&schedule, PayloadCodec::new(1), datacenters, topics, metrics, Instant::now());
        for _ in 0..2 {
            let (operation, failed) = (Operation::Pop, Some("<b>".to_owned()));
            let done =
                CallResult { datacenter: 0, operation, started_at: Duration::ZERO, error: failed, trace: 2 };
            recorder.record(Event::CallFinished(done));
        }
        recorder.record(Event::LargeTransfer(LargeTransfer {
            from: 0,
            started_at: Duration::ZERO,
            error: None,
            trace: 3,
        }));
        let covered = Coverage { component: "stores", covered: 1, total: 2 };
        let page = html("nyc-probe", Some(&PageData { recorder, covered: Some([covered; 3]) }));
        for part in [
            "<h1 class=\"violated\">nyc-probe: an SLO is violated</h1>",
            "<td class=\"violated\">– <small>2 bad</small></td>",
            "<th>&lt;sea&gt;</th>",
            "pop at nyc: &lt;b&gt; <small>0 s ago, trace 00000000000000010000000000000002</small>",
            "<span class=\"met\">1 succeeded, 0 failed</span>",
            "Coverage: 1 of 2 stores, 1 of 2 stores, 1 of 2 stores.",
        ] {
            assert!(page.contains(part), "{part} is not in {page}");
        }
        assert!(html("nyc-probe", None).contains("nyc-probe has not started measuring"));
    }

    #[test]
    fn durations_use_readable_units() {
        for (seconds, expected) in
            [(0, "0 s"), (119, "119 s"), (150, "2 min"), (7_200, "2 h"), (200_000, "2 days")]
        {
            assert_eq!(format_duration(Duration::from_secs(seconds)), expected);
        }
    }
}
