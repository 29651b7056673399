//! The state machine that delivers the messages of one subscription to its clients.
//!
//! A pop server drives a [`Dispatcher`] by passing each [`Event`] to [`Dispatcher::step`] and carrying out
//! the resulting [`Effect`]s. Time is a monotonic number of milliseconds with any origin.
//! [`Dispatcher::wake_at`] returns when the next [`Event::Time`] is due.
//!
//! # Invariant I5
//!
//! A message ID is acknowledged only in these cases:
//!
//! - A client presents its delivery token, or an anonymous client makes its next Pop.
//! - The message has been pushed to the dead-letter topic.
//! - The message has expired, and a client has acknowledged the expired range.
//!
//! An unacknowledged message is redelivered at its client's next Pop, after a nack, at its ack deadline, or
//! when its Consume stream ends. A new dispatcher starts from the committed acknowledgements only. Ack mode
//! IMMEDIATE is at most once: it commits the acknowledgement before the delivery.
//!
//! # Modules
//!
//! - [`effect`]: events and effects.
//! - [`token`]: the signed tokens of deliveries and expired ranges.
//! - [`policy`]: the subscription options that affect delivery.
//! - [`locality`]: decides when the dispatcher should move to another datacenter.
//! - `serving`: answers waiting Pops. `settling`: handles acks, nacks, releases and deadline extensions.
//! - `ack_tracker`: acknowledged IDs and their commits.
//! - `outstanding`: unacknowledged messages, with `history` for their attempts, and `keys` and `ready` for
//!   their order.
//! - `expired_ranges`: IDs that can no longer be delivered.
//! - `prefetch`: messages in memory. `reading`: reads from stores.
//! - `reserving`: acknowledges messages in advance for ack mode IMMEDIATE.

pub mod effect;
pub mod locality;
pub mod policy;
pub mod token;

mod ack_tracker;
mod expired_ranges;
mod history;
mod keys;
mod outstanding;
mod prefetch;
mod reading;
mod ready;
mod reserving;
mod serving;
mod settling;
#[cfg(test)]
#[allow(clippy::single_range_in_vec_init, reason = "one range is meant")]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use trunkline_types::limits::WAITING_POPS_MAX;
use trunkline_types::{FencingToken, Generation, IntervalSet};

pub use effect::{
    AckRejection, DeliveredMessage, Effect, Event, ExhaustedMessage, ExpiredTokens, Pop, PopRejection,
    StoreRead,
};
pub use keys::{Key, KeyShard};
pub use locality::Locality;
pub use outstanding::Client;
pub use policy::Policy;
pub use prefetch::Payload;
pub use token::{DeliveryToken, ExpiredRangeToken, InvalidToken, Token, TokenKey, subscription_check};

use crate::position::{AckMode, AttemptCounts};
use ack_tracker::AckTracker;
use expired_ranges::ExpiredRanges;
use outstanding::Outstanding;
use prefetch::PrefetchBuffer;
use reading::Reading;
use reserving::Reserving;
use serving::WaitingPop;

/// The committed state of a subscription that a pop server has acquired. A [`Dispatcher`] starts from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The [`subscription_check`] of the subscription.
    pub check: u32,
    /// The secret that signs the subscription's tokens.
    pub token_key: TokenKey,
    /// Distinguishes subscriptions that were created under the same name.
    pub instance: u64,
    /// The number of seeks so far.
    pub generation: Generation,
    /// The fencing token that this dispatcher acquired.
    pub fencing_token: FencingToken,
    /// The first message ID of this generation.
    pub start_id: u64,
    /// The IDs whose acknowledgement is committed.
    pub acknowledged: IntervalSet,
    /// The committed counts of failed attempts, by message ID.
    pub counts: BTreeMap<u64, AttemptCounts>,
    /// The subscription's delivery options.
    pub policy: Policy,
}

/// Decides which client of a subscription receives which message, and when acknowledgements are committed.
/// `M` is the message type. See the [module documentation](self).
#[derive(Debug)]
pub struct Dispatcher<M> {
    check: u32,
    token_key: TokenKey,
    instance: u64,
    generation: Generation,
    fencing_token: FencingToken,
    policy: Policy,
    acks: AckTracker,
    outstanding: Outstanding,
    /// Failed attempts under earlier dispatchers, by message ID.
    counts: BTreeMap<u64, AttemptCounts>,
    buffer: PrefetchBuffer<M>,
    reading: Reading,
    reserving: Reserving,
    /// Pops that have no response yet, oldest first.
    waiting: VecDeque<WaitingPop>,
    expired_ranges: ExpiredRanges,
    /// Messages for the dead-letter topic, each with the number of the commit that must succeed first.
    dead_letters: Vec<(u64, ExhaustedMessage<M>)>,
    /// The first ID that retention has not removed, as far as the stores have reported.
    earliest: u64,
    /// Whether the subscription should move to another server. It moves once no client holds a message,
    /// because the next dispatcher would deliver those messages again.
    should_move: bool,
    /// Whether the dispatcher has stopped delivering, and ends after its last commit.
    releasing: bool,
    ended: bool,
}

impl<M: Payload> Dispatcher<M> {
    /// Creates a dispatcher that has no deliveries outstanding.
    pub fn new(ownership: Ownership) -> Self {
        let start_id = ownership.start_id.max(1);
        let acks = AckTracker::new(ownership.fencing_token, start_id, ownership.acknowledged);
        let buffer = PrefetchBuffer::new(acks.lowest());
        Self {
            check: ownership.check,
            token_key: ownership.token_key,
            instance: ownership.instance,
            generation: ownership.generation,
            fencing_token: ownership.fencing_token,
            policy: ownership.policy,
            acks,
            outstanding: Outstanding::default(),
            counts: ownership.counts,
            buffer,
            reading: Reading::default(),
            reserving: Reserving::default(),
            waiting: VecDeque::new(),
            expired_ranges: ExpiredRanges::default(),
            dead_letters: Vec::new(),
            earliest: 0,
            should_move: false,
            releasing: false,
            ended: false,
        }
    }

    /// Handles one event at time `now_ms`, and appends the resulting effects to `effects`.
    pub fn step(&mut self, now_ms: u64, event: Event<M>, effects: &mut Vec<Effect<M>>) {
        let expired = self.outstanding.expire(now_ms, &self.policy);
        self.acks.record_counts(expired, now_ms);
        self.expired_ranges.expire(now_ms);
        match event {
            Event::Pop(pop) => self.pop(now_ms, pop, effects),
            Event::Ack { ack, tokens, deadline_ms } => self.ack(now_ms, ack, &tokens, deadline_ms, effects),
            Event::Nack { ack, tokens } => self.nack(now_ms, ack, &tokens, effects),
            Event::ReleaseDeliveries { ack, tokens } => self.release_deliveries(ack, &tokens, effects),
            Event::Extend { ack, tokens } => self.extend(ack, &tokens, effects),
            Event::Disconnected { client } => self.on_disconnect(&client, now_ms),
            Event::Stopped { client } => self.on_stop(&client, now_ms),
            Event::Cancelled { pops } => self.waiting.retain(|waiting| !pops.contains(&waiting.pop.number)),
            Event::Undelivered { deliveries, expired } => self.undo_deliveries(&deliveries, &expired),
            Event::DeadLettered { id } => self.on_dead_lettered(id, now_ms),
            Event::DeadLetterFailed { id, retry_ms } => {
                self.outstanding.dead_lettering_failed(id, now_ms + retry_ms)
            }
            Event::Read { number, first_id, messages, has_more: more, earliest } => {
                self.expire_below(earliest);
                self.read(now_ms, number, (first_id..).zip(messages), more);
            }
            Event::Trimmed { earliest } => self.expire_below(earliest),
            Event::Lost { number, id } => self.lost(now_ms, number, id),
            Event::ReadFailed { number, retry_ms, corrupt_id: damaged } => {
                self.read_failed(now_ms, number, retry_ms, damaged);
            }
            Event::Committed { number } => {
                let committed = self.acks.committed(number, effects);
                self.on_reservation_committed(&committed);
                let dead = self.dead_letters.extract_if(.., |(commit, _)| *commit <= number);
                effects.extend(dead.map(|(_, dead)| Effect::DeadLetter(dead)));
            }
            Event::CommitFailed { number, retry_ms } => {
                self.acks.failed(number, now_ms, retry_ms);
                if !self.dead_letters.is_empty() {
                    self.acks.request_commit();
                }
                if self.releasing {
                    self.end(effects);
                }
            }
            Event::CommitRejected { number } if self.acks.is_in_flight(number) => self.end(effects),
            Event::Release => self.releasing = true,
            Event::CommitRejected { .. } | Event::Time => {}
        }
        self.advance(now_ms, effects);
    }

    /// Applies changed subscription options. Returns `false` and changes nothing if the ack mode differs. In
    /// that case the caller must release this dispatcher and start a new one.
    pub fn configure(&mut self, policy: Policy) -> bool {
        let same_mode = policy.ack_mode == self.policy.ack_mode;
        if same_mode {
            self.policy = policy;
        }
        same_mode
    }

    /// Returns the time at which the dispatcher needs an [`Event::Time`], or `None` if it has no timer
    /// running.
    pub fn wake_at(&self) -> Option<u64> {
        [
            self.outstanding.next_due(),
            self.expired_ranges.next_due(),
            self.acks.wake_at(self.releasing),
            self.acks.next_ack_deadline(),
            self.reading.wake_at(),
            self.waiting_until(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the subscription's position: the highest ID up to which all IDs are acknowledged. This
    /// includes acknowledgements that are not committed yet.
    pub fn position(&self) -> u64 {
        self.acks.lowest() - 1
    }

    /// Returns the IDs of the messages whose [`Effect::DeadLetter`] is waiting for a commit.
    pub fn pending_dead_letters(&self) -> impl Iterator<Item = u64> {
        self.dead_letters.iter().map(|(_, dead)| dead.id)
    }

    /// Returns the number of messages that clients hold and have not acknowledged.
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// Returns this dispatcher's fencing token.
    pub fn fencing_token(&self) -> FencingToken {
        self.fencing_token
    }

    /// Returns whether the dispatcher can be released without losing an acknowledgement or redelivering a
    /// message early.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty()
            && self.outstanding.is_empty()
            && !self.outstanding.has_delayed()
            && !self.expired_ranges.are_outstanding()
            && self.acks.is_settled()
    }

    /// Returns whether any Pop is waiting for its response.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns whether a message is waiting for a retry delay, for its key or for the client of another key
    /// shard. Such a message holds the delivery window open. A full window causes no reads, so the driver
    /// must send [`Event::Trimmed`] regularly while clients pop.
    pub fn has_pending(&self) -> bool {
        self.outstanding.pending_len() > 0
    }

    /// Returns whether messages have been prefetched and not delivered yet.
    pub fn has_prefetched(&self) -> bool {
        self.buffer.ahead() > self.buffer.next()
    }

    /// Returns the approximate memory in bytes that cached messages use.
    pub fn cached_bytes(&self) -> u64 {
        self.buffer.bytes()
    }

    /// Evicts cached messages to free memory. Prefetched messages are kept while a Pop is waiting. Evicted
    /// messages are read again on demand.
    pub fn evict(&mut self) {
        if self.waiting.is_empty() {
            self.buffer.clear();
            self.reading.stop();
        } else {
            self.buffer.evict_delivered();
        }
    }

    /// Runs after every event: answers Pops, and starts the reads and commits that are due.
    fn advance(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        if self.ended {
            return;
        }
        self.releasing |= self.should_move && self.outstanding.is_empty() && !self.outstanding.has_delayed();
        // Skip IDs that were acknowledged with the tokens of an earlier dispatcher.
        self.buffer.advance(self.acks.first_missing(self.buffer.next()));
        let missing = self.serve(now_ms, effects);
        self.reserve(now_ms);
        self.time_out(now_ms, effects);
        self.read_if_needed(now_ms, missing, effects);
        self.acks.time_out_acks(now_ms, effects);
        self.acks.commit_if_due(now_ms, self.releasing, effects);
        if self.releasing && self.acks.is_settled() {
            self.end(effects);
        }
    }

    fn pop(&mut self, now_ms: u64, mut pop: Pop, effects: &mut Vec<Effect<M>>) {
        if self.ended {
            effects.push(Effect::PopRejected { pop: pop.number, reason: PopRejection::NotDispatcher });
            return;
        }
        self.accept(&pop.acked_tokens, now_ms);
        // Only in ON_NEXT_POP does a Pop settle the deliveries of the previous one.
        let settles_previous = self.policy.ack_mode == AckMode::OnNextPop;
        match &pop.client {
            Client::Anonymous if settles_previous => self.acknowledge_all_of(&Client::Anonymous, now_ms),
            Client::Anonymous => pop.client = Client::TokensOnly,
            Client::Named(_) if settles_previous => {
                let counts = self.outstanding.fail_unacknowledged(&pop.client, &self.policy);
                self.acks.record_counts(counts, now_ms);
                self.expired_ranges.requeue_all(&pop.client);
                self.replace(&pop.client, effects);
            }
            Client::Named(_) => self.replace(&pop.client, effects),
            Client::Stream(_) => {
                self.replace(&pop.client, effects);
                self.outstanding.undo_round(&pop.client, pop.round);
            }
            Client::TokensOnly => {}
        }
        self.should_move = pop.requests_handover;
        if self.waiting.len() >= WAITING_POPS_MAX {
            effects.push(Effect::PopRejected { pop: pop.number, reason: PopRejection::TooManyWaiting });
            return;
        }
        let keeps_deliveries = settles_previous && matches!(pop.client, Client::Named(_));
        let has_redeliveries = keeps_deliveries && self.outstanding.next_held_by(&pop.client, 0).is_some();
        self.waiting.push_back(WaitingPop::new(now_ms, self.reading.started(), pop, has_redeliveries));
    }

    /// Returns the lowest ID that is neither acknowledged nor expired.
    fn lowest(&self) -> u64 {
        let mut id = self.acks.lowest();
        loop {
            let next = self.acks.first_missing(self.expired_ranges.first_unexpired(id));
            if next == id {
                return id;
            }
            id = next;
        }
    }

    /// Ends the dispatcher, and redirects all waiting Pops and acks to its successor.
    fn end(&mut self, effects: &mut Vec<Effect<M>>) {
        self.ended = true;
        for waiting in self.waiting.drain(..) {
            effects
                .push(Effect::PopRejected { pop: waiting.pop.number, reason: PopRejection::NotDispatcher });
        }
        for ack in self.acks.take_acks() {
            effects.push(Effect::AckRejected { ack: ack.number, reason: AckRejection::NotDispatcher });
        }
        effects.push(Effect::Ended);
    }
}
