//! The state of a [delay log](crate::TopicId::delay_log) that its ordering group replicates: which messages have been
//! released, and which of those have been copied to the topic. All message IDs here are those of the delay log.
//!
//! **Invariant** (I4): a message is released by one round, which gives it one release number. The group gives an ID
//! to one copy per number. A cancelled message is released without a number, so it is never copied.

use std::collections::{BTreeSet, VecDeque};

use minicbor::{Decode, Encode};

use crate::ids::{MessageId, NodeId};
use crate::limits::{CANCELLED_MESSAGES_MAX, RELEASE_CUTOFFS_MAX, RELEASES_PENDING_MAX};

/// A delayed message's place in the order of release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DueKey {
    /// The commit time at which the message is due, in milliseconds since the Unix epoch.
    #[n(0)]
    pub due_ms: u64,
    /// The message's ID in the delay log.
    #[n(1)]
    pub id: MessageId,
}

/// The set of messages that have an ID below `end` and a key up to `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Cutoff {
    /// The exclusive end of the IDs.
    #[n(0)]
    pub end: MessageId,
    /// The highest key.
    #[n(1)]
    pub last: DueKey,
}

impl Cutoff {
    /// Returns `true` if the set contains the message with this key.
    pub fn covers(&self, key: DueKey) -> bool {
        key.id < self.end && key <= self.last
    }
}

/// A store's proposal to release messages. Its proposer may copy all pending messages, so a round without messages
/// serves to take over from another store.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Round {
    /// One more than the [`Releases::round`] from which the round was computed.
    #[n(0)]
    pub number: u64,
    /// The store that proposes the round.
    #[n(1)]
    pub proposer: NodeId,
    /// The messages that are released after this round, in addition to the earlier ones. `None` adds none.
    #[n(2)]
    pub cutoff: Option<Cutoff>,
    /// The messages that `cutoff` covers and no earlier one did, in key order.
    #[n(3)]
    pub ids: Vec<MessageId>,
    /// After this round, all messages below this ID are released.
    #[n(4)]
    pub waiting_from: MessageId,
}

/// The result of cancelling delayed messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Cancellation {
    /// The number of messages that were waiting and are now cancelled.
    #[n(0)]
    pub count: u64,
    /// The requested messages that were already released, or do not exist.
    #[n(1)]
    pub released: Vec<MessageId>,
}

/// Which messages of a delay log have been released and copied. Its size does not depend on the number of waiting
/// messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Releases {
    /// The number of the last round, or 0.
    #[n(0)]
    pub round: u64,
    /// The proposer of the last round, or 0. It is only a hint for the other stores.
    #[n(1)]
    pub owner: NodeId,
    /// Together they cover the released messages from `waiting_from` on. `end` ascends, and `last` descends.
    #[n(2)]
    pub cutoffs: Vec<Cutoff>,
    /// The released messages whose copies have no ID yet. The first has the release number `copied + 1`.
    #[n(3)]
    pub pending: VecDeque<MessageId>,
    /// The number of messages whose copies have IDs.
    #[n(4)]
    pub copied: u64,
    /// All messages below this ID are released.
    #[n(5)]
    pub waiting_from: MessageId,
    /// The cancelled messages that no round has released yet. That round leaves them out of `pending`.
    #[n(6)]
    pub cancelled: BTreeSet<MessageId>,
    /// The number of messages that were ever cancelled.
    #[n(7)]
    pub cancelled_count: u64,
}

impl Releases {
    /// Returns `true` if the message with this key is released, so that no later round may list it. It may be pending,
    /// copied or cancelled.
    pub fn is_released(&self, key: DueKey) -> bool {
        key.id < self.waiting_from || self.cutoffs.iter().any(|cutoff| cutoff.covers(key))
    }

    /// Returns `true` if the message with this key has no ID in its topic yet, and is not cancelled.
    pub fn is_waiting(&self, key: DueKey) -> bool {
        if self.is_released(key) { self.pending.contains(&key.id) } else { !self.cancelled.contains(&key.id) }
    }

    /// Returns the number of [waiting](Self::is_waiting) messages. `next_id` is the delay log's next ID.
    pub fn waiting(&self, next_id: MessageId) -> u64 {
        next_id.0.saturating_sub(1).saturating_sub(self.copied).saturating_sub(self.cancelled_count)
    }

    /// Returns the last release number.
    pub fn released(&self) -> u64 {
        self.copied + self.pending.len() as u64
    }

    /// Returns an ID above those of all released messages. No later cutoff may end below it.
    pub fn end(&self) -> MessageId {
        self.cutoffs.last().map_or(MessageId::FIRST, |cutoff| cutoff.end)
    }

    /// Returns the ID below which the copies of all messages have IDs, so that the delay log may be trimmed (I10).
    pub fn copied_below(&self) -> MessageId {
        self.pending.iter().copied().fold(self.waiting_from, Ord::min)
    }

    /// Applies a round. `now_ms` is a time that has certainly been reached, in milliseconds since the Unix epoch.
    /// `next_id` is the delay log's next ID.
    ///
    /// Returns `false`, and changes nothing, if the round is not the next one, would release a message early, exceeds
    /// a limit or is inconsistent.
    pub fn apply(&mut self, round: &Round, next_id: MessageId, now_ms: u64) -> bool {
        let is_valid = |cutoff: Cutoff| {
            cutoff.last.due_ms <= now_ms
                && (self.end()..=next_id).contains(&cutoff.end)
                && round.ids.iter().all(|id| (MessageId::FIRST..cutoff.end).contains(id))
        };
        if round.number != self.round + 1
            || round.waiting_from > next_id
            || self.pending.len() + round.ids.len() > RELEASES_PENDING_MAX
            || !round.cutoff.map_or(round.ids.is_empty(), is_valid)
        {
            return false;
        }
        if let Some(new) = round.cutoff
            && !self.cutoffs.last().is_some_and(|old| old.end == new.end && old.last >= new.last)
        {
            let kept = self.cutoffs.partition_point(|old| old.last > new.last);
            if kept >= RELEASE_CUTOFFS_MAX {
                return false;
            }
            self.cutoffs.truncate(kept);
            self.cutoffs.push(new);
        }
        (self.round, self.owner) = (round.number, round.proposer);
        self.pending.extend(round.ids.iter().copied().filter(|id| !self.cancelled.remove(id)));
        self.waiting_from = self.waiting_from.max(round.waiting_from);
        true
    }

    /// Cancels those messages of `keys` that are not released. `next_id` is the delay log's next ID.
    ///
    /// Returns `None`, and changes nothing, if that would exceed [`CANCELLED_MESSAGES_MAX`].
    pub fn cancel(&mut self, keys: &[DueKey], next_id: MessageId) -> Option<Cancellation> {
        let (mut new, mut released) = (BTreeSet::new(), Vec::new());
        for &key in keys {
            if self.is_released(key) || !(MessageId::FIRST..next_id).contains(&key.id) {
                released.push(key.id);
            } else if !self.cancelled.contains(&key.id) {
                new.insert(key.id);
            }
        }
        if self.cancelled.len() + new.len() > CANCELLED_MESSAGES_MAX {
            return None;
        }
        let count = new.len() as u64;
        self.cancelled.append(&mut new);
        self.cancelled_count += count;
        Some(Cancellation { count, released })
    }

    /// Cancels all messages below `next_id` that are not released. They count as released from now on, so that the delay
    /// log can be trimmed.
    pub fn cancel_all(&mut self, next_id: MessageId) -> Cancellation {
        let count = self.waiting(next_id).saturating_sub(self.pending.len() as u64);
        if self.waiting_from < next_id {
            // A round that was computed earlier lists cancelled messages, so it must not take effect.
            self.round += 1;
            self.waiting_from = next_id;
            self.cancelled.clear();
            self.cancelled_count += count;
        }
        Cancellation { count, released: Vec::new() }
    }

    /// Records that the copies with release numbers up to `number` have IDs. Ignores numbers that are not pending.
    pub fn mark_copied(&mut self, number: u64) {
        while self.copied < number && self.pending.pop_front().is_some() {
            self.copied += 1;
        }
        if self.pending.is_empty() {
            self.pending = VecDeque::new(); // Frees the memory of a backlog.
        }
    }
}
