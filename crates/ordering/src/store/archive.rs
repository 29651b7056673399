//! A store's index of the messages that have moved to an object store (ADR 62): one row for each object.
//!
//! **Invariant**: the rows are in ID order, do not overlap, and each has an ID in [`ArchiveState::ids`].

use std::collections::VecDeque;

use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::{MessageId, TopicId};

use super::effects::RowWrite;
use super::sizes::{SizeTracker, scale};

/// The committed state of a partition's archive, and the objects that hold its unexpired messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveIndex {
    state: ArchiveState,
    objects: VecDeque<ArchivedObject>,
    /// The sums over `objects`.
    totals: Totals,
}

/// Sums over objects. They wrap, so that no size from a peer can make them overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    ids: u64,
    message_bytes: u64,
    object_bytes: u64,
}

impl Totals {
    fn update(&mut self, object: &ArchivedObject, operation: fn(u64, u64) -> u64) {
        self.ids = operation(self.ids, object.end - object.first);
        self.message_bytes = operation(self.message_bytes, object.message_bytes);
        self.object_bytes = operation(self.object_bytes, object.bytes);
    }
}

/// Queries.
impl ArchiveIndex {
    /// Returns the committed state.
    pub fn state(&self) -> ArchiveState {
        self.state
    }

    /// Returns the objects that have unexpired messages, in ID order. Only the first one can have expired messages too.
    pub fn objects(&self) -> &VecDeque<ArchivedObject> {
        &self.objects
    }

    /// Returns the object that holds message `id`. Returns `None` if the message is not archived, has expired, or if its row
    /// is missing. Use [`Self::state`] to tell these cases apart.
    pub fn object_of(&self, id: MessageId) -> Option<&ArchivedObject> {
        let object = self.objects.get(self.position_of(id))?;
        (object.first <= id && self.state.earliest <= id).then_some(object)
    }

    /// Returns `true` if every archived ID has a row.
    pub fn is_complete(&self) -> bool {
        let expired =
            self.objects.front().map_or(0, |first| self.state.earliest.saturating_since(first.first));
        self.totals.ids - expired == self.state.below.saturating_since(self.state.earliest)
    }

    /// Returns the total size of [`Self::objects`] in one location, in bytes.
    pub fn object_bytes(&self) -> u64 {
        self.totals.object_bytes
    }

    /// Returns the size of the unexpired messages in bytes, as size limits and quotas count it. An object that has partly
    /// expired counts in proportion to its remaining IDs.
    pub fn message_bytes(&self) -> u64 {
        let Some(first) = self.objects.front() else { return 0 };
        let expired_ids = self.state.earliest.saturating_since(first.first);
        let expired_bytes = scale(first.message_bytes, expired_ids, first.end - first.first);
        self.totals.message_bytes.saturating_sub(expired_bytes)
    }

    /// Returns the size of the messages in the objects that start at `from` or later, and have no expired message. It never
    /// exceeds the size of the unexpired messages from `from` on.
    pub fn message_bytes_from(&self, from: MessageId) -> u64 {
        let from = from.max(self.state.earliest);
        let earlier = self.objects.iter().take_while(|object| object.first < from);
        earlier.fold(self.totals.message_bytes, |left, object| left.saturating_sub(object.message_bytes))
    }

    /// Like [`SizeTracker::excess_below`], for the archived messages together with the `local` ones that follow them. An object
    /// expires only as a whole. Returns 1 if rows are missing.
    pub fn excess_below(&self, local: &SizeTracker) -> MessageId {
        let local_excess = local.excess_below();
        if self.state.first().is_none() {
            return local_excess;
        }
        if local.limit() == 0 || !self.is_complete() {
            return MessageId::FIRST;
        }
        if local_excess > self.state.below {
            return local_excess;
        }
        // A chunk that is partly archived is left out, because its first messages would count twice.
        let mut left = self.totals.message_bytes.saturating_add(local.bytes_from(self.state.below));
        let mut below = MessageId::FIRST;
        for object in &self.objects {
            left = left.saturating_sub(object.message_bytes);
            if left < local.limit() {
                break;
            }
            below = object.end;
        }
        below
    }

    /// Returns the first ID for which an index copy must send this store the rows.
    pub fn copy_cursor(&self) -> MessageId {
        if self.is_complete() { self.state.below } else { MessageId(0) }
    }

    /// Returns the rows that another store needs, given its [`Self::copy_cursor`]. The first row is always among them,
    /// because an erasure can have replaced it.
    pub fn objects_to_copy(&self, cursor: MessageId) -> impl Iterator<Item = &ArchivedObject> + '_ {
        self.objects.front().into_iter().chain(self.objects.iter().skip(self.position_of(cursor).max(1)))
    }

    /// Returns the position of the first row that ends after `id`.
    fn position_of(&self, id: MessageId) -> usize {
        self.objects.partition_point(|object| object.end <= id)
    }
}

/// Changes. Each appends the database rows to write to `rows`.
impl ArchiveIndex {
    /// Applies an [`OrderEvent::Archived`](super::OrderEvent::Archived) of `topic`. Applying it twice has no further effect.
    ///
    /// The group has no rows, so it cannot validate a replacement. One that does not hold exactly the unexpired IDs of the first row is
    /// ignored, and that row's object stays in use.
    pub(super) fn apply(
        &mut self,
        topic: TopicId,
        state: ArchiveState,
        objects: &[ArchivedObject],
        rows: &mut Vec<RowWrite>,
    ) {
        let known_below = self.state.below;
        self.set_state(topic, state, rows);
        for object in objects {
            if object.end > known_below || self.is_replacement(object) {
                self.insert(topic, *object, rows);
            }
        }
    }

    /// Adopts the state of another store, and those of its rows that it has sent.
    pub(super) fn apply_copy(
        &mut self,
        topic: TopicId,
        state: ArchiveState,
        objects: &[ArchivedObject],
        rows: &mut Vec<RowWrite>,
    ) {
        self.set_state(topic, state, rows);
        objects.iter().for_each(|object| self.insert(topic, *object, rows));
    }

    fn is_replacement(&self, object: &ArchivedObject) -> bool {
        self.object_of(self.state.earliest).is_some_and(|first| {
            object.first <= self.state.earliest && object.end == first.end && object.serial > first.serial
        })
    }

    /// Sets the state, and removes the rows that lie outside its IDs.
    pub(super) fn set_state(&mut self, topic: TopicId, state: ArchiveState, rows: &mut Vec<RowWrite>) {
        self.state = state;
        rows.push(RowWrite::Archive { topic, state });
        while self.objects.front().is_some_and(|first| first.end <= state.earliest) {
            self.remove(topic, 0, rows);
        }
        while self.objects.back().is_some_and(|last| !self.admits(last)) {
            self.remove(topic, self.objects.len() - 1, rows);
        }
        if self.objects.capacity() > 4 * self.objects.len() {
            self.objects.shrink_to(2 * self.objects.len());
        }
    }

    fn admits(&self, object: &ArchivedObject) -> bool {
        object.first.max(self.state.earliest) < object.end && object.end <= self.state.below
    }

    /// Adds a row in place of those that it overlaps, unless it lies outside the archived IDs.
    pub(super) fn insert(&mut self, topic: TopicId, object: ArchivedObject, rows: &mut Vec<RowWrite>) {
        let at = self.position_of(object.first);
        if !self.admits(&object) || self.objects.get(at) == Some(&object) {
            return;
        }
        while self.objects.get(at).is_some_and(|row| row.first < object.end) {
            self.remove(topic, at, rows);
        }
        self.totals.update(&object, u64::wrapping_add);
        self.objects.insert(at, object);
        rows.push(RowWrite::ArchivedObject { topic, object });
    }

    fn remove(&mut self, topic: TopicId, at: usize, rows: &mut Vec<RowWrite>) {
        let object = self.objects.remove(at).expect("the row exists");
        self.totals.update(&object, u64::wrapping_sub);
        rows.push(RowWrite::RemoveArchivedObject { topic, end: object.end });
    }
}
