//! The outputs of the catalog: rows to write, changes to publish, and actions for the driver to take.

use std::ops::Range;

use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::{Bucket, LogId, MessageId, NodeId, ProducerId, ProducerSeq, Sequence, TopicId};

use super::index_rows::{Hold, IndexRun};
use super::log::LogNo;
use crate::group::OrderedRun;

/// An action, such as a disk read or waking readers, that the message-store service must take after a change to the
/// [`Catalog`](super::Catalog).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogEffect {
    /// More of the topic's messages are readable, so waiting reads may proceed.
    Readable(TopicId),
    /// Read a part of the topic's index from disk and pass it to
    /// [`Catalog::index_loaded`](super::Catalog::index_loaded).
    LoadIndex {
        /// The topic whose index is needed.
        topic: TopicId,
        /// The first message ID that is needed.
        from: MessageId,
    },
    /// Read the topics and producers of the log's records from disk and pass them to
    /// [`LogCatalog::runs_loaded`](super::LogCatalog::runs_loaded).
    LoadRuns {
        /// The log to read.
        log: LogNo,
        /// The position of the first record that is needed.
        from: Sequence,
    },
    /// The log has changed, so the store may have something new to report to the Raft group that assigns its IDs.
    Reportable(LogNo),
    /// The log's length is final, and this store now has all its records on disk. Rewrite its row.
    Complete(LogNo),
    /// Delete the topic's expired messages from disk, starting with
    /// [`Catalog::begin_purge`](super::Catalog::begin_purge).
    Purge(TopicId),
    /// Delete from disk the records that the Raft group with this number has given no ID, such as duplicates.
    PurgeDiscarded(u16),
}

/// A row that the message-store service must write to its database or delete from it, to save a change of the
/// [`Catalog`](super::Catalog). All rows that result from the same Raft entry must be written in one batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowWrite {
    /// Write the state of a bucket.
    Bucket {
        /// The bucket.
        bucket: Bucket,
        /// Its new state.
        state: BucketState,
        /// See [`BucketCatalog::copied_index`](super::BucketCatalog::copied_index).
        copied_index: u64,
    },
    /// Delete the event index and all other progress of the ordering group with this number.
    ForgetGroup(u16),
    /// Write the log's current ID, predecessor and end from the catalog.
    Log(LogNo),
    /// Delete a closed log's records beyond its end.
    DropBeyond {
        /// The closed log.
        log: LogNo,
        /// The first sequence to delete.
        end: Sequence,
    },
    /// Write the mapping from a group's log number to the local one.
    LogNumber {
        /// The ordering group's number.
        group: u16,
        /// The group's number for the log.
        number: u32,
        /// The local number, or `None` if this store does not track the log.
        log: Option<LogNo>,
    },
    /// Delete the mapping of a log that has been closed.
    RemoveLogNumber {
        /// The ordering group's number.
        group: u16,
        /// The group's number for the log.
        number: u32,
    },
    /// Write the topic's current name, options, compaction and deletion status from the catalog.
    Topic(TopicId),
    /// Write the topic's current next ID, watermark and transaction bounds from the catalog.
    Watermark(TopicId),
    /// Write a range of aborted IDs.
    Aborted {
        /// The topic of the messages.
        topic: TopicId,
        /// The IDs, of which there is at least one.
        ids: Range<MessageId>,
    },
    /// Write a range of IDs that transactions have held back.
    Hold {
        /// The topic of the messages.
        topic: TopicId,
        /// The IDs, and the end of their wait.
        hold: Hold,
    },
    /// Write the state of a partition's archive.
    Archive {
        /// The partition.
        topic: TopicId,
        /// The new state.
        state: ArchiveState,
    },
    /// Write the row of an archived object.
    ArchivedObject {
        /// The partition.
        topic: TopicId,
        /// The object.
        object: ArchivedObject,
    },
    /// Delete the row of an archived object.
    RemoveArchivedObject {
        /// The partition.
        topic: TopicId,
        /// The ID after the object's last one.
        end: MessageId,
    },
    /// Write an index row, which maps message IDs to records.
    Index {
        /// The topic of the messages.
        topic: TopicId,
        /// The message IDs and their records.
        run: IndexRun,
    },
    /// Write a reverse index row, which maps records to message IDs.
    Order {
        /// The log of the records.
        log: LogNo,
        /// The sequence of the first record.
        seq: Sequence,
        /// The records' topic and IDs.
        run: OrderedRun,
    },
    /// Write a row that maps consecutive producer sequence numbers to message IDs.
    Sequences {
        /// The topic of the messages.
        topic: TopicId,
        /// The first message's deduplication key.
        first: ProducerSeq,
        /// The first message's ID.
        first_id: MessageId,
        /// The number of messages.
        count: u64,
    },
    /// Write a producer's current set of producer sequence numbers from the catalog.
    Producer {
        /// The topic of the producer.
        topic: TopicId,
        /// The producer.
        producer: ProducerId,
    },
    /// Delete all rows of one producer in a topic.
    ForgetProducer {
        /// The topic of the producer.
        topic: TopicId,
        /// The producer.
        producer: ProducerId,
    },
    /// Delete the rows of all producers in a topic.
    ForgetProducers(TopicId),
    /// Write the counter below which a node's incarnations have ended.
    IncarnationsEnded {
        /// The number of the ordering group that committed it.
        group: u16,
        /// The node.
        node: NodeId,
        /// All incarnations with a lower counter have ended.
        counter: u32,
    },
    /// Write how far the store has saved a group's [order events](crate#events).
    EventIndex {
        /// The ordering group's number.
        group: u16,
        /// The Raft index up to which all events have been written.
        index: u64,
    },
    /// Set or clear the marker of an index copy in progress. While it is set, the group's rows may reflect
    /// different event indexes.
    Copying {
        /// The ordering group's number.
        group: u16,
        /// The event index of the source stores, or `None` to clear the marker.
        upto: Option<u64>,
    },
    /// Write the commit time of a topic's messages from `id` up to the next such row.
    CommitTime {
        /// The topic of the messages.
        topic: TopicId,
        /// The first message ID with this time.
        id: MessageId,
        /// The commit time, in milliseconds since the Unix epoch.
        ms: u64,
    },
    /// Write, from the catalog, the IDs below which the topic's messages have expired and have been deleted from disk.
    Trim(TopicId),
    /// Write a marker for discarded records, so that they can be purged later.
    Discarded {
        /// The log of the records.
        log: LogNo,
        /// The sequence of the first record.
        seq: Sequence,
        /// The number of records and the event that discarded them.
        discarded: Discarded,
    },
    /// Write the index up to which a group's events are durable in every datacenter.
    DurableEverywhere {
        /// The ordering group's number.
        group: u16,
        /// The last Raft index whose events are durable everywhere.
        index: u64,
    },
}

/// A change to a store's [`Catalog`](super::Catalog), such as new message IDs, that readers cannot see yet. Pass these
/// changes, in order, to [`Catalog::publish`](super::Catalog::publish) to make them visible.
///
/// Most may be published at once, because the Raft group would send them again after a crash.
/// `EventIndex` and `Copied` must first be durable on disk (see [`StagedChange::needs_disk`]), because the group may
/// drop its [order events](crate#events) once the store reports that it has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StagedChange {
    /// Consecutive records of a log each got a message ID or were discarded.
    Ordered {
        /// The log of the records.
        log: LogNo,
        /// The sequence of the first record.
        from: Sequence,
        /// The records and their IDs, in log order.
        runs: Vec<OrderedRun>,
    },
    /// The store has received a group's events up to a higher Raft index.
    EventIndex {
        /// The ordering group's number.
        group: u16,
        /// The new event index.
        index: u64,
    },
    /// A topic's oldest messages have expired, or its archive has changed.
    Trimmed {
        /// The trimmed topic.
        topic: TopicId,
    },
    /// A topic's oldest open transaction has changed.
    OpenFrom {
        /// The topic.
        topic: TopicId,
    },
    /// An index was copied from another store.
    Copied {
        /// The position of the first record that is not ordered, in each copied log.
        logs: Vec<(LogNo, Sequence)>,
        /// The next message ID of each copied topic.
        topics: Vec<(TopicId, MessageId)>,
        /// The Raft index of the last order event that the copy includes.
        event_index: u64,
    },
}

impl StagedChange {
    /// Returns `true` if the change must be durable on disk before [`Catalog::publish`](super::Catalog::publish)
    /// makes it visible.
    pub fn needs_disk(&self) -> bool {
        match self {
            Self::Ordered { .. } | Self::Trimmed { .. } | Self::OpenFrom { .. } => false,
            Self::EventIndex { .. } | Self::Copied { .. } => true,
        }
    }
}

/// Consecutive stored messages (records) that got no ID, for example because they are duplicates. The
/// store saves this marker until it may delete them from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Discarded {
    /// The number of records.
    pub count: u64,
    /// The number of the ordering group that discarded them.
    pub group: u16,
    /// The Raft index of the entry that discarded them, or a later one. They may be deleted once every datacenter has
    /// saved the [order events](crate#events) up to this index.
    pub index: u64,
}

/// Whether a store has the data of one [bucket](crate#logs), a shard of the topics. It changes when a resize moves the
/// bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BucketState {
    /// The store has no data of the bucket.
    #[default]
    Absent,
    /// The store accepts the bucket's messages, but is still copying their IDs from another store, and ignores new IDs.
    Gaining,
    /// The normal state of a replica: the store accepts the bucket's messages, and keeps its index of their IDs
    /// current.
    Indexed,
    /// The cluster map no longer assigns the bucket to the store, but nothing proves that other stores have its records.
    /// The store keeps the data unchanged.
    Stranded,
    /// The store has lost the bucket, and is deleting its rows.
    Deleting,
}

/// How much of one [origin log](crate#logs), a log of one store's accepted messages, is on this store's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogProgress {
    /// The log's ID.
    pub log: LogId,
    /// The position of the first record that is not on disk, which is 1 if none is.
    pub durable_end: Sequence,
}

/// The summary that a store sends once per second to a Raft group that assigns message IDs. It states how much of the
/// group's output ([order events](crate#events)) the store has saved. For [origin logs](crate#logs) that get no new
/// messages, it also states how many messages the store has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreProgress {
    /// The events up to and including this Raft index are durable in the store.
    pub event_index: u64,
    /// The logs whose final length is committed, and of which the store lacks records.
    pub incomplete: Vec<LogProgress>,
    /// The logs whose writer has stopped appending, and whose final length is not committed yet. Empty ones are listed
    /// too, because the leader treats an omitted log as unknown.
    pub ended: Vec<LogProgress>,
}
