//! Explains why a subscription makes no progress.
//!
//! A subscription is *stalled* if its oldest unacknowledged message has not changed for [`STALL_AFTER_MS`], and the
//! state of that message shows a cause. A subscription that advances is therefore never stalled, however large its
//! lag. A fault that affects a later message is reported when that message becomes the oldest.

mod clients;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trunkline_types::MessageId;

pub use clients::{ClientOrigin, ClientReport, Pause, StreamCredit};

use super::client::{Client, Key, KeyShard};
use super::effect::Event;
use super::ledger::{DeliveryHistory, Ledger, Outstanding};
use super::merge::Merge;
use super::messages::MessageState;
use super::payload::{Payload, id_count};
use super::skips::Skips;
use super::waiting::WaitingPops;
use crate::token::Token;
#[cfg(test)]
pub(super) use clients::CLIENTS_MAX;
use clients::{ClientActivity, ClientTable};

/// The time for which the same message must be the oldest unacknowledged one before a stall is reported.
pub const STALL_AFTER_MS: u64 = 10_000;
/// The number of deliveries from which a message is a poison message.
const POISON_ATTEMPTS: u32 = 3;
/// How long after its last delivery a poison message explains why no client is connected: it crashes them.
const CRASH_LOOP_MS: u64 = 60_000;
/// The time that a client may take for a message while other messages wait, unless it is known to be slow.
const PROCESSING_WITH_BACKLOG_MS: u64 = 30_000;

/// The clients of a subscription, and the reason for its stall.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnosis {
    /// The connected clients: the last recipient of `oldest` first, and then by outstanding messages, descending.
    pub clients: Vec<ClientStatus>,
    /// The packed ID of the oldest message that is neither acknowledged nor expired. It may not exist yet.
    pub oldest: MessageId,
    /// The attempts of `oldest`, if it has been delivered.
    pub attempts: Option<MessageAttempts>,
    /// `None` if the subscription is caught up or advancing, or if its clients are within their ack deadlines.
    pub stall: Option<Stall>,
}

/// A connected client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientStatus {
    /// The client. All clients without an ID are listed as [`Client::TokensOnly`].
    pub client: Client,
    /// The last report of its pop server.
    pub report: ClientReport,
    /// Whether it has a Pop that waits for messages.
    pub is_waiting: bool,
    /// The number of messages that it holds.
    pub outstanding: u64,
    /// The time since its last Pop, ack, nack, release or deadline extension.
    pub since_activity_ms: u64,
    /// The time since its last ack, nack or release.
    pub since_ack_ms: Option<u64>,
}

impl ClientStatus {
    /// Returns the reason why the client requests no messages, if it is a paused stream.
    pub fn pause(&self) -> Option<Pause> {
        self.report.pause.filter(|_| !self.is_waiting)
    }
}

/// The delivery attempts of an unacknowledged message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageAttempts {
    /// The number of deliveries, including the failed ones of earlier dispatchers.
    pub deliveries: u32,
    /// The number of nacks.
    pub nacks: u32,
    /// The client that last received it from this dispatcher.
    pub client: Option<Client>,
    /// Whether `client` still holds it.
    pub is_held: bool,
    /// The latest error text of a nack.
    pub error: Option<Arc<str>>,
}

/// The reason why [`Diagnosis::oldest`] stays unacknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stall {
    /// No client is connected.
    NoConsumer,
    /// No client requests this key shard, which contains the message.
    MissingShard(KeyShard),
    /// The client that received the message neither acknowledges nor nacks anything.
    StuckConsumer {
        /// The client.
        client: Client,
        /// The number of messages that it holds, or that have timed out with it.
        unacknowledged: u64,
        /// How long it has been silent.
        silent_ms: u64,
    },
    /// Every client that could receive the message is a paused stream. Holds one of them.
    Paused(Box<ClientStatus>),
    /// The message is delivered again and again.
    PoisonMessage {
        /// The number of other messages that have failed as often, not counting those that follow one of their key.
        others: u64,
    },
    /// Messages with the same key wait.
    BlockedKey {
        /// Their number.
        waiting: usize,
        /// The client that holds the key. `None` if the message waits for its retry delay.
        holder: Option<Client>,
    },
    /// The subscription has [`UNACKNOWLEDGED_MAX`](trunkline_types::limits::UNACKNOWLEDGED_MAX) unacknowledged messages.
    WindowFull,
    /// Clients hold [`HELD_MESSAGES_MAX`](trunkline_types::limits::HELD_MESSAGES_MAX) messages.
    TooManyHeld,
    /// The message is out of attempts or past its TTL, and pushes to the dead-letter topic fail.
    DeadLetterFailing,
    /// Reads from the stores fail.
    ReadsFailing {
        /// The packed ID of the message that is corrupt on every replica, if that is the cause.
        corrupt_id: Option<MessageId>,
    },
    /// Commits to the position group fail.
    CommitsFailing,
}

/// See [`Dispatcher::diagnose`](super::Dispatcher::diagnose).
pub(super) fn diagnose<M: Payload>(
    MessageState { ledger, prefetcher, skips, .. }: &MessageState<M>,
    waiting: &WaitingPops,
    activity: &Activity,
    now_ms: u64,
    packed_watermark: MessageId,
) -> Diagnosis {
    let (id, merge) = (ledger.oldest_unfinished(), ledger.merge());
    let unmerged = merge.cursor(packed_watermark).filter(|cursor| *cursor <= packed_watermark);
    let watermark = match unmerged {
        _ if merge.is_identity() => packed_watermark.max(activity.watermark()),
        Some(_) => merge.end(),
        None => activity.watermark(),
    };
    let outstanding = ledger.outstanding();
    let inherited = outstanding.initial_history(id, None);
    let history = outstanding.history(id).or_else(|| outstanding.dead_lettering(id)).unwrap_or(&inherited);
    let mut clients = connected_clients(outstanding, waiting, activity, now_ms);
    let first = history.last.as_ref().map(ClientTable::key);
    clients.sort_by_key(|status| (Some(&status.client) != first, Reverse(status.outstanding)));
    let (is_held, next) = (outstanding.holder(id).is_some(), prefetcher.buffer().next());
    let oldest = OldestMessage {
        ledger,
        skips,
        activity,
        now_ms,
        watermark,
        next,
        id,
        history,
        key: outstanding.key(id).or(history.key),
        is_held,
        clients: &clients,
    };
    let stall = if id <= watermark && activity.is_oldest_old(now_ms) { oldest.stall() } else { None };
    let (deliveries, nacks) = (history.reported_attempts(), history.counts().nacks);
    let attempts = (deliveries > 0).then(|| MessageAttempts {
        deliveries,
        nacks,
        client: history.last.clone(),
        is_held,
        error: ledger.error(id).cloned(),
    });
    Diagnosis { clients, oldest: merge.packed(id).or(unmerged).unwrap_or_default(), attempts, stall }
}

/// Returns whether the last read has found a corrupt message, and a connected client requests messages.
pub(super) fn may_report_corruption(
    outstanding: &Outstanding,
    waiting: &WaitingPops,
    activity: &Activity,
    now_ms: u64,
) -> bool {
    activity.failures().corrupt_id.is_some()
        && connected_clients(outstanding, waiting, activity, now_ms)
            .iter()
            .any(|status| status.pause().is_none())
}

fn connected_clients(
    outstanding: &Outstanding,
    waiting: &WaitingPops,
    activity: &Activity,
    now_ms: u64,
) -> Vec<ClientStatus> {
    let waiting: BTreeSet<&Client> = waiting.clients().map(ClientTable::key).collect();
    let mut held: BTreeMap<&Client, u64> = BTreeMap::new();
    for (client, count) in outstanding.holders() {
        *held.entry(ClientTable::key(client)).or_default() += count;
    }
    let mut clients = Vec::new();
    for (client, activity) in activity.clients().iter() {
        let (is_waiting, outstanding) = (waiting.contains(client), held.get(client).copied().unwrap_or(0));
        if is_waiting || outstanding > 0 || now_ms < activity.timeout_ms(client) {
            clients.push(ClientStatus {
                client: client.clone(),
                report: activity.report.clone(),
                is_waiting,
                outstanding,
                since_activity_ms: now_ms.saturating_sub(activity.active_ms),
                since_ack_ms: activity.settled_ms.map(|at_ms| now_ms.saturating_sub(at_ms)),
            });
        }
    }
    clients
}

/// The oldest unacknowledged message, with the state that determines why it is still unacknowledged.
struct OldestMessage<'a> {
    ledger: &'a Ledger,
    skips: &'a Skips,
    activity: &'a Activity,
    now_ms: u64,
    watermark: MessageId,
    /// The first ID that has been neither delivered nor skipped.
    next: MessageId,
    id: MessageId,
    history: &'a DeliveryHistory,
    key: Option<Key>,
    is_held: bool,
    clients: &'a [ClientStatus],
}

impl OldestMessage<'_> {
    /// Returns the first cause that applies. Causes come before their effects: a poison message, for example, also
    /// blocks its key, whose messages can fill the window.
    fn stall(&self) -> Option<Stall> {
        let failures = self.activity.failures();
        if !self.is_held && self.eligible_clients().next().is_none() {
            let is_crash_loop = self.history.attempt > 0 && self.since_attempt_ms() < CRASH_LOOP_MS;
            return self.poison().filter(|_| is_crash_loop).or_else(|| Some(self.missing_client()));
        }
        if failures.commit {
            return Some(Stall::CommitsFailing);
        }
        if failures.dead_letter
            && !self.is_held
            && (self.ledger.policy().is_out_of_attempts(self.history.counts())
                || self.skips.is_dead_lettered_for_ttl(self.id, self.ledger))
        {
            return Some(Stall::DeadLetterFailing);
        }
        if failures.read && !self.is_held && self.paused().is_none() {
            return Some(Stall::ReadsFailing { corrupt_id: failures.corrupt_id });
        }
        self.poison()
            .or_else(|| self.blocked_key())
            .or_else(|| self.stuck_consumer())
            .or_else(|| self.paused())
            .or_else(|| self.window_full())
    }

    /// Returns the connected clients whose key shard contains the message.
    fn eligible_clients(&self) -> impl Iterator<Item = &ClientStatus> {
        self.clients.iter().filter(|status| status.report.shard.is_none_or(|shard| shard.contains(self.key)))
    }

    fn since_attempt_ms(&self) -> u64 {
        self.now_ms.saturating_sub(self.activity.oldest().attempted_ms)
    }

    /// Returns the connected client that holds the message or has let it time out, and how long it has been silent.
    fn silent_client(&self) -> Option<(&Client, &ClientActivity, u64)> {
        let client = ClientTable::key(self.history.unanswered_by()?);
        self.clients.iter().find(|status| status.client == *client)?;
        let activity = self.activity.clients().get(client)?;
        Some((client, activity, self.now_ms.saturating_sub(activity.silent_since_ms?)))
    }

    /// Returns the number of messages that `client` holds, or that have timed out with it.
    fn unanswered(&self, client: &Client) -> u64 {
        let histories = self.ledger.outstanding().histories();
        let own =
            histories.filter(|(history, _)| history.unanswered_by().map(ClientTable::key) == Some(client));
        own.map(|(_, count)| count).sum()
    }

    /// Returns the time that a client may take for a message. That is the ack deadline, but less if other messages
    /// wait, because many subscriptions have a generous deadline. A client that has finished long jobs gets more.
    fn processing_time_ms(&self, activity: &ClientActivity) -> u64 {
        let others_wait = self.next <= self.watermark || self.ledger.outstanding().pending_len() > 0;
        let limit_ms = if others_wait { PROCESSING_WITH_BACKLOG_MS } else { u64::MAX };
        self.ledger
            .policy()
            .ack_deadline_ms
            .clamp(STALL_AFTER_MS, limit_ms)
            .max(2 * activity.longest_silence_ms)
    }

    fn missing_client(&self) -> Stall {
        let shard = self.clients.first().and_then(|status| status.report.shard);
        match shard.zip(self.key) {
            Some((KeyShard { count, .. }, key)) => {
                Stall::MissingShard(KeyShard { index: KeyShard::index_of(key, count), count })
            }
            None => Stall::NoConsumer,
        }
    }

    fn poison(&self) -> Option<Stall> {
        if self.history.reported_attempts() < POISON_ATTEMPTS || self.is_client_hung() {
            return None;
        }
        // The attempts of a message that follows another one of its key are not counted.
        let histories = self.ledger.outstanding().histories();
        let failing = histories.filter(|(history, _)| history.counts().deliveries >= POISON_ATTEMPTS);
        Some(Stall::PoisonMessage { others: failing.map(|(_, count)| count).sum::<u64>().saturating_sub(1) })
    }

    /// Returns whether the redeliveries are the client's fault, because it lets every message time out.
    fn is_client_hung(&self) -> bool {
        let (policy, acks) = (self.ledger.policy(), self.ledger.acks());
        self.silent_client().is_some_and(|(client, _, silent_ms)| {
            let has_acked_later = acks.missing(self.id..self.next).next() != Some(self.id..self.next);
            let is_stream = matches!(client, Client::Stream(_));
            silent_ms >= policy.ack_deadline_ms
                && ((policy.batches_by_client(client) && self.unanswered(client) > 1)
                    || (is_stream && !has_acked_later))
        })
    }

    fn blocked_key(&self) -> Option<Stall> {
        let (waiting, holder) = self.ledger.outstanding().blocked_by_key(self.id)?;
        let is_overdue = match holder.and_then(|holder| self.activity.clients().get(holder)) {
            Some(activity) => self.since_attempt_ms() >= self.processing_time_ms(activity),
            // A retry delay after a timeout is the effect of a stuck consumer.
            None => self.silent_client().is_none(),
        };
        let is_wanted = self.eligible_clients().any(|status| status.pause().is_none());
        (is_overdue && is_wanted).then(|| Stall::BlockedKey { waiting, holder: holder.cloned() })
    }

    fn stuck_consumer(&self) -> Option<Stall> {
        let (client, activity, silent_ms) = self.silent_client()?;
        (silent_ms >= self.processing_time_ms(activity)).then(|| Stall::StuckConsumer {
            client: client.clone(),
            unacknowledged: self.unanswered(client),
            silent_ms,
        })
    }

    fn paused(&self) -> Option<Stall> {
        let is_processed = self.is_held || self.silent_client().is_some();
        let all_paused = self.eligible_clients().all(|status| status.pause().is_some());
        let first = self.eligible_clients().next().filter(|_| all_paused && !is_processed)?;
        Some(Stall::Paused(Box::new(first.clone())))
    }

    fn window_full(&self) -> Option<Stall> {
        if self.next > self.watermark {
            None
        } else if self.next >= self.ledger.window_end() {
            Some(Stall::WindowFull)
        } else {
            (self.ledger.room_to_hold() == 0).then_some(Stall::TooManyHeld)
        }
    }
}

// Observes the events of a dispatcher, and keeps the history that a diagnosis needs. The cost is a few lookups per
// event, and one pass over the messages of a read.

/// The oldest message that is neither acknowledged nor expired. It may not exist yet.
#[derive(Clone, Copy, Debug, Default)]
struct Oldest {
    id: MessageId,
    /// Whether a store has reported that it exists.
    exists: bool,
    /// The last time at which `id` or `exists` changed.
    since_ms: u64,
    /// The number of its deliveries by this dispatcher.
    attempt: u32,
    /// The time of its last delivery, or `since_ms` if that is later.
    attempted_ms: u64,
}

/// The kinds of background work whose last attempt has failed.
#[derive(Clone, Copy, Debug, Default)]
struct Failures {
    read: bool,
    /// The message that the failed read found corrupt on every replica.
    corrupt_id: Option<MessageId>,
    commit: bool,
    dead_letter: bool,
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
    fn clients(&self) -> &ClientTable {
        &self.clients
    }

    /// Returns whether the oldest unacknowledged message has been the same for [`STALL_AFTER_MS`].
    pub(super) fn is_oldest_old(&self, now_ms: u64) -> bool {
        now_ms >= self.oldest.since_ms + STALL_AFTER_MS
    }

    fn oldest(&self) -> Oldest {
        self.oldest
    }

    fn failures(&self) -> Failures {
        self.failures
    }

    /// Returns the highest ID that exists according to the dispatcher's own reads.
    fn watermark(&self) -> MessageId {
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
                let holds = |number: &u64| outstanding.held_count(&Client::Anonymous(*number)) > 0;
                let settles = !pop.acked_tokens.is_empty() || pop.acked_pops.iter().any(holds);
                self.clients.record_pop(now_ms, pop, settles);
            }
            Event::Disconnected { client } | Event::Stopped { client } => self.clients.remove(client),
            Event::Detached { client } => self.clients.record_detached(client),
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
