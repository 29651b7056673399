//! Renders the full plan as a Markdown page.

use super::charts;
use crate::plan::Plan;
use crate::sheet::{Line, Worksheet};

pub(crate) fn render(plan: &Plan) -> String {
    let mut text = String::from(
        "# Capacity plan\n\nWritten by `trunkline plan --output`. How to read it: docs/capacity.md.\n\n## Side by side\n",
    );
    for (question, rows) in super::side_by_side(plan) {
        text += &format!("\n{question}\n\n{}", table(["", "reference", "trunkline"], rows));
    }
    let (headings, growth) = super::growth(plan);
    text += &format!("\n## As the load grows\n\n{}", table(headings, growth));
    text += &format!("\n![Machines]({})\n\n![Price]({})\n", charts::MACHINES, charts::PRICE);
    let ((headings, rows), caption) = super::year(plan);
    text += &format!("\n## A year of failures\n\n{}\n{caption}\n", table(headings, rows));
    if let Some(((headings, rows), caption)) = super::losses(plan) {
        text += &format!("\n{}\n{caption}\n", table(headings, rows));
    }
    for (name, sheet) in [("The reference answer", &plan.reference), ("Trunkline", &plan.trunkline)] {
        text += &format!("\n## {name}, line by line\n{}", formulas(sheet));
    }
    text
}

fn formulas(sheet: &Worksheet) -> String {
    let row = |line: &Line| {
        let figures = if line.is_plain() { String::new() } else { line.figures.clone() };
        [line.name.clone(), line.shown.clone(), line.formula.clone(), figures, line.note.clone()]
    };
    let mut text = String::new();
    for section in sheet.sections.iter().filter(|section| !section.lines.is_empty()) {
        let rows = section.lines.iter().map(row).collect();
        text += &format!("\n### {}\n\n", section.question);
        text += &table(["what", "value", "formula", "in figures", ""], rows);
    }
    text
}

fn table<const N: usize>(headings: [&str; N], rows: Vec<[String; N]>) -> String {
    let line = |cells: [String; N]| format!("| {} |\n", cells.join(" | "));
    let mut text = line(headings.map(str::to_owned)) + &format!("|{}\n", "---|".repeat(N));
    text.extend(rows.into_iter().map(line));
    text
}
