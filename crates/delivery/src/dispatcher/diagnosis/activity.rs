//! Observes the events of a dispatcher, and keeps the history that a diagnosis needs. The cost is a few lookups per
//! event, and one pass over the messages of a read.

use trunkline_types::MessageId;

use super::clients::{ClientReport, ClientTable};
use crate::dispatcher::client::Client;
use crate::dispatcher::effect::Event;
use crate::dispatcher::ledger::Outstanding;
use crate::dispatcher::merge::Merge;
use crate::dispatcher::payload::{Payload, id_count};
use crate::token::Token;

/// The oldest message that is neither acknowledged nor expired. It may not exist yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Oldest {
    id: MessageId,
    /// Whether a store has reported that it exists.
    exists: bool,
    /// The last time at which `id` or `exists` changed.
    pub(super) since_ms: u64,
    /// The number of its deliveries by this dispatcher.
    attempt: u32,
    /// The time of its last delivery, or `since_ms` if that is later.
    pub(super) attempted_ms: u64,
}

/// The kinds of background work whose last attempt has failed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Failures {
    pub(super) read: bool,
    /// The message that the failed read found corrupt on every replica.
    pub(super) corrupt_id: Option<MessageId>,
    pub(super) commit: bool,
    pub(super) dead_letter: bool,
}

/// The recent history of one dispatcher.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    clients: ClientTable,
    oldest: Oldest,
    failures: Failures,
    watermark: MessageId,
}

impl Activity {
    pub(super) fn clients(&self) -> &ClientTable {
        &self.clients
    }

    pub(super) fn oldest(&self) -> Oldest {
        self.oldest
    }

    pub(super) fn failures(&self) -> Failures {
        self.failures
    }

    /// Returns the highest ID that exists according to the dispatcher's own reads.
    pub(super) fn watermark(&self) -> MessageId {
        self.watermark
    }

    pub(crate) fn record_report(&mut self, now_ms: u64, client: &Client, report: ClientReport) {
        self.clients.record_report(now_ms, client, report);
    }

    /// Records an event before the dispatcher handles it.
    pub(crate) fn record_event<M: Payload>(
        &mut self,
        now_ms: u64,
        event: &Event<M>,
        outstanding: &Outstanding,
        merge: &Merge,
    ) {
        let mut record_call = |sender: Option<&Client>, settles| {
            if let Some(client) = sender {
                self.clients.record_call(now_ms, client, settles);
            }
        };
        match event {
            Event::Ack { tokens, .. }
            | Event::AckUnconfirmed { tokens }
            | Event::ReleaseDeliveries { tokens, .. } => {
                record_call(tokens.iter().find_map(|token| recipient(token, outstanding, merge)), true);
            }
            Event::Nack { tokens, .. } => {
                record_call(tokens.iter().find_map(|nack| recipient(&nack.token, outstanding, merge)), true);
            }
            Event::Extend { tokens, .. } => {
                record_call(tokens.iter().find_map(|(token, _)| recipient(token, outstanding, merge)), false);
            }
            Event::Pop(pop) => {
                let settles = !pop.acked_tokens.is_empty()
                    || (matches!(pop.client, Client::Anonymous(_))
                        && outstanding.held_count(&pop.client) > 0);
                self.clients.record_pop(now_ms, pop, settles);
            }
            Event::Disconnected { client } | Event::Stopped { client } => self.clients.remove(client),
            Event::Read { first_id, messages, has_more, .. } => {
                (self.failures.read, self.failures.corrupt_id) = (false, None);
                let end = first_id.saturating_add(id_count(messages) + u64::from(*has_more));
                self.watermark = self.watermark.max(end.saturating_sub(1));
            }
            Event::ReadRanges { messages, .. } => {
                (self.failures.read, self.failures.corrupt_id) = (false, None);
                self.watermark = messages.last().map_or(self.watermark, |(id, _)| self.watermark.max(*id));
            }
            Event::Lost { .. } | Event::ReadNew { .. } => {
                (self.failures.read, self.failures.corrupt_id) = (false, None);
            }
            Event::ReadFailed { corrupt_id, .. } => {
                (self.failures.read, self.failures.corrupt_id) = (true, *corrupt_id);
            }
            Event::Committed { .. } => self.failures.commit = false,
            Event::CommitFailed { .. } => self.failures.commit = true,
            Event::DeadLettersPushed { failed, .. } => self.failures.dead_letter = !failed.is_empty(),
            _ => {}
        }
    }

    /// Records the oldest unacknowledged message after the dispatcher has handled an event.
    pub(crate) fn record_oldest(
        &mut self,
        now_ms: u64,
        id: MessageId,
        outstanding: &Outstanding,
        merge: &Merge,
    ) {
        if !merge.is_identity() {
            // The IDs of reads are packed, but every merged message exists.
            self.watermark = merge.end() - 1;
        }
        let exists = id <= self.watermark;
        let attempt = outstanding.history(id).map_or(0, |history| history.attempt);
        if (id, exists) != (self.oldest.id, self.oldest.exists) {
            self.oldest = Oldest { id, exists, since_ms: now_ms, attempt, attempted_ms: now_ms };
        } else if attempt > self.oldest.attempt {
            (self.oldest.attempt, self.oldest.attempted_ms) = (attempt, now_ms);
        }
        if let Some((client, _)) = outstanding.holder(id) {
            self.clients.record_holding_oldest(now_ms, client);
        }
    }
}

/// Returns the client that received `token`, unless its message is acknowledged or has gone to another client. Acks
/// do not name their sender.
fn recipient<'a>(token: &Token, outstanding: &'a Outstanding, merge: &Merge) -> Option<&'a Client> {
    let Token::Delivery(token) = token else { return None };
    outstanding
        .history(merge.merged(token.first_id()))
        .filter(|history| token.attempt >= history.since)?
        .last
        .as_ref()
}
