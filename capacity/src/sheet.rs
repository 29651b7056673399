//! The worksheet in which a model records its calculation.

use serde::Serialize;

use crate::term::Term;
use crate::unit::Unit;

/// The calculation of one model, grouped by the questions of Google's design method (NALSD).
#[derive(Clone, Debug, Serialize)]
pub struct Worksheet {
    /// One section per question, in the method's order.
    pub sections: Vec<Section>,
    /// The index of the section that receives new lines.
    #[serde(skip)]
    current: usize,
}

/// The lines that answer one design question.
#[derive(Clone, Debug, Serialize)]
pub struct Section {
    /// The question, such as "Is it feasible?".
    pub question: &'static str,
    /// The lines, in order of calculation.
    pub lines: Vec<Line>,
}

/// One computed number and its derivation.
#[derive(Clone, Debug, Serialize)]
pub struct Line {
    /// The name by which other formulas refer to this line.
    pub name: String,
    /// The value in base units: seconds, bytes, US dollars per month, or their quotients.
    pub value: f64,
    /// The human-readable value with its unit and any bound.
    pub shown: String,
    /// The formula, written with the names of inputs and other lines.
    pub formula: String,
    /// The formula with values substituted for the names.
    pub substituted: String,
    /// An explanation or a source. May be empty.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub note: String,
    /// Whether the value is within its bound. `None` if it has no bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holds: Option<bool>,
    /// Whether this is an intermediate result, which the side-by-side view omits.
    #[serde(skip)]
    pub(crate) is_step: bool,
}

/// Tolerance for floating-point error when comparing with a bound.
const ROUNDING: f64 = 1.0 + 1e-12;

const QUESTIONS: [&str; 5] = [POSSIBLE, BETTER, FEASIBLE, RESILIENT, SCALES];
pub(crate) const POSSIBLE: &str = "Is it possible?";
pub(crate) const BETTER: &str = "Can we do better?";
pub(crate) const FEASIBLE: &str = "Is it feasible?";
pub(crate) const RESILIENT: &str = "Is it resilient?";
pub(crate) const SCALES: &str = "Does it scale?";

impl Line {
    /// Returns whether the substituted formula adds nothing to the formula and the value.
    pub(crate) fn is_plain(&self) -> bool {
        self.shown.starts_with(&self.substituted) || self.substituted == self.formula
    }
}

impl Worksheet {
    pub(crate) fn new() -> Self {
        let sections = QUESTIONS.map(|question| Section { question, lines: Vec::new() });
        Self { sections: sections.into(), current: 0 }
    }

    /// Directs the following lines to the section of `question`. Models compute in dependency order, which
    /// differs from the order of the sections.
    pub(crate) fn select_section(&mut self, question: &str) {
        let at = self.sections.iter().position(|section| section.question == question);
        self.current = at.expect("the question is one of QUESTIONS");
    }

    /// Appends a line. Returns its value as a term called `name`, for use in later formulas.
    pub(crate) fn line(&mut self, name: &str, unit: Unit, term: Term) -> Term {
        let line = Line {
            name: name.to_owned(),
            value: term.value,
            shown: unit.show(term.value),
            formula: term.formula,
            substituted: term.substituted,
            note: String::new(),
            holds: None,
            is_step: false,
        };
        let value = line.value;
        self.section().lines.push(line);
        Term::new(name, value, unit)
    }

    /// Like `line`, for an intermediate result.
    pub(crate) fn step(&mut self, name: &str, unit: Unit, term: Term) -> Term {
        let term = self.line(name, unit, term);
        if let Some(line) = self.section().lines.last_mut() {
            line.is_step = true;
        }
        term
    }

    /// Appends a line with the upper limit `bound`.
    pub(crate) fn at_most(&mut self, name: &str, unit: Unit, term: Term, bound: &Term) -> Term {
        let holds = term.value <= bound.value * ROUNDING;
        self.bounded(name, unit, term, bound, if holds { "≤" } else { ">" }, holds)
    }

    /// Appends a line with the lower limit `bound`.
    pub(crate) fn at_least(&mut self, name: &str, unit: Unit, term: Term, bound: &Term) -> Term {
        let holds = term.value * ROUNDING >= bound.value;
        self.bounded(name, unit, term, bound, if holds { "≥" } else { "<" }, holds)
    }

    fn bounded(&mut self, name: &str, unit: Unit, term: Term, bound: &Term, sign: &str, holds: bool) -> Term {
        let term = self.line(name, unit, term);
        if let Some(line) = self.section().lines.last_mut() {
            line.holds = Some(holds);
            line.shown = format!("{} {sign} {}", line.shown, unit.show(bound.value));
        }
        term
    }

    /// Sets the note of the last line.
    pub(crate) fn note(&mut self, note: &str) {
        if let Some(line) = self.section().lines.last_mut() {
            note.clone_into(&mut line.note);
        }
    }

    /// Returns the first line called `name`.
    pub fn get(&self, name: &str) -> Option<&Line> {
        self.lines().find(|line| line.name == name)
    }

    /// Returns the lines of all sections.
    pub fn lines(&self) -> impl Iterator<Item = &Line> {
        self.sections.iter().flat_map(|section| &section.lines)
    }

    fn section(&mut self) -> &mut Section {
        &mut self.sections[self.current]
    }
}
