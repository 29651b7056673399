//! Per-key ordering. The messages of one key are delivered in order, and to one client at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::effect::Pop;
use super::outstanding::Client;

/// The 64-bit hash of a message's key. Keys with the same hash are treated as one key, which only causes
/// extra waiting.
pub type Key = u64;

/// A static partition of a subscription's keys: those whose hash modulo `members` equals `member`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The index of this shard. Less than `members`.
    pub member: u32,
    /// The number of shards.
    pub members: u32,
}

impl Share {
    /// Returns whether `key` belongs to this shard. A message without a key belongs to every shard.
    pub(super) fn has(self, key: Option<Key>) -> bool {
        key.is_none_or(|key| Self::member_of(key, self.members) == self.member)
    }

    /// Returns the index of the shard that contains `key`.
    pub(super) fn member_of(key: Key, members: u32) -> u32 {
        u32::try_from(key % u64::from(members.max(1))).expect("the remainder is below `members`")
    }
}

/// The recipient that may get further messages of a key while earlier ones are unacknowledged.
///
/// A stream reports which responses it has received (see [`Pop::round`]), so it can hold a key across
/// responses. Other clients may have lost a response, and later messages must not overtake the lost ones.
/// Such a client therefore holds a key only within one response.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    /// The Consume stream with this ID.
    Stream(Arc<str>),
    /// The response to the Pop with this number.
    Answer(u64),
}

impl From<&Pop> for Holder {
    fn from(pop: &Pop) -> Self {
        match &pop.client {
            Client::Stream(name) => Self::Stream(name.clone()),
            Client::Named(_) | Client::Nameless | Client::Bare => Self::Answer(pop.number),
        }
    }
}

/// The unacknowledged messages of one key that the dispatcher has delivered or skipped.
#[derive(Debug, Default)]
pub(super) struct Lane {
    /// The IDs that the owner holds. Each stays with the owner until its own ack deadline, even if a lower ID
    /// has failed.
    pub(super) given: BTreeSet<u64>,
    /// The recipient of `delivered`.
    pub(super) holder: Option<Holder>,
    /// The IDs that wait for delivery.
    pub(super) waiting: BTreeSet<u64>,
    /// The IDs that are being pushed to the dead-letter topic.
    pub(super) moving: BTreeSet<u64>,
}

impl Lane {
    fn is_empty(&self) -> bool {
        self.given.is_empty() && self.waiting.is_empty() && self.moving.is_empty()
    }

    /// Returns whether `owner` may receive the next message of this key.
    fn is_open_to(&self, holder: &Holder) -> bool {
        self.moving.is_empty() && (self.given.is_empty() || self.holder.as_ref() == Some(holder))
    }
}

/// The first waiting message of a key, and the recipients that may receive it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Head {
    /// Any recipient may receive this ID.
    Anyone(u64),
    /// Only this recipient may receive this ID.
    Only(Holder, u64),
    /// No message of the key can be delivered now.
    Nobody,
}

/// The queues of all keys that have unacknowledged messages.
#[derive(Debug, Default)]
pub(super) struct Keys {
    lanes: BTreeMap<Key, Lane>,
}

impl Keys {
    /// Returns whether a new message with this key can go to `owner` now, without waiting behind another
    /// message.
    pub(super) fn is_free(&self, key: Option<Key>, holder: &Holder) -> bool {
        let lane = key.and_then(|key| self.lanes.get(&key));
        lane.is_none_or(|lane| lane.waiting.is_empty() && lane.is_open_to(holder))
    }

    /// Returns whether no other recipient holds a message of the key, and none is being dead-lettered.
    pub(super) fn is_open_to(&self, key: Option<Key>, holder: &Holder) -> bool {
        let lane = key.and_then(|key| self.lanes.get(&key));
        lane.is_none_or(|lane| lane.is_open_to(holder))
    }

    pub(super) fn head(&self, key: Key) -> Head {
        let Some(lane) = self.lanes.get(&key).filter(|lane| lane.moving.is_empty()) else {
            return Head::Nobody;
        };
        match (lane.waiting.first(), &lane.holder) {
            (Some(&id), None) => Head::Anyone(id),
            (Some(&id), Some(holder)) => Head::Only(holder.clone(), id),
            (None, _) => Head::Nobody,
        }
    }

    /// Changes the queue of `key`, creating or removing it as needed.
    pub(super) fn change<T>(&mut self, key: Key, change: impl FnOnce(&mut Lane) -> T) -> T {
        let lane = self.lanes.entry(key).or_default();
        let result = change(lane);
        if lane.given.is_empty() {
            lane.holder = None;
        }
        if lane.is_empty() {
            self.lanes.remove(&key);
        }
        result
    }

    /// Returns whether a lower ID of the key is waiting for delivery or being dead-lettered.
    pub(super) fn waits_below(&self, key: Option<Key>, id: u64) -> bool {
        let lane = key.and_then(|key| self.lanes.get(&key));
        lane.is_some_and(|lane| [&lane.waiting, &lane.moving].into_iter().any(|ids| is_below(ids, id)))
    }

    /// Returns whether `id` is the lowest unacknowledged ID of its key.
    pub(super) fn is_first(&self, key: Option<Key>, id: u64) -> bool {
        let lane = key.and_then(|key| self.lanes.get(&key));
        !self.waits_below(key, id) && !lane.is_some_and(|lane| is_below(&lane.given, id))
    }
}

/// Returns whether any of `ids` is below `id`.
fn is_below(ids: &BTreeSet<u64>, id: u64) -> bool {
    ids.first().is_some_and(|&first| first < id)
}
