//! Keys: which of a key's messages are with a client, and which wait. One key is with one client at a time, in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::effect::Pop;
use super::outstanding::Client;

/// A message's key as 64 bits of its hash. Two keys that share them are one: each waits for the other, no more.
pub type Key = u64;

/// One member's share of the keys: those whose hash is `member`, modulo `members`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// Below `members`.
    pub member: u32,
    pub members: u32,
}

impl Share {
    /// Messages without a key are anybody's.
    pub(super) fn has(self, key: Option<Key>) -> bool {
        key.is_none_or(|key| Self::member_of(key, self.members) == self.member)
    }

    /// Returns the member that owns `key`.
    pub(super) fn member_of(key: Key, members: u32) -> u32 {
        u32::try_from(key % u64::from(members.max(1))).expect("the remainder is below `members`")
    }
}

/// Who may have more of a key while some of it is outstanding. A stream tells what has come to it (see [`Pop::round`]).
/// Of another client that is not known, and if an answer was lost, later messages must not come before those in it: so it
/// gets no more of the key than what is in that same answer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Stream(Arc<str>),
    /// The pop of this number.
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

/// What is known of one key while any of its messages is below the highest delivered and not acknowledged.
#[derive(Debug, Default)]
pub(super) struct Lane {
    /// With one client, each until its own deadline: also while a lower one, which failed, is to come again.
    pub(super) given: BTreeSet<u64>,
    pub(super) holder: Option<Holder>,
    /// To be handed out, the lowest first.
    pub(super) waiting: BTreeSet<u64>,
    /// On the way to the dead letter topic.
    pub(super) moving: BTreeSet<u64>,
}

impl Lane {
    fn is_empty(&self) -> bool {
        self.given.is_empty() && self.waiting.is_empty() && self.moving.is_empty()
    }

    /// Whether the next of the key may go to `holder`.
    fn is_open_to(&self, holder: &Holder) -> bool {
        self.moving.is_empty() && (self.given.is_empty() || self.holder.as_ref() == Some(holder))
    }
}

/// Whom the first that waits of a key may go to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Head {
    Anyone(u64),
    Only(Holder, u64),
    Nobody,
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    lanes: BTreeMap<Key, Lane>,
}

impl Keys {
    /// Whether a message that nobody was given yet may go to `holder`, and need not wait behind another of its key.
    pub(super) fn is_free(&self, key: Option<Key>, holder: &Holder) -> bool {
        let lane = key.and_then(|key| self.lanes.get(&key));
        lane.is_none_or(|lane| lane.waiting.is_empty() && lane.is_open_to(holder))
    }

    /// Whether nobody but `holder` has anything of the key.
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

    /// Whether a lower one of the key is to come yet.
    pub(super) fn waits_below(&self, key: Option<Key>, id: u64) -> bool {
        let lane = key.and_then(|key| self.lanes.get(&key));
        lane.is_some_and(|lane| [&lane.waiting, &lane.moving].into_iter().any(|ids| is_below(ids, id)))
    }

    /// Whether no lower one of the key is still to be acknowledged.
    pub(super) fn is_first(&self, key: Option<Key>, id: u64) -> bool {
        let lane = key.and_then(|key| self.lanes.get(&key));
        !self.waits_below(key, id) && !lane.is_some_and(|lane| is_below(&lane.given, id))
    }
}

/// Whether any of `ids` is below `id`.
fn is_below(ids: &BTreeSet<u64>, id: u64) -> bool {
    ids.first().is_some_and(|&first| first < id)
}
