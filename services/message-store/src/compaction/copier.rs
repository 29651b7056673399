//! Appends the messages that a compaction keeps to the compacted log, through this store's own primary.
//!
//! The ordering group discards a record that does not have the next number, so any failure ends the copy.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout_at};
use trunkline_api::v1::{Compression, TopicOptions};
use trunkline_api::{Message as _, check, status};
use trunkline_types::limits::{COMPACTED_BATCH_BYTES, COMPACTED_BATCH_SPAN_MAX, DEADLINE_MAX};
use trunkline_types::{MessageId, ProducerId, ProducerSeq};
use trunkline_wire::convert::{KeptId, KeptIds, StoredMessage};
use trunkline_wire::internal::{
    AppendResponse, CompactionPlan, FinishCompaction, MessageAddress, RecordProperties, RestoredRecord,
    StoredBatch, append_result,
};

use crate::compaction::context::CompactionError;
use crate::compaction::partition::Partition;
use crate::compaction::selection::Selection;
use crate::compaction::source::{self, RECORD_OVERHEAD_BYTES};
use crate::error::{RepairError, StoreError};
use crate::large::upload::copy_local;
use crate::local_append;
use crate::stream_queue::StreamRx;

/// The bytes that may wait for their positions.
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// A record counts as at least this many of them, which limits the number of records too.
const IN_FLIGHT_RECORD_BYTES: u64 = 128;
/// The pause while the store's append queue is full.
const OVERLOAD_DELAY: Duration = Duration::from_millis(10);
/// The pause between two appends after which a batch is appended before it is full. Another store may replace a compaction
/// that writes nothing.
const APPEND_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The maximum number of boundaries that [`Boundaries`] keeps.
const BOUNDARIES_MAX: usize = 1_024;

/// Copies the messages of `plan` that `selection` keeps. Once all have positions, returns the request that finishes the
/// compaction, and the number of removed messages.
pub(super) async fn copy(
    partition: &Partition,
    options: &TopicOptions,
    plan: CompactionPlan,
    mut selection: Selection,
) -> Result<(FinishCompaction, u64), CompactionError> {
    let (mut next, below) = (MessageId(plan.earliest), MessageId(plan.below));
    let (mut writer, mut removed) = (Writer::new(partition, plan, options.compression()), 0);
    while next < below {
        let copy_page = async {
            writer.append_if_late().await?;
            let wanted = selection.skip_removed(next).await?;
            removed += wanted - next;
            next = wanted;
            let page = source::read(&partition.context.rpc, partition.topic, next, true).await?;
            if page.next == next {
                return Err(CompactionError::Store(StoreError::MessageNotFound(next)));
            }
            for id in page.lost.start..page.lost.end.min(below.0) {
                let kept = KeptId { id: MessageId(id), commit_time_ms: writer.last.commit_time_ms };
                if !selection.removes(kept.id).await? {
                    writer.add(kept, placeholder(kept)).await?;
                }
            }
            for batch in &page.batches {
                if writer.compression == Compression::Unspecified {
                    writer.compression = batch.compression;
                }
                let count = batch.messages.partition_point(|(_, kept)| kept.id < below);
                for &(offset, kept) in &batch.messages[..count] {
                    if selection.removes(kept.id).await? {
                        removed += 1;
                    } else {
                        writer.add(kept, detached(batch.message(offset))).await?;
                    }
                }
            }
            next = page.next;
            Ok::<(), CompactionError>(())
        };
        // A scan or a long gap writes nothing, so it must not be slowed down for long.
        partition.context.budget.run_for(APPEND_INTERVAL_MAX, copy_page).await?;
    }
    if writer.last.id + 1 != below {
        return Err(CompactionError::Outdated);
    }
    writer.drain().await?;
    // The later messages count toward the size limit too. A limit of 0 would mean none.
    let limit = match options.retention_bytes {
        0 => 0,
        limit => limit.saturating_sub(partition.context.rpc.bytes_from(partition.topic, below).await?).max(1),
    };
    let finish = FinishCompaction {
        first_number: plan.first_number,
        count: writer.next_number - plan.first_number,
        excess_below: writer.boundaries.excess_below(limit).0,
        bytes_limit: options.retention_bytes,
    };
    Ok((finish, removed))
}

/// Returns the message without its original deduplication key, and without references to its batch's buffer, which
/// would keep many sparse batches in memory.
fn detached(mut message: StoredMessage) -> StoredMessage {
    let content = &mut message.content;
    let headers = content.headers.iter_mut().filter_map(|header| header.value.as_mut());
    for bytes in headers.chain(content.binary_key.as_mut()).chain([&mut content.payload]) {
        *bytes = Bytes::copy_from_slice(bytes);
    }
    message.properties.restored.take_if(|restored| !restored.lost);
    message
}

/// Returns the replacement of a message that is declared lost. Readers receive it as an expired range.
fn placeholder(kept: KeptId) -> StoredMessage {
    let restored =
        RestoredRecord { commit_time_ms: kept.commit_time_ms, lost: true, ..RestoredRecord::default() };
    let properties = RecordProperties { restored: Some(restored), ..RecordProperties::default() };
    StoredMessage { properties, ..StoredMessage::default() }
}

/// A batch that waits for its positions.
struct Appended {
    results: StreamRx<AppendResponse>,
    count: u64,
    /// The batch's share of [`IN_FLIGHT_BYTES_MAX`].
    bytes: u64,
}

/// Collects messages into batches, and appends these.
struct Writer<'a> {
    partition: &'a Partition,
    compression: Compression,
    /// The IDs, the messages and the estimated size of the open batch.
    ids: KeptIds,
    messages: Vec<StoredMessage>,
    bytes: u64,
    /// The last message that was added, or the ID 0.
    last: KeptId,
    /// The sequence number of the open batch's first record.
    next_number: u64,
    appended_at: Instant,
    in_flight: VecDeque<Appended>,
    /// The sum of the `bytes` of `in_flight`.
    in_flight_bytes: u64,
    boundaries: Boundaries,
}

impl<'a> Writer<'a> {
    fn new(partition: &'a Partition, plan: CompactionPlan, compression: Compression) -> Self {
        Self {
            partition,
            compression,
            ids: KeptIds { from: MessageId(plan.earliest), kept: Vec::new() },
            messages: Vec::new(),
            bytes: 0,
            last: KeptId { id: MessageId(0), commit_time_ms: 0 },
            next_number: plan.first_number,
            appended_at: Instant::now(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            boundaries: Boundaries::default(),
        }
    }

    async fn add(&mut self, kept: KeptId, message: StoredMessage) -> Result<(), CompactionError> {
        if message.properties.large.is_some() {
            return self.add_large(kept, message).await;
        }
        let bytes =
            (check::size(&message.content) + message.properties.encoded_len()) as u64 + RECORD_OVERHEAD_BYTES;
        let is_far =
            self.ids.kept.first().is_some_and(|first| kept.id - first.id >= COMPACTED_BATCH_SPAN_MAX);
        if is_far || self.bytes + bytes > COMPACTED_BATCH_BYTES as u64 {
            self.append(0).await?;
        }
        self.bytes += bytes;
        self.push(kept, message);
        Ok(())
    }

    /// Large messages have their own origin log, so they keep their place only if nothing else is in flight.
    async fn add_large(&mut self, kept: KeptId, message: StoredMessage) -> Result<(), CompactionError> {
        self.drain().await?;
        let partition = self.partition;
        let (rpc, topic) = (&partition.context.rpc, partition.topic);
        let bytes = message.properties.large.as_ref().map_or(0, |large| large.bytes);
        partition.check_space(bytes)?;
        let from = MessageAddress { topic_id: topic.0, message_id: kept.id.0 };
        match copy_local(rpc, from, topic.compacted_log()).await {
            Ok(guard) => {
                self.push(kept, message);
                self.append(guard.upload.0).await?;
            }
            Err(StoreError::Repair(_, RepairError::Lost))
                if rpc.repairer.is_declared_lost(topic, kept.id).await =>
            {
                self.push(kept, placeholder(kept));
            }
            Err(error) => return Err(error.into()),
        }
        self.drain().await
    }

    fn push(&mut self, kept: KeptId, mut message: StoredMessage) {
        let sequence = self.next_number + self.messages.len() as u64;
        message.producer_seq = Some(ProducerSeq { producer: ProducerId::COMPACTION, sequence });
        self.messages.push(message);
        self.ids.kept.push(kept);
        self.last = kept;
    }

    async fn append_if_late(&mut self) -> Result<(), CompactionError> {
        if self.appended_at.elapsed() >= APPEND_INTERVAL_MAX { self.append(0).await } else { Ok(()) }
    }

    /// Appends the open batch, if it has a message. `upload` is the number of its large payload, or 0.
    async fn append(&mut self, upload: u64) -> Result<(), CompactionError> {
        let Some(first) = self.messages.first() else { return Ok(()) };
        let large_bytes = first.properties.large.as_ref().map_or(0, |large| large.bytes);
        let partition = self.partition;
        let (context, log) = (&partition.context, partition.topic.compacted_log());
        let batch = StoredBatch::encode_compacted(log, &self.ids, &self.messages, self.compression);
        let (count, bytes) = (u64::from(batch.count), batch.stored_bytes() + large_bytes);
        self.boundaries.add(self.ids.from, bytes);
        self.ids = KeptIds { from: self.last.id + 1, kept: Vec::new() };
        self.messages.clear();
        self.bytes = 0;

        while self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            self.await_oldest().await?;
        }
        context.copy_rate.admit(bytes).await;
        let results = loop {
            match local_append::append(&context.rpc, self.next_number, batch.clone(), upload).await {
                Err(StoreError::Overloaded(_)) => sleep(OVERLOAD_DELAY).await,
                results => break results?,
            }
        };
        context.metrics.written_bytes.inc_by(bytes);
        self.next_number += count;
        self.appended_at = Instant::now();
        let bytes = bytes.max(count * IN_FLIGHT_RECORD_BYTES);
        self.in_flight_bytes += bytes;
        self.in_flight.push_back(Appended { results, count, bytes });
        yield_now().await;
        Ok(())
    }

    /// Waits until all added messages have positions.
    async fn drain(&mut self) -> Result<(), CompactionError> {
        self.append(0).await?;
        while !self.in_flight.is_empty() {
            self.await_oldest().await?;
        }
        Ok(())
    }

    async fn await_oldest(&mut self) -> Result<(), CompactionError> {
        let Some(Appended { mut results, mut count, bytes }) = self.in_flight.pop_front() else {
            return Ok(());
        };
        self.in_flight_bytes -= bytes;
        // Responses without results can keep arriving after the primary has dropped the push.
        let deadline = Instant::now() + DEADLINE_MAX;
        while count > 0 {
            let response = timeout_at(deadline, results.next()).await.ok().flatten();
            for result in response.ok_or(CompactionError::NotOrdered)?.results {
                match result.kind {
                    Some(append_result::Kind::Rejected(error)) => {
                        return Err(status::from_message(&error).into());
                    }
                    Some(append_result::Kind::Ordered(ordered)) if ordered.message_id > 0 => {
                        count = count.saturating_sub(result.count.into());
                    }
                    Some(append_result::Kind::Ordered(_) | append_result::Kind::Conflict(_)) => {
                        return Err(CompactionError::NotOrdered);
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

/// Evenly spaced samples of the boundaries between the written batches.
#[derive(Default)]
pub(super) struct Boundaries {
    /// The first covered ID of a batch, and the bytes that were written before it.
    samples: Vec<(MessageId, u64)>,
    /// The binary logarithm of the number of batches per sample.
    shift: u32,
    batches: u64,
    bytes: u64,
}

impl Boundaries {
    pub(super) fn add(&mut self, from: MessageId, bytes: u64) {
        if self.batches.trailing_zeros() >= self.shift {
            self.samples.push((from, self.bytes));
        }
        if self.samples.len() > BOUNDARIES_MAX {
            self.samples = self.samples.iter().copied().step_by(2).collect();
            self.shift += 1;
        }
        self.batches += 1;
        self.bytes += bytes;
    }

    /// Returns the last boundary after which `limit` bytes were written, or 0 if there is none or `limit` is 0.
    pub(super) fn excess_below(&self, limit: u64) -> MessageId {
        let found = self.samples.iter().rfind(|(_, before)| limit > 0 && self.bytes - before >= limit);
        found.map_or(MessageId(0), |(from, _)| *from)
    }
}
