//! Tracks acknowledged IDs, and batches them into commits to the position group.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use trunkline_types::limits::{
    COMMIT_INTERVAL, UNCOMMITTED_DELIVERIES_COMMIT_AT, UNCOMMITTED_DELIVERIES_MAX, WAITING_ACKS_MAX,
};
use trunkline_types::{FencingToken, IntervalSet, MessageId};

use super::effect::{AckRejection, Effect, ExpiredTokens};
use crate::position::AttemptCounts;
use crate::token::DeliveryToken;

const COMMIT_INTERVAL_MS: u64 = 200;
const _: () = assert!(COMMIT_INTERVAL.as_millis() == COMMIT_INTERVAL_MS as u128);

/// An Ack request that waits until its acknowledgements are committed.
#[derive(Debug)]
pub(super) struct WaitingAck {
    pub(super) number: u64,
    pub(super) deadline_ms: u64,
    /// The tokens that were invalid. If there are any, the response is an error, but the valid tokens still
    /// take effect.
    pub(super) expired: Option<ExpiredTokens>,
}

/// The maximum number of entries in `AckTracker::acked_by`.
const ACKED_BY_MAX: usize = 20_000;

/// The consecutive delivery attempts of a message that went to one client.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ClientAttempts {
    pub(super) dispatcher: FencingToken,
    pub(super) attempts: RangeInclusive<u32>,
}

/// A commit whose result has not arrived.
#[derive(Debug)]
struct InFlightCommit {
    number: u64,
    acknowledged: IntervalSet,
    counts: BTreeMap<MessageId, AttemptCounts>,
    acks: Vec<WaitingAck>,
    /// The delivery count when the commit was proposed. Its success confirms that the fencing token was valid
    /// for these deliveries.
    delivered: u64,
}

/// The acknowledged IDs of a subscription, and the changes that are not committed yet.
#[derive(Debug)]
pub(super) struct AckTracker {
    /// All attempts of this dispatcher. This is the default for IDs that are not in `acked_by`.
    all_attempts: ClientAttempts,
    start_id: MessageId,
    /// All acknowledged IDs, whether committed or not.
    acknowledged: IntervalSet,
    /// The acknowledged IDs that are not part of any commit yet.
    uncommitted: IntervalSet,
    uncommitted_since_ms: u64,
    /// The changed attempt counts that are not part of any commit yet.
    counts: BTreeMap<MessageId, AttemptCounts>,
    /// Reserved IDs that were not delivered. The next commit makes them unacknowledged again.
    released: IntervalSet,
    /// The IDs that were acknowledged through this dispatcher, and for which it still knows the client.
    acked_here: IntervalSet,
    /// For IDs in `acked_here` that several clients have received: the attempts of the client that
    /// acknowledged.
    acked_by: BTreeMap<MessageId, ClientAttempts>,
    /// The Ack requests that wait for the next commit.
    acks: Vec<WaitingAck>,
    in_flight: Option<InFlightCommit>,
    /// The number of commits started so far.
    commits: u64,
    /// The earliest time for the next commit, after a failure.
    not_before_ms: u64,
    /// The number of deliveries so far.
    delivered: u64,
    /// The number of deliveries that a successful commit has confirmed.
    delivered_confirmed: u64,
    /// Whether to commit without waiting for the commit interval, because a client is waiting or a newer
    /// dispatcher may exist.
    is_urgent: bool,
}

impl AckTracker {
    pub(super) fn new(dispatcher: FencingToken, start_id: MessageId, acknowledged: IntervalSet) -> Self {
        Self {
            all_attempts: ClientAttempts { dispatcher, attempts: 1..=u32::MAX },
            start_id,
            acknowledged,
            uncommitted: IntervalSet::new(),
            uncommitted_since_ms: 0,
            counts: BTreeMap::new(),
            released: IntervalSet::new(),
            acked_here: IntervalSet::new(),
            acked_by: BTreeMap::new(),
            acks: Vec::new(),
            in_flight: None,
            commits: 0,
            not_before_ms: 0,
            delivered: 0,
            delivered_confirmed: 0,
            is_urgent: false,
        }
    }

    /// Returns the lowest ID that is not acknowledged.
    pub(super) fn lowest(&self) -> MessageId {
        self.first_missing(self.start_id)
    }

    pub(super) fn first_missing(&self, from: MessageId) -> MessageId {
        MessageId(self.acknowledged.first_missing(from.0))
    }

    pub(super) fn missing(&self, range: Range<MessageId>) -> impl Iterator<Item = Range<MessageId>> + use<> {
        self.acknowledged.missing(MessageId::raw_range(&range)).into_iter().map(MessageId::range)
    }

    pub(super) fn is_acknowledged(&self, id: MessageId) -> bool {
        id < self.start_id || self.acknowledged.contains(id.0)
    }

    pub(super) fn acknowledge(&mut self, range: Range<MessageId>, now_ms: u64) {
        for new in self.acknowledged.missing(MessageId::raw_range(&range)) {
            self.start_timer(now_ms);
            self.counts.retain(|id, _| !new.contains(&id.0));
            self.acknowledged.insert(new.clone());
            self.uncommitted.insert(new);
        }
    }

    /// Acknowledges `id` and records its client. A repeated ack then succeeds only with a token from the
    /// attempts in `by`.
    pub(super) fn acknowledge_by(&mut self, id: MessageId, by: ClientAttempts, now_ms: u64) {
        self.acknowledge(id..id + 1, now_ms);
        self.acked_here.insert(id.0..id.0 + 1);
        if by != self.all_attempts {
            self.acked_by.insert(id, by);
            if self.acked_by.len() > ACKED_BY_MAX
                && let Some((oldest, _)) = self.acked_by.pop_first()
            {
                self.acked_here.remove(0..oldest.0 + 1);
            }
        }
    }

    /// Returns whether the message was acknowledged by the client that received `token`. For acknowledgements
    /// of earlier dispatchers this is unknown, and the result is `true` (see ADR 15).
    pub(super) fn was_acknowledged_by(&self, token: &DeliveryToken) -> bool {
        if !self.acked_here.contains(token.id.0) {
            return true;
        }
        let by = self.acked_by.get(&token.id).unwrap_or(&self.all_attempts);
        by.dispatcher == token.fencing_token && by.attempts.contains(&token.attempt)
    }

    /// Records new counts of failed attempts for the next commit.
    pub(super) fn record_counts(
        &mut self,
        counts: impl IntoIterator<Item = (MessageId, AttemptCounts)>,
        now_ms: u64,
    ) {
        for (id, counts) in counts {
            self.start_timer(now_ms);
            self.counts.insert(id, counts);
        }
    }

    /// Withdraws the acknowledgement of reserved IDs that were not delivered, so that the next dispatcher
    /// delivers them.
    pub(super) fn release_reserved(&mut self, ids: impl IntoIterator<Item = MessageId>) {
        for MessageId(id) in ids {
            self.uncommitted.remove(id..id + 1);
            self.released.insert(id..id + 1);
        }
    }

    /// Starts the commit timer if this is the first uncommitted change.
    fn start_timer(&mut self, now_ms: u64) {
        if self.uncommitted.is_empty() && self.counts.is_empty() {
            self.uncommitted_since_ms = now_ms;
        }
    }

    fn has_changed(&self) -> bool {
        !(self.uncommitted.is_empty() && self.counts.is_empty() && self.released.is_empty())
    }

    /// Returns the number of deliveries that are allowed before a commit must succeed.
    pub(super) fn deliveries_allowed(&self) -> u64 {
        UNCOMMITTED_DELIVERIES_MAX.saturating_sub(self.unconfirmed())
    }

    pub(super) fn record_delivery(&mut self) {
        self.delivered += 1;
    }

    /// Requests a commit without waiting for the commit interval.
    pub(super) fn request_commit(&mut self) {
        self.is_urgent = true;
    }

    /// Requests a commit, and returns the number of the commit that will contain all changes so far.
    pub(super) fn request_commit_number(&mut self) -> u64 {
        self.request_commit();
        self.commits + 1
    }

    /// Responds to an Ack as soon as the acknowledgements of `ids` are committed, which may be at once.
    pub(super) fn respond_when_committed<M>(
        &mut self,
        ack: WaitingAck,
        ids: &[MessageId],
        effects: &mut Vec<Effect<M>>,
    ) {
        let waiting = self.acks.len() + self.in_flight.as_ref().map_or(0, |commit| commit.acks.len());
        let in_flight = self.in_flight.as_mut().filter(|commit| overlaps(&commit.acknowledged, ids));
        if waiting >= WAITING_ACKS_MAX {
            effects.push(Effect::AckRejected { ack: ack.number, reason: AckRejection::TooManyWaiting });
        } else if overlaps(&self.uncommitted, ids) {
            self.acks.push(ack);
        } else if let Some(commit) = in_flight {
            commit.acks.push(ack);
        } else {
            effects.push(response(ack));
        }
    }

    /// Starts the next commit if it is due. With `at_once`, it does not wait for the commit interval.
    pub(super) fn commit_if_due<M>(&mut self, now_ms: u64, at_once: bool, effects: &mut Vec<Effect<M>>) {
        if self.in_flight.is_some() || self.wake_at(at_once).is_none_or(|at_ms| at_ms > now_ms) {
            return;
        }
        self.commits += 1;
        self.is_urgent = false;
        let commit = InFlightCommit {
            number: self.commits,
            acknowledged: std::mem::take(&mut self.uncommitted),
            counts: std::mem::take(&mut self.counts),
            acks: std::mem::take(&mut self.acks),
            delivered: self.delivered,
        };
        effects.push(Effect::Commit {
            number: commit.number,
            acknowledged: commit.acknowledged.clone(),
            counts: commit.counts.clone(),
            released: self.released.clone(),
        });
        self.in_flight = Some(commit);
    }

    /// Returns when the next commit is due, or `None` if there is nothing to commit or a commit is in flight.
    pub(super) fn wake_at(&self, at_once: bool) -> Option<u64> {
        if self.in_flight.is_some() {
            return None;
        }
        let is_urgent =
            self.is_urgent || !self.acks.is_empty() || self.unconfirmed() >= UNCOMMITTED_DELIVERIES_COMMIT_AT;
        if is_urgent || (at_once && self.has_changed()) {
            Some(self.not_before_ms)
        } else if !self.has_changed() {
            None
        } else {
            let tick_ms = (self.uncommitted_since_ms / COMMIT_INTERVAL_MS + 1) * COMMIT_INTERVAL_MS;
            Some(self.not_before_ms.max(tick_ms))
        }
    }

    /// Handles a successful commit, and returns the IDs that it acknowledged.
    pub(super) fn committed<M>(&mut self, number: u64, effects: &mut Vec<Effect<M>>) -> IntervalSet {
        let Some(commit) = self.in_flight.take_if(|commit| commit.number == number) else {
            return IntervalSet::new();
        };
        self.delivered_confirmed = commit.delivered;
        self.not_before_ms = 0;
        self.released = IntervalSet::new();
        effects.extend(commit.acks.into_iter().map(response));
        commit.acknowledged
    }

    /// Handles a failed commit. Its changes become part of the next commit.
    pub(super) fn failed(&mut self, number: u64, now_ms: u64, retry_ms: u64) {
        if let Some(mut commit) = self.in_flight.take_if(|commit| commit.number == number) {
            for range in commit.acknowledged.iter() {
                self.uncommitted.insert(range);
            }
            for (id, counts) in commit.counts {
                if !self.acknowledged.contains(id.0) {
                    self.counts.entry(id).or_insert(counts);
                }
            }
            commit.acks.append(&mut self.acks);
            self.acks = commit.acks;
            self.uncommitted_since_ms = now_ms;
            self.not_before_ms = now_ms + retry_ms;
        }
    }

    pub(super) fn is_committing(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(super) fn is_in_flight(&self, number: u64) -> bool {
        self.in_flight.as_ref().is_some_and(|commit| commit.number == number)
    }

    /// Returns whether all changes are committed and all Ack requests are answered.
    pub(super) fn is_settled(&self) -> bool {
        self.in_flight.is_none() && !self.has_changed() && self.acks.is_empty()
    }

    pub(super) fn time_out_acks<M>(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        let in_flight = self.in_flight.as_mut().map(|commit| &mut commit.acks);
        for acks in std::iter::once(&mut self.acks).chain(in_flight) {
            acks.retain(|ack| {
                let in_time = now_ms < ack.deadline_ms;
                if !in_time {
                    effects.push(Effect::AckRejected { ack: ack.number, reason: AckRejection::Uncommitted });
                }
                in_time
            });
        }
    }

    pub(super) fn next_ack_deadline(&self) -> Option<u64> {
        let in_flight = self.in_flight.iter().flat_map(|commit| &commit.acks);
        self.acks.iter().chain(in_flight).map(|ack| ack.deadline_ms).min()
    }

    /// Removes and returns all waiting Ack requests, oldest first.
    pub(super) fn take_acks(&mut self) -> Vec<WaitingAck> {
        let mut acks = self.in_flight.take().map(|commit| commit.acks).unwrap_or_default();
        acks.append(&mut self.acks);
        acks
    }

    fn unconfirmed(&self) -> u64 {
        self.delivered - self.delivered_confirmed
    }
}

fn overlaps(set: &IntervalSet, ids: &[MessageId]) -> bool {
    !set.is_empty() && ids.iter().any(|id| set.contains(id.0))
}

fn response<M>(ack: WaitingAck) -> Effect<M> {
    match ack.expired {
        None => Effect::Acked { ack: ack.number },
        Some(expired) => Effect::AckRejected { ack: ack.number, reason: AckRejection::Expired(expired) },
    }
}
