//! The bytes of records that a store has accepted, and that are not yet part of the size of their topic.
//!
//! A topic's size covers only messages that have an ID. Storage quotas also need the others, because a datacenter that is
//! cut off accepts pushes and orders none. The sums are not saved, so a store that restarts overlooks its earlier records
//! until they have IDs.

use std::collections::BTreeMap;

use trunkline_ordering::store::LogNo;
use trunkline_types::{Sequence, TopicId};

/// The number of sums at which those of one topic and log are merged in pairs. This bounds the memory during an outage.
const SUMS_MAX: usize = 64;

/// The total size of consecutive records of one topic in one origin log.
#[derive(Clone, Copy, Debug)]
struct Sum {
    last: Sequence,
    bytes: u64,
}

/// The uncounted bytes of each topic. It records nothing unless a quota needs it.
#[derive(Debug, Default)]
pub(crate) struct UncountedBytes {
    is_enabled: bool,
    /// The sums are in log order. No map or list is empty.
    topics: BTreeMap<TopicId, BTreeMap<LogNo, Vec<Sum>>>,
}

impl UncountedBytes {
    pub(crate) fn set_enabled(&mut self, is_enabled: bool) {
        self.is_enabled = is_enabled;
    }

    /// Adds `bytes` for the batch whose last record is `seq` of `log`.
    pub(crate) fn add(&mut self, topic: TopicId, log: LogNo, seq: Sequence, bytes: u64) {
        if !self.is_enabled {
            return;
        }
        let sums = self.topics.entry(topic).or_default().entry(log).or_default();
        if sums.len() == SUMS_MAX {
            let merge = |pair: &[Sum]| Sum { last: pair[1].last, bytes: pair[0].bytes + pair[1].bytes };
            *sums = sums.chunks(2).map(merge).collect();
        }
        sums.push(Sum { last: seq, bytes });
    }

    /// Removes the records of `topic` below the sequence that `end` returns for their log. A merged sum stays until all
    /// its records are below it.
    pub(crate) fn remove_below(&mut self, topic: TopicId, end: impl Fn(LogNo) -> Sequence) {
        let Some(logs) = self.topics.get_mut(&topic) else { return };
        logs.retain(|log, sums| {
            let end = end(*log);
            sums.retain(|sum| sum.last >= end);
            !sums.is_empty()
        });
        if logs.is_empty() {
            self.topics.remove(&topic);
        }
    }

    /// Returns the topics that have uncounted records.
    pub(crate) fn topics(&self) -> Vec<TopicId> {
        self.topics.keys().copied().collect()
    }

    pub(crate) fn bytes(&self, topic: TopicId) -> u64 {
        let sums = self.topics.get(&topic).into_iter().flat_map(BTreeMap::values).flatten();
        sums.map(|sum| sum.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_recent_records_are_exact() {
        let (mut uncounted, topic, log) = (UncountedBytes::default(), TopicId(1), LogNo(1));
        uncounted.set_enabled(true);
        (1..=10_000).for_each(|seq| uncounted.add(topic, log, Sequence(seq), 10));
        assert_eq!(uncounted.bytes(topic), 100_000);
        assert!(uncounted.topics[&topic][&log].len() <= SUMS_MAX);
        uncounted.remove_below(topic, |_| Sequence(9_996));
        assert_eq!(uncounted.bytes(topic), 50);
        uncounted.remove_below(topic, |_| Sequence(10_001));
        assert!(uncounted.topics().is_empty());
    }
}
