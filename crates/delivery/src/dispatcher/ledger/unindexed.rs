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
pub(super) struct UnindexedKeys {
    /// Set exactly if `keys` is not empty.
    owner: Option<KeyOwner>,
    /// In ID order.
    keys: VecDeque<(MessageId, Key)>,
}

impl UnindexedKeys {
    /// Returns whether no other recipient than `owner` has a message here.
    pub(super) fn is_open_to(&self, owner: &KeyOwner) -> bool {
        self.owner.as_ref().is_none_or(|own| own == owner)
    }

    /// Returns the key of message `id`, if it is here.
    pub(super) fn get(&self, id: MessageId) -> Option<Key> {
        self.keys.get(self.index_of(id)).filter(|(found, _)| *found == id).map(|&(_, key)| key)
    }

    /// Adds a message that is newer than all others. The list must be [open](Self::is_open_to) to `owner`.
    pub(super) fn push(&mut self, id: MessageId, key: Key, owner: &KeyOwner) {
        assert!(self.keys.back().is_none_or(|&(last, _)| last < id), "new messages are delivered in order");
        if self.owner.is_none() {
            self.owner = Some(owner.clone());
        }
        self.keys.push_back((id, key));
    }

    pub(super) fn remove(&mut self, ids: Range<MessageId>) {
        let indexes = self.index_of(ids.start)..self.index_of(ids.end);
        self.keys.drain(indexes);
        if self.keys.is_empty() {
            *self = Self::default();
        }
    }

    /// Removes all messages, and returns them with their recipient.
    pub(super) fn take(&mut self) -> Option<(KeyOwner, VecDeque<(MessageId, Key)>)> {
        Some((self.owner.take()?, std::mem::take(&mut self.keys)))
    }

    fn index_of(&self, id: MessageId) -> usize {
        self.keys.partition_point(|&(other, _)| other < id)
    }
}
