//! A footer's index of the idempotent Kafka producers. It leads the retry of an archived batch to the block with its original.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use trunkline_types::{ProducerId, ProducerSeq};
use trunkline_wire::convert::{self, Malformed};
use trunkline_wire::internal::{ProducerInBlock, StoredBatch};

/// The bounds of the sequence numbers of each producer in each block.
#[derive(Debug, Default)]
pub(crate) struct ProducerIndex {
    bounds: BTreeMap<(ProducerId, usize), Range<u64>>,
}

impl ProducerIndex {
    /// Returns whether the records of `producer` are indexed. The retries of a native producer need no original, and those of a
    /// transactional one end with its transaction, before which nothing is archived.
    pub(crate) fn covers(producer: &ProducerId) -> bool {
        producer.is_kafka() && !producer.is_transactional()
    }

    /// Adds a verified batch of the block with the number `block`.
    pub(super) fn add(&mut self, block: usize, batch: &StoredBatch) {
        for (offsets, first) in batch.producer_runs().unwrap_or_default() {
            let Some(first) = first.filter(|first| Self::covers(&first.producer)) else { continue };
            let numbers = first.sequence..first.sequence + offsets.len() as u64;
            let bounds = self.bounds.entry((first.producer, block)).or_insert(numbers.clone());
            *bounds = bounds.start.min(numbers.start)..bounds.end.max(numbers.end);
        }
    }

    /// Returns the numbers of the blocks that may have the record `key`, the last one first.
    pub(crate) fn blocks_of(&self, key: ProducerSeq) -> Vec<usize> {
        let of_producer = self.bounds.range((key.producer, 0)..=(key.producer, usize::MAX)).rev();
        let matching = of_producer.filter(|(_, numbers)| numbers.contains(&key.sequence));
        matching.map(|(&(_, block), _)| block).collect()
    }

    /// Returns whether any block has a record of `producer`.
    pub(crate) fn contains(&self, producer: ProducerId) -> bool {
        self.bounds.range((producer, 0)..=(producer, usize::MAX)).next().is_some()
    }

    pub(super) fn entry_count(&self) -> usize {
        self.bounds.len()
    }

    /// Returns about how much memory this value takes. The nodes of a B-tree are at least half full.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bounds.len() * 2 * size_of::<((ProducerId, usize), Range<u64>)>()
    }

    pub(super) fn encode(&self) -> Vec<ProducerInBlock> {
        let entries = self.bounds.iter().map(|((producer, block), numbers)| ProducerInBlock {
            block: u32::try_from(*block).expect("an object has few blocks"),
            producer_id: Bytes::copy_from_slice(&producer.0),
            first_sequence: numbers.start,
            end_sequence: numbers.end,
        });
        entries.collect()
    }

    pub(super) fn decode(entries: &[ProducerInBlock]) -> Result<Self, Malformed> {
        let mut bounds = BTreeMap::new();
        for entry in entries {
            let key = (convert::producer(&entry.producer_id)?, entry.block as usize);
            bounds.insert(key, entry.first_sequence..entry.end_sequence);
        }
        Ok(Self { bounds })
    }
}
