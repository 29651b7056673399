//! The tables that the terminal and Markdown reports share.

use crate::plan::{GrowthPoint, Plan, STEPS_PER_DECADE};
use crate::sheet::{Line, Worksheet};
use crate::unit::{Unit, format_number};
use crate::year::HITS_MIN;

/// A table's headings and rows.
pub(super) type Table<const N: usize> = ([&'static str; N], Vec<[String; N]>);

/// Returns the name of each line with its values in the reference, on disks and with an object store, under each question.
/// A line that only the reference has stays before the next shared line.
pub(super) fn side_by_side(plan: &Plan) -> Vec<(&'static str, Vec<[String; 4]>)> {
    let mut questions = Vec::new();
    // The layout with an object store has every line of the other one.
    for (ours, theirs) in plan.archive.sections.iter().zip(&plan.reference.sections) {
        let shown =
            |sheet: &Worksheet, name: &str| sheet.get(name).map_or(String::new(), |line| line.shown.clone());
        let row = |line: &Line| {
            let name = &line.name;
            [
                name.clone(),
                shown(&plan.reference, name),
                shown(&plan.trunkline, name),
                shown(&plan.archive, name),
            ]
        };
        let mut rows = Vec::new();
        let mut left = theirs.lines.iter().filter(|line| !line.is_step);
        for line in ours.lines.iter().filter(|line| !line.is_step) {
            if plan.reference.get(&line.name).is_some() {
                rows.extend(left.by_ref().take_while(|theirs| theirs.name != line.name).map(row));
            }
            rows.push(row(line));
        }
        rows.extend(left.map(row));
        questions.push((ours.question, rows));
    }
    questions
}

/// Returns the growth table, with one row per factor of ten.
pub(super) fn growth(plan: &Plan) -> Table<8> {
    let row = |point: &GrowthPoint| {
        let ours = |value, fits: bool| if fits { format_number(value) } else { "does not fit".to_owned() };
        [
            format_number(point.topics),
            Unit::PerSecond.show(point.pushed),
            format_number(point.reference.machines),
            ours(point.trunkline.machines, point.fits),
            ours(point.archive.machines, point.archive_fits),
            format_number(point.reference.price),
            ours(point.trunkline.price, point.fits),
            ours(point.archive.price, point.archive_fits),
        ]
    };
    let headings = [
        "topics",
        "pushed",
        "machines: reference",
        "trunkline",
        "archive",
        "USD/month: reference",
        "trunkline",
        "archive",
    ];
    (headings, plan.growth.iter().step_by(STEPS_PER_DECADE.into()).map(row).collect())
}

/// Returns the table of simulated outage minutes, and its caption.
pub(super) fn year(plan: &Plan) -> (Table<2>, String) {
    let headings = ["simulated failures", "SLO violation, minutes/year"];
    let Some(year) = &plan.year else {
        return ((headings, Vec::new()), "There are too many failures in a year to simulate one.".to_owned());
    };
    let rows = year.rows.iter().map(|row| [row.operation.to_owned(), row.minutes.show()]).collect();
    let caption = format!(
        "Means of {} simulated years (seed {}), with 95 % confidence intervals where at least {HITS_MIN} years had a violation.",
        format_number(f64::from(year.years)),
        year.seed,
    );
    ((headings, rows), caption)
}

/// Returns the table of simulated message losses with the loss budget, and its caption.
pub(super) fn losses(plan: &Plan) -> Option<(Table<3>, String)> {
    let year = plan.year.as_ref()?;
    let budget = format!("≤ {}", format_number(year.loss_budget));
    let rows = year.losses.iter().map(|loss| [loss.operation.to_owned(), loss.lost.show(), budget.clone()]);
    let caption = format!(
        "Means of as many simulated years as it takes to destroy {} datacenters.",
        format_number(f64::from(year.destroyed)),
    );
    Some(((["simulated failures", "messages lost/year", "budget"], rows.collect()), caption))
}
