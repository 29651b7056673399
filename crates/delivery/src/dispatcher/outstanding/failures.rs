//! Deliveries that fail without a nack: the ack deadline passes, the stream ends, or the next Pop does not
//! acknowledge them.
//!
//! A *batch* is everything that a stream or a named client with explicit acks holds. For other clients it is
//! one Pop response. Any message of a batch may have crashed the client, so a failure uses up a message's
//! last attempt only if the message was alone. A *suspect* is delivered alone, so that its next failure is
//! its own. A message becomes a suspect before its last attempt, or after half of its attempts if others
//! failed too.
//!
//! A hung stream keeps its credit, so it also receives messages alone. After its first timeout a stream is
//! therefore *stalled* on the oldest message that timed out. Until it settles a delivery, it cannot use up
//! the last attempt of any other message.

use std::collections::BTreeMap;

use trunkline_types::limits::WAITING_POPS_MAX;

use super::{Client, Delivered, Outstanding};
use crate::dispatcher::policy::Policy;
use crate::position::AttemptCounts;

/// New delivery counts to commit, by message ID.
type NewCounts = Vec<(u64, AttemptCounts)>;

impl Outstanding {
    /// Fails the deliveries of a client that has disconnected, and schedules their redelivery.
    pub(in crate::dispatcher) fn disconnect(
        &mut self,
        client: &Client,
        now_ms: u64,
        policy: &Policy,
    ) -> NewCounts {
        let ids: Vec<u64> = self.held_by(client).collect();
        let counts = self.fail(&ids, now_ms, policy);
        self.stalled.remove(client);
        counts
    }

    /// Fails the deliveries that are past their ack deadline, and ends the retry delays that are over.
    pub(in crate::dispatcher) fn expire(&mut self, now_ms: u64, policy: &Policy) -> NewCounts {
        let overdue: Vec<u64> = self.due.range(..=(now_ms, u64::MAX)).map(|&(_, id)| id).collect();
        let counts = self.fail(&overdue, now_ms, policy);
        while let Some(&(_, id)) = self.delayed.first().filter(|(due_ms, _)| *due_ms <= now_ms) {
            self.resume(id);
        }
        counts
    }

    /// Fails the deliveries that a client's Pop did not acknowledge. The client keeps them, because it
    /// receives them again first.
    pub(in crate::dispatcher) fn fail_unacknowledged(
        &mut self,
        client: &Client,
        policy: &Policy,
    ) -> NewCounts {
        let ids: Vec<u64> = self.held_by(client).collect();
        self.count_failures(&ids, policy)
    }

    /// Whether the message must be delivered to `client` alone. That is pointless if its failure would not count.
    pub(in crate::dispatcher) fn is_suspect(&self, id: u64, client: &Client) -> bool {
        self.history(id).is_some_and(|history| history.is_suspect) && !self.is_stalled_on_another(client, id)
    }

    /// Records that the last receiver of `id` has acknowledged, nacked or released it, and is therefore not hung.
    pub(in crate::dispatcher) fn record_progress(&mut self, id: u64) {
        if !self.stalled.is_empty()
            && let Some(client) = self.history(id).and_then(|history| history.last.clone())
        {
            self.stalled.remove(&client);
        }
    }

    fn is_stalled_on_another(&self, client: &Client, id: u64) -> bool {
        self.stalled.get(client).is_some_and(|&stalled_on| stalled_on != id)
    }

    /// Marks a stream as stalled on `id`, unless it is stalled already.
    fn stall(&mut self, client: &Client, id: u64) {
        if matches!(client, Client::Stream(_)) && !self.stalled.contains_key(client) {
            // The dispatcher does not learn that a stream has ended if the stream's server has stopped.
            if self.stalled.len() >= WAITING_POPS_MAX {
                self.stalled.pop_first();
            }
            self.stalled.insert(client.clone(), id);
        }
    }

    fn fail(&mut self, ids: &[u64], now_ms: u64, policy: &Policy) -> NewCounts {
        let counts = self.count_failures(ids, policy);
        for &id in ids {
            let Some(Delivered { history, .. }) = self.take_delivered(id) else { continue };
            // A message behind another one of its key waits for that one instead.
            let is_first = self.keys.is_first(history.key, id);
            let delay_ms = if is_first { policy.retry_delay_ms(history.counts()) } else { 0 };
            self.insert_pending(id, history, now_ms.saturating_add(delay_ms), delay_ms > 0);
        }
        counts
    }

    /// Records that the current deliveries of `ids` failed at the same time. Each delivery is counted at most once.
    fn count_failures(&mut self, ids: &[u64], policy: &Policy) -> NewCounts {
        let mut batches: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        for id in ids {
            batches.entry(self.delivered[id].assignment.owner.clone()).or_default().push(*id);
        }
        batches.values().flat_map(|batch| self.count_batch(batch, policy)).collect()
    }

    /// Counts the failures of `ids`, which one stream holds or one Pop response contained. The oldest comes first.
    fn count_batch(&mut self, ids: &[u64], policy: &Policy) -> NewCounts {
        let client = self.delivered[&ids[0]].assignment.client.clone();
        let (holds_more, failed_before) = match self.by_client.get_mut(&client) {
            Some(deliveries) if policy.batches_by_client(&client) => {
                (deliveries.ids.len() > ids.len(), std::mem::replace(&mut deliveries.has_failed, true))
            }
            _ => (false, false),
        };
        let mut counts = Vec::new();
        for &id in ids {
            let others_failed = ids.len() > 1 || failed_before || self.is_stalled_on_another(&client, id);
            let history = &mut self.delivered.get_mut(&id).expect("a client holds it").history;
            if !history.record_failure() {
                continue;
            }
            if !self.keys.is_first(history.key, id) {
                history.excuse();
                continue;
            }
            if others_failed || holds_more {
                let is_excused = history.is_suspect || policy.is_out_of_attempts(history.counts());
                history.is_suspect = is_excused || (others_failed && policy.isolates(history.counts()));
                if is_excused {
                    history.excuse();
                }
            }
            counts.push((id, history.counts()));
        }
        if let Some(&(oldest, _)) = counts.first() {
            self.stall(&client, oldest);
        }
        counts
    }
}
