//! Order events in the form in which a store receives them.

use thiserror::Error;
use trunkline_types::compaction::Compaction;
use trunkline_types::{LogId, MessageId, NodeId, ProducerId, Sequence, TopicId};

use crate::group::{OrderedRun, Predecessor};

/// A notice from the Raft group that assigns message IDs, as a store receives it: for example, that stored messages got
/// IDs or that a topic was created. The group itself uses the type [`crate::group::OrderEvent`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderEvent {
    /// A topic was created.
    TopicCreated {
        /// The new topic's ID.
        topic: TopicId,
        /// The topic's name.
        name: String,
        /// The encoded topic options.
        options: Vec<u8>,
        /// The ID of the topic's first message. It is 1 unless the topic is restored.
        first_id: MessageId,
    },
    /// A topic was deleted.
    TopicDeleted {
        /// The deleted topic.
        topic: TopicId,
    },
    /// The group has learned of an [origin log](crate#logs), and has given it a short number.
    LogOpened {
        /// The number by which later events refer to the log.
        number: u32,
        /// The log's ID.
        log: LogId,
        /// The preceding log, if there is one and the group knows it.
        predecessor: Option<Predecessor>,
    },
    /// Consecutive records of a log each got a message ID or were [discarded](crate#ordering).
    Ordered {
        /// The group's number for the log.
        number: u32,
        /// The log position of the first record.
        from: Sequence,
        /// The records and their IDs, in log order.
        runs: Vec<OrderedRun>,
    },
    /// A store has restarted, so the logs that it wrote before get no new records.
    IncarnationsEnded {
        /// The store.
        node: NodeId,
        /// The number of times that the store has started. Its earlier starts have lower counters.
        counter: u32,
    },
    /// A log's length is final. Records beyond its end were never acknowledged and are dropped.
    LogClosed {
        /// The group's number for the log.
        number: u32,
        /// The position after the log's last record.
        end: Sequence,
    },
    /// The group has dropped the deduplication state of some producers.
    ProducersForgotten {
        /// The topic of the producers.
        topic: TopicId,
        /// The forgotten producers.
        producers: Vec<ProducerId>,
    },
    /// A topic's options were replaced.
    TopicConfigured {
        /// The updated topic.
        topic: TopicId,
        /// The new encoded options.
        options: Vec<u8>,
    },
    /// Retention has removed a topic's oldest messages.
    Trimmed {
        /// The trimmed topic.
        topic: TopicId,
        /// The first message ID that remains.
        below: MessageId,
    },
    /// Earlier events are durable in every datacenter, so the records that they discarded may be deleted.
    DurableEverywhere {
        /// The last Raft index whose events are durable everywhere.
        index: u64,
    },
    /// The group has committed a [cutover](crate#resizing) during a resize, so no later event was decided under an older
    /// cluster map.
    Cutover {
        /// The version of the cluster map.
        map_version: u64,
    },
    /// A topic's compaction was replaced. The trims that result from it follow in the same entry.
    Compacted {
        /// The compacted topic.
        topic: TopicId,
        /// The new compaction, or `None` if all compacted messages have expired.
        compaction: Option<Compaction>,
    },
}

/// The results of one applied Raft entry, such as new message IDs, as a store receives them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryEvents {
    /// The entry's Raft index, or 0 for the `LogOpened` and `Cutover` events with which a new stream starts.
    pub index: u64,
    /// The timestamp of the messages that got their IDs from the entry, in milliseconds since the Unix epoch. 0 if
    /// unknown.
    pub commit_time_ms: u64,
    /// The events, in the order in which they occurred.
    pub events: Vec<OrderEvent>,
}

/// The error for a result of a Raft entry (an [order event](crate#events)) that does not follow from those that the
/// store has applied, for example because it leaves a gap in a topic's IDs. The event was not applied, but the events
/// before it were.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InconsistentEvent {
    /// The event refers to a log number that no `LogOpened` event has defined.
    #[error("an order event refers to log number {0}, which was not opened")]
    UnknownNumber(u32),
    /// The event's records do not start at the log's first unordered sequence.
    #[error("an order event orders log {log} from {from}, but this store has it ordered up to {ordered}")]
    LogGap {
        /// The log's ID.
        log: LogId,
        /// The event's first sequence.
        from: Sequence,
        /// The first unordered sequence in this store.
        ordered: Sequence,
    },
    /// The event's IDs do not start at the topic's next ID.
    #[error("an order event assigns ID {first} in topic {topic}, but this store expects {next}")]
    TopicGap {
        /// The topic's ID.
        topic: TopicId,
        /// The event's first message ID.
        first: MessageId,
        /// The topic's next message ID in this store.
        next: MessageId,
    },
}
