//! The facts about topics that a group coordinator needs from its driver.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_api::consumer_groups::MAP_ENTRY_BYTES;
use trunkline_api::v1::AssignedTopic;

/// The topics that the driver must look up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lookup {
    /// The subscribed names.
    pub names: BTreeSet<String>,
    /// The subscribed regular expressions.
    pub patterns: BTreeSet<String>,
    /// The topics whose partitions are assigned. The result keeps each as it is here, unless it is certainly outdated.
    pub assigned: BTreeMap<String, AssignedTopic>,
}

/// The result of a [`Lookup`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    /// As in the lookup.
    pub names: BTreeSet<String>,
    /// The names of the topics that match each pattern of the lookup.
    pub matches: BTreeMap<String, Vec<String>>,
    /// The topics that exist, of those that the other fields name.
    pub topics: BTreeMap<String, AssignedTopic>,
}

impl Catalog {
    pub(super) fn counted_bytes(&self) -> usize {
        let names = self.names.iter().chain(self.matches.values().flatten()).chain(self.topics.keys());
        names.map(|name| name.len() + MAP_ENTRY_BYTES).sum()
    }
}
