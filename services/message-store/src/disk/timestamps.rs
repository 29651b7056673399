//! The rows of the index of record timestamps.

use std::ops::Range;

use bytes::Bytes;
use trunkline_api::batch::header_timestamp_ms;
use trunkline_ports::Batch;
use trunkline_types::{MessageId, TopicId};

use crate::disk::keys;

/// The size at which a block ends. A lookup reads about this much.
const BLOCK_BYTES: usize = 4 << 20;

/// Consecutive messages of a topic, and the highest timestamp in the headers of their batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TimestampBlock {
    pub(crate) ids: Range<MessageId>,
    /// In milliseconds since the Unix epoch.
    pub(crate) highest_ms: Option<u64>,
    /// The uncompressed size of the added batches. It is not stored.
    bytes: usize,
}

impl TimestampBlock {
    /// Returns an empty block that starts at `first`.
    pub(crate) fn new(first: MessageId) -> Self {
        Self { ids: first..first, highest_ms: None, bytes: 0 }
    }

    /// Adds the messages below the ID `end`, which are in the batch `records` of `bytes` without compression.
    pub(crate) fn add(&mut self, end: MessageId, records: &[u8], bytes: usize) {
        self.ids.end = end;
        self.highest_ms = self.highest_ms.max(header_timestamp_ms(records));
        self.bytes += bytes;
    }

    /// If the block is full, returns it and starts the next one.
    pub(crate) fn take_full(&mut self) -> Option<Self> {
        let next = Self::new(self.ids.end);
        (self.bytes >= BLOCK_BYTES).then(|| std::mem::replace(self, next))
    }

    /// Adds the row of this block, which must not be empty.
    pub(crate) fn put(&self, topic: TopicId, batch: &mut Batch) {
        let value = keys::pair_value(self.ids.start.0, self.highest_ms.map_or(0, |ms| ms + 1));
        batch.put(keys::TIMESTAMPS, keys::id_key(topic, self.ids.end - 1), value);
    }

    pub(crate) fn decode(key: &Bytes, value: &Bytes) -> Option<Self> {
        let ((_, last), (first, highest)) = (keys::decode_id_key(key)?, keys::decode_pair(value)?);
        Some(Self {
            ids: MessageId(first)..last.saturating_add(1),
            highest_ms: highest.checked_sub(1),
            bytes: 0,
        })
    }
}
