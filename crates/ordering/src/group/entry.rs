//! The Raft entries of an ordering group, their results, and the encoding of both.
//!
//! An entry is a format version byte followed by postcard data. An [`Assignment`] has its own compact
//! encoding. Entries contain no message IDs to assign, because those are computed when the entry is applied.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use trunkline_types::compaction::Compaction;
use trunkline_types::releases::{Cancellation, DueKey, Round};
use trunkline_types::transactions::Advance;
use trunkline_types::{Bucket, DatacenterName, MessageId, NodeId, ProducerId, Sequence, TopicId};

use super::assignment::{self, Assignment};
use super::commit_time::EntryTime;
use super::encoding::{node_id, node_ids};
use super::retention::Retention;

/// The format version, which is the first byte of every encoded entry.
const FORMAT: u8 = 8;

/// A command in the Raft log of an [ordering group](crate#ordering), the Raft group that holds topics and assigns their
/// message IDs. [`GroupState::apply`](super::GroupState::apply) executes it.
///
/// Add new variants at the end, because a variant's index is its tag on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// Creates a topic with all its partitions, unless one with that name exists.
    CreateTopic {
        /// The topic's name.
        name: String,
        /// The encoded options of each partition. This crate only compares them bytewise.
        options: Vec<Vec<u8>>,
        /// The retention settings from those options.
        retention: Retention,
    },
    /// Deletes a topic with all its partitions.
    DeleteTopic {
        /// The topic's ID. With a name, a late retry could delete a newer topic of the same name.
        topic: TopicId,
    },
    /// Gives stored messages their IDs.
    Assign(#[serde(with = "assignment")] Assignment),
    /// Records that a store has restarted, so that the [origin logs](crate#logs) that it wrote before get no new
    /// records and can be closed.
    EndIncarnations {
        /// The node that has restarted.
        #[serde(with = "node_id")]
        node: NodeId,
        /// The number of times that the node has started. Its earlier starts have lower counters.
        counter: u32,
    },
    /// Makes the length of [origin logs](crate#logs) final. Their writer has stopped appending, and all their records
    /// are ordered and on every replica's disk.
    CloseLogs {
        /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
        map_version: u64,
        /// The group's number for each log, and the position after the log's last record.
        logs: Vec<(u32, Sequence)>,
    },
    /// Drops the deduplication state of expired producers.
    ForgetProducers {
        /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
        map_version: u64,
        /// The topic of the producers.
        topic: TopicId,
        /// Each producer's number and the Raft index of its last push. A producer that has pushed since then
        /// is kept.
        producers: Vec<(u32, u64)>,
    },
    /// Replaces a topic's options, as a compare-and-swap. It can also add partitions.
    ConfigureTopic {
        /// The topic to update.
        topic: TopicId,
        /// The expected [`Topic::config_index`](super::Topic::config_index) of partition 0. The update is rejected
        /// if it differs.
        config_index: u64,
        /// The new encoded options of each partition. The update is rejected if the topic has more partitions.
        options: Vec<Vec<u8>>,
        /// The retention settings from the new options.
        retention: Retention,
    },
    /// Removes expired messages and advances the group's time.
    Trim(Trim),
    /// Rejects the entries of leaders that have an older cluster map from now on.
    Cutover(Cutover),
    /// Creates a topic into which a backup is restored, unless one with that name exists. The topic keeps its messages
    /// forever until [`Entry::ConfigureTopic`] sets its retention.
    RestoreTopic {
        /// The topic's name.
        name: String,
        /// The encoded options of each partition, and the ID of its first message. Lower IDs count as expired,
        /// unless they are in `compactions`.
        partitions: Vec<(Vec<u8>, MessageId)>,
        /// The lowest counter that the topic's ID may have. The counters that this skips count as deleted topics.
        counter_min: u64,
        /// The numbers of the partitions whose IDs have gaps, each with the part that is restored to its compacted log. That
        /// part must end at the partition's first ID.
        compactions: Vec<(usize, Compaction)>,
    },
    /// Adds the producer sequence numbers of a backup to a topic's deduplication state.
    RestoreProducers {
        /// The topic of the producers.
        topic: TopicId,
        /// Each producer with its ranges of sequence numbers, as pairs of a start and an exclusive end.
        producers: Vec<(ProducerId, Vec<(u64, u64)>)>,
    },
    /// Releases delayed messages that are due, so that a store may copy them from their [delay log](crate#delays) to
    /// their topic.
    Release {
        /// The ID of the hidden topic in which the messages wait.
        log: TopicId,
        /// A time that had certainly been reached when the leader proposed the round, in milliseconds since the Unix
        /// epoch.
        now_ms: u64,
        /// The messages to release. See [`Releases::apply`](trunkline_types::releases::Releases::apply).
        round: Round,
    },
    /// Cancels delayed messages that no round has released, so that they never get an ID in their topic.
    CancelDelayed {
        /// The ID of the hidden topic in which the messages wait.
        log: TopicId,
        /// The messages to cancel, or `None` for all.
        keys: Option<Vec<DueKey>>,
    },
    /// Makes a partition's oldest messages eligible for a [`Trim`], whatever its retention is.
    RequestTrim {
        /// The ID of the partition.
        topic: TopicId,
        /// The lowest ID to keep. The entry has no effect if it is above the partition's next ID.
        below: MessageId,
    },
    /// Begins or finishes the compaction of a partition, and advances the group's time.
    Compact(CompactEntry),
    /// Sets the datacenter in which the group's leader should be. It affects only latency.
    PreferLeader {
        /// The datacenter, or `None` for the one that follows from the cluster map.
        datacenter: Option<DatacenterName>,
    },
    /// Ends the transaction of a transactional ID, and admits the records of its next one.
    AdvanceTransaction(Advance),
}

/// A Raft entry with one step of a compaction. [`Leader::compaction_entry`](super::Leader::compaction_entry) creates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactEntry {
    /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
    pub map_version: u64,
    /// The time at which the leader evaluated the step.
    pub time: EntryTime,
    /// The partition.
    pub topic: TopicId,
    /// Every datacenter that is not lost has the partition's messages below this ID. A compaction begins only if
    /// none of them is in an open transaction.
    pub replicated_below: MessageId,
    /// The step to take.
    pub step: CompactionStep,
}

/// A Raft entry that stops an [ordering group](crate#ordering) from acting on an outdated list of stores while the
/// cluster is resized.
///
/// A leader decides from its cluster map which stores must have a message before it gets an ID or is deleted. After a
/// cutover, such decisions have no effect if they were proposed under an older map, because they may count stores that
/// are no longer replicas. This applies to assignments, trims, compactions, and the entries that close logs or forget producers. A
/// cutover that is not newer than the group's latest one has no effect either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cutover {
    /// The lowest map version under which entries are still accepted.
    pub map_version: u64,
    /// The stores that were removed from the cluster. Their [origin logs](crate#logs) get no new records.
    #[serde(with = "node_ids")]
    pub retired: Vec<NodeId>,
    /// The stores that have handed over buckets. The group closes the logs that they wrote there, at the last ordered
    /// record.
    pub drained: Vec<DrainedStore>,
}

/// A store that has handed over some [buckets](crate#logs) (shards of topics) in a resize, and has no message left in
/// them that waits for an ID.
///
/// The store has every message that it has acknowledged. The group can therefore make the length of its logs in those
/// buckets final, without asking the other replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainedStore {
    /// The store's node ID.
    #[serde(with = "node_id")]
    pub store: NodeId,
    /// The buckets of this group that the store has left.
    pub buckets: Vec<Bucket>,
}

/// A Raft entry that removes expired messages from topics. It also lets stores delete the records that got no
/// message ID, such as duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The version of the proposer's cluster map. The entry has no effect after a [`Cutover`] for a newer version.
    pub map_version: u64,
    /// The time at which the leader evaluated the ages of the messages.
    pub time: EntryTime,
    /// Every datacenter has saved the [order events](crate#events) up to and including this Raft index. Stores may
    /// therefore delete the duplicates and the deleted topics that those events name. 0 means no change.
    pub durable_everywhere: u64,
    /// The topics whose oldest messages expire.
    pub topics: Vec<TrimPart>,
}

/// The expiry of one topic's oldest messages, as a part of the Raft entry [`Trim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimPart {
    /// The topic to trim.
    pub topic: TopicId,
    /// The topic's [`config_index`](super::Topic::config_index) when the trim was proposed. The trim is rejected if the
    /// topic's options have changed since.
    pub config_index: u64,
    /// Messages with lower IDs are removed.
    pub below: MessageId,
}

/// The reason why bytes from the Raft log cannot be decoded as an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidEntry {
    /// The entry has this unsupported format version.
    #[error("the entry has format {0}, but this version supports only format {FORMAT}")]
    Format(u8),
    /// The bytes are corrupt. The field holds the decoder's error.
    #[error("malformed entry: {0}")]
    Malformed(String),
}

impl Entry {
    /// Encodes the entry for the Raft log.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![FORMAT]).expect("writing to memory cannot fail")
    }

    /// Decodes the result of [`Entry::encode`].
    ///
    /// # Errors
    /// Returns [`InvalidEntry`] if the format version is unsupported or the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidEntry> {
        match bytes.split_first() {
            Some((&FORMAT, entry)) => {
                postcard::from_bytes(entry).map_err(|error| InvalidEntry::Malformed(error.to_string()))
            }
            Some((&format, _)) => Err(InvalidEntry::Format(format)),
            None => Err(InvalidEntry::Malformed("empty".to_owned())),
        }
    }
}

/// The result of applying a Raft [`Entry`], which is returned to the node that proposed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyResult {
    /// The result of `CreateTopic` and `RestoreTopic`: the topic that now has the requested name.
    Topic {
        /// The topic's ID.
        id: TopicId,
        /// The encoded options of partition 0, which may differ from the requested ones if the topic already existed.
        options: Vec<u8>,
        /// Whether this entry created the topic.
        created: bool,
    },
    /// No partition was created, because the group has no room for all of them, or no topic can have that many.
    TooManyTopics,
    /// `CreateTopic` failed because the name is invalid or belongs to another group.
    InvalidTopicName,
    /// The result of `DeleteTopic`: `true` if the topic existed.
    Deleted(bool),
    /// The result of `Assign`.
    Assigned {
        /// The number of records that got a message ID or were discarded, for example as duplicates.
        records: u64,
    },
    /// The result of `EndIncarnations`, `CloseLogs`, `ForgetProducers`, `Trim`, `Cutover`, `RestoreProducers`,
    /// `Release`, `RequestTrim` and `PreferLeader`: the number of changes that took effect.
    Changed(u64),
    /// The result of `ConfigureTopic`.
    Configured {
        /// The topic's ID.
        id: TopicId,
        /// The encoded options of partition 0 after this entry.
        options: Vec<u8>,
        /// Whether the compare-and-swap succeeded. If not, another update came first.
        accepted: bool,
    },
    /// `ConfigureTopic` or `RestoreProducers` failed because the topic does not exist.
    TopicNotFound,
    /// The result of `CancelDelayed`. `None` if the topic has too many cancelled messages.
    Cancelled(Option<Cancellation>),
    /// The result of `Compact`.
    Compaction(CompactionOutcome),
    /// The result of `AdvanceTransaction`.
    Advanced {
        /// Whether the entry was refused as [`Outdated`](trunkline_types::transactions::Outdated).
        outdated: bool,
    },
}

/// The error for bytes that cannot be decoded as an [`ApplyResult`], the response to a Raft proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the apply result is malformed or from another version")]
pub struct InvalidApplyResult;

impl ApplyResult {
    /// Encodes the result for the consensus layer.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("writing to memory cannot fail")
    }

    /// Decodes the result of [`ApplyResult::encode`].
    ///
    /// # Errors
    /// Returns [`InvalidApplyResult`] if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidApplyResult> {
        postcard::from_bytes(bytes).map_err(|_| InvalidApplyResult)
    }
}

/// The IDs that a compaction covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionBounds {
    /// The first covered ID.
    pub earliest: MessageId,
    /// The ID after the last covered one. It is above `earliest`.
    pub below: MessageId,
    /// Tombstones below this ID are removed. At most `below`.
    pub tombstones_below: MessageId,
    /// The lower IDs are older than [`CompactionPolicy::lag_max_ms`](super::CompactionPolicy::lag_max_ms).
    pub overdue_below: MessageId,
}

/// A store's request to change the state of a partition's compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionStep {
    /// Sets the bounds of a compaction that this store will write. It replaces an unfinished one.
    Begin {
        /// The store.
        #[serde(with = "node_id")]
        store: NodeId,
        /// The highest [`CompactionBounds::below`] that it accepts.
        below_max: MessageId,
    },
    /// Switches readers to the copies, and trims the originals and the previous copies. Repeating it changes nothing.
    Finish(WrittenCopies),
}

/// A store's description of the records that it has written for a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrittenCopies {
    /// As in [`CompactionOutcome::Begun`].
    pub first_number: u64,
    /// The number of records.
    pub count: u64,
    /// The messages below this ID exceed `bytes_limit`.
    pub excess_below: MessageId,
    /// The retention size from which the store computed `excess_below`. 0 means no limit.
    pub bytes_limit: u64,
}

/// The result of a [`CompactionStep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionOutcome {
    /// The store may write the copies.
    Begun {
        /// The IDs to compact.
        bounds: CompactionBounds,
        /// The producer sequence number of the first record. It also identifies the compaction.
        first_number: u64,
    },
    /// Readers use the copies.
    Finished,
    /// A datacenter still lacks some of the copies. The store should repeat the step later.
    Waiting,
    /// The step is not allowed, and has changed nothing.
    Refused,
}

#[cfg(test)]
mod tests;
