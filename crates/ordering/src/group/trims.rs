//! Applies retention to the group's state. Messages are removed by a committed trim. Discarded records may be
//! deleted once the event that discarded them is durable in every datacenter.
//!
//! **Invariant** (I10): a message is trimmed by age only if it is old enough at the retention time of the
//! trim entry. A trim is rejected if it was proposed under other topic options or extends beyond the assigned
//! IDs.

use serde::{Deserialize, Serialize};
use trunkline_types::TopicId;

use super::entry::{Trim, TrimPart};
use super::event::OrderEvent;
use super::retention::Retention;
use super::state::{ApplyResult, GroupState};
use super::topics::Topic;

/// Tracks whether stores may delete discarded records and deleted topics. They may once the corresponding
/// events are durable in every datacenter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscardTracker {
    /// The last Raft index that discarded records or deleted a topic.
    last_discard_index: u64,
    /// The events up to this index are durable in every datacenter.
    durable_everywhere: u64,
}

impl DiscardTracker {
    /// Records that the entry at `index` discarded records or deleted a topic, if `discarded` is set.
    pub(super) fn record_discard(&mut self, index: u64, discarded: bool) {
        if discarded {
            self.last_discard_index = index;
        }
    }

    /// Returns the committed index up to which events are durable in every datacenter.
    pub fn durable_everywhere(&self) -> u64 {
        self.durable_everywhere
    }

    /// Returns the index of the last discard if it is not yet durable in every datacenter.
    pub fn pending_index(&self) -> Option<u64> {
        (self.last_discard_index > self.durable_everywhere).then_some(self.last_discard_index)
    }
}

impl Topic {
    /// Returns the ID below which messages may be trimmed by age at retention time `retention_ms`.
    ///
    /// `acknowledged` is the ID below which every subscription has acknowledged all messages, or `None` if
    /// that is unknown.
    pub fn expired_below(&self, retention_ms: u64, acknowledged: Option<u64>) -> u64 {
        let by_age = self.older_than(self.retention.age_ms, retention_ms);
        self.retain_unacknowledged(by_age, retention_ms, acknowledged)
    }

    /// Adjusts the trim point `below` for a topic that retains unacknowledged messages. It is lowered to
    /// `acknowledged` (1 if unknown), but not below the messages that exceed the maximum age. For other
    /// topics, returns `below`.
    pub fn retain_unacknowledged(&self, below: u64, retention_ms: u64, acknowledged: Option<u64>) -> u64 {
        if self.retention.until_acknowledged_ms == 0 {
            return below;
        }
        let by_max_age = self.older_than(self.retention.max_age_ms(), retention_ms);
        below.min(acknowledged.unwrap_or(1)).max(by_max_age)
    }

    /// Returns `true` if a trim below this ID is consistent with the topic's state and options.
    fn may_trim(&self, below: u64, retention_ms: u64) -> bool {
        let by_age = || below <= self.older_than(self.retention.age_ms, retention_ms);
        below > self.earliest_id && below <= self.next_id && (self.retention.bytes > 0 || by_age())
    }
}

impl GroupState {
    /// Returns the state that controls when stores may delete discarded records.
    pub fn discards(&self) -> &DiscardTracker {
        &self.discards
    }

    pub(super) fn configure_topic(
        &mut self,
        index: u64,
        id: TopicId,
        config_index: u64,
        options: &[u8],
        retention: Retention,
        events: &mut Vec<OrderEvent>,
    ) -> ApplyResult {
        let Some(topic) = self.topics.get_mut(id) else { return ApplyResult::TopicNotFound };
        let accepted = topic.config_index == config_index;
        if accepted && (&*topic.options, topic.retention) != (options, retention) {
            (topic.options, topic.retention, topic.config_index) = (options.into(), retention, index);
            events.push(OrderEvent::TopicConfigured { topic: id, options: options.to_vec(), retention });
        }
        ApplyResult::Configured { id, options: topic.options.to_vec(), accepted }
    }

    pub(super) fn trim(&mut self, trim: &Trim, events: &mut Vec<OrderEvent>) -> ApplyResult {
        self.time = self.time.advanced_to(trim.time);
        for &TrimPart { topic: id, config_index, below } in &trim.topics {
            let retention_ms = self.time.retention_ms;
            let topic = self.topics.get_mut(id).filter(|topic| topic.config_index == config_index);
            if let Some(topic) = topic.filter(|topic| topic.may_trim(below, retention_ms)) {
                topic.earliest_id = below;
                topic.ages.forget_below(below);
                events.push(OrderEvent::Trimmed { topic: id, below });
            }
        }
        if trim.durable_everywhere > self.discards.durable_everywhere
            && trim.durable_everywhere <= self.applied
        {
            self.discards.durable_everywhere = trim.durable_everywhere;
            events.push(OrderEvent::DurableEverywhere { index: trim.durable_everywhere });
        }
        ApplyResult::Changed(events.len() as u64)
    }
}
