//! Reads batches in the form in which they are stored, and finds them by timestamp.

use std::ops::Range;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use trunkline_api::batch::{RecordBatch, Records, header_timestamp_ms};
use trunkline_api::{Code, v1};
use trunkline_delivery::dispatcher::pack;
use trunkline_types::{MessageId, Partition, TopicId};
use trunkline_wire::internal::store_service::FIND_TIMESTAMP;
use trunkline_wire::internal::{ChunkedPayload, FindTimestampRequest, SelectedBatch};

use super::{Form, PAUSE, ReadBatch, ReadError, ReadRange, StoreClient};
use crate::error::PopError;

/// Messages with consecutive IDs in a batch that is verified, but not decompressed.
#[derive(Debug)]
pub(crate) struct UnopenedBatch {
    pub(crate) ids: Range<MessageId>,
    /// The size of the whole batch without compression.
    pub(crate) uncompressed_bytes: u64,
    pub(crate) large: Option<v1::LargePayload>,
    partition: Partition,
    records: RecordBatch,
    /// The positions of the messages in `records`.
    offsets: Vec<Range<u32>>,
}

impl UnopenedBatch {
    /// Returns the number of messages.
    pub(crate) fn count(&self) -> u64 {
        self.ids.end - self.ids.start
    }

    /// Returns a record batch with exactly these messages. These are the stored bytes, unless those have others too.
    pub(crate) fn encoded(&self) -> Result<Bytes, PopError> {
        if self.count() == u64::from(self.records.count()) {
            return Ok(self.records.as_bytes().clone());
        }
        Ok(self.records.select(&self.open()?, self.offsets.iter().cloned().flatten()).into_bytes())
    }

    /// Returns the highest timestamp of the whole batch, in milliseconds since the Unix epoch.
    pub(crate) fn header_timestamp_ms(&self) -> Option<u64> {
        header_timestamp_ms(self.records.as_bytes())
    }

    /// Returns the ID and the timestamp of each message that has one.
    pub(crate) fn timestamps(&self) -> Result<Vec<(MessageId, u64)>, PopError> {
        let records = self.open()?;
        let timestamp = |(offset, id): (u32, u64)| {
            Some((MessageId(id), self.records.shown_timestamp_ms(&records, offset)?))
        };
        Ok(self.offsets.iter().cloned().flatten().zip(self.ids.start.0..).filter_map(timestamp).collect())
    }

    fn open(&self) -> Result<Records, PopError> {
        self.records.open().map_err(|_| PopError::Corrupt(pack(self.partition, self.ids.start)))
    }
}

impl ReadBatch {
    /// Adds the `selected` messages to `unopened`, except the placeholders of lost ones. Returns `None`, and adds nothing,
    /// if the batch is corrupt.
    pub(super) fn add_unopened(&mut self, selected: &SelectedBatch) -> Option<()> {
        let stored = selected.batch.as_ref()?;
        let (records, runs) = (stored.verify().ok()?, stored.property_runs().ok()?);
        let earlier = self.unopened.len();
        for offsets in selected.selected().filter(|offsets| !offsets.is_empty()) {
            let rest = &runs[runs.partition_point(|(run, _)| run.end <= offsets.start)..];
            for (run, properties) in rest.iter().take_while(|(run, _)| run.start < offsets.end) {
                let part = run.start.max(offsets.start)..run.end.min(offsets.end);
                let first = self.first_id.saturating_add(self.unopened_count);
                let end = first.saturating_add(part.len() as u64);
                self.unopened_count += part.len() as u64;
                if properties.restored.as_ref().is_some_and(|restored| restored.lost) {
                    continue;
                }
                match self.unopened[earlier..].last_mut().filter(|last| last.ids.end == first) {
                    Some(last) => {
                        last.ids.end = end;
                        last.offsets.push(part);
                    }
                    None => self.unopened.push(UnopenedBatch {
                        ids: first..end,
                        uncompressed_bytes: stored.uncompressed_bytes.into(),
                        large: properties.large.as_ref().map(ChunkedPayload::to_public),
                        partition: self.partition,
                        records: records.clone(),
                        offsets: vec![part],
                    }),
                }
            }
        }
        Some(())
    }

    /// Returns the first ID that this result of a read at `from` does not cover.
    pub(crate) fn next(&self, from: MessageId) -> MessageId {
        self.first_retained(from).saturating_add(self.read_count())
    }
}

impl StoreClient {
    /// Like [`Self::read`], but returns the messages in [`ReadBatch::unopened`]. The last batch may exceed the limits of
    /// `range`, and its filter is not applied.
    pub(crate) async fn read_unopened(&self, range: ReadRange<'_>) -> Result<ReadBatch, ReadError> {
        self.read_in(range, Form::Unopened).await
    }

    /// Returns the first of `ids` whose batch has a timestamp of at least `at_least_ms`, or else the highest one. See
    /// `FindTimestampResponse`.
    pub(crate) async fn find_timestamp(
        &self,
        topic: TopicId,
        ids: Range<MessageId>,
        at_least_ms: Option<u64>,
        deadline: Instant,
    ) -> Result<Option<MessageId>, PopError> {
        if ids.is_empty() {
            return Ok(None);
        }
        let (envelope, from, to) = (Some(self.peers.ctx().envelope()), ids.start.0, ids.end.0);
        let request = FindTimestampRequest { envelope, topic_id: topic.0, from, to, at_least_ms };
        loop {
            match self
                .peers
                .call(&self.peers.stores(topic.bucket()), FIND_TIMESTAMP, &request, deadline)
                .await
            {
                Ok(found) => return Ok(Some(MessageId(found.id)).filter(|id| ids.contains(id))),
                // The newest messages may not have reached any store yet.
                Err(error) if error.code() == Code::Unavailable && Instant::now() + PAUSE < deadline => {}
                Err(error) => return Err(error.into()),
            }
            sleep(PAUSE).await;
        }
    }
}
