//! Producer ids and sequences for the dead letters of one server. None is given twice: that would lose a letter.

use std::collections::BTreeMap;

use trunkline_types::limits::PRODUCER_RANGES_MAX;
use trunkline_types::{Produced, ProducerId, TopicName};

/// A name may never be pushed. Even if that is every other one, a producer has no more ranges than it may have.
const LETTERS_PER_PRODUCER: u64 = 2 * PRODUCER_RANGES_MAX as u64;
/// Beyond so many dead letter topics one is forgotten, and gets a new producer with its next letter.
const TOPICS_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct Names {
    last: BTreeMap<TopicName, Produced>,
}

impl Names {
    /// For a letter to this topic. `draw`: a producer id that nobody has had.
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

    /// Of letters to these topics: which producer, counted from 1, and the sequence.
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
