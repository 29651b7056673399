//! The unacknowledged messages that the dispatcher has already delivered or skipped.
//!
//! Each is in one of three states. It is *delivered* to a client until an ack deadline, *pending* until it
//! can be delivered or redelivered, or being pushed to the dead-letter topic.

mod failures;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::effect::Pop;
use super::keys::{Head, Holder, Key, Keys, Share};
use super::policy::Policy;
use super::ready::Ready;
use super::tale::{Attempt, Tale};
use crate::position::Counts;

/// The identity of a client, which determines when its unacknowledged messages are redelivered.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Client {
    /// A Pop with neither a client ID nor tokens. It acknowledges everything that the previous anonymous Pop
    /// received.
    Bare,
    /// A Pop with tokens but no client ID. Its unacknowledged messages are redelivered only at the ack
    /// deadline.
    Nameless,
    /// A Pop with this client ID.
    Named(Arc<str>),
    /// The Consume stream with this ID. It keeps a message until it settles it, the ack deadline passes, or
    /// the stream ends.
    Stream(Arc<str>),
}

/// The client that holds a message, and its ack deadline.
#[derive(Clone, Debug)]
struct Hold {
    to: Client,
    holder: Holder,
    due_ms: u64,
}

/// A message that a client holds.
#[derive(Clone, Debug)]
struct Given {
    tale: Tale,
    hold: Hold,
    /// The state before this delivery, which is restored if the response cannot be sent.
    earlier: (Tale, Option<Hold>),
}

/// The messages that one client holds.
#[derive(Debug, Default)]
struct Having {
    ids: BTreeSet<u64>,
    /// For a stream, the round of its last response. `last` has the IDs in that response.
    round: u64,
    last: Vec<u64>,
    /// Whether a delivery has failed without a nack since the client last held nothing.
    has_failed: bool,
}

/// A message that waits for delivery.
#[derive(Clone, Debug)]
struct Pending {
    tale: Tale,
    /// The earliest time of delivery, or [`UNTIL_RESUMED`].
    not_before_ms: u64,
    is_delayed: bool,
}

/// The delivery time of a message that waits for [`Outstanding::resume`].
const HELD: u64 = u64::MAX;

/// Whether a token of this dispatcher can still settle its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It can. `is_with_client` is set if the client still holds the message under this exact token.
    Valid { is_with_client: bool },
    /// The message has since been delivered to another client, or dead-lettered.
    Overtaken,
    /// This dispatcher never made that delivery.
    Never,
}

#[derive(Debug, Default)]
pub(super) struct Outstanding {
    given: BTreeMap<u64, Given>,
    by_client: BTreeMap<Client, Having>,
    /// The ack deadlines of `delivered`, as (time, ID).
    due: BTreeSet<(u64, u64)>,
    pending: BTreeMap<u64, Pending>,
    /// The delivery times of the delayed messages in `pending`, as (time, ID).
    delayed: BTreeSet<(u64, u64)>,
    /// The delayed messages that wait because too many others are being dead-lettered.
    postponed: BTreeSet<u64>,
    /// The messages that are being pushed to the dead-letter topic.
    moving: BTreeMap<u64, Tale>,
    /// Streams that may be hung, with the message on which each has stalled. See [`failures`].
    stalled: BTreeMap<Client, u64>,
    keys: Keys,
    ready: Ready,
}

impl Outstanding {
    /// Returns the number of messages that clients hold.
    pub(super) fn len(&self) -> usize {
        self.given.len()
    }

    /// Returns whether no client holds a message and none is being dead-lettered. Pending messages do not
    /// count.
    pub(super) fn is_empty(&self) -> bool {
        self.given.is_empty() && self.moving.is_empty()
    }

    /// Returns whether a message is delayed. Another dispatcher would not know about the delay.
    pub(super) fn has_delayed(&self) -> bool {
        !self.delayed.is_empty()
    }

    /// Returns whether this dispatcher has ever delivered the message.
    pub(super) fn was_handed_out(&self, id: u64) -> bool {
        let pending = self.pending.get(&id).is_some_and(|pending| pending.tale.attempt > 0);
        pending || self.given.contains_key(&id) || self.moving.contains_key(&id)
    }

    /// Returns whether the message is delivered or pending, so that its body may be needed.
    pub(super) fn knows(&self, id: u64) -> bool {
        self.given.contains_key(&id) || self.pending.contains_key(&id)
    }

    /// Returns the IDs that `client` holds, in ascending order.
    pub(super) fn of<'a>(&'a self, client: &Client) -> impl Iterator<Item = u64> + 'a {
        self.by_client.get(client).into_iter().flat_map(|having| &having.ids).copied()
    }

    /// Returns the lowest ID above `after` that `client` holds.
    pub(super) fn next_of(&self, client: &Client, after: u64) -> Option<u64> {
        self.by_client.get(client)?.ids.range(after + 1..).next().copied()
    }

    /// Returns whether a pending message can be delivered only to `owner`.
    pub(super) fn has_own(&self, holder: &Holder) -> bool {
        self.ready.has_own(holder)
    }

    /// Returns the lowest pending ID that can be delivered to `owner` now.
    pub(super) fn next_for(&mut self, holder: &Holder, share: Option<Share>) -> Option<u64> {
        self.ready.next(holder, share)
    }

    /// Returns whether a new message with this key can be delivered to `owner` now.
    pub(super) fn is_free(&self, key: Option<Key>, holder: &Holder) -> bool {
        self.keys.is_free(key, holder)
    }

    /// Returns the pending IDs in ascending order.
    pub(super) fn pending(&self) -> impl Iterator<Item = u64> + '_ {
        self.pending.keys().copied()
    }

    /// Returns the pending IDs below `end`, except reservations whose commit is in flight.
    pub(super) fn pending_below(&self, end: u64) -> Vec<u64> {
        let committed = self.pending.range(..end).filter(|(_, pending)| pending.not_before_ms != HELD);
        committed.map(|(&id, _)| id).collect()
    }

    pub(super) fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// Returns the delivered and pending IDs in `range`.
    pub(super) fn within(&self, range: Range<u64>) -> Vec<u64> {
        let given = self.given.range(range.clone()).map(|(&id, _)| id);
        given.chain(self.pending.range(range).map(|(&id, _)| id)).collect()
    }

    pub(super) fn moving(&self) -> usize {
        self.moving.len()
    }

    pub(super) fn tale(&self, id: u64) -> Option<&Tale> {
        let pending = self.pending.get(&id).map(|pending| &pending.tale);
        pending.or_else(|| self.given.get(&id).map(|given| &given.tale))
    }

    /// Makes a new message pending instead of delivering it. With `is_paused`, it waits for
    /// [`Outstanding::resume`].
    pub(super) fn pass_over(&mut self, id: u64, tale: Tale, is_held: bool) {
        self.wait(id, tale, if is_held { HELD } else { 0 }, is_held);
    }

    /// Ends the delay of a pending message.
    pub(super) fn release(&mut self, id: u64) {
        if let Some(tale) = self.forget_pending(id) {
            self.wait(id, tale, 0, false);
        }
    }

    /// Records the delivery of `id` to the client of `pop`. `new` is the history to use if the message has
    /// none yet.
    pub(super) fn give(&mut self, id: u64, new: Tale, pop: &Pop, due_ms: u64) -> Attempt {
        let to = &pop.client;
        let (known, hold) = match self.forget_given(id) {
            Some(Given { tale, hold, .. }) => (Some(tale), Some(hold)),
            None => (self.forget_pending(id), None),
        };
        let mut tale = known.unwrap_or(new);
        let earlier = (tale.clone(), hold);
        let attempt = tale.goes_to(pop);
        let hold = Hold { to: to.clone(), holder: pop.into(), due_ms };
        self.hold(id, Given { tale, hold, earlier });
        if let Some(having) = self.by_client.get_mut(to).filter(|_| matches!(to, Client::Stream(_))) {
            if having.round != pop.round {
                (having.round, having.last) = (pop.round, Vec::new());
            }
            having.last.push(id);
        }
        attempt
    }

    fn hold(&mut self, id: u64, given: Given) {
        let Hold { to, holder, due_ms, .. } = &given.hold;
        self.due.insert((*due_ms, id));
        if *to != Client::Nameless {
            self.by_client.entry(to.clone()).or_default().ids.insert(id);
        }
        if let Some(key) = given.tale.key {
            self.keys.change(key, |lane| {
                lane.given.insert(id);
                lane.holder = Some(holder.clone());
            });
            self.refresh(key);
        }
        self.given.insert(id, given);
    }

    /// Removes a message that was acknowledged, has expired or was dead-lettered. Returns the first of the
    /// consecutive attempts that went to its last client.
    pub(super) fn remove(&mut self, id: u64) -> u32 {
        let given = self.forget_given(id).map(|given| given.tale);
        let pending = self.forget_pending(id);
        let moved = self.forget_moving(id);
        given.or(pending).or(moved).map_or(1, |tale| tale.since)
    }

    /// Undoes a delivery attempt whose response could not be sent.
    pub(super) fn take_back(&mut self, id: u64, attempt: u32) {
        if self.given.get(&id).is_some_and(|given| given.tale.attempt == attempt) {
            self.restore(id);
        }
    }

    /// Undoes the deliveries of a stream's last response if the stream repeats that round, which means that
    /// the response was lost.
    pub(super) fn take_back_round(&mut self, stream: &Client, round: u64) {
        let having = self.by_client.get_mut(stream).filter(|having| having.round == round);
        let last = having.map(|having| std::mem::take(&mut having.last)).unwrap_or_default();
        for id in last {
            if self.given.get(&id).is_some_and(|given| given.hold.to == *stream) {
                self.restore(id);
            }
        }
    }

    fn restore(&mut self, id: u64) {
        match self.forget_given(id).map(|given| given.earlier) {
            Some((tale, Some(hold))) => self.hold(id, Given { earlier: (tale.clone(), None), tale, hold }),
            Some((tale, None)) => self.wait(id, tale, 0, false),
            None => {}
        }
    }

    /// Makes a delivered message pending if a lower ID of its key has yet to be delivered, and returns
    /// whether it did. The attempt does not count as a failure.
    pub(super) fn falls_back(&mut self, id: u64) -> bool {
        let key = self.given.get(&id).and_then(|given| given.tale.key);
        let falls_back = self.keys.waits_below(key, id);
        if falls_back && let Some(Given { mut tale, .. }) = self.forget_given(id) {
            tale.spare();
            tale.is_let_go();
            self.wait(id, tale, 0, false);
        }
        falls_back
    }

    /// Handles a nack. The message is redelivered after `delay_ms`, or after the delay of `policy`. Returns
    /// the new counts, or `None` if no client held the message.
    pub(super) fn nack(
        &mut self,
        id: u64,
        now_ms: u64,
        delay_ms: Option<u64>,
        policy: &Policy,
    ) -> Option<Counts> {
        let Given { mut tale, .. } = self.forget_given(id)?;
        tale.nacks = tale.nacks.saturating_add(1);
        tale.is_suspect = false;
        tale.is_let_go();
        if !self.keys.is_first(tale.key, id) {
            tale.spare();
        }
        let counts = tale.counts();
        let delay_ms = delay_ms.filter(|_| !policy.is_spent(counts));
        let delay_ms = delay_ms.unwrap_or_else(|| policy.retry_delay_ms(counts));
        self.wait(id, tale, now_ms.saturating_add(delay_ms), delay_ms > 0);
        Some(counts)
    }

    /// Makes a delivered message available at once, without counting the delivery.
    pub(super) fn release_delivery(&mut self, id: u64) {
        if let Some(Given { mut tale, .. }) = self.forget_given(id) {
            tale.release();
            self.wait(id, tale, 0, false);
        }
    }

    /// Sets a new ack deadline, and returns whether that was possible.
    ///
    /// After its deadline has passed, the last client can still get the message back. That fails if it has
    /// nacked the message, or if another client has received the message or another one of its key.
    pub(super) fn extend(&mut self, id: u64, attempt: u32, due_ms: u64) -> bool {
        let Some(tale) = self.tale(id) else { return false };
        let key = tale.key;
        let Some((to, holder)) = tale.had_by(attempt) else { return false };
        if let Some(given) = self.given.get_mut(&id) {
            self.due.remove(&(given.hold.due_ms, id));
            given.hold.due_ms = due_ms;
            self.due.insert((due_ms, id));
            return true;
        }
        if !self.keys.is_open_to(key, &holder) {
            return false;
        }
        let Some(tale) = self.forget_pending(id) else { return false };
        let hold = Hold { to, holder, due_ms };
        self.hold(id, Given { earlier: (tale.clone(), None), tale, hold });
        true
    }

    /// Records that the message is being pushed to the dead-letter topic, and returns its counts.
    pub(super) fn begin_to_move(&mut self, id: u64, new: Tale) -> Counts {
        let given = self.forget_given(id).map(|given| given.tale);
        let known = given.or_else(|| self.forget_pending(id));
        let mut tale = known.unwrap_or(new);
        tale.is_condemned = true;
        let (key, counts) = (tale.key, tale.counts());
        self.moving.insert(id, tale);
        if let Some(key) = key {
            self.keys.change(key, |lane| lane.moving.insert(id));
            self.refresh(key);
        }
        counts
    }

    /// Delays dead-lettering a message, because too many others are in flight.
    pub(super) fn postpone(&mut self, id: u64, new: Tale, not_before_ms: u64) {
        let given = self.forget_given(id).map(|given| given.tale);
        let known = given.or_else(|| self.forget_pending(id));
        self.wait(id, known.unwrap_or(new), not_before_ms, true);
        self.postponed.insert(id);
    }

    /// Resumes the lowest postponed message.
    pub(super) fn release_postponed(&mut self) {
        if let Some(&id) = self.postponed.first() {
            self.release(id);
        }
    }

    /// Makes a message pending after its push to the dead-letter topic has failed, so that the push is
    /// retried.
    pub(super) fn move_failed(&mut self, id: u64, not_before_ms: u64) {
        if let Some(tale) = self.forget_moving(id) {
            self.wait(id, tale, not_before_ms, true);
        }
    }

    /// Returns the next ack deadline or end of a delay.
    pub(super) fn next_due(&self) -> Option<u64> {
        let delayed = self.delayed.first().filter(|(due_ms, _)| *due_ms != HELD);
        self.due.first().into_iter().chain(delayed).map(|&(due_ms, _)| due_ms).min()
    }

    /// Returns the validity of this dispatcher's token for an unacknowledged message.
    pub(super) fn standing(&self, id: u64, attempt: u32) -> Standing {
        if let Some(Given { tale, .. }) = self.given.get(&id) {
            return match attempt {
                0 => Standing::Never,
                _ if attempt > tale.attempt => Standing::Never,
                _ if attempt < tale.since => Standing::Overtaken,
                _ => Standing::Valid { is_with_client: attempt == tale.attempt },
            };
        }
        let pending = self.pending.get(&id).map(|pending| &pending.tale);
        match pending {
            Some(tale) if tale.is_condemned => Standing::Overtaken,
            Some(tale) if (1..=tale.attempt).contains(&attempt) => Standing::Valid { is_with_client: false },
            None if self.moving.contains_key(&id) => Standing::Overtaken,
            _ => Standing::Never,
        }
    }

    fn wait(&mut self, id: u64, tale: Tale, not_before_ms: u64, is_delayed: bool) {
        let key = tale.key;
        self.pending.insert(id, Pending { tale, not_before_ms, is_delayed });
        if is_delayed {
            self.delayed.insert((not_before_ms, id));
        }
        match key {
            Some(key) => {
                self.keys.change(key, |lane| lane.waiting.insert(id));
                self.refresh(key);
            }
            None if !is_delayed => self.ready.add(id),
            None => {}
        }
    }

    /// Updates `ready` after the queue of `key` has changed.
    fn refresh(&mut self, key: Key) {
        let head = match self.keys.head(key) {
            Head::Anyone(id) | Head::Only(_, id) if self.pending[&id].is_delayed => Head::Nobody,
            head => head,
        };
        self.ready.set_head(key, head);
    }

    fn forget_given(&mut self, id: u64) -> Option<Given> {
        let given = self.given.remove(&id)?;
        self.due.remove(&(given.hold.due_ms, id));
        if let Some(having) = self.by_client.get_mut(&given.hold.to) {
            having.ids.remove(&id);
            if having.ids.is_empty() {
                self.by_client.remove(&given.hold.to);
            }
        }
        if let Some(key) = given.tale.key {
            self.keys.change(key, |lane| lane.given.remove(&id));
            self.refresh(key);
        }
        Some(given)
    }

    fn forget_pending(&mut self, id: u64) -> Option<Tale> {
        let pending = self.pending.remove(&id)?;
        self.postponed.remove(&id);
        if pending.is_delayed {
            self.delayed.remove(&(pending.not_before_ms, id));
        }
        match pending.tale.key {
            Some(key) => {
                self.keys.change(key, |lane| lane.waiting.remove(&id));
                self.refresh(key);
            }
            None => self.ready.remove(id),
        }
        Some(pending.tale)
    }

    fn forget_moving(&mut self, id: u64) -> Option<Tale> {
        let tale = self.moving.remove(&id)?;
        if let Some(key) = tale.key {
            self.keys.change(key, |lane| lane.moving.remove(&id));
            self.refresh(key);
        }
        Some(tale)
    }
}
