//! The deduplication state of one partition.

use std::collections::BTreeMap;

use bytes::Bytes;
use trunkline_api::convert::timestamp;
use trunkline_api::v1;
use trunkline_types::limits::{GENERATED_PRODUCER_KEPT_MIN, PRODUCER_KEPT_MIN};
use trunkline_types::{IntervalSet, ProducerId};

/// Returns whether a client library has generated the stored producer ID.
pub(crate) fn is_generated(id: &[u8]) -> bool {
    <[u8; 16]>::try_from(id).is_ok_and(|id| ProducerId(id).is_generated())
}

/// The sequence numbers that each producer has used.
#[derive(Default)]
pub(crate) struct Producers(BTreeMap<Bytes, Producer>);

#[derive(Default)]
struct Producer {
    sequences: IntervalSet,
    /// The commit time of the latest message that was added.
    last_commit_ms: u64,
}

impl Producers {
    pub(crate) fn add_saved(&mut self, saved: v1::SavedProducer) {
        let producer = self.0.entry(saved.producer_id).or_default();
        for range in saved.sequences {
            producer.sequences.insert(range.from..range.to);
        }
    }

    /// Adds the deduplication key of `saved`, if it has one.
    pub(crate) fn add_message(&mut self, saved: &v1::SavedMessage) {
        let message = saved.received.as_ref().and_then(|received| received.message.as_ref());
        let Some(message) = message.filter(|message| !message.producer_id.is_empty()) else { return };
        // A copy, because the ID may share its buffer with a whole response.
        let producer = self.0.entry(Bytes::copy_from_slice(&message.producer_id)).or_default();
        producer.sequences.insert(message.producer_sequence..message.producer_sequence.saturating_add(1));
        producer.last_commit_ms = saved.commit_time.as_ref().and_then(timestamp::to_ms).unwrap_or(0);
    }

    /// Removes the producers that a cluster could have forgotten by the time of the latest message. Otherwise the
    /// producers of a topic's whole history would count toward its limit.
    pub(crate) fn forget_idle(&mut self) {
        let latest_ms = self.0.values().map(|producer| producer.last_commit_ms).max().unwrap_or(0);
        self.0.retain(|id, producer| {
            let kept = if is_generated(id) { GENERATED_PRODUCER_KEPT_MIN } else { PRODUCER_KEPT_MIN };
            u128::from(latest_ms - producer.last_commit_ms) <= kept.as_millis()
        });
    }

    pub(crate) fn into_saved(self) -> Vec<v1::SavedProducer> {
        let saved = self.0.into_iter().map(|(producer_id, producer)| {
            let ranges = producer.sequences.iter();
            let sequences =
                ranges.map(|range| v1::SequenceRange { from: range.start, to: range.end }).collect();
            v1::SavedProducer { producer_id, sequences }
        });
        saved.collect()
    }
}
