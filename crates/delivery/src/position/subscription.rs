//! The replicated state of one subscription.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use trunkline_types::access::PrincipalName;
use trunkline_types::limits::DELIVERY_COUNTS_MAX;
use trunkline_types::{
    ConsumerName, FencingToken, Generation, IntervalSet, MessageId, NodeId, ProducerSeq, TopicId, TopicName,
};

use crate::token::TokenKey;

/// The starting point that a client requested for a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// After the topic's last message.
    Latest,
    /// At the oldest message that retention has kept.
    Earliest,
    /// At this message ID.
    Id(MessageId),
    /// At the first message that was ordered at or after this time, in milliseconds since the Unix epoch.
    Time(u64),
}

/// Determines how deliveries are acknowledged. New variants must be added at the end, because the encoding
/// uses their index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AckMode {
    /// By the next Pop of the same client, or by an Ack.
    OnNextPop,
    /// Only by presenting the delivery's token.
    Explicit,
    /// Before the delivery, so each message is delivered at most once.
    Immediate,
}

/// The exponential backoff before a message is redelivered after a nack or a missed ack deadline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// The delay after the first failed attempt. It doubles with each further failure.
    pub min_ms: u32,
    /// The maximum delay. At least `min_ms`.
    pub max_ms: u32,
}

/// A subscription's dead-letter policy: after `attempts_max` failed deliveries, a message is moved to `topic`
/// instead of being delivered again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// The topic that receives the messages that are out of attempts.
    pub topic: TopicName,
    /// The number of failed attempts after which a message is dead-lettered. At least 1.
    pub attempts_max: u32,
    /// The principal that set the policy. Dead letters are pushed with its permissions. `None` if the policy was set
    /// by a caller that needs no grants.
    pub owner: Option<PrincipalName>,
}

/// The encoding of [`Options::dead_letter`]. Postcard encodes the first two variants like an `Option`, so versions
/// that know no owners can read a policy without one, and the reverse.
#[derive(Serialize, Deserialize)]
enum EncodedDeadLetter {
    None,
    WithoutOwner(TopicName, u32),
    WithOwner(TopicName, u32, PrincipalName),
}

impl EncodedDeadLetter {
    #[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
    fn encode<S: Serializer>(policy: &Option<DeadLetter>, serializer: S) -> Result<S::Ok, S::Error> {
        let encoded = match policy.clone() {
            None => Self::None,
            Some(DeadLetter { topic, attempts_max, owner: None }) => Self::WithoutOwner(topic, attempts_max),
            Some(DeadLetter { topic, attempts_max, owner: Some(owner) }) => {
                Self::WithOwner(topic, attempts_max, owner)
            }
        };
        encoded.serialize(serializer)
    }

    fn decode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<DeadLetter>, D::Error> {
        Ok(match Self::deserialize(deserializer)? {
            Self::None => None,
            Self::WithoutOwner(topic, attempts_max) => Some(DeadLetter { topic, attempts_max, owner: None }),
            Self::WithOwner(topic, attempts_max, owner) => {
                Some(DeadLetter { topic, attempts_max, owner: Some(owner) })
            }
        })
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
}

/// Maps the ID of each message that is being moved to the dead-letter topic to the producer ID and sequence number
/// for that push. If a new dispatcher repeats the push, it uses the same values, so the topic gets no duplicate.
pub type DeadLetterDedupKeys = BTreeMap<MessageId, ProducerSeq>;

/// The settings that a client chooses for a subscription: where it starts, and how messages are acknowledged and
/// retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// The starting point requested at creation. It never changes.
    pub start: Start,
    /// Determines how deliveries are acknowledged.
    pub ack_mode: AckMode,
    /// The time after which an unacknowledged message is redelivered.
    pub ack_deadline_ms: u32,
    /// The delay before a redelivery.
    pub retry: Retry,
    /// The dead-letter policy. Without one, a message is redelivered until it expires.
    #[serde(serialize_with = "EncodedDeadLetter::encode", deserialize_with = "EncodedDeadLetter::decode")]
    pub dead_letter: Option<DeadLetter>,
}

impl Options {
    /// Returns the options as a client states them, which is without the owner of the dead-letter policy.
    pub(super) fn without_owner(&self) -> Self {
        let dead_letter = self.dead_letter.clone().map(|policy| DeadLetter { owner: None, ..policy });
        Self { dead_letter, ..*self }
    }
}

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
}

impl Subscription {
    /// Starts a new generation without acknowledgements or a dispatcher. Returns the previous dispatcher.
    pub(super) fn start_generation(&mut self, start_id: MessageId, seek: u64) -> Option<DispatcherNode> {
        self.generation = Generation(self.generation.0.saturating_add(1));
        (self.start_id, self.last_seek) = (start_id.max(MessageId::FIRST), seek);
        self.acknowledged = IntervalSet::new();
        self.counts = BTreeMap::new();
        self.dead_letter_keys = DeadLetterDedupKeys::new();
        self.fencing_token = FencingToken(self.fencing_token.0.saturating_add(1));
        self.dispatcher.take()
    }

    /// Returns the subscription's position: the highest message ID up to which all messages are acknowledged.
    pub fn position(&self) -> MessageId {
        MessageId(self.acknowledged.first_missing(self.start_id.0)).saturating_sub(1)
    }

    /// Merges newer counts, and drops those of acknowledged messages.
    pub(super) fn merge_counts(&mut self, newer: BTreeMap<MessageId, AttemptCounts>) {
        self.counts.extend(newer);
        self.counts.retain(|&id, _| id >= self.start_id && !self.acknowledged.contains(id.0));
        // Keep the lowest IDs, because they hold the position back.
        while self.counts.len() > DELIVERY_COUNTS_MAX {
            self.counts.pop_last();
        }
    }

    /// Adds deduplication keys. A key is kept as long as its message has counts.
    pub(super) fn merge_dead_letter_keys(&mut self, added: DeadLetterDedupKeys) {
        self.dead_letter_keys.extend(added);
        self.dead_letter_keys.retain(|id, _| self.counts.contains_key(id));
    }

    pub(super) fn is_current(&self, instance: u64, generation: Generation, token: FencingToken) -> bool {
        (self.instance, self.generation, self.fencing_token) == (instance, generation, token)
    }
}
