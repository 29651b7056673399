//! Extends sequence numbers that wrap after 2^31, so that new messages do not count as duplicates (I6).

use std::num::NonZeroUsize;

use lru::LruCache;
use tokio::time::Instant;
use trunkline_api::status::invalid;
use trunkline_cluster::topics::LookupError;
use trunkline_types::{ProducerId, TopicId};

use crate::context::PushContext;
use crate::error::PushError;

const PERIOD: u64 = 1 << 31;
const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("not zero");

/// The highest sequence numbers of one stream's producers, by partition. They may be too low by up to 2^30, so any voter
/// knows them well enough.
#[derive(Debug)]
pub(super) struct Sequences(LruCache<(TopicId, ProducerId), u64>);

impl Sequences {
    pub(super) fn new() -> Self {
        Self(LruCache::sparse(CACHED_MAX))
    }

    /// Returns the full number for `sequence`. `producer` is the ID that the stores see.
    pub(super) async fn extend(
        &mut self,
        ctx: &PushContext,
        (partition, producer): (TopicId, ProducerId),
        sequence: u64,
        deadline: Instant,
    ) -> Result<u64, PushError> {
        if !(1..=PERIOD).contains(&sequence) {
            let problem = format!("is {sequence}, 1 to {PERIOD} are allowed with sequence_wraps");
            return Err(PushError::Invalid(invalid("batch.producer_sequence", problem)));
        }
        let highest = match self.0.get(&(partition, producer)).copied() {
            Some(highest) => highest,
            None => {
                let lookup = ctx.topics.client().find_with_producer(partition, producer, deadline);
                let ranges = Box::pin(lookup).await.map_err(LookupError::Failed)?.producer_sequences;
                // With this default, streams agree on both sides of the wrap even before the first message is ordered.
                ranges.last().map_or(PERIOD, |range| range.to.saturating_sub(1))
            }
        };
        let extended = nearest(sequence, highest);
        self.0.put((partition, producer), highest.max(extended));
        Ok(extended)
    }
}

fn nearest(sequence: u64, highest: u64) -> u64 {
    sequence + highest.saturating_add(PERIOD / 2).saturating_sub(sequence) / PERIOD * PERIOD
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_nearest_to_the_highest() {
        for (sequence, highest, expected) in [
            (7, 3, 7),
            (PERIOD, 3, PERIOD),
            (1, PERIOD, PERIOD + 1),
            (PERIOD - 1, PERIOD + 5, PERIOD - 1),
            (2, 3 * PERIOD - 1, 3 * PERIOD + 2),
        ] {
            assert_eq!(nearest(sequence, highest), expected);
        }
    }
}
