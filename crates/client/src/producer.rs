//! Assigns deduplication keys to messages, so that a push with an unknown outcome can be retried. A key is a
//! random producer ID and the topic's next sequence number.

use std::collections::BTreeMap;

use bytes::Bytes;
use trunkline_ports::Process;
use trunkline_types::ProducerId;
use trunkline_wire::v1::Message;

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
    pub(crate) fn name(&mut self, process: &Process, topic: &str, messages: &mut [Message]) {
        if self.id.is_empty() || self.failures >= FAILURES_MAX || self.topics.len() > TOPICS_MAX {
            *self = Self { id: draw(process), ..Self::default() };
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

    /// Returns whether the message carries the current producer ID.
    pub(crate) fn is_own(&self, message: &Message) -> bool {
        !message.producer_id.is_empty() && message.producer_id == self.id
    }

    /// Records that a message of this producer was not acknowledged.
    pub(crate) fn failed(&mut self) {
        self.failures += 1;
    }

    /// Stops assigning keys for `topic`, because it has reached its producer limit.
    pub(crate) fn too_many(&mut self, topic: &str) {
        self.topics.insert(topic.to_owned(), None);
    }
}

/// Generates a random producer ID with the prefix that marks it as generated.
fn draw(process: &Process) -> Bytes {
    let mut id = [process.random().to_be_bytes(), process.random().to_be_bytes()].concat();
    id[..ProducerId::DRAWN.len()].copy_from_slice(&ProducerId::DRAWN);
    id.into()
}

/// Removes the producer ID and sequence number from a message.
pub(crate) fn unname(message: &mut Message) {
    message.producer_id = Bytes::new();
    message.producer_sequence = 0;
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::SimulatedProcess;

    use super::*;

    fn names(messages: &[Message]) -> Vec<u64> {
        messages.iter().map(|message| message.producer_sequence).collect()
    }

    #[test]
    fn each_topic_has_sequences_of_its_own_and_who_has_a_name_keeps_it() {
        let process = SimulatedProcess::alone(1).process();
        let mut producer = Producer::default();
        let mut messages = vec![Message::default(); 3];
        messages[1].producer_id = vec![7; 16].into();
        messages[1].producer_sequence = 9;
        producer.name(&process, "a", &mut messages);
        assert_eq!(names(&messages), [1, 9, 2]);
        assert!(producer.is_own(&messages[0]) && !producer.is_own(&messages[1]));
        for (topic, first) in [("a", 3), ("b", 1), ("a", 4)] {
            let mut one = [Message::default()];
            producer.name(&process, topic, &mut one);
            assert_eq!(
                (names(&one), &one[0].producer_id),
                (vec![first], &messages[0].producer_id),
                "{topic}"
            );
        }
        producer.too_many("a");
        let mut one = [Message::default()];
        producer.name(&process, "a", &mut one);
        assert!(one[0].producer_id.is_empty());
    }

    #[test]
    fn after_many_gaps_it_is_another_producer() {
        let process = SimulatedProcess::alone(1).process();
        let mut producer = Producer::default();
        let mut messages = [Message::default(), Message::default()];
        producer.name(&process, "a", &mut messages[..1]);
        (0..FAILURES_MAX).for_each(|_| producer.failed());
        producer.name(&process, "a", &mut messages[1..]);
        assert_eq!(names(&messages), [1, 1]);
        assert_ne!(messages[0].producer_id, messages[1].producer_id);
        unname(&mut messages[0]);
        assert_eq!(messages[0], Message::default());
    }
}
