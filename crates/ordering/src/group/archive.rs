//! The group's decisions on archiving (ADR 62): which uploads it commits, and how the archived range of a partition changes.
//!
//! The group keeps only an [`ArchiveState`] per partition. Stores keep the descriptions of the objects.
//!
//! **Invariant**: while any message is archived, the archived range ends at the partition's `earliest_id`, and the partition has
//! no compacted part. Each unexpired ID thus has exactly one place.
//!
//! **Invariant** (I10): each serial is committed at most once, and no entry adds an object with a serial that is used up. Stores
//! rely on this when they delete objects.

use trunkline_types::archive::{ArchiveState, ArchivedObject, ENTRY_OBJECTS_MAX};
use trunkline_types::{MessageId, TopicId};

use super::entry::Upload;
use super::event::OrderEvent;
use super::topics::{Topic, TopicTable};
use super::transactions::TransactionTable;

impl Topic {
    /// Returns the ID below which the group's state allows new objects. It is at most `earliest_id` if it allows none.
    pub(super) fn archivable_below(&self, transactions: &TransactionTable) -> MessageId {
        // Only a partition whose policy includes compaction can have an unfinished one.
        let is_compacted = self.retention.compaction.is_some() || self.compacted().is_some();
        if self.id.is_hidden() || is_compacted { self.earliest_id } else { transactions.stable_end(self) }
    }

    /// Returns the state of the archive after `upload`, or `None` if that is rejected. New objects must end at or below
    /// `below_max`.
    pub(super) fn archive_after(&self, upload: &Upload, below_max: MessageId) -> Option<ArchiveState> {
        let before = self.archive();
        if self.id.is_hidden() || upload.serial != before.next_serial || !is_well_formed(upload) {
            return None;
        }
        let after = ArchiveState { next_serial: before.next_serial + 1, ..before };
        let (Some(first), Some(last)) = (upload.objects.first(), upload.objects.last()) else {
            return Some(after);
        };
        if upload.replaces_first {
            // The replaced object has the same end, and is the first one exactly while it has the first unexpired ID. No other
            // object can have that end then, because no entry moves the end of an object or archives an ID again.
            let is_first = first.ids().contains(&before.first()?) && first.end <= before.below;
            return is_first.then_some(after);
        }
        let continues = match before.first() {
            Some(_) => first.first == self.earliest_id,
            // A trim may have overtaken the upload.
            None => first.ids().contains(&self.earliest_id),
        };
        let earliest = self.first_readable_id();
        (continues && last.end <= below_max).then_some(ArchiveState { earliest, below: last.end, ..after })
    }
}

fn is_well_formed(upload: &Upload) -> bool {
    let Upload { serial, objects, replaces_first, .. } = upload;
    let has_valid_count =
        if *replaces_first { objects.len() == 1 } else { objects.len() <= ENTRY_OBJECTS_MAX };
    has_valid_count
        && objects.iter().all(|object| object.serial == *serial && object.first < object.end)
        && objects.windows(2).all(|pair| pair[0].end == pair[1].first)
}

/// Records the objects of `upload`, and trims the local copies of their messages. Returns `false` if the upload is rejected.
pub(super) fn apply(
    topics: &mut TopicTable,
    transactions: &TransactionTable,
    upload: &Upload,
    events: &mut Vec<OrderEvent>,
) -> bool {
    let Some(partition) = topics.get_mut(upload.topic) else { return false };
    let Some(state) = partition.archive_after(upload, partition.archivable_below(transactions)) else {
        return false;
    };
    replace_state(partition, state, upload.objects.clone(), events);
    topics.drop_below(upload.topic, state.below, events);
    true
}

/// Removes the IDs below `below` from the archived range, because they have expired or are compacted.
pub(super) fn remove_below(
    topics: &mut TopicTable,
    topic: TopicId,
    below: MessageId,
    events: &mut Vec<OrderEvent>,
) {
    let Some(partition) = topics.get_mut(topic) else { return };
    let before = partition.archive();
    let earliest = below.min(before.below);
    if earliest > before.earliest {
        replace_state(partition, ArchiveState { earliest, ..before }, Vec::new(), events);
    }
}

/// Uses up the serials below `next_serial`, so that stores delete the objects that have them and are not committed.
pub(super) fn skip_serials(
    topics: &mut TopicTable,
    topic: TopicId,
    next_serial: u64,
    events: &mut Vec<OrderEvent>,
) {
    let Some(partition) = topics.get_mut(topic) else { return };
    let before = partition.archive();
    if next_serial > before.next_serial {
        replace_state(partition, ArchiveState { next_serial, ..before }, Vec::new(), events);
    }
}

fn replace_state(
    partition: &mut Topic,
    state: ArchiveState,
    objects: Vec<ArchivedObject>,
    events: &mut Vec<OrderEvent>,
) {
    partition.archive = Some(Box::new(state));
    events.push(OrderEvent::Archived { topic: partition.id, state, objects });
}
