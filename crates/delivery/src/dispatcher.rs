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

mod keys;
mod ledger;
mod notices;
mod outstanding;
mod reading;
mod ready;
mod reserving;
mod serving;
mod settling;
mod shelf;
mod tale;
#[cfg(test)]
#[allow(clippy::single_range_in_vec_init, reason = "one range is meant")]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use trunkline_types::limits::WAITING_POPS_MAX;
use trunkline_types::{FencingToken, Generation, IntervalSet};

pub use effect::{AckRefusal, Dead, Effect, Event, Expired, Handed, Pop, PopRefusal, Wanted};
pub use keys::{Key, Share};
pub use locality::Locality;
pub use outstanding::Client;
pub use policy::Policy;
pub use shelf::Payload;
pub use token::{DeliveryToken, InvalidToken, NoticeToken, Token, TokenKey, subscription_check};

use crate::position::{AckMode, Counts};
use ledger::Ledger;
use notices::Notices;
use outstanding::Outstanding;
use reading::Reading;
use reserving::Reserving;
use serving::Waiting;
use shelf::Shelf;

/// The committed state of a subscription that a pop server has acquired. A [`Dispatcher`] starts from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The [`subscription_check`] of the subscription.
    pub check: u32,
    /// The secret that signs the subscription's tokens.
    pub token_key: TokenKey,
    /// Distinguishes subscriptions that were created under the same name.
    pub instance: u64,
    /// The number of seeks so far.
    pub generation: Generation,
    /// The fencing token that this dispatcher acquired.
    pub token: FencingToken,
    /// The first message ID of this generation.
    pub start_id: u64,
    /// The IDs whose acknowledgement is committed.
    pub acknowledged: IntervalSet,
    /// The committed counts of failed attempts, by message ID.
    pub counts: BTreeMap<u64, Counts>,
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
    token: FencingToken,
    policy: Policy,
    ledger: Ledger,
    outstanding: Outstanding,
    /// Failed attempts under earlier dispatchers, by message ID.
    counts: BTreeMap<u64, Counts>,
    shelf: Shelf<M>,
    reading: Reading,
    reserving: Reserving,
    /// Pops that have no response yet, oldest first.
    waiting: VecDeque<Waiting>,
    notices: Notices,
    /// Messages for the dead-letter topic, each with the number of the commit that must succeed first.
    dead: Vec<(u64, Dead<M>)>,
    /// The first ID that retention has not removed, as far as the stores have reported.
    earliest: u64,
    /// Whether the subscription should move to another server. It moves once no client holds a message,
    /// because the next dispatcher would deliver those messages again.
    moves: bool,
    /// Whether the dispatcher has stopped delivering, and ends after its last commit.
    releasing: bool,
    ended: bool,
}

impl<M: Payload> Dispatcher<M> {
    /// Creates a dispatcher that has no deliveries outstanding.
    pub fn new(lease: Lease) -> Self {
        let start_id = lease.start_id.max(1);
        let ledger = Ledger::new(lease.token, start_id, lease.acknowledged);
        let shelf = Shelf::new(ledger.lowest());
        Self {
            check: lease.check,
            token_key: lease.token_key,
            instance: lease.instance,
            generation: lease.generation,
            token: lease.token,
            policy: lease.policy,
            ledger,
            outstanding: Outstanding::default(),
            counts: lease.counts,
            shelf,
            reading: Reading::default(),
            reserving: Reserving::default(),
            waiting: VecDeque::new(),
            notices: Notices::default(),
            dead: Vec::new(),
            earliest: 0,
            moves: false,
            releasing: false,
            ended: false,
        }
    }

    /// Handles one event at time `now_ms`, and appends the resulting effects to `effects`.
    pub fn step(&mut self, now_ms: u64, event: Event<M>, effects: &mut Vec<Effect<M>>) {
        let expired = self.outstanding.expire(now_ms, &self.policy);
        self.ledger.count(expired, now_ms);
        self.notices.expire(now_ms);
        match event {
            Event::Pop(pop) => self.pop(now_ms, pop, effects),
            Event::Ack { ack, tokens, deadline_ms } => self.ack(now_ms, ack, &tokens, deadline_ms, effects),
            Event::Nack { ack, tokens } => self.nack(now_ms, ack, &tokens, effects),
            Event::ReleaseDeliveries { ack, tokens } => self.release_deliveries(ack, &tokens, effects),
            Event::Extend { ack, tokens } => self.extend(ack, &tokens, effects),
            Event::Left { client } => self.left(&client, now_ms),
            Event::Stopped { client } => self.stopped(&client, now_ms),
            Event::Abandoned { pops } => self.waiting.retain(|waiting| !pops.contains(&waiting.pop.number)),
            Event::TakenBack { deliveries, expired } => self.take_back(&deliveries, &expired),
            Event::Moved { id } => self.moved(id, now_ms),
            Event::MoveFailed { id, retry_ms } => self.outstanding.move_failed(id, now_ms + retry_ms),
            Event::Read { number, first_id, messages, more, earliest } => {
                self.expire_below(earliest);
                self.read(now_ms, number, (first_id..).zip(messages), more);
            }
            Event::Trimmed { earliest } => self.expire_below(earliest),
            Event::Lost { number, id } => self.lost(now_ms, number, id),
            Event::ReadFailed { number, retry_ms, damaged } => {
                self.read_failed(now_ms, number, retry_ms, damaged);
            }
            Event::Committed { number } => {
                let committed = self.ledger.committed(number, effects);
                self.reserved(&committed);
                let dead = self.dead.extract_if(.., |(commit, _)| *commit <= number);
                effects.extend(dead.map(|(_, dead)| Effect::Move(dead)));
            }
            Event::CommitFailed { number, retry_ms } => {
                self.ledger.failed(number, now_ms, retry_ms);
                if !self.dead.is_empty() {
                    self.ledger.hurry();
                }
                if self.releasing {
                    self.end(effects);
                }
            }
            Event::CommitRefused { number } if self.ledger.is_in_flight(number) => self.end(effects),
            Event::Release => self.releasing = true,
            Event::CommitRefused { .. } | Event::Time => {}
        }
        self.settle(now_ms, effects);
    }

    /// Applies changed subscription options. Returns `false` and changes nothing if the ack mode differs. In
    /// that case the caller must release this dispatcher and start a new one.
    pub fn configure(&mut self, policy: Policy) -> bool {
        let fits = policy.ack_mode == self.policy.ack_mode;
        if fits {
            self.policy = policy;
        }
        fits
    }

    /// Returns the time at which the dispatcher needs an [`Event::Time`], or `None` if it has no timer
    /// running.
    pub fn wake_at(&self) -> Option<u64> {
        [
            self.outstanding.next_due(),
            self.notices.next_due(),
            self.ledger.wake_at(self.releasing),
            self.ledger.next_ack_deadline(),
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
        self.ledger.lowest() - 1
    }

    /// Returns the IDs of the messages whose [`Effect::DeadLetter`] is waiting for a commit.
    pub fn about_to_move(&self) -> impl Iterator<Item = u64> {
        self.dead.iter().map(|(_, dead)| dead.id)
    }

    /// Returns the number of messages that clients hold and have not acknowledged.
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// Returns this dispatcher's fencing token.
    pub fn token(&self) -> FencingToken {
        self.token
    }

    /// Returns whether the dispatcher can be released without losing an acknowledgement or redelivering a
    /// message early.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty()
            && self.outstanding.is_empty()
            && !self.outstanding.has_delayed()
            && !self.notices.are_outstanding()
            && self.ledger.is_settled()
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
        self.shelf.ahead() > self.shelf.next()
    }

    /// Returns the approximate memory in bytes that cached messages use.
    pub fn held_bytes(&self) -> u64 {
        self.shelf.bytes()
    }

    /// Evicts cached messages to free memory. Prefetched messages are kept while a Pop is waiting. Evicted
    /// messages are read again on demand.
    pub fn shed(&mut self) {
        if self.waiting.is_empty() {
            self.shelf.clear();
            self.reading.stop();
        } else {
            self.shelf.forget_delivered();
        }
    }

    /// Runs after every event: answers Pops, and starts the reads and commits that are due.
    fn settle(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        if self.ended {
            return;
        }
        self.releasing |= self.moves && self.outstanding.is_empty() && !self.outstanding.has_delayed();
        // Skip IDs that were acknowledged with the tokens of an earlier dispatcher.
        self.shelf.advance(self.ledger.first_missing(self.shelf.next()));
        let missing = self.serve(now_ms, effects);
        self.reserve(now_ms);
        self.time_out(now_ms, effects);
        self.read_if_wanted(now_ms, missing, effects);
        self.ledger.time_out_acks(now_ms, effects);
        self.ledger.commit_if_due(now_ms, self.releasing, effects);
        if self.releasing && self.ledger.is_settled() {
            self.end(effects);
        }
    }

    fn pop(&mut self, now_ms: u64, mut pop: Pop, effects: &mut Vec<Effect<M>>) {
        if self.ended {
            effects.push(Effect::Refuse { pop: pop.number, why: PopRefusal::Elsewhere });
            return;
        }
        self.accept(&pop.echoed, now_ms);
        // Only in ON_NEXT_POP does a Pop settle the deliveries of the previous one.
        let follows = self.policy.ack_mode == AckMode::OnNextPop;
        match &pop.client {
            Client::Bare if follows => self.acknowledge_all_of(&Client::Bare, now_ms),
            Client::Bare => pop.client = Client::Nameless,
            Client::Named(_) if follows => {
                let counts = self.outstanding.not_echoed(&pop.client, &self.policy);
                self.ledger.count(counts, now_ms);
                self.notices.leave(&pop.client);
                self.replace(&pop.client, effects);
            }
            Client::Named(_) => self.replace(&pop.client, effects),
            Client::Stream(_) => {
                self.replace(&pop.client, effects);
                self.outstanding.take_back_round(&pop.client, pop.round);
            }
            Client::Nameless => {}
        }
        self.moves = pop.releases;
        if self.waiting.len() >= WAITING_POPS_MAX {
            effects.push(Effect::Refuse { pop: pop.number, why: PopRefusal::TooManyWaiting });
            return;
        }
        let has_own = follows && matches!(pop.client, Client::Named(_));
        let own = has_own && self.outstanding.next_of(&pop.client, 0).is_some();
        self.waiting.push_back(Waiting::new(now_ms, self.reading.begun(), pop, own));
    }

    /// Returns the lowest ID that is neither acknowledged nor expired.
    fn lowest(&self) -> u64 {
        let mut id = self.ledger.lowest();
        loop {
            let next = self.ledger.first_missing(self.notices.first_after(id));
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
            effects.push(Effect::Refuse { pop: waiting.pop.number, why: PopRefusal::Elsewhere });
        }
        for ack in self.ledger.take_acks() {
            effects.push(Effect::AckRefused { ack: ack.number, why: AckRefusal::Elsewhere });
        }
        effects.push(Effect::Ended);
    }
}
