//! Reads several ranges of IDs with few round trips.
//!
//! Each range is an ordinary read. Concurrent reads share the frames of the stream to their store.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use trunkline_delivery::dispatcher::{pack, unpack};
use trunkline_delivery::position::Filters;
use trunkline_types::{MessageId, PartitionedId};

use super::{ReadBatch, ReadError, ReadRange, StoreClient};

/// The maximum number of ranges that are read at the same time.
const CONCURRENCY_MAX: usize = 64;

impl ReadBatch {
    /// Returns whether the read starts with `ids`, and has a message or a gap for each of them.
    fn covers(&self, ids: Range<MessageId>) -> bool {
        !self.lost && self.first_id == ids.start && self.next_id() >= ids.end
    }
}

impl StoreClient {
    /// Reads `first`, and then the ranges in `further`, which it returns in [`ReadBatch::further`]. `first.from` and
    /// `further` are packed IDs, which select partitions of `first.topic`. `filters` has an entry for each partition, and
    /// replaces `first.filter`.
    ///
    /// Stops at about `first.bytes_max` bytes in total, or after a range that is incomplete. An error in a further range
    /// only ends the result, because the caller's next read starts there and reports it.
    pub(crate) async fn read_ranges(
        &self,
        first: ReadRange<'_>,
        mut further: &[Range<MessageId>],
        filters: &[Arc<Filters>],
    ) -> Result<ReadBatch, ReadError> {
        // An overrun could reach into the next range.
        let first =
            ReadRange { overrun_max: if further.is_empty() { first.overrun_max } else { 0 }, ..first };
        let first = self.in_partition(first, filters);
        let mut batch = self.read(first).await?;
        if further.is_empty() || !batch.covers(first.from..first.from + first.messages_max) {
            return Ok(batch);
        }
        let (mut bytes, mut count) = (batch.bytes, batch.read_count());
        loop {
            // Start only as many reads as fit in the limit if their messages have the average size so far.
            let bytes_max = first.bytes_max.saturating_sub(bytes);
            let average = bytes / count.max(1) + 1;
            let totals = further.iter().take(CONCURRENCY_MAX).scan(0, |total, ids| {
                Some(std::mem::replace(total, *total + (ids.end - ids.start) * average))
            });
            let (round, rest) = further.split_at(totals.take_while(|before| *before < bytes_max).count());
            if round.is_empty() {
                return Ok(batch);
            }
            let reads = round.iter().map(|ids| {
                let (from, messages_max) = (ids.start, ids.end - ids.start);
                let range = ReadRange { from, messages_max, bytes_max, wait: Duration::ZERO, ..first };
                self.read(self.in_partition(range, filters))
            });
            for (ids, result) in round.iter().zip(join_all(reads).await) {
                let Some(read) = result.ok().filter(|read| pack(read.partition, read.first_id) == ids.start)
                else {
                    return Ok(batch);
                };
                let is_complete = read.covers(read.first_id..read.first_id + (ids.end - ids.start));
                bytes += read.bytes;
                count += read.read_count();
                batch.further.push(read);
                if !is_complete || bytes >= first.bytes_max {
                    return Ok(batch);
                }
            }
            further = rest;
        }
    }

    /// Converts a range whose `from` is a packed ID to one within that ID's partition.
    fn in_partition<'a>(&self, range: ReadRange<'a>, filters: &'a [Arc<Filters>]) -> ReadRange<'a> {
        let PartitionedId { partition, id: from } = unpack(range.from);
        let topic = self.peers.ctx().map().partition_layout().partition_id(range.topic, partition);
        let filter = Some(&*filters[partition.index()]).filter(|filter| !filter.is_empty());
        ReadRange { topic, from, filter, ..range }
    }
}
