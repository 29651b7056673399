//! The [dependencies](Dependency) of one log's unordered batches, and the detection of awaited records that were lost.
//!
//! A batch can depend on records that were still in memory, and can survive a crash that they do not survive. It must not
//! wait for their writer to return. An acknowledged record is on a store besides its writer (I1), so a record that all other
//! stores lack was never acknowledged, and may be overtaken.

use std::collections::BTreeMap;

use trunkline_types::{LogId, LogPrefix, NodeId, Sequence};

use super::sessions::Sessions;
use crate::group::logs::LogTable;
use crate::group::replicas::Replicas;
use crate::group::report::Dependency;

/// A batch that cannot be proposed, and the evidence about the records that it waits for.
#[derive(Clone, Debug)]
struct Wait {
    dependency: Dependency,
    /// The durable end of the awaited log in each store, from a state that is newer than the batch.
    awaited_ends: BTreeMap<NodeId, Sequence>,
    /// Those states are newer than all of the waiting log's batches below this sequence.
    covered_end: Sequence,
}

/// The dependencies that stores have reported for one log.
#[derive(Clone, Debug, Default)]
pub(super) struct Dependencies {
    /// The awaited records, by the first sequence of the batch that waits.
    by_batch: BTreeMap<Sequence, Vec<LogPrefix>>,
    wait: Option<Wait>,
}

impl Dependencies {
    /// Adds the dependencies of one report. A batch that is already known keeps its own, which may have been shortened.
    pub(super) fn add(&mut self, reported: &[Dependency]) {
        for of_batch in reported.chunk_by(|one, next| one.batch == next.batch) {
            let awaited = || of_batch.iter().map(|dependency| dependency.awaited).collect();
            self.by_batch.entry(of_batch[0].batch).or_insert_with(awaited);
        }
    }

    /// Drops the dependencies of the batches below `ordered`.
    pub(super) fn drop_below(&mut self, ordered: Sequence) {
        while let Some(first) = self.by_batch.first_entry().filter(|first| *first.key() < ordered) {
            first.remove();
        }
        self.wait.take_if(|wait| wait.dependency.batch < ordered);
    }

    /// Returns the unordered records that the batch at `batch` waits for.
    pub(super) fn unmet(&self, logs: &LogTable, batch: Sequence) -> Vec<LogPrefix> {
        let awaited = self.by_batch.get(&batch).into_iter().flatten();
        awaited.filter(|awaited| !logs.is_ordered(**awaited)).copied().collect()
    }

    /// Returns the start of the first batch after `from` that waits for unordered records.
    pub(super) fn next_unmet(&self, logs: &LogTable, from: Sequence) -> Option<Sequence> {
        let mut later = self.by_batch.range(from + 1..);
        let found = later.find(|(_, awaited)| !awaited.iter().all(|awaited| logs.is_ordered(*awaited)));
        found.map(|(batch, _)| *batch)
    }

    /// Records the dependency that blocks the log, or that none does.
    pub(super) fn set_blocking(&mut self, blocking: Option<Dependency>) {
        if self.wait.as_ref().map(|wait| wait.dependency) != blocking {
            self.wait = blocking.map(|dependency| Wait {
                dependency,
                awaited_ends: BTreeMap::new(),
                covered_end: Sequence::MAX,
            });
        }
    }

    /// Returns `true` if the log is blocked by records of `other`.
    pub(super) fn is_blocked_by(&self, other: &LogId) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.dependency.awaited.log == *other)
    }

    /// Notes how many of the blocking records `store` has. Its digest must just have confirmed its session. Once all stores have
    /// reported, stops waiting for the records that none of them has, and returns `true`. `log_id` is the waiting log.
    pub(super) fn drop_lost(
        &mut self,
        log_id: &LogId,
        store: NodeId,
        replicas: &Replicas,
        sessions: &Sessions,
    ) -> bool {
        let Some(wait) = &mut self.wait else { return false };
        let Dependency { batch, awaited } = wait.dependency;
        let durable_end = |log: &LogId| sessions.durable_end(store, log).unwrap_or_default();
        // A state that includes the batch also includes every record that was acknowledged before it. A leaver fetches
        // nothing, so it cannot give this proof.
        if replicas.is_replica(store, log_id.bucket) {
            if durable_end(log_id) <= batch {
                return false;
            }
            wait.covered_end = wait.covered_end.min(durable_end(log_id));
        }
        wait.awaited_ends.insert(store, durable_end(&awaited.log));
        let is_absent_writer = |holder| holder == awaited.log.node && !sessions.is_reporting(holder);
        let mut holders = replicas.surviving_holders(log_id.bucket);
        let is_complete =
            holders.all(|holder| wait.awaited_ends.contains_key(&holder) || is_absent_writer(holder));
        if !is_complete {
            return false;
        }
        let surviving_end = wait.awaited_ends.values().copied().max().unwrap_or_default();
        let covered_end = wait.covered_end;
        // The next round starts without this evidence, because a store that had the records can lose its disk.
        (wait.awaited_ends, wait.covered_end) = (BTreeMap::new(), Sequence::MAX);
        if surviving_end >= awaited.end {
            return false;
        }
        let covered = self.by_batch.range_mut(..covered_end).flat_map(|(_, prefixes)| prefixes);
        for prefix in covered.filter(|prefix| prefix.log == awaited.log) {
            prefix.end = prefix.end.min(surviving_end);
        }
        true
    }
}
