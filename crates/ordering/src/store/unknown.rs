//! Detects logs that are blocked by records of a topic whose creation the store has not seen. A late creation
//! is normal, but the operator must be alerted if it never arrives.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_types::limits::UNKNOWN_TOPIC_TOLD_AFTER;
use trunkline_types::{LogName, TopicId};

use super::catalog::Catalog;
use super::log::LogNo;

#[derive(Clone, Copy, Debug)]
struct Wait {
    topic: TopicId,
    since: Duration,
    told: bool,
}

/// Tracks how long each log has been blocked by records of an unknown topic.
#[derive(Clone, Debug, Default)]
pub struct UnknownTopics {
    waits: BTreeMap<LogNo, Wait>,
}

impl UnknownTopics {
    /// Checks all open logs. Returns the number of blocking records, and each log and topic that has now been
    /// blocked long enough to alert the operator. Each is returned only once.
    pub fn look(&mut self, catalog: &Catalog, now: Duration) -> (u64, Vec<(LogName, TopicId)>) {
        let before = std::mem::take(&mut self.waits);
        let (mut records, mut due) = (0, Vec::new());
        for no in catalog.all_open_logs() {
            let log = catalog.log(no);
            let (runs, _) = log.runs().take(log.ordered(), log.durable(), 1);
            let is_unknown = |topic| catalog.topic(topic).is_none() && !catalog.is_deleted(topic);
            let Some(first) = runs.first().filter(|first| is_unknown(first.topic)) else {
                continue;
            };
            records += first.count;
            let known = before.get(&no).copied().filter(|wait| wait.topic == first.topic);
            let mut wait = known.unwrap_or(Wait { topic: first.topic, since: now, told: false });
            if !wait.told && now.saturating_sub(wait.since) >= UNKNOWN_TOPIC_TOLD_AFTER {
                wait.told = true;
                due.push((log.name, first.topic));
            }
            self.waits.insert(no, wait);
        }
        (records, due)
    }
}
