//! Keeps a new batch behind the earlier pushes to its partition in this datacenter (I8).
//!
//! Those pushes can be in other origin logs: that of the other lane, of the time before an outage or a restart, or of another
//! primary. The batch then gets a *dependency* on each such log. A log is ordered from front to back, so a batch that waits also
//! delays all later ones of its log. Small batches therefore go to [`Lane::WAITING`] while the records that they wait for are
//! *slow*: a large message, or the backlog of an outage.

use std::collections::BTreeMap;

use trunkline_types::{Bucket, Incarnation, Lane, LogId, LogPrefix, NodeId, Sequence, TopicId};

use super::catalog::LogCatalog;
use super::log::LogState;

/// The primary for which a [`DependencyPlanner`] decides, and its view of one bucket's stores.
#[derive(Clone, Copy)]
pub struct Writer<'a> {
    /// The primary's node ID.
    pub node: NodeId,
    /// Its current incarnation.
    pub incarnation: Incarnation,
    /// The index of its datacenter.
    pub datacenter: u16,
    /// Returns whether a store is known to be in another datacenter.
    pub is_remote: &'a dyn Fn(NodeId) -> bool,
    /// Returns [`LogState::stored_end`] for a log of the bucket.
    pub stored_end: &'a dyn Fn(&LogState) -> Sequence,
}

impl std::fmt::Debug for Writer<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Writer<'_> {
    /// Returns the end of this store's records of `log` that a new batch must not overtake.
    ///
    /// A large record counts only once it may have been acknowledged. Until then, its payload has one copy for a long time.
    fn held_end(&self, log: &LogState) -> Sequence {
        match log.log_id.lane {
            Lane::LARGE if self.writes(log) => (self.stored_end)(log),
            Lane::LARGE => log.shared_durable_end(),
            _ => log.shared_end(),
        }
    }

    /// Like [`Self::held_end`], but includes the records that only other datacenters are known to have.
    fn protected_end(&self, log: &LogState) -> Sequence {
        if log.log_id.lane == Lane::LARGE && self.writes(log) {
            return self.held_end(log);
        }
        self.held_end(log).max(log.remote_end(self.datacenter))
    }

    fn writes(&self, log: &LogState) -> bool {
        (log.log_id.node, log.log_id.incarnation) == (self.node, self.incarnation)
    }

    /// Returns this store's unordered records of `bucket` that another primary must not overtake.
    pub fn held_records(&self, logs: &LogCatalog, bucket: Bucket) -> Vec<LogPrefix> {
        let open = logs.of_bucket(bucket).filter(|log| log.closed.is_none());
        let unordered = open.filter(|log| self.held_end(log) > log.staged_end());
        unordered.map(|log| LogPrefix { log: log.log_id, end: self.held_end(log) }).collect()
    }
}

/// The highest dependency that one of the primary's logs has on another log.
#[derive(Clone, Copy, Debug)]
struct Declared {
    /// The end of the awaited records.
    end: Sequence,
    /// The first sequence of the batch that has the dependency.
    batch: Sequence,
}

/// Chooses the lane and the dependencies of each batch that a primary appends, so that the batch gets its IDs after the
/// earlier pushes to its partition in the same datacenter.
///
/// For each batch, call [`Self::earlier_records`], then [`Self::lane_for_small`] unless the batch is large, and then
/// [`Self::declare`] if it is appended.
#[derive(Clone, Debug, Default)]
pub struct DependencyPlanner {
    /// The ends up to which other primaries may have acknowledged their logs, according to push servers and other stores.
    acknowledged: BTreeMap<LogId, Sequence>,
    /// A log is slow until it is ordered up to this end.
    slow_below: BTreeMap<LogId, Sequence>,
    /// The key is the primary's log and the awaited log.
    declared: BTreeMap<(LogId, LogId), Declared>,
}

impl DependencyPlanner {
    /// Notes that another primary may have acknowledged these records. This store can lack them if it is new to the bucket,
    /// or is the datacenter's third replica.
    pub fn on_acknowledged(&mut self, prefix: LogPrefix) {
        let end = self.acknowledged.entry(prefix.log).or_default();
        *end = prefix.end.max(*end);
    }

    /// Notes that an outage has ended, so that the unordered records of `bucket` are a backlog.
    pub fn on_outage_ended(&mut self, logs: &LogCatalog, bucket: Bucket) {
        self.slow_below.extend(logs.of_bucket(bucket).map(|log| (log.log_id, log.accepted_end())));
    }

    /// Returns the unordered records that must get their IDs before a new batch of `topic`, with one element per log.
    pub fn earlier_records(&self, logs: &LogCatalog, writer: Writer<'_>, topic: TopicId) -> Vec<LogPrefix> {
        let mut earlier = Vec::new();
        for log in logs.of_bucket(topic.bucket()) {
            if log.closed.is_some() || (writer.is_remote)(log.log_id.node) {
                continue;
            }
            let acknowledged = self.acknowledged.get(&log.log_id).copied().unwrap_or_default();
            let protected_end = writer.protected_end(log).max(acknowledged);
            // The topics of records that this store lacks are unknown.
            let end = if protected_end > log.accepted_end() {
                protected_end
            } else {
                protected_end.min(log.topic_end(topic))
            };
            if end > log.staged_end() {
                earlier.push(LogPrefix { log: log.log_id, end });
            }
        }
        for (&log, &end) in self.acknowledged.range(LogId::all_of(topic.bucket())) {
            if logs.find(&log).is_none() && !logs.is_closed(&log) {
                earlier.push(LogPrefix { log, end });
            }
        }
        earlier
    }

    /// Returns the lane for a small batch that must follow the `earlier` records.
    pub fn lane_for_small(&self, logs: &LogCatalog, earlier: &[LogPrefix]) -> Lane {
        if earlier.iter().any(|prefix| self.is_slow(logs, prefix.log)) { Lane::WAITING } else { Lane::SMALL }
    }

    /// Returns the dependencies of a batch that is appended to `log` at the sequence `batch`, and must follow the `earlier`
    /// records. It omits those that the log's own order implies.
    pub fn declare(
        &mut self,
        logs: &LogCatalog,
        log: LogId,
        batch: Sequence,
        mut earlier: Vec<LogPrefix>,
    ) -> Vec<LogPrefix> {
        earlier.retain(|prefix| prefix.log != log);
        // The waiting logs of two primaries must not keep each other slow.
        let is_slow = |prefix: &LogPrefix| prefix.log.lane != Lane::WAITING && self.is_slow(logs, prefix.log);
        if log.lane == Lane::WAITING && earlier.iter().any(is_slow) {
            self.slow_below.insert(log, batch + 1);
        }
        earlier.retain(|prefix| {
            let is_new =
                self.declared.get(&(log, prefix.log)).is_none_or(|declared| declared.end < prefix.end);
            if is_new {
                self.declared.insert((log, prefix.log), Declared { end: prefix.end, batch });
            }
            is_new
        });
        earlier
    }

    /// Drops the state that concerns only ordered records. Call it once per second.
    pub fn forget_ordered(&mut self, logs: &LogCatalog) {
        let Self { acknowledged, slow_below, declared } = self;
        declared.retain(|(log, awaited), &mut Declared { end, batch }| {
            let has_passed = is_ordered(logs, LogPrefix { log: *log, end: batch + 1 });
            // The awaited records are then ordered or lost, and this store may never learn of their log.
            if has_passed && acknowledged.get(awaited).is_some_and(|acknowledged| *acknowledged <= end) {
                acknowledged.remove(awaited);
            }
            !has_passed && logs.find(log).is_some()
        });
        acknowledged.retain(|&log, &mut end| !is_ordered(logs, LogPrefix { log, end }));
        slow_below
            .retain(|&log, &mut end| logs.find(&log).is_some() && !is_ordered(logs, LogPrefix { log, end }));
    }

    fn is_slow(&self, logs: &LogCatalog, log: LogId) -> bool {
        log.lane == Lane::LARGE
            || self.slow_below.get(&log).is_some_and(|&end| !is_ordered(logs, LogPrefix { log, end }))
    }
}

fn is_ordered(logs: &LogCatalog, prefix: LogPrefix) -> bool {
    logs.is_closed(&prefix.log)
        || logs.find(&prefix.log).is_some_and(|no| logs.log(no).staged_end() >= prefix.end)
}
