//! Assigns deduplication keys to messages, so that a push with an unknown outcome can be retried. A key is a
//! random producer ID and the topic's next sequence number.

use std::collections::BTreeMap;

use bytes::Bytes;
use trunkline_api::v1::Message;
use trunkline_rpc::Process;
use trunkline_types::ProducerId;

/// The number of topics beyond which a new producer ID is generated.
const TOPICS_MAX: usize = 1 << 16;
/// The number of failures after which a new producer ID is generated. Failed messages leave gaps in the
/// sequence numbers, and the cluster must remember each gap.
const FAILURES_MAX: u32 = 256;

/// The current producer ID and its sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct Producer {
    /// Empty until the first message is assigned a key.
    id: Bytes,
    /// The next sequence number for each topic, or `None` if the topic has reached its producer limit.
    topics: BTreeMap<String, Option<u64>>,
    failures: u32,
}

impl Producer {
    /// Assigns the producer ID and consecutive sequence numbers to the messages that have no producer ID.
    /// Assigns nothing if the topic has reached its producer limit.
    pub(crate) fn assign_keys(&mut self, process: &Process, topic: &str, messages: &mut [Message]) {
        if self.id.is_empty() || self.failures >= FAILURES_MAX || self.topics.len() > TOPICS_MAX {
            *self = Self { id: generate_id(process), ..Self::default() };
        }
        if !self.topics.contains_key(topic) {
            self.topics.insert(topic.to_owned(), Some(1));
        }
        let next = self.topics.get_mut(topic).expect("the topic was inserted above");
        for message in messages.iter_mut().filter(|message| message.producer_id.is_empty()) {
            let Some(sequence) = next else { return };
            message.producer_id.clone_from(&self.id);
            message.producer_sequence = *sequence;
            *sequence += 1;
        }
    }

    /// Returns whether `id` is the current producer ID.
    pub(crate) fn is_own(&self, id: &Bytes) -> bool {
        !id.is_empty() && *id == self.id
    }

    /// Records that a message of this producer was not acknowledged.
    pub(crate) fn record_failure(&mut self) {
        self.failures += 1;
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

/// Removes the producer ID and sequence number from a message.
pub(crate) fn clear_dedup_key(message: &mut Message) {
    message.producer_id = Bytes::new();
    message.producer_sequence = 0;
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::SimulatedProcess;

    use super::*;

    fn sequences(messages: &[Message]) -> Vec<u64> {
        messages.iter().map(|message| message.producer_sequence).collect()
    }

    #[test]
    fn assigns_sequences_per_topic() {
        let process = SimulatedProcess::standalone(1).process();
        let mut producer = Producer::default();
        let mut messages = vec![Message::default(); 3];
        messages[1].producer_id = vec![7; 16].into();
        messages[1].producer_sequence = 9;
        producer.assign_keys(&process, "a", &mut messages);
        assert_eq!(sequences(&messages), [1, 9, 2]);
        assert!(producer.is_own(&messages[0].producer_id) && !producer.is_own(&messages[1].producer_id));
        for (topic, first) in [("a", 3), ("b", 1), ("a", 4)] {
            let mut single = [Message::default()];
            producer.assign_keys(&process, topic, &mut single);
            assert_eq!(
                (sequences(&single), &single[0].producer_id),
                (vec![first], &messages[0].producer_id),
                "{topic}"
            );
        }
        producer.disable_for_topic("a");
        let mut single = [Message::default()];
        producer.assign_keys(&process, "a", &mut single);
        assert!(single[0].producer_id.is_empty());
    }

    #[test]
    fn id_changes_after_many_failures() {
        let process = SimulatedProcess::standalone(1).process();
        let mut producer = Producer::default();
        let mut messages = [Message::default(), Message::default()];
        producer.assign_keys(&process, "a", &mut messages[..1]);
        (0..FAILURES_MAX).for_each(|_| producer.record_failure());
        producer.assign_keys(&process, "a", &mut messages[1..]);
        assert_eq!(sequences(&messages), [1, 1]);
        assert_ne!(messages[0].producer_id, messages[1].producer_id);
        clear_dedup_key(&mut messages[0]);
        assert_eq!(messages[0], Message::default());
    }
}
