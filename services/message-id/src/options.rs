//! Configuration of the message-id service.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_types::limits::{EVENT_RUNS_KEPT, EVENT_RUNS_MAX, TOPICS_PER_GROUP_MAX};

/// The `message-id` section of a node's configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
pub struct Options {
    /// The interval at which an ordering group's leader proposes assignments, the Raft entries that give
    /// messages their IDs. A message waits at most this long for the next proposal. A longer interval batches
    /// more messages into each entry. All groups of a node propose at the same moment, so that they share
    /// network packets and fsyncs. From 1 ms to 100 ms. Default: 16 ms.
    #[serde(with = "humantime_serde")]
    pub assignment_interval: Duration,
    /// Maximum number of topics per ordering group. Further creations are rejected. From 1 to 1,048,576.
    /// Default: 1,048,576.
    pub topics_per_group_max: usize,
    /// Maximum size of the history of order events that an ordering group keeps, so that a store can catch up
    /// after a disconnection. The unit is a run: consecutive records of one topic in one origin log. A store
    /// that has missed more than this copies the index of message IDs from another store. Must be below
    /// 4,194,304.
    pub event_history_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            assignment_interval: Duration::from_millis(16),
            topics_per_group_max: TOPICS_PER_GROUP_MAX,
            event_history_max: EVENT_RUNS_KEPT,
        }
    }
}

impl Options {
    /// Checks that all values are within their allowed ranges.
    ///
    /// # Errors
    /// Returns a message about the first invalid value, which names its key in the configuration file.
    pub fn validate(&self) -> Result<(), String> {
        if !(Duration::from_millis(1)..=Duration::from_millis(100)).contains(&self.assignment_interval) {
            return Err("assignment-interval must be from 1ms to 100ms".to_owned());
        }
        if !(1..=TOPICS_PER_GROUP_MAX).contains(&self.topics_per_group_max) {
            return Err(format!("topics-per-group-max must be from 1 to {TOPICS_PER_GROUP_MAX}"));
        }
        if self.event_history_max >= EVENT_RUNS_MAX {
            return Err(format!("event-history-max must be below {EVENT_RUNS_MAX}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_config_key() {
        assert_eq!(Options::default().validate(), Ok(()));
        let slow = Options { assignment_interval: Duration::from_secs(1), ..Options::default() };
        assert_eq!(slow.validate().unwrap_err(), "assignment-interval must be from 1ms to 100ms");
        let none = Options { topics_per_group_max: 0, ..Options::default() };
        assert_eq!(none.validate().unwrap_err(), "topics-per-group-max must be from 1 to 1048576");
        let all = Options { event_history_max: EVENT_RUNS_MAX, ..Options::default() };
        assert_eq!(all.validate().unwrap_err(), "event-history-max must be below 4194304");
    }
}
