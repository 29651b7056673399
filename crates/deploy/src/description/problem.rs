//! A mistake in a description, and the line that it is on.

use std::fmt;

use trunkline_types::Role;

use super::keys::{Entry, entries};
use crate::cluster::Settings;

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

    /// Attributes the server's objection to the configuration of a process with `roles` to the setting that it names.
    pub(crate) fn of_setting(settings: &Settings, roles: &[Role], message: String) -> Self {
        let words: Vec<&str> = message.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c)).collect();
        let mut best = (0, "config".to_owned());
        for (table, sections) in settings.of(roles) {
            for (section, keys) in sections {
                let names_section = usize::from(words.contains(&section.as_str()));
                let paths = keys.keys().filter_map(|key| {
                    // The keys that the server expects are listed after the one that it rejects.
                    let position = words.iter().position(|word| word == key)?;
                    Some((
                        (1 + names_section) * words.len() + 1 - position,
                        format!("{table}.{section}.{key}"),
                    ))
                });
                let candidates = paths.chain([(names_section, format!("{table}.{section}"))]);
                best = candidates
                    .fold(best, |best, next| if next.0 > 0 && next.0 >= best.0 { next } else { best });
            }
        }
        let wrong_type = message.split_once(", expected ").and_then(|(_, rest)| rest.split_once(" for key "));
        match wrong_type.filter(|_| message.contains("invalid type") || message.contains("invalid value")) {
            Some((expected, _)) => {
                Self::new(&best.1, format!("{} must be {}", best.1, in_plain_words(expected)))
            }
            None => Self::new(best.1, message),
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
