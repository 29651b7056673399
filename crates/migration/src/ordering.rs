//! The ordering groups' data in version 1. A packed assignment has the same bytes in both formats.

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_types::stored::{self, DecodeError};
use trunkline_types::{IntervalSet, NodeId, ProducerId, ProducerOwner};

use crate::both_groups::{Advance, Bytes, ProducerSeq, Slots};
use crate::{Conversion, Conversions, Version1, positional};

/// The conversions for an ordering group.
pub const ORDERING: Conversions = Conversions {
    entry: Conversion::of::<Entry>(),
    result: Conversion::of::<ApplyResult>(),
    snapshot: Conversion::of::<Snapshot>(),
};

/// The format of a group that has taken part in a transaction. Its [`TransactionTable`] follows the other data.
const SNAPSHOT_FORMAT_WITH_TRANSACTIONS: &[u8] = &[12 | 0x40];

impl Version1 for Entry {
    const FORMAT: &[u8] = &[8];

    fn read_current(bytes: &[u8]) -> Result<Self, DecodeError> {
        if stored::is_byte_string(bytes) {
            return stored::from_bytes(bytes).map(Self::Assign);
        }
        stored::from_bytes(bytes)
    }

    fn write_current(&self) -> Vec<u8> {
        match self {
            Self::Assign(packed) => stored::to_bytes(packed),
            other => stored::to_bytes(other),
        }
    }
}

impl Version1 for ApplyResult {
    const FORMAT: &[u8] = &[];
}

impl Version1 for Snapshot {
    const FORMAT: &[u8] = &[12];

    fn read(bytes: &[u8]) -> Result<Self, DecodeError> {
        if !bytes.starts_with(SNAPSHOT_FORMAT_WITH_TRANSACTIONS) {
            return positional::read(Self::FORMAT, bytes);
        }
        let (snapshot, transactions) = positional::read(SNAPSHOT_FORMAT_WITH_TRANSACTIONS, bytes)?;
        Ok(Self { transactions, ..snapshot })
    }

    fn write(self) -> Vec<u8> {
        if self.transactions.slots.is_unused() {
            return positional::write(Self::FORMAT, &self);
        }
        positional::write(SNAPSHOT_FORMAT_WITH_TRANSACTIONS, &(&self, &self.transactions))
    }
}

frozen! {
    #[cbor(flat)]
    enum Entry {
        #[n(0)] CreateTopic {
            #[n(0)] name: String, #[n(1)] options: Vec<Bytes>, #[n(2)] retention: Retention,
        },
        #[n(1)] DeleteTopic { #[n(0)] topic: u64 },
        #[n(2)] Assign(#[n(0)] Bytes),
        #[n(3)] EndIncarnations { #[n(0)] node: u64, #[n(1)] counter: u32 },
        #[n(4)] CloseLogs { #[n(0)] map_version: u64, #[n(1)] logs: Vec<(u32, u64)> },
        #[n(5)] ForgetProducers {
            #[n(0)] map_version: u64, #[n(1)] topic: u64, #[n(2)] producers: Vec<(u32, u64)>,
        },
        #[n(6)] ConfigureTopic {
            #[n(0)] topic: u64, #[n(1)] config_index: u64, #[n(2)] options: Vec<Bytes>,
            #[n(3)] retention: Retention,
        },
        #[n(7)] Trim(#[n(0)] Trim),
        #[n(8)] Cutover(#[n(0)] Cutover),
        #[n(9)] RestoreTopic {
            #[n(0)] name: String, #[n(1)] partitions: Vec<(Bytes, u64)>, #[n(2)] counter_min: u64,
            #[n(3)] compactions: Vec<(u64, Compaction)>,
        },
        #[n(10)] RestoreProducers {
            #[n(0)] topic: u64, #[n(1)] producers: Vec<(ProducerId, Vec<(u64, u64)>)>,
        },
        #[n(11)] Release { #[n(0)] log: u64, #[n(1)] now_ms: u64, #[n(2)] round: Round },
        #[n(12)] CancelDelayed { #[n(0)] log: u64, #[n(1)] keys: Option<Vec<DueKey>> },
        #[n(13)] RequestTrim { #[n(0)] topic: u64, #[n(1)] below: u64 },
        #[n(14)] Compact(#[n(0)] CompactEntry),
        #[n(15)] PreferLeader { #[n(0)] datacenter: Option<String> },
        #[n(16)] AdvanceTransaction(#[n(0)] Advance),
    }
    struct CompactEntry {
        #[n(0)] map_version: u64, #[n(1)] time: EntryTime, #[n(2)] topic: u64, #[n(3)] replicated_below: u64,
        #[n(4)] step: CompactionStep,
    }
    struct Cutover { #[n(0)] map_version: u64, #[n(1)] retired: Vec<u64>, #[n(2)] drained: Vec<DrainedStore> }
    struct DrainedStore { #[n(0)] store: u64, #[n(1)] buckets: Vec<u16> }
    struct Trim {
        #[n(0)] map_version: u64, #[n(1)] time: EntryTime, #[n(2)] durable_everywhere: u64,
        #[n(3)] topics: Vec<TrimPart>,
    }
    struct TrimPart { #[n(0)] topic: u64, #[n(1)] config_index: u64, #[n(2)] below: u64 }
    enum ApplyResult {
        #[n(0)] Topic { #[n(0)] id: u64, #[n(1)] options: Bytes, #[n(2)] created: bool },
        #[n(1)] TooManyTopics,
        #[n(2)] InvalidTopicName,
        #[n(3)] Deleted(#[n(0)] bool),
        #[n(4)] Assigned { #[n(0)] records: u64 },
        #[n(5)] Changed(#[n(0)] u64),
        #[n(6)] Configured { #[n(0)] id: u64, #[n(1)] options: Bytes, #[n(2)] accepted: bool },
        #[n(7)] TopicNotFound,
        #[n(8)] Cancelled(#[n(0)] Option<Cancellation>),
        #[n(9)] Compaction(#[n(0)] CompactionOutcome),
        #[n(10)] Advanced { #[n(0)] outdated: bool },
    }
    struct CompactionBounds {
        #[n(0)] earliest: u64, #[n(1)] below: u64, #[n(2)] tombstones_below: u64, #[n(3)] overdue_below: u64,
    }
    enum CompactionStep {
        #[n(0)] Begin { #[n(0)] store: u64, #[n(1)] below_max: u64 },
        #[n(1)] Finish(#[n(0)] WrittenCopies),
    }
    struct WrittenCopies {
        #[n(0)] first_number: u64, #[n(1)] count: u64, #[n(2)] excess_below: u64, #[n(3)] bytes_limit: u64,
    }
    enum CompactionOutcome {
        #[n(0)] Begun { #[n(0)] bounds: CompactionBounds, #[n(1)] first_number: u64 },
        #[n(1)] Finished,
        #[n(2)] Waiting,
        #[n(3)] Refused,
    }
    struct Retention {
        #[n(0)] age_ms: u64, #[n(1)] bytes: u64, #[n(2)] until_acknowledged_ms: u64,
        #[n(3)] is_size_strict: bool, #[n(4)] compaction: Option<CompactionPolicy>,
    }
    struct CompactionPolicy { #[n(0)] tombstone_ms: u64, #[n(1)] lag_min_ms: u64, #[n(2)] lag_max_ms: u64 }
    struct AgeIndex { #[n(0)] samples: Vec<(u64, u64)> }
    struct EntryTime { #[n(0)] commit_ms: u64, #[n(1)] retention_ms: u64, #[n(2)] ahead_ms: u64 }
    struct Compaction {
        #[n(0)] earliest: u64, #[n(1)] below: u64, #[n(2)] tombstones_below: u64, #[n(3)] first_position: u64,
        #[n(4)] end_position: u64,
    }
    struct DueKey { #[n(0)] due_ms: u64, #[n(1)] id: u64 }
    struct Cutoff { #[n(0)] end: u64, #[n(1)] last: DueKey }
    struct Round {
        #[n(0)] number: u64, #[n(1)] proposer: NodeId, #[n(2)] cutoff: Option<Cutoff>, #[n(3)] ids: Vec<u64>,
        #[n(4)] waiting_from: u64,
    }
    struct Cancellation { #[n(0)] count: u64, #[n(1)] released: Vec<u64> }
    struct Releases {
        #[n(0)] round: u64, #[n(1)] owner: NodeId, #[n(2)] cutoffs: Vec<Cutoff>, #[n(3)] pending: Vec<u64>,
        #[n(4)] copied: u64, #[n(5)] waiting_from: u64, #[n(6)] cancelled: Vec<u64>,
        #[n(7)] cancelled_count: u64,
    }
    struct Snapshot {
        #[n(0)] layout: GroupLayout, #[n(1)] applied: u64, #[n(2)] time: EntryTime,
        #[n(3)] topic_counter: u64, #[n(4)] topics: Vec<Topic>, #[n(5)] logs: StoredLogs,
        #[n(6)] history_from: u64, #[n(7)] history: Vec<(u64, u64, Vec<OrderEvent>)>,
        #[n(8)] producers: Vec<(u64, TopicProducers)>, #[n(9)] discards: DiscardTracker,
        #[n(10)] cutover: (u64, u64), #[n(11)] preferred: Option<String>,
        #[serde(skip)] #[n(12)] transactions: TransactionTable,
    }
    struct StoredLogs {
        #[n(0)] last_number: u32, #[n(1)] open: Vec<StoredLog>,
        #[n(2)] closed: Vec<((u16, u64, u8), IntervalSet)>, #[n(3)] ended: Vec<(u64, u32, u64)>,
    }
    struct StoredLog {
        #[n(0)] number: u32, #[n(1)] log_id: LogId, #[n(2)] ordered: u64, #[n(3)] dependency: LogDependency,
        #[n(4)] declared_end: Option<(u64, u64)>, #[n(5)] last: Option<(u64, Option<ProducerSeq>, u64)>,
    }
    struct GroupLayout { #[n(0)] group: u16, #[n(1)] groups: u16, #[n(2)] buckets: u32 }
    struct Topic {
        #[n(0)] id: u64, #[n(1)] name: String, #[n(2)] options: Bytes, #[n(3)] next_id: u64,
        #[n(4)] retention: Retention, #[n(5)] config_index: u64, #[n(6)] earliest_id: u64,
        #[n(7)] last_assigned_ms: u64, #[n(8)] ages: AgeIndex, #[n(9)] releases: Option<Releases>,
        #[n(10)] trim_below: u64, #[n(11)] last_writer: LastWriter,
        #[n(12)] compaction: Option<CompactionState>,
    }
    struct CompactionState {
        #[n(0)] current: Option<Compaction>, #[n(1)] unfinished: Option<Unfinished>, #[n(2)] serial: u64,
        #[n(3)] finished_number: u64, #[n(4)] finishes: Vec<(u64, u64)>,
    }
    struct Unfinished {
        #[n(0)] store: u64, #[n(1)] bounds: CompactionBounds, #[n(2)] policy: CompactionPolicy,
        #[n(3)] first_number: u64, #[n(4)] first_position: u64, #[n(5)] active_ms: u64,
    }
    struct LastWriter { #[n(0)] log: u32, #[n(1)] first_id: u64 }
    struct LogId {
        #[n(0)] bucket: u16, #[n(1)] node: u64, #[n(2)] incarnation: Incarnation, #[n(3)] lane: u8,
        #[n(4)] ordinal: u32,
    }
    struct Incarnation { #[n(0)] counter: u32, #[n(1)] random: u64 }
    enum LogDependency {
        #[n(0)] Unknown,
        #[n(1)] First,
        #[n(2)] After(#[n(0)] Predecessor),
    }
    struct Predecessor { #[n(0)] ordinal: u32, #[n(1)] end: u64, #[n(2)] overtaking: bool }
    enum OrderEvent {
        #[n(0)] TopicCreated {
            #[n(0)] topic: u64, #[n(1)] name: String, #[n(2)] options: Bytes, #[n(3)] retention: Retention,
        },
        #[n(1)] TopicDeleted { #[n(0)] topic: u64 },
        #[n(2)] LogOpened {
            #[n(0)] number: u32, #[n(1)] log: LogId, #[n(2)] predecessor: Option<Predecessor>,
        },
        #[n(3)] Ordered {
            #[n(0)] number: u32, #[n(1)] bucket: u16, #[n(2)] from: u64, #[n(3)] runs: Vec<OrderedRun>,
        },
        #[n(4)] IncarnationsEnded { #[n(0)] node: u64, #[n(1)] counter: u32 },
        #[n(5)] LogClosed { #[n(0)] number: u32, #[n(1)] log: LogId, #[n(2)] end: u64 },
        #[n(6)] ProducersForgotten { #[n(0)] topic: u64, #[n(1)] producers: Vec<ProducerId> },
        #[n(7)] TopicConfigured { #[n(0)] topic: u64, #[n(1)] options: Bytes, #[n(2)] retention: Retention },
        #[n(8)] Trimmed { #[n(0)] topic: u64, #[n(1)] below: u64 },
        #[n(9)] DurableEverywhere { #[n(0)] index: u64 },
        #[n(10)] Cutover { #[n(0)] map_version: u64 },
        #[n(11)] Compacted { #[n(0)] topic: u64, #[n(1)] compaction: Option<Compaction> },
        #[n(12)] OpenFrom { #[n(0)] topic: u64, #[n(1)] first: Option<u64> },
        #[n(13)] Aborted { #[n(0)] topic: u64, #[n(1)] ids: Range<u64> },
    }
    struct OrderedRun {
        #[n(0)] topic: u64, #[n(1)] first_id: u64, #[n(2)] count: u64,
        #[n(3)] producer_seq: Option<ProducerSeq>,
    }
    struct DiscardTracker { #[n(0)] last_discard_index: u64, #[n(1)] durable_everywhere: u64 }
    struct TopicProducers { #[n(0)] last_number: u32, #[n(1)] by_number: BTreeMap<u32, Producer> }
    struct Producer { #[n(0)] id: ProducerId, #[n(1)] sequences: IntervalSet, #[n(2)] last: LastPush }
    struct LastPush { #[n(0)] index: u64, #[n(1)] retention_ms: u64 }
    #[derive(Default)]
    struct TransactionTable {
        #[n(0)] slots: Slots<Writes>, #[n(1)] aborting: Vec<(u64, PartitionWrites)>,
        #[n(2)] open: Vec<(u64, u64)>, #[n(3)] ranges: BTreeMap<Option<ProducerOwner>, u64>,
    }
    struct Writes {
        #[n(0)] partitions: BTreeMap<u64, PartitionWrites>, #[n(1)] producers: BTreeMap<u64, ProducerId>,
        #[n(2)] is_full: bool,
    }
    struct PartitionWrites {
        #[n(0)] since_ms: u64, #[n(1)] first: u64, #[n(2)] ids: Vec<Range<u64>>, #[n(3)] producer: ProducerId,
        #[n(4)] lowest_sequence: u64,
    }
}
