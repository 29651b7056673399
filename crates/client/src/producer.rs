//! Assigns partitions and deduplication keys to messages, so that a push with an unknown outcome can be retried. A key
//! is a random producer ID and the partition's next sequence number.
//!
//! **Invariant** (I6): each partition deduplicates separately, so a message that may have been stored keeps its partition
//! and its key.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use trunkline_api::v1::Message;
use trunkline_rpc::Process;
use trunkline_types::{MutexExt as _, Partition, PartitionCount, Partitioner, ProducerId, hash64};

/// The number of topics beyond which a new producer ID is generated, and the numbers of partitions are forgotten.
const TOPICS_MAX: usize = 1 << 16;
/// The number of failures in one topic after which a new producer ID is generated. Failed messages leave gaps in the
/// sequence numbers, and the cluster must remember each gap. A new ID costs more, in every topic.
const FAILURES_MAX: u32 = 256;

/// A message that is being pushed, and the fields of it that the client has set.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) message: Message,
    /// Whether an attempt may have stored the message. Later attempts never clear this flag.
    pub(crate) maybe_stored: bool,
    /// Whether the client has assigned the deduplication key.
    is_numbered: bool,
    /// If the client has chosen the partition, the number of partitions that it has assumed.
    chosen_among: Option<PartitionCount>,
}

impl Outgoing {
    /// `partition` applies unless the message names one.
    pub(crate) fn new(mut message: Message, partition: Option<Partition>) -> Self {
        message.partition = message.partition.or(partition.map(Partition::get));
        Self { message, maybe_stored: false, is_numbered: false, chosen_among: None }
    }

    pub(crate) fn chosen_among(&self) -> Option<PartitionCount> {
        self.chosen_among
    }

    /// Returns whether the client has assigned the deduplication key, and may still remove it.
    pub(crate) fn may_drop_key(&self) -> bool {
        self.is_numbered && !self.maybe_stored
    }

    /// Removes the deduplication key and the partition, if the client has set them.
    pub(crate) fn reset(&mut self) {
        assert!(!self.maybe_stored, "a retry must be recognized as a duplicate");
        if std::mem::take(&mut self.is_numbered) {
            (self.message.producer_id, self.message.producer_sequence) = (Bytes::new(), 0);
        }
        if self.chosen_among.take().is_some() {
            self.message.partition = None;
        }
    }

    /// Prepares a retry after `WRONG_PARTITION` from a topic with `count` partitions. Returns whether the message has
    /// changed.
    pub(crate) fn adapt_to(&mut self, count: PartitionCount) -> bool {
        if self.chosen_among.is_none_or(|assumed| assumed == count) {
            return false;
        }
        if !self.maybe_stored {
            self.reset();
            return true;
        }
        // A message that names no partition can have been stored only in the first.
        let is_unnamed = self.message.partition.is_none();
        self.message.partition.get_or_insert(0);
        is_unnamed
    }
}

/// Returns the `assumed_partitions` of a request with these messages.
pub(crate) fn assumed_partitions<'a>(mut messages: impl Iterator<Item = &'a Outgoing> + Clone) -> u32 {
    if messages.clone().any(|outgoing| outgoing.maybe_stored) {
        return 0;
    }
    let of_key = |outgoing: &Outgoing| outgoing.message.key_bytes().and(outgoing.chosen_among);
    messages.find_map(of_key).map_or(0, PartitionCount::get)
}

/// The fields that [`Producer::assign`] sets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AssignmentRules {
    /// Whether messages get deduplication keys.
    pub(crate) numbers: bool,
    /// Whether messages are compressed. They then need a partition even without a deduplication key.
    pub(crate) compresses: bool,
    pub(crate) count: PartitionCount,
    /// Whether to name the partition if `count` is 1. The server otherwise rejects the push if there are more.
    pub(crate) names_only_partition: bool,
}

/// The current producer ID and its sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct Producer {
    /// Empty until the first call of [`Self::assign`].
    id: Bytes,
    /// For each topic, the last sequence number by partition, or `None` if the topic has reached its producer limit.
    topics: BTreeMap<String, Option<BTreeMap<u32, u64>>>,
    /// The number of failures, by topic.
    failures: BTreeMap<String, u32>,
}

impl Producer {
    /// Assigns a partition, the producer ID and that partition's next sequence number to each message that has no producer
    /// ID. The messages without a key all get the same partition. Assigns no keys if the topic has reached its producer
    /// limit.
    pub(crate) fn assign<'a>(
        &mut self,
        process: &Process,
        topic: &str,
        rules: AssignmentRules,
        messages: impl IntoIterator<Item = &'a mut Outgoing>,
    ) {
        if !rules.numbers && !rules.compresses {
            return;
        }
        if self.id.is_empty()
            || self.failures.get(topic) >= Some(&FAILURES_MAX)
            || self.topics.len() > TOPICS_MAX
        {
            *self = Self { id: generate_id(process), ..Self::default() };
        }
        if !self.topics.contains_key(topic) {
            self.topics.insert(topic.to_owned(), Some(BTreeMap::new()));
        }
        let mut sequences = self.topics.get_mut(topic).and_then(Option::as_mut).filter(|_| rules.numbers);
        let partitioner = Partitioner::new(rules.count, hash64(&self.id), process.wall_clock_ms());
        let is_named = rules.names_only_partition || rules.count > PartitionCount::ONE;
        for outgoing in messages.into_iter().filter(|outgoing| outgoing.message.producer_id.is_empty()) {
            let message = &mut outgoing.message;
            if message.partition.is_none() && (sequences.is_some() || rules.compresses) {
                outgoing.chosen_among = Some(rules.count);
                message.all_partitions = message.null_payload;
                message.partition = is_named.then(|| partitioner.choose(message.key_bytes()).get());
            }
            if let Some(sequences) = &mut sequences {
                let last = sequences.entry(message.partition.unwrap_or(0)).or_default();
                *last += 1;
                (message.producer_id, message.producer_sequence) = (self.id.clone(), *last);
                outgoing.is_numbered = true;
            }
        }
    }

    /// Returns whether `id` is the current producer ID.
    pub(crate) fn is_own(&self, id: &Bytes) -> bool {
        !id.is_empty() && *id == self.id
    }

    /// Records that a message of this producer was not acknowledged.
    pub(crate) fn record_failure(&mut self, topic: &str) {
        if self.topics.contains_key(topic) {
            *self.failures.entry(topic.to_owned()).or_default() += 1;
        }
    }

    /// Stops assigning keys for `topic`, because it has reached its producer limit.
    pub(crate) fn disable_for_topic(&mut self, topic: &str) {
        if self.topics.insert(topic.to_owned(), None) != Some(None) {
            tracing::warn!(
                topic,
                "the limit on producers is reached; pushes to this topic are not deduplicated"
            );
        }
    }
}

/// Generates a random producer ID with the prefix that marks it as generated.
fn generate_id(process: &Process) -> Bytes {
    let mut id = [process.random().to_be_bytes(), process.random().to_be_bytes()].concat();
    id[..ProducerId::GENERATED_PREFIX.len()].copy_from_slice(&ProducerId::GENERATED_PREFIX);
    id.into()
}

/// The numbers of partitions that servers have reported in response to pushes. A topic without an entry counts as having
/// one.
#[derive(Debug, Default)]
pub(crate) struct PartitionCounts(Mutex<BTreeMap<String, PartitionCount>>);

impl PartitionCounts {
    pub(crate) fn get(&self, topic: &str) -> PartitionCount {
        self.0.locked().get(topic).copied().unwrap_or_default()
    }

    pub(crate) fn set(&self, topic: &str, count: PartitionCount) {
        let mut counts = self.0.locked();
        if counts.len() >= TOPICS_MAX {
            counts.clear();
        }
        counts.insert(topic.to_owned(), count);
    }

    /// Applies the field `partitions` of a successful result. `assumed` is [`Outgoing::chosen_among`] of its message.
    ///
    /// A lower number means that the topic was created again, unless the message was sent before the topic grew.
    pub(crate) fn learn(&self, topic: &str, partitions: u32, assumed: Option<PartitionCount>) {
        let (current, reported) = (self.get(topic), PartitionCount::new(partitions));
        if let Some(count) = reported
            && (count > current || (count < current && assumed == Some(current)))
        {
            self.set(topic, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::SimulatedProcess;

    use super::*;

    const RULES: AssignmentRules = AssignmentRules {
        numbers: true,
        compresses: false,
        count: PartitionCount::ONE,
        names_only_partition: false,
    };

    fn count(count: u32) -> PartitionCount {
        PartitionCount::new(count).unwrap()
    }

    fn plain<const N: usize>() -> [Outgoing; N] {
        std::array::from_fn(|_| Outgoing::new(Message::default(), None))
    }

    fn sequences(messages: &[Outgoing]) -> Vec<u64> {
        messages.iter().map(|outgoing| outgoing.message.producer_sequence).collect()
    }

    #[test]
    fn assigns_sequences_per_topic() {
        let process = SimulatedProcess::standalone(1).process();
        let (mut producer, mut messages) = (Producer::default(), plain::<3>());
        messages[1].message.producer_id = vec![7; 16].into();
        messages[1].message.producer_sequence = 9;
        producer.assign(&process, "a", RULES, &mut messages);
        assert_eq!(sequences(&messages), [1, 9, 2]);
        assert!(messages[0].may_drop_key() && !messages[1].may_drop_key());
        for (topic, first) in [("a", 3), ("b", 1), ("a", 4)] {
            let mut single = plain::<1>();
            producer.assign(&process, topic, RULES, &mut single);
            assert_eq!(
                (sequences(&single), &single[0].message.producer_id),
                (vec![first], &messages[0].message.producer_id),
                "{topic}"
            );
        }
        producer.disable_for_topic("a");
        let mut single = plain::<1>();
        producer.assign(&process, "a", RULES, &mut single);
        assert_eq!(single[0].message, Message::default());
    }

    #[test]
    fn id_changes_after_many_failures_in_the_same_topic() {
        let process = SimulatedProcess::standalone(1).process();
        let (mut producer, mut messages) = (Producer::default(), plain::<2>());
        producer.assign(&process, "a", RULES, &mut messages[..1]);
        (0..FAILURES_MAX).for_each(|_| producer.record_failure("a"));
        producer.assign(&process, "b", RULES, []);
        assert!(producer.is_own(&messages[0].message.producer_id));
        producer.assign(&process, "a", RULES, &mut messages[1..]);
        assert_eq!(sequences(&messages), [1, 1]);
        assert_ne!(messages[0].message.producer_id, messages[1].message.producer_id);
        messages[0].reset();
        assert_eq!(messages[0].message, Message::default());
    }

    #[test]
    fn message_that_may_be_stored_keeps_its_partition_and_key() {
        let process = SimulatedProcess::standalone(1).process();
        // (assumed number, may be stored, actual number, expected change, expected partition).
        // The key's hash is 16 modulo 50.
        for (assumed, maybe_stored, actual, changes, partition) in [
            (1, false, 50, true, None),
            (1, true, 50, true, Some(0)),
            (50, false, 2, true, None),
            (50, true, 2, false, Some(16)),
            (50, false, 50, false, Some(16)),
        ] {
            let mut outgoing =
                Outgoing::new(Message { key: "foobar".to_owned(), ..Message::default() }, None);
            let rules = AssignmentRules { count: count(assumed), ..RULES };
            Producer::default().assign(&process, "a", rules, [&mut outgoing]);
            outgoing.maybe_stored = maybe_stored;
            assert_eq!((outgoing.adapt_to(count(actual)), outgoing.message.partition), (changes, partition));
            assert_eq!(outgoing.message.producer_sequence, u64::from(partition.is_some()));
        }
    }

    #[test]
    fn late_result_does_not_undo_growth() {
        let counts = PartitionCounts::default();
        for (reported, assumed, expected) in [(4, 1, 4), (0, 1, 4), (8, 4, 8), (4, 4, 8), (2, 8, 2)] {
            counts.learn("a", reported, Some(count(assumed)));
            assert_eq!(counts.get("a"), count(expected), "{reported} after assuming {assumed}");
        }
    }
}
