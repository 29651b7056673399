//! Reads TOML files whose values have units, and reports the first error in one line.

use std::collections::{BTreeMap, BTreeSet};

use toml::{Table, Value};

use crate::error::PlanError;
use crate::term::Term;
use crate::unit::Unit;

/// The values of a TOML file by dotted key, such as `load.message-size`. Each value is taken once. Errors are
/// deferred to [`Document::finish`], so callers need no error handling per key.
#[derive(Clone, Debug)]
pub(crate) struct Document {
    file: String,
    values: BTreeMap<String, Value>,
    /// Keys that `--what-if` has overridden.
    changed: BTreeSet<String>,
    expected_keys: Vec<String>,
    first_error: Option<String>,
}

impl Document {
    pub(crate) fn parse(file: &str, text: &str) -> Result<Self, PlanError> {
        let table: Table = text.parse().map_err(|error: toml::de::Error| {
            let line =
                trunkline_text::LineIndex::new(text).line_at(error.span().map_or(0, |span| span.start));
            let message = error.message().replace('\n', ", ");
            PlanError::Input(format!("{file}, line {line}: this is not TOML: {message}"))
        })?;
        let mut values = BTreeMap::new();
        flatten("", table, &mut values);
        Ok(Self {
            file: file.to_owned(),
            values,
            changed: BTreeSet::new(),
            expected_keys: Vec::new(),
            first_error: None,
        })
    }

    /// Replaces or adds the value of the full `key`.
    pub(crate) fn set(&mut self, key: &str, value: Value) {
        self.values.insert(key.to_owned(), value);
    }

    /// Removes all values of a top-level table.
    pub(crate) fn remove_section(&mut self, section: &str) {
        self.values.retain(|key, _| key.split_once('.').is_none_or(|(first, _)| first != section));
    }

    /// Copies the values of a top-level table from `defaults`, except those that this document has.
    pub(crate) fn complete_section(&mut self, section: &str, defaults: Self) {
        for (key, value) in defaults.values {
            if key.split_once('.').is_some_and(|(first, _)| first == section) {
                self.values.entry(key).or_insert(value);
            }
        }
    }

    /// Applies a `KEY=VALUE` override. The key may be a unique suffix: `size` selects `load.message-size`.
    pub(crate) fn apply_override(&mut self, change: &str) -> Result<(), PlanError> {
        let reject = |message: String| Err(PlanError::Input(format!("--what-if: {message}")));
        let Some((wanted, value)) = change.split_once('=') else {
            return reject(format!(
                "{change:?} is not an override, expected KEY=VALUE such as retention=365d"
            ));
        };
        let wanted = wanted.trim();
        let ending = |separator: &str| {
            let end = format!("{separator}{wanted}");
            self.values.keys().filter(|key| key.ends_with(&end)).cloned().collect::<Vec<_>>()
        };
        let whole = self.values.contains_key(wanted).then(|| wanted.to_owned());
        let found = [whole.into_iter().collect(), ending("."), ending("-")];
        match found.into_iter().find(|keys| !keys.is_empty()).unwrap_or_default().as_slice() {
            [] => {
                let keys: Vec<_> = self.values.keys().map(String::as_str).collect();
                reject(format!("{wanted:?} is not a key, expected one of {}", keys.join(", ")))
            }
            [key] => {
                self.values.insert(key.clone(), Value::String(value.trim().to_owned()));
                self.changed.insert(key.clone());
                Ok(())
            }
            several => reject(format!("{wanted:?} is ambiguous, expected one of {}", several.join(", "))),
        }
    }

    /// Takes a number and names it after the last part of its key.
    pub(crate) fn quantity(&mut self, key: &str, unit: Unit) -> Term {
        let name = key.rsplit('.').next().unwrap_or(key).replace('-', " ");
        self.named(key, &name, unit)
    }

    /// Takes a number and gives it `name`.
    pub(crate) fn named(&mut self, key: &str, name: &str, unit: Unit) -> Term {
        let value = self.take(key, unit.expected(), |value| number(value, unit));
        // `finish` will report the error, so any placeholder works.
        Term::new(name, value.unwrap_or(1.0), unit)
    }

    /// Takes a whole number from 1 to `max`.
    pub(crate) fn count_up_to(&mut self, key: &str, max: u32) -> f64 {
        let read = |value: &Value| number(value, Unit::Count).filter(|count| *count <= f64::from(max));
        self.take(key, &format!("a whole number from 1 to {max}"), read).unwrap_or(1.0)
    }

    /// Takes a power of two of at most `max`, and gives it `name`.
    pub(crate) fn power_of_two(&mut self, key: &str, name: &str, max: u32) -> Term {
        let is_valid = |count: &f64| (0..=max.ilog2()).any(|exponent| f64::from(1_u32 << exponent) == *count);
        let read = |value: &Value| number(value, Unit::Count).filter(is_valid);
        let value = self.take(key, &format!("a power of two of at most {max}"), read);
        Term::new(name, value.unwrap_or(1.0), Unit::Count)
    }

    /// Takes a list of 1 to `max` distinct names. Call it first, because other keys depend on the names.
    pub(crate) fn names(&mut self, key: &str, max: usize) -> Vec<String> {
        let expected = format!("1 to {max} different names, such as [\"nyc\", \"mci\"]");
        let names = self.take(key, &expected, |value| {
            let names: Option<Vec<String>> =
                value.as_array()?.iter().map(|name| name.as_str().map(str::to_owned)).collect();
            let names = names?;
            let different: BTreeSet<_> = names.iter().collect();
            ((1..=max).contains(&names.len()) && different.len() == names.len()).then_some(names)
        });
        if names.is_none() {
            // Otherwise the dependent keys would be reported as unknown.
            self.values.clear();
        }
        names.unwrap_or_default()
    }

    fn take<T>(&mut self, key: &str, expected: &str, read: impl Fn(&Value) -> Option<T>) -> Option<T> {
        self.expected_keys.push(key.to_owned());
        let given = self.values.remove(key);
        let value = given.as_ref().and_then(read);
        if value.is_none() {
            let actual = given.map_or("missing".to_owned(), |given| given.to_string().replace('\n', " "));
            let from = if self.changed.contains(key) { "--what-if" } else { &self.file };
            self.first_error.get_or_insert(format!("{from}: {key} is {actual}, expected {expected}"));
        }
        value
    }

    /// Reports any error that occurred while reading.
    ///
    /// # Errors
    /// Fails on an unknown key or, if there is none, on the first invalid or missing value. Unknown keys come
    /// first because a missing key is often a misspelled one.
    pub(crate) fn finish(self) -> Result<(), PlanError> {
        let error = match self.values.keys().next() {
            Some(unknown) => Some(self.unknown(unknown)),
            None => self.first_error,
        };
        error.map_or(Ok(()), |error| Err(PlanError::Input(error)))
    }

    fn unknown(&self, key: &str) -> String {
        let (section, _) = key.rsplit_once('.').unwrap_or(("", key));
        let split = self.expected_keys.iter().filter_map(|known| known.rsplit_once('.'));
        let siblings: Vec<_> =
            split.clone().filter(|(known, _)| *known == section).map(|(_, key)| key).collect();
        let sections: BTreeSet<_> = split.map(|(known, _)| known).collect();
        let expected = if siblings.is_empty() {
            format!("one of the sections {}", sections.into_iter().collect::<Vec<_>>().join(", "))
        } else {
            format!("one of {}", siblings.join(", "))
        };
        format!("{}: {key} is unknown, expected {expected}", self.file)
    }
}

fn number(value: &Value, unit: Unit) -> Option<f64> {
    match value {
        Value::String(text) => unit.parse(text),
        #[allow(clippy::cast_precision_loss, reason = "numbers of a plan are far below 2^53")]
        Value::Integer(number) if is_unitless(unit) => unit.validate(*number as f64),
        Value::Float(number) if is_unitless(unit) => unit.validate(*number),
        _ => None,
    }
}

const fn is_unitless(unit: Unit) -> bool {
    matches!(unit, Unit::Count | Unit::Factor)
}

fn flatten(prefix: &str, table: Table, values: &mut BTreeMap<String, Value>) {
    for (key, value) in table {
        let key = if prefix.is_empty() { key } else { format!("{prefix}.{key}") };
        match value {
            Value::Table(inner) if !inner.is_empty() => flatten(&key, inner, values),
            value => {
                values.insert(key, value);
            }
        }
    }
}
