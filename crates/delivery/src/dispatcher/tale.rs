//! The delivery attempts of one message.

use super::effect::Pop;
use super::keys::{Holder, Key};
use super::outstanding::Client;
use crate::position::Counts;

/// The delivery attempts of one unacknowledged message. Used to validate its tokens, and to decide when to
/// dead-letter it.
#[derive(Clone, Debug)]
pub(super) struct Tale {
    pub(super) key: Option<Key>,
    /// The failed attempts under earlier dispatchers.
    before: Counts,
    /// The client that received it last.
    pub(super) last: Option<Client>,
    /// The key owner of the last delivery. `None` after a nack or a release.
    holder: Option<Holder>,
    /// The first of the consecutive attempts that went to `last`.
    pub(super) since: u32,
    /// The number of deliveries by this dispatcher.
    pub(super) attempt: u32,
    /// Attempts that do not count as failures, for example because a lower message of the key was not acknowledged.
    spared: u32,
    /// The last attempt that was excused.
    spared_at: u32,
    /// Attempts that the client released. They are excused, and not included in the attempt number that
    /// clients see.
    released: u32,
    /// The last attempt for which [`DeliveryHistory::record_failure`] was called.
    failed_at: u32,
    /// Whether the message may have crashed a client together with others, and is therefore delivered alone.
    pub(super) is_suspect: bool,
    pub(super) nacks: u32,
    /// Whether a push to the dead-letter topic has started. From then on no token of the message is valid.
    pub(super) is_condemned: bool,
}

/// The numbers that describe one delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    /// The attempt number within this dispatcher, which the token carries.
    pub(super) number: u32,
    /// The attempt number shown to the client. Includes the committed attempts of earlier dispatchers.
    pub(super) told: u32,
    pub(super) nacks: u32,
}

impl Tale {
    pub(super) fn new(key: Option<Key>, before: Counts) -> Self {
        Self {
            key,
            before,
            last: None,
            holder: None,
            since: 1,
            attempt: 0,
            spared: 0,
            spared_at: 0,
            released: 0,
            failed_at: 0,
            is_suspect: false,
            nacks: 0,
            is_condemned: false,
        }
    }

    /// Returns the failed attempts, assuming that the current attempt fails.
    pub(super) fn counts(&self) -> Counts {
        Counts {
            deliveries: self.before.deliveries.saturating_add(self.attempt - self.spared),
            nacks: self.before.nacks.saturating_add(self.nacks),
        }
    }

    /// Records that the current attempt failed without a nack. Returns false if that was recorded before.
    pub(super) fn record_failure(&mut self) -> bool {
        std::mem::replace(&mut self.failed_at, self.attempt) < self.attempt
    }

    /// Does not count the current attempt as a failure.
    pub(super) fn spare(&mut self) {
        if self.spared_at < self.attempt {
            self.spared += 1;
            self.spared_at = self.attempt;
        }
    }

    /// Records that the client has released the current attempt. If the attempt has already failed, it still
    /// counts.
    pub(super) fn release(&mut self) {
        if self.failed_at < self.attempt {
            self.spare();
            self.released += 1;
        }
        self.is_let_go();
    }

    /// Records that the client has given up the message, so it can no longer extend the deadline.
    pub(super) fn is_let_go(&mut self) {
        self.holder = None;
    }

    /// Returns the client that received `attempt` if it may still reclaim the message, because no other
    /// client has received it since.
    pub(super) fn had_by(&self, attempt: u32) -> Option<(Client, Holder)> {
        let is_last = (self.since..=self.attempt).contains(&attempt) && !self.is_condemned;
        self.last.clone().zip(self.holder.clone()).filter(|_| is_last)
    }

    /// Records a new delivery to the client of `pop`.
    pub(super) fn goes_to(&mut self, pop: &Pop) -> Attempt {
        let client = &pop.client;
        self.attempt += 1;
        let is_known = matches!(client, Client::Named(_) | Client::Stream(_));
        if !is_known || self.last.as_ref() != Some(client) {
            self.since = self.attempt;
        }
        self.last = Some(client.clone());
        self.holder = Some(pop.into());
        let told = self.before.deliveries.saturating_add(self.attempt - self.released);
        Attempt { number: self.attempt, told, nacks: self.counts().nacks }
    }
}
