//! The replicated state of one subscription.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use trunkline_types::limits::{ACKNOWLEDGED_RANGES_MAX, DELIVERY_COUNTS_MAX};
use trunkline_types::{
    ConsumerName, FencingToken, Generation, IntervalSet, MessageId, NodeId, ProducerSeq, TopicId, TopicName,
};

use super::errors::StoredErrors;
use super::filters::FilterChange;
use super::history::History;
use super::options::Options;
use crate::token::TokenKey;

/// The time for which a message is held back after a failed delivery.
///
/// A dispatcher states its end on its own monotonic clock. The position group stores it as a commit time of the
/// topic's ordering group, which all pop servers share. The pop server converts between the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryDelay {
    /// The end of the delay, in milliseconds.
    pub ends_at_ms: u64,
    /// The length of the whole delay, in milliseconds. Above 0.
    pub length_ms: u32,
}

impl RetryDelay {
    /// A commit time that is never reached, for a delay whose end is unknown.
    const UNKNOWN_END_MS: u64 = 1 << 48;

    /// Returns a delay that starts at `now_ms`, or `None` if `length_ms` is 0.
    pub(crate) fn starting(now_ms: u64, length_ms: u64) -> Option<Self> {
        let length_ms = u32::try_from(length_ms).unwrap_or(u32::MAX);
        (length_ms > 0).then_some(Self { ends_at_ms: now_ms + u64::from(length_ms), length_ms })
    }

    /// Converts from a dispatcher's clock, which reads `now_ms`, to the commit time, which reads `commit_time_ms`. If
    /// the commit time is unknown, the next dispatcher waits for the whole delay.
    pub fn to_commit_time(self, now_ms: u64, commit_time_ms: Option<u64>) -> Self {
        let remaining_ms = self.ends_at_ms.saturating_sub(now_ms);
        let ends_at_ms = commit_time_ms.map_or(Self::UNKNOWN_END_MS, |ms| ms.saturating_add(remaining_ms));
        Self { ends_at_ms, ..self }
    }

    /// Reverses [`Self::to_commit_time`]. At most the whole delay remains, even if the commit time is wrong or
    /// unknown.
    pub fn to_dispatcher_time(self, now_ms: u64, commit_time_ms: Option<u64>) -> Self {
        let remaining_ms = self.ends_at_ms.saturating_sub(commit_time_ms.unwrap_or(0));
        Self { ends_at_ms: now_ms + remaining_ms.min(self.length_ms.into()), ..self }
    }
}

/// The number of failed delivery attempts of one message, and how many of them were nacks. Used to compute the
/// retry delay and to decide when the message moves to the dead-letter topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptCounts {
    /// The number of attempts that ended in a nack, a missed ack deadline or a disconnect.
    pub deliveries: u32,
    /// The number of nacks.
    pub nacks: u32,
    /// The delay after the last failed attempt, which may be over.
    pub delay: Option<RetryDelay>,
}

/// Maps the ID of each message that is being moved to the dead-letter topic to the producer ID and sequence number
/// for that push. If a new dispatcher repeats the push, it uses the same values, so the topic gets no duplicate.
pub type DeadLetterDedupKeys = BTreeMap<MessageId, ProducerSeq>;

/// The pop server that is a subscription's dispatcher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DispatcherNode {
    /// The server's node ID. A pop server gets a new one at each start.
    pub node: NodeId,
    /// The name of the server's datacenter.
    pub datacenter: String,
    /// The `HOST:PORT` of the server's internal listener.
    pub address: String,
}

/// The committed state of a subscription: its options, its acknowledgements and its dispatcher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// The ID of the topic.
    pub topic_id: TopicId,
    /// The name of the topic.
    pub topic: TopicName,
    /// The name of the consumer.
    pub consumer: ConsumerName,
    /// The Raft log index that created the subscription. Distinguishes it from earlier subscriptions with the
    /// same name.
    pub instance: u64,
    /// The current options.
    pub options: Options,
    /// The number of seeks so far.
    pub generation: Generation,
    /// The first ID to deliver, as set by the subscription's creation or latest seek.
    pub start_id: MessageId,
    /// The acknowledged IDs at or above `start_id`.
    pub acknowledged: IntervalSet,
    /// The current dispatcher. `None` before the first acquisition and after a seek.
    pub dispatcher: Option<DispatcherNode>,
    /// Incremented by each acquisition and each seek, which fences off the previous dispatcher. Starts at 0.
    pub fencing_token: FencingToken,
    /// The failed attempts of unacknowledged messages, by ID. Holds at most [`DELIVERY_COUNTS_MAX`] entries.
    pub counts: BTreeMap<MessageId, AttemptCounts>,
    /// The number of changes to the options so far.
    pub revision: u64,
    /// The ID of the latest seek, or 0. Used to recognize a retry of that seek.
    pub last_seek: u64,
    /// Signs the subscription's ack tokens.
    pub token_key: TokenKey,
    /// The deduplication keys of the messages in `counts` that are being dead-lettered.
    pub dead_letter_keys: DeadLetterDedupKeys,
    /// The number of entries that have shown that the subscription is in use. It changes only while
    /// the option `delete_after_idle` is set.
    pub activity: u64,
    /// The state that outlasts a seek.
    pub history: History,
    /// Set if the filter has changed since the latest acquisition.
    pub filter_change: Option<FilterChange>,
    /// Whether a client held a message at the latest commit.
    pub holds_messages: bool,
    /// The error texts of messages in `counts`.
    pub errors: StoredErrors,
}

/// The acknowledgements of a subscription, in a constant size. Used to compute its lag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AckSummary {
    /// The ID after the highest acknowledged one, or the first ID to deliver if none is acknowledged.
    pub end: MessageId,
    /// The number of unacknowledged IDs below `end`.
    pub unacknowledged: u64,
}

impl AckSummary {
    /// Summarizes `acknowledged`, which has no IDs below `start_id`.
    pub(crate) fn new(start_id: MessageId, acknowledged: &IntervalSet) -> Self {
        let end = acknowledged.last().map_or(start_id, |last| MessageId(last + 1));
        Self { end, unacknowledged: end.saturating_since(start_id).saturating_sub(acknowledged.len()) }
    }
}

impl Subscription {
    /// Starts a new generation without acknowledgements or a dispatcher. Returns the previous dispatcher. `end_id` is the
    /// ID after the topic's last message.
    pub(super) fn start_generation(
        &mut self,
        start_id: MessageId,
        end_id: MessageId,
        seek: u64,
    ) -> Option<DispatcherNode> {
        self.generation = Generation(self.generation.0.saturating_add(1));
        (self.start_id, self.last_seek) = (start_id.max(MessageId::FIRST), seek);
        self.history.seek(&self.acknowledged, self.start_id..end_id.max(self.start_id));
        (self.filter_change, self.holds_messages) = (None, false);
        self.acknowledged = IntervalSet::new();
        (self.counts, self.errors) = (BTreeMap::new(), StoredErrors::default());
        self.dead_letter_keys = DeadLetterDedupKeys::new();
        self.fencing_token = FencingToken(self.fencing_token.0.saturating_add(1));
        self.dispatcher.take()
    }

    /// Returns the subscription's position: the highest message ID up to which all messages are acknowledged.
    pub fn position(&self) -> MessageId {
        MessageId(self.acknowledged.first_missing(self.start_id.0)).saturating_sub(1)
    }

    /// Returns the summary of the committed acknowledgements.
    pub fn ack_summary(&self) -> AckSummary {
        AckSummary::new(self.start_id, &self.acknowledged)
    }

    /// Adds the IDs of `added` from `start_id` on, and drops their counts. Returns `false`, and changes nothing, if
    /// the result would have too many ranges.
    pub(super) fn merge_acknowledged(&mut self, added: &IntervalSet) -> bool {
        let start = self.start_id.0;
        let ranges = || added.iter().map(|range| range.start.max(start)..range.end.max(start));
        if self.acknowledged.range_count() + added.range_count() > ACKNOWLEDGED_RANGES_MAX {
            let mut all = self.acknowledged.clone();
            ranges().for_each(|range| _ = all.insert(range));
            if all.range_count() > ACKNOWLEDGED_RANGES_MAX {
                return false;
            }
        }
        for range in ranges() {
            self.counts.extract_if(MessageId::range(range.clone()), |_, _| true).for_each(drop);
            self.acknowledged.insert(range);
        }
        true
    }

    /// Makes IDs that were reserved in ack mode IMMEDIATE unacknowledged again.
    pub(super) fn release(&mut self, ids: &IntervalSet) {
        for range in ids.iter() {
            self.history.filters.release(&range);
            self.acknowledged.remove(range);
        }
    }

    /// Applies the filter `new` from the ID `from` on, and returns whether that changes anything. The caller must then
    /// store `new` in the options.
    pub(super) fn change_filter(&mut self, new: &str, from: MessageId) -> bool {
        let current = &self.options.values.filter;
        let forgotten_end = self.history.filters.change(current, new, from, &mut self.filter_change);
        let is_changed = forgotten_end.is_some();
        // Only its own filter shows whether an acknowledged message was delivered.
        self.history.remove_from_replay(forgotten_end.unwrap_or_default());
        if is_changed && from < self.start_id {
            // After a restore, the replay begins below `start_id`. Those IDs cannot be revisited, so their new filter
            // does not show whether they were delivered.
            self.history.remove_from_replay(self.start_id);
        }
        self.revisit();
        is_changed
    }

    /// Takes back the acknowledgements that the dispatcher has made under a filter that no longer applies.
    pub(super) fn revisit(&mut self) {
        if let Some(change) = &self.filter_change {
            self.history.filters.revisit(change, &mut self.acknowledged);
        }
    }

    /// Merges the newer counts and error texts of unacknowledged messages.
    pub(super) fn merge_counts(
        &mut self,
        mut newer: BTreeMap<MessageId, AttemptCounts>,
        errors: &StoredErrors,
    ) {
        newer.retain(|&id, _| id >= self.start_id && !self.acknowledged.contains(id.0));
        self.counts.extend(newer);
        // Keep the lowest IDs, because they hold the position back.
        while self.counts.len() > DELIVERY_COUNTS_MAX {
            self.counts.pop_last();
        }
        self.errors.merge(errors, |id| self.counts.contains_key(&id));
    }

    /// Adds deduplication keys. A key is kept as long as its message has counts.
    pub(super) fn merge_dead_letter_keys(&mut self, added: DeadLetterDedupKeys) {
        let is_new =
            |id: &&MessageId| self.counts.contains_key(*id) && !self.dead_letter_keys.contains_key(*id);
        let new_count = added.keys().filter(is_new).count() as u64;
        if new_count > 0 {
            self.history.record_dead_letters(new_count, self.options.values.dead_letter_topic());
        }
        self.dead_letter_keys.extend(added);
        self.dead_letter_keys.retain(|id, _| self.counts.contains_key(id));
    }

    /// Records that the subscription is in use.
    pub(super) fn record_activity(&mut self) {
        self.activity = self.activity.wrapping_add(self.options.delete_after_idle_ms().is_some().into());
    }

    pub(super) fn is_current(&self, instance: u64, generation: Generation, token: FencingToken) -> bool {
        (self.instance, self.generation, self.fencing_token) == (instance, generation, token)
    }
}
