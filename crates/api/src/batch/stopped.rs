//! Decides which batches of a connection or stream may follow a failed one. The Kafka gateway and the push server share it.

use std::collections::BTreeMap;

use trunkline_types::{ProducerId, ProducerSeq};

/// Once this many partitions and producers are stopped, all are.
const STOPPED_MAX: usize = 1_024;

/// The partitions and producers whose further batches are rejected.
///
/// - After a failure that the client retries, no batch may follow in that partition, because it would overtake the retry.
/// - After any other failure, its producer may continue only at the failed batch's sequence number. A client can give up
///   the batches behind a rejected one too, and use their numbers again. If those were stored, new records would count as
///   their duplicates.
#[derive(Debug, Default)]
pub struct StoppedBatches {
    /// By topic, partition and producer (`None` for all): the sequence number that may still follow, if any.
    stopped: BTreeMap<(String, u32, Option<ProducerId>), Option<u64>>,
}

impl StoppedBatches {
    /// Returns whether a batch that starts with `first` may be stored. If so, its producer is no longer stopped.
    pub fn admit(&mut self, topic: &str, partition: u32, first: Option<ProducerSeq>) -> bool {
        if self.stopped.is_empty() {
            return true;
        }
        let mut key = (topic.to_owned(), partition, None);
        if self.stopped.len() >= STOPPED_MAX || self.stopped.contains_key(&key) {
            return false;
        }
        let Some(first) = first else { return true };
        key.2 = Some(first.producer);
        let is_admitted = self.stopped.get(&key).is_none_or(|next| *next == Some(first.sequence));
        if is_admitted {
            self.stopped.remove(&key);
        }
        is_admitted
    }

    /// Rejects all further batches of a partition.
    pub fn stop_partition(&mut self, topic: &str, partition: u32) {
        if self.stopped.len() < STOPPED_MAX {
            self.stopped.insert((topic.to_owned(), partition, None), None);
        }
    }

    /// Records the rejection of a batch that starts with `first`. Has no effect if the batch has no producer.
    pub fn stop_producer(&mut self, topic: &str, partition: u32, first: Option<ProducerSeq>) {
        if let Some(ProducerSeq { producer, sequence }) = first
            && self.stopped.len() < STOPPED_MAX
        {
            let next =
                self.stopped.entry((topic.to_owned(), partition, Some(producer))).or_insert(Some(sequence));
            // Rejections are not recorded in order, so it is unknown which of two batches is the earlier one.
            next.take_if(|next| *next != sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn producer_continues_only_at_its_one_rejected_batch() {
        let first = |id: u8, sequence: u64| Some(ProducerSeq { producer: ProducerId([id; 16]), sequence });
        let mut stopped = StoppedBatches::default();
        stopped.stop_producer("t", 0, first(1, 5));
        let batches = [
            (0, first(1, 6)),
            (1, first(1, 6)),
            (0, first(2, 6)),
            (0, None),
            (0, first(1, 5)),
            (0, first(1, 6)),
        ];
        let admitted = batches.map(|(partition, first)| stopped.admit("t", partition, first));
        assert_eq!(admitted, [false, true, true, true, true, true]);

        stopped.stop_producer("t", 0, first(1, 8));
        stopped.stop_producer("t", 0, first(1, 7));
        assert!(!stopped.admit("t", 0, first(1, 8)) && !stopped.admit("t", 0, first(1, 7)));
    }
}
