//! The delivery attempts of one message.

use trunkline_position::AttemptCounts;

use super::keys::KeyOwner;
use crate::dispatcher::client::{Client, Key};
use crate::dispatcher::effect::Pop;

/// The number of unread deliveries of one message that do not count as attempts.
const UNREAD_MAX: u8 = 5;
/// The number of rate-limited deliveries of one message that do not count as attempts.
const RATE_LIMITED_MAX: u8 = 10;

/// The delivery attempts of one unacknowledged message. Used to validate its tokens, and to decide when to
/// dead-letter it.
#[derive(Clone, Debug)]
pub(crate) struct DeliveryHistory {
    /// `None` also while the key is unindexed. See [`Outstanding::key`](super::Outstanding::key).
    pub(crate) key: Option<Key>,
    /// The failed attempts under earlier dispatchers.
    inherited: AttemptCounts,
    /// The client that received it last.
    pub(crate) last: Option<Client>,
    /// The key owner of the last delivery. `None` after a nack or a release.
    owner: Option<KeyOwner>,
    /// The first of the consecutive attempts that went to `last`.
    pub(crate) since: u32,
    /// The number of deliveries by this dispatcher.
    pub(crate) attempt: u32,
    /// The time of the last delivery, from which the processing time counts. A throttled download moves it.
    pub(crate) delivered_at_ms: u64,
    /// Attempts that do not count as failures, for example because a lower message of the key was not acknowledged.
    excused: u32,
    /// The last attempt that was excused.
    excused_at: u32,
    /// Attempts that the client released. They are excused, and not included in the attempt number that
    /// clients see.
    released: u32,
    /// The last attempt for which [`DeliveryHistory::record_failure`] was called.
    failed_at: u32,
    /// Whether the message may have crashed a client together with others, and is therefore delivered alone.
    pub(super) is_suspect: bool,
    pub(super) nacks: u32,
    /// The delay that a nack of the last delivery has asked for. Used to recognize a repeated nack.
    pub(super) nack_delay_ms: Option<u64>,
    /// The number of nacks that have changed the delay after the last delivery had ended.
    pub(super) delay_changes: u8,
    /// Whether a push to the dead-letter topic has started. From then on no token of the message is valid.
    pub(super) is_dead_lettered: bool,
    /// Whether the last delivery has failed because the client's next Pop did not acknowledge it.
    pub(crate) is_left_out: bool,
    /// The number of the Pop whose response has made the last delivery.
    pub(super) response: u64,
    /// Whether the last delivery is unread unless its stream confirms `response`. See the module `receipts`.
    pub(super) needs_receipt: bool,
    /// The number of unread deliveries that were excused.
    pub(super) unread: u8,
    /// The number of rate-limited deliveries that were excused.
    rate_limited: u8,
    /// Whether the message was found to need a dead letter, for example because of its TTL.
    pub(super) is_undeliverable: bool,
    /// Whether an ack of the last delivery must wait for those of the earlier messages of its key.
    pub(super) acks_in_key_order: bool,
    /// Whether such an ack is waiting. No client holds the message then.
    pub(super) is_ack_deferred: bool,
    /// Whether the last delivery is an exactly-once delivery, whose ack deadline is committed.
    pub(crate) is_leased: bool,
    /// The end of the lease that was last recorded for that delivery. 0 if there is none, or the delivery has failed since.
    pub(super) lease_end_ms: u64,
}

/// The numbers that describe one delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attempt {
    /// The attempt number within this dispatcher, which the token carries.
    pub(crate) number: u32,
    /// The attempt number shown to the client. Includes the committed attempts of earlier dispatchers.
    pub(crate) reported: u32,
    pub(crate) nacks: u32,
}

impl Attempt {
    /// The delivery of a message that has never failed.
    pub(crate) const FIRST: Self = Self { number: 1, reported: 1, nacks: 0 };
}

impl DeliveryHistory {
    pub(super) fn new(key: Option<Key>, inherited: AttemptCounts) -> Self {
        Self {
            key,
            inherited,
            last: None,
            owner: None,
            since: 1,
            attempt: 0,
            delivered_at_ms: 0,
            excused: 0,
            excused_at: 0,
            released: 0,
            failed_at: 0,
            is_suspect: false,
            nacks: 0,
            nack_delay_ms: None,
            delay_changes: 0,
            is_dead_lettered: false,
            is_left_out: false,
            response: 0,
            needs_receipt: false,
            unread: 0,
            rate_limited: 0,
            is_undeliverable: false,
            acks_in_key_order: false,
            is_ack_deferred: false,
            is_leased: false,
            lease_end_ms: 0,
        }
    }

    /// Returns the failed attempts, assuming that the current attempt fails.
    pub(crate) fn counts(&self) -> AttemptCounts {
        AttemptCounts {
            deliveries: self.inherited.deliveries.saturating_add(self.attempt - self.excused),
            nacks: self.inherited.nacks.saturating_add(self.nacks),
            delay: None,
        }
    }

    /// Returns the attempts that have failed so far, while a client holds the message.
    pub(super) fn failed_counts(&self) -> AttemptCounts {
        let (counts, is_open) = (self.counts(), self.failed_at.max(self.excused_at) < self.attempt);
        AttemptCounts { deliveries: counts.deliveries - u32::from(is_open), ..counts }
    }

    /// Returns the number of deliveries as clients see it, including those of earlier dispatchers.
    pub(crate) fn reported_attempts(&self) -> u32 {
        self.inherited.deliveries.saturating_add(self.attempt - self.released)
    }

    /// Returns the client that received the message last, unless it has nacked or released it.
    pub(crate) fn unanswered_by(&self) -> Option<&Client> {
        self.last.as_ref().filter(|_| self.owner.is_some())
    }

    /// Records that the current attempt failed without a nack. Returns false if that was recorded before.
    pub(super) fn record_failure(&mut self) -> bool {
        self.lease_end_ms = 0;
        std::mem::replace(&mut self.failed_at, self.attempt) < self.attempt
    }

    /// Does not count the current attempt as a failure.
    pub(super) fn excuse(&mut self) {
        if self.excused_at < self.attempt {
            self.excused += 1;
            self.excused_at = self.attempt;
        }
    }

    /// Records that the client has released the current attempt. If the attempt has already failed, it still
    /// counts.
    pub(super) fn release(&mut self) {
        if self.failed_at < self.attempt {
            self.excuse();
            self.released += 1;
        }
        self.clear_owner();
    }

    /// Returns the stream and the response that must confirm the last delivery, if any must.
    pub(super) fn awaited_receipt(&self) -> Option<(&Client, u64)> {
        self.last.as_ref().filter(|_| self.needs_receipt).map(|client| (client, self.response))
    }

    /// Does not count the current attempt, which its client has not read. Returns false if it must count.
    pub(super) fn excuse_unread(&mut self) -> bool {
        let is_excused = self.unread < UNREAD_MAX && self.record_failure();
        if is_excused {
            self.excuse();
            (self.released, self.unread) = (self.released + 1, self.unread + 1);
        }
        is_excused
    }

    /// Does not count the current attempt, which a rate limit has rejected, unless that has happened too often.
    pub(super) fn excuse_rate_limited(&mut self) {
        // These are the nacks that earlier dispatchers have not counted.
        let earlier = self.inherited.nacks.saturating_sub(self.inherited.deliveries);
        if earlier < u32::from(RATE_LIMITED_MAX - self.rate_limited) {
            self.excuse();
            self.rate_limited += 1;
        }
    }

    /// Makes the current attempt the last of `attempts_max`, even if it is excused.
    pub(super) fn use_up(&mut self, attempts_max: u32) {
        self.excuse();
        self.inherited.deliveries += attempts_max.saturating_sub(self.counts().deliveries);
    }

    /// Returns the number of failed attempts, including the rate-limited ones.
    pub(super) fn failures(&self) -> u32 {
        self.counts().deliveries.saturating_add(self.rate_limited.into())
    }

    /// Records that the client has given up the message, so it can no longer extend the deadline.
    pub(super) fn clear_owner(&mut self) {
        self.owner = None;
    }

    /// Returns the client that received `attempt` if it may still reclaim the message, because no other
    /// client has received it since.
    pub(super) fn last_recipient(&self, attempt: u32) -> Option<(Client, KeyOwner)> {
        let is_last = (self.since..=self.attempt).contains(&attempt) && !self.is_dead_lettered;
        self.last.clone().zip(self.owner.clone()).filter(|_| is_last)
    }

    /// Records a new delivery to the client of `pop`.
    pub(super) fn record_delivery(&mut self, pop: &Pop, now_ms: u64) -> Attempt {
        let client = &pop.client;
        self.attempt += 1;
        (self.delivered_at_ms, self.nack_delay_ms, self.delay_changes) = (now_ms, None, 0);
        let has_identity = matches!(client, Client::Named(..) | Client::Stream(_));
        if !has_identity || pop.options.latest_token_only || self.last.as_ref() != Some(client) {
            self.since = self.attempt;
        }
        (self.response, self.is_left_out, self.is_ack_deferred) = (pop.number, false, false);
        self.needs_receipt = pop.options.confirms_receipt && matches!(client, Client::Stream(_));
        self.acks_in_key_order = pop.options.acks_in_key_order;
        (self.is_leased, self.lease_end_ms) = (pop.options.exactly_once, 0);
        self.last = Some(client.clone());
        self.owner = Some(pop.into());
        Attempt { number: self.attempt, reported: self.reported_attempts(), nacks: self.counts().nacks }
    }
}
