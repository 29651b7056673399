//! The Pops that have no response yet, and their timeouts.

use std::collections::VecDeque;

use trunkline_types::MessageId;

use super::client::Client;
use super::effect::{Effect, Pop, PopRejection};
use super::prefetch::ReadScheduler;

/// How long before the end of a Pop's wait a store is asked to confirm that there is no message, so that the
/// empty response is on time.
const CHECK_LEAD_MS: u64 = 50;
/// The least time that such a check has before the Pop's deadline, if the Pop arrives early enough. A Pop whose wait lasts until
/// its deadline would otherwise fail whenever a store is a little late.
const CHECK_TIME_MIN_MS: u64 = 1_000;

/// The reason why a Pop cannot receive a message now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blocked {
    /// The dispatcher has read no message for it.
    NoMessages,
    /// Too many messages are held or unacknowledged, so only redeliveries are possible.
    WindowFull,
    /// The client holds a message that must be delivered alone, or must finish its messages before it receives one.
    Isolation,
    /// The response is full, the client does not read, or it holds as much as its [`DeliveryOptions`](super::DeliveryOptions) allow.
    ClientFull,
    /// The message with this ID was evicted and must be read again.
    Evicted(MessageId),
    /// Further deliveries need a successful commit.
    Uncommitted,
    /// There is a message for it, but a commit must first show that no other dispatcher has taken over.
    Unconfirmed,
    /// In ack mode IMMEDIATE, the reservation of the next message is not committed yet.
    Unreserved,
}

/// A Pop that has no response yet.
#[derive(Debug)]
pub(super) struct WaitingPop {
    pub(super) pop: Pop,
    /// Whether its client holds unacknowledged messages that must be redelivered first.
    pub(super) has_redeliveries: bool,
    /// The number of reads that had started when the Pop arrived.
    pub(super) reads_started: u64,
    /// The commit that was requested when the Pop became [`Blocked::Unconfirmed`].
    pub(super) awaited_commit: Option<u64>,
    /// When to ask a store to confirm that there is no message.
    check_at_ms: u64,
    blocked: Blocked,
}

/// The waiting Pops of one subscription, oldest first.
#[derive(Debug, Default)]
pub(super) struct WaitingPops {
    pops: VecDeque<WaitingPop>,
}

impl WaitingPops {
    pub(super) fn len(&self) -> usize {
        self.pops.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pops.is_empty()
    }

    /// Returns the client of each waiting Pop.
    pub(super) fn clients(&self) -> impl Iterator<Item = &Client> {
        self.pops.iter().map(|waiting| &waiting.pop.client)
    }

    /// Returns the number of messages that the oldest Pop requests, or 0 if none is waiting.
    pub(super) fn oldest_demand(&self) -> u64 {
        self.pops.front().map_or(0, |waiting| waiting.pop.messages_max)
    }

    /// Adds a Pop. `has_redeliveries` is whether its client holds messages that must be redelivered first.
    pub(super) fn push(&mut self, now_ms: u64, reads: &ReadScheduler, pop: Pop, has_redeliveries: bool) {
        let latest_ms = pop.deadline_ms.saturating_sub(CHECK_TIME_MIN_MS);
        let check_at_ms = pop.wait_until_ms.saturating_sub(CHECK_LEAD_MS).min(latest_ms).max(now_ms);
        let (reads_started, blocked) = (reads.started(), Blocked::NoMessages);
        self.pops.push_back(WaitingPop {
            pop,
            has_redeliveries,
            reads_started,
            awaited_commit: None,
            check_at_ms,
            blocked,
        });
    }

    /// Calls `respond` with each Pop, oldest first. Keeps the Pops that are blocked.
    pub(super) fn serve(&mut self, mut respond: impl FnMut(&mut WaitingPop) -> Result<(), Blocked>) {
        self.pops.retain_mut(|waiting| match respond(waiting) {
            Ok(()) => false,
            Err(blocked) => {
                waiting.blocked = blocked;
                true
            }
        });
        if self.pops.is_empty() {
            // Most subscriptions are between two Pops most of the time.
            self.pops.shrink_to_fit();
        }
    }

    /// Removes the Pops that match, without a response.
    pub(super) fn cancel(&mut self, matches: impl Fn(&Pop) -> bool) {
        self.pops.retain(|waiting| !matches(&waiting.pop));
    }

    pub(super) fn reject_all<M>(&mut self, reason: PopRejection, effects: &mut Vec<Effect<M>>) {
        effects.extend(
            self.pops.drain(..).map(|waiting| Effect::PopRejected { pop: waiting.pop.number, reason }),
        );
    }

    /// Rejects the Pops that wait for a commit, which a datacenter that is cut off cannot make.
    pub(super) fn reject_uncommitted<M>(&mut self, effects: &mut Vec<Effect<M>>) {
        self.pops.retain(|waiting| {
            let is_rejected =
                matches!(waiting.blocked, Blocked::Uncommitted | Blocked::Unconfirmed | Blocked::Unreserved);
            if is_rejected {
                effects.push(Effect::PopRejected { pop: waiting.pop.number, reason: PopRejection::CutOff });
            }
            !is_rejected
        });
    }

    /// Rejects the waiting Pop of `client`, because a new one replaces it.
    pub(super) fn replace<M>(&mut self, client: &Client, effects: &mut Vec<Effect<M>>) {
        if let Some(at) = self.pops.iter().position(|waiting| waiting.pop.client == *client) {
            let pop = self.pops.remove(at).expect("it was just found").pop.number;
            effects.push(Effect::PopRejected { pop, reason: PopRejection::Replaced });
        }
    }

    /// Responds to the Pops whose wait or deadline is over. A dispatcher that is `releasing` sends no empty
    /// responses, because its successor may have messages.
    pub(super) fn time_out<M>(
        &mut self,
        now_ms: u64,
        reads: &ReadScheduler,
        releasing: bool,
        effects: &mut Vec<Effect<M>>,
    ) {
        self.pops.retain(|waiting| {
            let pop = waiting.pop.number;
            let is_late = now_ms >= waiting.pop.deadline_ms;
            let is_empty = match waiting.blocked {
                // Skipping a long series of messages can outlast a Pop. That is not a failure of the stores.
                Blocked::NoMessages if is_late && reads.skipped_since(waiting.reads_started) => true,
                Blocked::NoMessages => reads.found_nothing_since(waiting.reads_started),
                Blocked::WindowFull | Blocked::Isolation | Blocked::ClientFull => true,
                Blocked::Evicted(_) | Blocked::Uncommitted | Blocked::Unconfirmed | Blocked::Unreserved => {
                    false
                }
            };
            let rejection = match (waiting.blocked, reads.found_corrupt_since(waiting.reads_started)) {
                (Blocked::Uncommitted | Blocked::Unconfirmed | Blocked::Unreserved, _) => {
                    PopRejection::Uncommitted
                }
                (Blocked::NoMessages | Blocked::Evicted(_), Some(id)) => PopRejection::Corrupt(id),
                _ => PopRejection::Unreadable,
            };
            if is_empty && !releasing && now_ms >= waiting.pop.wait_until_ms {
                effects.push(Effect::Deliver { pop, deliveries: Vec::new(), expired: Vec::new() });
            } else if is_late || matches!(rejection, PopRejection::Corrupt(_)) {
                effects.push(Effect::PopRejected { pop, reason: rejection });
            } else {
                return true;
            }
            false
        });
    }

    /// Returns when the next waiting Pop times out.
    pub(super) fn next_timeout(&self, reads: &ReadScheduler, releasing: bool) -> Option<u64> {
        let until = |waiting: &WaitingPop| match waiting.blocked {
            _ if releasing => waiting.pop.deadline_ms,
            Blocked::NoMessages if !reads.found_nothing_since(waiting.reads_started) => {
                waiting.pop.deadline_ms
            }
            Blocked::NoMessages | Blocked::WindowFull | Blocked::Isolation | Blocked::ClientFull => {
                waiting.pop.wait_until_ms
            }
            Blocked::Evicted(_) | Blocked::Uncommitted | Blocked::Unconfirmed | Blocked::Unreserved => {
                waiting.pop.deadline_ms
            }
        };
        self.pops.iter().map(until).min()
    }

    /// Returns when a store must confirm that there is no message for a waiting Pop. That is at once if the Pop
    /// would then receive a failing message or the newest one.
    pub(super) fn check_at(&self, reads: &ReadScheduler, has_failing: bool) -> Option<u64> {
        let unknown = self.pops.iter().filter(|waiting| {
            waiting.blocked == Blocked::NoMessages && !reads.found_nothing_since(waiting.reads_started)
        });
        let is_urgent = |pop: &Pop| pop.options.prefers_newest || (has_failing && !pop.options.skips_failing);
        unknown.map(|waiting| if is_urgent(&waiting.pop) { 0 } else { waiting.check_at_ms }).min()
    }

    /// Returns the number of messages requested by the Pops that wait for a reservation.
    pub(super) fn reservation_demand(&self) -> u64 {
        let unreserved = self.pops.iter().filter(|waiting| waiting.blocked == Blocked::Unreserved);
        unreserved.map(|waiting| waiting.pop.messages_max).fold(0, u64::saturating_add)
    }
}
