//! The on-disk format: the column families and the encoding of their keys and values.
//!
//! Numbers in keys are big-endian so that they sort numerically. Decoders return `None` for malformed input.
//! Golden tests pin the encodings, and the row `meta/format` stores the format version.
//!
//! The column families that change with every batch have these rows only above the [journal](super::journal).

mod archive;
mod fields;
mod meta;

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use serde::{Deserialize, Serialize};
use trunkline_api::Message as _;
use trunkline_ordering::group::{OrderedRun, Predecessor};
use trunkline_ordering::store::{
    Dependency, Discarded, Hold, IndexRun, LogNo, Run, SizeChunk, TRIMMED_TOPIC, TopicIndex,
    TransactionBounds,
};
use trunkline_ports::ColumnFamily;
use trunkline_ports::storage::AccessPattern;
use trunkline_rpc::RawMessage;
use trunkline_types::compaction::Compaction;
use trunkline_types::{
    Bucket, Incarnation, IntervalSet, Lane, LogId, LogPrefix, MessageId, NodeId, Ordinal, ProducerId,
    ProducerSeq, Sequence, TopicId,
};
use trunkline_wire::internal::{ChunkedPayload, StoredBatch};

pub(crate) use archive::ArchiveRow;
pub(crate) use fields::PayloadNo;
use fields::{FieldReader, Fields, NUMBER_MAX};
pub(crate) use meta::*;

/// The access pattern of column families keyed by [`record_key`]: each log is appended to at its end. The fifth byte
/// belongs to the log number if keys start with a [worker](super::worker_rows), and is 0 otherwise.
const BY_SEQUENCE: AccessPattern = AccessPattern::Appended { prefix: 5 };

/// (log number, last sequence) → batch. The first row from a record's key on is therefore that record's batch, and a
/// deletion of a range of keys removes exactly the batches that end in it.
pub(crate) const RECORDS: ColumnFamily = ColumnFamily::for_payloads("records").with_access(BY_SEQUENCE);
/// Log number → [`LogRow`], or [`DROPPED_LOG`].
pub(crate) const LOGS: ColumnFamily = ColumnFamily::new("logs");
/// Log ID → (log number, end). Contains only logs that are closed and complete.
pub(crate) const CLOSED: ColumnFamily = ColumnFamily::new("closed");
/// (log number, first sequence) → the runs of one write batch. Gives the topics and producers of records
/// without reading them. Rows are deleted in bulk after their records are sequenced.
pub(crate) const RUNS: ColumnFamily = ColumnFamily::new("runs").with_access(BY_SEQUENCE);
/// (topic, first ID) → (log number, first sequence, count). The topic is the key prefix, so lookups skip
/// files without rows of that topic.
pub(crate) const INDEX: ColumnFamily = ColumnFamily::new("index").with_prefix(8);
/// (log number, first sequence) → (topic, first ID, count). Runs of duplicates also have their first
/// deduplication key, and later the ID until whose trim they are kept. Adjacent trimmed runs are merged.
pub(crate) const ORDERS: ColumnFamily = ColumnFamily::new("orders").with_access(BY_SEQUENCE);
/// (topic, producer, first sequence number, first ID) → (first ID, count). Gives the original of a duplicate.
/// The ID is part of the key because a producer can use its sequence numbers again after an abort or once it is forgotten,
/// and the trim of the old messages must not delete the new rows.
pub(crate) const SEQUENCES: ColumnFamily = ColumnFamily::new("sequences");
/// (topic, first ID) → (producer, first sequence number, count). Finds the rows of [`SEQUENCES`] by ID, so that they
/// can be trimmed with their messages. Also has the rows of forgotten producers until then.
pub(crate) const SEQUENCE_IDS: ColumnFamily = ColumnFamily::new("sequence-ids");
/// [`MergeMarker`] → nothing. The parts of [`ORDERS`] that may have rows to merge.
pub(crate) const MERGES: ColumnFamily = ColumnFamily::new("merges");
/// [`TailMarker`] → nothing. The batches that end with discarded records, and wait for the trim of their messages.
pub(crate) const TAILS: ColumnFamily = ColumnFamily::new("tails");
/// (topic, producer) → the ranges of its sequence numbers that have IDs.
pub(crate) const PRODUCERS: ColumnFamily = ColumnFamily::new("producers");
/// (log number, sequence) → (payload number, payload description), for records with large payloads.
pub(crate) const PAYLOADS: ColumnFamily = ColumnFamily::new("payloads");
/// (payload number, chunk index) → the chunk's bytes.
pub(crate) const CHUNKS: ColumnFamily =
    ColumnFamily::for_payloads("chunks").with_access(AccessPattern::Appended { prefix: 9 });
/// Topic → [`TopicRow`].
pub(crate) const TOPICS: ColumnFamily = ColumnFamily::new("topics");
/// (partition, ID) → [`ArchiveRow`]. These rows follow the partition's row of [`TOPICS`], so a store needs no new column family,
/// and one scan loads both.
pub(crate) const ARCHIVE: ColumnFamily = TOPICS;
/// Topic → (next ID, first unreadable ID). The second value is a lower bound, which recovery advances.
/// The topic's [`TransactionBounds`] follow, unless they are the default. The last one is omitted if it is 0.
pub(crate) const MARKS: ColumnFamily = ColumnFamily::new("marks");
/// (topic, first ID) → the commit time of this ID and of all IDs up to the next row.
pub(crate) const TIMES: ColumnFamily = ColumnFamily::new("times");
/// (topic, last ID) → (first ID, the highest timestamp of these messages plus 1, or 0 if they have none).
pub(crate) const TIMESTAMPS: ColumnFamily = ColumnFamily::new("timestamps");
/// Topic → (lowest retained ID, lowest ID that has not been purged from disk).
pub(crate) const TRIMS: ColumnFamily = ColumnFamily::new("trims");
/// (log number, first sequence) → a run of discarded records that has not been purged yet.
pub(crate) const DISCARDED: ColumnFamily = ColumnFamily::new("voids");
/// (topic, first ID) → (end ID, bytes), and one more byte if the size is approximate.
pub(crate) const SIZES: ColumnFamily = ColumnFamily::new("sizes");
/// (delay log, kind of row, …) → the index of the log's waiting messages. See `delay::index`.
pub(crate) const DELAYS: ColumnFamily = ColumnFamily::new("delays");
/// (partition, last ID) → the first ID of a range of aborted records. A partition is no
/// delay log, so the two can share a column family, and a store without transactions needs no new one.
pub(crate) const ABORTED: ColumnFamily = DELAYS;
/// [`hold_key`] → (first ID, end time) of a [`Hold`]. The rows of a partition follow its rows of [`ABORTED`].
pub(crate) const HOLDS: ColumnFamily = DELAYS;
/// Topic → the runs of its key index. See `compaction::index`.
pub(crate) const KEY_INDEXES: ColumnFamily = ColumnFamily::new("key-indexes");
/// (run number, last entry) → a block of a key index. See `compaction::runs`.
pub(crate) const KEY_BLOCKS: ColumnFamily = ColumnFamily::for_payloads("key-blocks")
    .in_background()
    .with_access(AccessPattern::Appended { prefix: 16 });
/// Commit number → the changes of one write that the [journal](super::journal) has not packed yet.
pub(crate) const JOURNAL: ColumnFamily = ColumnFamily::new("journal");
/// The format version and other small state. [`Meta`] lists the kinds of rows.
pub(crate) const META: ColumnFamily = ColumnFamily::new("meta");

/// The row of [`LOGS`] for a log of a dropped bucket. It keeps the number from being used again, because the storage may
/// still delete payloads under the log's keys.
pub(crate) const DROPPED_LOG: &[u8] = b"";

/// All column families of a message store. Open the storage that is passed to [`crate::start`] with these.
pub const COLUMN_FAMILIES: &[ColumnFamily] = &[
    RECORDS,
    LOGS,
    CLOSED,
    RUNS,
    INDEX,
    ORDERS,
    SEQUENCES,
    PRODUCERS,
    TOPICS,
    MARKS,
    TIMES,
    TRIMS,
    DISCARDED,
    SIZES,
    META,
    PAYLOADS,
    CHUNKS,
    SEQUENCE_IDS,
    MERGES,
    DELAYS,
    TAILS,
    TIMESTAMPS,
    KEY_INDEXES,
    KEY_BLOCKS,
    JOURNAL,
];

pub(crate) fn journal_key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

pub(crate) fn decode_journal_key(key: &[u8]) -> Option<u64> {
    FieldReader(key).number()
}

/// Returns the key of a sequence in a log, for the column families that are keyed by both.
pub(crate) fn record_key(log: LogNo, seq: Sequence) -> Bytes {
    record_fields(log, seq).into()
}

/// Returns [`record_key`] without an allocation.
pub(crate) fn record_fields(log: LogNo, seq: Sequence) -> Fields {
    Fields::EMPTY.with_u32(log.0).with_u64(seq.0)
}

/// Returns the inclusive lower bound of a log's [`record_key`]s.
pub(crate) fn log_start_key(log: LogNo) -> Bytes {
    record_key(log, Sequence(0))
}

/// Returns the exclusive upper bound of a log's [`record_key`]s.
pub(crate) fn log_end_key(log: LogNo) -> Bytes {
    log_start_key(LogNo(log.0 + 1))
}

pub(crate) fn log_key(log: LogNo) -> Bytes {
    Bytes::copy_from_slice(&log.0.to_be_bytes())
}

pub(crate) fn decode_log_key(key: &[u8]) -> Option<LogNo> {
    FieldReader(key).u32().map(LogNo)
}

pub(crate) fn topic_key(topic: TopicId) -> Bytes {
    topic_fields(topic).into()
}

/// Returns [`topic_key`] without an allocation.
pub(crate) fn topic_fields(topic: TopicId) -> Fields {
    Fields::EMPTY.with_u64(topic.0)
}

/// Returns the key of a message ID in a topic.
pub(crate) fn id_key(topic: TopicId, id: MessageId) -> Bytes {
    id_fields(topic, id).into()
}

/// Returns [`id_key`] without an allocation.
pub(crate) fn id_fields(topic: TopicId, id: MessageId) -> Fields {
    topic_fields(topic).with_u64(id.0)
}

/// Decodes an [`id_key`].
pub(crate) fn decode_id_key(key: &[u8]) -> Option<(TopicId, MessageId)> {
    let mut fields = FieldReader(key);
    Some((TopicId(fields.u64()?), MessageId(fields.u64()?)))
}

pub(crate) fn time_value(ms: u64) -> Fields {
    Fields::EMPTY.with_u64(ms)
}

pub(crate) fn decode_time(value: &[u8]) -> Option<u64> {
    FieldReader(value).u64()
}

pub(crate) fn producer_key(topic: TopicId, producer: &ProducerId) -> Fields {
    topic_fields(topic).with(&producer.0)
}

pub(crate) fn decode_producer_key(key: &[u8]) -> Option<(TopicId, ProducerId)> {
    let mut key = FieldReader(key);
    Some((TopicId(key.u64()?), ProducerId(key.take()?)))
}

/// Encodes a set of sequence numbers as half-open ranges.
pub(crate) fn ranges_value(sequences: &IntervalSet) -> Vec<u8> {
    postcard::to_extend(sequences, Vec::<u8>::with_capacity(32)).expect("writing to memory cannot fail")
}

pub(crate) fn decode_ranges(value: &[u8]) -> Option<IntervalSet> {
    decode(value)
}

pub(crate) fn sequence_key(topic: TopicId, dedup_key: &ProducerSeq) -> Bytes {
    sequence_fields(topic, dedup_key).into()
}

fn sequence_fields(topic: TopicId, dedup_key: &ProducerSeq) -> Fields {
    producer_key(topic, &dedup_key.producer).with_u64(dedup_key.sequence)
}

pub(crate) fn decode_sequence_key(key: &[u8]) -> Option<(TopicId, ProducerSeq)> {
    let mut key = FieldReader(key);
    let (topic, producer) = (TopicId(key.u64()?), ProducerId(key.take()?));
    Some((topic, ProducerSeq { producer, sequence: key.u64()? }))
}

/// Consecutive producer sequence numbers that have consecutive message IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SequenceRow {
    pub(crate) first: ProducerSeq,
    pub(crate) first_id: MessageId,
    pub(crate) count: u64,
}

impl SequenceRow {
    /// Returns the key in [`SEQUENCES`].
    pub(crate) fn key(&self, topic: TopicId) -> Fields {
        sequence_fields(topic, &self.first).with_u64(self.first_id.0)
    }

    /// Returns the value in [`SEQUENCE_IDS`].
    pub(crate) fn id_value(&self) -> Fields {
        Fields::encode(&(self.first, self.count))
    }

    /// Decodes a row of [`SEQUENCE_IDS`].
    pub(crate) fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let first_id = MessageId(FieldReader(key.get(8..)?).number()?);
        let (first, count) = decode(value)?;
        (count <= NUMBER_MAX).then_some(Self { first, first_id, count })
    }
}

/// A request to merge the rows of [`ORDERS`] that start in one block of a log's sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MergeMarker {
    /// The message after whose trim the merge is due. A marker that is due now has [`Self::DUE`].
    pub(crate) after: (TopicId, MessageId),
    pub(crate) log: LogNo,
    /// The first sequence of the block.
    pub(crate) block: Sequence,
}

impl MergeMarker {
    /// The number of sequences in a block.
    pub(crate) const BLOCK: u64 = 256;
    pub(crate) const DUE: (TopicId, MessageId) = (TRIMMED_TOPIC, MessageId(0));

    /// Returns a marker that is due now, for the row that starts at `seq`.
    pub(crate) fn due(log: LogNo, seq: Sequence) -> Self {
        Self { after: Self::DUE, log, block: Sequence(seq.0 - seq.0 % Self::BLOCK) }
    }

    pub(crate) fn key(&self) -> Bytes {
        [id_key(self.after.0, self.after.1), record_key(self.log, self.block)].concat().into()
    }

    pub(crate) fn decode(key: &[u8]) -> Option<Self> {
        let (log, block) = decode_record_key(key.get(16..)?)?;
        Some(Self { after: decode_id_key(key)?, log, block })
    }
}

/// A request to delete a batch whose last records are discarded, so that no trim covers its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TailMarker {
    /// The batch's last message that has an ID. The deletion is due after its trim.
    pub(crate) after: (TopicId, MessageId),
    pub(crate) log: LogNo,
    /// The sequence of the batch's last record.
    pub(crate) last: Sequence,
}

impl TailMarker {
    pub(crate) fn key(&self) -> Bytes {
        [id_key(self.after.0, self.after.1), record_key(self.log, self.last)].concat().into()
    }

    pub(crate) fn decode(key: &[u8]) -> Option<Self> {
        let (log, last) = decode_record_key(key.get(16..)?)?;
        Some(Self { after: decode_id_key(key)?, log, last })
    }
}

/// Returns the exclusive upper bound of the keys that start with `topic`.
pub(crate) fn topic_end_key(topic: TopicId) -> Bytes {
    topic_key(TopicId(topic.0.saturating_add(1)))
}

pub(crate) fn chunk_key(payload: PayloadNo, chunk: u32) -> Bytes {
    [&payload.0.to_be_bytes()[..], &chunk.to_be_bytes()].concat().into()
}

/// Returns the exclusive upper bound of a payload's chunk keys.
pub(crate) fn chunks_end_key(payload: PayloadNo) -> Bytes {
    chunk_key(PayloadNo(payload.0 + 1), 0)
}

pub(crate) fn payload_value(payload: PayloadNo, descriptor: &ChunkedPayload) -> Bytes {
    [&payload.0.to_be_bytes()[..], &descriptor.encode_to_vec()].concat().into()
}

pub(crate) fn decode_payload(value: &[u8]) -> Option<(PayloadNo, ChunkedPayload)> {
    let mut fields = FieldReader(value);
    let number = PayloadNo(fields.u64()?);
    ChunkedPayload::decode(fields.0).ok().map(|descriptor| (number, descriptor))
}

pub(crate) fn log_id_key(log: &LogId) -> Bytes {
    let LogId { bucket, node, incarnation, lane, ordinal } = log;
    let (bucket, node, counter) =
        (bucket.0.to_be_bytes(), node.0.to_be_bytes(), incarnation.counter.to_be_bytes());
    let (random, ordinal) = (incarnation.random.to_be_bytes(), ordinal.0.to_be_bytes());
    [&bucket[..], &node, &counter, &random, &[lane.0], &ordinal].concat().into()
}

pub(crate) fn decode_log_id_key(key: &[u8]) -> Option<LogId> {
    let mut key = FieldReader(key);
    let (bucket, node) = (Bucket(key.u16()?), NodeId(key.u64()?));
    let incarnation = Incarnation { counter: key.u32()?, random: key.u64()? };
    let [lane] = key.take()?;
    Some(LogId { bucket, node, incarnation, lane: Lane(lane), ordinal: Ordinal(key.u32()?) })
}

pub(crate) fn closed_value(log: LogNo, end: Sequence) -> Bytes {
    record_key(log, end)
}

pub(crate) fn decode_closed(value: &[u8]) -> Option<(LogNo, Sequence)> {
    decode_record_key(value)
}

pub(crate) fn decode_record_key(key: &[u8]) -> Option<(LogNo, Sequence)> {
    let mut fields = FieldReader(key);
    Some((LogNo(fields.u32()?), Sequence(fields.number()?)))
}

pub(crate) fn decode_topic_key(key: &[u8]) -> Option<TopicId> {
    FieldReader(key).u64().map(TopicId)
}

pub(crate) fn index_value(run: &IndexRun) -> Fields {
    record_fields(run.log, run.seq).with_u64(run.count)
}

pub(crate) fn decode_index_run(key: &[u8], value: &[u8]) -> Option<IndexRun> {
    let (mut key, mut value) = (FieldReader(key.get(8..)?), FieldReader(value));
    Some(IndexRun {
        first: MessageId(key.number()?),
        log: LogNo(value.u32()?),
        seq: Sequence(value.number()?),
        count: value.number()?,
    })
}

pub(crate) fn order_value(run: &OrderedRun) -> Fields {
    let value = id_fields(run.topic, run.first_id).with_u64(run.count);
    match run.producer_seq.filter(|_| run.is_duplicate()) {
        Some(dedup_key) => value.with(&dedup_key.producer.0).with_u64(dedup_key.sequence),
        None => value,
    }
}

pub(crate) fn decode_ordered_run(value: &[u8]) -> Option<OrderedRun> {
    let mut value = FieldReader(value);
    let (topic, first_id, count) = (TopicId(value.u64()?), value.number()?, value.number()?);
    let producer_seq = match value.take() {
        Some(producer) => Some(ProducerSeq { producer: ProducerId(producer), sequence: value.u64()? }),
        None => None,
    };
    Some(OrderedRun { topic, first_id: MessageId(first_id), count, producer_seq })
}

/// Encodes a discarded run that is kept until the message `until` of its topic is trimmed.
pub(crate) fn kept_discarded_value(run: &OrderedRun, until: MessageId) -> Bytes {
    [&order_value(run)[..], &until.0.to_be_bytes()].concat().into()
}

/// Returns the ID in a [`kept_discarded_value`], or `None` for any other row of [`ORDERS`].
pub(crate) fn decode_kept_until(value: &[u8]) -> Option<MessageId> {
    // Only a run of duplicates has a deduplication key, which takes 24 bytes.
    FieldReader(value.get(48..).or(value.get(24..))?).u64().map(MessageId)
}

pub(crate) fn pair_value(a: u64, b: u64) -> Bytes {
    pair_fields(a, b).into()
}

/// Returns [`pair_value`] without an allocation.
pub(crate) fn pair_fields(a: u64, b: u64) -> Fields {
    Fields::EMPTY.with_u64(a).with_u64(b)
}

pub(crate) fn decode_pair(value: &[u8]) -> Option<(u64, u64)> {
    let mut value = FieldReader(value);
    Some((value.u64()?, value.u64()?))
}

/// Encodes a row of [`MARKS`].
pub(crate) fn marks_value(topic: &TopicIndex) -> Fields {
    let ids = pair_fields(topic.staged_next.0, topic.watermark().0 + 1);
    match topic.transactions.to_raw() {
        (0, 0, 0) => ids,
        (open_from, aborted_below, 0) => ids.with_u64(open_from).with_u64(aborted_below),
        (open_from, aborted_below, held_below) => {
            ids.with_u64(open_from).with_u64(aborted_below).with_u64(held_below)
        }
    }
}

/// Decodes the second half of a row of [`MARKS`].
pub(crate) fn decode_transactions(value: &[u8]) -> Option<TransactionBounds> {
    match value.get(16..)? {
        [] => Some(TransactionBounds::default()),
        rest => {
            let mut fields = FieldReader(rest);
            Some(TransactionBounds::from_raw((fields.u64()?, fields.u64()?, fields.u64().unwrap_or(0))))
        }
    }
}

/// Distinguishes the keys of [`HOLDS`] from those of [`ABORTED`]. No ID has this bit.
const HOLD_BIT: u64 = 1 << 63;

/// Returns the key of the [`Hold`] whose last ID is `last`.
pub(crate) fn hold_key(topic: TopicId, last: MessageId) -> Bytes {
    id_key(topic, MessageId(last.0 | HOLD_BIT))
}

/// Decodes a row of [`HOLDS`].
pub(crate) fn decode_hold(key: &[u8], value: &[u8]) -> Option<Hold> {
    let (last, (first, ended_ms)) = (FieldReader(key.get(8..)?).u64()? & !HOLD_BIT, decode_pair(value)?);
    (first <= last).then_some(Hold { ids: MessageId::range(first..last + 1), ended_ms })
}

/// Decodes a row of [`ABORTED`].
pub(crate) fn decode_aborted(key: &[u8], value: &[u8]) -> Option<Range<MessageId>> {
    let (first, last) = (FieldReader(value).number()?, FieldReader(key.get(8..)?).number()?);
    (first <= last).then_some(MessageId::range(first..last + 1))
}

pub(crate) fn discarded_value(discarded: &Discarded) -> Bytes {
    [&discarded.count.to_be_bytes()[..], &discarded.group.to_be_bytes(), &discarded.index.to_be_bytes()]
        .concat()
        .into()
}

pub(crate) fn decode_discarded(value: &[u8]) -> Option<Discarded> {
    let mut value = FieldReader(value);
    Some(Discarded { count: value.number()?, group: value.u16()?, index: value.u64()? })
}

pub(crate) fn size_chunk_value(chunk: &SizeChunk) -> Bytes {
    let marker: &[u8] = match (chunk.is_approximate, chunk.is_estimated) {
        (false, _) => &[],
        (true, false) => &[1],
        (true, true) => &[1, 1],
    };
    [&pair_value(chunk.end.0, chunk.bytes)[..], marker].concat().into()
}

/// Decodes a row of [`SIZES`].
pub(crate) fn decode_size_chunk(key: &[u8], value: &[u8]) -> Option<SizeChunk> {
    let (end, bytes) = decode_pair(value)?;
    let first = MessageId(FieldReader(key.get(8..)?).u64()?);
    let [is_approximate, is_estimated] = [16, 17].map(|at| value.get(at) == Some(&1));
    Some(SizeChunk { first, end: MessageId(end), bytes, is_approximate, is_estimated })
}

pub(crate) fn batch_value(batch: &StoredBatch) -> Bytes {
    batch.encode_to_vec().into()
}

/// Returns [`batch_value`] in parts, without copying large records.
pub(crate) fn batch_parts(batch: &StoredBatch) -> Vec<Bytes> {
    let (mut encoded, mut parts) = (RawMessage::encode(batch), Vec::new());
    while encoded.has_remaining() {
        parts.push(encoded.copy_to_bytes(encoded.chunk().len()));
    }
    parts
}

/// Decodes a row of [`RECORDS`], without copying or verifying the records.
pub(crate) fn decode_batch(value: Bytes) -> Option<StoredBatch> {
    StoredBatch::decode(value).ok()
}

/// A row of `runs`, which describes consecutive batches of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunsRow {
    pub(crate) runs: Vec<Run>,
    /// In log order. Each batch that has one starts a run.
    pub(crate) dependencies: Vec<Dependency>,
}

impl RunsRow {
    /// Encodes each run as its topic, count, first deduplication key, whether its batch continues, and its `seen_below`. The
    /// dependencies, which need feature version 2, follow one by one as the batch, the awaited log and its end.
    pub(crate) fn value(&self) -> Vec<u8> {
        let runs = postcard::to_extend(&self.runs, Vec::<u8>::with_capacity(48 * self.runs.len()));
        let value = self.dependencies.iter().fold(runs, |value, Dependency { batch, awaited }| {
            postcard::to_extend(&(batch.0, &log_id_key(&awaited.log)[..], awaited.end.0), value?)
        });
        value.expect("writing to memory cannot fail")
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let (runs, mut rest) = postcard::take_from_bytes::<Vec<Run>>(value).ok()?;
        let mut dependencies = Vec::new();
        while !rest.is_empty() {
            let ((batch, log, end), next) = postcard::take_from_bytes::<(u64, &[u8], u64)>(rest).ok()?;
            let awaited = LogPrefix { log: decode_log_id_key(log)?, end: Sequence(end) };
            dependencies.push(Dependency { batch: Sequence(batch), awaited });
            rest = next;
        }
        let total = runs.iter().try_fold(0_u64, |total, run| total.checked_add(run.count))?;
        (total <= NUMBER_MAX).then_some(Self { runs, dependencies })
    }
}

/// A row of `logs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogRow {
    bucket: u16,
    node: u64,
    counter: u32,
    random: u64,
    lane: u8,
    ordinal: u32,
    pub(crate) predecessor: Option<Predecessor>,
    /// The exclusive end of the log, if it is closed.
    pub(crate) closed: Option<Sequence>,
    /// The log is closed and durable here up to its end.
    pub(crate) complete: bool,
}

impl LogRow {
    pub(crate) fn new(
        name: LogId,
        predecessor: Option<Predecessor>,
        closed: Option<Sequence>,
        complete: bool,
    ) -> Self {
        let Incarnation { counter, random } = name.incarnation;
        let (bucket, node, lane, ordinal) = (name.bucket.0, name.node.0, name.lane.0, name.ordinal.0);
        Self { bucket, node, counter, random, lane, ordinal, predecessor, closed, complete }
    }

    pub(crate) fn name(&self) -> LogId {
        LogId {
            bucket: Bucket(self.bucket),
            node: NodeId(self.node),
            incarnation: Incarnation { counter: self.counter, random: self.random },
            lane: Lane(self.lane),
            ordinal: Ordinal(self.ordinal),
        }
    }
}

/// A row of `topics`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicRow {
    pub(crate) name: String,
    pub(crate) options: Vec<u8>,
    /// The index of the order event that deleted the topic.
    pub(crate) deleted_at: Option<u64>,
    /// The topic has been fully purged, and this row is only a tombstone.
    pub(crate) purged: bool,
    pub(crate) compaction: Option<Compaction>,
}

pub(crate) fn encode<T: Serialize>(row: &T) -> Bytes {
    postcard::to_stdvec(row).expect("writing to memory cannot fail").into()
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Option<T> {
    postcard::from_bytes(value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let run = IndexRun { first: MessageId(5), log: LogNo(1), seq: Sequence(7), count: 2 };
        let (key, value) = (id_key(TopicId(3), MessageId(5)), index_value(&run));
        assert_eq!(key[..], [0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 5]);
        assert_eq!(value[..], [0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(decode_index_run(&key, &value), Some(run));
        assert_eq!(
            (decode_id_key(&key), decode_time(&time_value(300))),
            (Some((TopicId(3), MessageId(5))), Some(300))
        );
        assert_eq!(time_value(300)[..], [0, 0, 0, 0, 0, 0, 1, 44]);
        assert_eq!(record_key(LogNo(1), Sequence(2))[..], [0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(decode_record_key(&record_key(LogNo(9), Sequence(8))), Some((LogNo(9), Sequence(8))));
        let order = OrderedRun { topic: TopicId(3), first_id: MessageId(5), count: 2, producer_seq: None };
        assert_eq!(decode_ordered_run(&order_value(&order)), Some(order));
        let discarded = Discarded { count: 2, group: 3, index: 4 };
        assert_eq!(discarded_value(&discarded)[..], [0, 0, 0, 0, 0, 0, 0, 2, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4]);
        assert_eq!(decode_discarded(&discarded_value(&discarded)), Some(discarded));
        let counted = SizeChunk {
            first: MessageId(5),
            end: MessageId(7),
            bytes: 9,
            is_approximate: false,
            is_estimated: false,
        };
        let key = id_key(TopicId(3), MessageId(5));
        assert_eq!(decode_size_chunk(&key, &pair_value(7, 9)), Some(counted));
        let approximate = SizeChunk { is_approximate: true, ..counted };
        for chunk in [counted, approximate, SizeChunk { is_estimated: true, ..approximate }] {
            assert_eq!(decode_size_chunk(&key, &size_chunk_value(&chunk)), Some(chunk));
        }
        let dedup_key = ProducerSeq { producer: ProducerId([7; 16]), sequence: 9 };
        let duplicates = OrderedRun { first_id: MessageId(0), producer_seq: Some(dedup_key), ..order };
        assert_eq!(order_value(&duplicates)[24..], [&[7; 16][..], &[0, 0, 0, 0, 0, 0, 0, 9]].concat());
        assert_eq!(decode_ordered_run(&order_value(&duplicates)), Some(duplicates));
        assert_eq!(order_value(&OrderedRun { producer_seq: Some(dedup_key), ..order }), order_value(&order));
        let key = sequence_key(TopicId(3), &dedup_key);
        assert_eq!(key[..], [&[0, 0, 0, 0, 0, 0, 0, 3][..], &[7; 16], &[0, 0, 0, 0, 0, 0, 0, 9]].concat());
        assert_eq!(decode_sequence_key(&key), Some((TopicId(3), dedup_key)));
        let row = SequenceRow { first: dedup_key, first_id: MessageId(5), count: 2 };
        assert_eq!(row.key(TopicId(3))[..], [&key[..], &[0, 0, 0, 0, 0, 0, 0, 5]].concat());
        assert_eq!(row.id_value()[..], [&[7; 16][..], &[9, 2]].concat());
        assert_eq!(SequenceRow::decode(&id_key(TopicId(3), MessageId(5)), &row.id_value()), Some(row));
        let kept = kept_discarded_value(&duplicates, MessageId(6));
        assert_eq!(
            (decode_ordered_run(&kept), decode_kept_until(&kept)),
            (Some(duplicates), Some(MessageId(6)))
        );
        assert_eq!(decode_kept_until(&order_value(&duplicates)), None);
        let conditional = OrderedRun { producer_seq: None, ..duplicates };
        let kept = kept_discarded_value(&conditional, MessageId(6));
        assert_eq!(
            (decode_ordered_run(&kept), decode_kept_until(&kept)),
            (Some(conditional), Some(MessageId(6)))
        );
        let marker = MergeMarker::due(LogNo(1), Sequence(300));
        assert_eq!(marker.key()[..], [&[0; 16][..], &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, 0]].concat());
        assert_eq!(MergeMarker::decode(&marker.key()), Some(marker));
        assert_eq!(producer_key(TopicId(3), &dedup_key.producer)[..], key[..24]);
        assert_eq!(decode_producer_key(&key[..24]), Some((TopicId(3), dedup_key.producer)));
        let sequences: IntervalSet = [1..300, 301..302].into_iter().collect();
        assert_eq!(ranges_value(&sequences)[..], [2, 1, 0xac, 2, 0xad, 2, 0xae, 2]);
        assert_eq!(decode_ranges(&ranges_value(&sequences)), Some(sequences));
    }

    #[test]
    fn golden_bytes_of_logs() {
        let dedup_key = ProducerSeq { producer: ProducerId([7; 16]), sequence: 9 };
        let incarnation = Incarnation { counter: 3, random: 4 };
        let name =
            LogId { bucket: Bucket(1), node: NodeId(2), incarnation, lane: Lane(0), ordinal: Ordinal(5) };
        let predecessor = Some(Predecessor { ordinal: 4, end: Sequence(300), overtaking: true });
        let row = LogRow::new(name, predecessor, Some(Sequence(9)), false);
        assert_eq!(encode(&row)[..], [1, 2, 3, 4, 0, 5, 1, 4, 0xac, 2, 1, 1, 9, 0]);
        assert_eq!(decode::<LogRow>(&encode(&row)).map(|row| row.name()), Some(name));
        assert_eq!(
            log_id_key(&name)[..],
            [0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 5]
        );
        assert_eq!(decode_closed(&closed_value(LogNo(7), Sequence(9))), Some((LogNo(7), Sequence(9))));
        let plain = Run {
            topic: TopicId(7),
            count: 2,
            producer_seq: None,
            batch_continues: true,
            seen_below: MessageId(5),
        };
        let producer_seq = Run::single(TopicId(300), Some(dedup_key));
        let mut row = RunsRow { runs: vec![plain, producer_seq], dependencies: Vec::new() };
        let value = row.value();
        assert_eq!(value[..], [&[2, 7, 2, 0, 1, 5, 0xac, 2, 1, 1][..], &[7; 16], &[9, 0, 0]].concat());
        assert_eq!(RunsRow::decode(&value).as_ref(), Some(&row));
        let incarnation = Incarnation { counter: 3, random: 4 };
        let log =
            LogId { bucket: Bucket(1), node: NodeId(2), incarnation, lane: Lane(1), ordinal: Ordinal(5) };
        row.dependencies
            .push(Dependency { batch: Sequence(8), awaited: LogPrefix { log, end: Sequence(6) } });
        assert_eq!(row.value()[..], [&value[..], &[8, 27], &log_id_key(&log), &[6]].concat());
        assert_eq!(RunsRow::decode(&row.value()), Some(row));
    }

    #[test]
    fn golden_bytes_of_large_payloads() {
        let incarnation = Incarnation { counter: 3, random: 4 };
        let (number, next) = (PayloadNo::new(incarnation, 7), PayloadNo::new(incarnation, 8));
        assert_eq!(chunk_key(number, 5)[..], [0, 0, 0, 3, 0, 0, 0, 7, 0, 0, 0, 5]);
        assert_eq!(chunks_end_key(number), chunk_key(next, 0));
        let descriptor = ChunkedPayload { bytes: 3, chunk_bytes: 2, checksum: 1, chunks: vec![4, 5] };
        let value = payload_value(number, &descriptor);
        assert_eq!(value[..14], [0, 0, 0, 3, 0, 0, 0, 7, 8, 3, 16, 2, 25, 1]);
        assert_eq!(decode_payload(&value), Some((number, descriptor)));
    }

    #[test]
    fn golden_bytes_of_batches() {
        let records = Bytes::from_static(b"x");
        let batch = StoredBatch { topic_id: 1, checksum: 2, count: 3, records, ..StoredBatch::default() };
        assert_eq!(batch_value(&batch)[..], [8, 1, 17, 2, 0, 0, 0, 0, 0, 0, 0, 24, 3, 34, 1, b'x']);
        let tail = TailMarker { after: (TopicId(3), MessageId(5)), log: LogNo(1), last: Sequence(2) };
        assert_eq!(tail.key()[..], [&pair_value(3, 5)[..], &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]].concat());
        assert_eq!(TailMarker::decode(&tail.key()), Some(tail));
    }

    #[test]
    fn rows_with_extreme_numbers_are_corrupt() {
        let (topic, count) = (TopicId(3), u64::MAX);
        assert_eq!(decode_record_key(&record_key(LogNo(1), Sequence::MAX)), None);
        assert_eq!(
            decode_ordered_run(&order_value(&OrderedRun {
                topic,
                first_id: MessageId(1),
                count,
                producer_seq: None
            })),
            None
        );
        let runs = vec![Run { count, ..Run::single(topic, None) }; 2];
        assert_eq!(RunsRow::decode(&RunsRow { runs, dependencies: Vec::new() }.value()), None);
    }
}
