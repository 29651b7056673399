//! Applies retention to the group's state. Messages are removed by a committed trim. Discarded records may be
//! deleted once the event that discarded them is durable in every datacenter.
//!
//! **Invariant** (I10): a message is trimmed by age only if it is old enough at the retention time of the
//! trim entry. A trim is rejected if it was proposed under other topic options or extends beyond the assigned
//! IDs.

use serde::{Deserialize, Serialize};
use trunkline_types::TopicId;

use super::entry::{Trim, TrimPart};
use super::fact::Fact;
use super::retention::Retention;
use super::state::{Answer, State};
use super::topics::Topic;

/// Tracks whether stores may delete discarded records and deleted topics. They may once the corresponding
/// events are durable in every datacenter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gone {
    /// The last Raft index that discarded records or deleted a topic.
    last_void: u64,
    /// The events up to this index are durable in every datacenter.
    everywhere: u64,
}

impl Gone {
    /// Records that the entry at `index` discarded records or deleted a topic, if `discarded` is set.
    pub(super) fn void(&mut self, index: u64, is_any: bool) {
        if is_any {
            self.last_void = index;
        }
    }

    /// Returns the committed index up to which events are durable in every datacenter.
    pub fn everywhere(&self) -> u64 {
        self.everywhere
    }

    /// Returns the index of the last discard if it is not yet durable in every datacenter.
    pub fn waits_for(&self) -> Option<u64> {
        (self.last_void > self.everywhere).then_some(self.last_void)
    }
}

impl Topic {
    /// Returns the ID below which messages may be trimmed by age at retention time `retention_ms`.
    ///
    /// `acknowledged` is the ID below which every subscription has acknowledged all messages, or `None` if
    /// that is unknown.
    pub fn aged(&self, retention_ms: u64, acknowledged: Option<u64>) -> u64 {
        let by_age = self.older_than(self.retention.age_ms, retention_ms);
        self.unless_waited_for(by_age, retention_ms, acknowledged)
    }

    /// Adjusts the trim point `below` for a topic that retains unacknowledged messages. It is lowered to
    /// `acknowledged` (1 if unknown), but not below the messages that exceed the maximum age. For other
    /// topics, returns `below`.
    pub fn unless_waited_for(&self, below: u64, retention_ms: u64, acknowledged: Option<u64>) -> u64 {
        if self.retention.until_acknowledged_ms == 0 {
            return below;
        }
        let at_last = self.older_than(self.retention.age_at_most_ms(), retention_ms);
        below.min(acknowledged.unwrap_or(1)).max(at_last)
    }

    /// Returns `true` if a trim below this ID is consistent with the topic's state and options.
    fn may_trim(&self, below: u64, retention_ms: u64) -> bool {
        let by_age = || below <= self.older_than(self.retention.age_ms, retention_ms);
        below > self.trimmed && below <= self.next_id && (self.retention.bytes > 0 || by_age())
    }
}

impl State {
    /// Returns the state that controls when stores may delete discarded records.
    pub fn gone(&self) -> &Gone {
        &self.gone
    }

    pub(super) fn configure_topic(
        &mut self,
        index: u64,
        id: TopicId,
        configured: u64,
        options: &[u8],
        retention: Retention,
        facts: &mut Vec<Fact>,
    ) -> Answer {
        let Some(topic) = self.topics.get_mut(id) else { return Answer::NoTopic };
        let taken = topic.configured == configured;
        if taken && (&*topic.options, topic.retention) != (options, retention) {
            (topic.options, topic.retention, topic.configured) = (options.into(), retention, index);
            facts.push(Fact::TopicConfigured { topic: id, options: options.to_vec(), retention });
        }
        Answer::Configured { id, options: topic.options.to_vec(), taken }
    }

    pub(super) fn trim(&mut self, trim: &Trim, facts: &mut Vec<Fact>) -> Answer {
        self.time = self.time.advanced_to(trim.time);
        for &TrimPart { topic: id, configured, below } in &trim.topics {
            let retention_ms = self.time.retention_ms;
            let topic = self.topics.get_mut(id).filter(|topic| topic.configured == configured);
            if let Some(topic) = topic.filter(|topic| topic.may_trim(below, retention_ms)) {
                topic.trimmed = below;
                topic.ages.forget_below(below);
                facts.push(Fact::Trimmed { topic: id, below });
            }
        }
        if trim.everywhere > self.gone.everywhere && trim.everywhere <= self.applied {
            self.gone.everywhere = trim.everywhere;
            facts.push(Fact::Everywhere { index: trim.everywhere });
        }
        Answer::Noted(facts.len() as u64)
    }
}
