//! Decides whether a store has every record that was ordered before a cutover.

use std::collections::BTreeMap;

use trunkline_types::{Bucket, Sequence};

use super::catalog::Catalog;
use super::log::LogNo;

/// The messages that had IDs but were not on this store's disk at one point in time. A resize uses it to decide whether
/// the store has caught up.
///
/// A busy store always lacks the newest messages, so the target must be fixed: the store has caught up once it has
/// these.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The exclusive end that each log must reach.
    ends: BTreeMap<LogNo, Sequence>,
}

impl Backlog {
    /// Lists the messages that have IDs now and are not on this store's disk, in the [buckets](crate#logs) (shards of
    /// topics) for which `is_needed` returns `true`.
    ///
    /// `cutover` is a version of the cluster map. The result is `None` until the store has received the
    /// [cutover](crate#resizing) for that version in each of those buckets. That event shows that the store knows all IDs
    /// that were assigned under older maps. With `cutover` 0, the store needs only an index of each bucket.
    pub fn at_cutover(catalog: &Catalog, cutover: u64, is_needed: impl Fn(Bucket) -> bool) -> Option<Self> {
        let groups = catalog.groups();
        let has_cutover =
            |bucket| catalog.is_indexed(bucket) && groups.cutover_version(groups.group_of(bucket)) >= cutover;
        if !catalog.buckets().iter().all(|(bucket, _)| !is_needed(bucket) || has_cutover(bucket)) {
            return None;
        }
        let logs = catalog.logs().all_unfinished().map(|no| (no, catalog.log(no)));
        let lacking = logs.filter(|(_, log)| is_needed(log.log_id.bucket) && log.missing_records() > 0);
        Some(Self {
            ends: lacking.map(|(no, log)| (no, log.durable_end() + log.missing_records())).collect(),
        })
    }

    /// Returns `true` if the store has caught up: each message that it lacked is now on its disk, or was skipped
    /// because it has expired.
    pub fn is_durable(&self, catalog: &Catalog) -> bool {
        self.ends.iter().all(|(&log, &end)| catalog.logs().durable_end(log) >= end)
    }

    /// Returns the number of these records that are not on disk yet.
    pub fn remaining(&self, catalog: &Catalog) -> u64 {
        self.ends.iter().map(|(&log, &end)| end.saturating_since(catalog.logs().durable_end(log))).sum()
    }

    /// Returns whether the record `seq` of `log` is one of these records, or precedes them.
    pub fn covers(&self, log: LogNo, seq: Sequence) -> bool {
        self.ends.get(&log).is_some_and(|end| seq < *end)
    }
}
