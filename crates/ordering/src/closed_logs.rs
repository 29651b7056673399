//! A compact set of closed origin logs. Groups and stores remember nothing else about such logs.

use std::collections::BTreeMap;

use trunkline_types::{Bucket, IntervalSet, Lane, LogId, NodeId};

/// A set of [origin logs](crate#logs) whose final length is committed. It stores ranges of log IDs, so it stays small
/// although every restart of a store adds logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClosedLogs {
    ranges: BTreeMap<(Bucket, NodeId, Lane), IntervalSet>,
}

impl ClosedLogs {
    pub(crate) fn insert(&mut self, log: &LogId) {
        let key = closed_key(log);
        self.ranges.entry((log.bucket, log.node, log.lane)).or_default().insert(key..key + 1);
    }

    /// Removes the logs of the buckets for which `is_dropped` returns `true`.
    pub(crate) fn remove_buckets(&mut self, is_dropped: impl Fn(Bucket) -> bool) {
        self.ranges.retain(|(bucket, ..), _| !is_dropped(*bucket));
    }

    /// Returns `true` if the set contains `log`.
    pub fn contains(&self, log: &LogId) -> bool {
        self.ranges
            .get(&(log.bucket, log.node, log.lane))
            .is_some_and(|closed| closed.contains(closed_key(log)))
    }

    /// Returns `true` if the set contains a later log of the same incarnation, bucket and lane.
    pub(crate) fn contains_later(&self, log: &LogId) -> bool {
        let later = closed_key(log) + 1..(u64::from(log.incarnation.counter) + 1) << 32;
        let closed = self.ranges.get(&(log.bucket, log.node, log.lane));
        closed.is_some_and(|closed| closed.missing(later.clone()) != [later])
    }

    /// Returns the set in the form in which it is saved or sent to another store. For each bucket, writing store and
    /// [lane](crate#logs), it has the logs as ranges of `incarnation counter << 32 | ordinal`.
    pub fn intervals(&self) -> impl Iterator<Item = ((Bucket, NodeId, Lane), &IntervalSet)> + '_ {
        self.ranges.iter().map(|(&key, intervals)| (key, intervals))
    }

    /// Rebuilds the set from the result of [`ClosedLogs::intervals`].
    pub fn from_intervals(ranges: BTreeMap<(Bucket, NodeId, Lane), IntervalSet>) -> Self {
        Self { ranges }
    }
}

fn closed_key(log: &LogId) -> u64 {
    u64::from(log.incarnation.counter) << 32 | u64::from(log.ordinal.0)
}

#[cfg(test)]
mod tests {
    use trunkline_types::{Incarnation, Ordinal};

    use super::*;

    #[test]
    fn matches_by_incarnation_and_ordinal() {
        let log = |counter, ordinal| LogId {
            bucket: Bucket(1),
            node: NodeId(2),
            incarnation: Incarnation { counter, random: 3 },
            lane: Lane(0),
            ordinal: Ordinal(ordinal),
        };
        let mut closed = ClosedLogs::default();
        closed.insert(&log(1, 2));
        for (log, contains, later) in [
            (log(1, 1), false, true),
            (log(1, 2), true, false),
            (log(1, 3), false, false),
            (log(0, 9), false, false),
            (log(2, 1), false, false),
            (LogId { lane: Lane(1), ..log(1, 1) }, false, false),
        ] {
            assert_eq!((closed.contains(&log), closed.contains_later(&log)), (contains, later), "{log}");
        }
    }
}
