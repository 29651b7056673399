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
//! - A client presents its delivery token, or a Pop names the anonymous Pop that has received the message.
//! - The message has been pushed to the dead-letter topic.
//! - The message has expired, and a client has acknowledged the expired range.
//! - The subscription skips the message, because it was redriven to another one, is a copy of a message that the
//!   subscription has finished, does not match the filter, or is past its TTL. The module `skips` decides that.
//! - Compaction has removed the message.
//!
//! An unacknowledged message is redelivered at its client's next Pop, after a nack, at its ack deadline, or
//! when its Consume stream ends. A new dispatcher starts from the committed acknowledgements only. Ack mode
//! IMMEDIATE is at most once: it commits the acknowledgement before the delivery.
//!
//! # Confirming the ownership
//!
//! A replaced dispatcher does not know the acknowledgements that its successor has confirmed. A successful commit shows
//! that there was no successor when the commit started. A message therefore waits for a commit after each change of the
//! [`Contact`]. With [`DeliveryOptions::exactly_once`], every response waits for the commit of its ack deadlines.
//!
//! # The delivery window
//!
//! The dispatcher reads and accepts only IDs below `Ledger::window_end`. Exactly `UNACKNOWLEDGED_MAX` messages
//! below that ID are unacknowledged, so every acknowledgement moves it, wherever the oldest unacknowledged message
//! is. This one rule bounds the dispatcher's memory and the state of the position group.
//!
//! # Partitions
//!
//! The message IDs of all inputs and outputs are [packed](pack), so they name their partition. Inside, the module `merge`
//! numbers the messages of all partitions as one log. Limits, keys and retries therefore apply across partitions.
//!
//! # Modules
//!
//! This file passes each event to the components that it concerns. A module uses only those below it.
//!
//! | module | contents |
//! |---|---|
//! | `diagnosis` | Observations for operators, and the reason for a stall. They never affect delivery. |
//! | `leases` | Exactly-once responses that wait for the commit of their ack deadlines. |
//! | `response` | Selects the messages of a Pop response, and those that become dead letters. |
//! | `settlement` | Validates and applies acks, nacks, releases and deadline extensions. |
//! | `messages` | Groups the components whose state refers to message IDs. |
//! | `reserving` | Acknowledgements in advance, for ack mode IMMEDIATE. |
//! | `waiting` | Pops that have no response yet. |
//! | `dead_letters` | Messages that are being moved to the dead-letter topic. |
//! | `prefetch` | Messages in memory, and the reads that fetch them. |
//! | `skips` | Messages that are acknowledged without a delivery, for example because of their TTL. |
//! | `ledger` | Which messages are acknowledged, outstanding or expired, and when they are redelivered. |
//! | `merge` | Translates between packed IDs and the merged IDs that the modules above it use. |
//! | `locality` | Decides when the dispatcher should move to another datacenter. |
//! | `effect`, `policy`, `payload`, `client`, `packed`, `per_partition` | The inputs and outputs. |

mod client;
mod dead_letters;
mod diagnosis;
mod effect;
mod leases;
mod ledger;
mod locality;
mod merge;
mod messages;
mod packed;
mod payload;
mod per_partition;
mod policy;
mod prefetch;
mod reserving;
mod response;
mod settlement;
mod skips;
#[cfg(test)]
#[allow(clippy::single_range_in_vec_init, reason = "one range is meant")]
mod tests;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};

use trunkline_position::{AckSummary, Decisions, StoredErrors};
use trunkline_types::limits::WAITING_POPS_MAX;
use trunkline_types::{IntervalSet, MessageId, Partition, PartitionedId};

pub use client::{Client, Key, KeyShard};
pub use diagnosis::{
    ClientOrigin, ClientReport, ClientStatus, Diagnosis, MessageAttempts, Pause, STALL_AFTER_MS, Stall,
    StreamCredit,
};
pub use effect::{
    AckRejection, Contact, DeliveredMessage, DeliveryOptions, Effect, Event, ExhaustedMessage, ExpiredTokens,
    Nack, NackKind, NewMessages, Ownership, PartitionState, Pop, PopRejection, SkipCounts, SkipRules,
    StoreRead,
};
pub use locality::Locality;
pub use packed::{pack, unpack};
pub use payload::{BatchSize, Payload, Redrive, with_ids};
pub use per_partition::PerPartition;
pub use policy::{AckMode, KeyDelivery, Policy, Retry};

use diagnosis::Activity;
use leases::UnsentResponses;
use messages::MessageState;
use prefetch::ReadNeed;
use response::{Response, selected_partitions, start_dead_letters};
use settlement::Settlement;
use waiting::{Blocked, WaitingPops};

/// The maximum time for which waiting Pops are held back while reads skip most of a backlog, so that a response has the
/// messages of several reads.
const LINGER_MS: u64 = 5;

/// The stages of a dispatcher's life. Only [`Phase::Moving`] can be left for an earlier stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Serving,
    /// The subscription should move to another server. It moves once no client holds a message, because the next
    /// dispatcher would deliver those messages again.
    Moving,
    /// The dispatcher has stopped delivering, and ends after its last commit.
    Releasing,
    Ended,
}

/// Decides which client of a subscription receives which message, and when acknowledgements are committed.
/// `M` is the message type. See the [module documentation](self).
#[derive(Debug)]
pub struct Dispatcher<M> {
    messages: MessageState<M>,
    waiting: WaitingPops,
    unsent: UnsentResponses<M>,
    /// Set while Pops are held back for further reads. See [`LINGER_MS`].
    linger_until_ms: Option<u64>,
    activity: Activity,
    phase: Phase,
    contact: Contact,
    is_rarely_called: bool,
    /// Set from the first [`Event::PrepareSeek`] until its time is over.
    seek: Option<Box<PreparedSeek>>,
}

/// The seeks for which a dispatcher withdraws its reservations.
#[derive(Debug, Default)]
struct PreparedSeek {
    /// The requests that have no response yet.
    acks: Vec<u64>,
    until_ms: u64,
}

impl<M: Payload> Dispatcher<M> {
    /// Creates the dispatcher of a subscription that this pop server has just acquired. It starts from the
    /// committed state in `ownership`, with no deliveries in flight.
    pub fn new(ownership: Ownership) -> Self {
        Self {
            messages: MessageState::new(ownership),
            waiting: WaitingPops::default(),
            unsent: UnsentResponses::new(),
            linger_until_ms: None,
            activity: Activity::default(),
            phase: Phase::Serving,
            contact: Contact::default(),
            is_rarely_called: false,
            seek: None,
        }
    }

    /// Handles one event, and appends the resulting effects to `effects`. `now_ms` is the current time in
    /// milliseconds.
    pub fn step(&mut self, now_ms: u64, event: Event<M>, effects: &mut Vec<Effect<M>>) {
        self.messages.ledger.begin_step(now_ms);
        let ledger = &self.messages.ledger;
        self.activity.record_event(now_ms, &event, ledger.outstanding(), ledger.merge());
        self.handle(now_ms, event, effects);
        self.advance(now_ms, effects);
        let MessageState { ledger, prefetcher, skips, .. } = &mut self.messages;
        for copy in ledger.end_step() {
            prefetcher.remove(copy);
            skips.record_skipped_copy();
        }
        effects.extend(skips.take_counts().map(Effect::Skipped));
        self.activity.record_oldest(now_ms, ledger.oldest_unfinished(), ledger.outstanding(), ledger.merge());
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
        let same_mode = policy.ack_mode == self.messages.ledger.policy().ack_mode;
        if same_mode {
            self.messages.ledger.set_policy(policy);
        }
        same_mode
    }

    /// Adds the topic's next partition, which is delivered from its first message.
    ///
    /// # Panics
    /// If the dispatcher has started with one partition. The caller must instead end it with [`Event::Release`], and start a
    /// new one.
    pub fn add_partition(&mut self, rules: SkipRules) {
        let merge = self.messages.ledger.merge_mut();
        assert!(!merge.is_identity(), "a dispatcher of one partition has no merged IDs");
        let partition = merge.add_partition(MessageId::FIRST, &IntervalSet::new());
        self.messages.skips.add_partition(partition, rules);
    }

    /// Returns the first ID within `partition` that is new to the dispatcher. Returns `None` if the dispatcher does not know
    /// that partition, or has only one.
    pub fn cursor(&self, partition: Partition) -> Option<MessageId> {
        let merge = self.messages.ledger.merge();
        let packed = merge.cursor(pack(partition, MessageId(0))).filter(|_| !merge.is_identity())?;
        Some(unpack(packed).id)
    }

    /// Returns the partitions for which an [`Event::Trimmed`] can remove a message that the dispatcher has read.
    pub fn unfinished_partitions(&self) -> BTreeSet<Partition> {
        self.messages.ledger.merge().partitions_from(self.messages.ledger.oldest_unfinished())
    }

    /// Sets the estimated commit time, in Unix milliseconds, against which the next steps check TTLs. While it is
    /// `None`, no message expires.
    pub fn set_commit_time(&mut self, commit_time_ms: Option<u64>) {
        self.messages.skips.set_commit_time(commit_time_ms);
    }

    /// Sets how many milliseconds after its ack deadline a delivery fails in the next steps. The default is 0. An overloaded
    /// server delays responses and acks itself, and redeliveries would add to its load.
    pub fn set_ack_grace(&mut self, grace_ms: u64) {
        self.messages.ledger.set_grace(grace_ms);
    }

    /// Sets whether the pop server is busy. A subscription with few deliveries then commits in the background once a
    /// second, instead of every 200 ms.
    pub fn set_server_busy(&mut self, is_busy: bool) {
        self.messages.ledger.acks_mut().set_server_busy(is_busy);
    }

    /// Sets whether the next call is probably many seconds away. A background commit then has no further acknowledgements to wait
    /// for. It starts with the response and lingers in the pop server, which saves the dispatcher a timer.
    pub fn set_rarely_called(&mut self, is_rarely_called: bool) {
        self.is_rarely_called = is_rarely_called;
    }

    /// Sets the pop server's contact with the position group. If it has changed, the next delivery waits for a commit.
    pub fn set_contact(&mut self, contact: Contact) {
        if std::mem::replace(&mut self.contact, contact) != contact {
            self.messages.ledger.acks_mut().doubt_ownership();
        }
    }

    /// Sets the contact that the pop server had before it acquired the subscription.
    #[must_use]
    pub fn with_contact(self, contact: Contact) -> Self {
        Self { contact, ..self }
    }

    /// Returns the connected clients and the reason for a stall, at time `now_ms`.
    ///
    /// `watermark` is the highest ID that the caller knows of in some partition, or 0. The dispatcher itself learns of new
    /// messages only while clients pop. The time that this takes is linear in the number of clients and unacknowledged messages.
    pub fn diagnose(&self, now_ms: u64, watermark: MessageId) -> Diagnosis {
        diagnosis::diagnose(&self.messages, &self.waiting, &self.activity, now_ms, watermark)
    }

    /// Returns whether [`Dispatcher::diagnose`] could report a stall at `now_ms`. Takes constant time.
    pub fn may_be_stalled(&self, now_ms: u64) -> bool {
        self.activity.is_oldest_old(now_ms)
    }

    /// Returns the time at which the caller must next pass [`Event::Time`] to [`Dispatcher::step`], or `None` if no
    /// timer is running. The time is in milliseconds, on the same clock as `now_ms`.
    pub fn wake_at(&self) -> Option<u64> {
        let MessageState { ledger, prefetcher, skips, .. } = &self.messages;
        let is_releasing = self.phase == Phase::Releasing;
        [
            ledger.wake_at(is_releasing),
            prefetcher.reads().wake_at(),
            self.linger_until_ms,
            self.unsent.next_timeout(),
            self.seek.as_ref().map(|seek| seek.until_ms),
            skips.next_sweep().filter(|_| self.phase < Phase::Releasing),
            self.waiting.next_timeout(prefetcher.reads(), is_releasing),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns each partition's position, which is the highest ID up to which all its IDs are acknowledged, and the summary
    /// of its acknowledgements. Both have the partition's own IDs, and include acknowledgements that are not committed yet.
    ///
    /// The time that this takes is linear in the number of partitions and unacknowledged messages.
    pub fn progress(&self) -> Vec<(MessageId, AckSummary)> {
        self.messages.ledger.progress()
    }

    /// Returns the first message in delivery order that still needs a client. In ack mode IMMEDIATE, that can be a reserved
    /// message, which the position has already passed. If the dispatcher knows of none, it is the next one of partition 0.
    pub fn oldest_unfinished(&self) -> MessageId {
        let (ledger, merge) = (&self.messages.ledger, self.messages.ledger.merge());
        merge.packed(ledger.oldest_unfinished()).or(merge.cursor(MessageId(0))).unwrap_or_default()
    }

    /// Returns, for each partition that has one, the lowest of its own IDs that ack mode IMMEDIATE has reserved but not
    /// delivered.
    pub fn first_reserved(&self) -> BTreeMap<Partition, MessageId> {
        self.messages.ledger.first_reserved()
    }

    /// Returns whether message `id` is acknowledged, which may not be committed yet.
    pub fn is_acknowledged(&self, id: MessageId) -> bool {
        self.messages.ledger.acks().is_acknowledged(self.messages.ledger.merge().merged(id))
    }

    /// Returns the IDs of the messages that have used up their delivery attempts, but cannot be pushed to the
    /// dead-letter topic yet.
    ///
    /// Such a message waits until its attempt count is committed to the position group. From then on no dispatcher
    /// accepts an ack for it, so it cannot be both acknowledged and dead-lettered. The dispatcher then emits an
    /// [`Effect::DeadLetter`] for it.
    pub fn pending_dead_letters(&self) -> impl Iterator<Item = MessageId> {
        self.messages.dead_letters.uncommitted()
    }

    /// Returns the error texts to commit with the attempt counts of `ids`.
    pub fn errors_to_commit(&self, ids: impl Iterator<Item = MessageId>) -> StoredErrors {
        let ledger = &self.messages.ledger;
        ids.filter_map(|id| ledger.error(ledger.merge().merged(id)).map(|text| (id, &**text))).collect()
    }

    /// Returns the decisions to add to a commit that starts now.
    pub fn decisions_to_commit(&self) -> Decisions {
        self.messages.ledger.unconfirmed_decisions()
    }

    /// Returns the options that the dispatcher enforces.
    pub fn policy(&self) -> &Policy {
        self.messages.ledger.policy()
    }

    /// Returns the approximate memory in bytes that the messages on their way to the dead-letter topic use.
    pub fn dead_letter_bytes(&self) -> u64 {
        self.messages.dead_letters.bytes()
    }

    /// Sets the value of [`Dispatcher::dead_letter_bytes`] at which further dead letters wait. With 1, one message
    /// moves at a time. With 0, none does.
    pub fn limit_dead_letter_bytes(&mut self, bytes_max: u64) {
        self.messages.dead_letters.set_bytes_max(bytes_max);
    }

    /// Returns, for each partition that has one, the ID after the highest one that this dispatcher has acknowledged as
    /// expired or lost. Each commit includes them.
    pub fn expired_ends(&self) -> Vec<PartitionedId> {
        self.messages.ledger.merge().expired_ends().map(unpack).collect()
    }

    /// Returns the number of messages that clients hold and have not acknowledged.
    pub fn outstanding(&self) -> usize {
        self.messages.ledger.outstanding().len()
    }

    /// Returns the time in milliseconds that a client with `options` has to acknowledge a delivery.
    pub fn ack_deadline_ms(&self, options: &DeliveryOptions) -> u64 {
        self.messages.ledger.ack_deadline_ms(options)
    }

    /// Returns whether the dispatcher has no work in progress, so that stopping it would neither lose an
    /// acknowledgement nor cause an early redelivery or a late dead letter.
    pub fn is_idle(&self) -> bool {
        !self.needs_messages() && !self.policy().dead_letters_ttl_expired && self.messages.ledger.is_idle()
    }

    /// Returns whether a Pop or a dead letter is waiting, so that reads must continue.
    pub fn needs_messages(&self) -> bool {
        self.has_waiting()
            || self.messages.must_read_new()
            || self.messages.ledger.outstanding().has_undeliverable()
    }

    /// Returns whether a commit is in flight, or changes are waiting for the next one.
    pub fn is_committing(&self) -> bool {
        !self.messages.ledger.acks().is_settled()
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
        self.messages.ledger.outstanding().pending_len() > 0
    }

    /// Returns whether the dispatcher has read messages ahead from a store and not delivered them yet.
    pub fn has_prefetched(&self) -> bool {
        let buffer = self.messages.prefetcher.buffer();
        buffer.ahead() > buffer.next()
    }

    /// Returns the approximate memory in bytes that cached messages use.
    pub fn cached_bytes(&self) -> u64 {
        self.messages.prefetcher.buffer().bytes()
    }

    /// Frees memory by dropping the messages that the dispatcher has read from the stores. They are read again when
    /// needed.
    ///
    /// While it [needs messages](Self::needs_messages), it drops only those that were already delivered.
    pub fn evict(&mut self) {
        if self.needs_messages() {
            self.messages.prefetcher.evict_delivered();
        } else {
            self.messages.prefetcher.evict_all();
        }
    }

    fn handle(&mut self, now_ms: u64, event: Event<M>, effects: &mut Vec<Effect<M>>) {
        let linger_until_ms = self.linger_until_ms.take();
        if let Some(client) = event.abandons_pop_of() {
            self.unsent.reject(Some(client), PopRejection::Replaced, now_ms, &mut self.messages, effects);
        }
        let MessageState { ledger, prefetcher, skips, .. } = &mut self.messages;
        match event {
            Event::Pop(pop) if self.phase == Phase::Ended => {
                effects.push(Effect::PopRejected { pop: pop.number, reason: PopRejection::NotDispatcher });
            }
            Event::Ack { ack, .. }
            | Event::Nack { ack, .. }
            | Event::ReleaseDeliveries { ack, .. }
            | Event::Extend { ack, .. }
            | Event::PrepareSeek { ack, .. }
                if self.phase == Phase::Ended =>
            {
                effects.push(Effect::AckRejected { ack, reason: AckRejection::NotDispatcher });
            }
            Event::Pop(pop) => self.pop(now_ms, pop, effects),
            Event::Ack { ack, tokens, deadline_ms } => {
                self.settle(now_ms).ack(ack, &tokens, deadline_ms, effects)
            }
            Event::AckUnconfirmed { tokens } => self.settle(now_ms).ack_unconfirmed(&tokens),
            Event::Nack { ack, tokens, commit_by_ms } => {
                self.settle(now_ms).nack(ack, &tokens, commit_by_ms, effects)
            }
            Event::ReleaseDeliveries { ack, tokens } => {
                effects.push(self.settle(now_ms).release(ack, &tokens))
            }
            Event::Extend { ack, tokens } => self.settle(now_ms).extend(ack, &tokens, effects),
            Event::Throttled { token } => self.settle(now_ms).restart_deadlines(&token),
            Event::Undelivered { deliveries, expired } => self.settle(now_ms).undo(&deliveries, &expired),
            Event::Disconnected { ref client } | Event::Stopped { ref client } => {
                self.waiting.cancel(|pop| pop.client == *client);
                ledger.end_stream(client, matches!(event, Event::Stopped { .. }), now_ms);
            }
            Event::Detached { client } => {
                self.waiting.cancel(|pop| pop.client == client);
                ledger.detach_stream(&client, now_ms);
            }
            Event::Cancelled { pops } => self.waiting.cancel(|pop| pops.contains(&pop.number)),
            Event::DeadLettersPushed { moved, failed, retry_ms } => {
                self.on_dead_letters_pushed(now_ms, &moved, &failed, retry_ms);
            }
            Event::Read { number, first_id, messages, has_more, earliest } => {
                prefetcher.on_trimmed(earliest, ledger);
                let messages = with_ids(first_id, messages);
                // The end of one partition is not the end of the others.
                let has_more = has_more || !ledger.merge().is_identity();
                prefetcher.on_read(now_ms, number, messages, has_more, ledger, skips);
                self.linger(now_ms, linger_until_ms);
            }
            Event::ReadNew { number, batches, has_more } => {
                prefetcher.on_new(now_ms, number, batches, has_more, ledger, skips);
                self.linger(now_ms, linger_until_ms);
            }
            Event::ReadRanges { number, messages, earliest } => {
                prefetcher.on_trimmed(earliest, ledger);
                prefetcher.on_read(now_ms, number, messages.into_iter(), true, ledger, skips);
                prefetcher.record_skip(number);
            }
            Event::Trimmed { earliest } => prefetcher.on_trimmed(earliest, ledger),
            Event::Compacted { below } => prefetcher.on_compacted(below, ledger),
            Event::Lost { number, id, count } => prefetcher.on_lost(now_ms, number, id..id + count, ledger),
            Event::ReadFailed { number, retry_ms, corrupt_id } => {
                prefetcher.on_failed(now_ms, number, retry_ms, corrupt_id);
            }
            Event::Committed { number } => self.on_committed(now_ms, number, effects),
            Event::CommitFailed { number, retry_ms } => {
                self.on_commit_failed(now_ms, number, retry_ms, effects)
            }
            Event::CommitRejected { number } if ledger.acks().is_in_flight(number) => {
                self.end(now_ms, effects)
            }
            Event::Renew => ledger.acks_mut().request_commit(),
            Event::Release => self.phase = self.phase.max(Phase::Releasing),
            Event::PrepareSeek { ack, until_ms } => self.prepare_seek(ack, until_ms),
            Event::CommitRejected { .. } | Event::Time => {}
        }
    }

    fn prepare_seek(&mut self, ack: u64, until_ms: u64) {
        let seek = self.seek.get_or_insert_default();
        seek.acks.push(ack);
        seek.until_ms = seek.until_ms.max(until_ms);
        self.phase = Phase::Releasing;
    }

    fn on_dead_letters_pushed(
        &mut self,
        now_ms: u64,
        moved: &[MessageId],
        failed: &[MessageId],
        retry_ms: u64,
    ) {
        let MessageState { ledger, prefetcher, dead_letters, .. } = &mut self.messages;
        for &packed in failed {
            dead_letters.on_push_failed(ledger.merge().merged(packed), now_ms + retry_ms, ledger);
        }
        for &packed in moved {
            let id = ledger.merge().merged(packed);
            dead_letters.on_pushed(id, now_ms, ledger);
            prefetcher.remove(id);
        }
    }

    fn on_committed(&mut self, now_ms: u64, number: u64, effects: &mut Vec<Effect<M>>) {
        let MessageState { ledger, dead_letters, reservations, .. } = &mut self.messages;
        let committed = ledger.acks_mut().committed(number, now_ms, effects);
        reservations.on_commit(ledger.outstanding_mut(), &committed);
        dead_letters.on_commit(ledger.acks().last_confirmed_commit(), effects);
        ledger.forget_finished(dead_letters.in_flight());
    }

    fn on_commit_failed(&mut self, now_ms: u64, number: u64, retry_ms: u64, effects: &mut Vec<Effect<M>>) {
        let MessageState { ledger, dead_letters, .. } = &mut self.messages;
        ledger.acks_mut().failed(number, now_ms, retry_ms);
        if dead_letters.uncommitted().next().is_some() {
            ledger.acks_mut().request_commit();
        }
        if self.phase == Phase::Releasing {
            self.end(now_ms, effects);
        }
    }

    fn settle(&mut self, now_ms: u64) -> Settlement<'_, M> {
        Settlement::new(&mut self.messages, now_ms)
    }

    fn pop(&mut self, now_ms: u64, mut pop: Pop, effects: &mut Vec<Effect<M>>) {
        self.settle(now_ms).ack_unconfirmed(&pop.acked_tokens);
        // Only in ON_NEXT_POP does a Pop settle the deliveries of the previous one.
        let settles_previous = self.messages.ledger.policy().ack_mode == AckMode::OnNextPop;
        let mut has_redeliveries = false;
        match &pop.client {
            Client::Anonymous(_) if settles_previous => {
                for &number in &pop.acked_pops {
                    self.settle(now_ms).ack_all_of(&Client::Anonymous(number));
                }
            }
            Client::Anonymous(_) => pop.client = Client::TokensOnly,
            Client::Named(..) if settles_previous => {
                self.messages.ledger.fail_unacknowledged(&pop.client, now_ms);
                has_redeliveries = self.messages.ledger.outstanding().held_count(&pop.client) > 0;
                self.waiting.replace(&pop.client, effects);
            }
            Client::Named(..) => self.waiting.replace(&pop.client, effects),
            Client::Stream(_) => {
                self.waiting.replace(&pop.client, effects);
                self.messages.ledger.outstanding_mut().undo_round(&pop.client, pop.round);
            }
            Client::TokensOnly => {}
        }
        if self.phase < Phase::Releasing {
            self.phase = if pop.requests_handover { Phase::Moving } else { Phase::Serving };
        }
        if self.waiting.len() >= WAITING_POPS_MAX {
            effects.push(Effect::PopRejected { pop: pop.number, reason: PopRejection::TooManyWaiting });
        } else {
            self.waiting.push(now_ms, self.messages.prefetcher.reads(), pop, has_redeliveries);
        }
    }

    /// Runs after every event: answers Pops, and starts the reads and commits that are due.
    fn advance(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        self.unsent.advance(now_ms, &mut self.messages, effects);
        let MessageState { ledger, prefetcher, skips, .. } = &mut self.messages;
        // A dispatcher that is releasing does not repeat a failed commit, which could lose a delay.
        let can_move = ledger.outstanding().is_empty()
            && (!ledger.outstanding().has_delayed() || ledger.acks().is_settled());
        match self.phase {
            Phase::Ended => return,
            Phase::Moving if can_move => self.phase = Phase::Releasing,
            Phase::Serving | Phase::Moving => skips.sweep(now_ms, ledger, |id| prefetcher.remove(id)),
            Phase::Releasing => {}
        }
        let (is_releasing, is_lingering) = (self.phase == Phase::Releasing, self.linger_until_ms.is_some());
        let evicted = if is_releasing { None } else { start_dead_letters(now_ms, &mut self.messages) };
        let is_serving = !is_releasing && !is_lingering && self.has_waiting();
        let missing = if is_serving {
            // A response can pass over messages that need a dead letter.
            self.serve(now_ms, effects).or(start_dead_letters(now_ms, &mut self.messages))
        } else {
            evicted
        };

        let MessageState { ledger, prefetcher, reservations, .. } = &mut self.messages;
        if ledger.is_immediate() && is_releasing {
            ledger.withdraw_reservations();
        } else if ledger.is_immediate() {
            reservations.reserve(now_ms, self.waiting.reservation_demand(), prefetcher, ledger);
        }
        // Pass the IDs that were skipped, or acknowledged with the tokens of an earlier dispatcher. They would otherwise
        // count as prefetched, and delay the next read.
        prefetcher.advance(prefetcher.first_new(ledger));
        if self.contact.is_cut_off {
            self.waiting.reject_uncommitted(effects);
        }
        if !is_lingering {
            self.waiting.time_out(now_ms, prefetcher.reads(), is_releasing, effects);
        }
        if self.contact.is_cut_off {
            self.unsent.reject(None, PopRejection::CutOff, now_ms, &mut self.messages, effects);
        }
        let need = match missing.map_or_else(|| self.prefetch_need(), ReadNeed::Refetch) {
            ReadNeed::Nothing => self.recheck_need(now_ms),
            need => need,
        };
        effects.extend(self.messages.prefetcher.next_read(now_ms, need, &self.messages.ledger));

        let ledger = &mut self.messages.ledger;
        ledger.acks_mut().time_out_acks(now_ms, effects);
        ledger.acks_mut().set_may_start_early(self.is_rarely_called && self.waiting.is_empty());
        ledger.commit_if_due(now_ms, is_releasing, effects);
        if is_releasing {
            self.end_if_released(now_ms, effects);
        }
    }

    /// Ends a dispatcher that is releasing, once everything is committed and no seek is being prepared.
    fn end_if_released(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        let is_settled = self.messages.ledger.acks().is_settled();
        if let Some(seek) = self.seek.as_mut().filter(|_| is_settled) {
            effects.extend(seek.acks.drain(..).map(|ack| Effect::Acked { ack }));
        }
        if let Some(seek) = self.seek.take_if(|seek| now_ms >= seek.until_ms) {
            let reject = |ack| Effect::AckRejected { ack, reason: AckRejection::Uncommitted };
            effects.extend(seek.acks.into_iter().map(reject));
        }
        if is_settled && self.seek.is_none() {
            self.end(now_ms, effects);
        }
    }

    /// Responds to the waiting Pops that can receive something, oldest first. Returns the first evicted ID
    /// that one of them needs.
    fn serve(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) -> Option<MessageId> {
        let (messages, unsent, mut missing) = (&mut self.messages, &mut self.unsent, None);
        // Once an ordinary Pop is blocked, all later ordinary Pops are blocked for the same reason.
        let mut exhausted: Option<Blocked> = None;
        self.waiting.serve(|waiting| {
            let pop = &waiting.pop;
            let is_ordinary = !waiting.has_redeliveries
                && pop.shard.is_none()
                && selected_partitions(pop, &messages.ledger).is_none()
                && !messages.ledger.outstanding().has_own(&pop.into());
            let result = match exhausted {
                Some(blocked) if is_ordinary => Err(blocked),
                _ => Response::build(waiting, now_ms, messages),
            };
            let blocked = match result {
                Ok(response) => {
                    effects.extend(unsent.pass(pop, response, now_ms, &mut messages.ledger));
                    return Ok(());
                }
                Err(blocked) => blocked,
            };
            let acks = messages.ledger.acks_mut();
            match blocked {
                Blocked::Evicted(id) => missing = missing.or(Some(id)),
                Blocked::Unconfirmed => {
                    if waiting.awaited_commit.is_none_or(|number| number <= acks.last_confirmed_commit()) {
                        waiting.awaited_commit = Some(acks.request_commit_number());
                    }
                }
                // A confirmation is not kept for a message that comes later.
                _ => waiting.awaited_commit = None,
            }
            if is_ordinary
                && !matches!(blocked, Blocked::Isolation | Blocked::ClientFull | Blocked::Unconfirmed)
            {
                exhausted = Some(blocked);
            }
            Err(blocked)
        });
        missing
    }

    /// Returns the new messages that are worth reading now.
    fn prefetch_need(&self) -> ReadNeed {
        if self.phase >= Phase::Releasing {
            return ReadNeed::Nothing;
        }
        let MessageState { ledger, prefetcher, .. } = &self.messages;
        let check_at_ms =
            self.waiting.check_at(prefetcher.reads(), ledger.outstanding().ready().has_failing());
        prefetcher.need(ledger, self.has_waiting() || self.messages.must_read_new(), check_at_ms)
    }

    /// Returns the read that shows whether a corrupt message has been restored. It is repeated without a Pop while the diagnosis
    /// can report that message, because the advice to give it up must end by itself.
    fn recheck_need(&self, now_ms: u64) -> ReadNeed {
        let MessageState { ledger, prefetcher, .. } = &self.messages;
        if self.phase >= Phase::Releasing
            || !diagnosis::may_report_corruption(ledger.outstanding(), &self.waiting, &self.activity, now_ms)
        {
            return ReadNeed::Nothing;
        }
        match prefetcher.reads().failed_refetch() {
            Some(id) if ledger.outstanding().contains(id) && !ledger.merge().is_trimmed(id) => {
                ReadNeed::Refetch(id)
            }
            _ => prefetcher.need(ledger, true, None),
        }
    }

    /// Holds back the waiting Pops until `until_ms` or the next event, if the read of this step has skipped messages
    /// and the next read can add to a response that is not full. With `None`, they were not held back before.
    fn linger(&mut self, now_ms: u64, until_ms: Option<u64>) {
        let until_ms = until_ms.unwrap_or(now_ms + LINGER_MS);
        let MessageState { prefetcher, skips, .. } = &self.messages;
        let should_linger = skips.has_skipped()
            && now_ms < until_ms
            && prefetcher.reads().has_more()
            && (1..self.waiting.oldest_demand()).contains(&prefetcher.buffer().ahead_count())
            && matches!(self.prefetch_need(), ReadNeed::Prefetch { .. });
        self.linger_until_ms = should_linger.then_some(until_ms);
    }

    /// Ends the dispatcher, and redirects all waiting Pops and acks to its successor.
    fn end(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        self.phase = Phase::Ended;
        self.waiting.reject_all(PopRejection::NotDispatcher, effects);
        self.unsent.reject(None, PopRejection::NotDispatcher, now_ms, &mut self.messages, effects);
        self.messages.ledger.acks_mut().redirect_acks(effects);
        let seeks = self.seek.take().into_iter().flat_map(|seek| seek.acks);
        effects.extend(seeks.map(|ack| Effect::AckRejected { ack, reason: AckRejection::NotDispatcher }));
        effects.push(Effect::Ended);
    }
}
