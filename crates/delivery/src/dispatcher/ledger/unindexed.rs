//! The keys of held messages whose order nothing has put in question yet.
//!
//! While one recipient receives all keyed messages and none fails, ID order is key order. Those messages are then held in runs,
//! like messages without a key, and only this list has their keys. They move to the key queues as soon as another recipient asks
//! for a keyed message, a keyed message has to wait, or one of them is nacked, released or overdue.
//!
//! **Invariant:** the queue of a key in this list has no waiting message and no dead letter. Its held messages have the same
//! recipient as the list, and lower IDs.

use std::collections::VecDeque;
use std::ops::Range;

use trunkline_types::MessageId;

use super::keys::KeyOwner;
use crate::dispatcher::client::Key;

/// Keyed messages that one recipient holds. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct UnindexedKeys(Option<Box<List>>);

/// Exists only while it has a message, which keeps most subscriptions small.
#[derive(Debug)]
struct List {
    owner: KeyOwner,
    /// In ID order.
    keys: VecDeque<(MessageId, Key)>,
}

impl List {
    fn index_of(&self, id: MessageId) -> usize {
        self.keys.partition_point(|&(other, _)| other < id)
    }
}

impl UnindexedKeys {
    /// Returns whether no other recipient than `owner` has a message here.
    pub(super) fn is_open_to(&self, owner: &KeyOwner) -> bool {
        self.0.as_ref().is_none_or(|list| list.owner == *owner)
    }

    /// Returns the key of message `id`, if it is here.
    pub(super) fn get(&self, id: MessageId) -> Option<Key> {
        let list = self.0.as_ref()?;
        list.keys.get(list.index_of(id)).filter(|(found, _)| *found == id).map(|&(_, key)| key)
    }

    /// Adds a message that is newer than all others. The list must be [open](Self::is_open_to) to `owner`.
    pub(super) fn push(&mut self, id: MessageId, key: Key, owner: &KeyOwner) {
        let list =
            self.0.get_or_insert_with(|| Box::new(List { owner: owner.clone(), keys: VecDeque::new() }));
        assert!(list.keys.back().is_none_or(|&(last, _)| last < id), "new messages are delivered in order");
        list.keys.push_back((id, key));
    }

    pub(super) fn remove(&mut self, ids: Range<MessageId>) {
        let Some(list) = &mut self.0 else { return };
        let indexes = list.index_of(ids.start)..list.index_of(ids.end);
        list.keys.drain(indexes);
        if list.keys.is_empty() {
            self.0 = None;
        }
    }

    /// Removes all messages, and returns them with their recipient.
    pub(super) fn take(&mut self) -> Option<(KeyOwner, VecDeque<(MessageId, Key)>)> {
        let List { owner, keys } = *self.0.take()?;
        Some((owner, keys))
    }
}
