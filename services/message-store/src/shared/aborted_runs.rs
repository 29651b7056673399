//! A cache of the progress of searches for a committed message, which every lag scan repeats.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use trunkline_types::{MutexExt as _, TopicId};

/// The maximum number of runs. They take about 3 MiB.
const RUNS_MAX: usize = 1 << 16;

/// Ranges of IDs that have no committed message. An abort is final, so they never become invalid. Clones share the cache.
#[derive(Clone, Default)]
pub(crate) struct AbortedRuns(Arc<Mutex<BTreeMap<(TopicId, u64), u64>>>);

impl AbortedRuns {
    /// Returns the end of the run that starts at `start`, or `start` if none is known.
    pub(crate) fn end(&self, topic: TopicId, start: u64) -> u64 {
        self.0.locked().get(&(topic, start)).copied().unwrap_or(start)
    }

    /// Adds or replaces a run. A full cache is emptied first.
    pub(crate) fn insert(&self, topic: TopicId, ids: Range<u64>) {
        let mut runs = self.0.locked();
        if runs.len() == RUNS_MAX {
            runs.clear();
        }
        runs.insert((topic, ids.start), ids.end);
    }
}
