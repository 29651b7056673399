//! The assignment, which is the Raft entry that gives records their message IDs, and its compact encoding.
//!
//! Most assignments cover only a few messages, so every byte adds to the cost per message. A single message
//! costs about 22 bytes, and a message in a long run less than one. All numbers are varints:
//!
//! ```text
//! assignment  map version << 2 | 2 if a time follows | 1 if a trim follows, [time], [trim], part…
//! time        commit time, retention time, how far commit time is ahead
//! part        log number, or 0 and (log ID, predecessor); from; dependency…; run…
//! dependency  6, 0, log ID, end
//! run         topic counter << 3 | 4 if its batch continues | 2 if a count follows | 1 if last in the part, [count]
//!             The default count is 1. Topic counter 0 continues the previous record.
//!             Count 0 means that a producer follows.
//! producer    producer number << 1 | 1 if a count follows; the ID if the number is 0; sequence; [count]
//! ```
//! A part without runs, which only opens its log, is encoded as one run with counter 0 and count 0.
//! A dependency, which needs feature version 2, starts like such a run whose batch continues.
//! Anywhere else, such a run is followed by the `seen_below` of the part's next runs, which is initially 0.

use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder, decode};
use serde::{Deserialize, Serialize};
use trunkline_types::stored::Encoded;
use trunkline_types::{
    Bucket, Incarnation, Lane, LogId, LogPrefix, MessageId, NodeId, Ordinal, ProducerId, Sequence,
};

use super::commit_time::EntryTime;
use super::report::Predecessor;

/// The Raft entry that gives stored messages their IDs.
///
/// It lists records (stored messages) that are on disk in two datacenters. Each voter that applies the entry gives them
/// the next IDs of their topics, in the listed order. The entry itself contains neither IDs nor payloads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The version of the cluster map that the leader used to decide which stores' copies count. The whole assignment
    /// is rejected if the group has applied a [`Cutover`](super::Cutover) for a newer version.
    pub map_version: u64,
    /// The timestamps of the new messages, or `None` to keep those of the previous entry.
    pub time: Option<EntryTime>,
    /// The group drops its retained [order events](crate#events) up to and including this Raft index, because stores in
    /// two datacenters have saved them. 0 drops nothing.
    pub drop_events_through: u64,
    /// The records to order, grouped by origin log.
    pub logs: Vec<LogPart>,
}

/// The part of an [`Assignment`] that gives IDs to consecutive messages of one [origin log](crate#logs), a log to which
/// one store appends the messages that it accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPart {
    /// The log that holds the messages.
    pub log: LogReference,
    /// The log position of the first record in `runs`. Records that an earlier entry has [ordered](crate#ordering) are
    /// skipped. A part that would leave a gap in the log is rejected.
    pub from: Sequence,
    /// The topics and producers of the records. Empty if the part only makes the log known to the group.
    pub runs: Vec<PartRun>,
    /// The records of other logs that must be ordered first. Otherwise the part is rejected (I8).
    pub after: Vec<LogPrefix>,
}

/// The way in which a Raft entry refers to a store's log of accepted messages (an [origin log](crate#logs)). The first
/// entry has the full ID. The group then numbers the log, and later entries use that number to save space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogReference {
    /// The number that the group gave the log, starting at 1.
    Number(u32),
    /// The full ID, for a log that has no number yet. Applying the entry gives it one.
    Id {
        /// The log's ID.
        log_id: LogId,
        /// The log that the writer used before this one. It is `None` exactly if this is the first log that the store
        /// has written for the bucket and [lane](crate#logs) since it started.
        predecessor: Option<Predecessor>,
    },
}

/// Consecutive messages in a store's log that have the same topic and producer, in the compact form in which the Raft
/// entry [`Assignment`] lists them. [`Run`](super::Run) is the expanded form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartRun {
    /// The topic and producer of the records.
    pub kind: RunKind,
    /// The number of records, at least 1.
    pub count: u64,
    /// As [`Run::batch_continues`](super::Run::batch_continues).
    pub batch_continues: bool,
    /// As [`Run::seen_below`](super::Run::seen_below).
    pub seen_below: MessageId,
}

/// The topic and producer of the consecutive messages in a [`PartRun`], encoded in as few bytes as possible.
///
/// A topic ID consists of a [bucket](crate#logs) (the topic's shard) and a counter. Only the counter is stored here,
/// because all messages of a log have the same bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunKind {
    /// The same topic and producer as the log's previous record, and the next producer sequence numbers. Records are
    /// immutable, so the meaning does not depend on when the entry is applied.
    Continuation,
    /// Records without a [deduplication key](crate#producers), for the topic whose ID has this counter.
    Topic(u64),
    /// Records of one producer, with consecutive producer sequence numbers.
    WithProducer {
        /// The counter part of the topic's ID.
        topic_counter: u64,
        /// The producer of the records.
        producer: ProducerReference,
        /// The producer sequence number of the first record.
        sequence: u64,
    },
}

/// The way in which a Raft entry refers to a producer. The first entry has the full 16-byte ID. The group then numbers
/// the producer, and later entries use that number to save space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerReference {
    /// The number that the group assigned to the producer within the topic, starting at 1.
    Number(u32),
    /// The full ID, for a producer that has no number yet.
    Id(ProducerId),
}

const WITH_TIME: u64 = 2;
const WITH_TRIM: u64 = 1;
const BATCH_CONTINUES: u64 = 4;
const WITH_COUNT: u64 = 2;
const LAST: u64 = 1;

/// The encoded reference to a log that has no number yet.
#[derive(Serialize, Deserialize)]
struct UnnumberedLog {
    bucket: Bucket,
    /// A `NodeId` would be serialized as text.
    node: u64,
    incarnation: Incarnation,
    lane: Lane,
    ordinal: Ordinal,
    predecessor: Option<Predecessor>,
}

impl<C> Encode<C> for Assignment {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        to.bytes(&write(self))?.ok()
    }
}

impl<C> Decode<'_, C> for Assignment {
    fn decode(from: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        read(from.bytes()?).map_err(decode::Error::message)
    }
}

fn write(assignment: &Assignment) -> Vec<u8> {
    let Assignment { map_version, time, drop_events_through, logs } = assignment;
    let flag_if = |is_present: bool, flag: u64| if is_present { flag } else { 0 };
    let flags = flag_if(time.is_some(), WITH_TIME) | flag_if(*drop_events_through > 0, WITH_TRIM);
    let mut bytes = time.iter().fold(put(Vec::new(), &(map_version << 2 | flags)), put);
    if *drop_events_through > 0 {
        bytes = put(bytes, drop_events_through);
    }
    logs.iter().fold(bytes, put_part)
}

fn put_part(bytes: Vec<u8>, part: &LogPart) -> Vec<u8> {
    let bytes = match part.log {
        LogReference::Number(number) => put(bytes, &number),
        LogReference::Id { log_id, predecessor } => {
            let LogId { bucket, node: NodeId(node), incarnation, lane, ordinal } = log_id;
            put(bytes, &(0_u8, UnnumberedLog { bucket, node, incarnation, lane, ordinal, predecessor }))
        }
    };
    let mut bytes = put(bytes, &part.from);
    for &LogPrefix { log, end } in &part.after {
        let LogId { bucket, node: NodeId(node), incarnation, lane, ordinal } = log;
        let header = put_run_header(bytes, 0, BATCH_CONTINUES, 0);
        bytes = put(header, &(bucket, node, incarnation, lane, ordinal, end));
    }
    if part.runs.is_empty() {
        return put_run_header(bytes, 0, LAST, 0);
    }
    let mut seen_below = MessageId(0);
    for (index, run) in part.runs.iter().enumerate() {
        if run.seen_below != seen_below {
            seen_below = run.seen_below;
            bytes = put(put_run_header(bytes, 0, 0, 0), &seen_below);
        }
        bytes = put_run(bytes, *run, if index + 1 == part.runs.len() { LAST } else { 0 });
    }
    bytes
}

fn put_run(bytes: Vec<u8>, PartRun { kind, count, batch_continues, .. }: PartRun, last: u64) -> Vec<u8> {
    let flags = if batch_continues { last | BATCH_CONTINUES } else { last };
    let (topic_counter, producer, sequence) = match kind {
        RunKind::Continuation => return put_run_header(bytes, 0, flags, count),
        RunKind::Topic(counter) => return put_run_header(bytes, counter, flags, count),
        RunKind::WithProducer { topic_counter, producer, sequence } => (topic_counter, producer, sequence),
    };
    let mut bytes = put_run_header(bytes, topic_counter, flags, 0);
    let with_count = u64::from(count != 1);
    bytes = match producer {
        ProducerReference::Number(number) => put(bytes, &(u64::from(number) << 1 | with_count)),
        ProducerReference::Id(id) => put(bytes, &(with_count, id)),
    };
    bytes = put(bytes, &sequence);
    if count == 1 { bytes } else { put(bytes, &count) }
}

fn put_run_header(bytes: Vec<u8>, topic_counter: u64, flags: u64, count: u64) -> Vec<u8> {
    let header = topic_counter << 3 | flags;
    if count == 1 { put(bytes, &header) } else { put(bytes, &(header | WITH_COUNT, count)) }
}

fn put(bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, bytes).expect("writing to memory cannot fail")
}

fn read(mut bytes: &[u8]) -> postcard::Result<Assignment> {
    let head: u64 = take(&mut bytes)?;
    let time = if head & WITH_TIME > 0 { Some(take(&mut bytes)?) } else { None };
    let drop_events_through = if head & WITH_TRIM > 0 { take(&mut bytes)? } else { 0 };
    let mut logs = Vec::new();
    while !bytes.is_empty() {
        logs.push(take_part(&mut bytes)?);
    }
    Ok(Assignment { map_version: head >> 2, time, drop_events_through, logs })
}

fn take_part(bytes: &mut &[u8]) -> postcard::Result<LogPart> {
    let log = match take(bytes)? {
        0 => {
            let UnnumberedLog { bucket, node, incarnation, lane, ordinal, predecessor } = take(bytes)?;
            let log_id = LogId { bucket, node: NodeId(node), incarnation, lane, ordinal };
            LogReference::Id { log_id, predecessor }
        }
        number => LogReference::Number(number),
    };
    let from = take(bytes)?;
    let (mut runs, mut after, mut seen_below) = (Vec::new(), Vec::new(), MessageId(0));
    loop {
        let header: u64 = take(bytes)?;
        let count = if header & WITH_COUNT > 0 { take(bytes)? } else { 1 };
        let run = match (header >> 3, count) {
            (0, 0) if header & LAST > 0 => None,
            (0, 0) if header & BATCH_CONTINUES > 0 => {
                let (bucket, node, incarnation, lane, ordinal, end) = take(bytes)?;
                let log = LogId { bucket, node: NodeId(node), incarnation, lane, ordinal };
                after.push(LogPrefix { log, end });
                None
            }
            (0, 0) => {
                seen_below = take(bytes)?;
                None
            }
            (0, count) => Some((RunKind::Continuation, count)),
            (topic_counter, 0) => Some(take_producer_run(bytes, topic_counter)?),
            (topic_counter, count) => Some((RunKind::Topic(topic_counter), count)),
        };
        let batch_continues = header & BATCH_CONTINUES > 0;
        runs.extend(run.map(|(kind, count)| PartRun { kind, count, batch_continues, seen_below }));
        if header & LAST > 0 {
            return Ok(LogPart { log, from, runs, after });
        }
    }
}

/// Returns the kind and the count of a run that has a producer.
fn take_producer_run(bytes: &mut &[u8], topic_counter: u64) -> postcard::Result<(RunKind, u64)> {
    let header: u64 = take(bytes)?;
    let producer = match u32::try_from(header >> 1) {
        Ok(0) => ProducerReference::Id(take(bytes)?),
        Ok(number) => ProducerReference::Number(number),
        Err(_) => return Err(postcard::Error::DeserializeBadVarint),
    };
    let sequence = take(bytes)?;
    let count = if header & 1 > 0 { take(bytes)? } else { 1 };
    Ok((RunKind::WithProducer { topic_counter, producer, sequence }, count))
}

fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> postcard::Result<T> {
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    *bytes = rest;
    Ok(value)
}
