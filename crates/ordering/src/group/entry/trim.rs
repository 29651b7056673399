//! The entry that removes expired messages.

use serde::{Deserialize, Serialize};
use trunkline_types::TopicId;

use crate::group::EntryTime;

/// An entry that removes expired messages, and allows stores to delete discarded records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The time at which the leader evaluated the ages of the messages.
    pub time: EntryTime,
    /// Events up to and including this Raft index are durable in every datacenter. Stores may delete the
    /// records that those events discarded and the remains of the topics that they deleted. 0 means no
    /// change.
    pub durable_everywhere: u64,
    /// The topics to trim.
    pub topics: Vec<TrimPart>,
}

/// The part of a [`Trim`] that applies to one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimPart {
    /// The topic to trim.
    pub topic: TopicId,
    /// The topic's `config_index` when the trim was proposed. The trim is rejected if the options have
    /// changed since.
    pub config_index: u64,
    /// Messages with lower IDs are removed.
    pub below: u64,
}
