//! The clients that have recently used a subscription. Only the diagnosis reads this table, so it never affects
//! delivery.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::dispatcher::client::{Client, KeyShard};
use crate::dispatcher::effect::Pop;

/// How long a stream counts as connected after its pop server last contacted the dispatcher. A pop server does that at
/// least every 20 s, and reports the end of the stream unless the server stops.
const STREAM_TIMEOUT_MS: u64 = 45_000;
/// The minimum time for which a polling client counts as connected after a call.
const POLLING_TIMEOUT_MS: u64 = 30_000;
/// The time that a client has to send its next Pop when a long poll has ended.
const NEXT_POLL_MS: u64 = 5_000;
/// How long a client is remembered after it has timed out. A client that polls rarely keeps its entry that way.
const REMEMBER_MS: u64 = 120_000;
const REMEMBER_SILENT_MS: u64 = 600_000;
/// The maximum number of entries. At the limit, the half with the oldest calls is dropped.
pub(crate) const CLIENTS_MAX: usize = 2_048;

/// The entry of all clients without an ID. Such a client changes its variant when it starts to present tokens.
static WITHOUT_ID: Client = Client::TokensOnly;

/// Where a client's calls come from. An unknown value is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientOrigin {
    /// The name of the client's principal.
    pub principal: String,
    /// The client's network address.
    pub address: String,
    /// The datacenter of the pop server that the client calls.
    pub datacenter: String,
}

/// The amount that may still be sent on a Consume stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamCredit {
    /// The number of messages.
    pub messages: u64,
    /// The number of bytes.
    pub bytes: u64,
}

/// The reason why an open Consume stream requests no messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// It has no message credit or no byte credit.
    NoCredit,
    /// Its client does not read the responses.
    NotReading,
    /// Its principal exceeds its rate quota.
    Throttled,
}

/// The facts about a client that only its own pop server knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientReport {
    /// `None` until that server has reported it.
    pub origin: Option<Arc<ClientOrigin>>,
    /// The key shard that the client requests.
    pub shard: Option<KeyShard>,
    /// The unused credit, if the client is a Consume stream.
    pub credit: Option<StreamCredit>,
    /// Set if the client is a Consume stream that requests no messages.
    pub pause: Option<Pause>,
}

/// The recent calls of one client.
#[derive(Debug, Default)]
pub(super) struct ClientActivity {
    pub(super) report: ClientReport,
    /// The time of its last Pop, ack, nack, release or deadline extension.
    pub(super) active_ms: u64,
    /// The time of its last ack, nack or release.
    pub(super) settled_ms: Option<u64>,
    /// The first time after `settled_ms` at which it held the oldest unacknowledged message.
    pub(super) silent_since_ms: Option<u64>,
    /// The longest time from `silent_since_ms` to the next ack, nack or release: its longest processing time so far.
    pub(super) longest_silence_ms: u64,
    /// The time of its last call or report.
    seen_ms: u64,
    /// The end of the wait of its last Pop.
    wait_until_ms: u64,
    /// The longest time for which it has made no call.
    longest_gap_ms: u64,
    /// Whether it is a stream that has ended, and has kept its deliveries.
    is_detached: bool,
}

impl ClientActivity {
    /// Returns the time at which `client` no longer counts as connected, unless it waits or holds a message.
    pub(super) fn timeout_ms(&self, client: &Client) -> u64 {
        if matches!(client, Client::Stream(_)) {
            return self.seen_ms + if self.is_detached { 0 } else { STREAM_TIMEOUT_MS };
        }
        let gap_ms = POLLING_TIMEOUT_MS.max(2 * self.longest_gap_ms);
        (self.seen_ms + gap_ms).max(self.wait_until_ms.saturating_add(NEXT_POLL_MS))
    }

    fn record_contact(&mut self, now_ms: u64) {
        let gap_ms = now_ms.saturating_sub(self.seen_ms.max(self.wait_until_ms));
        // A longer gap was an outage of the client, and not its polling interval.
        if gap_ms <= REMEMBER_MS {
            self.longest_gap_ms = self.longest_gap_ms.max(gap_ms);
        }
        self.seen_ms = now_ms;
    }

    fn record_call(&mut self, now_ms: u64, settles: bool) {
        self.record_contact(now_ms);
        self.active_ms = now_ms;
        if settles {
            let silence_ms =
                self.silent_since_ms.take().map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
            self.longest_silence_ms = self.longest_silence_ms.max(silence_ms);
            self.settled_ms = Some(now_ms);
        }
    }
}

/// The recent clients of one subscription, at most [`CLIENTS_MAX`].
#[derive(Debug, Default)]
pub(super) struct ClientTable {
    /// The values are boxed because a B-tree allocates room for eleven, and most subscriptions have one client.
    clients: BTreeMap<Client, Box<ClientActivity>>,
    /// The size at which old entries are removed next. It grows with the table, which amortizes that work.
    sweep_at_len: usize,
}

impl ClientTable {
    /// Returns the client under which `client` is listed.
    pub(super) fn key(client: &Client) -> &Client {
        if matches!(client, Client::Anonymous(_)) { &WITHOUT_ID } else { client }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Client, &ClientActivity)> {
        self.clients.iter().map(|(client, activity)| (client, &**activity))
    }

    pub(super) fn get(&self, client: &Client) -> Option<&ClientActivity> {
        self.clients.get(Self::key(client)).map(|activity| &**activity)
    }

    pub(super) fn record_report(&mut self, now_ms: u64, client: &Client, report: ClientReport) {
        let activity = self.entry(now_ms, client);
        activity.record_contact(now_ms);
        activity.report = report;
    }

    /// Records a Pop. `settles` is whether it acknowledges messages.
    pub(super) fn record_pop(&mut self, now_ms: u64, pop: &Pop, settles: bool) {
        let activity = self.entry(now_ms, &pop.client);
        activity.record_call(now_ms, settles);
        (activity.report.shard, activity.report.pause) = (pop.shard, None);
        activity.wait_until_ms = pop.wait_until_ms;
    }

    /// Records an ack, nack or release if `settles` is set, and otherwise a deadline extension.
    pub(super) fn record_call(&mut self, now_ms: u64, client: &Client, settles: bool) {
        if let Some(activity) = self.clients.get_mut(Self::key(client)) {
            activity.record_call(now_ms, settles);
        }
    }

    /// Records that `client` holds the oldest unacknowledged message.
    pub(super) fn record_holding_oldest(&mut self, now_ms: u64, client: &Client) {
        if let Some(activity) = self.clients.get_mut(Self::key(client)) {
            activity.silent_since_ms.get_or_insert(now_ms);
        }
    }

    pub(super) fn record_detached(&mut self, client: &Client) {
        if let Some(activity) = self.clients.get_mut(client) {
            activity.is_detached = true;
        }
    }

    pub(super) fn remove(&mut self, client: &Client) {
        self.clients.remove(Self::key(client));
    }

    fn entry(&mut self, now_ms: u64, client: &Client) -> &mut ClientActivity {
        let client = Self::key(client);
        if self.clients.len() >= self.sweep_at_len && !self.clients.contains_key(client) {
            self.sweep(now_ms);
        }
        let new = || Box::new(ClientActivity { active_ms: now_ms, seen_ms: now_ms, ..Default::default() });
        self.clients.entry(client.clone()).or_insert_with(new)
    }

    fn sweep(&mut self, now_ms: u64) {
        self.clients.retain(|client, activity| {
            // A silent client may still hold its messages, until the longest ack deadline.
            let remember_ms =
                if activity.silent_since_ms.is_some() { REMEMBER_SILENT_MS } else { REMEMBER_MS };
            now_ms < activity.timeout_ms(client).saturating_add(remember_ms)
        });
        if self.clients.len() >= CLIENTS_MAX {
            let mut by_age: Vec<_> = std::mem::take(&mut self.clients).into_iter().collect();
            by_age.sort_by_key(|(_, activity)| activity.seen_ms);
            self.clients = by_age.into_iter().skip(CLIENTS_MAX / 2).collect();
        }
        self.sweep_at_len = (2 * self.clients.len()).min(CLIENTS_MAX);
    }
}
