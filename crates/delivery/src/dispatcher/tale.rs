//! What became of one message so far.

use super::effect::Pop;
use super::keys::{Holder, Key};
use super::outstanding::Client;
use crate::position::Counts;

#[derive(Clone, Debug)]
pub(super) struct Tale {
    pub(super) key: Option<Key>,
    /// Under earlier dispatchers.
    before: Counts,
    /// The client that received it last.
    pub(super) last: Option<Client>,
    /// Who had it last, unless it was given back.
    holder: Option<Holder>,
    /// Of the attempts, the first from which on it was always this client's.
    pub(super) since: u32,
    /// How often it was handed out by this dispatcher.
    pub(super) attempt: u32,
    /// Attempts that do not count as failures, for example because a lower message of the key was not acknowledged.
    spared: u32,
    /// The last of these.
    spared_at: u32,
    /// Attempts that the client released. They are spared, and not included in the attempt number that clients see.
    released: u32,
    /// The last attempt for which [`Tale::record_failure`] was called.
    failed_at: u32,
    /// Whether the message may have crashed a client together with others, and is therefore delivered alone.
    pub(super) is_suspect: bool,
    pub(super) nacks: u32,
    /// It went to the dead letter topic, or perhaps did: no token speaks for it any more.
    pub(super) is_condemned: bool,
}

/// What is handed out now, as it is told to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    /// Of this dispatcher.
    pub(super) number: u32,
    /// Of all dispatchers, as far as they are counted.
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

    /// Deliveries that were in vain, if the present one is.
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

    /// The client has released the current attempt. If the attempt has failed already, it still counts.
    pub(super) fn release(&mut self) {
        if self.failed_at < self.attempt {
            self.spare();
            self.released += 1;
        }
        self.is_let_go();
    }

    /// Its client has let go of it.
    pub(super) fn is_let_go(&mut self) {
        self.holder = None;
    }

    /// Who may have it again by the token of `attempt`, if nobody else was given it since.
    pub(super) fn had_by(&self, attempt: u32) -> Option<(Client, Holder)> {
        let is_last = (self.since..=self.attempt).contains(&attempt) && !self.is_condemned;
        self.last.clone().zip(self.holder.clone()).filter(|_| is_last)
    }

    /// It is handed out.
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
