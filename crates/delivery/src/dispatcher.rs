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
//! - The subscription skips the message, because it was redriven to another one, does not match the filter, or is past
//!   its TTL. `Dispatcher::skips` and the module `ttl` decide that.
//!
//! An unacknowledged message is redelivered at its client's next Pop, after a nack, at its ack deadline, or
//! when its Consume stream ends. A new dispatcher starts from the committed acknowledgements only. Ack mode
//! IMMEDIATE is at most once: it commits the acknowledgement before the delivery.
//!
//! # The delivery window
//!
//! The dispatcher reads and accepts only IDs below `Dispatcher::window_end`. Exactly [`UNACKNOWLEDGED_MAX`] messages
//! below that ID are unacknowledged, so every acknowledgement moves it, wherever the oldest unacknowledged message
//! is. This one rule bounds the dispatcher's memory and the state of the position group (see ADR 23).
//!
//! # Modules
//!
//! This file handles the events, validates tokens and builds the responses. Each submodule owns a part of the
//! state:
//!
//! | module | contents |
//! |---|---|
//! | `client`, `effect`, `policy` | The inputs and outputs. |
//! | `waiting` | Pops that have no response yet. |
//! | `outstanding` | Unacknowledged messages, with `held` for those that clients hold, `history` for their attempts, and `keys` and `ready` for their order. |
//! | `redelivery` | Decides when a message is redelivered, and which attempts count. |
//! | `ack_tracker` | Acknowledged IDs and their commits. |
//! | `dead_letter_window` | Limits the messages that are being moved to the dead-letter topic. |
//! | `commit_window` | The limit on deliveries that no commit has confirmed. |
//! | `expired_ranges` | IDs that can no longer be delivered. |
//! | `ttl` | Messages whose time to live has passed. |
//! | `prefetch`, `reading` | Messages in memory, and the reads that fetch them. |
//! | `reserving` | Acknowledgements in advance, for ack mode IMMEDIATE. |
//! | `locality` | Decides when the dispatcher should move to another datacenter. |
//! | `activity`, `clients`, `diagnosis` | Observations for operators, and the reason for a stall. They never affect delivery. |

mod ack_tracker;
mod activity;
mod client;
mod clients;
mod commit_window;
mod dead_letter_window;
mod diagnosis;
mod effect;
mod expired_ranges;
mod held;
mod history;
mod keys;
mod locality;
mod outstanding;
mod policy;
mod prefetch;
mod reading;
mod ready;
mod redelivery;
mod reserving;
#[cfg(test)]
#[allow(clippy::single_range_in_vec_init, reason = "one range is meant")]
mod tests;
mod ttl;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use trunkline_types::limits::{HELD_MESSAGES_MAX, UNACKNOWLEDGED_MAX, WAITING_POPS_MAX};
use trunkline_types::{FencingToken, Generation, IntervalSet, MessageId};

pub use client::{Client, Key, KeyShard};
pub use clients::{ClientOrigin, ClientReport, Pause, StreamCredit};
pub use diagnosis::{ClientStatus, Diagnosis, MessageAttempts, STALL_AFTER_MS, Stall};
pub use effect::{
    AckRejection, DeliveredMessage, DeliveryOptions, Effect, Event, ExhaustedMessage, ExpiredTokens, Pop,
    PopRejection, SkipCounts, StoreRead,
};
pub use locality::Locality;
pub use policy::{AckMode, KeyDelivery, Policy, Retry};
pub use prefetch::{Payload, Recipient};

use crate::position::{AckSummary, AttemptCounts, RetryDelay};
use crate::token::{DeliveryToken, ExpiredRangeToken, Token, TokenKey, TokenSigner};
use ack_tracker::{AckTracker, ClientAttempts, WaitingAck};
use activity::Activity;
use dead_letter_window::DeadLetterWindow;
use expired_ranges::ExpiredRanges;
use history::{Attempt, DeliveryHistory};
use keys::KeyOwner;
use outstanding::{Outstanding, TokenValidity};
use prefetch::PrefetchBuffer;
use reading::{InFlightRead, ReadNeed, ReadScheduler, plan_ranges};
use redelivery::Redelivery;
use reserving::Reservations;
use ttl::TtlState;
use waiting::{Blocked, WaitingPops};

/// The delay of a dead letter while the [`DeadLetterWindow`] is full. It ends early when another one succeeds.
const DEAD_LETTER_DELAY_MS: u64 = 1_000;
/// The maximum time for which waiting Pops are held back while reads skip most of a backlog, so that a response has the
/// messages of several reads.
const LINGER_MS: u64 = 5;

/// The committed state of a subscription, as a pop server receives it when it becomes that subscription's
/// dispatcher. It is the input of [`Dispatcher::new`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The [`subscription_check`](crate::token::subscription_check) of the subscription.
    pub check: u32,
    /// The secret that signs the subscription's tokens.
    pub token_key: TokenKey,
    /// Distinguishes subscriptions that were created under the same name.
    pub instance: u64,
    /// The number of seeks so far. Ack tokens that were issued before the latest seek are invalid.
    pub generation: Generation,
    /// The fencing token that this dispatcher acquired.
    pub fencing_token: FencingToken,
    /// The first message ID to deliver, as set by the subscription's creation or latest seek.
    pub start_id: MessageId,
    /// The IDs whose acknowledgement is committed.
    pub acknowledged: IntervalSet,
    /// The committed counts of failed attempts, by message ID. Their delays are on the clock of the new dispatcher.
    pub counts: BTreeMap<MessageId, AttemptCounts>,
    /// The IDs that have a committed deduplication key, and may therefore be in the dead-letter topic.
    pub dead_lettering: BTreeSet<MessageId>,
    /// The subscription's delivery options.
    pub policy: Policy,
}

/// Decides which client of a subscription receives which message, and when acknowledgements are committed.
/// `M` is the message type. See the [module documentation](self).
#[derive(Debug)]
pub struct Dispatcher<M> {
    signer: TokenSigner,
    policy: Policy,
    acks: AckTracker,
    outstanding: Outstanding,
    redelivery: Redelivery,
    /// Failed attempts under earlier dispatchers, by message ID.
    counts: BTreeMap<MessageId, AttemptCounts>,
    buffer: PrefetchBuffer<M>,
    reads: ReadScheduler,
    reservations: Reservations,
    waiting: WaitingPops,
    expired_ranges: ExpiredRanges,
    /// Messages for the dead-letter topic, each with the number of the commit that must succeed first.
    dead_letters: Vec<(u64, ExhaustedMessage<M>)>,
    dead_letter_window: DeadLetterWindow,
    ttl: TtlState,
    /// The messages that the current step has skipped.
    skipped: SkipCounts,
    /// Set while Pops are held back for further reads. See [`LINGER_MS`].
    linger_until_ms: Option<u64>,
    activity: Activity,
    /// The first ID that retention has not removed, as far as the stores have reported.
    earliest: MessageId,
    /// Every lower ID is acknowledged or expired. [`Dispatcher::lowest`] starts its search here.
    finished_below: MessageId,
    /// Whether the subscription should move to another server. It moves once no client holds a message,
    /// because the next dispatcher would deliver those messages again.
    should_move: bool,
    /// Whether the dispatcher has stopped delivering, and ends after its last commit.
    releasing: bool,
    ended: bool,
}

impl<M: Payload> Dispatcher<M> {
    /// Creates the dispatcher of a subscription that this pop server has just acquired. It starts from the
    /// committed state in `ownership`, with no deliveries in flight.
    pub fn new(ownership: Ownership) -> Self {
        let start_id = ownership.start_id.max(MessageId::FIRST);
        let acks = AckTracker::new(ownership.fencing_token, start_id, ownership.acknowledged);
        let buffer = PrefetchBuffer::new(acks.lowest());
        Self {
            signer: TokenSigner {
                key: ownership.token_key,
                check: ownership.check,
                instance: ownership.instance,
                generation: ownership.generation,
                fencing_token: ownership.fencing_token,
            },
            policy: ownership.policy,
            acks,
            outstanding: Outstanding::new(ownership.policy.key_delivery),
            redelivery: Redelivery::default(),
            counts: ownership.counts,
            buffer,
            reads: ReadScheduler::default(),
            reservations: Reservations::default(),
            waiting: WaitingPops::default(),
            expired_ranges: ExpiredRanges::default(),
            dead_letters: Vec::new(),
            dead_letter_window: DeadLetterWindow::new(),
            ttl: TtlState::new(ownership.dead_lettering),
            skipped: SkipCounts::default(),
            linger_until_ms: None,
            activity: Activity::default(),
            earliest: MessageId(0),
            finished_below: start_id,
            should_move: false,
            releasing: false,
            ended: false,
        }
    }

    /// Handles one event, and appends the resulting effects to `effects`. `now_ms` is the current time in
    /// milliseconds.
    pub fn step(&mut self, now_ms: u64, event: Event<M>, effects: &mut Vec<Effect<M>>) {
        let counts = self.redelivery.expire(&mut self.outstanding, now_ms, &self.policy);
        self.acks.record_counts(counts, now_ms);
        self.acks.expire_window(now_ms);
        self.expired_ranges.expire(now_ms);
        self.activity.record_event(now_ms, &event, &self.outstanding);
        let linger_until_ms = self.linger_until_ms.take();
        match event {
            Event::Pop(pop) => self.pop(now_ms, pop, effects),
            Event::Ack { ack, tokens, deadline_ms } => self.ack(now_ms, ack, &tokens, deadline_ms, effects),
            Event::AckUnconfirmed { tokens } => self.accept(&tokens, now_ms),
            Event::Nack { ack, tokens, commit_by_ms } => {
                self.nack(now_ms, ack, &tokens, commit_by_ms, effects)
            }
            Event::ReleaseDeliveries { ack, tokens } => {
                self.release_deliveries(now_ms, ack, &tokens, effects)
            }
            Event::Extend { ack, tokens } => self.extend(now_ms, ack, &tokens, effects),
            Event::Disconnected { client } => self.on_disconnect(&client, now_ms),
            Event::Stopped { client } => self.on_stop(&client, now_ms),
            Event::Cancelled { pops } => self.waiting.cancel(|pop| pops.contains(&pop.number)),
            Event::Undelivered { deliveries, expired } => self.undo_deliveries(&deliveries, &expired),
            Event::DeadLettersPushed { moved, failed, retry_ms } => {
                failed.into_iter().for_each(|id| self.on_dead_letter_failed(id, now_ms + retry_ms));
                moved.into_iter().for_each(|id| self.on_dead_lettered(id, now_ms));
            }
            Event::Read { number, first_id, messages, has_more, earliest } => {
                self.expire_below(earliest);
                let messages = first_id.up_to(MessageId::MAX).zip(messages);
                self.on_read(now_ms, number, messages, has_more);
                self.linger(now_ms, linger_until_ms.unwrap_or(now_ms + LINGER_MS));
            }
            Event::ReadRanges { number, messages, earliest } => {
                self.expire_below(earliest);
                self.on_read(now_ms, number, messages.into_iter(), true);
                self.reads.skipped(number);
            }
            Event::Trimmed { earliest } => self.expire_below(earliest),
            Event::Lost { number, id } => self.on_lost(now_ms, number, id),
            Event::ReadFailed { number, retry_ms, corrupt_id } => {
                self.reads.failed(now_ms, number, retry_ms, corrupt_id);
            }
            Event::Committed { number } => {
                let committed = self.acks.committed(number, now_ms, effects);
                self.reservations.on_commit(&mut self.outstanding, &committed);
                let last_confirmed = self.acks.last_confirmed_commit();
                let dead = self.dead_letters.extract_if(.., |(commit, _)| *commit <= last_confirmed);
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
            Event::Renew => self.acks.request_commit(),
            Event::Release => self.releasing = true,
            Event::CommitRejected { .. } | Event::Time => {}
        }
        self.advance(now_ms, effects);
        self.finished_below = self.lowest();
        if self.skipped != SkipCounts::default() {
            effects.push(Effect::Skipped(mem::take(&mut self.skipped)));
        }
        self.activity.record_oldest(now_ms, self.oldest_unfinished(), &self.outstanding);
    }

    /// Records the report of a client's pop server, for [`Dispatcher::diagnose`].
    pub fn record_client(&mut self, now_ms: u64, client: &Client, report: ClientReport) {
        self.activity.record_report(now_ms, client, report);
    }

    /// Applies changed subscription options, and returns whether they were applied.
    ///
    /// The ack mode of a running dispatcher cannot change. If `policy` has another ack mode, nothing is applied,
    /// and the caller must end this dispatcher with [`Event::Release`] and start a new one.
    pub fn configure(&mut self, policy: Policy) -> bool {
        let same_mode = policy.ack_mode == self.policy.ack_mode;
        if same_mode {
            self.policy = policy;
        }
        same_mode
    }

    /// Returns the time at which the caller must next pass [`Event::Time`] to [`Dispatcher::step`], or `None` if no
    /// timer is running. The time is in milliseconds, on the same clock as `now_ms`.
    pub fn wake_at(&self) -> Option<u64> {
        [
            self.outstanding.next_due(),
            self.expired_ranges.next_due(),
            self.acks.wake_at(self.releasing),
            self.acks.next_ack_deadline(),
            self.reads.wake_at(),
            self.linger_until_ms,
            self.next_ttl_sweep(),
            self.waiting.next_timeout(&self.reads, self.releasing),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the subscription's position: the highest ID up to which all IDs are acknowledged. This
    /// includes acknowledgements that are not committed yet.
    pub fn position(&self) -> MessageId {
        self.acks.lowest() - 1
    }

    /// Returns whether message `id` is acknowledged, which may not be committed yet.
    pub fn is_acknowledged(&self, id: MessageId) -> bool {
        self.acks.is_acknowledged(id)
    }

    /// Returns the summary of all acknowledgements, whether committed or not. The time that this takes is linear in the
    /// number of unacknowledged messages.
    pub fn ack_summary(&self) -> AckSummary {
        self.acks.summary()
    }

    /// Returns the IDs of the messages that have used up their delivery attempts, but cannot be pushed to the
    /// dead-letter topic yet.
    ///
    /// Such a message waits until its attempt count is committed to the position group. From then on no dispatcher
    /// accepts an ack for it, so it cannot be both acknowledged and dead-lettered. The dispatcher then emits an
    /// [`Effect::DeadLetter`] for it.
    pub fn pending_dead_letters(&self) -> impl Iterator<Item = MessageId> {
        self.dead_letters.iter().map(|(_, dead)| dead.id)
    }

    /// Returns the approximate memory in bytes that the messages on their way to the dead-letter topic use.
    pub fn dead_letter_bytes(&self) -> u64 {
        self.dead_letter_window.bytes()
    }

    /// Sets the value of [`Dispatcher::dead_letter_bytes`] at which further dead letters wait. With 1, one message
    /// moves at a time. With 0, none does.
    pub fn limit_dead_letter_bytes(&mut self, bytes_max: u64) {
        self.dead_letter_window.set_bytes_max(bytes_max);
    }

    /// Returns the number of messages that clients hold and have not acknowledged.
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// Returns the time in milliseconds that a client with `options` has to acknowledge a delivery.
    pub fn ack_deadline_ms(&self, options: &DeliveryOptions) -> u64 {
        let own = options.ack_deadline_ms.map(|ms| ms.min(self.policy.processing_time_max_ms));
        own.unwrap_or(self.policy.ack_deadline_ms)
    }

    /// Returns this dispatcher's fencing token.
    pub fn fencing_token(&self) -> FencingToken {
        self.signer.fencing_token
    }

    /// Returns whether the dispatcher has no work in progress, so that stopping it would neither lose an
    /// acknowledgement nor cause an early redelivery.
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

    /// Returns whether any message has been read from a store but cannot be delivered yet. Such a message waits for
    /// its retry delay, for an earlier message with the same key, or for the next Pop of the client that is
    /// assigned its key.
    ///
    /// While this method returns `true` and clients pop, the caller must regularly send [`Event::Trimmed`] to
    /// report which messages have expired. The dispatcher normally learns that from its reads, but it stops reading
    /// when many messages are waiting.
    pub fn has_pending(&self) -> bool {
        self.outstanding.pending_len() > 0
    }

    /// Returns whether the dispatcher has read messages ahead from a store and not delivered them yet.
    pub fn has_prefetched(&self) -> bool {
        self.buffer.ahead() > self.buffer.next()
    }

    /// Returns the approximate memory in bytes that cached messages use.
    pub fn cached_bytes(&self) -> u64 {
        self.buffer.bytes()
    }

    /// Frees memory by dropping the messages that the dispatcher has read from the stores. They are read again when
    /// needed.
    ///
    /// If a Pop is waiting, only messages that were already delivered are dropped, because that Pop may need the
    /// others.
    pub fn evict(&mut self) {
        if self.waiting.is_empty() {
            self.buffer.clear();
            self.reads.stop();
        } else {
            self.buffer.evict_delivered();
        }
    }

    /// Runs after every event: answers Pops, and starts the reads and commits that are due.
    fn advance(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        if self.ended {
            return;
        }
        // A dispatcher that is releasing does not repeat a failed commit, which could lose a delay.
        self.releasing |= self.should_move
            && self.outstanding.is_empty()
            && (!self.outstanding.has_delayed() || self.acks.is_settled());
        self.sweep_ttl(now_ms);
        let is_lingering = self.linger_until_ms.is_some();
        let missing = if is_lingering { None } else { self.serve(now_ms, effects) };
        self.reserve(now_ms);
        // Pass the IDs that were skipped, or acknowledged with the tokens of an earlier dispatcher. They would otherwise
        // count as prefetched, and delay the next read.
        self.buffer.advance(self.acks.first_missing(self.buffer.next()));
        if !is_lingering {
            self.waiting.time_out(now_ms, &self.reads, self.releasing, effects);
        }
        let need = missing.map_or_else(|| self.prefetch_need(), ReadNeed::Refetch);
        if let Some(read) = self.reads.next_read(now_ms, need) {
            effects.push(self.narrow_read(read, missing.is_some()));
        }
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
            Client::Anonymous(_) if settles_previous => self.acknowledge_all_of(&pop.client, now_ms),
            Client::Anonymous(_) => pop.client = Client::TokensOnly,
            Client::Named(..) if settles_previous => {
                let counts =
                    self.redelivery.fail_unacknowledged(&mut self.outstanding, &pop.client, &self.policy);
                self.acks.record_counts(counts, now_ms);
                self.expired_ranges.requeue_all(&pop.client);
                self.waiting.replace(&pop.client, effects);
            }
            Client::Named(..) => self.waiting.replace(&pop.client, effects),
            Client::Stream(_) => {
                self.waiting.replace(&pop.client, effects);
                self.outstanding.undo_round(&pop.client, pop.round);
            }
            Client::TokensOnly => {}
        }
        self.should_move = pop.requests_handover;
        if self.waiting.len() >= WAITING_POPS_MAX {
            effects.push(Effect::PopRejected { pop: pop.number, reason: PopRejection::TooManyWaiting });
            return;
        }
        let keeps_deliveries = settles_previous && matches!(pop.client, Client::Named(..));
        let has_redeliveries =
            keeps_deliveries && self.outstanding.next_held_by(&pop.client, MessageId(0)).is_some();
        self.waiting.push(now_ms, &self.reads, pop, has_redeliveries);
    }

    /// Returns the lowest ID that is neither acknowledged nor expired.
    fn lowest(&self) -> MessageId {
        let mut id = self.finished_below;
        loop {
            let next = self.acks.first_missing(self.expired_ranges.first_unexpired(id));
            if next == id {
                return id;
            }
            id = next;
        }
    }

    /// Returns the first ID beyond the delivery window. An expired range counts as one unacknowledged message, because
    /// it leaves one gap between the acknowledged IDs.
    fn window_end(&self) -> MessageId {
        self.acks.compacted_end() + self.expired_ranges.surplus() + UNACKNOWLEDGED_MAX
    }

    /// Returns the number of new messages that clients may receive in addition to those that they hold.
    fn room_to_hold(&self) -> u64 {
        HELD_MESSAGES_MAX.saturating_sub(self.outstanding.len() as u64)
    }

    /// Ends the dispatcher, and redirects all waiting Pops and acks to its successor.
    fn end(&mut self, effects: &mut Vec<Effect<M>>) {
        self.ended = true;
        self.waiting.reject_all(PopRejection::NotDispatcher, effects);
        for ack in self.acks.take_acks() {
            effects.push(Effect::AckRejected { ack: ack.number, reason: AckRejection::NotDispatcher });
        }
        effects.push(Effect::Ended);
    }
}

/// A Pop response under construction.
struct Response<M> {
    owner: KeyOwner,
    deliveries: Vec<DeliveredMessage<M>>,
    bytes: u64,
    /// The limits of the Pop, lowered to the room that its client has left.
    messages_max: u64,
    bytes_max: u64,
}

/// Returns the size that `message` counts toward the limits of `pop`.
fn counted_bytes(message: &impl Payload, pop: &Pop) -> u64 {
    message.bytes() + if pop.options.counts_large_payloads { message.large_bytes() } else { 0 }
}

/// Building responses.
///
/// A response first contains the messages that the client holds and has not acknowledged, then pending
/// messages, and then new ones. A message is skipped while another recipient holds its key.
impl<M: Payload> Dispatcher<M> {
    /// Responds to the waiting Pops that can receive something, oldest first. Returns the first evicted ID
    /// that one of them needs.
    fn serve(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) -> Option<MessageId> {
        if self.releasing || self.waiting.is_empty() {
            return None;
        }
        let mut missing = None;
        // Once an ordinary Pop is blocked, all later ordinary Pops are blocked for the same reason.
        let mut exhausted: Option<Blocked> = None;
        let mut waiting = mem::take(&mut self.waiting);
        waiting.serve(|pop, has_redeliveries| {
            let is_ordinary =
                !has_redeliveries && pop.shard.is_none() && !self.outstanding.has_own(&pop.into());
            if is_ordinary && let Some(blocked) = exhausted {
                return Err(blocked);
            }
            let response = self.build_response(pop, has_redeliveries, now_ms).inspect_err(|&blocked| {
                if let Blocked::Evicted(id) = blocked {
                    missing.get_or_insert(id);
                }
                if is_ordinary && !matches!(blocked, Blocked::Isolation | Blocked::ClientFull) {
                    exhausted = Some(blocked);
                }
            })?;
            effects.push(response);
            Ok(())
        });
        self.waiting = waiting;
        missing
    }

    /// Builds the response to `pop`, or returns why it would be empty.
    fn build_response(
        &mut self,
        pop: &Pop,
        has_redeliveries: bool,
        now_ms: u64,
    ) -> Result<Effect<M>, Blocked> {
        let mut response = self.start_response(pop).ok_or(Blocked::ClientFull)?;
        let stopped = self
            .add_held(pop, has_redeliveries, now_ms, &mut response)
            .and_then(|()| self.add_pending(pop, now_ms, &mut response))
            .and_then(|()| self.add_new(pop, now_ms, &mut response));
        if pop.options.held_bytes_max.is_some() {
            self.outstanding.add_held_bytes(&pop.client, response.bytes);
        }
        let expired = self.report_expired_ranges(&pop.client, now_ms);
        match stopped {
            Err(Some(blocked)) if response.deliveries.is_empty() && expired.is_empty() => Err(blocked),
            _ => Ok(Effect::Deliver { pop: pop.number, deliveries: response.deliveries, expired }),
        }
    }

    /// Returns an empty response to `pop`, or `None` if its client may hold no further message.
    fn start_response(&self, pop: &Pop) -> Option<Response<M>> {
        let Pop { client, options, .. } = pop;
        let limit = |limit: Option<u64>| limit.filter(|_| self.policy.batches_by_client(client));
        let (mut messages_max, mut bytes_max) = (pop.messages_max, pop.bytes_max);
        if let Some(max) = limit(options.held_messages_max) {
            messages_max = messages_max.min(max.saturating_sub(self.outstanding.held_count(client) as u64));
        }
        if let Some(max) = limit(options.held_bytes_max) {
            let room = max.checked_sub(self.outstanding.held_bytes(client)).filter(|room| *room > 0)?;
            bytes_max = bytes_max.min(room);
        }
        let (owner, deliveries) = (pop.into(), Vec::new());
        (messages_max > 0).then_some(Response { owner, deliveries, bytes: 0, messages_max, bytes_max })
    }

    fn report_expired_ranges(&mut self, client: &Client, now_ms: u64) -> Vec<ExpiredRangeToken> {
        let ranges = self.expired_ranges.take(client, now_ms + self.policy.ack_deadline_ms);
        let tokens: Vec<ExpiredRangeToken> =
            ranges.into_iter().map(|range| self.signer.expired_range(range)).collect();
        if self.is_immediate() {
            tokens.iter().for_each(|token| self.acknowledge_range(token, now_ms));
        }
        tokens
    }

    /// Adds the messages that the client holds and has not acknowledged.
    ///
    /// Like the other `add_` functions, it returns `Err(None)` if the response is full, and
    /// `Err(Some(reason))` if the next message is blocked.
    fn add_held(
        &mut self,
        pop: &Pop,
        has_redeliveries: bool,
        now_ms: u64,
        response: &mut Response<M>,
    ) -> Result<(), Option<Blocked>> {
        let mut last = MessageId(0);
        while let Some(id) = self.outstanding.next_held_by(&pop.client, last).filter(|_| has_redeliveries) {
            last = id;
            if !self.outstanding.requeue_behind_key(id) {
                self.offer(id, pop, now_ms, response)?;
            }
        }
        Ok(())
    }

    fn add_pending(
        &mut self,
        pop: &Pop,
        now_ms: u64,
        response: &mut Response<M>,
    ) -> Result<(), Option<Blocked>> {
        while let Some(id) = self.outstanding.next_for(&response.owner, pop.shard) {
            self.offer(id, pop, now_ms, response)?;
        }
        Ok(())
    }

    fn add_new(&mut self, pop: &Pop, now_ms: u64, response: &mut Response<M>) -> Result<(), Option<Blocked>> {
        loop {
            let id = self.acks.first_missing(self.buffer.next());
            // Check the window first. Nothing is read beyond it, so the absence of a message there cannot be
            // confirmed.
            let room = self.window_end().saturating_since(id).min(self.room_to_hold());
            if room == 0 {
                return Err(Some(Blocked::WindowFull));
            }
            let is_read = id < self.buffer.ahead();
            if self.is_immediate() {
                return Err(Some(self.reservations.blocked(&self.outstanding, is_read)));
            }
            if !is_read {
                return Err(Some(Blocked::NoMessages));
            }
            let Some(message) = self.buffer.get(id) else { return Err(Some(Blocked::Evicted(id))) };
            let key = self.policy.key_of(message);
            let is_other_shard = pop.shard.is_some_and(|shard| !shard.contains(key));
            if let Some(delay) = self.inherited_delay(id, now_ms) {
                self.outstanding.delay(id, self.initial_history(id, key), delay.ends_at_ms);
            } else if is_other_shard || !self.outstanding.is_free(key, &response.owner) {
                self.outstanding.defer(id, self.initial_history(id, key), false);
            } else {
                self.offer(id, pop, now_ms, response)?;
            }
            let end = self.extend_response(id, id + room, pop, now_ms, response);
            self.buffer.advance(end);
        }
    }

    /// If `response` ends with the new message `id`, adds the following messages below `limit` as one run, as long as
    /// they have no key and no failed attempts. Returns the first ID after them.
    ///
    /// Only the size limits can hold back such a message, because `id` has passed the other checks of
    /// [`Self::offer`].
    fn extend_response(
        &mut self,
        id: MessageId,
        limit: MessageId,
        pop: &Pop,
        now_ms: u64,
        response: &mut Response<M>,
    ) -> MessageId {
        let mut end = id + 1;
        if response.deliveries.last().is_none_or(|last| last.token.id != id) {
            return end;
        }
        while end < limit
            && (response.deliveries.len() as u64) < response.messages_max
            && !self.acks.is_window_full()
            && !self.acks.is_acknowledged(end)
            && !self.counts.contains_key(&end)
            && let Some(message) =
                self.buffer.get(end).filter(|message| self.policy.key_of(*message).is_none())
            && response.bytes + counted_bytes(message, pop) <= response.bytes_max
            && !self.is_past_ttl(end, message)
        {
            response.bytes += counted_bytes(message, pop);
            let (token, message) = (self.signer.delivery(end, 1), message.clone());
            response.deliveries.push(DeliveredMessage { token, attempt: 1, nacks: 0, message });
            self.acks.record_delivery();
            end += 1;
        }
        self.outstanding.deliver_run(id + 1..end, pop, now_ms..now_ms + self.ack_deadline_ms(&pop.options));
        end
    }

    /// Adds one message to the response, or expires or dead-letters it instead.
    fn offer(
        &mut self,
        id: MessageId,
        pop: &Pop,
        now_ms: u64,
        response: &mut Response<M>,
    ) -> Result<(), Option<Blocked>> {
        if id < self.earliest {
            self.report_expired(id);
            return Ok(());
        }
        if response.deliveries.len() as u64 >= response.messages_max {
            return Err(None);
        }
        if self.acks.is_window_full() {
            return Err(Some(Blocked::Uncommitted));
        }
        let Some(message) = self.buffer.get(id).cloned() else { return self.offer_evicted(id, now_ms) };
        if self.is_out_of_attempts(id) {
            self.dead_letter(id, message, now_ms);
            return Ok(());
        }
        if self.is_past_ttl(id, &message) {
            self.on_past_ttl(id, message, now_ms);
            return Ok(());
        }
        if self.breaks_isolation(id, pop, response) {
            return Err(Some(Blocked::Isolation));
        }
        let bytes = counted_bytes(&message, pop);
        if !response.deliveries.is_empty() && response.bytes + bytes > response.bytes_max {
            return Err(None);
        }
        response.bytes += bytes;
        let attempt = self.record_delivery(id, self.policy.key_of(&message), pop, now_ms);
        let token = self.signer.delivery(id, attempt.number);
        let (attempt, nacks) = (attempt.reported, attempt.nacks);
        response.deliveries.push(DeliveredMessage { token, attempt, nacks, message });
        self.acks.record_delivery();
        Ok(())
    }

    /// Asks for an evicted message to be read again, unless it is a dead letter that would only be postponed.
    fn offer_evicted(&mut self, id: MessageId, now_ms: u64) -> Result<(), Option<Blocked>> {
        let must_wait = !self.dead_letter_window.has_room()
            && (self.is_out_of_attempts(id) || self.is_dead_lettered_for_ttl(id));
        let history = self.outstanding.history(id).filter(|_| must_wait).ok_or(Some(Blocked::Evicted(id)))?;
        self.outstanding.postpone(id, history.clone(), now_ms + DEAD_LETTER_DELAY_MS);
        Ok(())
    }

    /// Whether delivering `id` would put a suspect into one batch with another message. A suspect is alone in its batch,
    /// so checking the first message is enough.
    fn breaks_isolation(&self, id: MessageId, pop: &Pop, response: &Response<M>) -> bool {
        let first = if self.policy.batches_by_client(&pop.client) {
            self.outstanding.held_by(&pop.client).next()
        } else {
            response.deliveries.first().map(|delivery| delivery.token.id)
        };
        let is_suspect = |id| self.redelivery.is_suspect(&self.outstanding, id, &pop.client);
        first.is_some_and(|first| is_suspect(first) || is_suspect(id))
    }

    fn record_delivery(&mut self, id: MessageId, key: Option<Key>, pop: &Pop, now_ms: u64) -> Attempt {
        if self.is_immediate() {
            self.outstanding.remove(id);
            return Attempt { number: 1, reported: 1, nacks: 0 };
        }
        let due_ms = now_ms + self.ack_deadline_ms(&pop.options);
        self.outstanding.deliver(id, self.initial_history(id, key), pop, now_ms..due_ms)
    }

    /// Returns the initial history of a message that this dispatcher has not delivered yet.
    fn initial_history(&self, id: MessageId, key: Option<Key>) -> DeliveryHistory {
        DeliveryHistory::new(key, self.counts.get(&id).copied().unwrap_or_default())
    }

    /// Returns the delay that follows an earlier dispatcher's delivery of message `id`, unless it is over.
    fn inherited_delay(&self, id: MessageId, now_ms: u64) -> Option<RetryDelay> {
        self.counts.get(&id)?.delay.filter(|delay| delay.ends_at_ms > now_ms)
    }

    fn is_out_of_attempts(&self, id: MessageId) -> bool {
        let known = self.outstanding.history(id).map(DeliveryHistory::counts);
        self.policy.is_out_of_attempts(known.or_else(|| self.counts.get(&id).copied()).unwrap_or_default())
    }

    /// Starts to push a message that is out of attempts or past its TTL to the dead-letter topic.
    fn dead_letter(&mut self, id: MessageId, message: M, now_ms: u64) {
        let history = self.initial_history(id, self.policy.key_of(&message));
        if !self.dead_letter_window.try_add(id, prefetch::cost(&message) + message.copy_bytes()) {
            self.outstanding.postpone(id, history, now_ms + DEAD_LETTER_DELAY_MS);
        } else {
            let ttl_expired = !self.is_out_of_attempts(id);
            let counts = self.outstanding.start_dead_lettering(id, history);
            // Commit the counts first. After that commit, no dispatcher accepts an ack for the message.
            self.acks.record_counts([(id, counts)], now_ms);
            self.dead_letters.push((
                self.acks.request_commit_number(),
                ExhaustedMessage { id, counts, ttl_expired, message },
            ));
        }
    }

    fn is_immediate(&self) -> bool {
        self.policy.ack_mode == AckMode::Immediate
    }

    /// In ack mode IMMEDIATE, reserves messages for the waiting Pops, or withdraws the reservations before the
    /// dispatcher ends.
    fn reserve(&mut self, now_ms: u64) {
        if !self.is_immediate() {
            return;
        }
        if self.releasing {
            Reservations::withdraw(&mut self.outstanding, &mut self.acks);
        } else {
            let demand = self.waiting.reservation_demand();
            self.reservations.reserve(
                now_ms,
                demand,
                &self.policy,
                &mut self.buffer,
                &mut self.outstanding,
                &mut self.acks,
            );
        }
    }
}

/// The result of validating a delivery token.
enum TokenCheck {
    /// The token can settle its message. `is_with_client` is set if the client still holds the message under
    /// this exact token.
    Valid {
        is_with_client: bool,
    },
    /// The message is already acknowledged, by this client as far as the dispatcher knows.
    AlreadyAcked,
    Invalid,
}

/// Collects the invalid tokens of one request.
#[derive(Default)]
struct InvalidTokens(Option<ExpiredTokens>);

impl InvalidTokens {
    fn push(&mut self, index: usize, id: MessageId) {
        self.0.get_or_insert(ExpiredTokens { indexes: Vec::new(), id }).indexes.push(index);
    }
}

fn ack_response<M>(ack: u64, result: Result<(), AckRejection>) -> Effect<M> {
    result.map_or_else(|reason| Effect::AckRejected { ack, reason }, |()| Effect::Acked { ack })
}

/// Acks, nacks, releases and deadline extensions.
///
/// A token of this dispatcher is valid unless the message has since been delivered to another client. A token
/// of another dispatcher is valid unless this dispatcher has delivered the message.
impl<M: Payload> Dispatcher<M> {
    fn ack(
        &mut self,
        now_ms: u64,
        ack: u64,
        tokens: &[Token],
        deadline_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) {
        if self.ended {
            effects.push(Effect::AckRejected { ack, reason: AckRejection::NotDispatcher });
            return;
        }
        let mut ids = Vec::with_capacity(tokens.len());
        let mut invalid = InvalidTokens::default();
        for (index, token) in tokens.iter().enumerate() {
            let id = self.accept_one(token, now_ms);
            match id {
                Ok(id) => ids.push(id),
                Err(id) => invalid.push(index, id),
            }
        }
        let waiting = WaitingAck { number: ack, deadline_ms, expired: invalid.0 };
        self.acks.respond_when_committed(waiting, &ids, effects);
    }

    fn nack(
        &mut self,
        now_ms: u64,
        ack: u64,
        tokens: &[(Token, Option<u64>)],
        commit_by_ms: Option<u64>,
        effects: &mut Vec<Effect<M>>,
    ) {
        let mut ids = Vec::new();
        let result = self.apply_each(tokens, |this, token, delay_ms| {
            let delay = delay_ms.and_then(|delay_ms| RetryDelay::starting(now_ms, delay_ms));
            if let Some(id) = this.returned(token)? {
                let counts = Redelivery::nack(&mut this.outstanding, id, now_ms, *delay_ms, &this.policy);
                this.acks.record_counts(counts.map(|counts| (id, counts)), now_ms);
            } else if let (Token::Delivery(token), Some(delay)) = (token, delay) {
                this.delay_unheld(token, delay, now_ms)?;
            }
            if let (Token::Delivery(token), Some(_)) = (token, commit_by_ms) {
                ids.push(token.id);
            }
            Ok(())
        });
        let (deadline_ms, expired) = match (commit_by_ms, result) {
            (Some(deadline_ms), Ok(())) => (deadline_ms, None),
            (Some(deadline_ms), Err(AckRejection::Expired(expired))) => (deadline_ms, Some(expired)),
            (_, result) => return effects.push(ack_response(ack, result)),
        };
        self.acks.respond_when_committed(WaitingAck { number: ack, deadline_ms, expired }, &ids, effects);
    }

    /// Applies the delay of a nack whose valid token no longer holds its message, for example because the ack deadline
    /// has passed or the dispatcher has changed. Repeating the nack has no effect. If the message has been delivered
    /// again, the error is its ID.
    fn delay_unheld(
        &mut self,
        token: &DeliveryToken,
        delay: RetryDelay,
        now_ms: u64,
    ) -> Result<(), MessageId> {
        let (id, is_own) = (token.id, token.fencing_token == self.signer.fencing_token);
        let mut history =
            self.outstanding.history(id).cloned().unwrap_or_else(|| self.initial_history(id, None));
        if is_own && token.attempt != history.attempt {
            return Err(id);
        }
        let is_repeated = if is_own {
            history.nack_delay_ms.replace(delay.length_ms.into()) == Some(delay.length_ms.into())
        } else {
            self.inherited_delay(id, now_ms).is_some_and(|running| running.length_ms == delay.length_ms)
        };
        if is_repeated || self.is_out_of_attempts(id) {
            return Ok(());
        }
        let counts = AttemptCounts { delay: Some(delay), ..history.counts() };
        self.acks.record_counts([(id, counts)], now_ms);
        if !is_own {
            self.counts.insert(id, counts);
        }
        if self.outstanding.contains(id) {
            self.outstanding.delay(id, history, delay.ends_at_ms);
        }
        Ok(())
    }

    fn release_deliveries(&mut self, now_ms: u64, ack: u64, tokens: &[Token], effects: &mut Vec<Effect<M>>) {
        let tokens: Vec<_> = tokens.iter().map(|&token| (token, ())).collect();
        let result = self.apply_each(&tokens, |this, token, ()| {
            if let Some(id) = this.returned(token)? {
                Redelivery::release(&mut this.outstanding, id, now_ms);
            }
            Ok(())
        });
        effects.push(ack_response(ack, result));
    }

    /// Validates the token of a nack or release. Returns the ID if the client still holds that message. If
    /// the token is invalid, the error is its ID.
    fn returned(&mut self, token: &Token) -> Result<Option<MessageId>, MessageId> {
        match token {
            Token::ExpiredRange(range_token) if self.signer.verify_range(range_token) => {
                self.expired_ranges.requeue(range_token.range());
                Ok(None)
            }
            Token::ExpiredRange(range_token) => Err(range_token.from),
            Token::Delivery(token) => match self.check_token(token) {
                TokenCheck::Valid { is_with_client } => {
                    self.redelivery.record_progress(&self.outstanding, token.id);
                    // A message that the client no longer holds is already waiting for redelivery.
                    Ok(is_with_client.then_some(token.id))
                }
                TokenCheck::AlreadyAcked | TokenCheck::Invalid => Err(token.id),
            },
        }
    }

    /// Sets a new ack deadline for each token, up to the limit on its processing time. See `Outstanding::reclaim`.
    fn extend(&mut self, now_ms: u64, ack: u64, tokens: &[(Token, u64)], effects: &mut Vec<Effect<M>>) {
        let (mut deadlines, mut exceeded, mut indexes) = (Vec::new(), Vec::new(), 0..);
        let result = self.apply_each(tokens, |this, token, &due_ms| match (token, indexes.next()) {
            (Token::ExpiredRange(range_token), _) if this.signer.verify_range(range_token) => Ok(()),
            (Token::ExpiredRange(range_token), _) => Err(range_token.from),
            (Token::Delivery(token), index) => {
                let is_own = token.fencing_token == this.signer.fencing_token
                    && !matches!(this.check_token(token), TokenCheck::Invalid);
                let history = this.outstanding.history(token.id).filter(|_| is_own).ok_or(token.id)?;
                let limit_ms = history.delivered_at_ms + this.policy.processing_time_max_ms;
                if limit_ms > now_ms {
                    let granted_ms = due_ms.min(limit_ms);
                    if !this.outstanding.reclaim(token.id, token.attempt, granted_ms) {
                        return Err(token.id);
                    }
                    deadlines.push((token.id, granted_ms));
                }
                exceeded.extend(index.filter(|_| due_ms > limit_ms));
                Ok(())
            }
        });
        self.outstanding.set_deadlines(&deadlines);
        let result = match result {
            result if exceeded.is_empty() => result,
            Err(AckRejection::Expired(ExpiredTokens { indexes: expired, .. })) => {
                Err(AckRejection::ProcessingTimeExceeded { exceeded, expired })
            }
            _ => Err(AckRejection::ProcessingTimeExceeded { exceeded, expired: Vec::new() }),
        };
        effects.push(ack_response(ack, result));
    }

    /// Calls `act` for each token, and returns the result of the request. `act` returns the message ID as an error if
    /// the token is invalid.
    fn apply_each<T>(
        &mut self,
        tokens: &[(Token, T)],
        mut act: impl FnMut(&mut Self, &Token, &T) -> Result<(), MessageId>,
    ) -> Result<(), AckRejection> {
        if self.ended {
            return Err(AckRejection::NotDispatcher);
        }
        let mut invalid = InvalidTokens::default();
        for (index, (token, argument)) in tokens.iter().enumerate() {
            if let Err(id) = act(self, token, argument) {
                invalid.push(index, id);
            }
        }
        invalid.0.map_or(Ok(()), |expired| Err(AckRejection::Expired(expired)))
    }

    /// Acknowledges tokens without a response. Invalid tokens are ignored.
    fn accept(&mut self, tokens: &[Token], now_ms: u64) {
        for token in tokens {
            let _ = self.accept_one(token, now_ms);
        }
    }

    /// Acknowledges one token, and returns its first ID. If the token is invalid, the error is that ID.
    fn accept_one(&mut self, token: &Token, now_ms: u64) -> Result<MessageId, MessageId> {
        match token {
            Token::ExpiredRange(range_token) => {
                // An earlier dispatcher may have reported a range beyond this one's window.
                let is_near =
                    range_token.from < self.window_end() || self.expired_ranges.contains(range_token.from);
                if !self.signer.verify_range(range_token) || !is_near {
                    return Err(range_token.from);
                }
                self.acknowledge_range(range_token, now_ms);
                Ok(range_token.from)
            }
            Token::Delivery(token) => match self.check_token(token) {
                TokenCheck::Valid { .. } => {
                    self.redelivery.record_progress(&self.outstanding, token.id);
                    self.acknowledge(token.id, token.fencing_token, token.attempt, now_ms);
                    Ok(token.id)
                }
                TokenCheck::AlreadyAcked => Ok(token.id),
                TokenCheck::Invalid => Err(token.id),
            },
        }
    }

    fn check_token(&mut self, token: &DeliveryToken) -> TokenCheck {
        if !self.signer.verify_delivery(token) {
            return TokenCheck::Invalid;
        }
        let attempt = Some(token.attempt).filter(|_| token.fencing_token == self.signer.fencing_token);
        if self.acks.is_acknowledged(token.id) {
            let is_same_client = self.acks.was_acknowledged_by(token);
            return if is_same_client { TokenCheck::AlreadyAcked } else { TokenCheck::Invalid };
        }
        if token.fencing_token > self.signer.fencing_token {
            // A newer dispatcher may exist. If so, the next commit is rejected.
            self.acks.request_commit();
        }
        if attempt.is_none() && self.is_dead_lettered_for_ttl(token.id) {
            return TokenCheck::Invalid;
        }
        match attempt.map(|attempt| self.outstanding.validity(token.id, attempt)) {
            Some(TokenValidity::Valid { is_with_client }) => TokenCheck::Valid { is_with_client },
            Some(TokenValidity::Superseded | TokenValidity::Unknown) => TokenCheck::Invalid,
            None => {
                // Acknowledgements that an earlier dispatcher did not commit may have moved its window further. An ack
                // beyond this window, or within an expired range, would add a gap that the window does not count.
                let is_near = token.id < self.window_end() && !self.expired_ranges.contains(token.id);
                // A message that is out of attempts may already be in the dead-letter topic.
                if is_near && !self.outstanding.was_delivered(token.id) && !self.is_out_of_attempts(token.id)
                {
                    TokenCheck::Valid { is_with_client: false }
                } else {
                    TokenCheck::Invalid
                }
            }
        }
    }

    /// Acknowledges `id` for the client that received `attempt` from `dispatcher`.
    fn acknowledge(&mut self, id: MessageId, dispatcher: FencingToken, attempt: u32, now_ms: u64) {
        let since = self.outstanding.remove(id);
        let had_it_last = dispatcher == self.signer.fencing_token && attempt >= since;
        let attempts = if had_it_last { since..=u32::MAX } else { attempt..=attempt };
        self.acks.acknowledge_by(id, ClientAttempts { dispatcher, attempts }, now_ms);
        self.forget(id);
    }

    fn acknowledge_all_of(&mut self, client: &Client, now_ms: u64) {
        let held: Vec<MessageId> = self.outstanding.held_by(client).collect();
        held.into_iter().for_each(|id| self.acknowledge(id, self.signer.fencing_token, u32::MAX, now_ms));
        for range in self.expired_ranges.held_by(client) {
            self.acknowledge_range(&self.signer.expired_range(range), now_ms);
        }
    }

    fn acknowledge_range(&mut self, range_token: &ExpiredRangeToken, now_ms: u64) {
        for id in self.outstanding.within(range_token.range()) {
            self.outstanding.remove(id);
        }
        self.acks.acknowledge(range_token.range(), now_ms);
        self.expired_ranges.acknowledged(&range_token.range());
    }

    /// Handles a Consume stream that has ended without a clean stop.
    fn on_disconnect(&mut self, client: &Client, now_ms: u64) {
        self.waiting.cancel(|pop| pop.client == *client);
        let counts = self.redelivery.disconnect(&mut self.outstanding, client, now_ms, &self.policy);
        self.acks.record_counts(counts, now_ms);
        self.expired_ranges.requeue_all(client);
    }

    /// Handles a Consume stream that has ended cleanly.
    fn on_stop(&mut self, client: &Client, now_ms: u64) {
        let held: Vec<MessageId> = self.outstanding.held_by(client).collect();
        held.into_iter().for_each(|id| Redelivery::release(&mut self.outstanding, id, now_ms));
        self.on_disconnect(client, now_ms);
    }

    fn undo_deliveries(&mut self, deliveries: &[DeliveryToken], expired: &[ExpiredRangeToken]) {
        for token in deliveries.iter().filter(|token| token.fencing_token == self.signer.fencing_token) {
            if self.policy.ack_mode == AckMode::Immediate {
                let key = self.buffer.get(token.id).and_then(|message| self.policy.key_of(message));
                self.outstanding.defer(token.id, DeliveryHistory::new(key, AttemptCounts::default()), false);
            } else {
                self.outstanding.undo_delivery(token.id, token.attempt);
            }
        }
        expired.iter().for_each(|range_token| self.expired_ranges.requeue(range_token.range()));
    }

    /// Acknowledges a message that is now in the dead-letter topic. None of its tokens remain valid.
    fn on_dead_lettered(&mut self, id: MessageId, now_ms: u64) {
        self.outstanding.remove(id);
        self.dead_letter_window.succeeded(id);
        self.outstanding.resume_postponed();
        self.acks.acknowledge_by(
            id,
            ClientAttempts { dispatcher: self.signer.fencing_token, attempts: 0..=0 },
            now_ms,
        );
        self.forget(id);
    }

    fn on_dead_letter_failed(&mut self, id: MessageId, retry_at_ms: u64) {
        self.dead_letter_window.failed(id);
        self.outstanding.dead_lettering_failed(id, retry_at_ms);
    }

    fn forget(&mut self, id: MessageId) {
        self.buffer.remove(id);
        self.counts.remove(&id);
    }
}

/// Reads from stores, and messages that have expired or are lost.
impl<M: Payload> Dispatcher<M> {
    /// Returns the new messages that are worth reading now.
    fn prefetch_need(&self) -> ReadNeed {
        let from = self.acks.first_missing(self.buffer.ahead());
        let in_window = from < self.window_end();
        // At the end of the topic, prefetch only while a Pop is waiting. The next Pop starts its own read.
        let is_useful = self.reads.has_more() || !self.waiting.is_empty();
        if !is_useful || !in_window || self.releasing || !self.buffer.should_prefetch() {
            return ReadNeed::Nothing;
        }
        ReadNeed::Prefetch {
            from,
            capacity: self.buffer.prefetch_capacity(),
            check_at_ms: self.waiting.check_at(&self.reads),
        }
    }

    /// Restricts a read to the messages that are needed, which may be far apart.
    fn narrow_read(&self, read: StoreRead, is_refetch: bool) -> Effect<M> {
        let mut ranges = if is_refetch {
            plan_ranges(self.outstanding.needed_from(read.from).map(|id| id..id + 1), read.messages_max)
        } else {
            plan_ranges(self.acks.missing(read.from..self.window_end()), read.messages_max)
        };
        let first = ranges.remove(0);
        let read = StoreRead { messages_max: first.end - first.start, ..read };
        if ranges.is_empty() { Effect::Read(read) } else { Effect::ReadRanges(read, ranges) }
    }

    fn on_read(
        &mut self,
        now_ms: u64,
        number: u64,
        messages: impl Iterator<Item = (MessageId, M)>,
        has_more: bool,
    ) {
        let Some(InFlightRead { request, is_refetch }) = self.reads.succeeded(number) else { return };
        if is_refetch {
            self.on_refetch(now_ms, request.from, messages);
            return;
        }
        let (mut count, mut skipped) = (0, IntervalSet::new());
        for (id, message) in messages {
            count += 1;
            if !self.add_prefetched(id, message, &mut skipped) {
                break;
            }
        }
        self.buffer.detach_sparse();
        if skipped.is_empty() {
            return self.reads.prefetched(number, count == 0, has_more);
        }
        self.reads.prefetched(number, skipped.len() == count && !has_more, has_more);
        self.reads.skipped(number);
        for range in skipped.iter() {
            self.acks.acknowledge(MessageId::range(range), now_ms);
        }
    }

    /// Holds back the waiting Pops until `until_ms` or the next event, if the read of this step has skipped messages
    /// and the next read can add to a response that is not full.
    fn linger(&mut self, now_ms: u64, until_ms: u64) {
        let should_linger = self.skipped != SkipCounts::default()
            && now_ms < until_ms
            && self.reads.has_more()
            && (1..self.waiting.oldest_demand()).contains(&self.buffer.ahead_count())
            && matches!(self.prefetch_need(), ReadNeed::Prefetch { .. });
        self.linger_until_ms = should_linger.then_some(until_ms);
    }

    /// Returns whether the subscription skips `message`: acknowledges it without a delivery. Counts the skip.
    ///
    /// The decision is made when the message is read. A skipped message therefore never enters the buffer, from
    /// which all deliveries and reservations are made, and it cannot use credit or hold a key.
    fn skips(&mut self, id: MessageId, message: &M) -> bool {
        let this = Recipient { check: self.signer.check, instance: self.signer.instance };
        let count = match message.recipient() {
            Some(recipient) if recipient != this => &mut self.skipped.redriven,
            None if message.is_filtered() => &mut self.skipped.filtered,
            _ if self.skips_for_ttl(id, message) => &mut self.skipped.ttl_expired,
            _ => return false,
        };
        *count += 1;
        true
    }

    fn on_refetch(&mut self, now_ms: u64, from: MessageId, messages: impl Iterator<Item = (MessageId, M)>) {
        for (id, message) in messages {
            if self.outstanding.contains(id) {
                self.buffer.add_refetched(from, id, message);
            }
        }
        let is_needed = self.outstanding.contains(from) && from >= self.earliest;
        if is_needed && self.buffer.get(from).is_none() {
            self.reads.retry_later(now_ms);
        }
    }

    /// Adds a prefetched message to the buffer, or its ID to `skipped`, which the caller must then acknowledge. Returns
    /// `false` if there is a gap before `id`.
    fn add_prefetched(&mut self, id: MessageId, message: M, skipped: &mut IntervalSet) -> bool {
        let expected = self.acks.first_missing(self.buffer.ahead());
        if id > expected {
            return false;
        }
        if id == expected && self.skips(id, &message) {
            self.buffer.skip_ahead(id + 1);
            self.counts.remove(&id);
            skipped.insert(id.0..id.0 + 1);
        } else if id == expected {
            self.ttl.record_prefetched(id, &message);
            self.buffer.add_prefetched(id, message);
        }
        true
    }

    /// Handles a message that was declared lost. It is reported as expired once all earlier messages have
    /// been delivered.
    fn on_lost(&mut self, now_ms: u64, number: u64, id: MessageId) {
        if !self.reads.found_lost(number) {
            return;
        }
        if self.outstanding.contains(id) {
            self.report_expired(id);
        } else if id == self.buffer.next() {
            self.report_expired(id);
            self.buffer.advance(id + 1);
        } else {
            // Deliver the prefetched messages before it first, and then read it again.
            self.reads.pause_prefetch(now_ms);
        }
    }

    /// Reports a message that can never be read as expired.
    fn report_expired(&mut self, id: MessageId) {
        self.outstanding.remove(id);
        self.buffer.remove(id);
        self.expired_ranges.add(id..id + 1);
    }

    /// Handles the removal of all IDs below `earliest`. Those that no client holds are reported as expired.
    fn expire_below(&mut self, earliest: MessageId) {
        let earliest = earliest.max(self.earliest);
        self.earliest = earliest;
        // These may never be offered to a client again, for example if their key shard has no client.
        for id in self.outstanding.pending_below(earliest) {
            self.report_expired(id);
        }
        let from = self.buffer.next();
        if from < earliest {
            for range in self.acks.missing(from..earliest) {
                self.expired_ranges.add(range);
            }
            self.buffer.expire(earliest);
        }
    }
}
