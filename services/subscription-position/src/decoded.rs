//! Keeps the entries that a voter has decoded to validate them, so that it need not decode them again to apply them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use trunkline_position::Entry;
use trunkline_types::MutexExt as _;
use trunkline_types::stored::DecodeError;

/// The limits of the kept entries, whose size counts as encoded. Older ones are dropped, and decoded again if they commit.
const ENTRIES_MAX: usize = 256;
const BYTES_MAX: usize = 256 << 10;

/// The validated entries of one group that are not applied yet. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct DecodedEntries(Arc<Mutex<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    entries: VecDeque<(Box<[u8]>, Entry)>,
    bytes: usize,
}

impl Queue {
    fn pop(&mut self) -> Option<Entry> {
        let (encoded, entry) = self.entries.pop_front()?;
        self.bytes -= encoded.len();
        Some(entry)
    }
}

impl DecodedEntries {
    /// Checks that `encoded` is an entry, and keeps it.
    pub(crate) fn validate(&self, encoded: &[u8]) -> Result<(), DecodeError> {
        let (entry, mut queue) = (Entry::decode(encoded)?, self.0.locked());
        queue.entries.push_back((encoded.into(), entry));
        queue.bytes += encoded.len();
        while queue.entries.len() > ENTRIES_MAX || queue.bytes > BYTES_MAX {
            queue.pop();
        }
        Ok(())
    }

    /// Returns the entry that `encoded` holds. Drops the kept entries before it, which have normally failed to commit.
    pub(crate) fn take(&self, encoded: &[u8]) -> Result<Entry, DecodeError> {
        let mut queue = self.0.locked();
        let position = queue.entries.iter().position(|(kept, _)| **kept == *encoded);
        let kept = position.and_then(|position| std::iter::from_fn(|| queue.pop()).nth(position));
        drop(queue);
        kept.map_or_else(|| Entry::decode(encoded), Ok)
    }
}
