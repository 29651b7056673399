//! Reads batches in the form in which they are stored, and finds them by timestamp.

use std::ops::Range;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use trunkline_api::batch::{RecordBatch, Records, ShownTimestamp, header_timestamp_ms};
use trunkline_api::{Code, v1};
use trunkline_delivery::dispatcher::pack;
use trunkline_types::limits::COMPACTED_BATCH_SPAN_MAX;
use trunkline_types::{MessageId, Partition, TopicId};
use trunkline_wire::internal::store_service::FIND_TIMESTAMP;
use trunkline_wire::internal::{ChunkedPayload, FindTimestampRequest, SelectedBatch, StoredBatch};

use super::{Form, PAUSE, ReadBatch, ReadError, ReadRange, StoreClient, repeat_while_loading};
use crate::error::PopError;

/// Messages in a batch that is verified, but not decompressed.
#[derive(Debug)]
pub(crate) struct UnopenedBatch {
    /// From the first message to the last. Only a batch of a compacted log has gaps between them.
    pub(crate) ids: Range<MessageId>,
    /// The first ID of the gap before the first message, or that message's ID.
    pub(crate) from: MessageId,
    /// The size of the whole batch without compression.
    pub(crate) uncompressed_bytes: u64,
    pub(crate) large: Option<v1::LargePayload>,
    partition: Partition,
    records: RecordBatch,
    /// The positions of the messages in `records`.
    offsets: Vec<Range<u32>>,
    /// In a compacted or restored batch, replaces `offsets`. See [`RecordBatch::with_gaps`]. A timestamp applies only if its
    /// record has none.
    kept: Vec<(u32, u32, ShownTimestamp)>,
}

impl UnopenedBatch {
    /// Returns the number of messages.
    pub(crate) fn count(&self) -> u64 {
        if self.kept.is_empty() { self.ids.end - self.ids.start } else { self.kept.len() as u64 }
    }

    /// Returns record batches with exactly these messages, each with its first ID. These are the stored bytes, unless those
    /// have others too, or are compacted or restored and need gaps or timestamps. Only different append times need several.
    pub(crate) fn encoded(&self) -> Result<Vec<(MessageId, Bytes)>, PopError> {
        let is_whole = self.count() == u64::from(self.records.count());
        if !self.kept.is_empty() {
            let (records, has_gaps) = (self.open()?, self.ids.end - self.ids.start > self.count());
            if !is_whole || has_gaps || !records.has_all_timestamps() {
                let kept = self.kept_with_timestamps(&records);
                let parts = kept.chunk_by(|one, next| one.2.shares_batch_with(next.2));
                return Ok(parts
                    .map(|part| {
                        (self.ids.start + u64::from(part[0].1), self.records.with_gaps(&records, part))
                    })
                    .collect());
            }
        }
        if is_whole {
            return Ok(vec![(self.ids.start, self.records.as_bytes().clone())]);
        }
        let selected = self.records.select(&self.open()?, self.offsets.iter().cloned().flatten());
        Ok(vec![(self.ids.start, selected.into_bytes())])
    }

    fn kept_with_timestamps(&self, records: &Records) -> Vec<(u32, u32, ShownTimestamp)> {
        let kept = self.kept.iter();
        kept.map(|&(offset, delta, at)| (offset, delta, at.unless_own(records.get(offset).timestamp_ms)))
            .collect()
    }

    /// Returns the highest timestamp of the whole batch, in milliseconds since the Unix epoch.
    pub(crate) fn header_timestamp_ms(&self) -> Option<u64> {
        header_timestamp_ms(self.records.as_bytes())
    }

    /// Returns the ID and the timestamp of each message that has one.
    pub(crate) fn timestamps(&self) -> Result<Vec<(MessageId, u64)>, PopError> {
        let records = self.open()?;
        if !self.kept.is_empty() {
            let timestamp = |(_, delta, at): (u32, u32, ShownTimestamp)| {
                Some((self.ids.start + u64::from(delta), u64::try_from(at.ms).ok()?))
            };
            return Ok(self.kept_with_timestamps(&records).into_iter().filter_map(timestamp).collect());
        }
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
    /// if the batch is corrupt. See [`ReadRange::includes_redriven`].
    pub(super) fn add_unopened(&mut self, selected: &SelectedBatch, includes_redriven: bool) -> Option<()> {
        let stored = selected.batch.as_ref()?;
        if self.is_compacted || TopicId(stored.topic_id).is_compacted_log() {
            return self.add_compacted(stored, selected, includes_redriven);
        }
        let (records, runs) = (stored.verify().ok()?, stored.property_runs().ok()?);
        let earlier = self.unopened.len();
        for offsets in selected.selected().filter(|offsets| !offsets.is_empty()) {
            let rest = &runs[runs.partition_point(|(run, _)| run.end <= offsets.start)..];
            for (run, properties) in rest.iter().take_while(|(run, _)| run.start < offsets.end) {
                let part = run.start.max(offsets.start)..run.end.min(offsets.end);
                let first = self.next_id();
                let end = first.saturating_add(part.len() as u64);
                (self.end, self.unopened_count) = (end, self.unopened_count + part.len() as u64);
                if properties.is_placeholder() || (properties.is_redriven() && !includes_redriven) {
                    continue;
                }
                match self.unopened[earlier..].last_mut().filter(|last| last.ids.end == first) {
                    Some(last) => {
                        last.ids.end = end;
                        last.offsets.push(part);
                    }
                    None => self.unopened.push(UnopenedBatch {
                        ids: first..end,
                        from: first,
                        uncompressed_bytes: stored.uncompressed_bytes.into(),
                        large: properties.large.as_ref().map(ChunkedPayload::to_public),
                        partition: self.partition,
                        records: records.clone(),
                        offsets: vec![part],
                        kept: Vec::new(),
                    }),
                }
            }
        }
        // A restore joins many pushes. If they have no timestamps, the header has only the time of the last one.
        if let [_, .., (_, last)] = &runs[..]
            && last.restored.is_some()
            && header_timestamp_ms(records.as_bytes()) == Some(last.push_time_ms)
        {
            let shown =
                |offset: u32| runs[runs.partition_point(|(run, _)| run.end <= offset)].1.shown_timestamp();
            for batch in &mut self.unopened[earlier..] {
                let offsets = batch.offsets.iter().cloned().flatten().zip(0_u32..);
                batch.kept = offsets.map(|(offset, delta)| (offset, delta, shown(offset))).collect();
            }
        }
        Some(())
    }

    /// Like [`Self::add_unopened`], for a batch of a compacted log. A placeholder becomes part of a gap.
    fn add_compacted(
        &mut self,
        stored: &StoredBatch,
        selected: &SelectedBatch,
        includes_redriven: bool,
    ) -> Option<()> {
        let (records, runs) = (stored.verify().ok()?, stored.property_runs().ok()?);
        let ids = stored.kept_ids().ok().filter(|ids| self.continues_with(ids, selected))?;
        let (from, mut end) = (self.next_id(), self.next_id());
        let (mut span, mut large, mut kept) = (None::<Range<MessageId>>, None, Vec::new());
        for offset in selected.selected().flatten() {
            let id = ids.kept[offset as usize].id;
            let properties = &runs[runs.partition_point(|(run, _)| run.end <= offset)].1;
            end = id + 1;
            if properties.is_placeholder() || (!includes_redriven && properties.is_hidden_copy(true)) {
                continue;
            }
            let first = span.map_or(id, |span| span.start);
            let delta = u32::try_from(id - first)
                .ok()
                .filter(|delta| u64::from(*delta) <= COMPACTED_BATCH_SPAN_MAX)?;
            kept.push((offset, delta, properties.shown_timestamp()));
            (span, large) = (Some(first..end), properties.large.as_ref().map(ChunkedPayload::to_public));
        }
        (self.end, self.unopened_count) = (end, self.unopened_count + selected.count());
        if let Some(ids) = span {
            let (uncompressed_bytes, partition) = (stored.uncompressed_bytes.into(), self.partition);
            let offsets = Vec::new();
            self.unopened.push(UnopenedBatch {
                ids,
                from,
                uncompressed_bytes,
                large,
                partition,
                records,
                offsets,
                kept,
            });
        }
        Some(())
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
            let stores = self.peers.stores(topic.bucket());
            let call = || self.peers.call(&stores, FIND_TIMESTAMP, &request, deadline);
            match repeat_while_loading(deadline, call).await {
                Ok(found) => return Ok(Some(MessageId(found.id)).filter(|id| ids.contains(id))),
                // The newest messages may not have reached any store yet.
                Err(error) if error.code() == Code::Unavailable && Instant::now() + PAUSE < deadline => {}
                Err(error) => return Err(error.into()),
            }
            sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::convert::timestamp;
    use trunkline_wire::convert::{KeptId, KeptIds, StoredMessage};
    use trunkline_wire::internal::RecordProperties;

    use super::*;

    #[test]
    fn restored_messages_show_their_own_push_times() {
        let messages = [70, 70, 90].map(|push_time_ms| StoredMessage {
            properties: RecordProperties {
                push_time_ms,
                restored: Some(Default::default()),
                ..Default::default()
            },
            ..Default::default()
        });
        let stored = StoredBatch::encode(TopicId(1 << 16), &messages, v1::Compression::Lz4);
        let mut read = ReadBatch { first_id: MessageId::FIRST, ..Default::default() };
        read.add_unopened(&SelectedBatch::whole(stored), false).unwrap();
        let parts = read.unopened[0].encoded().unwrap();
        let shown = Vec::from_iter(parts.iter().map(|(id, bytes)| (id.0, header_timestamp_ms(bytes))));
        assert_eq!(shown, [(1, Some(70)), (3, Some(90))]);
    }

    #[test]
    fn compaction_changes_nothing_in_a_record() {
        let message = |own_ms: Option<u64>, push_time_ms: u64| StoredMessage {
            content: v1::Message {
                timestamp: own_ms.map(timestamp::from_ms),
                binary_key: Some(Bytes::new()),
                null_payload: own_ms.is_some(),
                headers: Vec::from(
                    [None, Some(Bytes::new())].map(|value| v1::Header { name: "h".to_owned(), value }),
                ),
                ..Default::default()
            },
            properties: RecordProperties { push_time_ms, ..Default::default() },
            producer_seq: None,
        };
        let view = |records: &Records| {
            Vec::from_iter((0..records.count()).map(|at| (records.message(at), records.shown_timestamp(at))))
        };
        let (topic, compression) = (TopicId(1 << 16), v1::Compression::Lz4);
        let (mut before, mut copies) = (Vec::new(), Vec::new());
        for pair in [[(None, 70), (None, 71)], [(None, 90), (None, 90)], [(Some(5), 95), (None, 95)]] {
            let messages = pair.map(|(own_ms, push_time_ms)| message(own_ms, push_time_ms));
            let opened = StoredBatch::encode(topic, &messages, compression).open().unwrap();
            before.extend(view(opened.records()));
            copies.extend([0, 1].map(|offset| opened.message_to_compact(offset)));
        }
        let kept = (1..=6).map(|id| KeptId { id: MessageId(id), commit_time_ms: 1 }).collect();
        let ids = KeptIds { from: MessageId::FIRST, kept };
        let stored = StoredBatch::encode_compacted(topic.compacted_log(), &ids, &copies, compression);
        let batch = UnopenedBatch {
            ids: MessageId(1)..MessageId(7),
            from: MessageId(1),
            uncompressed_bytes: 0,
            large: None,
            partition: Partition::FIRST,
            records: stored.verify().unwrap(),
            offsets: Vec::new(),
            kept: (0..6)
                .map(|at| (at, at, stored.open().unwrap().properties(at).shown_timestamp()))
                .collect(),
        };
        let parts = batch.encoded().unwrap();
        assert!(parts.iter().map(|(id, _)| id.0).eq([1, 3, 5]));
        let after = parts
            .into_iter()
            .flat_map(|(_, bytes)| view(&RecordBatch::parse(bytes).unwrap().open().unwrap()));
        assert_eq!(Vec::from_iter(after), before);
        assert_eq!((batch.header_timestamp_ms(), batch.timestamps().unwrap().len()), (Some(90), 5));
    }
}
