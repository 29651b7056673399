//! The log of a simulation run, as human-readable lines and as a hash for comparing runs.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use trunkline_types::{MutexExt as _, hash64};

/// Number of trailing lines that a failure prints.
const LINES_SHOWN: usize = 100;

/// The append-only log of one run. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    lines: Vec<String>,
    hash: u64,
}

impl History {
    /// Appends a line with the timestamp `at`, measured from the start of the run.
    pub fn push(&self, at: Duration, line: impl std::fmt::Display) {
        let line = format!("{:>8} ms  {line}", at.as_millis());
        let mut inner = self.0.locked();
        inner.hash = hash64(format!("{}{line}", inner.hash).as_bytes());
        inner.lines.push(line);
    }

    /// Returns a hash over all lines.
    pub fn hash(&self) -> u64 {
        self.0.locked().hash
    }

    /// Returns the number of lines.
    pub fn len(&self) -> usize {
        self.0.locked().lines.len()
    }

    /// Returns whether there are no lines.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Calls `read` for every line, in order.
    pub fn for_each(&self, mut read: impl FnMut(&str)) {
        self.0.locked().lines.iter().for_each(|line| read(line));
    }

    /// Returns the last 100 lines as one string.
    pub fn tail(&self) -> String {
        let inner = self.0.locked();
        let mut text = String::new();
        for line in &inner.lines[inner.lines.len().saturating_sub(LINES_SHOWN)..] {
            let _ = writeln!(text, "{line}");
        }
        text
    }

    /// Returns the lines that contain `text`.
    pub fn lines_with(&self, text: &str) -> Vec<String> {
        self.0.locked().lines.iter().filter(|line| line.contains(text)).cloned().collect()
    }

    /// Returns the first pair of lines that differ between the two histories, or `None` if they are equal.
    pub fn first_difference(&self, other: &Self) -> Option<(String, String)> {
        let (a, b) = (self.0.locked().lines.clone(), other.0.locked().lines.clone());
        let end = "(the end)".to_owned();
        let longest = a.len().max(b.len());
        (0..longest)
            .map(|index| (a.get(index).unwrap_or(&end).clone(), b.get(index).unwrap_or(&end).clone()))
            .find(|(a, b)| a != b)
    }
}
