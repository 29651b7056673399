//! Decides whether a store has every record that was ordered before a fence.

use std::collections::BTreeMap;

use trunkline_types::{Bucket, Sequence};

use super::catalog::Catalog;
use super::log::LogNo;

/// The ordered records that a store lacked at one point in time.
///
/// A busy store always lacks the newest records, so it never has all that are ordered. It does reach a fixed point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The exclusive end that each log must reach.
    ends: BTreeMap<LogNo, Sequence>,
}

impl Backlog {
    /// Lists the records that are ordered now and not durable here, in the buckets for which `is_needed` returns `true`.
    ///
    /// Returns `None` unless the index of each of those buckets includes all events before the fence for the map version
    /// `fence`. With `fence` 0, any index is enough.
    pub fn at_fence(catalog: &Catalog, fence: u64, is_needed: impl Fn(Bucket) -> bool) -> Option<Self> {
        let groups = catalog.groups();
        let has_fence = |bucket| catalog.is_indexed(bucket) && groups.fence(groups.group_of(bucket)) >= fence;
        if !catalog.buckets().iter().all(|(bucket, _)| !is_needed(bucket) || has_fence(bucket)) {
            return None;
        }
        let logs = catalog.logs().all_open().map(|no| (no, catalog.log(no)));
        let lacking = logs.filter(|(_, log)| is_needed(log.log_id.bucket) && log.missing_records() > 0);
        Some(Self {
            ends: lacking.map(|(no, log)| (no, log.durable_end() + log.missing_records())).collect(),
        })
    }

    /// Returns `true` if each of the records is durable now, or was skipped because it has expired.
    pub fn is_durable(&self, catalog: &Catalog) -> bool {
        self.ends.iter().all(|(&log, &end)| catalog.logs().durable_end(log) >= end)
    }
}
