//! The leader's checks of uploads to the archive. They cover the facts that the group's state lacks: the cluster map, and the
//! progress of the stores.

use trunkline_api::Message as _;
use trunkline_api::v1::TopicOptions;
use trunkline_types::MessageId;

use super::Leader;
use crate::group::entry::{Entry, Upload};
use crate::group::state::GroupState;
use crate::group::topics::Topic;

impl Leader {
    /// Returns the ID below which the messages of `partition` may be archived now. It is the partition's `earliest_id` if none may.
    ///
    /// **Invariant** (I10): a local copy is trimmed only after the message has reached every datacenter that is not lost.
    pub fn archivable_below(&self, state: &GroupState, partition: &Topic) -> MessageId {
        let keeps_local =
            TopicOptions::decode(&partition.options[..]).is_ok_and(|options| options.keep_local);
        if keeps_local || !self.replicas.has_enough_locations() {
            return partition.earliest_id;
        }
        let below = partition.archivable_below(state.transactions()).min(self.replicated_below(partition.id));
        below.max(partition.earliest_id)
    }

    /// Returns the Raft entry for `upload`, which the caller commits, or `None` if the upload is rejected. `map_version` is as for
    /// [`Leader::assign`].
    ///
    /// **Invariant** (I2): objects count only if they are in the locations of two datacenters. The store must have written them
    /// under the leader's map, because a datacenter is declared lost without a cutover.
    pub fn archive_entry(&self, state: &GroupState, map_version: u64, upload: Upload) -> Option<Entry> {
        let partition = state.topics().get(upload.topic)?;
        let is_allowed = if upload.objects.is_empty() {
            self.replicas.has_locations()
        } else {
            self.replicas.has_enough_locations() && upload.map_version == map_version
        };
        let after = partition.archive_after(&upload, self.archivable_below(state, partition));
        (is_allowed && after.is_some()).then_some(Entry::Archive(upload))
    }
}
