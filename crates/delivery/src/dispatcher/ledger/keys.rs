//! Per-key ordering. The messages of one key are delivered in order, and to one client at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trunkline_types::MessageId;

use crate::dispatcher::client::{Client, Key};
use crate::dispatcher::effect::Pop;

/// The recipient that may get further messages of a key while earlier ones are unacknowledged.
///
/// A stream reports which responses it has received (see [`Pop::round`]), so it can hold a key across
/// responses. Other clients may have lost a response, and later messages must not overtake the lost ones.
/// Such a client therefore holds a key only within one response, and so does a stream that asks for that.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyOwner {
    /// The Consume stream with this ID.
    Stream(Arc<str>),
    /// The response to the Pop with this number.
    Response(u64),
}

impl From<&Pop> for KeyOwner {
    fn from(pop: &Pop) -> Self {
        match &pop.client {
            Client::Stream(name) if !pop.options.one_batch_per_key => Self::Stream(name.clone()),
            _ => Self::Response(pop.number),
        }
    }
}

/// The unacknowledged messages of one key that the dispatcher has delivered or skipped.
#[derive(Debug, Default)]
pub(super) struct KeyQueue {
    /// The IDs that the owner holds. Each stays with the owner until its own ack deadline, even if a lower ID
    /// has failed.
    pub(super) delivered: BTreeSet<MessageId>,
    /// The recipient of `delivered`, if it may receive further messages of the key.
    pub(super) owner: Option<KeyOwner>,
    /// The IDs that wait for delivery.
    pub(super) waiting: BTreeSet<MessageId>,
    /// The IDs that are being pushed to the dead-letter topic.
    pub(super) dead_lettering: BTreeSet<MessageId>,
}

impl KeyQueue {
    fn is_empty(&self) -> bool {
        self.delivered.is_empty() && self.waiting.is_empty() && self.dead_lettering.is_empty()
    }

    /// Returns whether `owner` may receive the next message of this key.
    fn is_open_to(&self, owner: &KeyOwner) -> bool {
        self.dead_lettering.is_empty() && (self.delivered.is_empty() || self.owner.as_ref() == Some(owner))
    }
}

/// The first waiting message of a key, and the recipients that may receive it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Head {
    /// Any recipient may receive this ID.
    Anyone(MessageId),
    /// Only this recipient may receive this ID.
    Only(KeyOwner, MessageId),
    /// No message of the key can be delivered now.
    Blocked,
}

/// The queues of all keys that have unacknowledged messages.
#[derive(Debug, Default)]
pub(super) struct KeyQueues {
    queues: BTreeMap<Key, KeyQueue>,
}

impl KeyQueues {
    /// Returns whether a new message with this key can go to `owner` now, without waiting behind another
    /// message.
    pub(super) fn is_free(&self, key: Option<Key>, owner: &KeyOwner) -> bool {
        let queue = key.and_then(|key| self.queues.get(&key));
        queue.is_none_or(|queue| queue.waiting.is_empty() && queue.is_open_to(owner))
    }

    /// Returns whether no other recipient holds a message of the key, and none is being dead-lettered.
    pub(super) fn is_open_to(&self, key: Option<Key>, owner: &KeyOwner) -> bool {
        let queue = key.and_then(|key| self.queues.get(&key));
        queue.is_none_or(|queue| queue.is_open_to(owner))
    }

    pub(super) fn get(&self, key: Key) -> Option<&KeyQueue> {
        self.queues.get(&key)
    }

    pub(super) fn head(&self, key: Key) -> Head {
        let Some(queue) = self.queues.get(&key).filter(|queue| queue.dead_lettering.is_empty()) else {
            return Head::Blocked;
        };
        match (queue.waiting.first(), &queue.owner) {
            (Some(&id), _) if queue.delivered.is_empty() => Head::Anyone(id),
            (Some(&id), Some(owner)) => Head::Only(owner.clone(), id),
            _ => Head::Blocked,
        }
    }

    /// Changes the queue of `key`, creating or removing it as needed.
    pub(super) fn update<T>(&mut self, key: Key, change: impl FnOnce(&mut KeyQueue) -> T) -> T {
        let queue = self.queues.entry(key).or_default();
        let result = change(queue);
        if queue.delivered.is_empty() {
            queue.owner = None;
        }
        if queue.is_empty() {
            self.queues.remove(&key);
        }
        result
    }

    /// Returns whether a lower ID of the key is waiting for delivery or being dead-lettered.
    pub(super) fn waits_below(&self, key: Option<Key>, id: MessageId) -> bool {
        let queue = key.and_then(|key| self.queues.get(&key));
        queue.is_some_and(|queue| {
            [&queue.waiting, &queue.dead_lettering].into_iter().any(|ids| any_below(ids, id))
        })
    }

    /// Returns whether a client holds the lowest unacknowledged ID of `key`.
    pub(super) fn is_first_held(&self, key: Option<Key>) -> bool {
        let held = key.and_then(|key| self.queues.get(&key)?.delivered.first());
        held.is_some_and(|&id| !self.waits_below(key, id))
    }

    /// Returns whether `id` is the lowest unacknowledged ID of its key.
    pub(super) fn is_first(&self, key: Option<Key>, id: MessageId) -> bool {
        let queue = key.and_then(|key| self.queues.get(&key));
        !self.waits_below(key, id) && !queue.is_some_and(|queue| any_below(&queue.delivered, id))
    }
}

/// Returns whether any of `ids` is below `id`.
fn any_below(ids: &BTreeSet<MessageId>, id: MessageId) -> bool {
    ids.first().is_some_and(|&first| first < id)
}
