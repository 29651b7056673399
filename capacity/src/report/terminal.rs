//! Renders a plan as borderless tables for a terminal.

use std::fmt::Write as _;

use comfy_table::presets::NOTHING;
use comfy_table::{CellAlignment, Table};

use super::tables;
use crate::plan::Plan;
use crate::sheet::Worksheet;
use crate::trunkline::Fleet;

/// Renders the result, both models side by side, the growth table and the failure simulation.
pub(crate) fn both(plan: &Plan) -> String {
    let mut rows = Vec::new();
    for (question, lines) in tables::side_by_side(plan) {
        rows.push([question.to_owned(), String::new(), String::new()]);
        rows.extend(lines.into_iter().map(|[name, theirs, ours]| [format!("  {name}"), ours, theirs]));
    }
    let (headings, growth) = tables::growth(plan);
    [
        result(plan),
        table(["", "trunkline", "reference"], rows, false),
        table(headings, growth, true),
        year(plan),
        "The reference totals are Google's. Derivations that its solution omits are reconstructed.\n\
         For the formulas, use --model reference or --model trunkline. docs/capacity.md explains the plan.\n"
            .to_owned(),
    ]
    .join("\n")
}

/// Describes the machines that Trunkline needs.
fn result(plan: &Plan) -> String {
    let shown = |name| plan.trunkline.get(name).map_or("", |line| &line.shown);
    let Fleet { stores, frontends, medium, fits, keeps_up, fits_one_machine, .. } = plan.fleet;
    let mut text = format!(
        "Trunkline needs {} machines, at {}. Each datacenter has {stores} stores on {medium} and {frontends} frontends,\n\
         which run the other services. This cluster tolerates the loss of a datacenter and of one more machine.\n",
        shown("machines"),
        shown("price"),
    );
    let remedy = |other: &str| match plan.partitions_needed {
        Some(count) => {
            format!("The largest topic needs {count} partitions (partitions-of-largest-topic={count}).")
        }
        None => format!("More partitions do not suffice. {other}"),
    };
    if !fits {
        let _ = writeln!(
            text,
            "The data DOES NOT FIT: the fullest store needs {}, because a partition or a bucket is never split.\n{}",
            shown("fullest store"),
            remedy("Shorten the retention, use more buckets or larger disks, or use several topics."),
        );
    } else if !keeps_up {
        let _ = writeln!(
            text,
            "A store CANNOT KEEP UP with the largest topic: it must write {}.\n{}",
            shown("peak of the largest topic"),
            remedy("Use faster disks, or more stores than this plan has."),
        );
    } else if fits_one_machine {
        text += "This load also fits on one machine per datacenter. Such a cluster tolerates the loss of one of them.\n";
    }
    text + "For comparison, `reference` is the design from Google's SRE Classroom, sized for the same load.\n"
}

pub(crate) fn year(plan: &Plan) -> String {
    let ((headings, rows), caption) = tables::year(plan);
    let mut text = format!("{}{caption}\n", table(headings, rows, true));
    if let Some(((headings, rows), caption)) = tables::losses(plan) {
        text += &format!("\n{}{caption}\n", table(headings, rows, true));
    }
    text
}

const FORMULA_LEGEND: &str =
    "A name in a formula is another line, or a key of capacity/inputs.toml or capacity/measured.toml.
docs/capacity.md lists the other names.
";

/// Renders one model with the formula and the note of each line.
pub(crate) fn formulas(sheet: &Worksheet) -> String {
    let mut text = String::new();
    let width = sheet.lines().map(|line| line.name.chars().count()).max().unwrap_or_default();
    let shown = sheet.lines().map(|line| line.shown.chars().count()).max().unwrap_or_default();
    for section in sheet.sections.iter().filter(|section| !section.lines.is_empty()) {
        text += &format!("{}\n", section.question);
        for line in &section.lines {
            let derivation = [line.formula.as_str(), &line.substituted].join(" = ");
            let derivation = if line.is_plain() { &line.formula } else { &derivation };
            text += &format!("  {:width$}  {:shown$}  {derivation}\n", line.name, line.shown);
            if !line.note.is_empty() {
                text += &format!("  {:width$}  {:shown$}  ({})\n", "", "", line.note);
            }
        }
    }
    text + "\n" + FORMULA_LEGEND
}

/// Renders a table. If `align_right` is set, all columns except the first are right-aligned.
fn table<const N: usize>(headings: [&str; N], rows: Vec<[String; N]>, align_right: bool) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING).set_header(headings.map(str::to_uppercase));
    for row in rows {
        table.add_row(row);
    }
    for (number, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if align_right && number > 0 {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}
