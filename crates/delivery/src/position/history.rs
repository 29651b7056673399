//! The state of a subscription that outlasts a seek.
//!
//! It refers to neither topic IDs nor subscription instances, so a restore copies it unchanged.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use trunkline_api::v1::SubscriptionHistory;
use trunkline_types::{IntervalSet, MessageId, TopicName};

use super::filters::FilterHistory;
use super::ids::{decode_range, decode_set, encode_range, encode_set, extend_bounded};
use super::redrives::Redrives;

/// A subscription's record of its earlier acknowledgements, filters, dead letters and redrives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The IDs that already existed when the subscription was created or last moved, from its start position on. Both a
    /// message and its redriven copy can be among them.
    pub replayed: Range<MessageId>,
    /// The IDs that were acknowledged before the latest seek. They are not dead-lettered because of their TTL.
    pub finished: IntervalSet,
    /// The earlier filters.
    pub filters: FilterHistory,
    /// The redriven copies that the subscription has not acknowledged.
    pub redrives: Redrives,
    /// The number of dead letters that have not been redriven. It includes expired ones, and can be too high.
    waiting_dead_letters: u64,
    /// The topic that has received the latest dead letter.
    dead_letter_topic: Option<TopicName>,
    /// The highest ID of a recorded copy. Used to recognize a repeated record.
    last_redriven_id: MessageId,
}

impl History {
    /// Returns the history of a new subscription. See [`Self::replayed`].
    pub fn new(replayed: Range<MessageId>) -> Self {
        Self { replayed, ..Self::default() }
    }

    /// Adds `acknowledged` to [`Self::finished`].
    pub fn finish(&mut self, acknowledged: &IntervalSet) {
        extend_bounded(&mut self.finished, acknowledged.iter());
    }

    /// Records a seek, which discards `acknowledged`.
    pub(super) fn seek(&mut self, acknowledged: &IntervalSet, replayed: Range<MessageId>) {
        self.finish(acknowledged);
        for revisited in self.filters.take_revisited() {
            self.finish(&revisited);
        }
        self.replayed = replayed;
    }

    /// Records that `count` further messages move to the dead-letter topic `to`.
    pub(super) fn record_dead_letters(&mut self, count: u64, to: Option<TopicName>) {
        self.waiting_dead_letters = self.waiting_dead_letters.saturating_add(count);
        self.dead_letter_topic = to.or(self.dead_letter_topic.take());
    }

    /// Records redriven copies. `first_redrives` of them belong to dead letters that count as waiting. Idempotent.
    pub(super) fn record_redrives(&mut self, mut copies: Redrives, first_redrives: u64) {
        if let Some(last_id) = copies.last_id().filter(|id| *id > self.last_redriven_id) {
            self.last_redriven_id = last_id;
            self.waiting_dead_letters = self.waiting_dead_letters.saturating_sub(first_redrives);
        }
        // A client may have been faster than this record.
        copies.remove(&self.finished);
        self.redrives.add(copies);
    }

    /// Returns the dead-letter topic, if it has received messages that have not been redriven and acknowledged.
    pub fn topic_with_waiting_dead_letters(&self) -> Option<&TopicName> {
        self.dead_letter_topic.as_ref().filter(|_| self.waiting_dead_letters > 0 || !self.redrives.is_empty())
    }

    /// Returns the protobuf form, which pop servers and backups use.
    pub fn to_message(&self) -> SubscriptionHistory {
        let (earlier_filters, revisited) = self.filters.to_messages();
        SubscriptionHistory {
            replayed: Some(encode_range(MessageId::raw_range(&self.replayed))),
            finished: encode_set(&self.finished),
            earlier_filters,
            revisited,
            redrives: self.redrives.to_messages(),
            waiting_dead_letters: self.waiting_dead_letters,
            dead_letter_topic: self.dead_letter_topic.clone().map(String::from).unwrap_or_default(),
            last_redriven_id: self.last_redriven_id.0,
        }
    }

    /// Reverses [`Self::to_message`]. A missing message is an empty history. Returns `None` if a field is invalid or
    /// exceeds its limit.
    pub fn from_message(message: Option<&SubscriptionHistory>) -> Option<Self> {
        let Some(message) = message else { return Some(Self::default()) };
        let topic =
            (!message.dead_letter_topic.is_empty()).then(|| TopicName::new(&message.dead_letter_topic));
        Some(Self {
            replayed: MessageId::range(message.replayed.as_ref().map_or(Some(0..0), decode_range)?),
            finished: decode_set(&message.finished)?,
            filters: FilterHistory::from_messages(&message.earlier_filters, &message.revisited)?,
            redrives: Redrives::from_messages(&message.redrives)?,
            waiting_dead_letters: message.waiting_dead_letters,
            dead_letter_topic: topic.transpose().ok()?,
            last_redriven_id: MessageId(message.last_redriven_id),
        })
    }
}
