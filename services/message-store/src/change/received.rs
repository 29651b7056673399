//! Counts the message bytes that a store receives, for the progress of a copy.

use std::collections::BTreeSet;

use trunkline_types::Bucket;

/// The bytes of the message bodies and large payloads that this process has written, for each bucket.
#[derive(Debug, Default)]
pub(crate) struct ReceivedBytes(Vec<u64>);

impl ReceivedBytes {
    pub(crate) fn add(&mut self, bucket: Bucket, bytes: u64) {
        let index = usize::from(bucket.0);
        if self.0.len() <= index {
            self.0.resize(index + 1, 0);
        }
        self.0[index] += bytes;
    }

    pub(crate) fn get(&self, bucket: Bucket) -> u64 {
        self.0.get(usize::from(bucket.0)).copied().unwrap_or(0)
    }

    pub(crate) fn reset(&mut self, buckets: &BTreeSet<Bucket>) {
        for bucket in buckets {
            self.0.get_mut(usize::from(bucket.0)).into_iter().for_each(|bytes| *bytes = 0);
        }
    }
}
