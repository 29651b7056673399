//! A batch together with its position in an origin log.

use std::ops::Range;

use trunkline_ordering::store::Dependency;
use trunkline_types::{LogPrefix, Sequence};
use trunkline_wire::internal::StoredBatch;

/// A batch whose records have consecutive sequences from `first` on.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LogBatch {
    pub(crate) first: Sequence,
    pub(crate) stored: StoredBatch,
}

impl LogBatch {
    /// Gives consecutive positions to `batches`, starting at `from`.
    pub(crate) fn series(from: Sequence, batches: Vec<StoredBatch>) -> Vec<Self> {
        let mut next = from;
        let place = |stored| {
            let batch = Self { first: next, stored };
            next = batch.end();
            batch
        };
        batches.into_iter().map(place).collect()
    }

    /// Returns the sequence after the last record.
    pub(crate) fn end(&self) -> Sequence {
        self.first + u64::from(self.stored.count)
    }

    /// Returns the sequence of the last record, which is the key of the batch's row.
    pub(crate) fn last(&self) -> Sequence {
        self.end() - 1
    }

    pub(crate) fn sequences(&self) -> Range<Sequence> {
        self.first..self.end()
    }

    /// Returns the batch's dependencies. They were validated together with its runs.
    pub(crate) fn dependencies(&self) -> Vec<Dependency> {
        let awaited =
            self.stored.dependencies.iter().filter_map(|&awaited| LogPrefix::try_from(awaited).ok());
        awaited.map(|awaited| Dependency { batch: self.first, awaited }).collect()
    }

    /// Returns the offset of the record `seq`, which must be in the batch or directly after it.
    pub(crate) fn offset_of(&self, seq: Sequence) -> u32 {
        u32::try_from(seq - self.first).expect("the record is in the batch")
    }
}

/// Returns a batch of `count` records with payloads of `bytes` each.
#[cfg(test)]
pub(crate) fn test_batch(
    topic: trunkline_types::TopicId,
    first: u64,
    count: usize,
    bytes: usize,
) -> LogBatch {
    use trunkline_api::v1::{Compression, Message};
    use trunkline_wire::convert::StoredMessage;

    let content = Message { payload: vec![7; bytes].into(), ..Message::default() };
    let messages = vec![StoredMessage { content, ..StoredMessage::default() }; count];
    LogBatch {
        first: Sequence(first),
        stored: StoredBatch::encode(topic, &messages, Compression::Unspecified),
    }
}
