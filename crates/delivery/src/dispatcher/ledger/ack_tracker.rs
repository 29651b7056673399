//! Tracks acknowledged IDs, and batches them into commits to the position group.
//!
//! Each commit carries the changes since the previous one. Several commits can be in flight, so that neither an Ack
//! nor a full commit window waits for two round trips. The position group may apply them in any order, or only some
//! of them. These rules make that safe:
//!
//! - Commits that are in flight together give the same result in any order. Acknowledgements only add IDs. A message's
//!   attempt counts replace the stored ones, so a commit waits while other counts of the same message are in flight.
//!   Reservations are withdrawn only while no commit is in flight.
//! - A commit repeats the acknowledgements of the unconfirmed commits before it. The position group therefore always
//!   has a set of IDs that the dispatcher once had, so the dispatcher's limit on unacknowledged messages also bounds
//!   the group's ranges and attempt counts.
//! - A commit is *confirmed* when it and all earlier commits have succeeded. Only then are its Acks answered.
//! - After a failure, no commit starts until all results have arrived. The next commit then repeats the changes of all
//!   unconfirmed commits.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use trunkline_position::{AckSummary, AttemptCounts};
use trunkline_types::limits::{ACKNOWLEDGED_RANGES_MAX, DELIVERY_COUNTS_MAX};
use trunkline_types::{FencingToken, IntervalSet, MessageId};

use crate::dispatcher::effect::{AckRejection, Effect};
use crate::limits::{UNCOMMITTED_DELIVERIES_MAX, UNCOMMITTED_DELIVERIES_MIN};
use crate::token::Delivery;

/// The interval at which a pop server commits the acknowledgements of all its subscriptions together. An
/// acknowledgement is committed sooner if a client is waiting for the commit.
const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of ack requests of one subscription that wait for their acknowledgements to be committed.
const WAITING_ACKS_MAX: usize = 1_000;
const COMMIT_INTERVAL_MS: u64 = 200;
const _: () = assert!(COMMIT_INTERVAL.as_millis() == COMMIT_INTERVAL_MS as u128);
/// The commit interval of a slow subscription on a busy server. A multiple of the normal one, so that both share calls.
const BUSY_COMMIT_INTERVAL_MS: u64 = 5 * COMMIT_INTERVAL_MS;
/// The minimum time between the starts of two commits that are in flight together. Every commit costs an fsync on
/// each voter, so changes that arrive within this time share one.
const COMMIT_SPACING_MS: u64 = 50;
/// The maximum number of unconfirmed commits. With [`COMMIT_SPACING_MS`], this covers a round trip of 400 ms.
const COMMITS_IN_FLIGHT_MAX: usize = 8;

/// A request that waits until its acknowledgements, delays or leases are committed.
#[derive(Debug)]
pub(crate) struct WaitingAck {
    pub(crate) number: u64,
    pub(crate) deadline_ms: u64,
    /// The error for the tokens that have failed. The others still take effect.
    pub(crate) rejection: Option<AckRejection>,
}

/// The maximum number of entries in `AckTracker::acked_by`, and of ranges in `AckTracker::acked_here`.
const ACKED_BY_MAX: usize = 20_000;

/// The consecutive delivery attempts of a message that went to one client.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ClientAttempts {
    pub(super) dispatcher: FencingToken,
    pub(super) attempts: RangeInclusive<u32>,
}

/// The result of a commit, as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitState {
    Waiting,
    Succeeded,
    Failed,
}

/// A commit that has started and is not confirmed.
#[derive(Debug)]
struct InFlightCommit {
    number: u64,
    state: CommitState,
    started_ms: u64,
    /// Whether it has started before it was due, and so may not have been sent yet.
    lingers: bool,
    /// The IDs that no earlier commit contains.
    acknowledged: IntervalSet,
    counts: BTreeMap<MessageId, AttemptCounts>,
    acks: Vec<WaitingAck>,
    /// The delivery count when the commit was proposed. Its success confirms that the fencing token was valid
    /// for these deliveries.
    delivered: u64,
}

/// The acknowledged IDs of a subscription, and the changes that are not committed yet.
#[derive(Debug)]
pub(crate) struct AckTracker {
    /// All attempts of this dispatcher. This is the default for IDs that are not in `acked_by`.
    all_attempts: ClientAttempts,
    start_id: MessageId,
    /// All acknowledged IDs, whether committed or not.
    acknowledged: IntervalSet,
    /// The number of IDs in `acknowledged`.
    acknowledged_count: u64,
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
    /// The unconfirmed commits, oldest first.
    in_flight: VecDeque<InFlightCommit>,
    /// The number of commits started so far.
    commits: u64,
    /// The number of the last confirmed commit.
    last_confirmed_commit: u64,
    /// This dispatcher may have been replaced, unless the commit with this number is confirmed.
    doubt_until_commit: u64,
    /// No commit starts while the commit with this number, or an earlier one, is in flight.
    barrier: u64,
    /// The earliest time for the next commit, after a failure.
    not_before_ms: u64,
    window: CommitWindow,
    /// Whether to commit without waiting for the commit interval, because a client is waiting or a newer
    /// dispatcher may exist.
    is_urgent: bool,
    is_server_busy: bool,
    may_start_early: bool,
}

impl AckTracker {
    pub(super) fn new(dispatcher: FencingToken, start_id: MessageId, acknowledged: IntervalSet) -> Self {
        Self {
            all_attempts: ClientAttempts { dispatcher, attempts: 1..=u32::MAX },
            start_id,
            acknowledged_count: acknowledged.len(),
            acknowledged,
            uncommitted: IntervalSet::new(),
            uncommitted_since_ms: 0,
            counts: BTreeMap::new(),
            released: IntervalSet::new(),
            acked_here: IntervalSet::new(),
            acked_by: BTreeMap::new(),
            acks: Vec::new(),
            in_flight: VecDeque::new(),
            commits: 0,
            last_confirmed_commit: 0,
            doubt_until_commit: 0,
            barrier: 0,
            not_before_ms: 0,
            window: CommitWindow::new(),
            is_urgent: false,
            is_server_busy: false,
            may_start_early: false,
        }
    }

    /// Returns the lowest ID that is not acknowledged.
    pub(crate) fn lowest(&self) -> MessageId {
        self.first_missing(self.start_id)
    }

    pub(crate) fn first_missing(&self, from: MessageId) -> MessageId {
        MessageId(self.acknowledged.first_missing(from.0))
    }

    pub(crate) fn missing(&self, range: Range<MessageId>) -> impl Iterator<Item = Range<MessageId>> + '_ {
        self.acknowledged.gaps(MessageId::raw_range(&range)).map(MessageId::range)
    }

    /// Returns the ID that would be the lowest unacknowledged one if all acknowledged IDs were consecutive.
    pub(super) fn compacted_end(&self) -> MessageId {
        self.start_id + self.acknowledged_count
    }

    pub(crate) fn summary(&self) -> AckSummary {
        AckSummary::new(self.start_id, &self.acknowledged)
    }

    pub(crate) fn is_acknowledged(&self, id: MessageId) -> bool {
        id < self.start_id || self.acknowledged.contains(id.0)
    }

    /// Returns whether this dispatcher remembers that a client has acknowledged the message, or that it was dead-lettered.
    pub(crate) fn was_finished_here(&self, id: MessageId) -> bool {
        self.acked_here.contains(id.0)
    }

    pub(super) fn acknowledge(&mut self, range: Range<MessageId>, now_ms: u64) {
        let mut rest = MessageId::raw_range(&range);
        loop {
            let Some(new) = self.acknowledged.gaps(rest.clone()).next() else { return };
            rest.start = new.end;
            self.start_timer(now_ms);
            self.counts.extract_if(MessageId::range(new.clone()), |_, _| true).for_each(drop);
            self.acknowledged_count += self.acknowledged.insert(new.clone());
            self.uncommitted.insert(new);
        }
    }

    /// Acknowledges `id` and records its client. A repeated ack then succeeds only with a token from the
    /// attempts in `by`.
    pub(super) fn acknowledge_by(&mut self, id: MessageId, by: ClientAttempts, now_ms: u64) {
        if self.acknowledged.insert(id.0..id.0 + 1) > 0 {
            self.start_timer(now_ms);
            self.acknowledged_count += 1;
            self.counts.remove(&id);
            self.uncommitted.insert(id.0..id.0 + 1);
        }
        self.add_acked_here(id..id + 1);
        if by != self.all_attempts {
            self.acked_by.insert(id, by);
            if self.acked_by.len() > ACKED_BY_MAX
                && let Some((oldest, _)) = self.acked_by.pop_first()
            {
                self.acked_here.remove(0..oldest.0 + 1);
            }
        }
    }

    /// Like [`Self::acknowledge_by`], for messages that this dispatcher has delivered only once.
    pub(super) fn acknowledge_first_attempts(&mut self, ids: Range<MessageId>, now_ms: u64) {
        self.acknowledge(ids.clone(), now_ms);
        self.add_acked_here(ids);
    }

    fn add_acked_here(&mut self, ids: Range<MessageId>) {
        self.acked_here.insert(MessageId::raw_range(&ids));
        // Skipped and expired IDs leave gaps that never close.
        if self.acked_here.range_count() > ACKED_BY_MAX {
            let oldest = self.acked_here.iter().next().unwrap_or_default();
            self.acked_here.remove(oldest);
        }
    }

    /// Returns whether the message was acknowledged by the client that received `delivery`. For acknowledgements
    /// of earlier dispatchers this is unknown, and the result is `true` (docs/internals/delivery.md).
    pub(crate) fn was_acknowledged_by(&self, delivery: Delivery) -> bool {
        if !self.acked_here.contains(delivery.id.0) {
            return true;
        }
        let by = self.acked_by.get(&delivery.id).unwrap_or(&self.all_attempts);
        by.dispatcher == delivery.fencing_token && by.attempts.contains(&delivery.attempt)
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
            let has_other =
                |commit: &&InFlightCommit| commit.counts.get(&id).is_some_and(|sent| *sent != counts);
            if let Some(commit) = self.in_flight.iter().rfind(has_other) {
                self.barrier = self.barrier.max(commit.number);
            }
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

    /// Returns whether a commit must succeed before the next delivery.
    pub(crate) fn is_window_full(&self) -> bool {
        self.window.is_full()
    }

    pub(crate) fn record_delivery(&mut self) {
        self.window.record_delivery();
    }

    /// See [`CommitWindow::expire`].
    pub(super) fn expire_window(&mut self, now_ms: u64) {
        self.window.expire(now_ms);
    }

    /// See [`Dispatcher::set_server_busy`](crate::dispatcher::Dispatcher::set_server_busy).
    pub(crate) fn set_server_busy(&mut self, is_busy: bool) {
        self.is_server_busy = is_busy;
    }

    /// Sets whether a background commit starts before it is due, and lingers until then.
    pub(crate) fn set_may_start_early(&mut self, may_start_early: bool) {
        self.may_start_early = may_start_early;
    }

    /// Requests a commit without waiting for the commit interval.
    pub(crate) fn request_commit(&mut self) {
        self.is_urgent = true;
    }

    /// Requests a commit, and returns the number of the commit that will contain all changes so far.
    pub(crate) fn request_commit_number(&mut self) -> u64 {
        self.request_commit();
        self.next_commit()
    }

    /// Returns the number of the commit that starts next.
    pub(super) fn next_commit(&self) -> u64 {
        self.commits + 1
    }

    /// Returns whether commit `number` is confirmed. If it has failed, requests another one, whose confirmation counts too.
    pub(crate) fn confirm_or_retry(&mut self, number: u64) -> bool {
        let is_confirmed = number <= self.last_confirmed_commit;
        if !is_confirmed && self.in_flight.back().is_none_or(|newest| newest.number < number) {
            self.request_commit();
        }
        is_confirmed
    }

    /// Records that another dispatcher may have taken over. Only a commit that starts from now on can rule that out.
    pub(crate) fn doubt_ownership(&mut self) {
        self.doubt_until_commit = self.commits + 1;
    }

    /// See [`Self::doubt_ownership`].
    pub(crate) fn is_ownership_in_doubt(&self) -> bool {
        self.last_confirmed_commit < self.doubt_until_commit
    }

    /// Responds to a request as soon as the acknowledgements and attempt counts of `ids` are committed, which may be at
    /// once.
    pub(crate) fn respond_when_committed<M>(
        &mut self,
        ack: WaitingAck,
        ids: &[MessageId],
        effects: &mut Vec<Effect<M>>,
    ) {
        let waiting = self.acks.len() + self.in_flight.iter().map(|commit| commit.acks.len()).sum::<usize>();
        if waiting >= WAITING_ACKS_MAX {
            effects.push(Effect::AckRejected { ack: ack.number, reason: AckRejection::TooManyWaiting });
        } else if overlaps(&self.uncommitted, &self.counts, ids) {
            self.acks.push(ack);
        } else if let Some(commit) =
            self.in_flight.iter_mut().rfind(|commit| overlaps(&commit.acknowledged, &commit.counts, ids))
        {
            commit.acks.push(ack);
        } else {
            effects.push(response(ack));
        }
    }

    /// Starts the next commit if it is due. With `at_once`, it does not wait for the commit interval.
    pub(super) fn commit_if_due<M>(&mut self, now_ms: u64, at_once: bool, effects: &mut Vec<Effect<M>>) {
        let Some(due_ms) = self.wake_at(at_once) else { return };
        // Attempt counts do not linger, because they could hold back the next commit.
        let may_linger = self.may_start_early
            && self.in_flight.is_empty()
            && self.counts.is_empty()
            && self.not_before_ms <= now_ms;
        let lingers = due_ms > now_ms;
        if lingers && !may_linger {
            return;
        }
        self.commits += 1;
        let is_requested = std::mem::take(&mut self.is_urgent) || !self.acks.is_empty();
        let is_urgent = is_requested || at_once || self.window.is_half_full() || self.is_committing();
        // The position group rejects a commit with more counts, and would keep only those of the lowest IDs.
        while self.counts.len() > DELIVERY_COUNTS_MAX {
            self.counts.pop_last();
        }
        let commit = InFlightCommit {
            number: self.commits,
            state: CommitState::Waiting,
            started_ms: now_ms,
            lingers,
            acknowledged: std::mem::take(&mut self.uncommitted),
            counts: std::mem::take(&mut self.counts),
            acks: std::mem::take(&mut self.acks),
            delivered: self.window.delivered(),
        };
        effects.push(Effect::Commit {
            number: commit.number,
            acknowledged: self.with_unconfirmed(commit.acknowledged.clone()),
            counts: commit.counts.clone(),
            // A dispatcher that withdraws reservations ends if a commit fails, so it never repeats them.
            released: std::mem::take(&mut self.released),
            is_urgent,
            linger_until_ms: lingers.then_some(due_ms),
        });
        self.in_flight.push_back(commit);
    }

    /// Adds the acknowledgements of the commits in flight to `ids`.
    fn with_unconfirmed(&self, mut ids: IntervalSet) -> IntervalSet {
        for range in self.in_flight.iter().flat_map(|commit| commit.acknowledged.iter()) {
            ids.insert(range);
        }
        // The changes can be more fragmented than the whole set, because they also fill its earlier gaps.
        if ids.range_count() > ACKNOWLEDGED_RANGES_MAX { self.acknowledged.clone() } else { ids }
    }

    /// Returns when the next commit is due, or `None` if there is nothing to commit or it must wait for a commit in
    /// flight. Only an urgent commit starts while another is in flight.
    pub(super) fn wake_at(&self, at_once: bool) -> Option<u64> {
        let is_requested = self.is_urgent || !self.acks.is_empty();
        if let Some((oldest, newest)) = self.in_flight.front().zip(self.in_flight.back()) {
            let may_start = oldest.number > self.barrier && self.in_flight.len() < COMMITS_IN_FLIGHT_MAX;
            let frees_window = self.window.is_half_full() && self.window.delivered() > newest.delivered;
            let ends_linger =
                newest.lingers && (at_once || !newest.acks.is_empty() || !self.counts.is_empty());
            return (may_start && (is_requested || frees_window || ends_linger))
                .then_some(newest.started_ms + COMMIT_SPACING_MS);
        }
        let is_urgent = is_requested || self.window.is_half_full();
        if is_urgent || (at_once && self.has_changed()) {
            Some(self.not_before_ms)
        } else if !self.has_changed() {
            None
        } else {
            // Attempt counts do not wait longer, because they carry the retry delays.
            let may_wait = self.is_server_busy && self.counts.is_empty() && self.window.is_almost_empty();
            let interval_ms = if may_wait { BUSY_COMMIT_INTERVAL_MS } else { COMMIT_INTERVAL_MS };
            let tick_ms = (self.uncommitted_since_ms / interval_ms + 1) * interval_ms;
            Some(self.not_before_ms.max(tick_ms))
        }
    }

    /// Handles a successful commit, and returns the IDs whose acknowledgement is now confirmed.
    pub(crate) fn committed<M>(
        &mut self,
        number: u64,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> IntervalSet {
        self.set_state(number, CommitState::Succeeded);
        let (mut acknowledged, mut delivered) = (Vec::new(), None);
        while let Some(commit) = self.in_flight.pop_front_if(|commit| commit.state == CommitState::Succeeded)
        {
            (self.last_confirmed_commit, delivered) = (commit.number, Some(commit.delivered));
            effects.extend(commit.acks.into_iter().map(response));
            acknowledged.extend(commit.acknowledged.iter());
        }
        if let Some(delivered) = delivered {
            self.window.confirm(delivered, now_ms);
        }
        self.requeue_after_failure(now_ms);
        if self.in_flight.is_empty() {
            // Most subscriptions commit rarely.
            self.in_flight.shrink_to_fit();
        }
        acknowledged.into_iter().collect()
    }

    /// Handles a failed commit. Its changes become part of the next commit.
    pub(crate) fn failed(&mut self, number: u64, now_ms: u64, retry_ms: u64) {
        if self.is_in_flight(number) {
            self.set_state(number, CommitState::Failed);
            (self.barrier, self.not_before_ms) = (self.commits, now_ms + retry_ms);
            self.requeue_after_failure(now_ms);
        }
    }

    fn set_state(&mut self, number: u64, state: CommitState) {
        if let Some(commit) = self.in_flight.iter_mut().find(|commit| commit.number == number) {
            commit.state = state;
        }
    }

    /// Moves the changes of the unconfirmed commits to the next commit, if all their results have arrived. The oldest
    /// has then failed, because it would otherwise be confirmed.
    fn requeue_after_failure(&mut self, now_ms: u64) {
        if self.in_flight.iter().any(|commit| commit.state == CommitState::Waiting) {
            return;
        }
        while let Some(mut commit) = self.in_flight.pop_back() {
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
        }
    }

    /// Returns the IDs that a later commit may name, and those for which a repeated ack depends on its attempt.
    pub(super) fn referenced(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        let in_flight = self.in_flight.iter().flat_map(|commit| commit.acknowledged.iter());
        let contested = self.acked_by.keys().map(|id| id.0..id.0 + 1);
        self.uncommitted.iter().chain(in_flight).chain(self.released.iter()).chain(contested)
    }

    /// Returns the number of the last confirmed commit. All changes up to that commit are committed.
    pub(crate) fn last_confirmed_commit(&self) -> u64 {
        self.last_confirmed_commit
    }

    pub(super) fn is_committing(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(crate) fn is_in_flight(&self, number: u64) -> bool {
        self.in_flight.iter().any(|commit| commit.number == number)
    }

    /// Returns whether all changes are committed and all Ack requests are answered.
    pub(crate) fn is_settled(&self) -> bool {
        self.in_flight.is_empty() && !self.has_changed() && self.acks.is_empty()
    }

    pub(crate) fn time_out_acks<M>(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        let in_flight = self.in_flight.iter_mut().map(|commit| &mut commit.acks);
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

    /// Redirects all waiting Ack requests to the next dispatcher, oldest first.
    pub(crate) fn redirect_acks<M>(&mut self, effects: &mut Vec<Effect<M>>) {
        for ack in self.in_flight.drain(..).flat_map(|commit| commit.acks).chain(self.acks.drain(..)) {
            effects.push(Effect::AckRejected { ack: ack.number, reason: AckRejection::NotDispatcher });
        }
    }
}

fn overlaps(set: &IntervalSet, counts: &BTreeMap<MessageId, AttemptCounts>, ids: &[MessageId]) -> bool {
    !(set.is_empty() && counts.is_empty())
        && ids.iter().any(|id| set.contains(id.0) || counts.contains_key(id))
}

fn response<M>(ack: WaitingAck) -> Effect<M> {
    Effect::ack_response(ack.number, ack.rejection)
}

// Limits the deliveries that no commit has confirmed yet.
//
// A successful commit confirms that this server was still the dispatcher when it made the earlier deliveries. The
// *commit window* is the number of further deliveries that are allowed. It limits the duplicates that a replaced
// dispatcher causes, and it also limits the throughput to one window per commit round trip. The window is therefore
// only as large as the subscription's rate requires.

/// The size of the window, as a multiple of the deliveries that were unconfirmed when the last commit succeeded. A
/// window that limits the throughput grows by this factor in each round trip.
const HEADROOM_FACTOR: u64 = 4;
/// The window returns to its minimum after this long without a successful commit.
const RESET_AFTER_MS: u64 = 2_000;

/// Counts the deliveries of one dispatcher, and sizes its commit window.
#[derive(Debug)]
pub(super) struct CommitWindow {
    size: u64,
    /// The time of the last successful commit.
    confirmed_at_ms: u64,
    /// The number of deliveries so far.
    delivered: u64,
    /// The number of deliveries that a successful commit has confirmed.
    confirmed_deliveries: u64,
}

impl CommitWindow {
    pub(super) fn new() -> Self {
        Self { size: UNCOMMITTED_DELIVERIES_MIN, confirmed_at_ms: 0, delivered: 0, confirmed_deliveries: 0 }
    }

    /// Returns the number of deliveries so far.
    pub(super) fn delivered(&self) -> u64 {
        self.delivered
    }

    pub(super) fn record_delivery(&mut self) {
        self.delivered += 1;
    }

    /// Returns whether a commit must succeed before the next delivery.
    pub(super) fn is_full(&self) -> bool {
        self.unconfirmed() >= self.size
    }

    /// Returns whether a commit should start now, so that it can finish before the window is full.
    pub(super) fn is_half_full(&self) -> bool {
        self.unconfirmed() >= self.size / 2
    }

    /// Returns whether so few deliveries are unconfirmed that a later commit would not enlarge the window.
    pub(super) fn is_almost_empty(&self) -> bool {
        self.unconfirmed() < UNCOMMITTED_DELIVERIES_MIN / (2 * HEADROOM_FACTOR)
    }

    /// Records the success of a commit that started after `delivered` deliveries, and resizes the window.
    pub(super) fn confirm(&mut self, delivered: u64, now_ms: u64) {
        let needed = HEADROOM_FACTOR * self.unconfirmed();
        self.size = needed.clamp(UNCOMMITTED_DELIVERIES_MIN, UNCOMMITTED_DELIVERIES_MAX);
        (self.confirmed_deliveries, self.confirmed_at_ms) = (delivered, now_ms);
    }

    /// Shrinks the window if its size is based on an outdated rate.
    pub(super) fn expire(&mut self, now_ms: u64) {
        if now_ms >= self.confirmed_at_ms + RESET_AFTER_MS {
            self.size = UNCOMMITTED_DELIVERIES_MIN;
        }
    }

    fn unconfirmed(&self) -> u64 {
        self.delivered - self.confirmed_deliveries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_ids_do_not_accumulate_ranges() {
        let mut tracker = AckTracker::new(FencingToken(1), MessageId(1), IntervalSet::new());
        for id in (1..100_000).step_by(2).map(MessageId) {
            tracker.acknowledge_by(
                id,
                ClientAttempts { dispatcher: FencingToken(1), attempts: 1..=u32::MAX },
                0,
            );
            tracker.acknowledge(id + 1..id + 2, 0);
        }
        assert_eq!(tracker.acked_here.range_count(), ACKED_BY_MAX);
    }

    #[test]
    fn background_commit_is_not_urgent() {
        for is_requested in [false, true] {
            let mut tracker = AckTracker::new(FencingToken(1), MessageId(1), IntervalSet::new());
            tracker.acknowledge(MessageId(1)..MessageId(2), 0);
            if is_requested {
                tracker.request_commit();
            }
            let mut effects = Vec::<Effect<()>>::new();
            tracker.commit_if_due(COMMIT_INTERVAL_MS, false, &mut effects);
            let [Effect::Commit { is_urgent, .. }] = &effects[..] else { panic!("no commit has started") };
            assert_eq!(*is_urgent, is_requested);
        }
    }

    #[test]
    fn busy_server_commits_slow_subscriptions_once_a_second() {
        // Whether the server is busy, the deliveries, whether one has failed, and when the commit is due.
        for (is_busy, deliveries, has_failed, expected) in
            [(false, 2, false, 200), (true, 2, false, 1_000), (true, 2, true, 200), (true, 125, false, 200)]
        {
            let mut tracker = AckTracker::new(FencingToken(1), MessageId(1), IntervalSet::new());
            tracker.set_server_busy(is_busy);
            (0..deliveries).for_each(|_| tracker.record_delivery());
            tracker.acknowledge(MessageId(1)..MessageId(2), 10);
            let counts = AttemptCounts { deliveries: 1, nacks: 1, delay: None };
            tracker.record_counts(has_failed.then_some((MessageId(2), counts)), 10);
            assert_eq!(tracker.wake_at(false), Some(expected));
        }
    }

    #[test]
    fn commit_respects_limit_on_counts() {
        let max = DELIVERY_COUNTS_MAX as u64;
        let mut tracker = AckTracker::new(FencingToken(1), MessageId(1), IntervalSet::new());
        let failed = |id| (MessageId(id), AttemptCounts { deliveries: 1, nacks: 0, delay: None });
        tracker.record_counts((1..=max + 1).map(failed), 0);
        let mut effects = Vec::<Effect<()>>::new();
        tracker.commit_if_due(0, true, &mut effects);
        let [Effect::Commit { counts, .. }] = &effects[..] else { panic!("no commit has started") };
        assert_eq!(*counts, (1..=max).map(failed).collect());
    }
}
