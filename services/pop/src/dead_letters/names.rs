//! Allocates producer IDs and sequence numbers for this server's dead letters. A key is never reused, because
//! the second dead letter would be dropped as a duplicate.

use std::collections::BTreeMap;

use trunkline_types::limits::PRODUCER_RANGES_MAX;
use trunkline_types::{Produced, ProducerId, TopicName};

/// The number of keys per producer ID. An allocated key may never be pushed, which leaves a gap. Even if
/// every other key is skipped, the producer stays within its limit of sequence ranges.
const LETTERS_PER_PRODUCER: u64 = 2 * PRODUCER_RANGES_MAX as u64;
/// Maximum number of tracked dead letter topics. An evicted topic gets a new producer ID with its next dead
/// letter.
const TOPICS_MAX: usize = 10_000;

/// The last deduplication key that was allocated for each dead letter topic.
#[derive(Debug, Default)]
pub(super) struct Names {
    last: BTreeMap<TopicName, Produced>,
}

impl Names {
    /// Returns the next key for a dead letter to topic `to`. `generate_id` must return an unused producer ID.
    pub(super) fn next(&mut self, to: &TopicName, draw: impl FnOnce() -> ProducerId) -> Produced {
        let name = match self.last.remove(to) {
            Some(last) if last.sequence < LETTERS_PER_PRODUCER => last.plus(1),
            _ => Produced { producer: draw(), sequence: 1 },
        };
        if self.last.len() >= TOPICS_MAX {
            self.last.pop_first();
        }
        self.last.insert(to.clone(), name);
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Allocates one key per topic in `topics`. Returns (producer number from 1, sequence number) pairs.
    fn names(topics: impl IntoIterator<Item = usize>) -> Vec<(u128, u64)> {
        let (mut names, mut drawn) = (Names::default(), 0_u128);
        let next = |topic| {
            let name = names.next(&TopicName::new(format!("dead-{topic}")).unwrap(), || {
                drawn += 1;
                ProducerId(drawn.to_be_bytes())
            });
            (u128::from_be_bytes(name.producer.0), name.sequence)
        };
        topics.into_iter().map(next).collect()
    }

    #[test]
    fn each_topic_has_a_producer_whose_sequences_have_no_gaps() {
        assert_eq!(names([7, 8, 7, 7, 8]), [(1, 1), (2, 1), (1, 2), (1, 3), (2, 2)]);
    }

    #[test]
    fn a_producer_ends_before_it_could_have_too_many_ranges() {
        assert_eq!(names(vec![7; 2_050])[2_047..], [(1, 2_048), (2, 1), (2, 2)]);
    }

    #[test]
    fn a_topic_that_was_forgotten_gets_no_name_again() {
        assert_eq!(names((0..=TOPICS_MAX).chain([0])).last(), Some(&(10_002, 1)));
    }
}
