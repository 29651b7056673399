//! The Raft entries of an ordering group, their results, and the encoding of both.
//!
//! Both are encoded as [`stored`] describes. An [`Assignment`] has its own compact
//! encoding within that. Entries contain no message IDs to assign, because those are computed when the entry is applied.

use minicbor::{Decode, Encode};
use trunkline_types::archive::ArchivedObject;
use trunkline_types::compaction::Compaction;
use trunkline_types::recovery::RecoveryNumber;
use trunkline_types::releases::{Cancellation, DueKey, Round};
use trunkline_types::stored::{self, DecodeError};
use trunkline_types::transactions::Advance;
use trunkline_types::{Bucket, DatacenterName, LogId, MessageId, NodeId, ProducerId, Sequence, TopicId};

use super::assignment::Assignment;
use super::commit_time::EntryTime;
use super::encoding::{byte_strings, restored_partitions};
use super::retention::Retention;

/// A command in the Raft log of an [ordering group](crate#ordering), the Raft group that holds topics and assigns their
/// message IDs. [`GroupState::apply`](super::GroupState::apply) executes it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum Entry {
    /// Creates a topic with all its partitions, unless one with that name exists.
    #[n(0)]
    CreateTopic {
        /// The topic's name.
        #[n(0)]
        name: String,
        /// The encoded options of each partition. This crate only compares them bytewise.
        #[cbor(n(1), with = "byte_strings")]
        options: Vec<Vec<u8>>,
        /// The retention settings from those options.
        #[n(2)]
        retention: Retention,
    },
    /// Deletes a topic with all its partitions.
    #[n(1)]
    DeleteTopic {
        /// The topic's ID. With a name, a late retry could delete a newer topic of the same name.
        #[n(0)]
        topic: TopicId,
    },
    /// Gives stored messages their IDs.
    #[n(2)]
    Assign(#[n(0)] Assignment),
    /// Records that a store has restarted, so that the [origin logs](crate#logs) that it wrote before get no new
    /// records and can be closed.
    #[n(3)]
    EndIncarnations {
        /// The node that has restarted.
        #[n(0)]
        node: NodeId,
        /// The number of times that the node has started. Its earlier starts have lower counters.
        #[n(1)]
        counter: u32,
    },
    /// Makes the length of [origin logs](crate#logs) final. Their writer has stopped appending, and all their records
    /// are ordered and on every replica's disk.
    #[n(4)]
    CloseLogs {
        /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
        #[n(0)]
        map_version: u64,
        /// The group's number for each log, and the position after the log's last record.
        #[n(1)]
        logs: Vec<(u32, Sequence)>,
    },
    /// Drops the deduplication state of expired producers.
    #[n(5)]
    ForgetProducers {
        /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
        #[n(0)]
        map_version: u64,
        /// The topic of the producers.
        #[n(1)]
        topic: TopicId,
        /// Each producer's number and the Raft index of its last push. A producer that has pushed since then
        /// is kept.
        #[n(2)]
        producers: Vec<(u32, u64)>,
    },
    /// Replaces a topic's options, as a compare-and-swap. It can also add partitions.
    #[n(6)]
    ConfigureTopic {
        /// The topic to update.
        #[n(0)]
        topic: TopicId,
        /// The expected [`Topic::config_index`](super::Topic::config_index) of partition 0. The update is rejected
        /// if it differs.
        #[n(1)]
        config_index: u64,
        /// The new encoded options of each partition. The update is rejected if the topic has more partitions.
        #[cbor(n(2), with = "byte_strings")]
        options: Vec<Vec<u8>>,
        /// The retention settings from the new options.
        #[n(3)]
        retention: Retention,
    },
    /// Removes expired messages and advances the group's time.
    #[n(7)]
    Trim(#[n(0)] Trim),
    /// Rejects the entries of leaders that have an older cluster map from now on.
    #[n(8)]
    Cutover(#[n(0)] Cutover),
    /// Creates a topic into which a backup is restored, unless one with that name exists. The topic keeps its messages
    /// forever until [`Entry::ConfigureTopic`] sets its retention.
    #[n(9)]
    RestoreTopic {
        /// The topic's name.
        #[n(0)]
        name: String,
        /// The encoded options of each partition, and the ID of its first message. Lower IDs count as expired,
        /// unless they are in `compactions`.
        #[cbor(n(1), with = "restored_partitions")]
        partitions: Vec<(Vec<u8>, MessageId)>,
        /// The lowest counter that the topic's ID may have. The counters that this skips count as deleted topics.
        #[n(2)]
        counter_min: u64,
        /// The numbers of the partitions whose IDs have gaps, each with the part that is restored to its compacted log. That
        /// part must end at the partition's first ID.
        #[n(3)]
        compactions: Vec<(usize, Compaction)>,
    },
    /// Adds the producer sequence numbers of a backup to a topic's deduplication state.
    #[n(10)]
    RestoreProducers {
        /// The topic of the producers.
        #[n(0)]
        topic: TopicId,
        /// Each producer with its ranges of sequence numbers, as pairs of a start and an exclusive end.
        #[n(1)]
        producers: Vec<(ProducerId, Vec<(u64, u64)>)>,
    },
    /// Releases delayed messages that are due, so that a store may copy them from their [delay log](crate#delays) to
    /// their topic.
    #[n(11)]
    Release {
        /// The ID of the hidden topic in which the messages wait.
        #[n(0)]
        log: TopicId,
        /// A time that had certainly been reached when the leader proposed the round, in milliseconds since the Unix
        /// epoch.
        #[n(1)]
        now_ms: u64,
        /// The messages to release. See [`Releases::apply`](trunkline_types::releases::Releases::apply).
        #[n(2)]
        round: Round,
    },
    /// Cancels delayed messages that no round has released, so that they never get an ID in their topic.
    #[n(12)]
    CancelDelayed {
        /// The ID of the hidden topic in which the messages wait.
        #[n(0)]
        log: TopicId,
        /// The messages to cancel, or `None` for all.
        #[n(1)]
        keys: Option<Vec<DueKey>>,
    },
    /// Makes a partition's oldest messages eligible for a [`Trim`], whatever its retention is.
    #[n(13)]
    RequestTrim {
        /// The ID of the partition.
        #[n(0)]
        topic: TopicId,
        /// The lowest ID to keep. The entry has no effect if it is above the partition's next ID.
        #[n(1)]
        below: MessageId,
    },
    /// Begins or finishes the compaction of a partition, and advances the group's time.
    #[n(14)]
    Compact(#[n(0)] CompactEntry),
    /// Sets the datacenter in which the group's leader should be. It affects only latency.
    #[n(15)]
    PreferLeader {
        /// The datacenter, or `None` for the one that follows from the cluster map.
        #[n(0)]
        datacenter: Option<DatacenterName>,
    },
    /// Ends the transaction of a transactional ID, and admits the records of its next one.
    #[n(16)]
    AdvanceTransaction(#[n(0)] Advance),
    /// Like [`Self::AdvanceTransaction`], with the time until which the transaction has held back readers. Needs feature version 2.
    #[n(17)]
    AdvanceTransactionAt {
        /// The state of the transactional ID.
        #[n(0)]
        advance: Advance,
        /// The proposer's estimate of the commit time, in milliseconds since the Unix epoch. The group's own time can be seconds
        /// old. This one only extends TTLs, and does not change the group's.
        #[n(1)]
        commit_ms: u64,
    },
    /// Records objects in the archive of a partition, and trims the local copies of their messages. Needs feature version 2.
    #[n(18)]
    Archive(#[n(0)] Upload),
    /// Starts a recovery (ADR 60). No record gets an ID until every partition has skipped the IDs that the lost datacenters may
    /// have assigned. Needs feature version 2, like the next two.
    #[n(30)]
    Recover {
        /// The number of the recovery. The entry has no effect unless it is new.
        #[n(0)]
        number: RecoveryNumber,
        /// The stores of the lost datacenters.
        #[n(1)]
        lost_stores: Vec<NodeId>,
        /// Whether the cluster archives messages. Each partition then also skips the serials that the lost datacenters may have used.
        #[n(2)]
        has_archive: bool,
    },
    /// Makes further partitions skip their IDs, if the events of [`Self::Recover`] had no room for all.
    #[n(31)]
    ContinueRecovery,
    /// Shortens closed logs to the records that the stores have kept through a recovery.
    #[n(32)]
    CutLogs {
        /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
        #[n(0)]
        map_version: u64,
        /// Each log, and the position of its first record that no store has.
        #[n(1)]
        logs: Vec<(LogId, Sequence)>,
    },
}

/// A Raft entry with one step of a compaction. [`Leader::compaction_entry`](super::Leader::compaction_entry) creates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CompactEntry {
    /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
    #[n(0)]
    pub map_version: u64,
    /// The time at which the leader evaluated the step.
    #[n(1)]
    pub time: EntryTime,
    /// The partition.
    #[n(2)]
    pub topic: TopicId,
    /// Every datacenter that is not lost has the partition's messages below this ID. A compaction begins only if
    /// none of them is in an open transaction.
    #[n(3)]
    pub replicated_below: MessageId,
    /// The step to take.
    #[n(4)]
    pub step: CompactionStep,
}

/// A Raft entry with the objects that a store has written for a partition. [`Leader::archive_entry`](super::Leader::archive_entry)
/// checks it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Upload {
    /// The version of the cluster map whose locations have the objects. The entry has no effect after a [`Cutover`] for a newer
    /// version.
    #[n(0)]
    pub map_version: u64,
    /// The partition.
    #[n(1)]
    pub topic: TopicId,
    /// The entry has no effect unless this is the partition's next serial.
    #[n(2)]
    pub serial: u64,
    /// Objects with that serial and consecutive IDs. If there are none, the entry only uses up the serial.
    #[n(3)]
    pub objects: Vec<ArchivedObject>,
    /// Whether the only object replaces the first archived one, in order to erase its expired messages. Both have the same end.
    #[n(4)]
    pub replaces_first: bool,
}

/// A Raft entry that stops an [ordering group](crate#ordering) from acting on an outdated list of stores while the
/// cluster is resized.
///
/// A leader decides from its cluster map which stores must have a message before it gets an ID or is deleted. After a
/// cutover, such decisions have no effect if they were proposed under an older map, because they may count stores that
/// are no longer replicas. This applies to assignments, trims, compactions, uploads, and the entries that close logs or forget
/// producers. A cutover that is not newer than the group's latest one has no effect either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Cutover {
    /// The lowest map version under which entries are still accepted.
    #[n(0)]
    pub map_version: u64,
    /// The stores that were removed from the cluster. Their [origin logs](crate#logs) get no new records.
    #[n(1)]
    pub retired: Vec<NodeId>,
    /// The stores that have handed over buckets. The group closes the logs that they wrote there, at the last ordered
    /// record.
    #[n(2)]
    pub drained: Vec<DrainedStore>,
}

/// A store that has handed over some [buckets](crate#logs) (shards of topics) in a resize, and has no message left in
/// them that waits for an ID.
///
/// The store has every message that it has acknowledged. The group can therefore make the length of its logs in those
/// buckets final, without asking the other replicas.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DrainedStore {
    /// The store's node ID.
    #[n(0)]
    pub store: NodeId,
    /// The buckets of this group that the store has left.
    #[n(1)]
    pub buckets: Vec<Bucket>,
}

/// A Raft entry that removes expired messages from topics. It also lets stores delete the records that got no
/// message ID, such as duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Trim {
    /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
    #[n(0)]
    pub map_version: u64,
    /// The time at which the leader evaluated the ages of the messages.
    #[n(1)]
    pub time: EntryTime,
    /// Every datacenter has saved the [order events](crate#events) up to and including this Raft index. Stores may
    /// therefore delete the duplicates and the deleted topics that those events name. 0 means no change.
    #[n(2)]
    pub durable_everywhere: u64,
    /// The topics whose oldest messages expire.
    #[n(3)]
    pub topics: Vec<TrimPart>,
}

/// The expiry of one topic's oldest messages, as a part of the Raft entry [`Trim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TrimPart {
    /// The topic to trim.
    #[n(0)]
    pub topic: TopicId,
    /// The topic's [`config_index`](super::Topic::config_index) when the trim was proposed. The trim is rejected if the
    /// topic's options have changed since.
    #[n(1)]
    pub config_index: u64,
    /// Messages with lower IDs are removed.
    #[n(2)]
    pub below: MessageId,
}

impl Entry {
    /// Encodes the entry for the Raft log. Most entries are assignments, so those are a byte string without the variant's number.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Assign(assignment) => stored::to_bytes(assignment),
            other => stored::to_bytes(other),
        }
    }

    /// Decodes the result of [`Entry::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed or have an unsupported format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        if stored::is_byte_string(bytes) {
            return stored::from_bytes(bytes).map(Self::Assign);
        }
        stored::from_bytes(bytes)
    }
}

/// The result of applying a Raft [`Entry`], which is returned to the node that proposed it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ApplyResult {
    /// The result of `CreateTopic` and `RestoreTopic`: the topic that now has the requested name.
    #[n(0)]
    Topic {
        /// The topic's ID.
        #[n(0)]
        id: TopicId,
        /// The encoded options of partition 0, which may differ from the requested ones if the topic already existed.
        #[cbor(n(1), with = "minicbor::bytes")]
        options: Vec<u8>,
        /// Whether this entry created the topic.
        #[n(2)]
        created: bool,
    },
    /// No partition was created, because the group has no room for all of them, or no topic can have that many.
    #[n(1)]
    TooManyTopics,
    /// `CreateTopic` failed because the name is invalid or belongs to another group.
    #[n(2)]
    InvalidTopicName,
    /// The result of `DeleteTopic`: `true` if the topic existed.
    #[n(3)]
    Deleted(#[n(0)] bool),
    /// The result of `Assign`.
    #[n(4)]
    Assigned {
        /// The number of records that got a message ID or were discarded, for example as duplicates.
        #[n(0)]
        records: u64,
    },
    /// The result of `EndIncarnations`, `CloseLogs`, `ForgetProducers`, `Trim`, `Cutover`, `RestoreProducers`,
    /// `Release`, `RequestTrim`, `PreferLeader`, `Archive` and the entries of a recovery: the number of changes that took effect.
    #[n(5)]
    Changed(#[n(0)] u64),
    /// The result of `ConfigureTopic`.
    #[n(6)]
    Configured {
        /// The topic's ID.
        #[n(0)]
        id: TopicId,
        /// The encoded options of partition 0 after this entry.
        #[cbor(n(1), with = "minicbor::bytes")]
        options: Vec<u8>,
        /// Whether the compare-and-swap succeeded. If not, another update came first.
        #[n(2)]
        accepted: bool,
    },
    /// `ConfigureTopic` or `RestoreProducers` failed because the topic does not exist.
    #[n(7)]
    TopicNotFound,
    /// The result of `CancelDelayed`. `None` if the topic has too many cancelled messages.
    #[n(8)]
    Cancelled(#[n(0)] Option<Cancellation>),
    /// The result of `Compact`.
    #[n(9)]
    Compaction(#[n(0)] CompactionOutcome),
    /// The result of `AdvanceTransaction`.
    #[n(10)]
    Advanced {
        /// Whether the entry was refused as [`Outdated`](trunkline_types::transactions::Outdated).
        #[n(0)]
        outdated: bool,
    },
}

impl ApplyResult {
    /// Encodes the result for the consensus layer.
    pub fn encode(&self) -> Vec<u8> {
        stored::to_bytes(self)
    }

    /// Decodes the result of [`ApplyResult::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed or have an unsupported format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        stored::from_bytes(bytes)
    }
}

/// The IDs that a compaction covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CompactionBounds {
    /// The first covered ID.
    #[n(0)]
    pub earliest: MessageId,
    /// The ID after the last covered one. It is above `earliest`.
    #[n(1)]
    pub below: MessageId,
    /// Tombstones below this ID are removed. At most `below`.
    #[n(2)]
    pub tombstones_below: MessageId,
    /// The lower IDs are older than [`CompactionPolicy::lag_max_ms`](super::CompactionPolicy::lag_max_ms).
    #[n(3)]
    pub overdue_below: MessageId,
}

/// A store's request to change the state of a partition's compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CompactionStep {
    /// Sets the bounds of a compaction that this store will write. It replaces an unfinished one.
    #[n(0)]
    Begin {
        /// The store.
        #[n(0)]
        store: NodeId,
        /// The highest [`CompactionBounds::below`] that it accepts.
        #[n(1)]
        below_max: MessageId,
    },
    /// Switches readers to the copies, and trims the originals and the previous copies. Repeating it changes nothing.
    #[n(1)]
    Finish(#[n(0)] WrittenCopies),
}

/// A store's description of the records that it has written for a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WrittenCopies {
    /// As in [`CompactionOutcome::Begun`].
    #[n(0)]
    pub first_number: u64,
    /// The number of records.
    #[n(1)]
    pub count: u64,
    /// The messages below this ID exceed `bytes_limit`.
    #[n(2)]
    pub excess_below: MessageId,
    /// The retention size from which the store computed `excess_below`. 0 means no limit.
    #[n(3)]
    pub bytes_limit: u64,
}

/// The result of a [`CompactionStep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CompactionOutcome {
    /// The store may write the copies.
    #[n(0)]
    Begun {
        /// The IDs to compact.
        #[n(0)]
        bounds: CompactionBounds,
        /// The producer sequence number of the first record. It also identifies the compaction.
        #[n(1)]
        first_number: u64,
    },
    /// Readers use the copies.
    #[n(1)]
    Finished,
    /// A datacenter still lacks some of the copies. The store should repeat the step later.
    #[n(2)]
    Waiting,
    /// The step is not allowed, and has changed nothing.
    #[n(3)]
    Refused,
}

#[cfg(test)]
mod tests;
