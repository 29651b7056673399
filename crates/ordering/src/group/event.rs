//! Order events: the effects of applied Raft entries, which voters stream to the stores.

use std::ops::Range;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::compaction::Compaction;
use trunkline_types::{Bucket, LogId, MessageId, NodeId, ProducerId, ProducerSeq, Sequence, TopicId};

use super::report::Predecessor;
use super::retention::Retention;

/// Upper bounds on the wire size of events, excluding topic names and options.
const EVENT_BYTES: usize = 96;
const RUN_BYTES: usize = 72;
const PRODUCER_BYTES: usize = 20;
const OBJECT_BYTES: usize = 120;

/// A result of an applied Raft entry, such as new message IDs or a deleted topic. The message-id nodes stream these
/// events to the stores, which build their index from them.
///
/// The fields marked *voters only* are always set in the group's state. They are not sent, so they are `None` in a store.
///
/// Add new variants at the end, because a variant's index is its tag in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OrderEvent {
    /// A topic was created. This and the other events treat each partition as a topic.
    #[n(0)]
    TopicCreated {
        /// The new topic's ID.
        #[n(0)]
        topic: TopicId,
        /// The topic's name.
        #[n(1)]
        name: String,
        /// The encoded topic options.
        #[cbor(n(2), with = "minicbor::bytes")]
        options: Vec<u8>,
        /// The retention settings from those options. Voters only.
        #[n(3)]
        retention: Option<Retention>,
    },
    /// A topic was deleted.
    #[n(1)]
    TopicDeleted {
        /// The deleted topic.
        #[n(0)]
        topic: TopicId,
    },
    /// The group has learned of an [origin log](crate#logs), and has given it a short number.
    #[n(2)]
    LogOpened {
        /// The number by which later events refer to the log. It is never reused.
        #[n(0)]
        number: u32,
        /// The log's ID.
        #[n(1)]
        log: LogId,
        /// The preceding log, if there is one and the group knows it.
        #[n(2)]
        predecessor: Option<Predecessor>,
    },
    /// Consecutive records of a log each got a message ID or were [discarded](crate#ordering).
    #[n(3)]
    Ordered {
        /// The log's number.
        #[n(0)]
        number: u32,
        /// The log's bucket. Voters only.
        #[n(1)]
        bucket: Option<Bucket>,
        /// The log position of the first record.
        #[n(2)]
        from: Sequence,
        /// The records and their IDs, in log order.
        #[n(3)]
        runs: Vec<OrderedRun>,
    },
    /// A store has restarted, so the logs that it wrote before get no new records.
    #[n(4)]
    IncarnationsEnded {
        /// The store.
        #[n(0)]
        node: NodeId,
        /// The number of times that the store has started. Its earlier starts have lower counters.
        #[n(1)]
        counter: u32,
    },
    /// A log's length is final: its writer has stopped appending, and all its records are ordered. Records beyond its end
    /// were never acknowledged, and stores drop them. The log of the IDs that a recovery skips ends before its first record.
    #[n(5)]
    LogClosed {
        /// The log's number.
        #[n(0)]
        number: u32,
        /// The log's ID. Voters only.
        #[n(1)]
        log: Option<LogId>,
        /// The position after the log's last record.
        #[n(2)]
        end: Sequence,
    },
    /// The group has dropped the deduplication state of some producers, or a part of it after an abort. Stores drop all of it.
    #[n(6)]
    ProducersForgotten {
        /// The topic of the producers.
        #[n(0)]
        topic: TopicId,
        /// The forgotten producers.
        #[n(1)]
        producers: Vec<ProducerId>,
    },
    /// A topic's options were replaced.
    #[n(7)]
    TopicConfigured {
        /// The updated topic.
        #[n(0)]
        topic: TopicId,
        /// The new encoded options.
        #[cbor(n(1), with = "minicbor::bytes")]
        options: Vec<u8>,
        /// The retention settings from the new options. Voters only.
        #[n(2)]
        retention: Option<Retention>,
    },
    /// The oldest messages have left a topic's own log, because they have expired, or are compacted or archived.
    #[n(8)]
    Trimmed {
        /// The trimmed topic.
        #[n(0)]
        topic: TopicId,
        /// The first message ID that remains.
        #[n(1)]
        below: MessageId,
    },
    /// Every datacenter has saved the earlier events. Stores may delete the records that those events discarded, and
    /// the data of the topics that they deleted.
    #[n(9)]
    DurableEverywhere {
        /// The last Raft index whose events are durable everywhere.
        #[n(0)]
        index: u64,
    },
    /// The group has applied a [`Cutover`](super::Cutover), so no later event was decided under an older cluster map.
    #[n(10)]
    Cutover {
        /// The cutover's map version.
        #[n(0)]
        map_version: u64,
    },
    /// A partition's compaction was replaced. This precedes the entry's `Trimmed` events for it and for its compacted log.
    #[n(11)]
    Compacted {
        /// The partition.
        #[n(0)]
        topic: TopicId,
        /// The new state, or `None` if all compacted messages have expired.
        #[n(1)]
        compaction: Option<Compaction>,
    },
    /// A partition's oldest open transaction has changed. This precedes the `Ordered` event that assigns its first ID.
    #[n(12)]
    OpenFrom {
        /// The partition.
        #[n(0)]
        topic: TopicId,
        /// The first ID of that transaction, which may have expired. `None` if no transaction is open.
        #[n(1)]
        first: Option<MessageId>,
        /// The commit time at which the previous oldest transaction has ended, in milliseconds since the Unix epoch. Only an
        /// [`Entry::AdvanceTransactionAt`](super::Entry::AdvanceTransactionAt) sets it.
        #[n(2)]
        ended_ms: Option<u64>,
    },
    /// Consecutive records of a transaction are aborted. This precedes the `OpenFrom` event that lets readers reach them.
    #[n(13)]
    Aborted {
        /// The partition.
        #[n(0)]
        topic: TopicId,
        /// The IDs of the records.
        #[n(1)]
        ids: Range<MessageId>,
    },
    /// A partition's archive has changed. This precedes the entry's `Trimmed` event for the partition's own log.
    #[n(14)]
    Archived {
        /// The partition.
        #[n(0)]
        topic: TopicId,
        /// The new state. The objects that end at or below its first ID have expired.
        #[n(1)]
        state: ArchiveState,
        /// The new objects, in the order of their IDs. One that ends where an earlier object ends replaces that one.
        #[n(2)]
        objects: Vec<ArchivedObject>,
    },
    /// No store has kept the last records of a closed log through a recovery. The log now ends before them, and readers skip
    /// their IDs.
    #[n(30)]
    LogCut {
        /// The log's ID.
        #[n(0)]
        log: LogId,
        /// The position after the log's last remaining record.
        #[n(1)]
        end: Sequence,
    },
}

/// The message IDs of consecutive stored messages (records) of one topic in one [origin log](crate#logs).
///
/// Either the records got consecutive IDs, or all were discarded and got none. A record is discarded if it is a
/// duplicate, if its topic is deleted, if it has lost a write conflict (I13), if its transaction has ended (I16), or if it
/// is a restored, delayed or compacted message that arrived out of turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OrderedRun {
    /// The topic of the records.
    #[n(0)]
    pub topic: TopicId,
    /// The first record's message ID, or [`Self::DISCARDED`]. Discarded records are duplicates exactly if they have a
    /// `producer_seq`.
    #[n(1)]
    pub first_id: MessageId,
    /// The number of records.
    #[n(2)]
    pub count: u64,
    /// The first record's producer ID and producer sequence number, if the records have them.
    #[n(3)]
    pub producer_seq: Option<ProducerSeq>,
}

impl OrderedRun {
    /// The value of `first_id` for records that got no message IDs.
    pub const DISCARDED: MessageId = MessageId(0);

    /// Returns `true` if the records got no message IDs.
    pub fn is_discarded(&self) -> bool {
        self.first_id == Self::DISCARDED
    }

    /// Returns the run without its first `count` records.
    #[must_use]
    pub fn without_first(self, count: u64) -> Self {
        let first_id = if self.is_discarded() { self.first_id } else { self.first_id + count };
        let producer_seq = self.producer_seq.map(|key| key.plus(count));
        Self { first_id, count: self.count - count, producer_seq, ..self }
    }

    /// Returns `true` if the records got no message IDs because they are duplicates: earlier messages have the same
    /// producer ID and producer sequence numbers.
    pub fn is_duplicate(&self) -> bool {
        self.is_discarded() && self.producer_seq.is_some()
    }
}

impl OrderEvent {
    /// Returns the [bucket](crate#logs) (shard of topics) that the event concerns, so that only the stores of that
    /// bucket receive it. Returns `None` if every store needs the event, or if only voters know its bucket.
    pub fn bucket(&self) -> Option<Bucket> {
        match self {
            Self::TopicCreated { topic, .. }
            | Self::TopicDeleted { topic }
            | Self::ProducersForgotten { topic, .. }
            | Self::TopicConfigured { topic, .. }
            | Self::Compacted { topic, .. }
            | Self::OpenFrom { topic, .. }
            | Self::Aborted { topic, .. }
            | Self::Archived { topic, .. }
            | Self::Trimmed { topic, .. } => Some(topic.bucket()),
            Self::LogOpened { log, .. } | Self::LogCut { log, .. } => Some(log.bucket),
            Self::LogClosed { log, .. } => log.map(|log| log.bucket),
            Self::Ordered { bucket, .. } => *bucket,
            Self::IncarnationsEnded { .. } | Self::DurableEverywhere { .. } | Self::Cutover { .. } => None,
        }
    }

    /// Returns the event's size in runs, the unit in which event limits are measured.
    pub(super) fn run_count(&self) -> usize {
        match self {
            Self::Ordered { runs, .. } => runs.len(),
            Self::ProducersForgotten { producers, .. } => producers.len(),
            Self::Archived { objects, .. } => 1 + objects.len(),
            _ => 1,
        }
    }

    /// Returns an upper bound on the event's wire size in bytes.
    pub fn bytes(&self) -> usize {
        EVENT_BYTES
            + match self {
                Self::TopicCreated { name, options, .. } => name.len() + options.len(),
                Self::Ordered { runs, .. } => runs.len() * RUN_BYTES,
                Self::TopicConfigured { options, .. } => options.len(),
                Self::ProducersForgotten { producers, .. } => producers.len() * PRODUCER_BYTES,
                Self::Archived { objects, .. } => objects.len() * OBJECT_BYTES,
                Self::TopicDeleted { .. }
                | Self::Trimmed { .. }
                | Self::Compacted { .. }
                | Self::OpenFrom { .. }
                | Self::Aborted { .. }
                | Self::DurableEverywhere { .. }
                | Self::Cutover { .. }
                | Self::LogOpened { .. }
                | Self::IncarnationsEnded { .. }
                | Self::LogCut { .. }
                | Self::LogClosed { .. } => 0,
            }
    }
}

/// The results of one applied Raft entry, such as new message IDs, that the stores must receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryEvents<List = Arc<[OrderEvent]>> {
    /// The entry's Raft log index, or 0 for the `LogOpened` and `Cutover` events with which a new stream starts.
    pub index: u64,
    /// The timestamp of the messages that got their IDs from the entry, in milliseconds since the Unix epoch. 0 if unknown.
    pub commit_time_ms: u64,
    /// The events, in the order in which they occurred.
    pub events: List,
}
