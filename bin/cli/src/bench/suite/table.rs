//! Renders the results as a Markdown table and inserts it into a page.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::case::Outcome;
use super::cases::all;
use super::targets::Row;

const END: &str = "<!-- … to here -->\n";
/// The marker lines around the suite's table in the README.
pub(super) const MEASURED: [&str; 2] = ["<!-- `make bench` writes from here … -->\n", END];
/// The marker lines around the full-load table in docs/planet.md.
pub(super) const FULL_LOAD: [&str; 2] = ["<!-- `make planet` writes from here … -->\n", END];
/// The marker lines around the `verify-plan` table in docs/capacity.md.
pub(super) const VERIFIED: [&str; 2] = ["<!-- `make verify-plan` writes from here … -->\n", END];

/// Returns a caption with the machine, date and commit, followed by one line per row.
pub(super) fn table(outcomes: &BTreeMap<String, Outcome>, rows: &[Row]) -> String {
    let mut text = caption(outcomes);
    text.push_str("| what | figure | measured | bar | |\n|---|---|---|---|---|\n");
    let mut last = "";
    for row in rows {
        let case = all().find(|case| case.name == row.case);
        let description =
            case.filter(|_| last != row.case).map_or_else(String::new, |case| case.description.to_owned());
        last = row.case;
        let error = outcomes.get(row.case).and_then(|outcome| outcome.error.as_deref());
        let measured =
            row.value.map_or_else(|| "–".to_owned(), |value| format!("{} {}", number(value), row.unit));
        let verdict = match (row.missed_by, row.value, error) {
            (_, None, Some(_)) | (None, Some(_), Some(_)) => "**the run failed**".to_owned(),
            (_, None, None) => "**not measured**".to_owned(),
            (Some(by), ..) => format!("**missed by {}**", number(by)),
            (None, ..) if row.bar.is_empty() => String::new(),
            (None, ..) => "met".to_owned(),
        };
        let cells = [description.as_str(), row.figure, measured.trim_end(), row.bar.as_str(), &verdict];
        let _ = writeln!(text, "| {} |", cells.join(" | "));
    }
    text
}

fn caption(outcomes: &BTreeMap<String, Outcome>) -> String {
    let all = |of: fn(&Outcome) -> String| -> String {
        let each: BTreeSet<String> = outcomes.values().map(of).collect();
        each.into_iter().collect::<Vec<_>>().join(", ")
    };
    let disk: Vec<f64> = outcomes
        .values()
        .filter_map(|outcome| outcome.values.get("disk_append_fsync_p50_ms").copied())
        .collect();
    let (least, most) = disk.iter().fold((f64::MAX, 0.0_f64), |(a, b), &f| (a.min(f), b.max(f)));
    let f = if disk.is_empty() { String::new() } else { format!("; f = {least:.2}–{most:.2} ms") };
    let sum = |name: &str| {
        let values = outcomes.values().filter_map(|outcome| outcome.values.get(name));
        // `Iterator::sum` would return negative zero for an empty iterator.
        values.fold(0.0, |sum, value| sum + value)
    };
    let (lost, duplicated) = (sum("lost"), sum("duplicated"));
    let reported = |name: &str| -> u64 {
        outcomes.values().filter_map(|outcome| outcome.bench.get(name)?.as_u64()).sum()
    };
    let (failed, sent) = (reported("failed"), reported("sent"));
    let days = all(|outcome| outcome.date.split('T').next().unwrap_or_default().to_owned());
    let commits = all(|outcome| outcome.commit.chars().take(12).collect());
    format!(
        "{days}, commit {commits}, {} cores for cluster and load together{f}; \
         of {sent} pushes {failed} failed, {lost} were lost, {duplicated} duplicated.\n\n",
        all(|outcome| outcome.cores.to_string())
    )
}

/// Formats `value` with fewer decimals the larger it is.
fn number(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 || size == 0.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 0.01 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// Returns `text` with the part between the markers replaced by `table`, or `None` if a marker is missing.
pub(super) fn replace_between(text: &str, [begin, end]: &[&str; 2], table: &str) -> Option<String> {
    let (before, rest) = text.split_once(begin)?;
    let (_, after) = rest.split_once(end)?;
    Some(format!("{before}{begin}{table}{end}{after}"))
}

#[cfg(test)]
mod tests {
    use super::super::targets::rows;
    use super::*;

    #[test]
    fn table_shows_met_and_missed_targets() {
        let outcome = |values: &[(&str, f64)], error: Option<&str>| Outcome {
            date: "2026-11-21T10:00:00Z".to_owned(),
            commit: "0123456789abcdef".to_owned(),
            cores: 2,
            values: values.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect(),
            error: error.map(str::to_owned),
            bench: serde_json::json!({ "sent": 350, "failed": 4 }),
            ..Outcome::default()
        };
        let outcomes = [
            ("idle".to_owned(), outcome(&[("cpu_percent", 12.5), ("resident_mb", 400.0)], None)),
            (
                "start".to_owned(),
                outcome(&[("disk_append_fsync_p50_ms", 0.25), ("duplicated", 3.0)], Some("not ready")),
            ),
        ];
        let outcomes = BTreeMap::from(outcomes);
        assert_eq!(
            table(&outcomes, &rows(&outcomes)),
            "2026-11-21, commit 0123456789ab, 2 cores for cluster and load together; f = 0.25–0.25 ms; \
             of 700 pushes 8 failed, 0 were lost, 3 duplicated.\n\n\
             | what | figure | measured | bar | |\n|---|---|---|---|---|\n\
             | nothing is pushed | CPU, of one core | 12.5 % | ≤ 10 | **missed by 2.50** |\n\
             |  | memory | 400 MB | ≤ 600 | met |\n\
             | start with 2 GB in each store | payload in each store | – | ≥ 2 | **the run failed** |\n\
             |  | ready after a stop | – | ≤ 10 | **the run failed** |\n\
             |  | ready after kill -9 | – | ≤ 10 | **the run failed** |\n\
             |  | bytes on disk / payload byte, in each store | – |  | **the run failed** |\n"
        );
    }

    #[test]
    fn only_marked_section_is_replaced() {
        let [begin, end] = MEASURED;
        let text = format!("above\n{begin}old\n{end}below\n");
        let new = replace_between(&text, &MEASURED, "new\n").expect("it has markers");
        assert_eq!(new, format!("above\n{begin}new\n{end}below\n"));
        assert_eq!(replace_between(&new, &MEASURED, "old\n").as_deref(), Some(text.as_str()));
        assert_eq!(replace_between(&text, &VERIFIED, "new"), None);
        let readme = include_str!("../../../../../README.md");
        assert!(replace_between(readme, &MEASURED, "").is_some(), "README.md has its markers");
        let planet = include_str!("../../../../../docs/planet.md");
        assert!(replace_between(planet, &FULL_LOAD, "").is_some(), "docs/planet.md has its markers");
        let plan = include_str!("../../../../../docs/capacity.md");
        assert!(replace_between(plan, &VERIFIED, "").is_some(), "docs/capacity.md has its markers");
    }
}
