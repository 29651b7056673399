//! Renders a plan as borderless tables for a terminal.

use comfy_table::presets::NOTHING;
use comfy_table::{CellAlignment, Table};

use super::tables;
use crate::plan::Plan;
use crate::sheet::Worksheet;

/// Renders the three designs side by side, the growth table and the failure simulation.
pub(crate) fn comparison(plan: &Plan) -> String {
    let mut rows = Vec::new();
    for (question, lines) in tables::side_by_side(plan) {
        rows.push([question.to_owned(), String::new(), String::new(), String::new()]);
        rows.extend(
            lines
                .into_iter()
                .map(|[name, theirs, disks, archive]| [format!("  {name}"), disks, archive, theirs]),
        );
    }
    let (headings, growth) = tables::growth(plan);
    [
        "`trunkline` keeps all messages on disks, and `archive` keeps old ones in an object store (--archive).\n\
         For comparison, `reference` is the design from Google's SRE Classroom, sized for the same load.\n"
            .to_owned(),
        table(["", "trunkline", "archive", "reference"], rows, false),
        table(headings, growth, true),
        year(plan),
        "The reference totals are Google's. Derivations that its solution omits are reconstructed.\n\
         For the formulas, use --model reference or --model trunkline. docs/capacity.md explains the plan.\n"
            .to_owned(),
    ]
    .join("\n")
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
    "A name in a formula is another line, or a key of the inputs (--emit inputs) or of capacity/measured.toml.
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
