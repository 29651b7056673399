//! The on-disk format: the column families and the encoding of their keys and values.
//!
//! Numbers in keys are big-endian so that they sort numerically. Decoders return `None` for malformed input.
//! Golden tests pin the encodings, and the row `meta/format` stores the format version.

mod meta;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use trunkline_ordering::group::{OrderedRun, Predecessor};
use trunkline_ordering::store::{Chunk, IndexRun, LogNo, Run, Void};
use trunkline_ports::Space;
use trunkline_ports::storage::Usage;
use trunkline_types::{
    Boot, Bucket, IntervalSet, Lane, LogName, NodeId, Ordinal, Produced, ProducerId, TopicId,
};
use trunkline_wire::Message as _;
use trunkline_wire::internal::{ChunkedPayload, Record};

pub(crate) use meta::*;

/// The version of the on-disk format.
pub(crate) const FORMAT: u32 = 7;

/// The access pattern of column families keyed by [`record_key`]: each log is appended to at its end.
const BY_PLACE: Usage = Usage::Appended { prefix: 4 };

/// (log number, sequence) → record.
pub(crate) const RECORDS: Space = Space::of_payloads("records").with_usage(BY_PLACE);
/// Log number → [`LogRow`].
pub(crate) const LOGS: Space = Space::new("logs");
/// Log ID → (log number, end). Contains only logs that are closed and complete.
pub(crate) const CLOSED: Space = Space::new("closed");
/// (log number, first sequence) → the runs of one write batch. Gives the topics and producers of records
/// without reading them.
pub(crate) const RUNS: Space = Space::new("runs").with_usage(BY_PLACE);
/// (topic, first ID) → (log number, first sequence, count). The topic is the key prefix, so lookups skip
/// files without rows of that topic.
pub(crate) const INDEX: Space = Space::new("index").with_prefix(8);
/// (log number, first sequence) → (topic, first ID, count). Runs of duplicates also have their first
/// deduplication key.
pub(crate) const ORDERS: Space = Space::new("orders").with_usage(BY_PLACE);
/// (topic, producer, first sequence number) → (first ID, count).
pub(crate) const SEQUENCES: Space = Space::new("sequences");
/// (topic, producer) → the ranges of its sequence numbers that have IDs.
pub(crate) const PRODUCERS: Space = Space::new("producers").with_usage(Usage::ReadAtStart);
/// (log number, sequence) → (payload number, payload description), for records with large payloads.
pub(crate) const PAYLOADS: Space = Space::new("payloads");
/// (payload number, chunk index) → the chunk's bytes.
pub(crate) const CHUNKS: Space = Space::of_chunks("chunks");
/// Topic → [`TopicRow`].
pub(crate) const TOPICS: Space = Space::new("topics");
/// Topic → (next ID, first unreadable ID). The second value is a lower bound, which recovery advances.
pub(crate) const MARKS: Space = Space::new("marks").with_usage(Usage::ReadAtStart);
/// (topic, first ID) → the commit time of this ID and of all IDs up to the next row.
pub(crate) const TIMES: Space = Space::new("times");
/// Topic → (lowest retained ID, lowest ID that has not been purged from disk).
pub(crate) const TRIMS: Space = Space::new("trims");
/// (log number, first sequence) → a run of discarded records that has not been purged yet.
pub(crate) const VOIDS: Space = Space::new("voids");
/// (topic, first ID) → (end ID, bytes), for topics with a retention size limit.
pub(crate) const SIZES: Space = Space::new("sizes");
/// The format version and other small state. [`Meta`] lists the kinds of rows.
pub(crate) const META: Space = Space::new("meta");

/// All column families of a message store. Open the storage that is passed to [`crate::start`] with these.
pub const SPACES: &[Space] = &[
    RECORDS, LOGS, CLOSED, RUNS, INDEX, ORDERS, SEQUENCES, PRODUCERS, TOPICS, MARKS, TIMES, TRIMS, VOIDS,
    SIZES, META, PAYLOADS, CHUNKS,
];

/// Returns the key of a sequence in a log, for the column families that are keyed by both.
pub(crate) fn place(log: LogNo, seq: u64) -> Bytes {
    [&log.0.to_be_bytes()[..], &seq.to_be_bytes()].concat().into()
}

/// Returns the exclusive upper bound of a log's [`record_key`]s.
pub(crate) fn place_end(log: LogNo) -> Bytes {
    place(LogNo(log.0 + 1), 0)
}

pub(crate) fn log_key(log: LogNo) -> Bytes {
    Bytes::copy_from_slice(&log.0.to_be_bytes())
}

pub(crate) fn log_of(key: &[u8]) -> Option<LogNo> {
    Fields(key).u32().map(LogNo)
}

pub(crate) fn topic_key(topic: TopicId) -> Bytes {
    Bytes::copy_from_slice(&topic.0.to_be_bytes())
}

/// Returns the key of a message ID in a topic.
pub(crate) fn id_key(topic: TopicId, id: u64) -> Bytes {
    [topic.0.to_be_bytes(), id.to_be_bytes()].concat().into()
}

/// Decodes an [`id_key`].
pub(crate) fn id_of(key: &[u8]) -> Option<(TopicId, u64)> {
    let mut fields = Fields(key);
    Some((TopicId(fields.u64()?), fields.u64()?))
}

pub(crate) fn time_value(ms: u64) -> Bytes {
    Bytes::copy_from_slice(&ms.to_be_bytes())
}

pub(crate) fn time(value: &[u8]) -> Option<u64> {
    Fields(value).u64()
}

pub(crate) fn producer_key(topic: TopicId, producer: &ProducerId) -> Bytes {
    [&topic.0.to_be_bytes()[..], &producer.0].concat().into()
}

pub(crate) fn producer_of(key: &[u8]) -> Option<(TopicId, ProducerId)> {
    let mut key = Fields(key);
    Some((TopicId(key.u64()?), ProducerId(key.take()?)))
}

/// Encodes a set of sequence numbers as half-open ranges.
pub(crate) fn ranges_value(sequences: &IntervalSet) -> Bytes {
    let ranges: Vec<(u64, u64)> = sequences.iter().map(|range| (range.start, range.end)).collect();
    encode(&ranges)
}

pub(crate) fn ranges(value: &[u8]) -> Option<IntervalSet> {
    let ranges: Vec<(u64, u64)> = decode(value)?;
    Some(ranges.into_iter().map(|(start, end)| start..end).collect())
}

pub(crate) fn sequence_key(topic: TopicId, of: &Produced) -> Bytes {
    [&topic.0.to_be_bytes()[..], &of.producer.0, &of.sequence.to_be_bytes()].concat().into()
}

pub(crate) fn sequence_of(key: &[u8]) -> Option<(TopicId, Produced)> {
    let mut key = Fields(key);
    let (topic, producer) = (TopicId(key.u64()?), ProducerId(key.take()?));
    Some((topic, Produced { producer, sequence: key.u64()? }))
}

/// Returns the exclusive upper bound of the keys that start with `topic`.
pub(crate) fn topic_end(topic: TopicId) -> Bytes {
    topic_key(TopicId(topic.0.saturating_add(1)))
}

/// The store-local number of a large payload: the incarnation counter in the high 32 bits, and a counter
/// within that incarnation in the low 32 bits. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PayloadNo(pub(crate) u64);

impl PayloadNo {
    pub(crate) fn new(boot: Boot, counter: u32) -> Self {
        Self(u64::from(boot.counter) << 32 | u64::from(counter))
    }
}

pub(crate) fn chunk_key(payload: PayloadNo, chunk: u32) -> Bytes {
    [&payload.0.to_be_bytes()[..], &chunk.to_be_bytes()].concat().into()
}

/// Returns the exclusive upper bound of a payload's chunk keys.
pub(crate) fn chunks_end(payload: PayloadNo) -> Bytes {
    chunk_key(PayloadNo(payload.0 + 1), 0)
}

pub(crate) fn payload_value(payload: PayloadNo, what: &ChunkedPayload) -> Bytes {
    [&payload.0.to_be_bytes()[..], &what.encode_to_vec()].concat().into()
}

pub(crate) fn payload(value: &[u8]) -> Option<(PayloadNo, ChunkedPayload)> {
    let mut fields = Fields(value);
    let number = PayloadNo(fields.u64()?);
    ChunkedPayload::decode(fields.0).ok().map(|what| (number, what))
}

pub(crate) fn name_key(log: &LogName) -> Bytes {
    let LogName { bucket, node, boot, lane, ordinal } = log;
    let (bucket, node, counter) = (bucket.0.to_be_bytes(), node.0.to_be_bytes(), boot.counter.to_be_bytes());
    let (random, ordinal) = (boot.random.to_be_bytes(), ordinal.0.to_be_bytes());
    [&bucket[..], &node, &counter, &random, &[lane.0], &ordinal].concat().into()
}

pub(crate) fn closed_value(log: LogNo, end: u64) -> Bytes {
    place(log, end)
}

pub(crate) fn closed(value: &[u8]) -> Option<(LogNo, u64)> {
    place_of(value)
}

pub(crate) fn place_of(key: &[u8]) -> Option<(LogNo, u64)> {
    let mut fields = Fields(key);
    Some((LogNo(fields.u32()?), fields.number()?))
}

pub(crate) fn topic_of(key: &[u8]) -> Option<TopicId> {
    Fields(key).u64().map(TopicId)
}

pub(crate) fn index_value(run: &IndexRun) -> Bytes {
    [&run.log.0.to_be_bytes()[..], &run.seq.to_be_bytes(), &run.count.to_be_bytes()].concat().into()
}

pub(crate) fn index_run(key: &[u8], value: &[u8]) -> Option<IndexRun> {
    let (mut key, mut value) = (Fields(key.get(8..)?), Fields(value));
    Some(IndexRun {
        first: key.number()?,
        log: LogNo(value.u32()?),
        seq: value.number()?,
        count: value.number()?,
    })
}

pub(crate) fn order_value(run: &OrderedRun) -> Bytes {
    let mut value = [run.topic.0, run.first_id, run.count].map(u64::to_be_bytes).concat();
    if let Some(of) = run.produced.filter(|_| run.is_duplicate()) {
        value.extend(of.producer.0);
        value.extend(of.sequence.to_be_bytes());
    }
    value.into()
}

pub(crate) fn order_run(value: &[u8]) -> Option<OrderedRun> {
    let mut value = Fields(value);
    let (topic, first_id, count) = (TopicId(value.u64()?), value.number()?, value.number()?);
    let produced = match value.take() {
        Some(producer) => Some(Produced { producer: ProducerId(producer), sequence: value.u64()? }),
        None => None,
    };
    Some(OrderedRun { topic, first_id, count, produced })
}

pub(crate) fn pair_value(a: u64, b: u64) -> Bytes {
    [a.to_be_bytes(), b.to_be_bytes()].concat().into()
}

pub(crate) fn pair(value: &[u8]) -> Option<(u64, u64)> {
    let mut value = Fields(value);
    Some((value.u64()?, value.u64()?))
}

pub(crate) fn void_value(void: &Void) -> Bytes {
    [&void.count.to_be_bytes()[..], &void.group.to_be_bytes(), &void.index.to_be_bytes()].concat().into()
}

pub(crate) fn void(value: &[u8]) -> Option<Void> {
    let mut value = Fields(value);
    Some(Void { count: value.number()?, group: value.u16()?, index: value.u64()? })
}

/// Decodes a row of [`SIZES`].
pub(crate) fn chunk(key: &[u8], value: &[u8]) -> Option<Chunk> {
    let (end, bytes) = pair(value)?;
    Some(Chunk { first: Fields(key.get(8..)?).u64()?, end, bytes })
}

pub(crate) fn record_value(record: &Record) -> Bytes {
    record.encode_to_vec().into()
}

pub(crate) fn record(value: Bytes) -> Option<Record> {
    Record::decode(value).ok()
}

/// Encodes consecutive runs, each as its topic, count and first deduplication key.
pub(crate) fn runs_value(runs: &[Run]) -> Bytes {
    let runs: Vec<_> = runs.iter().map(|run| (run.topic, run.count, run.produced)).collect();
    encode(&runs)
}

pub(crate) fn runs(value: &[u8]) -> Option<Vec<Run>> {
    let runs: Vec<(TopicId, u64, Option<Produced>)> = decode(value)?;
    let total = runs.iter().try_fold(0_u64, |total, (_, count, _)| total.checked_add(*count))?;
    let runs = runs.into_iter().map(|(topic, count, produced)| Run { topic, count, produced });
    (total <= NUMBER_MAX).then(|| runs.collect())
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
    pub(crate) closed: Option<u64>,
    /// The log is closed and durable here up to its end.
    pub(crate) complete: bool,
}

impl LogRow {
    pub(crate) fn new(
        name: LogName,
        predecessor: Option<Predecessor>,
        closed: Option<u64>,
        complete: bool,
    ) -> Self {
        let Boot { counter, random } = name.boot;
        let (bucket, node, lane, ordinal) = (name.bucket.0, name.node.0, name.lane.0, name.ordinal.0);
        Self { bucket, node, counter, random, lane, ordinal, predecessor, closed, complete }
    }

    pub(crate) fn name(&self) -> LogName {
        LogName {
            bucket: Bucket(self.bucket),
            node: NodeId(self.node),
            boot: Boot { counter: self.counter, random: self.random },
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
    pub(crate) gone: bool,
}

pub(crate) fn encode<T: Serialize>(row: &T) -> Bytes {
    postcard::to_stdvec(row).expect("writing to memory cannot fail").into()
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Option<T> {
    postcard::from_bytes(value).ok()
}

/// A cursor that reads big-endian fields from a byte slice.
const NUMBER_MAX: u64 = 1 << 56;
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    fn u16(&mut self) -> Option<u16> {
        self.take().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_be_bytes)
    }

    /// Reads a sequence, a message ID or a count.
    fn number(&mut self) -> Option<u64> {
        self.u64().filter(|number| *number <= NUMBER_MAX)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_be_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let run = IndexRun { first: 5, log: LogNo(1), seq: 7, count: 2 };
        let (key, value) = (id_key(TopicId(3), 5), index_value(&run));
        assert_eq!(key[..], [0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 5]);
        assert_eq!(value[..], [0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(index_run(&key, &value), Some(run));
        assert_eq!((id_of(&key), time(&time_value(300))), (Some((TopicId(3), 5)), Some(300)));
        assert_eq!(time_value(300)[..], [0, 0, 0, 0, 0, 0, 1, 44]);
        assert_eq!(place(LogNo(1), 2)[..], [0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(place_of(&place(LogNo(9), 8)), Some((LogNo(9), 8)));
        let order = OrderedRun { topic: TopicId(3), first_id: 5, count: 2, produced: None };
        assert_eq!(order_run(&order_value(&order)), Some(order));
        let void = Void { count: 2, group: 3, index: 4 };
        assert_eq!(void_value(&void)[..], [0, 0, 0, 0, 0, 0, 0, 2, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4]);
        assert_eq!(super::void(&void_value(&void)), Some(void));
        let counted = Chunk { first: 5, end: 7, bytes: 9 };
        assert_eq!(chunk(&id_key(TopicId(3), 5), &pair_value(7, 9)), Some(counted));
        let of = Produced { producer: ProducerId([7; 16]), sequence: 9 };
        let duplicates = OrderedRun { first_id: 0, produced: Some(of), ..order };
        assert_eq!(order_value(&duplicates)[24..], [&[7; 16][..], &[0, 0, 0, 0, 0, 0, 0, 9]].concat());
        assert_eq!(order_run(&order_value(&duplicates)), Some(duplicates));
        assert_eq!(order_value(&OrderedRun { produced: Some(of), ..order }), order_value(&order));
        let key = sequence_key(TopicId(3), &of);
        assert_eq!(key[..], [&[0, 0, 0, 0, 0, 0, 0, 3][..], &[7; 16], &[0, 0, 0, 0, 0, 0, 0, 9]].concat());
        assert_eq!(sequence_of(&key), Some((TopicId(3), of)));
        assert_eq!(producer_key(TopicId(3), &of.producer)[..], key[..24]);
        assert_eq!(producer_of(&key[..24]), Some((TopicId(3), of.producer)));
        let sequences: IntervalSet = [1..300, 301..302].into_iter().collect();
        assert_eq!(ranges_value(&sequences)[..], [2, 1, 0xac, 2, 0xad, 2, 0xae, 2]);
        assert_eq!(ranges(&ranges_value(&sequences)), Some(sequences));
        let boot = Boot { counter: 3, random: 4 };
        let name = LogName { bucket: Bucket(1), node: NodeId(2), boot, lane: Lane(0), ordinal: Ordinal(5) };
        let predecessor = Some(Predecessor { ordinal: 4, end: 300, overtaking: true });
        let row = LogRow::new(name, predecessor, Some(9), false);
        assert_eq!(encode(&row)[..], [1, 2, 3, 4, 0, 5, 1, 4, 0xac, 2, 1, 1, 9, 0]);
        assert_eq!(decode::<LogRow>(&encode(&row)).map(|row| row.name()), Some(name));
        assert_eq!(
            name_key(&name)[..],
            [0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 5]
        );
        assert_eq!(closed(&closed_value(LogNo(7), 9)), Some((LogNo(7), 9)));
        let plain = Run { topic: TopicId(7), count: 2, produced: None };
        let produced = Run { topic: TopicId(300), count: 1, produced: Some(of) };
        let value = runs_value(&[plain, produced]);
        assert_eq!(value[..], [&[2, 7, 2, 0, 0xac, 2, 1, 1][..], &[7; 16], &[9]].concat());
        assert_eq!(runs(&value), Some(vec![plain, produced]));
        let (number, next) = (PayloadNo::new(boot, 7), PayloadNo::new(boot, 8));
        assert_eq!(chunk_key(number, 5)[..], [0, 0, 0, 3, 0, 0, 0, 7, 0, 0, 0, 5]);
        assert_eq!(chunks_end(number), chunk_key(next, 0));
        let what = ChunkedPayload { bytes: 3, chunk_bytes: 2, checksum: 1, chunks: vec![4, 5] };
        let value = payload_value(number, &what);
        assert_eq!(value[..14], [0, 0, 0, 3, 0, 0, 0, 7, 8, 3, 16, 2, 25, 1]);
        assert_eq!(payload(&value), Some((number, what)));
        let record = Record { topic_id: 1, checksum: 2, body: Bytes::from_static(b"x"), ..Record::default() };
        assert_eq!(record_value(&record)[..], [8, 1, 17, 2, 0, 0, 0, 0, 0, 0, 0, 26, 1, b'x']);
    }

    #[test]
    fn rows_with_extreme_numbers_are_corrupt() {
        let (topic, count) = (TopicId(3), u64::MAX);
        assert_eq!(place_of(&place(LogNo(1), u64::MAX)), None);
        assert_eq!(order_run(&order_value(&OrderedRun { topic, first_id: 1, count, produced: None })), None);
        assert_eq!(runs(&runs_value(&[Run { topic, count, produced: None }; 2])), None);
    }
}
