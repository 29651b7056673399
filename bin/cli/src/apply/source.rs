//! The lines of a file's keys and values, and the errors that name them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};
use trunkline_json::shorten;
use trunkline_text::LineIndex;

use crate::names::most_similar;

/// A value with its place in the file.
pub(super) type Item<'a> = Spanned<DeValue<'a>>;

/// The reason why a file cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mistake {
    /// From 1.
    pub(super) line: usize,
    pub(super) problem: String,
}

impl Mistake {
    pub(super) fn new(line: usize, problem: impl Into<String>) -> Self {
        Self { line, problem: problem.into() }
    }
}

/// The options of a topic or a subscription, or a quota, as a file states them.
#[derive(Clone, Debug)]
pub(super) struct Entry<T> {
    pub(super) value: T,
    /// The line at which the entry starts.
    pub(super) line: usize,
    /// The line of each stated key, such as `dead-letter.topic`.
    keys: BTreeMap<String, usize>,
}

impl<T> Entry<T> {
    pub(super) fn new(value: T, line: usize, keys: BTreeMap<String, usize>) -> Self {
        Self { value, line, keys }
    }

    /// Returns whether the entry has `key`, even if its value is the default.
    pub(super) fn states(&self, key: &str) -> bool {
        self.keys.contains_key(key)
    }

    /// Returns a mistake at the line of `key`, or else of its table, or else of the entry.
    pub(super) fn mistake(&self, key: &str, problem: impl Into<String>) -> Mistake {
        let table = key.split(['.', '[']).next().unwrap_or_default();
        Mistake::new(self.keys.get(key).or(self.keys.get(table)).copied().unwrap_or(self.line), problem)
    }

    /// Converts the `message` of a check in the API, which starts with a field such as `options.ack_deadline`.
    pub(super) fn rejected(&self, message: &str) -> Mistake {
        let as_key = |word: &str| match word.strip_prefix("options.") {
            Some(field) => field.replace('_', "-"),
            // Names are in quotes.
            None if word.starts_with('"') => word.to_owned(),
            None => word.replace('_', "-"),
        };
        let words = Vec::from_iter(message.split(' ').map(as_key));
        self.mistake(&words[0], words.join(" "))
    }
}

/// Finds the lines of a file, and checks the types of its values. In each method, `key` names the value in the error.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) lines: LineIndex,
}

impl Source {
    pub(super) fn new(text: &str) -> Self {
        Self { lines: LineIndex::new(text) }
    }

    pub(super) fn line<T>(&self, item: &Spanned<T>) -> usize {
        self.lines.line_at(item.span().start)
    }

    pub(super) fn mistake<T>(&self, item: &Spanned<T>, problem: impl Into<String>) -> Mistake {
        Mistake::new(self.line(item), problem)
    }

    pub(super) fn table<'a, 'i>(&self, item: &'a Item<'i>, key: &str) -> Result<&'a DeTable<'i>, Mistake> {
        let table = item.get_ref().as_table();
        table.ok_or_else(|| self.mistake(item, format!("{key} must be a table, such as {{ KEY = VALUE }}")))
    }

    pub(super) fn array<'a, 'i>(&self, item: &'a Item<'i>, key: &str) -> Result<&'a [Item<'i>], Mistake> {
        let array = item.get_ref().as_array().map(|array| &**array);
        array.ok_or_else(|| self.mistake(item, format!("{key} must be a list in square brackets")))
    }

    pub(super) fn text<'a>(&self, item: &'a Item<'_>, key: &str) -> Result<&'a str, Mistake> {
        item.get_ref().as_str().ok_or_else(|| self.mistake(item, format!("{key} must be text in quotes")))
    }

    /// Parses the value of `key` in the table `entry`, if it has that key.
    pub(super) fn optional<T: FromStr<Err: Display>>(
        &self,
        entry: &Item<'_>,
        key: &str,
    ) -> Result<Option<T>, Mistake> {
        let Some(item) = entry.get_ref().get(key) else { return Ok(None) };
        let parsed = self.text(item, key)?.parse::<T>();
        parsed.map(Some).map_err(|problem| self.mistake(item, format!("{key} {problem}")))
    }

    /// Like [`Self::optional`], for a key that the entry must have.
    pub(super) fn required<T: FromStr<Err: Display>>(
        &self,
        entry: &Item<'_>,
        key: &str,
    ) -> Result<T, Mistake> {
        self.optional(entry, key)?
            .ok_or_else(|| self.mistake(entry, format!("the entry lacks the key {key}")))
    }

    /// Returns whether the table `entry` has `key = true`.
    pub(super) fn flag(&self, entry: &Item<'_>, key: &str) -> Result<bool, Mistake> {
        let Some(item) = entry.get_ref().get(key) else { return Ok(false) };
        item.get_ref().as_bool().ok_or_else(|| self.mistake(item, format!("{key} must be true or false")))
    }

    /// Fails if `entry` is not a table, or has a key that is not `known`.
    pub(super) fn check_keys(&self, entry: &Item<'_>, known: &[&str]) -> Result<(), Mistake> {
        match self.table(entry, "each entry")?.keys().find(|key| !known.contains(&&**key.get_ref())) {
            Some(key) => Err(self.unknown_key(key, &Vec::from_iter(known.iter().map(|&key| key.to_owned())))),
            None => Ok(()),
        }
    }

    pub(super) fn unknown_key(&self, key: &Spanned<DeString<'_>>, known: &[String]) -> Mistake {
        let name = shorten(key.get_ref());
        let hint = match most_similar(name, known.iter().cloned()) {
            _ if ["grants", "quotas", "prefix"].contains(&name) => {
                "to apply it to the file, move it above the first table".to_owned()
            }
            Some(similar) => format!("did you mean {similar}?"),
            None => format!("the keys here are {}", known.join(", ")),
        };
        self.mistake(key, format!("unknown key {name:?}; {hint}"))
    }
}
