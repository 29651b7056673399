//! A mistake in a description, and the line that it is on.

use std::fmt;

use trunkline_types::Role;

use super::keys::{Entry, entries};
use crate::cluster::{Sections, Settings};

#[derive(Debug)]
pub(crate) struct Problem {
    place: Place,
    message: String,
}

#[derive(Debug)]
enum Place {
    /// A position in the text, in bytes.
    Offset(usize),
    /// A path such as `datacenters.0.name`.
    Key(String),
}

impl Problem {
    /// Returns a problem with the value at the path `key`, such as `datacenters.0.name`. The key may be missing.
    pub(crate) fn new(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self { place: Place::Key(key.into()), message: message.into() }
    }

    /// Describes an error of the TOML parser in `text`, with the key and without the names of Rust's types.
    pub(super) fn of_toml(error: &toml::de::Error, text: &str) -> Self {
        let (offset, message) = (error.span().map_or(0, |span| span.start), error.message());
        let entry = entries(text).into_iter().rfind(|entry| entry.offset == offset);
        let expected = message.rsplit_once(", expected ").filter(|_| message.starts_with("invalid "));
        let message = if let Some(rest) = message.strip_prefix("unknown field ") {
            format!("unknown key {rest}")
        } else if let Some(key) = message.strip_prefix("missing field ") {
            format!("the key {key} is missing")
        } else if let Some(entry) = entry.as_ref().filter(|_| message.starts_with("wanted ")) {
            // The parser expects the name of a variant.
            format!("{} must be text in quotes", entry.key())
        } else {
            let message = message.replacen("unknown variant", "unknown name", 1);
            match (entry, expected) {
                (Some(entry), Some((_, expected))) => {
                    format!("{} must be {}", entry.key(), in_plain_words(expected))
                }
                (Some(entry), None) => format!("{}: {message}", entry.key()),
                (None, _) => message,
            }
        };
        Self { place: Place::Offset(offset), message }
    }

    /// Attributes `message`, the objection of `check` to the configuration file `config` of a process with `roles`, to a setting.
    pub(crate) fn of_setting(
        message: String,
        config: &str,
        settings: &Settings,
        roles: &[Role],
        check: impl Fn(&str, &[Role]) -> Result<(), String>,
    ) -> Self {
        let is_rejected = |text: &str| check(text, roles).is_err_and(|objection| objection == message);
        let key =
            rejected_key(config, &settings.of(roles), is_rejected).unwrap_or_else(|| "config".to_owned());
        let wrong_type = message.split_once(", expected ").and_then(|(_, rest)| rest.split_once(" for key "));
        match wrong_type.filter(|_| message.contains("invalid type") || message.contains("invalid value")) {
            Some((expected, _)) => Self::new(&key, format!("{key} must be {}", in_plain_words(expected))),
            None => Self::new(key, message),
        }
    }

    /// Returns the line in `text`, from 1. For a missing key, it is that of the nearest table.
    pub(crate) fn line(&self, text: &str) -> usize {
        let offset = match &self.place {
            Place::Offset(offset) => *offset,
            Place::Key(key) => offset_of(key, text),
        };
        trunkline_text::LineIndex::new(text).line_at(offset)
    }
}

/// Removes the user's settings in `tables` from `config`, and adds their sections and keys again one by one. Returns the path of
/// the first with which the file `is_rejected`, or `None` if it is rejected without any.
fn rejected_key(
    config: &str,
    tables: &[(String, &Sections)],
    is_rejected: impl Fn(&str) -> bool,
) -> Option<String> {
    let mut file: Sections = toml::from_str(config).ok()?;
    for (section, settings) in tables.iter().flat_map(|(_, sections)| sections.iter()) {
        file.entry(section.clone()).or_default().retain(|key, _| !settings.contains_key(key));
    }
    file.retain(|_, settings| !settings.is_empty());
    if is_rejected(&toml::to_string(&file).ok()?) {
        return None;
    }
    for (table, sections) in tables {
        for (section, settings) in *sections {
            file.entry(section.clone()).or_default();
            if is_rejected(&toml::to_string(&file).ok()?) {
                return Some(format!("{table}.{section}"));
            }
            for (key, value) in settings {
                file.entry(section.clone()).or_default().insert(key.clone(), value.clone());
                if is_rejected(&toml::to_string(&file).ok()?) {
                    return Some(format!("{table}.{section}.{key}"));
                }
            }
        }
    }
    None
}

/// Returns the position of the value at `path`, or else of the nearest table that would contain it.
fn offset_of(path: &str, text: &str) -> usize {
    let contains = |entry: &Entry| {
        path.strip_prefix(&entry.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    entries(text).into_iter().rfind(contains).map_or(0, |entry| entry.offset)
}

/// Returns the first value that `trunkline plan` has left for the user to replace.
pub(super) fn first_placeholder(text: &str) -> Option<Problem> {
    let describe = |entry: Entry| {
        let (key, value) = (entry.key(), entry.text.as_deref()?);
        let is_numbered = value.strip_prefix("DC").is_some_and(|number| number.parse::<u8>().is_ok());
        let replacement = match value {
            "<name>" => "a name for the cluster, such as \"prod\"",
            "<address>" => "an IP address or a DNS name",
            "<domain>" => "the DNS domain of the nodes",
            _ if is_numbered && key == "name" => "a name in lower case, here and in each round-trip-ms",
            _ => return None,
        };
        Some((entry.offset, format!("{key}: {value:?} is a placeholder; replace it with {replacement}")))
    };
    let (offset, message) = entries(text).into_iter().filter_map(describe).min()?;
    Some(Problem { place: Place::Offset(offset), message })
}

/// Translates the name that serde gives to an expected type.
fn in_plain_words(expected: &str) -> &str {
    match expected {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number that is not negative",
        "f64" => "a number",
        "a boolean" => "true or false",
        "a string" | "path string" => "text in quotes",
        // The two objections of `ByteSize`.
        "an integer or string" | "parsable string" => "a size, such as \"6GiB\"",
        "a sequence" => "a list",
        _ if expected == "a map" || expected.starts_with("struct ") => "a table",
        _ => expected,
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
