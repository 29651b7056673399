//! Detects logs that are blocked by records of a topic whose creation the store has not seen. A late creation
//! is normal, but the operator must be alerted if it never arrives.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_types::{LogId, TopicId};

use super::catalog::Catalog;
use super::log::LogNo;

/// How long stored records may wait for a topic that the ordering group does not know, before the operator is
/// warned. Such records cannot get IDs, and a long wait suggests that the creation of the topic failed.
const UNKNOWN_TOPIC_REPORTED_AFTER: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
struct BlockedLog {
    topic: TopicId,
    since: Duration,
    reported: bool,
}

/// Detects logs of stored messages ([origin logs](crate#logs)) that get no new IDs, because their next message belongs
/// to a topic whose creation this store has not seen. A short wait is normal, but a long one needs an operator.
#[derive(Clone, Debug, Default)]
pub struct UnknownTopics {
    blocked: BTreeMap<LogNo, BlockedLog>,
}

impl UnknownTopics {
    /// Finds the origin logs that are blocked, because their next record to order belongs to a topic that this store
    /// does not know.
    ///
    /// Returns two values:
    /// - The total number of consecutive unknown-topic records found at the front of those logs. Records queued
    ///   behind them are not counted.
    /// - The logs that have now been blocked long enough to alert the operator, each with the unknown topic. A log is
    ///   returned only once while it stays blocked by the same topic.
    pub fn check(&mut self, catalog: &Catalog, now: Duration) -> (u64, Vec<(LogId, TopicId)>) {
        let before = std::mem::take(&mut self.blocked);
        let (mut records, mut due) = (0, Vec::new());
        for no in catalog.logs().all_unfinished() {
            let log = catalog.log(no);
            if !catalog.is_indexed(log.log_id.bucket) {
                continue;
            }
            let (runs, _) = log.runs().slice(log.ordered_end(), log.shared_durable_end(), 1);
            let is_unknown = |topic| catalog.topic(topic).is_none() && !catalog.topics().is_deleted(topic);
            let Some(first) = runs.first().filter(|first| is_unknown(first.topic.base())) else {
                continue;
            };
            records += first.count;
            let existing = before.get(&no).copied().filter(|wait| wait.topic == first.topic);
            let mut wait = existing.unwrap_or(BlockedLog { topic: first.topic, since: now, reported: false });
            if !wait.reported && now.saturating_sub(wait.since) >= UNKNOWN_TOPIC_REPORTED_AFTER {
                wait.reported = true;
                due.push((log.log_id, first.topic));
            }
            self.blocked.insert(no, wait);
        }
        (records, due)
    }
}
